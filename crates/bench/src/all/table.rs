//! A table of rates. Each is the median of five runs, in which the columns of its row take turns.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::timeout;

use super::sample::Sample;
use crate::arguments::PlanArgs;
use crate::process;

const RUNS: usize = 5;
/// A run fails when it takes so much longer than it was told to.
const DELAY_MAX: Duration = Duration::from_secs(60);

pub(super) struct Table {
    columns: Vec<&'static str>,
    /// The column whose rates are divided by those of the last one, the peer's.
    compared: Option<usize>,
    rows: Vec<(String, Vec<Cell>)>,
    /// What was measured, as a sentence without its full stop.
    caption: String,
    warmup: Duration,
    length: Duration,
}

#[derive(Clone)]
enum Cell {
    Runs(Vec<Sample>),
    /// The column has no such load.
    Empty,
    Failed,
}

impl Table {
    pub(super) fn new(columns: &[&'static str], caption: String, plan: &PlanArgs) -> Self {
        Self {
            columns: columns.to_vec(),
            compared: None,
            rows: Vec::new(),
            caption,
            warmup: plan.warmup(),
            length: plan.seconds(),
        }
    }

    /// Adds the ratio of this column to the last one.
    pub(super) fn with_ratio_of(self, column: &str) -> Self {
        Self { compared: self.columns.iter().position(|name| *name == column), ..self }
    }

    /// Adds a row. `run` gets the index of a column and the length of the run, and returns `None`
    /// if that column has no such load. A column that fails is logged, and gets no further run.
    pub(super) async fn measure(
        &mut self,
        load: &str,
        mut run: impl AsyncFnMut(usize, Duration) -> Result<Option<Sample>>,
    ) {
        let mut cells = vec![Cell::Runs(Vec::new()); self.columns.len()];
        for round in usize::from(self.warmup.is_zero())..=RUNS {
            let is_warmup = round == 0;
            let length = if is_warmup { self.warmup } else { self.length };
            for (column, cell) in cells.iter_mut().enumerate() {
                let Cell::Runs(samples) = cell else { continue };
                let ended = timeout(length + DELAY_MAX, run(column, length)).await;
                let fail = |reason: &str| {
                    eprintln!("{load}: {} failed: {reason}", self.columns[column]);
                    Cell::Failed
                };
                match ended.context("the run did not end").flatten() {
                    Ok(Some(_)) if is_warmup => {}
                    Ok(Some(sample)) if sample.per_second > 0.0 => samples.push(sample),
                    Ok(Some(_)) => *cell = fail("no call ended within the run"),
                    Ok(None) => *cell = Cell::Empty,
                    Err(error) => *cell = fail(&format!("{error:#}")),
                }
            }
        }
        for (column, cell) in self.columns.iter().zip(&cells) {
            if let Cell::Runs(samples) = cell {
                log(load, column, samples);
            }
        }
        self.rows.push((load.to_owned(), cells));
    }

    /// Whether no cell has failed.
    pub(super) fn is_complete(&self) -> bool {
        self.rows.iter().flat_map(|(_, cells)| cells).all(|cell| !matches!(cell, Cell::Failed))
    }
}

/// Writes Markdown.
impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut headings = self.columns.clone();
        if self.compared.is_some() {
            headings.extend(["ratio", "range"]);
        }
        writeln!(f, "| load | {} |", headings.join(" | "))?;
        writeln!(f, "|---|{}", "--:|".repeat(headings.len()))?;
        for (load, cells) in &self.rows {
            let mut texts: Vec<String> = cells.iter().map(Cell::text).collect();
            if let Some(column) = self.compared {
                texts.extend(ratio_and_range(&cells[column], &cells[cells.len() - 1]));
            }
            writeln!(f, "| {load} | {} |", texts.join(" | "))?;
        }
        writeln!(f, "\n*{}. Measured on {}.*", self.caption, process::processor())
    }
}

impl Cell {
    fn text(&self) -> String {
        match self {
            Self::Runs(samples) => grouped(rounded(median(samples).per_second)),
            Self::Empty => String::new(),
            Self::Failed => "failed".to_owned(),
        }
    }
}

/// The ratio of the medians, and the lowest and highest ratio of two runs of the same round.
fn ratio_and_range(ours: &Cell, theirs: &Cell) -> [String; 2] {
    let (Cell::Runs(ours), Cell::Runs(theirs)) = (ours, theirs) else { return Default::default() };
    let ratio = median(ours).per_second / median(theirs).per_second;
    let rounds = ours.iter().zip(theirs).map(|(ours, theirs)| ours.per_second / theirs.per_second);
    let lowest = rounds.clone().fold(f64::INFINITY, f64::min);
    let highest = rounds.fold(0.0, f64::max);
    [format!("{ratio:.2}"), format!("{lowest:.1} to {highest:.1}")]
}

fn median(samples: &[Sample]) -> Sample {
    let mut sorted = samples.to_vec();
    sorted.sort_by(|a, b| a.per_second.total_cmp(&b.per_second));
    sorted[sorted.len() / 2]
}

fn log(load: &str, column: &str, samples: &[Sample]) {
    let Sample { per_second, cpu } = median(samples);
    let cpu = cpu.map_or_else(String::new, |cpu| {
        format!("CPU us per call: client {:7.1}, servers {:7.1}; ", cpu.client_us, cpu.servers_us)
    });
    let runs: Vec<u64> = samples.iter().map(|sample| rounded(sample.per_second)).collect();
    eprintln!("{load:48} {column:14} {per_second:8.0}/s; {cpu}runs {runs:?}");
}

/// Keeps three digits, because the others are noise.
fn rounded(rate: f64) -> u64 {
    let step = 10_f64.powf((rate.log10().floor() - 2.0).max(0.0));
    ((rate / step).round() * step) as u64
}

/// Separates the thousands with commas.
pub(super) fn grouped(number: u64) -> String {
    match number {
        ..1000 => number.to_string(),
        _ => format!("{},{:03}", grouped(number / 1000), number % 1000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> Table {
        let table = Table {
            columns: vec!["Atoll", "peer"],
            compared: None,
            rows: Vec::new(),
            caption: String::new(),
            warmup: Duration::from_secs(1),
            length: Duration::from_secs(1),
        };
        table.with_ratio_of("Atoll")
    }

    #[tokio::test]
    async fn columns_take_turns_and_show_their_medians() {
        let rounds = [[1, 1], [9000, 1000], [2000, 2000], [3004, 500], [4000, 900], [1000, 1100]];
        let mut rates = rounds.into_iter().flatten().map(f64::from);
        let mut table = table();
        let run = async |_, _| Ok(rates.next().map(|per_second| Sample { per_second, cpu: None }));
        table.measure("put", run).await;
        assert!(table.to_string().contains("| put | 3,000 | 1,000 | 3.00 | 0.9 to 9.0 |\n"));
        assert!(table.is_complete());
    }

    #[tokio::test]
    async fn a_failed_column_leaves_the_others_their_rates() {
        let mut table = table();
        let run = async |column, _| {
            anyhow::ensure!(column == 0, "the peer is down");
            Ok(Some(Sample { per_second: 1_234_567.0, cpu: None }))
        };
        table.measure("get", run).await;
        assert!(table.to_string().contains("| get | 1,230,000 | failed |  |  |\n"));
        assert!(!table.is_complete());
    }
}
