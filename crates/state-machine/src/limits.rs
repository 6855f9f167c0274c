//! The limits of one shard's state machine.

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use bytes::Bytes;

/// What a lease, lock, claim, consumer or worker counts against a quota, besides names and values.
pub(crate) const ITEM_BYTES: u64 = 256;
/// Stored limits leave this value out, so it must never change.
const SCHEDULE_BYTES_MAX: u64 = 256 << 20;

macro_rules! limits {
    (
        since 1 { $($(#[$doc:meta])* $name:ident = $default:expr;)* }
        since 2 { $($(#[$doc2:meta])* $name2:ident = $default2:expr;)* }
    ) => {
        /// Limits that affect the results of commands. They are replicated state: written when a
        /// shard is created and included in snapshots. The stored limits override those passed at
        /// open, so replicas with different settings stay equal (APPLY-1).
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub struct MachineLimits {
            $($(#[$doc])* pub $name: u64,)*
            $($(#[$doc2])* pub $name2: u64,)*
            /// The cost of all schedules by the rules of format 6. A merge or a restore may exceed it.
            pub schedule_bytes_max: u64,
        }

        impl Default for MachineLimits {
            fn default() -> Self {
                Self { $($name: $default,)* $($name2: $default2,)* schedule_bytes_max: SCHEDULE_BYTES_MAX }
            }
        }

        impl MachineLimits {
            const VERSION: u8 = 2;

            pub(crate) fn encode(&self) -> Vec<u8> {
                let mut w = Writer::default();
                w.u8(Self::VERSION);
                $(w.varint(self.$name);)*
                $(w.varint(self.$name2);)*
                // Earlier releases accept no further field. Only tests set another value.
                if self.schedule_bytes_max != SCHEDULE_BYTES_MAX { w.varint(self.schedule_bytes_max); }
                w.finish()
            }

            pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
                let mut r = Reader::new(bytes);
                let version = r.u8("limits version")?;
                if !(1..=Self::VERSION).contains(&version) { return Err(unknown("limits version", version)); }
                let limits = Self {
                    $($name: r.varint(stringify!($name))?,)*
                    // Version 1 records get these defaults, which must never change.
                    $($name2: match version {
                        1 => $default2,
                        _ => r.varint(stringify!($name2))?,
                    },)*
                    schedule_bytes_max: match r.remaining() {
                        0 => SCHEDULE_BYTES_MAX,
                        _ => r.varint("schedule_bytes_max")?,
                    },
                };
                r.finish("limits")?;
                Ok(limits)
            }
        }
    };
}

limits! {
    since 1 {
        /// Bytes of a key.
        key_bytes_max = 16 << 10;
        /// Bytes of a value.
        value_bytes_max = 8 << 20;
        /// Compares and steps of a transaction, nested ones included.
        txn_parts_max = 1024;
        /// Keys that one command may delete, or one compare may look at.
        scan_keys_max = 100_000;
        /// Bytes of keys and values that one delete may remove.
        delete_bytes_max = 64 << 20;
        /// Bytes of pairs that one page of a range, or the previous pairs of one command, may hold.
        page_bytes_max = 4 << 20;
        /// Keys that one page of a range may visit.
        page_visits_max = 20_000;
        /// Client sessions in memory; a new one evicts the least recently used.
        clients_max = 4096;
        /// Dropped sessions whose client ids are kept. Beyond this, a client's retry looks like a
        /// new client's request.
        forgotten_clients_max = 16_384;
        /// Replies kept for one client.
        replies_per_client_max = 1024;
        /// Bytes of one stored reply; for a larger one only the revision is stored.
        reply_bytes_max = 1024;
        /// Bytes of one client's stored replies; beyond this, only revisions are stored.
        replies_bytes_per_client_max = 128 << 10;
        /// Bytes of all stored replies; beyond this, the least recently used sessions are evicted.
        replies_bytes_max = 32 << 20;
        /// Compacted changes that each entry garbage-collects.
        collect_per_entry = 64;
    }
    since 2 {
        /// Leases, sessions included.
        leases_max = 100_000;
        /// Keys attached to one lease; they are deleted in one entry.
        lease_keys_max = 100_000;
        /// Bytes of those keys and their values.
        lease_bytes_max = 64 << 20;
        /// Minimum time to live, milliseconds; shorter ones are raised to it.
        lease_ttl_min_ms = 2_000;
        /// Longest time to live, and longest lock delay, milliseconds.
        lease_ttl_max_ms = 9_000_000_000_000;
        /// Locks, semaphores and elections that are held, waited for, delayed or have a limit.
        locks_max = 200_000;
        /// Holders and waiters of all locks.
        claims_max = 500_000;
        /// Bytes of an election's proclaimed value.
        lock_value_bytes_max = 16 << 10;
        /// Guards of one command.
        guards_max = 16;
        /// Fencing tokens stored for locks in other shards.
        marks_max = 1_000_000;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_limits() {
        atoll_fuzz::check(MachineLimits::decode);
    }
}
