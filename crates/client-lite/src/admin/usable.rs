//! The keyspaces that a user may use. Every user can read the whole catalog, so this only keeps
//! lists short, and protects nothing.

use std::collections::BTreeSet;

use atoll_base::Failure;
use atoll_client_connection::link::Connector as _;
use atoll_transport::limits::CATALOG_REVISION;
use atoll_transport::stub::v1::admin_client::AdminClient;
use atoll_wire::v1::ListKeyspacesRequest;

use super::{KeyspaceInfo, STATUS_TIMEOUT};
use crate::client::Client;

/// The keyspaces that lists show to a user; `None` stands for all.
#[derive(Debug)]
pub struct UsableNames(Option<BTreeSet<String>>);

impl UsableNames {
    /// Whether lists show this keyspace.
    #[must_use]
    pub fn contains(&self, keyspace: &str) -> bool {
        self.0.as_ref().is_none_or(|names| names.contains(keyspace))
    }

    /// Whether lists show an item that is about this keyspace, or about none.
    #[must_use]
    pub fn shows(&self, keyspace: Option<&str>) -> bool {
        keyspace.is_none_or(|name| self.contains(name))
    }
}

impl Client {
    /// Lists the keyspaces in which the user has a permission, ordered by name. It lists all of
    /// them for the role `root`, without users, through a node of release 0.3 or older, and if
    /// no node names the user's keyspaces within two seconds.
    ///
    /// # Errors
    /// As [`Client::keyspaces`].
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// for info in client.usable_keyspaces().await? {
    ///     println!("{}", info.keyspace.name);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn usable_keyspaces(&self) -> Result<Vec<KeyspaceInfo>, Failure> {
        let mut keyspaces = self.keyspaces().await?;
        let usable = self.usable_names().await;
        keyspaces.retain(|it| usable.contains(&it.keyspace.name));
        Ok(keyspaces)
    }

    /// Says which keyspaces of the cached catalog [`Client::usable_keyspaces`] would list. It needs
    /// no leader.
    #[doc(hidden)]
    pub async fn usable_names(&self) -> UsableNames {
        let ask = async {
            for address in self.responsive_endpoints_first() {
                if let Ok(names) = self.names_listed_at(&address).await {
                    return Some(names);
                }
            }
            None
        };
        let names = tokio::time::timeout(STATUS_TIMEOUT, ask).await.ok().flatten();
        // No permission can name `system`, so whoever may use it may use all keyspaces.
        UsableNames(names.filter(|it| !it.contains("system")))
    }

    async fn names_listed_at(&self, address: &str) -> Result<BTreeSet<String>, Failure> {
        let links = &self.inner().links;
        let revision: u64 = self.inner().map.load().catalog.revision().0;
        let channel = links.channel(address).await?;
        let credentials = self.credentials_at(address);
        let call = credentials.call(&channel, |token| {
            let mut request = token.request(ListKeyspacesRequest {});
            request.metadata_mut().insert(CATALOG_REVISION, revision.into());
            let mut node = AdminClient::new(channel.clone());
            async move { node.list_keyspaces(request).await }
        });
        let listed = call.await?.into_inner().keyspaces;
        Ok(listed.into_iter().filter_map(|it| Some(it.spec?.name)).collect())
    }
}
