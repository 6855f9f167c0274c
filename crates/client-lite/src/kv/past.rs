//! Reads of the past: snapshots as of a time, and the versions of a key.
//!
//! Each shard tells the revisions that show the time (TXN-8). A shard whose clock is behind may still
//! date a new transaction before that time, so the shards are asked until two rounds agree. Unlike a
//! snapshot of the present, this never delays writes: they only change the answer until the shard's
//! clock has passed the time.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_api::{DatedVersion, KeyRange, KeyValue};
use atoll_base::{Code, Failure, KeyspaceId, Retry, Revision, ShardId, Timestamp};
use atoll_client_connection::clock;
use atoll_cluster::catalog::{Record, RecordKey};
use atoll_cluster::{Consistency, RequestBody, ResponseBody};
use bytes::Bytes;
use jiff::civil::date;
use tokio::time::Instant;

use super::cut::send;
use super::fan_out::fan_out;
use super::keyspace::{Keyspace, is_internal};
use super::snapshot::{Snapshot, SnapshotPart};
use crate::client::Client;
use crate::rpc::call::{Where, unexpected};
use crate::rpc::conflicts::ConflictRetries;
use crate::rpc::keys::Keys;

/// The catalog's clock may be this far ahead of a shard's.
const CLOCK_TOLERANCE_MS: u64 = 2000;

/// A version of a key, or its deletion.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct KeyVersion {
    /// The revision of the change.
    pub revision: Revision,
    /// The time of the change; `None` if it is older than the shard's history.
    pub time: Option<SystemTime>,
    /// The key with its value; `None` for a deletion.
    pub kv: Option<KeyValue>,
}

/// The responses of all shards in one round.
struct Round {
    parts: Vec<(KeyspaceId, SnapshotPart)>,
    /// The time of the shard that is furthest behind.
    now: Timestamp,
    /// The keyspaces whose shards know an earliest time, at which they existed.
    bounded: BTreeSet<String>,
}

impl Client {
    /// Takes a snapshot of these keyspaces as they were at a past time. It has every transaction
    /// whole or not at all, and delays no writes. Needs the right to read all
    /// keys.
    ///
    /// # Errors
    /// `Compacted` for a time before the retained history; the message names the earliest one that
    /// works. `PreconditionFailed` for a time before a keyspace existed, `InvalidArgument` for a time in the
    /// future, `Unsupported` for a leaderless keyspace;
    /// as [`Client::snapshot`].
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::{Duration, SystemTime};
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// let time = SystemTime::now() - Duration::from_secs(600);
    /// let past = client.snapshot_as_of(["orders"], time).await?;
    /// println!("{:?}", past.keyspace("orders")?.get("order/7").await?);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn snapshot_as_of<K: AsRef<str>>(
        &self,
        keyspaces: impl IntoIterator<Item = K>,
        time: SystemTime,
    ) -> Result<Snapshot, Failure> {
        let names = keyspaces.into_iter().map(|name| name.as_ref().to_owned()).collect();
        Ok(self.keys_as_of(names, &Keys::all(), time).await?.0)
    }

    /// As [`Client::snapshot_as_of`] for only some keys; the caller must read no others. Also returns
    /// a time that is before all later changes.
    #[doc(hidden)]
    pub async fn keys_as_of(
        &self,
        names: BTreeSet<String>,
        keys: &Keys,
        time: SystemTime,
    ) -> Result<(Snapshot, SystemTime), Failure> {
        if names.is_empty() || keys.is_empty() {
            let text = "a read of the past needs a keyspace, and a range that is not empty";
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        for name in &names {
            self.keyspace(name).require_history().await?;
        }
        let (deadline, mut retries, mut before) =
            (self.default_deadline(), ConflictRetries::new(), None);
        loop {
            let failure =
                match self.ask_as_of(&names, keys, Timestamp(millis(time)), deadline).await {
                    Ok(Round { parts, now, bounded }) if before.as_ref() == Some(&parts) => {
                        for name in names.difference(&bounded) {
                            self.check_existed(name, &parts, time).await?;
                        }
                        return Ok((self.hold(parts), from_millis(now.0.saturating_sub(1))));
                    }
                    Ok(round) => match before.replace(round.parts) {
                        None => continue,
                        Some(_) => {
                            let text =
                                format!("the clock of a shard has not reached {}", rfc3339(time));
                            Failure::new(Code::Overloaded, text)
                        }
                    },
                    Err(failure) if failure.code == Code::StaleEpoch => failure,
                    Err(failure) => return Err(failure),
                };
            retries.pause(self.inner(), failure, deadline).await?;
        }
    }

    /// Refuses a time before the keyspace was created, at which its shards look empty. An earlier
    /// keyspace of its name may have had data then.
    async fn check_existed(
        &self,
        name: &str,
        parts: &[(KeyspaceId, SnapshotPart)],
        time: SystemTime,
    ) -> Result<(), Failure> {
        let mut own = parts.iter().filter(|(_, part)| part.keyspace == name);
        let Some(&(id, _)) = own.clone().next().filter(|_| !is_internal(name)) else {
            return Ok(());
        };
        // After a split, a shard also has a later revision at times before its first change.
        let may_have_keys = own.any(|(_, part)| part.revision > Revision(1));
        let asked = Timestamp(millis(time) + if may_have_keys { CLOCK_TOLERANCE_MS } else { 0 });
        let why = match self.keyspace_id_as_of(name, asked).await {
            Ok(then) if then == Some(id) => return Ok(()),
            Ok(_) => "did not exist",
            Err(failure) if failure.retry != Retry::Never => return Err(failure),
            // The catalog has no such history, or a wrong clock has dated it.
            Err(_) if may_have_keys => return Ok(()),
            Err(_) => "may not have existed",
        };
        let text = format!(
            "keyspace {name} {why} at {}; a dropped keyspace comes back only from a backup",
            rfc3339(time)
        );
        Err(Failure::new(Code::PreconditionFailed, text))
    }

    /// The id that the catalog had for this name at a past time.
    async fn keyspace_id_as_of(
        &self,
        name: &str,
        time: Timestamp,
    ) -> Result<Option<KeyspaceId>, Failure> {
        let (key, deadline) =
            (RecordKey::Keyspace(name.to_owned()).to_bytes(), self.default_deadline());
        let (catalog, keys) = (["system".to_owned()].into(), Keys::one(key.clone()));
        let at = match self.ask_as_of(&catalog, &keys, time, deadline).await {
            Ok(round) => round.parts.first().map(|(_, part)| part.revision),
            // The time is before the cluster's first change, unless that is compacted too.
            Err(failure) if failure.code == Code::Compacted => Some(Revision(1)),
            Err(failure) => return Err(failure),
        };
        let body = RequestBody::Get { key, at, consistency: Consistency::Linearizable };
        let (_, found) = self.inner().read(Where::Shard(ShardId::SYSTEM), body, deadline).await?;
        let ResponseBody::Get { kv: Some(kv), .. } = found else { return Ok(None) };
        match Record::decode(&kv.key, &kv.value) {
            Ok(Some(Record::Keyspace(record))) => Ok(Some(record.id)),
            _ => Ok(None),
        }
    }

    async fn ask_as_of(
        &self,
        names: &BTreeSet<String>,
        keys: &Keys,
        time: Timestamp,
        deadline: Instant,
    ) -> Result<Round, Failure> {
        let (mut shards, mut requests) = (Vec::new(), Vec::new());
        for name in names {
            for shard in self.keyspace(name).shards(keys, deadline).await? {
                let part = keys.clip(&shard.start, shard.end.as_ref());
                let range = KeyRange { start: part.start().clone(), end: part.end().cloned() };
                let body = RequestBody::AsOf { range, time };
                requests.push(send(self.inner(), shard.shard, body, deadline));
                shards.push((name, shard.keyspace, shard.shard));
            }
        }
        let (mut round, mut earliest) =
            (Round { parts: Vec::new(), now: Timestamp(u64::MAX), bounded: BTreeSet::new() }, None);
        for ((name, id, shard), response) in shards.into_iter().zip(fan_out(requests).await) {
            let found = match response? {
                ResponseBody::AsOf(found) => *found,
                other => return Err(unexpected("a read of the past", &other)),
            };
            (earliest, round.now) =
                (earliest.max(Some((found.earliest, name))), round.now.min(found.now));
            if found.earliest > Timestamp(0) {
                round.bounded.insert(name.clone());
            }
            let part = |(range, revision)| {
                (id, SnapshotPart { keyspace: name.clone(), shard, range, revision })
            };
            round.parts.extend(found.parts.into_iter().map(part));
        }
        let Some((earliest, name)) = earliest.filter(|(earliest, _)| time < *earliest) else {
            return Ok(round);
        };
        let [time, earliest] = [time, earliest].map(|it| rfc3339(from_millis(it.0)));
        let text = format!(
            "keyspace {name} can't be read as of {time}, because its history was trimmed, restored or \
             upgraded since, or has a transaction of an older client or with wrong clocks: the \
             earliest time that can be read is {earliest}"
        );
        Err(Failure::new(Code::Compacted, text))
    }
}

impl Keyspace {
    /// The time of the shard with the first of these keys.
    #[doc(hidden)]
    pub async fn shard_time(&self, keys: &Keys) -> Result<SystemTime, Failure> {
        let key = keys.start().clone();
        let dest = Where::Key { keyspace: self.target(), key: &key };
        let range = KeyRange { start: key.clone(), end: Some([&key[..], &[0]].concat().into()) };
        let body = RequestBody::AsOf { range, time: Timestamp(0) };
        match self.inner().read(dest, body, self.deadline()).await?.1 {
            ResponseBody::AsOf(found) => Ok(from_millis(found.now.0)),
            other => Err(unexpected("a request for the time", &other)),
        }
    }

    /// Lists one page of a key's versions, the newest first. For the next page, pass the last
    /// revision as `before`; the page after the last one is empty.
    ///
    /// # Errors
    /// As [`Keyspace::get`]; `Unsupported` in a leaderless keyspace. A page ends before a version
    /// whose value is lost. The next one fails with `Damaged`, and names the revision to go on before.
    pub async fn key_history(
        &self,
        key: impl Into<Bytes>,
        before: Option<Revision>,
    ) -> Result<Vec<KeyVersion>, Failure> {
        let key = key.into();
        self.require_history().await?;
        let dest = Where::Key { keyspace: self.target(), key: &key };
        let body = RequestBody::KeyHistory { key: key.clone(), before };
        let version = |DatedVersion { revision, time, kv }| KeyVersion {
            revision,
            time: time.map(|it| from_millis(it.0)),
            kv,
        };
        match self.inner().read(dest, body, self.deadline()).await?.1 {
            ResponseBody::KeyHistory(page) => Ok(page.into_iter().map(version).collect()),
            other => Err(unexpected("a request for the versions of a key", &other)),
        }
    }
}

/// Formats a time as in RFC 3339, in UTC and with milliseconds.
#[must_use]
pub fn rfc3339(time: SystemTime) -> String {
    let at = date(1970, 1, 1).at(0, 0, 0, 0).saturating_add(Duration::from_millis(millis(time)));
    format!("{at:.3}Z")
}

/// Milliseconds since 1970.
pub(crate) fn millis(time: SystemTime) -> u64 {
    clock::millis(time.duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// The time this many milliseconds after 1970.
pub(crate) fn from_millis(ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(ms)
}
