//! Calls of the service `Diagnostics`, and its records as text. For the CLI and for nodes.

#[cfg(feature = "json")]
mod json;

use std::time::Duration;

use atoll_api::KeyEnd;
use atoll_base::{Code, Failure};
use atoll_client_lite::Client;
use atoll_transport::stub::v1::diagnostics_client::DiagnosticsClient;
use atoll_wire::v1 as pb;
use futures_util::future::BoxFuture;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

#[cfg(feature = "json")]
pub use self::json::to_json;

/// How long a node has for its own records. It has three times as long to ask all nodes.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Four full lists fit.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Asks one node for its own records.
///
/// # Errors
/// If the node does not respond, or refuses.
pub async fn inspect_node(
    client: &Client,
    address: &str,
    request: pb::InspectRequest,
) -> Result<pb::InspectResponse, Failure> {
    let request = pb::InspectRequest { local: true, ..request };
    send_inspect(client, address, NODE_TIMEOUT, request).await
}

/// Asks for the records of all nodes.
///
/// # Errors
/// If none of the client's endpoints responds, or one refuses.
pub async fn inspect(
    client: &Client,
    request: pb::InspectRequest,
) -> Result<pb::InspectResponse, Failure> {
    let mut result = Err(Failure::new(Code::Unreachable, "the client has no endpoint"));
    for address in client.responsive_endpoints_first() {
        result = send_inspect(client, &address, NODE_TIMEOUT * 3, request.clone()).await;
        // Every node would refuse an invalid request.
        if !result.as_ref().is_err_and(|failure| failure.code != Code::InvalidArgument) {
            break;
        }
    }
    result
}

/// Closes a connection, through the node at `address` or else through an endpoint of the client.
///
/// # Errors
/// `NotFound` if the caller sees no such connection; or if the node does not respond.
pub async fn close_client(
    client: &Client,
    address: Option<String>,
    request: pb::CloseClientRequest,
) -> Result<(), Failure> {
    let address = address
        .or_else(|| client.responsive_endpoints_first().into_iter().next())
        .unwrap_or_default();
    let send = |mut stub: Stub, it| async move { stub.close_client(it).await };
    call(client, &address, NODE_TIMEOUT * 3, request, send).await.map(drop)
}

type Stub = DiagnosticsClient<Channel>;

/// Boxed, so that only this crate compiles it.
fn send_inspect<'a>(
    client: &'a Client,
    address: &'a str,
    timeout: Duration,
    request: pb::InspectRequest,
) -> BoxFuture<'a, Result<pb::InspectResponse, Failure>> {
    let send = |mut stub: Stub, it| async move { stub.inspect(it).await };
    Box::pin(call(client, address, timeout, request, send))
}

async fn call<M: Clone, R, F: Future<Output = Result<Response<R>, Status>>>(
    client: &Client,
    address: &str,
    timeout: Duration,
    message: M,
    send: impl Fn(Stub, Request<M>) -> F,
) -> Result<R, Failure> {
    let call = async {
        let (connector, credentials) = (client.connector(), client.credentials_at(address));
        let channel = connector.channel(address).await?;
        let stub = Stub::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        credentials.call(&channel, |token| send(stub.clone(), token.request(message.clone()))).await
    };
    let late = |_| {
        let text = format!("the node at {address} did not respond within {timeout:?}");
        Failure::new(Code::DeadlineExceeded, text)
    };
    Ok(tokio::time::timeout(timeout, call).await.map_err(late)??.into_inner())
}

/// Where the range of `keys` ends.
#[must_use]
pub fn end_of(keys: &pb::RequestKeys) -> KeyEnd {
    match &keys.end {
        None => KeyEnd::Single,
        Some(end) if end.is_empty() => KeyEnd::ToEnd,
        Some(end) => KeyEnd::Until(end.clone()),
    }
}

/// Describes keys without their keyspace. `escape` turns bytes into text.
#[must_use]
pub fn keys_text(keys: &pb::RequestKeys, escape: fn(&[u8]) -> String) -> String {
    let start = escape(&keys.start);
    match end_of(keys) {
        _ if keys.incomplete => format!("{start}..."),
        _ if keys.stream => format!("stream {start}"),
        KeyEnd::Single => start,
        KeyEnd::ToEnd if keys.start.is_empty() || keys.start[..] == [0] => "all keys".to_owned(),
        KeyEnd::ToEnd => format!("from {start}"),
        end if end == KeyEnd::of_prefix(&keys.start) => format!("prefix {start}"),
        KeyEnd::Until(end) => format!("from {start} to {}", escape(&end)),
    }
}
