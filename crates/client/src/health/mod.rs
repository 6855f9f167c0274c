//! The checks of a cluster. `atoll doctor`, the console's headline and the metric that the alerts
//! read all report these, so that they can't disagree.

mod addresses;
mod backups;
pub mod catch_up;
mod damage;
mod history;
mod links;
mod list;
mod nodes;
mod queues;
mod quotas;
mod regions;
mod scrub;
mod shards;
mod sites;

use std::time::Duration;

use atoll_base::{Failure, ShardId};
use atoll_client_lite::{Client, ClusterStatus, by_keyspace};
use atoll_cluster::scrub::ScrubRequest;
use atoll_cluster::usage::ClusterUsage;
use atoll_cluster::{RequestBody, ResponseBody};
use atoll_text::finding::{Finding, Level};
use futures_util::future::join_all;

pub use self::addresses::look_up_nodes;
use self::links::Links;

/// How long a node has to report its health.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks all nodes, and checks the cluster. It works without any leader.
///
/// # Errors
/// As [`Client::cluster_status`].
pub async fn check(client: &Client) -> Result<(ClusterStatus, Vec<Finding>), Failure> {
    client.ready().await?;
    let catalog = client.catalog();
    let (status, links, lanes) = tokio::join!(
        client.cluster_status(),
        links(client),
        client.lane_usage(ScrubRequest::Usage)
    );
    // Other checks report the nodes that don't respond.
    let lanes = lanes.unwrap_or_default();
    let measured = ClusterUsage::new(&catalog, &lanes);
    let usage = by_keyspace(&catalog, &measured);
    let status = status?;
    let mut findings = nodes::check(&status);
    findings.extend(links.check(&catalog));
    findings.extend(links.check_faults());
    findings.extend(shards::check(&status, &catalog, &links, &measured));
    findings.extend(catch_up::check(&measured));
    findings.extend(nodes::check_hosts(&status, catalog.format()));
    findings.extend(regions::check(&status, &catalog));
    findings.extend(sites::check(&catalog));
    findings.extend(damage::check(&links));
    findings.extend(catalog.last_check().into_iter().flat_map(scrub::check));
    findings.extend(catalog.balance().schedules().map(|(it, _)| backups::check(it)));
    findings.extend(backups::check_unscheduled(&catalog, &usage));
    findings.extend(quotas::check(&usage));
    findings.extend(history::check(&catalog, &lanes));
    findings.extend(queues::check(&catalog, &lanes));
    Ok((status, findings))
}

/// Adds what new connections show: endpoints of another cluster, and nodes that can't call others.
pub async fn check_addresses(client: &Client, status: &ClusterStatus, findings: &mut Vec<Finding>) {
    // A link that is down explains the calls that fail too.
    if !findings.iter().any(|it| it.check == "links" && it.level == Level::Bad) {
        findings.extend(addresses::check_nodes(client, status).await);
    }
    findings.extend(addresses::check_endpoints(client).await);
}

/// Adds the keys of the damaged values that `findings` count, if the client has the role `root`.
pub async fn name_damaged_values(client: &Client, findings: &mut Vec<Finding>) {
    let Some(last) = findings.iter().rposition(|it| it.check == damage::CHECK) else { return };
    let nodes = client.known_nodes().into_iter().map(|node| damage::name(client, node.id));
    let named = join_all(nodes).await.into_iter().flatten();
    findings.splice(last + 1..last + 1, named);
}

/// Adds the names of streams to the findings about queues, if the client has the role `root`.
pub async fn name_queues(client: &Client, findings: &mut Vec<Finding>) {
    if findings.iter().any(|it| it.check == queues::CHECK)
        && let Ok(lanes) = client.lane_usage(ScrubRequest::UsageAndQueueNames).await
    {
        let named = queues::check(&client.catalog(), &lanes);
        let is_named = |old: &Finding| named.iter().any(|it| it.keyspace == old.keyspace);
        findings.retain(|it| it.check != queues::CHECK || !is_named(it));
        findings.extend(named);
    }
}

async fn links(client: &Client) -> Links {
    let reports = client.known_nodes().into_iter().map(|node| async move {
        match client
            .ask_node(node.id, ShardId::SYSTEM, RequestBody::NodeHealth, STATUS_TIMEOUT)
            .await
        {
            Ok(ResponseBody::NodeHealth(health)) => Some((node.id, health)),
            _ => None,
        }
    });
    Links(join_all(reports).await.into_iter().flatten().collect())
}
