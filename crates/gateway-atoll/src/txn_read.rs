//! `Kv.Get` with `txn`, and `Kv.AwaitTurn`: the reads of transactions that take turns on a key.

use atoll_client::Client;
use atoll_cluster::ResponseBody;
use atoll_cluster::key_queue::QueueStep;
use atoll_gateway::access::Login;
use atoll_transport::call::{decode_txn_get, key_value};
use atoll_wire::v1 as pb;
use tonic::{Request, Status};

use super::request::{invalid, keyspace_of, mismatch, refused};

/// `waits` is set for `AwaitTurn`. Only that method counts against the limit of calls that wait.
pub(super) async fn run(
    client: &Client,
    mut request: Request<pb::GetRequest>,
    waits: bool,
) -> Result<pb::GetResponse, Status> {
    if waits {
        request.get_mut().txn.get_or_insert_default().age_ms.get_or_insert(0);
    }
    let get = decode_txn_get(request.get_ref()).map_err(refused)?;
    let Some(get) = get.filter(|get| matches!(get.step, QueueStep::Wait { .. }) == waits) else {
        return Err(invalid(
            "read refused: only AwaitTurn takes txn.age_ms, and only Get takes txn.leave",
        ));
    };
    let user = request.extensions().get().and_then(Login::user).unwrap_or_default();
    let keyspace = keyspace_of(client, &request, &request.get_ref().keyspace);
    match keyspace.get_for_txn(get, &user).await.map_err(refused)? {
        ResponseBody::Get { kv, revision, .. } => Ok(pb::GetResponse {
            kv: kv.map(key_value),
            revision: revision.0,
            ..Default::default()
        }),
        ResponseBody::Queued => Ok(pb::GetResponse { queued: true, ..Default::default() }),
        _ => Err(mismatch()),
    }
}
