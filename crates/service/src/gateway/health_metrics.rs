//! The metrics behind the alerts on health: each node's own checks, and on the leader of the catalog
//! those of `atoll doctor`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use atoll_client::Client;
use atoll_runtime::driver::{Fault, NodeContext};
use atoll_runtime::mutex::lock;
use atoll_text::finding::Level;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use tokio::sync::Notify;

use crate::tasks::Tasks;

/// The least time between two checks of the cluster, each of which asks every replica.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The cluster is checked after a scrape and for the next one, so nothing runs while nobody looks.
#[derive(Debug, Default)]
struct Checks {
    scraped: Notify,
    /// The number of problems by check and level.
    problems: Mutex<BTreeMap<(&'static str, &'static str), i64>>,
}

#[derive(Debug)]
struct HealthCollector {
    ctx: Weak<NodeContext>,
    checks: Arc<Checks>,
}

pub(super) fn start(
    ctx: &Arc<NodeContext>,
    client: Client,
    registry: &mut Registry,
    tasks: &mut Tasks,
) {
    let checks = Arc::<Checks>::default();
    let collector = HealthCollector { ctx: Arc::downgrade(ctx), checks: checks.clone() };
    registry.register_collector(Box::new(collector));
    tasks.spawn("the health checks", check_when_scraped(checks, client));
}

async fn check_when_scraped(checks: Arc<Checks>, client: Client) {
    loop {
        checks.scraped.notified().await;
        let findings = atoll_client::health::check(&client)
            .await
            .map(|(_, findings)| findings)
            .unwrap_or_default();
        let mut problems = BTreeMap::new();
        for finding in findings {
            for level in [Level::Warn, Level::Bad] {
                *problems.entry((finding.check, level.name())).or_default() +=
                    i64::from(finding.level == level);
            }
        }
        *lock(&checks.problems) = problems;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

impl Collector for HealthCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let Some(ctx) = self.ctx.upgrade() else { return Ok(()) };
        let help = "1 while /ready succeeds";
        let mut ready = encoder.encode_descriptor("ready", help, None, MetricType::Gauge)?;
        ready.encode_gauge(&i64::from(ctx.why_not_ready().is_none()))?;
        let help = "1 while this node has the fault, such as a hanging disk or a wrong clock";
        let mut faults = encoder.encode_descriptor("node_fault", help, None, MetricType::Gauge)?;
        for (fault, label) in Fault::ALL {
            let has = i64::from(ctx.health.has(fault));
            faults.encode_family(&[("fault", label)])?.encode_gauge(&has)?;
        }
        let help = "1 while the link to the peer is up in both directions";
        let mut links = encoder.encode_descriptor("peer_up", help, None, MetricType::Gauge)?;
        for (peer, is_up) in ctx.peers() {
            links.encode_family(&[("peer", peer.0)])?.encode_gauge(&i64::from(is_up))?;
        }
        let help = "Problems that atoll doctor reports; only on the leader of the catalog";
        let mut all =
            encoder.encode_descriptor("health_problems", help, None, MetricType::Gauge)?;
        let mut problems = lock(&self.checks.problems);
        if !ctx.catalog.readiness().borrow().leads_system {
            problems.clear();
            return Ok(());
        }
        self.checks.scraped.notify_one();
        for ((check, level), count) in problems.iter() {
            all.encode_family(&[("check", *check), ("level", *level)])?.encode_gauge(count)?;
        }
        Ok(())
    }
}
