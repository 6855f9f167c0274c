//! The calls on keys.

use std::collections::{BTreeMap, VecDeque};

use atoll_client_lite::{
    Cached, Event, EventKind, Increment, KeyValue, Keyspace, Lease, Leases, Previous, PutOp, Scan,
    Snapshot, Versions, Watch, Written,
};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::call::{Call, Outcome, With, feed, keep, none, object, text};
use crate::locks;

/// Also uses `Batch` and `WatchBuilder`.
pub(crate) async fn keyspace(ks: &Keyspace, call: &Call) -> Outcome {
    let key = call.data("0");
    let amount = call.get("1").as_i64().unwrap_or_default();
    Ok(match call.name() {
        "with_timeout" => {
            keep("Keyspace", ks.clone().with_timeout(call.seconds("0").unwrap_or_default()))
        }
        "guarded_by" => keep("Keyspace", ks.clone().guarded_by(locks::guard(call))),
        "get" if call.has_no_options() => value(ks.get(key).await?),
        "get" => value(ks.get_stale(key, call.seconds("max_age")).await?.kv),
        "entry" => json!(ks.get(key).await?.map(entry)),
        "put" if call.has_no_options() => none(ks.put(key, call.data("1")).await)?,
        "put" => match call.seconds("ttl") {
            Some(ttl) => none(ks.put_op_with_ttl(put(call, "0", "1"), ttl).await)?,
            None => none(ks.put_with(put(call, "0", "1")).await)?,
        },
        "put_many" => {
            let batch = ks.batch().with(call.pairs("0"), |it, (key, value)| it.put(key, value));
            batch.commit().await?.parts.into()
        }
        "increment" if call.has_no_options() => ks.increment(key, amount).await?.into(),
        "increment" => ks.increment_with(increment(call, "0", "1")).await?.into(),
        "delete" => ks.delete(key).await?.into(),
        "delete_range" if call.get("atomic") == false => {
            ks.delete_in_batches(call.keys()).await?.into()
        }
        "delete_range" => ks.delete_range(call.keys(), Previous::Drop).await?.count.into(),
        "scan" => keep_scan(ks.scan(call.keys()), call),
        "watch" => {
            let position = call.text("position").map(|it| it.parse().expect("it is a position"));
            let watch =
                ks.watch(call.keys()).with_previous().with(position, |it, at| it.resume(at));
            let starts = Some(call.get("from_each")).filter(|it| !it.is_null());
            let watch =
                watch.with(starts, |it, starts| it.from_each(BTreeMap::clone(&object(starts))));
            feed("Watch", (watch.start().await?, VecDeque::<Event>::new()))
        }
        "versions" => {
            let Versions { values, context, has_quorum } = ks.versions(key).await?;
            let values: Vec<_> = values.iter().map(text).collect();
            json!({ "values": values, "context": context.to_string(), "has_quorum": has_quorum })
        }
        "put_copies" => written(ks.put_copies(key, call.data("1")).await?),
        "put_after" => {
            written(ks.put_after(&text(key).parse()?, call.data("1"), call.data("2")).await?)
        }
        "delete_after" => written(ks.delete_after(&text(key).parse()?, call.data("1")).await?),
        "add" => none(ks.add(key, amount).await)?,
        "counter" => json!(ks.counter(key).await?),
        "insert" => none(ks.insert(key, call.data("1")).await)?,
        "remove" => ks.remove(key, call.data("1")).await?.into(),
        "elements" => ks.elements(key).await?.iter().map(text).collect(),
        "streams" => ks.streams().await?.iter().map(text).collect(),
        "stream" => keep("Stream", ks.stream(key)),
        _ => locks::open(ks, call).await?,
    })
}

fn written(Written { copies, replicas, has_quorum }: Written) -> Value {
    json!({ "copies": copies, "replicas": replicas, "has_quorum": has_quorum })
}

pub(crate) async fn scan(mut scan: Scan, call: &Call) -> Outcome {
    if call.name() == "count" {
        return Ok(scan.count().await?.into());
    }
    let work = call.seconds("work").unwrap_or_default();
    let mut entries = Vec::new();
    while let Some(kv) = scan.next().await? {
        std::thread::sleep(work);
        entries.push(entry(kv));
    }
    Ok(entries.into())
}

pub(crate) async fn watch(call: &Call) -> Outcome {
    let this = call.this::<Mutex<(Watch, VecDeque<Event>)>>();
    let (watch, events) = &mut *this.lock().await;
    match call.name() {
        "from" => Ok(keep("Revisions", watch.from().clone())),
        "position" => Ok(watch.position().to_string().into()),
        "close" => call.drop_this(),
        "next" => {
            while events.is_empty() {
                let Some(Some(changes)) = call.within(watch.next()).await else { break };
                events.extend(changes?.events);
            }
            let Some(event) = events.pop_front() else { return Ok(Value::Null) };
            let value = match event.kind {
                EventKind::Put(record) => Some(text(record.value)),
                EventKind::Delete => None,
            };
            Ok(json!({"key": text(event.key), "value": value}))
        }
        _ => call.unknown(),
    }
}

/// Also uses `SnapshotKeyspace`.
pub(crate) async fn snapshot(call: &Call) -> Outcome {
    let snapshot = call.this::<Snapshot>();
    let keyspace = snapshot.keyspace(call.text("0").unwrap_or_default());
    match call.name() {
        "parts" => Ok(keep("Parts", Vec::from_iter(snapshot.parts().cloned()))),
        "get" => keyspace?.get(call.data("1")).await.map(value),
        "scan" => Ok(keep_scan(keyspace?.scan(call.keys()), call)),
        "close" => call.drop_this(),
        _ => call.unknown(),
    }
}

pub(crate) async fn cache(cache: &Cached, call: &Call) -> Outcome {
    match call.name() {
        "get" => cache.get(call.data("0")).await.map(value),
        "put" => none(cache.put(call.data("0"), call.data("1")).await),
        "delete" => Ok(cache.delete(call.data("0")).await?.into()),
        "stats" => Ok(json!({"hits": cache.stats().hits})),
        _ => call.unknown(),
    }
}

pub(crate) fn put(call: &Call, key: &str, value: &str) -> PutOp {
    let lease = Some(call.get("lease")).filter(|it| !it.is_null());
    PutOp {
        key: call.data(key),
        value: call.data(value),
        lease: lease.map(|it| object::<(Leases, Lease)>(it).1.id()),
        ignore_lease: call.is("keep_ttl"),
        ..PutOp::default()
    }
}

pub(crate) fn increment(call: &Call, key: &str, amount: &str) -> Increment {
    Increment::new(call.data(key), call.get(amount).as_i64().unwrap_or_default())
        .with(call.get("min").as_i64(), |it, min| it.min(min))
        .with(call.get("max").as_i64(), |it, max| it.max(max))
        .with(call.seconds("ttl"), |it, ttl| it.ttl(ttl))
}

fn keep_scan(scan: Scan, call: &Call) -> Value {
    let scan = scan.with(call.number("limit"), |it, keys| it.limit(keys));
    let scan = scan.with(call.seconds("max_age"), |it, age| it.stale(Some(age)));
    let scan = scan.when(call.is("reverse"), |it| it.descending());
    keep("Scan", scan.when(call.is("keys_only"), |it| it.keys_only()))
}

fn value(kv: Option<KeyValue>) -> Value {
    json!(kv.map(|it| text(it.value)))
}

fn entry(kv: KeyValue) -> Value {
    json!({
        "key": text(kv.key), "value": text(kv.value), "version": kv.version,
        "revision": kv.mod_revision.0, "create_revision": kv.create_revision.0,
    })
}
