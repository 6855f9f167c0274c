//! The bytes and the load of nodes and shards.

use std::collections::BTreeMap;

use atoll_base::{Code, Failure, NodeId};
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::report::{NodeReport, Reports};
use atoll_cluster::scrub::{ScrubRequest, ScrubResponse};
use atoll_cluster::usage::{ClusterUsage, LaneUsage, Traffic};
use atoll_cluster::{LaneAddress, RequestBody, ResponseBody};
use atoll_controller::balance::{HotShard, hot_shards};
use futures_util::future::{join_all, try_join_all};
use tokio::time::{Duration, Instant};

use crate::client::Client;

/// A node that takes longer to report counts as down.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

impl Client {
    /// The bytes and the load of the nodes that respond within two seconds, and of their shards.
    ///
    /// # Errors
    /// The failure of a node if none responds.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// for (id, node) in client.usage().await?.nodes {
    ///     println!("node {id}: load {}, {} bytes", node.load, node.bytes);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn usage(&self) -> Result<ClusterUsage, Failure> {
        Ok(self.measure(ScrubRequest::Usage).await?.0)
    }

    /// As [`Client::usage`], with the requests that these nodes have served in the last five
    /// minutes, ordered by interval and time.
    ///
    /// # Errors
    /// As [`Client::usage`].
    pub async fn usage_and_traffic(&self) -> Result<(ClusterUsage, Vec<Traffic>), Failure> {
        self.measure(ScrubRequest::UsageAndTraffic).await
    }

    /// The `count` shards with the most load, and why the balancer leaves each where it is.
    ///
    /// # Errors
    /// As [`Client::usage`]; `PermissionDenied` without the role `root`.
    pub async fn hot_shards(&self, count: usize) -> Result<Vec<HotShard>, Failure> {
        let (usage, reports) = (self.usage().await?, self.try_reports().await?);
        Ok(hot_shards(&self.inner().map.load().catalog, &reports, &usage, count))
    }

    async fn measure(
        &self,
        request: ScrubRequest,
    ) -> Result<(ClusterUsage, Vec<Traffic>), Failure> {
        self.ready().await?;
        let map = self.inner().map.load_full();
        let lanes = self.lane_usage(request).await?;
        let mut sums = BTreeMap::<(u64, u64), u64>::new();
        for it in lanes.iter().flat_map(|lane| lane.traffic.iter().flatten()) {
            let sum = sums.entry((it.interval, it.micros)).or_default();
            *sum = sum.saturating_add(it.requests);
        }
        let traffic = sums.into_iter().map(|((at, micros), sum)| Traffic::new(at, micros, sum));
        Ok((ClusterUsage::new(&map.catalog, &lanes), traffic.collect()))
    }

    /// The usage of all lanes of the nodes that respond.
    ///
    /// Boxed, so that only this crate compiles it.
    #[doc(hidden)]
    pub fn lane_usage(
        &self,
        request: ScrubRequest,
    ) -> BoxFuture<'_, Result<Vec<LaneUsage>, Failure>> {
        Box::pin(async move {
            let nodes = self.ask_lanes(RequestBody::Scrub(request), |response| match response {
                ResponseBody::Scrub(ScrubResponse::Usage(it)) => Some((it.node, it.lanes, *it)),
                _ => None,
            });
            Ok(nodes.await?.into_values().flatten().collect())
        })
    }

    /// The reports of all nodes that respond.
    pub(crate) async fn reports(&self) -> Reports {
        self.try_reports().await.unwrap_or_default()
    }

    /// Boxed, so that only this crate compiles it.
    fn try_reports(&self) -> BoxFuture<'_, Result<Reports, Failure>> {
        Box::pin(async move {
            let nodes = self.ask_lanes(RequestBody::Report, |response| match response {
                ResponseBody::Report(it) => Some((it.node, it.lanes, it)),
                _ => None,
            });
            let sum = |(node, lanes): (NodeId, Vec<_>)| {
                let mut report = NodeReport::default();
                lanes.into_iter().for_each(|lane| report.add(lane));
                (node, report)
            };
            Ok(nodes.await?.into_iter().map(sum).collect())
        })
    }

    /// Asks all lanes of all nodes: one lane of each, then its others at once. `read` finds the
    /// node, its number of lanes and the result in a response. Fails if no node responds.
    async fn ask_lanes<T>(
        &self,
        body: RequestBody,
        read: fn(ResponseBody) -> Option<(NodeId, u16, T)>,
    ) -> Result<BTreeMap<NodeId, Vec<T>>, Failure> {
        let (body, deadline) = (&body, Instant::now() + REPORT_TIMEOUT);
        let ask_lane = |node: NodeId, lane: u16| async move {
            let shard = LaneAddress(lane).to_shard_id();
            match read(self.inner().call_node(shard, node, body.clone(), deadline).await?) {
                Some((from, lanes, result)) if from == node => Ok((lanes, result)),
                _ => Err(Failure::new(Code::Unreachable, format!("node {node} sent no report"))),
            }
        };
        let ask_node = |node: NodeId| async move {
            let (lanes, first) = ask_lane(node, 0).await?;
            let others = try_join_all((1..lanes).map(|lane| ask_lane(node, lane))).await?;
            Ok((node, others.into_iter().map(|(_, result)| result).chain([first]).collect()))
        };
        let ids: Vec<NodeId> = self.known_nodes().iter().map(|node| node.id).collect();
        let results: Vec<Result<(NodeId, Vec<T>), Failure>> =
            join_all(ids.into_iter().map(ask_node)).await;
        if results.iter().all(Result::is_err) {
            return results.into_iter().collect();
        }
        Ok(results.into_iter().flatten().collect())
    }
}
