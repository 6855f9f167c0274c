//! The gRPC service for logins.

use atoll_cluster::auth::Secret;
use atoll_gateway::access::grpc::login_of;
use atoll_gateway::response::RpcResult;
use atoll_transport::stub::v1::auth_server;
use atoll_wire::v1 as pb;
use tonic::{Request, Response};

use super::Services;
use super::request::refused;

impl auth_server::Auth for Services {
    async fn login(&self, request: Request<pb::LoginRequest>) -> RpcResult<pb::LoginResponse> {
        let login = login_of(&request)?;
        let pb::LoginRequest { user, password } = request.into_inner();
        let token = login.authenticate(&user, Secret::new(password)).await.map_err(refused)?;
        Ok(Response::new(pb::LoginResponse { token: token.expose().to_owned() }))
    }
}
