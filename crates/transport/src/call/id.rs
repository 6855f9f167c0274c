//! Encoding and decoding of command ids.

use atoll_api::CommandId;
use atoll_base::{ClientId, Sequence};
use atoll_wire::v1 as pb;

/// Decodes a command id. An unset `first_unacknowledged` becomes 1, the first sequence number.
#[must_use]
pub fn command_id(wire: pb::CommandId) -> CommandId {
    CommandId {
        client: ClientId(wire.client),
        sequence: Sequence(wire.sequence),
        first_unacknowledged: Sequence(wire.first_unacknowledged.max(1)),
        checksum: wire.checksum,
    }
}

pub(super) fn encode_id(id: CommandId) -> pb::CommandId {
    pb::CommandId {
        client: id.client.0,
        sequence: id.sequence.0,
        first_unacknowledged: id.first_unacknowledged.0,
        checksum: id.checksum,
    }
}
