//! `etcdserverpb.Auth`. Users and roles belong to the cluster; a permission belongs to the keyspace
//! of the call that granted it.

use std::sync::Arc;

use atoll_api::KeyEnd;
use atoll_base::Failure;
use atoll_client::password;
use atoll_cluster::auth::{Action, Auth, AuthChange, AuthMode, Password, Permission, Secret};
use atoll_gateway::access::grpc::login_of;
use atoll_gateway::etcd::{refusal, translate};
use atoll_gateway::response::RpcResult;
use atoll_transport::stub::etcdserverpb::auth_server;
use atoll_wire::etcd::etcdserverpb as pb;
use bytes::Bytes;
use tonic::{Request, Response, Status};

use super::Etcd;

/// As a first key and as an end: no bound.
const UNBOUNDED: Bytes = Bytes::from_static(&[0]);

impl auth_server::Auth for Etcd {
    /// Reports what this node enforces, so that a change can wait for each node.
    async fn auth_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> RpcResult<pb::AuthStatusResponse> {
        let auth = login_of(&request)?.access().auth().map_err(refused)?;
        Ok(Response::new(pb::AuthStatusResponse {
            header: self.auth_header(),
            enabled: auth.mode != AuthMode::Off,
            auth_revision: auth.revision.0.max(1),
            observe: auth.mode == AuthMode::Observe,
        }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> RpcResult<pb::AuthenticateResponse> {
        let (login, wire) = (login_of(&request)?, request.into_inner());
        let token = login.authenticate(&wire.name, Secret::new(wire.password)).await;
        let token = token.map_err(refused)?.expose().to_owned();
        Ok(Response::new(pb::AuthenticateResponse { header: self.auth_header(), token }))
    }

    async fn auth_enable(
        &self,
        request: Request<pb::AuthEnableRequest>,
    ) -> RpcResult<pb::AuthEnableResponse> {
        let change =
            AuthChange::SetMode { mode: AuthMode::On, token_key: password::random_secret() };
        let header = self.change(&request, change).await?;
        Ok(Response::new(pb::AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<pb::AuthDisableRequest>,
    ) -> RpcResult<pb::AuthDisableResponse> {
        let change = AuthChange::SetMode { mode: AuthMode::Off, token_key: Secret::default() };
        let header = self.change(&request, change).await?;
        Ok(Response::new(pb::AuthDisableResponse { header }))
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> RpcResult<pb::AuthUserAddResponse> {
        let wire = request.get_ref().clone();
        let password = match wire.options.is_some_and(|options| options.no_password) {
            true => password::none(),
            false => hash(&request, wire.password).await?,
        };
        let change = AuthChange::AddUser { user: wire.name, password, roles: Vec::new() };
        let header = self.change(&request, change).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> RpcResult<pb::AuthUserGetResponse> {
        let (login, name) = (login_of(&request)?, &request.get_ref().name);
        if login.user().as_ref() != Some(name) {
            login.check_users("/etcdserverpb.Auth/UserGet").map_err(refused)?;
        }
        let roles =
            self.users().await?.user(name).map_err(refused)?.roles.iter().cloned().collect();
        Ok(Response::new(pb::AuthUserGetResponse { header: self.auth_header(), roles }))
    }

    async fn user_list(
        &self,
        _: Request<pb::AuthUserListRequest>,
    ) -> RpcResult<pb::AuthUserListResponse> {
        let users = self.users().await?.users.keys().cloned().collect();
        Ok(Response::new(pb::AuthUserListResponse { header: self.auth_header(), users }))
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> RpcResult<pb::AuthUserDeleteResponse> {
        let wire = request.get_ref().clone();
        let change = AuthChange::DeleteUser { user: wire.name };
        let header = self.change(&request, change).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> RpcResult<pb::AuthUserChangePasswordResponse> {
        let wire = request.get_ref().clone();
        let password = hash(&request, wire.password).await?;
        let change = AuthChange::SetPassword { user: wire.name, password };
        let header = self.change(&request, change).await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> RpcResult<pb::AuthUserGrantRoleResponse> {
        let wire = request.get_ref().clone();
        let change = AuthChange::GrantRole { user: wire.user, role: wire.role };
        let header = self.change(&request, change).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> RpcResult<pb::AuthUserRevokeRoleResponse> {
        let wire = request.get_ref().clone();
        let change = AuthChange::RevokeRole { user: wire.name, role: wire.role };
        let header = self.change(&request, change).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> RpcResult<pb::AuthRoleAddResponse> {
        let wire = request.get_ref().clone();
        let change = AuthChange::AddRole { role: wire.name };
        let header = self.change(&request, change).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> RpcResult<pb::AuthRoleGetResponse> {
        let (login, role, auth) =
            (login_of(&request)?, &request.get_ref().role, self.users().await?);
        let caller = login.user().and_then(|name| auth.users.get(&name));
        if !caller.is_some_and(|user| user.roles.contains(role)) {
            login.check_users("/etcdserverpb.Auth/RoleGet").map_err(refused)?;
        }
        let keyspace = self.keyspace_name(&request);
        let all = auth.role(role).map_err(refused)?.permissions.iter();
        let perm = all.filter(|p| keyspace == "*" || p.keyspace == keyspace).map(encode).collect();
        Ok(Response::new(pb::AuthRoleGetResponse { header: self.auth_header(), perm }))
    }

    async fn role_list(
        &self,
        _: Request<pb::AuthRoleListRequest>,
    ) -> RpcResult<pb::AuthRoleListResponse> {
        let roles = self.users().await?.roles.keys().cloned().collect();
        Ok(Response::new(pb::AuthRoleListResponse { header: self.auth_header(), roles }))
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> RpcResult<pb::AuthRoleDeleteResponse> {
        let wire = request.get_ref().clone();
        let change = AuthChange::DeleteRole { role: wire.role };
        let header = self.change(&request, change).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> RpcResult<pb::AuthRoleGrantPermissionResponse> {
        let wire = request.get_ref().clone();
        let permission = wire.perm.and_then(|wire| decode(wire, self.keyspace_name(&request)));
        let permission = permission.ok_or_else(refusal::permission_not_given)?;
        let change = AuthChange::Grant { role: wire.name, permission };
        let header = self.change(&request, change).await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> RpcResult<pb::AuthRoleRevokePermissionResponse> {
        let wire = request.get_ref().clone();
        let (keyspace, (start, end)) =
            (self.keyspace_name(&request), range(wire.key, wire.range_end));
        let change = AuthChange::Revoke { role: wire.role, keyspace, start, end };
        let header = self.change(&request, change).await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header }))
    }
}

impl Etcd {
    async fn users(&self) -> Result<Arc<Auth>, Status> {
        self.client.auth().await.map_err(refused)
    }

    async fn change<T>(
        &self,
        request: &Request<T>,
        change: AuthChange,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        login_of(request)?.audit_change("/etcdserverpb.Auth", &format!("{change:?}"));
        self.client.change_auth(&change).await.map_err(refused)?;
        Ok(self.auth_header())
    }

    /// Opens no store: a login must not create a keyspace.
    fn auth_header(&self) -> Option<pb::ResponseHeader> {
        let (cluster_id, member_id) = (self.ctx.cluster, self.ctx.node.0);
        let empty = pb::ResponseHeader { cluster_id, member_id, revision: 1, raft_term: 1 };
        Some(self.default_store().map_or(empty, |store| store.header(store.newest())))
    }

    /// Returns the name of the keyspace that a call is for.
    pub(super) fn keyspace_name<T>(&self, request: &Request<T>) -> String {
        match request.metadata().get(atoll_gateway::etcd::translate::KEYSPACE_METADATA) {
            Some(name) => name.to_str().unwrap_or_default().to_owned(),
            None => self.keyspace.clone(),
        }
    }
}

async fn hash<T>(request: &Request<T>, text: String) -> Result<Password, Status> {
    let hash = move || password::hash(&Secret::new(text));
    let login = login_of(request)?;
    login.access().hash(&login.user().unwrap_or_default(), hash).await.flatten().map_err(refused)
}

fn refused(failure: Failure) -> Status {
    refusal::refused(&failure)
}

fn range(key: Bytes, end: Bytes) -> (Bytes, KeyEnd) {
    let end = translate::range_end(&key, end);
    (if key == UNBOUNDED && end != KeyEnd::Single { Bytes::new() } else { key }, end)
}

fn decode(wire: pb::Permission, default_keyspace: String) -> Option<Permission> {
    let action = *Action::ALL.get(usize::try_from(wire.perm_type).ok()?)?;
    let keyspace = if wire.keyspace.is_empty() { default_keyspace } else { wire.keyspace };
    let (start, end) = range(wire.key, wire.range_end);
    Some(Permission { keyspace, start, end, action })
}

fn encode(permission: &Permission) -> pb::Permission {
    let Permission { keyspace, start, end, action } = permission.clone();
    let key = if start.is_empty() && end != KeyEnd::Single { UNBOUNDED } else { start };
    let range_end = match end {
        KeyEnd::Single => Bytes::new(),
        KeyEnd::Until(end) => end,
        KeyEnd::ToEnd => UNBOUNDED,
    };
    pb::Permission { perm_type: action as i32, key, range_end, keyspace }
}
