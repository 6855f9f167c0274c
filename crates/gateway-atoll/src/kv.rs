//! The gRPC service for keys, ranges and transactions. Any node accepts a call and routes it
//! through the client library.

use atoll_api::{
    Command, CommandId, DeleteOp, Expiry, KeyEnd, Op, PutSeries, RangePage, Reply, StepTarget,
    TxnOp, TxnStep, stream_home,
};
use atoll_base::{Code, Failure, Revision};
use atoll_client::{Bytes, Keys, Keyspace, Previous, ReadOptions, Scan, SessionToken, TxnOutcome};
use atoll_cluster::leaderless::unsupported;
use atoll_cluster::{Consistency, Copies};
use atoll_gateway::access::Login;
use atoll_gateway::response::RpcResult;
use atoll_gateway::streaming::{self, Answers, Responder};
use atoll_transport::call::{
    check_steps, decode_delete, decode_increment, decode_leaderless, decode_put_op, decode_range,
    decode_txn, encode_leaderless, encode_page, encode_reply, key_value,
};
use atoll_transport::stub::v1::kv_server;
use atoll_wire::v1 as pb;
use pb::response::Body;
use tonic::{Request, Response, Status};

use super::Services;
use super::expiry::{self, expires_at_ms};
use super::range_snapshot::RangeSnapshot;
use super::refused_step::{Part, refused_txn};
use super::request::{guards_of, invalid, keys_of, keyspace_of, mismatch, refused};
use super::response_size::{shorten_results, split_page};
use super::single_shard::has_several_keys;

/// Default number of keys per page.
const PAGE_KEYS: u64 = 1000;

impl Services {
    /// Builds the scan for a request that reads or counts its whole range.
    async fn whole_scan(
        &self,
        keyspace: &Keyspace,
        wire: &pb::RangeRequest,
    ) -> Result<(Scan, Option<RangeSnapshot>), Status> {
        let (scan, snapshot) = scan_of(keyspace, wire.clone()).await.map_err(refused)?;
        if wire.at_revision != 0 && wire.end.is_some() {
            self.single_shard.on_call(keyspace);
        }
        scan.check_revision().await.map_err(refused)?;
        Ok((scan, snapshot))
    }

    /// Reads one page of a range, or counts its keys.
    async fn range_page(
        &self,
        keyspace: Keyspace,
        wire: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Status> {
        let pb::RangeRequest { count_only, count_total, descending: is_descending, .. } = wire;
        let (mut scan, snapshot) = match count_only || wire.count_total {
            true => self.whole_scan(&keyspace, &wire).await?,
            false => scan_of(&keyspace, wire.clone()).await.map_err(refused)?,
        };
        if !wire.ends_at_limit {
            // The limit may be the size of the caller's pages.
            scan = scan.for_whole_range();
        }
        if count_only {
            let count = scan.count().await.map_err(refused)?;
            return Ok(pb::RangeResponse { count, ..Default::default() });
        }
        let pages = match wire.count_total {
            true => counted_page(keyspace, &mut scan, wire).await,
            false => next_pages(&mut scan, is_descending).await,
        };
        // The caller asks for the other rows again.
        let mut page = pages.map_err(refused)?.into_iter().next().unwrap_or_default();
        if page.next.is_some()
            && let Some(snapshot) = snapshot.or_else(|| RangeSnapshot::of(&scan))
        {
            page.snapshot = Box::pin(snapshot.pass_on(&scan)).await;
            // The snapshot of very many shards takes the room of some rows.
            let total = page.count;
            if split_page(&mut page).is_some() && count_total {
                page.count = total;
            }
        }
        Ok(page)
    }

    /// Returns the message of a request, and the keyspace that its field `name` selects.
    pub(super) fn unpack<T>(&self, request: Request<T>, name: fn(&T) -> &str) -> (Keyspace, T) {
        (keyspace_of(&self.client, &request, name(request.get_ref())), request.into_inner())
    }
}

/// Applies a request's guards, which identify their keyspaces by name or id.
async fn guarded(keyspace: Keyspace, guards: Vec<pb::Guard>) -> Result<Keyspace, Status> {
    let guards = guards_of(&keyspace, guards).await.map_err(refused)?;
    Ok(guards.into_iter().fold(keyspace, Keyspace::guarded_by))
}

/// Executes the command of a unary call. With an `id` it goes unchanged to the shard of `key`, so
/// that the caller's retries are deduplicated; without one the client library assigns its own.
pub(super) async fn execute(
    keyspace: &Keyspace,
    key: Bytes,
    id: Option<CommandId>,
    op: Op,
) -> Result<Body, Status> {
    apply(keyspace, key, id, op).await.and_then(encode_reply).map_err(refused)
}

pub(super) async fn apply(
    keyspace: &Keyspace,
    key: Bytes,
    id: Option<CommandId>,
    op: Op,
) -> Result<Reply, Failure> {
    match (id, op) {
        (None, Op::Put(op)) => {
            let done = keyspace.put_with(op).await;
            done.map(|done| Reply::Put { revision: done.revision, previous: done.previous })
        }
        (None, Op::ExpiringPut(op, time)) => Box::pin(expiry::put(keyspace, op, time)).await,
        (None, Op::Increment(op)) => keyspace.send_increment(op.increment).await,
        (None, Op::Delete(op)) => delete(keyspace, op).await,
        (None, Op::Lease(op)) => keyspace.lease_command(&key, op).await.map(Reply::Lease),
        (None, Op::Lock(op)) => keyspace.lock_command(op).await.map(Reply::Lock),
        (Some(_), Op::Put(_) | Op::ExpiringPut(..) | Op::Increment(_) | Op::Delete(_))
            if keyspace.protocol().await?.is_hashed() =>
        {
            Err(unsupported(format!("keyspace {}", keyspace.name()), "command ids"))
        }
        (id, op) => keyspace.carry_out(&key, Command { id, op }).await,
    }
}

async fn delete(keyspace: &Keyspace, op: DeleteOp) -> Result<Reply, Failure> {
    let previous = if op.prev_kv { Previous::Return } else { Previous::Drop };
    let done = match op.end {
        KeyEnd::Single => keyspace.delete_with(op.key, previous).await?,
        end => keyspace.delete_range(keys_of(op.key, end), previous).await?,
    };
    // Revisions of several shards are not comparable, so none is reported.
    let revision = if let [(_, revision)] = done.revisions[..] { revision } else { Revision::ZERO };
    Ok(Reply::Delete { revision, deleted: done.count, previous: done.previous })
}

/// The key by which a transaction is routed.
fn first_key(op: &TxnOp) -> Option<Bytes> {
    let step = |step: &TxnStep| match step.describe().target {
        StepTarget::Set(_) | StepTarget::Delete(_) | StepTarget::Range(_) => {
            step.first_key().cloned()
        }
        StepTarget::Stream(step) => Some(stream_home(step.stream())),
        StepTarget::Txn(inner) => first_key(inner),
    };
    let compared = op.compares.first().map(|c| c.key.clone());
    compared.or_else(|| op.own_steps().find_map(step))
}

/// Builds the scan for a request, and returns the snapshot that it continues. The request's `limit`
/// applies to the whole scan.
async fn scan_of(
    keyspace: &Keyspace,
    mut request: pb::RangeRequest,
) -> Result<(Scan, Option<RangeSnapshot>), Failure> {
    let Some(snapshot) = RangeSnapshot::parse(std::mem::take(&mut request.snapshot))? else {
        return Ok((scan_with(request, |keys| keyspace.scan(keys))?, None));
    };
    if request.at_revision != 0 || request.consistency != 0 {
        let text = "range refused: at_revision and consistency don't apply with a snapshot";
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    let ends_at_limit = request.ends_at_limit && !request.count_only && !request.count_total;
    let scan = scan_with(request, |keys| keyspace.scan(keys))?;
    let scan = Box::pin(snapshot.continue_in(scan, keyspace, ends_at_limit)).await?;
    Ok((scan, Some(snapshot)))
}

pub(super) fn scan_with(
    request: pb::RangeRequest,
    scan: impl FnOnce(Keys) -> Scan,
) -> Result<Scan, Failure> {
    let (with_expiry, count_total) = (request.with_expiry, request.count_total);
    let (query, consistency) = decode_range(request)?;
    let mut scan = scan(keys_of(query.start, query.end)).page_keys(PAGE_KEYS);
    if query.direction == atoll_client::Direction::Backward {
        scan = scan.descending();
    }
    if let Some(limit) = query.limit {
        scan = scan.limit(limit).page_keys(limit.min(PAGE_KEYS));
    }
    if let Some(bytes) = query.bytes_max {
        scan = scan.page_bytes(bytes);
    }
    if count_total {
        scan = scan.for_whole_range();
    }
    if with_expiry {
        scan = scan.with_expiry();
    }
    if query.keys_only {
        scan = scan.keys_only();
    }
    if let Consistency::Stale { max } = consistency {
        scan = scan.stale(max);
    }
    if let Some(revision) = query.at {
        scan = scan.at(revision);
    }
    Ok(scan)
}

/// The first page of a scan, with the count of the whole range, and the page's rows that do not fit
/// into its response. The count shows the moment of the page.
async fn counted_page(
    keyspace: Keyspace,
    scan: &mut Scan,
    request: pb::RangeRequest,
) -> Result<Vec<pb::RangeResponse>, Failure> {
    let is_descending = request.descending;
    let (counting, _) = scan_of(&keyspace, request).await?;
    let mut pages = next_pages(scan, is_descending).await?;
    if let Some(first) = pages.first_mut() {
        first.count = counting.at_revision_of(scan).count().await?;
    }
    Ok(pages)
}

/// The next page of a scan, in as many responses as it needs; none after the last page.
async fn next_pages(
    scan: &mut Scan,
    is_descending: bool,
) -> Result<Vec<pb::RangeResponse>, Failure> {
    let (mut pages, mut next) = (Vec::new(), page(scan, is_descending).await?);
    while let Some(mut page) = next {
        next = split_page(&mut page);
        pages.push(page);
    }
    Ok(pages)
}

/// Sends the remaining pages of a scan.
pub(super) async fn send_pages(
    mut scan: Scan,
    is_descending: bool,
    out: &Responder<pb::RangeResponse>,
) -> Result<(), Status> {
    loop {
        let pages = next_pages(&mut scan, is_descending).await.map_err(refused)?;
        if pages.is_empty() {
            return Ok(());
        }
        for page in pages {
            out.send(page).await?;
        }
    }
}

/// The next page of a scan; `None` after the last.
async fn page(scan: &mut Scan, is_descending: bool) -> Result<Option<pb::RangeResponse>, Failure> {
    let Some(page) = scan.next_page().await? else { return Ok(None) };
    let rest = scan.remaining();
    let more = if is_descending { rest.and_then(Keys::end) } else { rest.map(Keys::start) };
    let whole = RangePage {
        more: more.cloned(),
        count: page.kvs.len() as u64,
        kvs: page.kvs,
        revision: page.revision,
        ..RangePage::default()
    };
    let mut wire = encode_page(whole, page.staleness, page.shard);
    wire.kvs.iter_mut().for_each(|kv| kv.expires_at_ms = expires_at_ms(scan.expires_at(&kv.key)));
    Ok(Some(wire))
}

impl kv_server::Kv for Services {
    type ScanStream = Answers<pb::RangeResponse>;
    type WatchStream = Answers<pb::WatchResponse>;

    async fn put(&self, request: Request<pb::PutRequest>) -> RpcResult<pb::PutResponse> {
        let (keyspace, mut put) = self.unpack(request, |it| &it.keyspace);
        let id = self.id_for(put.id.take(), &put);
        let keyspace = guarded(keyspace, std::mem::take(&mut put.guards)).await?;
        let (key, op) = (put.key.clone(), decode_put_op(put).map_err(refused)?);
        match execute(&keyspace, key, id, op).await? {
            Body::Put(done) => Ok(Response::new(done)),
            _ => Err(mismatch()),
        }
    }

    async fn put_series(
        &self,
        request: Request<pb::PutSeriesRequest>,
    ) -> RpcResult<pb::PutResponse> {
        let (keyspace, mut wire) = self.unpack(request, |it| &it.keyspace);
        let id = self.id_for(wire.id.take(), &wire);
        let quota = self.client.catalog().balance().quota(keyspace.id().await.map_err(refused)?);
        // A request is admitted whole, and all clients of the keyspace then wait until it is paid off.
        if let Some(rate) = quota.rate.filter(|rate| wire.values.len() as u64 > *rate) {
            let count = wire.values.len();
            let text = format!("series of puts has {count} values, limit {rate} (the rate quota)");
            return Err(refused(Failure::new(Code::TooLarge, text)));
        }
        let expiry = (wire.ttl_ms > 0).then_some(Expiry::After(wire.ttl_ms));
        let series = PutSeries::new(wire.key.clone(), wire.values, expiry)
            .ok_or_else(|| invalid("series of puts refused: it has no value"))?;
        match execute(&keyspace, wire.key, id, Op::PutSeries(Box::new(series))).await? {
            Body::Put(done) => Ok(Response::new(done)),
            _ => Err(mismatch()),
        }
    }

    async fn await_turn(&self, request: Request<pb::GetRequest>) -> RpcResult<pb::GetResponse> {
        super::txn_read::run(&self.client, request, true).await.map(Response::new)
    }

    async fn get(&self, request: Request<pb::GetRequest>) -> RpcResult<pb::GetResponse> {
        if request.get_ref().txn.is_some() {
            return Box::pin(super::txn_read::run(&self.client, request, false))
                .await
                .map(Response::new);
        }
        let (keyspace, get) = self.unpack(request, |it| &it.keyspace);
        let as_range = pb::RangeRequest {
            consistency: get.consistency,
            max_staleness_ms: get.max_staleness_ms,
            on_follower: get.on_follower,
            at_revision: get.at_revision,
            ..Default::default()
        };
        let (query, consistency) = decode_range(as_range).map_err(refused)?;
        let options = ReadOptions { consistency, at: query.at };
        let (read, time) = match get.with_expiry {
            true => Box::pin(keyspace.get_with_expiry(get.key, options)).await.map_err(refused)?,
            false => (keyspace.get_with(get.key, options).await.map_err(refused)?, None),
        };
        let expires_at_ms = expires_at_ms(time);
        Ok(Response::new(pb::GetResponse {
            kv: read.kv.map(|kv| pb::KeyValue { expires_at_ms, ..key_value(kv) }),
            revision: read.revision.0,
            staleness_ms: u64::try_from(read.staleness.as_millis()).unwrap_or(u64::MAX),
            queued: false,
        }))
    }

    async fn delete(&self, request: Request<pb::DeleteRequest>) -> RpcResult<pb::DeleteResponse> {
        let (keyspace, mut wire) = self.unpack(request, |it| &it.keyspace);
        let id = self.id_for(wire.id.take(), &wire);
        let keyspace = guarded(keyspace, std::mem::take(&mut wire.guards)).await?;
        let op = decode_delete(wire);
        if id.is_some() && op.end != KeyEnd::Single {
            self.single_shard.on_call(&keyspace);
        }
        match execute(&keyspace, op.key.clone(), id, Op::Delete(op)).await? {
            Body::Delete(done) => Ok(Response::new(done)),
            _ => Err(mismatch()),
        }
    }

    async fn increment(
        &self,
        request: Request<pb::IncrementRequest>,
    ) -> RpcResult<pb::IncrementResponse> {
        let user = request.extensions().get().and_then(Login::user).unwrap_or_default();
        let (keyspace, mut wire) = self.unpack(request, |it| &it.keyspace);
        let id = self.id_for(wire.id.take(), &wire);
        let keyspace =
            guarded(keyspace.on_behalf_of(&user), std::mem::take(&mut wire.guards)).await?;
        let key = wire.key.clone();
        match apply(&keyspace, key, id, decode_increment(wire).into()).await.map_err(refused)? {
            Reply::Incremented { revision, number, .. } => {
                Ok(Response::new(pb::IncrementResponse { value: number, revision: revision.0 }))
            }
            _ => Err(mismatch()),
        }
    }

    async fn range(&self, request: Request<pb::RangeRequest>) -> RpcResult<pb::RangeResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        self.range_page(keyspace, wire).await.map(Response::new)
    }

    async fn scan(&self, request: Request<pb::RangeRequest>) -> RpcResult<Self::ScanStream> {
        if request.get_ref().count_only {
            let count = self.range(request).await?.into_inner();
            return Ok(Response::new(Box::pin(tokio_stream::once(Ok(count)))));
        }
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let is_descending = wire.descending;
        let (mut scan, _) = self.whole_scan(&keyspace, &wire).await?;
        let first = match wire.count_total {
            true => counted_page(keyspace, &mut scan, wire).await.map_err(refused)?,
            false => Vec::new(),
        };
        let flight_guard = self.flight.begin();
        Ok(streaming::spawn(std::future::pending(), move |out| async move {
            let _flight_guard = flight_guard;
            for page in first {
                out.send(page).await?;
            }
            send_pages(scan, is_descending, &out).await
        }))
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> RpcResult<pb::TxnResponse> {
        let user = request.extensions().get().and_then(Login::user).unwrap_or_default();
        let keyspace =
            keyspace_of(&self.client, &request, &request.get_ref().keyspace).on_behalf_of(&user);
        let mut wire = request.into_inner();
        let id = self.id_for(wire.id.take(), &wire);
        let guards = wire.guards.len();
        let keyspace = guarded(keyspace, std::mem::take(&mut wire.guards)).await?;
        check_steps(&wire, keyspace.name()).map_err(refused)?;
        let op = decode_txn(wire).map_err(refused)?;
        if id.is_some() && op.has_stream_steps() {
            let (parent, catalog) = (keyspace.id().await.map_err(refused)?, self.client.catalog());
            let what = "a transaction with a command id";
            catalog.partitioned().check_unused(parent, &op, what).map_err(refused)?;
        }
        if id.is_some() && has_several_keys(&op) {
            self.single_shard.on_call(&keyspace);
        }
        // A transaction without keys has no shard that could record its id.
        let reply = keyspace.carry_out_txn(op.clone(), id.zip(first_key(&op))).await;
        let part = Part { prefix: String::new(), guards, txn: op };
        let reply = reply.map_err(|refused| refused_txn(refused, &[part]))?;
        let Body::Txn(mut done) = encode_reply(reply).map_err(refused)? else {
            return Err(mismatch());
        };
        shorten_results(&mut done);
        Ok(Response::new(done))
    }

    async fn transact(
        &self,
        request: Request<pb::TransactRequest>,
    ) -> RpcResult<pb::TransactResponse> {
        self.ctx.metrics.transactions.inc();
        super::transact::run(self, request).await.map(Response::new)
    }

    async fn leaderless(
        &self,
        request: Request<pb::LeaderlessRequest>,
    ) -> RpcResult<pb::LeaderlessResponse> {
        let (keyspace, mut wire) = self.unpack(request, |it| &it.keyspace);
        let token = SessionToken::decode(std::mem::take(&mut wire.token)).map_err(refused)?;
        let is_local = std::mem::take(&mut wire.local);
        if !wire.among.is_empty() {
            return Err(invalid("request refused: among is for sessions, use local"));
        }
        let range = match &wire.read {
            Some(pb::leaderless_request::Read::Range(range)) => {
                let with_expiry = range.with_expiry || wire.with_expiry;
                Some(pb::RangeRequest { with_expiry, ..range.clone() })
            }
            _ => None,
        };
        let request = decode_leaderless(wire).map_err(refused)?;
        let keyspace = match (is_local, request.copies) {
            (false, copies) => keyspace.copies(copies),
            (true, Copies::Quorum) => keyspace.local_copies(),
            (true, _) => return Err(invalid("request refused: local needs copies QUORUM")),
        };
        let keyspace = keyspace.resume_session(token);
        let response = match range {
            // A scan merges the shards, and checks for concurrent values.
            Some(range) => {
                let keyspace = keyspace.clone().tracking_quorum();
                let page = Box::pin(self.range_page(keyspace.clone(), range)).await?;
                let has_quorum =
                    request.copies != Copies::One && !is_local && !keyspace.has_missed_quorum();
                let body = Some(pb::leaderless_response::Body::Range(page));
                pb::LeaderlessResponse { body, has_quorum, ..Default::default() }
            }
            None => encode_leaderless(keyspace.execute(request.op).await.map_err(refused)?),
        };
        let token = keyspace.session_token().encode();
        Ok(Response::new(pb::LeaderlessResponse { token, ..response }))
    }

    async fn txn_outcome(
        &self,
        request: Request<pb::TxnOutcomeRequest>,
    ) -> RpcResult<pb::TxnOutcomeResponse> {
        let keyspace = keyspace_of(&self.client, &request, "");
        let ticket = request.into_inner().ticket.parse().map_err(refused)?;
        let outcome = keyspace.client().txn_outcome(&ticket).await.map_err(refused)?;
        Ok(Response::new(pb::TxnOutcomeResponse {
            applied: outcome != TxnOutcome::Aborted,
            succeeded: outcome == TxnOutcome::Applied { succeeded: true },
        }))
    }

    async fn watch(&self, request: Request<pb::WatchRequest>) -> RpcResult<Self::WatchStream> {
        self.start_watch(request).await
    }
}
