//! Serves the methods of one gRPC service. `build.rs` generates the code that registers them.
//!
//! tonic does the framing, the limits and the statuses, as it does under its own generated servers.
//! Those would make the gateways much slower to compile, for two reasons:
//!
//! - They instantiate tonic for the message types of each method. Here all methods that take one
//!   message share one instance, which sees only bytes and boxed messages.
//! - Their traits use `async_trait`. Its lifetime bounds keep the compiler from caching the proof
//!   that the node's state is `Send`, so it would repeat that proof for each method.
//!
//! If a request has a [`ResponseSlot`], its responses go there instead of to tonic.

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use prost::Message;
use tokio_stream::{Stream, StreamExt};
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::{BoxFuture, BoxStream, StdError, http};
use tonic::server::Grpc;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

use crate::pin_in_place;
use crate::response_chunks::{Encode, ResponseSlot, only_chunk};

/// The methods of a service, and the limits of their messages.
#[derive(Clone)]
pub struct GrpcService {
    /// The name with its package, such as `atoll.v1.Kv`.
    name: &'static str,
    /// Each method under its path. The router clones the service for every call.
    methods: Arc<Vec<(String, Arc<Method>)>>,
    /// The handlers of those that take one message and return one.
    unary: Arc<Vec<(String, Arc<UnaryHandler>)>>,
    limits: MessageLimits,
}

/// A method that takes one message and returns one, for a caller that does not use tonic's framing.
pub struct UnaryMethod {
    path: String,
    handler: Arc<UnaryHandler>,
    limits: MessageLimits,
}

/// Without a limit, tonic's default applies: 4 MiB for a request, and none for a response.
#[derive(Clone, Copy, Default)]
struct MessageLimits {
    request_bytes_max: Option<usize>,
    response_bytes_max: Option<usize>,
}

type Method = dyn Fn(http::Request<Body>, MessageLimits) -> HttpFuture + Send + Sync;
type HttpFuture = BoxFuture<http::Response<Body>, !>;

/// A method that takes one message, which is not yet decoded.
type UntypedMethod = dyn Fn(Request<Bytes>) -> UntypedFuture + Send + Sync;
type UntypedFuture = BoxFuture<Response<BoxStream<Box<dyn Encode>>>, Status>;
type UnaryHandler = dyn Fn(Request<Bytes>) -> UnaryFuture + Send + Sync;
type UnaryFuture = BoxFuture<Response<Box<dyn Encode>>, Status>;

impl UnaryMethod {
    /// The path, such as `/atoll.v1.Kv/Get`.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Whether a request is within the limit that was set for the service.
    #[must_use]
    pub fn accepts(&self, message: &[u8]) -> bool {
        self.limits.request_bytes_max.is_none_or(|limit| message.len() <= limit)
    }

    /// Runs the handler on an encoded message. Returns its response with gRPC's prefix.
    pub fn call(
        &self,
        request: Request<Bytes>,
    ) -> impl Future<Output = Result<Response<Bytes>, Status>> {
        let handled = (self.handler)(request);
        async move {
            let response = handled.await?;
            let chunk = only_chunk(&**response.get_ref(), self.limits.response_bytes_max)?;
            Ok(response.map(|_| chunk))
        }
    }
}

impl GrpcService {
    /// The methods that take one message and return one.
    pub fn unary_methods(&self) -> impl Iterator<Item = UnaryMethod> {
        let limits = self.limits;
        self.unary.iter().cloned().map(move |(path, handler)| UnaryMethod { path, handler, limits })
    }

    /// Refuses a request message that is larger than `bytes`.
    #[must_use]
    pub fn request_bytes_max(mut self, bytes: usize) -> Self {
        self.limits.request_bytes_max = Some(bytes);
        self
    }

    /// Fails a call instead of sending a message that is larger than `bytes`.
    #[must_use]
    pub fn response_bytes_max(mut self, bytes: usize) -> Self {
        self.limits.response_bytes_max = Some(bytes);
        self
    }

    /// Makes `routes` send all calls of this service here, also those of unknown methods.
    pub fn add_to(self, routes: &mut Routes) {
        let pattern = format!("/{}/{{*method}}", self.name);
        let router = routes.axum_router_mut();
        *router = std::mem::take(router).route_service(&pattern, self);
    }

    pub(crate) fn new(name: &'static str) -> Self {
        Self {
            name,
            methods: Arc::default(),
            unary: Arc::default(),
            limits: MessageLimits::default(),
        }
    }

    /// Adds a method that takes one message and returns one.
    pub(crate) fn unary<S, In, Out, F>(
        self,
        name: &str,
        server: &Arc<S>,
        handle: fn(Arc<S>, Request<In>) -> F,
    ) -> Self
    where
        S: Send + Sync + 'static,
        In: Message + Default + 'static,
        Out: Message + 'static,
        F: Future<Output = Result<Response<Out>, Status>> + Send + 'static,
    {
        let server = server.clone();
        let handler = move |request| -> UnaryFuture {
            let server = server.clone();
            pin_in_place(|| async move {
                Ok(handle(server, decode(request)?)
                    .await?
                    .map(|it| Box::new(it) as Box<dyn Encode>))
            })
        };
        self.with_unary(name, Arc::new(handler))
    }

    /// Adds a method that takes one message and returns a stream.
    pub(crate) fn server_streaming<S, In, Out, Messages, F>(
        self,
        name: &str,
        server: &Arc<S>,
        handle: fn(Arc<S>, Request<In>) -> F,
    ) -> Self
    where
        S: Send + Sync + 'static,
        In: Message + Default + 'static,
        Out: Message + 'static,
        Messages: Stream<Item = Result<Out, Status>> + Send + 'static,
        F: Future<Output = Result<Response<Messages>, Status>> + Send + 'static,
    {
        let server = server.clone();
        let method = move |request| -> UntypedFuture {
            let server = server.clone();
            Box::pin(async move { Ok(handle(server, decode(request)?).await?.map(boxed)) })
        };
        self.with_untyped(name, Arc::new(method))
    }

    /// Adds a method that takes a stream and returns one. These are few, and sessions are among
    /// them, so each has an instance of tonic for its own types.
    pub(crate) fn streaming<S, In, Out, Messages, F>(
        self,
        name: &str,
        server: &Arc<S>,
        handle: fn(Arc<S>, Request<Streaming<In>>) -> F,
    ) -> Self
    where
        S: Send + Sync + 'static,
        In: Message + Default + 'static,
        Out: Message + 'static,
        Messages: Stream<Item = Result<Out, Status>> + Send + 'static,
        F: Future<Output = Result<Response<Messages>, Status>> + Send + 'static,
    {
        let server = server.clone();
        let method = move |request, limits: MessageLimits| -> HttpFuture {
            let server = server.clone();
            let service = service_fn(move |mut request: Request<Streaming<In>>| {
                let slot = request.extensions_mut().remove();
                let response = handle(server.clone(), request);
                async move { Ok::<_, Status>(response.await?.map(|it| limits.divert(slot, it, boxed))) }
            });
            let mut grpc = limits.apply(ProstCodec::default());
            Box::pin(async move { Ok(grpc.streaming(service, request).await) })
        };
        self.with(name, Arc::new(method))
    }

    /// On the wire, a single response is a stream of one message.
    fn with_unary(mut self, name: &str, handler: Arc<UnaryHandler>) -> Self {
        Arc::make_mut(&mut self.unary).push((format!("/{}/{name}", self.name), handler.clone()));
        let method = move |request| -> UntypedFuture {
            let handled = handler(request);
            Box::pin(async move { Ok(handled.await?.map(only)) })
        };
        self.with_untyped(name, Arc::new(method))
    }

    fn with_untyped(self, name: &str, untyped: Arc<UntypedMethod>) -> Self {
        let method = move |request, limits: MessageLimits| -> HttpFuture {
            let untyped = untyped.clone();
            let service = service_fn(move |mut request: Request<Bytes>| {
                let slot = request.extensions_mut().remove();
                limits.divert_untyped(slot, untyped(request))
            });
            let mut grpc = limits.apply(UntypedCodec);
            Box::pin(async move { Ok(grpc.server_streaming(service, request).await) })
        };
        self.with(name, Arc::new(method))
    }

    fn with(mut self, name: &str, method: Arc<Method>) -> Self {
        let path = format!("/{}/{name}", self.name);
        Arc::make_mut(&mut self.methods).push((path, method));
        self
    }
}

impl<B> tower::Service<http::Request<B>> for GrpcService
where
    B: tonic::codegen::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = !;
    type Future = HttpFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> HttpFuture {
        match self.methods.iter().find(|(path, _)| path == request.uri().path()) {
            Some((_, method)) => method(request.map(Body::new), self.limits),
            None => Box::pin(async { Ok(Status::unimplemented("").into_http()) }),
        }
    }
}

impl MessageLimits {
    /// Puts responses into the slot, if there is one. Returns those that tonic sends.
    fn divert<T: Send + 'static, S: Stream<Item = Result<T, Status>> + Send + 'static>(
        self,
        slot: Option<ResponseSlot>,
        messages: S,
        untyped: fn(S) -> BoxStream<Box<dyn Encode>>,
    ) -> BoxStream<T> {
        let Some(slot) = slot else { return Box::pin(messages) };
        slot.fill(untyped(messages), self.response_bytes_max);
        Box::pin(tokio_stream::empty())
    }

    fn divert_untyped(self, slot: Option<ResponseSlot>, response: UntypedFuture) -> UntypedFuture {
        Box::pin(async move { Ok(response.await?.map(|it| self.divert(slot, it, |same| same))) })
    }

    fn apply<C: Codec>(self, codec: C) -> Grpc<C> {
        Grpc::new(codec)
            .apply_max_message_size_config(self.request_bytes_max, self.response_bytes_max)
    }
}

/// gRPC's specification gives a message that can't be parsed the code `INTERNAL`.
fn decode<M: Message + Default>(request: Request<Bytes>) -> Result<Request<M>, Status> {
    let (metadata, extensions, bytes) = request.into_parts();
    let message = M::decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Request::from_parts(metadata, extensions, message))
}

fn only(message: Box<dyn Encode>) -> BoxStream<Box<dyn Encode>> {
    Box::pin(tokio_stream::once(Ok(message)))
}

fn boxed<M: Message + 'static>(
    messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
) -> BoxStream<Box<dyn Encode>> {
    Box::pin(messages.map(|message| Ok(Box::new(message?) as Box<dyn Encode>)))
}

/// Passes a request on as bytes, and encodes boxed responses.
struct UntypedCodec;

impl Codec for UntypedCodec {
    type Encode = Box<dyn Encode>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for UntypedCodec {
    type Item = Box<dyn Encode>;
    type Error = Status;

    fn encode(&mut self, message: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_to(buffer);
        Ok(())
    }
}

impl Decoder for UntypedCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        /// A slice would keep tonic's buffer of 8 KiB for as long as the call waits.
        const COPIED_BYTES_MAX: usize = 4 << 10;
        let message = buffer.copy_to_bytes(buffer.remaining());
        Ok(Some(if message.len() > COPIED_BYTES_MAX { message } else { message.to_vec().into() }))
    }
}
