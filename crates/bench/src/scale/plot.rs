//! The speed-up by the number of nodes, as SVG.

use std::fmt::Write;

const COLORS: [&str; 6] = ["#0b62a4", "#c2410c", "#15803d", "#7e22ce", "#be185d", "#111827"];

/// One line of the plot.
pub(super) struct Series {
    pub(super) name: String,
    /// Nodes, and the capacity as a multiple of that of three nodes.
    pub(super) points: Vec<(usize, f64)>,
}

pub(super) fn svg(series: &[Series]) -> Result<String, std::fmt::Error> {
    let points = || series.iter().flat_map(|it| &it.points);
    let nodes_max = points().map(|it| it.0).max().unwrap_or(3);
    let ideal = nodes_max as f64 / 3.0;
    let top = points().map(|it| it.1).fold(ideal, f64::max).ceil();
    let x = |nodes: usize| 60.0 + 540.0 * nodes as f64 / nodes_max as f64;
    let y = |gain: f64| 320.0 - 300.0 * gain / top;
    let mut out = String::from(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 640 370' font-family='sans-serif' \
         font-size='13' text-anchor='middle'>\n<rect width='640' height='370' fill='#fff'/>\n\
         <text x='330' y='360'>nodes</text>\n\
         <text transform='translate(20 170) rotate(-90)'>derived capacity (3 nodes = 1)</text>\n",
    );
    for gain in 0..=top as u32 {
        let y = y(gain.into());
        writeln!(out, "<path d='M60 {y:.0}H600' stroke='#ddd'/>")?;
        writeln!(out, "<text x='46' y='{:.0}'>{gain}</text>", y + 4.0)?;
    }
    for nodes in (3..=nodes_max).step_by(3) {
        writeln!(out, "<text x='{:.0}' y='338'>{nodes}</text>", x(nodes))?;
    }
    let ideal = Series { name: "linear".into(), points: vec![(nodes_max, ideal)] };
    let lines = [(&ideal, "#888")].into_iter().chain(series.iter().zip(COLORS.into_iter().cycle()));
    for ((line, color), row) in lines.zip(0..) {
        let mut path = format!("M{:.0} {:.0}", x(3), y(1.0));
        for (x, y) in line.points.iter().map(|(nodes, gain)| (x(*nodes), y(*gain))) {
            write!(path, "L{x:.0} {y:.0}")?;
            writeln!(out, "<circle cx='{x:.0}' cy='{y:.0}' r='3' fill='{color}'/>")?;
        }
        let (name, y) = (&line.name, 40 + 18 * row);
        writeln!(out, "<path d='{path}' fill='none' stroke='{color}' stroke-width='2'/>")?;
        writeln!(out, "<text x='75' y='{y}' text-anchor='start' fill='{color}'>{name}</text>")?;
    }
    Ok(out + "</svg>\n")
}
