//! Methods that are served without tonic's routing.
//!
//! A call with one small, uncompressed message is decoded directly, and its response is encoded once
//! into a buffer of the exact size. Every other call takes the general path, with the bytes already
//! read replayed. Clients see no difference.

use bytes::Bytes;
use prost::Message;
use tonic::Request;
use tonic::codegen::http::request::Parts;
use tonic::metadata::MetadataMap;

use super::method::{Method, describe};
use super::response::{ResponseFuture, RpcResult, respond};

/// Takes the headers out of the request's head, unless the message is malformed.
type Handler = dyn Fn(&mut Parts, Bytes) -> Option<ResponseFuture> + Send + Sync;

/// One method with a fast path.
pub struct FastMethod {
    pub(super) path: &'static str,
    /// It can block for long, so with a deadline it needs the general path's timer.
    pub(super) waits: bool,
    pub(super) handler: Box<Handler>,
}

impl FastMethod {
    /// Describes a unary method and its handler.
    pub fn new<S, M, R, F>(
        path: &'static str,
        state: S,
        serve: impl Fn(S, Request<M>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        S: Clone + Send + Sync + 'static,
        M: Message + Default,
        R: Message,
        F: Future<Output = RpcResult<R>> + Send + 'static,
    {
        let handler = move |head: &mut Parts, message| -> Option<ResponseFuture> {
            let message = M::decode(message).ok()?;
            let metadata = MetadataMap::from_headers(std::mem::take(&mut head.headers));
            let extensions = std::mem::take(&mut head.extensions);
            let served = serve(state.clone(), Request::from_parts(metadata, extensions, message));
            Some(Box::pin(async move { respond(served.await) }))
        };
        let waits = describe(path).is_some_and(Method::depends_on_others);
        Self { path, waits, handler: Box::new(handler) }
    }
}
