//! `atoll.v1.Snapshots`. A snapshot is its list of parts, so nodes keep nothing for it but the
//! history of the shards, and any node serves any call.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use atoll_base::{Code, Failure, Happened, KeyspaceId, Revision, ShardId};
use atoll_client::{Client, KeyRange, Keys, Snapshot, SnapshotPart};
use atoll_cluster::plan::SHARDS_OF_CLUSTER_MAX;
use atoll_cluster::request::HISTORY_KEPT_FOR;
use atoll_gateway::response::RpcResult;
use atoll_gateway::streaming::{self, Answers};
use atoll_transport::call::range_end;
use atoll_transport::stub::v1::snapshots_server;
use atoll_wire::v1 as pb;
use tonic::{Request, Response, Status};

use super::Services;
use super::kv::{scan_with, send_pages};
use super::request::{invalid, keys_of, keyspace_of, refused, time_to_serve};

const KEPT_MS: u64 = HISTORY_KEPT_FOR.as_millis() as u64;

impl snapshots_server::Snapshots for Services {
    type ScanStream = Answers<pb::RangeResponse>;

    async fn take(
        &self,
        request: Request<pb::SnapshotTakeRequest>,
    ) -> RpcResult<pb::SnapshotTakeResponse> {
        // Ids first: if a keyspace is replaced meanwhile, reads fail instead of seeing another one.
        let mut ids = BTreeMap::new();
        let names = &request.get_ref().keyspaces;
        for name in names.iter().map(String::as_str).chain(names.is_empty().then_some("")) {
            let keyspace = keyspace_of(&self.client, &request, name);
            ids.insert(keyspace.name().to_owned(), keyspace.id().await.map_err(refused)?.0);
        }
        let take = async {
            let snapshot = match request.get_ref().as_of_ms.map(Duration::from_millis) {
                Some(time) => self.client.snapshot_as_of(ids.keys(), UNIX_EPOCH + time).await?,
                None => self.client.snapshot(ids.keys()).await?,
            };
            snapshot.renew().await.map(|()| snapshot)
        };
        let snapshot = within(time_to_serve(&request), take).await?;
        let encode = |part: &SnapshotPart| pb::SnapshotPart {
            keyspace: part.keyspace.clone(),
            keyspace_id: ids[&part.keyspace],
            start: part.range.start.clone(),
            end: part.range.end.clone(),
            revision: part.revision.0,
        };
        let parts = snapshot.parts().map(encode).collect();
        Ok(Response::new(pb::SnapshotTakeResponse { parts, kept_ms: KEPT_MS }))
    }

    async fn keep(
        &self,
        request: Request<pb::SnapshotKeepRequest>,
    ) -> RpcResult<pb::SnapshotKeepResponse> {
        let time = time_to_serve(&request);
        within(time, async {
            resume(&self.client, request.into_inner().parts).await?.renew().await
        })
        .await?;
        Ok(Response::new(pb::SnapshotKeepResponse { kept_ms: KEPT_MS }))
    }

    async fn scan(&self, request: Request<pb::SnapshotScanRequest>) -> RpcResult<Self::ScanStream> {
        let Some(range) = request.get_ref().range.clone() else {
            return Err(invalid("scan refused: it has no range"));
        };
        let is_stale = range.consistency != 0 || range.max_staleness_ms != 0;
        if is_stale || range.at_revision != 0 || range.count_total {
            let fields = "at_revision, consistency, max_staleness_ms and count_total";
            return Err(invalid(format!("scan refused: {fields} don't apply to a snapshot")));
        }
        let keyspace = keyspace_of(&self.client, &request, &range.keyspace);
        let keys = keys_of(range.start.clone(), range_end(&range.start, range.end.clone()));
        let time = time_to_serve(&request);
        let parts = parts_for(request.into_inner().parts, keyspace.name(), &keys)?;
        let snapshot = within(time, resume(&self.client, parts)).await?;
        let snapshot = snapshot.keyspace(keyspace.name()).map_err(refused)?;
        let (count_only, is_descending) = (range.count_only, range.descending);
        let scan = scan_with(range, |keys| snapshot.scan(keys)).map_err(refused)?;
        let flight_guard = self.flight.begin();
        Ok(streaming::spawn(std::future::pending(), move |out| async move {
            let _flight_guard = flight_guard;
            if count_only {
                let count = scan.count().await.map_err(refused)?;
                return out.send(pb::RangeResponse { count, ..Default::default() }).await;
            }
            send_pages(scan, is_descending, &out).await
        }))
    }
}

/// The parts that hold these keys, in order. They must leave no key out.
fn parts_for(
    mut parts: Vec<pb::SnapshotPart>,
    keyspace: &str,
    keys: &Keys,
) -> Result<Vec<pb::SnapshotPart>, Status> {
    parts.retain(|part| part.keyspace == keyspace);
    parts.sort_by(|a, b| a.start.cmp(&b.start));
    let (mut needed, mut next) = (Vec::new(), keys.start().clone());
    for part in parts {
        if part.start > next || !needed.is_empty() && part.start < next {
            break;
        }
        if part.end.as_ref().is_some_and(|end| *end <= next) {
            continue;
        }
        let end = part.end.clone().filter(|end| keys.end().is_none_or(|last| end < last));
        needed.push(part);
        let Some(end) = end else { return Ok(needed) };
        next = end;
    }
    let key = format!("{:.100}", next.escape_ascii().to_string());
    Err(invalid(format!("scan refused: not exactly one part has the key \"{key}\" of {keyspace}")))
}

async fn within<T>(
    time: Option<Duration>,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Status> {
    let Some(time) = time else { return work.await.map_err(refused) };
    let late = |_| {
        let text = format!("not all shards of the snapshot responded within {time:?}");
        Err(Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::No))
    };
    tokio::time::timeout(time, work).await.unwrap_or_else(late).map_err(refused)
}

async fn resume(client: &Client, mut parts: Vec<pb::SnapshotPart>) -> Result<Snapshot, Failure> {
    parts.sort_by(|a, b| (&a.keyspace, &a.start).cmp(&(&b.keyspace, &b.start)));
    let is_valid = |it: &pb::SnapshotPart| {
        it.revision > 0 && it.end.as_ref().is_none_or(|end| *end > it.start)
    };
    let are_apart = |a: &pb::SnapshotPart, b: &pb::SnapshotPart| {
        a.keyspace != b.keyspace || a.end.as_ref().is_some_and(|end| *end <= b.start)
    };
    if !(1..=SHARDS_OF_CLUSTER_MAX).contains(&parts.len())
        || !parts.iter().all(is_valid)
        || !parts.iter().is_sorted_by(|a, b| are_apart(a, b))
    {
        let text = "a snapshot needs parts as Take has returned them, each of them once";
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    let has_id = |catalog: &atoll_cluster::Catalog, part: &pb::SnapshotPart| {
        catalog.keyspace(&part.keyspace).is_some_and(|at| at.record.id.0 == part.keyspace_id)
    };
    let mut catalog = client.catalog();
    if !parts.iter().all(|part| has_id(&catalog, part)) {
        // Another node may have taken the snapshot with a newer catalog.
        catalog = client.newest_catalog().await?;
        if let Some(pb::SnapshotPart { keyspace, .. }) =
            parts.iter().find(|it| !has_id(&catalog, it))
        {
            let text =
                format!("keyspace {keyspace:.100} was dropped or replaced after the snapshot");
            return Err(Failure::new(Code::NotFound, text));
        }
    }
    let decode = |part: &pb::SnapshotPart| SnapshotPart {
        keyspace: part.keyspace.clone(),
        // History is held by range, so any shard of the keyspace will do.
        shard: catalog
            .shard_of(KeyspaceId(part.keyspace_id), &part.start)
            .map_or(ShardId::default(), |it| it.shard),
        range: KeyRange { start: part.start.clone(), end: part.end.clone() },
        revision: Revision(part.revision),
    };
    client.resume_snapshot(parts.iter().map(decode).collect()).await
}
