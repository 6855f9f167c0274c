//! Fetches single damaged values from other replicas.
//!
//! The engine knows the length, the head and the checksum of a value that it can't read. A copy that
//! matches them changes no replicated state. So any member may supply it, however far behind or
//! ahead that member is, and the repair needs no entry in the log.

use atoll_base::{NodeId, Role, ShardId, cov_mark, injected_bug};
use atoll_cluster::Descriptor;
use atoll_replica::{PeerBody, PeerMessage};
use atoll_state_machine::StateMachine;
use atoll_storage::engine::{DamagedValue, KEY_BYTES_MAX};
use atoll_storage::{EngineError, Tree, WriteBatch};
use bytes::Bytes;

use crate::knobs;
use crate::lane::Lane;
use crate::output::Output;
use crate::records::damage_by_shard;

impl Lane {
    /// Asks the other members that hold data for the first of these values.
    pub(super) fn request_values(
        &self,
        shard: ShardId,
        values: &[DamagedValue],
        output: &mut Output,
    ) {
        let Some(descriptor) = self.descriptor_here(shard) else { return };
        if injected_bug!(DamagedValueNotFetched) {
            return;
        }
        let mut requests = Vec::new();
        let mut bytes = 0;
        // Without a checksum no copy would be accepted. The replica is rebuilt instead.
        for value in values.iter().filter(|value| value.checksum.is_some()) {
            requests.extend(request(descriptor, (value.tree, value.key.clone())));
            if !descriptor.protocol.is_hashed() {
                requests.extend(
                    StateMachine::other_place_of(value).and_then(|it| request(descriptor, it)),
                );
            }
            bytes += value.head.value_len;
            if bytes >= knobs::repair_round_bytes() {
                break;
            }
        }
        for member in &descriptor.members {
            if member.node != self.turn.config.node && member.role != Role::Witness {
                output.messages.entry(member.node).or_default().extend(requests.iter().cloned());
            }
        }
    }

    /// Sends a member what this node has under a key, if it can read that.
    pub(super) fn on_value_request(&mut self, from: NodeId, shard: ShardId, tree: u32, key: &[u8]) {
        let descriptor = self.descriptor_here(shard).filter(|it| it.role_of(from).is_some());
        let Some(&Descriptor { keyspace, epoch, .. }) = descriptor else { return };
        if let Some(&tree) = Tree::of_keyspace(keyspace).get(tree as usize)
            && (1..=KEY_BYTES_MAX).contains(&key.len())
            && let Ok(Some(value)) = self.turn.engine.get(tree, key)
        {
            self.turn
                .sink
                .send(from, PeerMessage { shard, epoch, body: PeerBody::ValueReply(value) });
        }
    }

    /// Writes `copy` over the damaged values of the shard that had the same bytes.
    pub(super) fn on_value_reply(&mut self, shard: ShardId, copy: &Bytes) {
        // Only the lane of a replica may write its keys.
        if self.descriptor_here(shard).is_none() {
            return;
        }
        let mut values = self.turn.engine.damaged_values();
        values.retain(|value| value.is_same_as(copy));
        let mut by_shard = damage_by_shard(&*self.turn.engine, values).unwrap_or_default();
        for DamagedValue { tree, key, reason, .. } in by_shard.remove(&shard).unwrap_or_default() {
            // The list may be out of date, and a later write must never be undone.
            let is_current = match self.turn.engine.get(tree, &key) {
                Err(EngineError::DamagedValue(value)) => value.is_same_as(copy),
                cached => cached.is_ok_and(|value| value.as_ref() == Some(copy)),
            };
            if !is_current {
                continue;
            }
            // The turn's own batch is written later, so a change of the key in it prevails.
            let mut batch = WriteBatch::with_capacity(1);
            batch.put(tree, key, copy.clone());
            if let Err(error) = self.turn.engine.write(batch) {
                return tracing::warn!(shard = shard.0, %error, "a fetched value can't be stored");
            }
            cov_mark!("a damaged value was fetched from a peer");
            tracing::warn!(shard = shard.0, reason, "a damaged value was fetched from a peer");
            self.turn.wants_persist = true;
            self.guarded(shard, |replica, turn| replica.on_value_repaired(turn.now));
        }
    }

    pub(super) fn descriptor_here(&self, shard: ShardId) -> Option<&Descriptor> {
        self.replicas.get(&shard).map(|it| &it.descriptor).or(self.leaderless.descriptor(shard))
    }
}

fn request(descriptor: &Descriptor, (tree, key): (Tree, Bytes)) -> Option<PeerMessage> {
    let Descriptor { shard, epoch, keyspace, .. } = *descriptor;
    let tree = Tree::of_keyspace(keyspace).iter().position(|it| *it == tree)? as u32;
    Some(PeerMessage { shard, epoch, body: PeerBody::ValueRequest { tree, key } })
}
