//! The plot of the ratios to the peers.

use std::fmt::Write;

use super::page::Ratio;

/// A bar for each load's median ratio, and a line for its range. The scale is logarithmic, and
/// bars begin at 1.
pub(super) fn svg(all: &[Ratio]) -> Result<String, std::fmt::Error> {
    let bottom = 20 + 19 * all.len();
    let x = |ratio: f64| 430.0 + 70.0 * ratio.clamp(0.5, 16.0).log2();
    let mut out = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 760 {height}' \
         font-family='sans-serif' font-size='12' text-anchor='middle'>\n\
         <rect width='760' height='{height}' fill='#fff'/>\n\
         <text x='535' y='{}'>throughput of Atoll as a multiple of the peer's</text>\n",
        bottom + 36,
        height = bottom + 46,
    );
    for ratio in [0.5, 1.0, 2.0, 4.0, 8.0, 16.0] {
        let (x, color) = (x(ratio), if ratio == 1.0 { "#444" } else { "#ddd" });
        writeln!(out, "<path d='M{x:.0} 10V{bottom}' stroke='{color}'/>")?;
        writeln!(out, "<text x='{x:.0}' y='{}'>{ratio}</text>", bottom + 16)?;
    }
    for (Ratio { label, value, lowest, highest }, y) in all.iter().zip((24..).step_by(19)) {
        let base = y + 4;
        let color = if *value < 1.0 { "#fdba74" } else { "#7cb9e8" };
        let [one, end, min, max] = [1.0, *value, *lowest, *highest].map(x);
        writeln!(
            out,
            "<text x='350' y='{base}' text-anchor='end'>{label}</text>\
             <path d='M{one:.0} {y}H{end:.0}' stroke='{color}' stroke-width='13'/>\
             <path d='M{min:.0} {y}H{max:.0}' stroke='#111'/>\
             <text x='{:.0}' y='{base}' text-anchor='start'>{value:.1}</text>",
            max.max(one) + 6.0
        )?;
    }
    Ok(out + "</svg>\n")
}
