//! `atoll doctor`: checks a cluster and a host, and suggests a fix for each problem.

mod bundle;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use atoll_client::{Client, ClusterStatus, Code};
use atoll_text::finding::Level;
use clap::Args;
use serde_json::json;

pub use atoll_text::finding::{Finding, check_free_space};

use self::bundle::Bundle;
use crate::connect::ConnectArgs;
use crate::exit::{Ended, Problem};
use crate::output::{Format, note, show};

/// A replica that is at most this many entries behind its leader counts as caught up.
pub const LAG_MAX: u64 = ClusterStatus::LAG_MAX;
/// What looks bad is checked again after this time, in which an election or a reconnect ends.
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
    /// Also write what a bug report needs to a new JSON file, without values or secrets
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
}

impl DoctorArgs {
    /// Prints the findings; the exit code is 3 if any is bad. `check_host` checks `--config`.
    pub fn run(self, check_host: fn(&Path) -> Vec<Finding>) -> ExitCode {
        self.report(check_host).map_or_else(
            |problem| {
                note!("atoll: {problem}");
                problem.code()
            },
            Ended::code,
        )
    }

    fn report(&self, check_host: fn(&Path) -> Vec<Finding>) -> Result<Ended, Problem> {
        let mut bundle = self.bundle.as_deref().map(Bundle::create).transpose()?;
        let mut findings = self.config.as_deref().map(check_host).unwrap_or_default();
        if !self.offline {
            match self.check_cluster(bundle.as_mut()) {
                Ok(cluster) => findings.extend(cluster),
                Err(Problem::Failure(failure)) if failure.code != Code::Internal => {
                    bundle.iter_mut().for_each(|it| it.add_missing("cluster", &failure.message));
                    findings.push(Finding::bad("cluster", failure.message));
                }
                Err(problem @ Problem::Failure(_)) if let Some(mut bundle) = bundle.take() => {
                    bundle.add_missing("cluster", &problem.to_string());
                    bundle.finish(&findings)?;
                    return Err(problem);
                }
                Err(problem) => return Err(problem),
            }
        }
        for Finding { level, check, message, .. } in &findings {
            let level = level.name();
            match self.connect.output {
                Format::Table => show!("{level:<5} {check}: {message}"),
                Format::Json => {
                    show!("{}", json!({ "level": level, "check": check, "message": message }));
                }
            }
        }
        bundle.map(|it| it.finish(&findings)).transpose()?;
        let is_bad = findings.iter().any(|finding| finding.level == Level::Bad);
        Ok(if is_bad { Ended::ConditionsFailed } else { Ended::Success })
    }

    fn check_cluster(&self, bundle: Option<&mut Bundle>) -> Result<Vec<Finding>, Problem> {
        let runtime = tokio::runtime::Runtime::new()
            .map_err(|error| Problem::local("start of the runtime", &error))?;
        runtime.block_on(async {
            let client = self.connect.client_for_reads().await?;
            let findings = findings_of(&client).await?;
            if let Some(bundle) = bundle {
                bundle.collect(&client).await;
            }
            Ok(findings)
        })
    }
}

async fn findings_of(client: &Client) -> Result<Vec<Finding>, Problem> {
    let check = async || {
        atoll_client::health::look_up_nodes(client).await;
        let (status, mut findings) = atoll_client::health::check(client).await?;
        atoll_client::health::check_addresses(client, &status, &mut findings).await;
        Ok::<_, Problem>(findings)
    };
    let (checked, usable) = tokio::join!(check(), client.usable_names());
    let mut findings = checked?;
    let may_pass = |check| matches!(check, "shards" | "identity" | "links" | "ready");
    if findings.iter().any(|it| it.level == Level::Bad && may_pass(it.check)) {
        tokio::time::sleep(RECHECK_AFTER).await;
        findings = check().await?;
    }
    // An outage decides the exit code, which must be the same for a user that only monitors.
    findings.retain(|it| it.level == Level::Bad || usable.shows(it.keyspace.as_deref()));
    atoll_client::health::name_queues(client, &mut findings).await;
    atoll_client::health::name_damaged_values(client, &mut findings).await;
    Ok(findings)
}
