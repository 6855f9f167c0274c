//! One call of the API: who makes it, and with which body.

use std::sync::Arc;

use atoll_base::Failure;
use atoll_client::{Action, Keyspace, Stream};
use atoll_cluster::Catalog;
use atoll_cluster::subjects::Pattern;
use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::dispatchers::Dispatchers;
use super::error::{ApiError, ApiResult};
use super::json::parse;
use crate::jetstream_code::JsCode;
use crate::rpc::access::Login;

/// The name of all calls in the audit log.
const AUDIT_NAME: &str = "jetstream";

pub(super) struct ApiCall<'a> {
    pub(super) node: &'a Arc<Dispatchers>,
    pub(super) login: Login,
    pub(super) body: &'a [u8],
    /// The name of the keyspace. It stays the same during the call, even if the user's changes.
    pub(super) keyspace: Result<String, Failure>,
}

impl<'a> ApiCall<'a> {
    /// A call in the keyspace of the caller's user.
    pub(super) fn new(node: &'a Arc<Dispatchers>, login: Login, body: &'a [u8]) -> Self {
        Self { node, keyspace: login.jetstream_keyspace(), login, body }
    }

    /// Returns the keyspace, without a check of permissions.
    pub(super) fn keyspace(&self) -> ApiResult<Keyspace> {
        let name = self.keyspace.as_deref().map_err(Failure::clone)?;
        let is_hashed = |it: &Catalog| Some(it.keyspace(name)?.record.protocol.is_hashed());
        let problem = match self.node.ctx.catalog.with(is_hashed) {
            Some(false) => return Ok(self.node.client.keyspace(name)),
            Some(true) => "is leaderless",
            None => "does not exist",
        };
        let text = format!("JetStream not enabled for this user: its keyspace {name} {problem}");
        Err(ApiError::new(JsCode::NotEnabled, text))
    }

    /// Returns a stream, which need not exist, without a check of permissions.
    pub(super) fn unchecked_stream(&self, name: &str) -> ApiResult<Stream> {
        Ok(self.keyspace()?.stream(Bytes::copy_from_slice(name.as_bytes())))
    }

    pub(super) fn request<T: DeserializeOwned + Default>(&self) -> ApiResult<T> {
        parse(self.body)
    }

    /// Returns a stream, which need not exist, if the caller may use it so.
    pub(super) fn stream(&self, name: &str, action: Action) -> ApiResult<Stream> {
        let stream = self.unchecked_stream(name)?;
        self.login.check_stream(action, stream.keyspace().name(), stream.name())?;
        Ok(stream)
    }

    /// Checks that the caller may replace the patterns that a stream has in `catalog` by `new`.
    pub(super) fn check_subjects(
        &self,
        stream: &Stream,
        new: &[Pattern],
        catalog: &Catalog,
    ) -> Result<(), Failure> {
        self.login.check_stream_subjects(AUDIT_NAME, stream, new, catalog)
    }

    /// Returns the streams that the caller may read and that a subject can name.
    pub(super) async fn stream_names(&self) -> ApiResult<Vec<String>> {
        self.login.check_confirmed()?;
        self.login.check_user(AUDIT_NAME)?;
        let keyspace = self.keyspace()?;
        let mut all = keyspace.ordinary_streams().await?;
        self.login.retain_readable(keyspace.name(), &mut all)?;
        let names = all.into_iter().filter_map(|it| String::from_utf8(it.into()).ok());
        Ok(names.filter(|it| is_name(it)).collect())
    }

    pub(super) async fn catalog(&self) -> ApiResult<Catalog> {
        Ok(self.node.client.newest_catalog().await?)
    }

    /// The copies that every stream has.
    pub(super) fn replicas(&self) -> u32 {
        let wanted =
            self.node.ctx.catalog.with(|it| {
                it.replicas_wanted(it.keyspace(self.keyspace.as_deref().ok()?)?.record.id)
            });
        wanted.map_or(1, |count| count as u32)
    }
}

/// Returns the patterns that feed a stream.
pub(super) fn subjects_of<'a>(catalog: &'a Catalog, stream: &Stream) -> &'a [Pattern] {
    catalog.stream_subjects().of(&stream.full_name())
}

/// Whether a stream or consumer may have this name: one token without wildcards.
pub(super) fn is_name(name: &str) -> bool {
    !name.is_empty() && !name.contains(|c: char| c.is_whitespace() || ".*>\0".contains(c))
}
