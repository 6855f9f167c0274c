//! `atoll doctor`: checks a cluster and a host, and suggests a fix for each problem.

mod cluster;
mod regions;
mod scrub;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use atoll_client::Code;
use atoll_text::finding::Level;
use clap::Args;
use serde_json::json;

pub use self::cluster::LAG_MAX;
pub use atoll_text::finding::{Finding, check_free_space};

use crate::connect::ConnectArgs;
use crate::exit::{Ended, Problem};
use crate::output::{Format, note, show};

/// Shards that look bad are checked again after this time, in which an election usually ends.
const RECHECK_AFTER: Duration = Duration::from_millis(1500);

/// `atoll doctor`.
#[derive(Args)]
pub struct DoctorArgs {
    #[command(flatten)]
    connect: ConnectArgs,
    /// Also validate a node's configuration file and check this host's disk and limits
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Do not connect to the cluster
    #[arg(long, requires = "config")]
    offline: bool,
}

impl DoctorArgs {
    /// Prints the findings; the exit code is 3 if any is bad. `check_host` checks `--config`.
    pub fn run(self, check_host: fn(&Path) -> Vec<Finding>) -> ExitCode {
        let mut findings = self.config.as_deref().map(check_host).unwrap_or_default();
        if !self.offline {
            match self.check_cluster() {
                Ok(cluster) => findings.extend(cluster),
                Err(Problem::Failure(failure)) if failure.code != Code::Internal => {
                    findings.push(Finding::bad("cluster", failure.message));
                }
                Err(problem) => {
                    note!("atoll: {problem}");
                    return problem.code();
                }
            }
        }
        for Finding { level, check, message } in &findings {
            let level = level.name();
            match self.connect.output {
                Format::Table => show!("{level:<5} {check}: {message}"),
                Format::Json => {
                    show!("{}", json!({ "level": level, "check": check, "message": message }));
                }
            }
        }
        let is_bad = findings.iter().any(|finding| finding.level == Level::Bad);
        if is_bad { Ended::ConditionsFailed } else { Ended::Success }.code()
    }

    fn check_cluster(&self) -> Result<Vec<Finding>, Problem> {
        let runtime = tokio::runtime::Runtime::new()
            .map_err(|error| Problem::local("start of the runtime", &error))?;
        runtime.block_on(async {
            let client = self.connect.client().await?;
            let check = async || {
                let status = client.cluster_status().await?;
                let mut findings = cluster::check(&status, &client.known_keyspaces());
                findings.extend(regions::check(&status, &client.catalog()));
                findings.extend(client.catalog().last_check().into_iter().flat_map(scrub::check));
                Ok::<_, Problem>(findings)
            };
            let findings = check().await?;
            if !findings
                .iter()
                .any(|f| f.level == Level::Bad && matches!(f.check, "shards" | "identity"))
            {
                return Ok(findings);
            }
            tokio::time::sleep(RECHECK_AFTER).await;
            check().await
        })
    }
}
