//! Binds a caller's command id to the content of its request, so that a shard can tell a retry from
//! another request with the same id.

use atoll_api::CommandId;
use atoll_base::checksum::crc32c;
use atoll_transport::call::command_id;
use atoll_wire::v1 as pb;
use prost::Message;

use super::Services;

impl Services {
    /// Decodes the id of a request. `content` is the request without the id and without the fields
    /// that a retry may change.
    pub(super) fn id_for(
        &self,
        id: Option<pb::CommandId>,
        content: &impl Message,
    ) -> Option<CommandId> {
        let id = command_id(id?);
        Some(CommandId { checksum: Some(crc32c(&content.encode_to_vec())), ..id })
    }
}
