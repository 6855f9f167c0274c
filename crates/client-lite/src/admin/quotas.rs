//! Reads and changes the quotas of keyspaces.

use atoll_base::Failure;
use atoll_cluster::catalog::quota::Quota;
use atoll_cluster::{Catalog, plan};

use crate::client::Client;

impl Client {
    /// Returns the quota of a keyspace.
    ///
    /// # Errors
    /// `NotFound`; otherwise as a get.
    pub async fn quota(&self, keyspace: &str) -> Result<Quota, Failure> {
        let catalog = self.newest_catalog().await?;
        Ok(catalog.balance().quota(catalog.require_keyspace(keyspace)?.record.id))
    }

    /// Changes the quota of a keyspace. The nodes enforce it within about a second.
    ///
    /// # Errors
    /// `NotFound`; `InvalidArgument` for a limit of 0 and for Atoll's own keyspaces;
    /// `PermissionDenied` without the role `root`.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// client.change_quota("orders", |quota| quota.bytes = Some(10 << 30)).await
    /// # }
    /// ```
    pub async fn change_quota(
        &self,
        keyspace: &str,
        change: impl Fn(&mut Quota),
    ) -> Result<(), Failure> {
        let plan = |catalog: &Catalog| plan::quota::update(catalog, keyspace, &change);
        self.change_if_needed(plan, self.default_deadline()).await
    }

    /// Runs `work`, and meanwhile keeps this client's connections exempt from rate quotas.
    #[cfg(feature = "backup")]
    pub(crate) async fn without_rate_quotas<T>(&self, work: impl Future<Output = T>) -> T {
        use atoll_base::ShardId;
        use atoll_cluster::RequestBody;
        use atoll_cluster::quota::{EXEMPT_FOR, QuotaRequest};

        let pause = EXEMPT_FOR / 10;
        let renew = async {
            loop {
                let is_needed = self.catalog().balance().quotas().any(|(_, it)| it.rate.is_some());
                let nodes = if is_needed { self.known_nodes() } else { Vec::new() };
                let body = RequestBody::Quota(QuotaRequest::Exempt);
                let ask = |node| self.ask_node(node, ShardId::SYSTEM, body.clone(), pause);
                // A node that misses a request only makes the work wait for the quota.
                let asked = futures_util::future::join_all(nodes.iter().map(|it| ask(it.id)));
                tokio::join!(asked, tokio::time::sleep(pause));
            }
        };
        tokio::select! {
            done = work => done,
            never = renew => never,
        }
    }
}
