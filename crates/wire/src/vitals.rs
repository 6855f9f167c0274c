//! Encoding and decoding of a node's report on itself.

use std::time::Duration;

use atoll_base::Timestamp;
use atoll_replica::{DiskState, NodeFaults, Vitals};

use crate::peer_v1 as pb;

/// Encodes vitals for a frame.
#[must_use]
pub fn encode(vitals: Vitals) -> pb::Vitals {
    let NodeFaults { disk, has_wrong_clock, is_out_of_connections } = vitals.faults;
    pb::Vitals {
        wall_ms: vitals.wall.0,
        confirmed_time_ms: vitals.confirmed_time.map(|time| time.0),
        sync_time_us: u64::try_from(vitals.sync_time.as_micros()).unwrap_or(u64::MAX),
        is_disk_slow: disk == DiskState::Slow,
        is_disk_hanging: disk == DiskState::Hanging,
        has_wrong_clock,
        is_out_of_connections,
        backlog_percent: vitals.backlog.into(),
        generation: None,
    }
}

/// Decodes the vitals of a frame. Any values are valid.
#[must_use]
pub fn decode(vitals: pb::Vitals) -> Vitals {
    let pb::Vitals { has_wrong_clock, is_out_of_connections, .. } = vitals;
    let disk = match (vitals.is_disk_hanging, vitals.is_disk_slow) {
        (true, _) => DiskState::Hanging,
        (false, true) => DiskState::Slow,
        (false, false) => DiskState::Healthy,
    };
    Vitals {
        wall: Timestamp(vitals.wall_ms),
        confirmed_time: vitals.confirmed_time_ms.map(Timestamp),
        sync_time: Duration::from_micros(vitals.sync_time_us),
        backlog: vitals.backlog_percent.min(100) as u8,
        faults: NodeFaults { disk, has_wrong_clock, is_out_of_connections },
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn vitals_have_golden_bytes() {
        let faults = NodeFaults {
            disk: DiskState::Hanging,
            has_wrong_clock: true,
            is_out_of_connections: true,
        };
        let sync_time = Duration::from_micros(3);
        let vitals = Vitals {
            wall: Timestamp(1),
            confirmed_time: Some(Timestamp(2)),
            sync_time,
            backlog: 4,
            faults,
        };
        assert_eq!(
            encode(vitals).encode_to_vec(),
            [8, 1, 16, 2, 24, 3, 40, 1, 48, 1, 56, 1, 64, 4]
        );
        assert_eq!(decode(encode(vitals)), vitals);
    }
}
