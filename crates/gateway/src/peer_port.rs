//! Serves the calls of other nodes on the peer port, so that nodes need not reach each other's
//! client port. The calls pass the same access check as on the client port.

use std::sync::{Arc, OnceLock, Weak};

use atoll_transport::ConnectInfo;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use tonic::Status;
use tonic::service::Routes;

use super::service::Service;

/// Connects the peer port, which opens first, to the services of the gateway.
#[derive(Clone, Default)]
pub struct PeerPort {
    /// Weak, because a connection may outlive its node in `atoll dev`.
    service: Arc<OnceLock<Weak<Service>>>,
}

impl PeerPort {
    /// The routes for the peer port's server.
    pub fn routes(&self) -> Routes {
        let this = self.clone();
        axum::Router::new().fallback(move |request| this.answer(request)).into()
    }

    /// Serves calls until `service` is dropped.
    pub fn open(&self, service: &Arc<Service>) {
        self.service.get_or_init(|| Arc::downgrade(service));
    }

    async fn answer(self, request: Request) -> Response {
        // Nodes always send a token, and clients begin without one.
        if !request.headers().contains_key("token") {
            return Status::unimplemented("this is a peer port; clients use the client port")
                .into_http();
        }
        let service = self.service.get().and_then(Weak::upgrade);
        let (Some(service), Some(caller)) = (service, request.extensions().get::<ConnectInfo>())
        else {
            return Status::unavailable("the node is starting or stopping").into_http();
        };
        let service = service.for_caller(caller.clone());
        let (response, _) = service.answer_grpc(request);
        response.await.into_response()
    }
}
