//! `RangeStream`: a range in key order and at one revision, in chunks.
//!
//! A chunk is read only when the connection takes it, so a slow client holds no more than one.

use atoll_api::RangeQuery;
use atoll_base::{Failure, Revision};
use atoll_client::observer::inherited;
use atoll_cluster::Consistency;
use atoll_gateway::etcd::refusal::refused;
use atoll_gateway::etcd::translate::key_value;
use atoll_gateway::streaming::Answers;
use atoll_wire::etcd::etcdserverpb as pb;
use futures_util::future::BoxFuture;
use futures_util::stream::try_unfold;
use tonic::Status;

use super::CallContext;
use super::range::{Plan, ask, count_keys, rest_of};

/// A chunk ends with the pair that brings it to this size.
const CHUNK_BYTES: u64 = 1 << 20;

struct Chunks {
    call: CallContext,
    /// What is left to read; `None` after the last chunk.
    rest: Option<RangeQuery>,
    consistency: Consistency,
    /// The store's revision at the first chunk.
    newest: Option<Revision>,
    count: u64,
}

pub(super) async fn start(
    call: CallContext,
    plan: &Plan,
) -> Result<Answers<pb::RangeStreamResponse>, Status> {
    if !plan.is_in_key_order() {
        return Err(Status::unimplemented("RangeStream supports neither sorting nor filters"));
    }
    plan.check_revision(&call).await.map_err(|it| refused(&it))?;
    let query =
        RangeQuery { bytes_max: Some(CHUNK_BYTES), count_total: false, ..plan.query.clone() };
    let chunks =
        Chunks { call, rest: Some(query), consistency: plan.consistency, newest: None, count: 0 };
    Ok(Box::pin(try_unfold(NextChunk::of(chunks), |next| next.0)))
}

/// The read of the next chunk. Each read creates the one after it, and so passes the call's record on.
struct NextChunk(BoxFuture<'static, Result<Option<(pb::RangeStreamResponse, Self)>, Status>>);

impl NextChunk {
    fn of(mut chunks: Chunks) -> Self {
        Self(Box::pin(inherited(async move {
            let Some(query) = chunks.rest.take() else { return Ok(None) };
            let range_response = Some(chunks.read(query).await.map_err(|it| refused(&it))?);
            Ok(Some((pb::RangeStreamResponse { range_response }, Self::of(chunks))))
        })))
    }
}

impl Chunks {
    async fn read(&mut self, query: RangeQuery) -> Result<pb::RangeResponse, Failure> {
        let consistency = std::mem::replace(&mut self.consistency, Consistency::Linearizable);
        let (newest, page) = ask(&self.call, query.clone(), consistency).await?;
        let newest = *self.newest.get_or_insert(newest);
        let limit = query.limit.map(|limit| limit.saturating_sub(page.count));
        let rest = page.more.map(|key| RangeQuery { limit, ..rest_of(&query, page.revision, key) });
        let kvs = page.kvs.into_iter().map(key_value).collect();
        self.count += page.count;
        let unsent = match rest {
            Some(rest) if limit == Some(0) || query.count_only => {
                count_keys(&self.call, rest).await?
            }
            Some(rest) => {
                self.rest = Some(rest);
                return Ok(pb::RangeResponse { kvs, ..Default::default() });
            }
            None => 0,
        };
        let (more, count) = (unsent > 0 && !query.count_only, (self.count + unsent) as i64);
        Ok(pb::RangeResponse { header: self.call.header(newest), kvs, more, count })
    }
}
