//! One call of the API: who makes it, and with which body.

use std::sync::Arc;

use atoll_client::{Action, Stream};
use atoll_cluster::Catalog;
use atoll_cluster::subjects::Pattern;
use serde::de::DeserializeOwned;

use super::super::client::KEYSPACE;
use super::dispatchers::Dispatchers;
use super::error::ApiResult;
use super::json::parse;
use crate::rpc::access::Login;

/// The name of all calls in the audit log.
const AUDIT_NAME: &str = "jetstream";

pub(super) struct Call<'a> {
    pub(super) node: &'a Arc<Dispatchers>,
    pub(super) login: Login,
    pub(super) body: &'a [u8],
}

impl Call<'_> {
    pub(super) fn request<T: DeserializeOwned + Default>(&self) -> ApiResult<T> {
        parse(self.body)
    }

    /// Returns a stream, which need not exist, if the caller may use it so.
    pub(super) fn stream(&self, name: &str, action: Action) -> ApiResult<Stream> {
        let stream = self.node.stream(name);
        self.login.check_stream(action, KEYSPACE, stream.name())?;
        Ok(stream)
    }

    /// Checks that the caller may change which subjects feed a stream.
    pub(super) fn check_subjects(&self) -> ApiResult<()> {
        Ok(self.login.check_root(AUDIT_NAME)?)
    }

    /// Returns the streams that the caller may read and that a subject can name.
    pub(super) async fn stream_names(&self) -> ApiResult<Vec<String>> {
        self.login.check_confirmed()?;
        self.login.check_user(AUDIT_NAME)?;
        let mut all = self.node.keyspace.ordinary_streams().await?;
        self.login.retain_readable(KEYSPACE, &mut all)?;
        let names = all.into_iter().filter_map(|it| String::from_utf8(it.into()).ok());
        Ok(names.filter(|it| is_name(it)).collect())
    }

    pub(super) async fn catalog(&self) -> ApiResult<Catalog> {
        Ok(self.node.keyspace.client().newest_catalog().await?)
    }

    /// The copies that every stream has.
    pub(super) fn replicas(&self) -> u32 {
        let wanted =
            self.node.ctx.catalog.with(|it| it.replicas_wanted(it.keyspace(KEYSPACE)?.record.id));
        wanted.map_or(1, |count| count as u32)
    }
}

/// Returns the patterns that feed a stream.
pub(super) fn subjects_of<'a>(catalog: &'a Catalog, stream: &Stream) -> &'a [Pattern] {
    catalog.stream_subjects().of(&(KEYSPACE.to_owned(), stream.name().clone()))
}

/// Whether a stream or consumer may have this name: one token without wildcards.
pub(super) fn is_name(name: &str) -> bool {
    !name.is_empty() && !name.contains(|c: char| c.is_whitespace() || ".*>\0".contains(c))
}
