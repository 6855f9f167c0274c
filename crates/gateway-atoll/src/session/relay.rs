//! Relays the session of a client that reaches this node, but not the node that it needs.
//!
//! Frames pass unread, so the other node checks each request. This node only tells it who the user
//! is, which the other node believes because the call has the credentials of a node. Flow control
//! passes through: nothing is queued here but a few requests.

use atoll_base::{Code, Failure, NodeId};
use atoll_gateway::access::{Login, SessionAccess};
use atoll_gateway::streaming::Answers;
use atoll_runtime::spawn::{Scope, spawn};
use atoll_transport::limits::{FOLLOWS_SPLITS, MESSAGE_BYTES_MAX, NODE, RELAY_TO, RELAYED_USER};
use atoll_transport::stub::v1::session_client::SessionClient;
use atoll_wire::v1::{ClientFrame, ServerFrame};
use tokio::sync::{mpsc, watch};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::{AsciiMetadataValue, MetadataValue};
use tonic::{Response, Streaming};

use super::Services;

/// Frames that may wait for the other node.
const FRAMES_QUEUED: usize = 2;

impl Services {
    /// Opens a session with the node that `to` names, and connects it to the client's.
    pub(super) async fn relay(
        &self,
        to: AsciiMetadataValue,
        login: Login,
        nodes: [NodeId; 2],
        requests: Streaming<ClientFrame>,
    ) -> Result<Response<Answers<ServerFrame>>, Failure> {
        let access = SessionAccess::new(login.clone());
        let user = login.name_for_relay()?.map(|name| MetadataValue::from_bytes(name.as_bytes()));
        let connector = self.client.connector();
        let channel = connector.channel(&self.address_of(&to)?).await?;
        let client = SessionClient::new(channel.clone())
            .max_decoding_message_size(self.message_bytes_max)
            .max_encoding_message_size(self.message_bytes_max);
        let credentials = connector.credentials();
        let call = credentials.call(&channel, |token| async {
            let (frames, queued) = mpsc::channel(FRAMES_QUEUED);
            let mut request = token.request(ReceiverStream::new(queued));
            request.metadata_mut().insert(FOLLOWS_SPLITS, 1_u16.into());
            if let Some(user) = &user {
                request.metadata_mut().insert_bin(RELAYED_USER, user.clone());
            }
            Ok((frames, client.clone().open(request).await?))
        });
        let (frames, opened) = call.await?;
        let (theirs, responses, _) = opened.into_parts();
        if theirs.get(NODE).is_some_and(|reached| *reached != to) {
            let text = format!("relay refused: the address of node {to:?} leads to another node");
            return Err(Failure::new(Code::Unreachable, text));
        }
        if user.is_some() && !theirs.contains_key(RELAYED_USER) {
            let text = "relay refused: the build of the other node takes no relayed sessions";
            return Err(Failure::new(Code::Unsupported, text));
        }
        let their_max = theirs.get(MESSAGE_BYTES_MAX).and_then(|it| it.to_str().ok()?.parse().ok());
        let bytes_max = self.message_bytes_max.min(their_max.unwrap_or(usize::MAX));
        let ctx = self.ctx.clone();
        let is_isolated = move || ctx.isolation.separates(nodes);
        let stop = self.stop.clone();
        spawn(Scope::Isolated, pass_on(requests, frames, (login, access), is_isolated, stop));
        let ctx = self.ctx.clone();
        let isolated = async move { ctx.isolation.separated(nodes).await };
        let responses = futures_util::StreamExt::take_until(responses, isolated);
        let in_flight = self.flight.begin();
        let responses = responses.map(move |frame| {
            let _ = &in_flight;
            frame
        });
        let mut relayed = Response::new(Box::pin(responses) as Answers<_>);
        relayed.metadata_mut().insert(MESSAGE_BYTES_MAX, bytes_max.into());
        relayed.metadata_mut().insert(RELAY_TO, to);
        Ok(relayed)
    }

    /// The client address of a node whose link is up. So a client of a dead node is refused at once.
    fn address_of(&self, to: &AsciiMetadataValue) -> Result<String, Failure> {
        let node = to.to_str().ok().and_then(|id| id.parse().ok()).map(NodeId);
        let node = node.filter(|node| self.ctx.links.is_alive(*node));
        let address = self.ctx.catalog.with(|it| Some(it.node(node?)?.client_address.clone()));
        address.ok_or_else(|| {
            let text = format!("relay refused: node {} has no link to node {to:?}", self.ctx.node);
            Failure::new(Code::Unreachable, text)
        })
    }
}

/// Passes requests on until the client closes its side, its rights change, `atoll dev` isolates it or
/// this node stops. The other node then answers the calls in flight and ends the session.
async fn pass_on(
    mut requests: Streaming<ClientFrame>,
    frames: mpsc::Sender<ClientFrame>,
    (login, mut access): (Login, SessionAccess),
    is_isolated: impl Fn() -> bool,
    mut stop: watch::Receiver<bool>,
) {
    let mut user_changes = login.changes();
    loop {
        let frame = tokio::select! {
            Ok(()) = user_changes.changed() => None,
            frame = requests.message() => match frame {
                Ok(Some(frame)) => Some(frame),
                _ => return,
            },
            _ = stop.wait_for(|stop| *stop) => return,
            () = frames.closed() => return,
        };
        if !access.refresh() || is_isolated() {
            return;
        }
        if let Some(frame) = frame
            && frames.send(frame).await.is_err()
        {
            return;
        }
    }
}
