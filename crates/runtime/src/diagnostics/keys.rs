//! The keys, the size and the name of a request to a shard.

use atoll_api::{Description, KeyEnd, LoadData, Op, StepTarget, Target, TxnOp, TxnStep};
use atoll_base::ShardId;
use atoll_cluster::catalog::region::Region;
use atoll_cluster::description::RequestKeys;
use atoll_cluster::{Catalog, LeaderlessOp, RequestBody};
use atoll_wire::v1 as pb;
use bytes::Bytes;

/// Longer keys are shortened before they are kept.
const KEY_BYTES_MAX: usize = 256;

/// The first key, range or stream of a request.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Keys {
    shard: ShardId,
    start: Bytes,
    end: KeyEnd,
    is_stream: bool,
    is_shortened: bool,
}

/// What a request to a shard is about.
#[derive(Default)]
pub(super) struct Summary {
    pub(super) keys: Option<Keys>,
    pub(super) is_write: bool,
    /// Roughly the bytes of its keys, values and messages.
    pub(super) bytes: u64,
}

impl Keys {
    pub(super) fn range(shard: ShardId, start: &Bytes, end: &KeyEnd) -> Self {
        Self {
            shard,
            start: start.clone(),
            end: end.clone(),
            is_stream: false,
            is_shortened: false,
        }
    }

    pub(super) fn key(shard: ShardId, key: &Bytes) -> Self {
        Self::range(shard, key, &KeyEnd::Single)
    }

    pub(super) fn stream(shard: ShardId, name: &Bytes) -> Self {
        Self { is_stream: true, ..Self::key(shard, name) }
    }

    /// Returns a copy of bounded size, which keeps no request in memory.
    pub(super) fn detached(&self) -> Self {
        let mut is_shortened = self.is_shortened;
        let mut copy = |key: &Bytes| {
            is_shortened |= key.len() > KEY_BYTES_MAX;
            Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)])
        };
        let start = copy(&self.start);
        let end = match &self.end {
            KeyEnd::Until(end) => KeyEnd::Until(copy(end)),
            other => other.clone(),
        };
        Self { start, end, is_shortened, ..*self }
    }

    /// Names the keyspace. Leaves the keys out if they must not be stored in `region`.
    pub(super) fn describe(&self, catalog: &Catalog, region: Option<&Region>) -> pb::RequestKeys {
        let id = catalog.shard(self.shard).map(|at| at.record.descriptor.keyspace);
        let name = match id.and_then(|id| catalog.keyspace_name(id)) {
            _ if self.shard == ShardId::SYSTEM => "system",
            name => name.unwrap_or_default(),
        };
        let partitioned = catalog.stream_in(name);
        let keyspace = partitioned.map_or(name, |(keyspace, _)| keyspace).to_owned();
        let policy = id.and_then(|id| catalog.region_policy(id));
        if name.is_empty() || policy.is_some_and(|policy| !policy.allows(region)) {
            return pb::RequestKeys { keyspace, incomplete: true, ..Default::default() };
        }
        let keys = match partitioned {
            Some((_, stream)) => Self::stream(self.shard, stream).detached(),
            None => self.detached(),
        };
        let end = match keys.end {
            KeyEnd::Single => None,
            KeyEnd::Until(end) => Some(end),
            KeyEnd::ToEnd => Some(Bytes::new()),
        };
        let (stream, incomplete) = (keys.is_stream, keys.is_shortened);
        pb::RequestKeys { keyspace, start: keys.start, end, stream, incomplete }
    }
}

impl Summary {
    pub(super) fn of(shard: ShardId, body: &RequestBody) -> Self {
        let read =
            |keys: Keys| Self { bytes: keys.start.len() as u64, keys: Some(keys), is_write: false };
        let request = body.describe();
        match request.keys {
            RequestKeys::Command(Op::Load(load)) => Self::of_load(shard, &load.data),
            RequestKeys::Command(op) => Self::of_command(shard, &op.describe()),
            // Every client reads the catalog.
            _ if shard == ShardId::SYSTEM || request.name.is_none() => Self::default(),
            // Gateways read this key to learn the shard's revision.
            RequestKeys::Key(key) if key[..] == [0] && matches!(body, RequestBody::Get { .. }) => {
                Self::default()
            }
            RequestKeys::None => Self::default(),
            RequestKeys::Key(key) => read(Keys::key(shard, key)),
            RequestKeys::Range(start, end) => read(Keys::range(shard, start, end)),
            RequestKeys::ShardRange(range) => {
                read(Keys::range(shard, &range.start, &range.key_end()))
            }
            RequestKeys::Stream(name) => read(Keys::stream(shard, name)),
            RequestKeys::Leaderless(request) => Self {
                keys: match request.op.plain() {
                    LeaderlessOp::Write(all) | LeaderlessOp::ExpiringWrite(all, _) => {
                        all.first().map(|it| Keys::range(shard, it.key(), &it.end()))
                    }
                    op => op.ranges().first().map(|(start, end)| Keys::range(shard, start, end)),
                },
                is_write: request.op.is_write(),
                bytes: match request.op.plain() {
                    LeaderlessOp::Write(all) | LeaderlessOp::ExpiringWrite(all, _) => {
                        all.iter().map(|it| it.cost() as u64).sum()
                    }
                    // `plain` has removed `Among`.
                    LeaderlessOp::Versions { .. }
                    | LeaderlessOp::ExpiringVersions { .. }
                    | LeaderlessOp::VersionValue { .. }
                    | LeaderlessOp::Range(_)
                    | LeaderlessOp::ExpiringRange(_)
                    | LeaderlessOp::Counters(_)
                    | LeaderlessOp::Elements(_)
                    | LeaderlessOp::Among(..) => 0,
                },
            },
        }
    }

    fn of_load(shard: ShardId, data: &LoadData) -> Self {
        let (keys, bytes) = match data {
            LoadData::Pairs(pairs) => (
                pairs.first().map(|first| Keys::key(shard, &first.key)),
                pairs.iter().map(|it| (it.key.len() + it.value.len()) as u64).sum(),
            ),
            LoadData::Messages { stream, messages } => {
                (Some(Keys::stream(shard, stream)), messages.iter().map(|it| it.cost()).sum())
            }
            LoadData::Consumers { stream, consumers } => (
                Some(Keys::stream(shard, stream)),
                consumers
                    .iter()
                    .map(|it| (it.name.len() + 8 * it.unacknowledged.len()) as u64)
                    .sum(),
            ),
            LoadData::Stream { stream, .. } => {
                (Some(Keys::stream(shard, stream)), stream.len() as u64)
            }
        };
        Self { keys, is_write: true, bytes }
    }

    fn of_command(shard: ShardId, command: &Description<'_>) -> Self {
        let (keys, bytes) = match command.target {
            Target::Shard => (None, 0),
            Target::Put(put) => {
                let earlier: usize = command.earlier_values.iter().map(|it| it.len()).sum();
                (Some(Keys::key(shard, &put.key)), put.key.len() + earlier + put.value.len())
            }
            Target::Delete(it) => (Some(Keys::range(shard, &it.key, &it.end)), it.key.len()),
            Target::Txn(txn) | Target::Part(txn) => (first_keys(shard, txn), txn_bytes(txn)),
            Target::Name(name) => (Some(Keys::key(shard, name)), name.len()),
            Target::Stream(name) => (Some(Keys::stream(shard, name)), name.len()),
        };
        let conditional = command.conditional_messages.iter().map(|it| &it.message);
        let messages: u64 = command.messages.iter().chain(conditional).map(|it| it.cost()).sum();
        Self { keys, is_write: true, bytes: bytes as u64 + messages }
    }
}

fn first_keys(shard: ShardId, txn: &TxnOp) -> Option<Keys> {
    let step = txn.own_steps().find_map(|step| match step.describe().target {
        StepTarget::Set(key) => Some(Keys::key(shard, key)),
        StepTarget::Delete(delete) => Some(Keys::range(shard, &delete.key, &delete.end)),
        StepTarget::Range(query) => Some(Keys::range(shard, &query.start, &query.end)),
        StepTarget::Stream(step) => Some(Keys::stream(shard, step.stream())),
        StepTarget::Txn(inner) => first_keys(shard, inner),
    });
    step.or_else(|| txn.first_key().map(|key| Keys::key(shard, key)))
}

fn txn_bytes(txn: &TxnOp) -> usize {
    let bytes = |step: &TxnStep| match step.nested() {
        Some(inner) => Some(txn_bytes(inner)),
        None => step.describe().added_bytes.or_else(|| step.first_key().map(Bytes::len)),
    };
    txn.own_steps().filter_map(bytes).sum()
}

/// The name of a request of a session, if it has a record. Reads of the catalog have none.
pub(super) fn name_of(shard: ShardId, body: &RequestBody) -> Option<&'static str> {
    let request = body.describe();
    let is_command = matches!(request.keys, RequestKeys::Command(_));
    request.name.filter(|_| is_command || shard != ShardId::SYSTEM)
}

/// Describes keys for the log or a trace, whose readers need no permission.
pub(super) fn logged(keys: &pb::RequestKeys) -> String {
    // The name of a stream is no secret.
    let escape = if keys.stream { atoll_text::escaped } else { atoll_base::secret::key_prefix };
    atoll_client::diagnostics::keys_text(keys, escape)
}

#[cfg(test)]
mod tests {
    use atoll_api::{Command, KeyValue, LoadOp};
    use atoll_base::Revision;

    use super::*;

    #[test]
    fn load_has_its_first_key_and_its_size() {
        let pair = |key: &'static str| KeyValue {
            key: key.into(),
            value: "value".into(),
            ..KeyValue::default()
        };
        let data = LoadData::Pairs(vec![pair("a"), pair("b")]);
        let load = Command::anonymous(Op::Load(LoadOp { revision: Revision(2), data }));
        let summary = Summary::of(ShardId(2), &RequestBody::Command(load));
        assert_eq!((summary.keys, summary.bytes), (Some(Keys::key(ShardId(2), &"a".into())), 12));
    }
}
