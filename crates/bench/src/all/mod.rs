//! `atoll-bench all`: measures the tables of `docs/performance.md`.
//!
//! Each table starts its own clusters, and has a function that measures one run of one cell and
//! returns a [`sample`]. [`table`] repeats those runs and takes their medians, [`page`] puts the
//! result into the page, and [`plot`] draws its ratios.
//!
//! [`libraries`] has the tables that compare clients. It gives the same [`load`] to
//! [`rust_client`], to [`json_client`], and through a [`driver`] to Python and Node.

mod driver;
mod etcd_api;
mod json_client;
mod libraries;
mod load;
mod mapreduce;
mod messages;
mod page;
mod plot;
mod programs;
mod protocols;
mod queue;
mod rust_client;
mod sample;
mod table;

use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use tokio::task::LocalSet;

use self::page::Page;
use self::programs::Programs;
use self::table::Table;
use crate::arguments::PlanArgs;

#[derive(clap::Args)]
pub(crate) struct AllArgs {
    /// The tables to measure; by default all.
    #[arg(value_enum)]
    tables: Vec<TableName>,
    /// A Markdown file. Each table replaces the text between its markers as soon as it is measured.
    #[arg(long)]
    page: Option<PathBuf>,
    /// A file for the plot of all ratios on the page, as SVG.
    #[arg(long, requires = "page")]
    plot: Option<PathBuf>,
    #[command(flatten)]
    programs: Programs,
}

#[derive(Clone, Copy, ValueEnum)]
enum TableName {
    ManyCallers,
    OneCaller,
    OneKey,
    LargeValues,
    ManyKeys,
    Queue,
    EtcdApi,
    Protocols,
    Messages,
    Mapreduce,
}

impl AllArgs {
    /// Goes on after a failure, and fails at the end.
    pub(crate) async fn run(&self, plan: &PlanArgs) -> Result<()> {
        let tables =
            if self.tables.is_empty() { TableName::value_variants() } else { &self.tables };
        let page = self.page.as_deref().map(Page);
        if let Some(page) = &page {
            tables.iter().try_for_each(|table| page.check(&table.name()))?;
        }
        let mut failed = Vec::new();
        for table in tables {
            let name = table.name();
            let began = Instant::now();
            eprintln!("== {name}");
            let measured = LocalSet::new().run_until(table.measure(&self.programs, plan)).await;
            if !measured.as_ref().is_ok_and(Table::is_complete) {
                failed.push(name.clone());
            }
            let text = measured.map(|table| table.to_string()).unwrap_or_else(|error| {
                eprintln!("{name} failed: {error:#}");
                "The measurement of this table failed.\n".to_owned()
            });
            println!("{name}, measured in {} s:\n\n{text}", began.elapsed().as_secs());
            let Some(page) = &page else { continue };
            let whole = page.replace(&name, &text)?;
            if let Some(path) = &self.plot {
                let svg = plot::svg(&page::ratios(&whole))?;
                fs::write(path, svg).with_context(|| format!("cannot write {}", path.display()))?;
            }
        }
        ensure!(failed.is_empty(), "these tables have failures: {}", failed.join(" "));
        Ok(())
    }
}

impl TableName {
    fn name(self) -> String {
        self.to_possible_value().expect("no variant is skipped").get_name().to_owned()
    }

    async fn measure(self, programs: &Programs, plan: &PlanArgs) -> Result<Table> {
        match self {
            Self::ManyCallers => libraries::features(32, programs, plan).await,
            Self::OneCaller => libraries::features(1, programs, plan).await,
            Self::OneKey => libraries::one_key(programs, plan).await,
            Self::LargeValues => libraries::large_values(programs, plan).await,
            Self::ManyKeys => libraries::many_keys(programs, plan).await,
            Self::Queue => queue::measure(programs, plan).await,
            Self::EtcdApi => etcd_api::measure(programs, plan).await,
            Self::Protocols => protocols::measure(programs, plan).await,
            Self::Messages => messages::measure(programs, plan).await,
            Self::Mapreduce => mapreduce::measure(programs, plan).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn the_page_has_a_place_for_each_table() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/performance.md");
        for table in TableName::value_variants() {
            Page(&path).check(&table.name()).unwrap();
        }
    }
}
