//! Token authentication: obtains a token and adds it to each call's metadata.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use atoll_base::{Code, Failure, NodeId};
use atoll_cluster::auth::Secret;
use atoll_cluster::catalog::region::Region;
use atoll_transport::limits::{ANY_CLUSTER, CLIENT_NAME, CLUSTER, NODE, REGION};
use atoll_transport::node_token::{
    MEMBER_METADATA, NODE_CLAIM, PEER_ADDRESS_METADATA, request_node_token,
};
use atoll_transport::status::from_status;
use atoll_transport::stub::etcdserverpb::auth_client::AuthClient;
use atoll_transport::{Tls, root_cause};
use atoll_wire::etcd::etcdserverpb::AuthenticateRequest;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::BoxFuture;

/// How long a connection waits for the login of another, whose node may be silent.
const LOGIN_WAIT: Duration = Duration::from_millis(500);
/// The rest of a client's name is left out.
const NAME_CHARS_MAX: usize = 100;

/// Obtains tokens and renews them. The default has none.
#[derive(Clone, Default)]
pub struct Credentials {
    source: Option<Arc<Source>>,
    name: Option<AsciiMetadataValue>,
    region: Option<AsciiMetadataValue>,
    /// The cluster that the client has met first.
    cluster: Arc<OnceLock<AsciiMetadataValue>>,
    /// The only node that may serve the calls.
    node: Option<NodeId>,
}

enum Source {
    Password {
        user: String,
        password: Secret,
        token: Mutex<CallToken>,
        /// Held during a login, so that all connections share one.
        login: tokio::sync::Mutex<()>,
    },
    Node(Option<Tls>, Option<Member>),
}

/// A running node.
struct Member {
    /// Returns the value of [`MEMBER_METADATA`].
    describe: Box<dyn Fn() -> String + Send + Sync>,
    peer_address: String,
    token: Secret,
}

/// The token of one call, if it has one.
#[derive(Clone, PartialEq, Default)]
pub struct CallToken {
    token: Option<AsciiMetadataValue>,
    member: Option<AsciiMetadataValue>,
    name: Option<AsciiMetadataValue>,
    region: Option<AsciiMetadataValue>,
    cluster: Option<AsciiMetadataValue>,
    node: Option<NodeId>,
}

impl CallToken {
    fn new(text: &str) -> Self {
        Self { token: text.parse().ok(), ..Self::default() }
    }

    /// Returns a request that carries the token.
    pub fn request<T>(self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(member) = self.member {
            request.metadata_mut().insert(MEMBER_METADATA, member);
        }
        if let Some(name) = self.name {
            request.metadata_mut().insert(CLIENT_NAME, name);
        }
        if let Some(region) = self.region {
            request.metadata_mut().insert(REGION, region);
        }
        if let Some(cluster) = self.cluster {
            request.metadata_mut().insert(CLUSTER, cluster);
        }
        if let Some(node) = self.node {
            request.metadata_mut().insert(NODE, node.0.into());
        }
        if let Some(mut token) = self.token {
            token.set_sensitive(true);
            request.metadata_mut().insert("token", token);
        }
        request
    }
}

impl Credentials {
    /// Logs in as a user, if the cluster has users enabled.
    #[must_use]
    pub fn password(user: String, password: Secret) -> Self {
        Self::of(Source::Password { user, password, token: Mutex::default(), login: ().into() })
    }

    /// Calls as a node: proven by its certificate, or without TLS by access to the peer port.
    #[must_use]
    pub fn node(tls: Option<Tls>) -> Self {
        Self::of(Source::Node(tls, None))
    }

    /// As [`Credentials::node`], for a running node: other clusters refuse its calls. `member`
    /// returns the value of [`MEMBER_METADATA`]. The node knows the token of its own peer port.
    #[doc(hidden)]
    #[must_use]
    pub fn member(
        tls: Option<Tls>,
        member: impl Fn() -> String + Send + Sync + 'static,
        (peer_address, token): (String, Secret),
    ) -> Self {
        Self::of(Source::Node(
            tls,
            Some(Member { describe: Box::new(member), peer_address, token }),
        ))
    }

    fn of(source: Source) -> Self {
        Self { source: Some(Arc::new(source)), ..Self::default() }
    }

    /// Also names the caller's region in each call.
    #[must_use]
    pub fn in_region(self, region: Option<&Region>) -> Self {
        Self { region: region.and_then(|it| it.as_str().parse().ok()), ..self }
    }

    /// Also names the client in each call. Without a name, the variable `ATOLL_CLIENT_NAME` counts,
    /// or else the program's name and process id.
    #[doc(hidden)]
    pub fn named(self, name: Option<String>) -> Self {
        let name = name.or_else(|| std::env::var("ATOLL_CLIENT_NAME").ok()).unwrap_or_else(|| {
            let program = std::path::PathBuf::from(std::env::args_os().next().unwrap_or_default());
            format!("{}[{}]", program.file_name().unwrap_or_default().display(), std::process::id())
        });
        let name: String =
            name.chars().filter(|it| !it.is_control()).take(NAME_CHARS_MAX).collect();
        Self { name: AsciiMetadataValue::try_from(name.as_bytes()).ok(), ..self }
    }

    /// Makes any other node refuse the calls, if a node is given.
    #[doc(hidden)]
    #[must_use]
    pub fn for_node(self, node: Option<NodeId>) -> Self {
        Self { node, ..self }
    }

    /// Returns a token that only names the client's cluster, for a call that needs no login.
    #[doc(hidden)]
    #[must_use]
    pub fn without_login(&self) -> CallToken {
        CallToken { cluster: self.cluster_header(), node: self.node, ..CallToken::default() }
    }

    /// Returns the credentials for a client that has not met a cluster yet.
    pub(super) fn for_any_cluster(self) -> Self {
        Self { cluster: Arc::default(), ..self }
    }

    /// Keeps all later calls to the cluster that a response names.
    ///
    /// # Errors
    /// If the response to another of the first calls has named another cluster.
    pub(super) fn stay_with_cluster(&self, response: &MetadataMap) -> Result<(), Failure> {
        let met = response.get(CLUSTER);
        if met.is_none_or(|met| self.cluster.get_or_init(|| met.clone()) == met) {
            return Ok(());
        }
        let text = "it belongs to another cluster than the one that this client met first";
        Err(Failure::new(Code::Unreachable, text))
    }

    fn cluster_header(&self) -> Option<AsciiMetadataValue> {
        // A running node names its cluster in a header of its own.
        let is_member = matches!(self.source.as_deref(), Some(Source::Node(_, Some(_))));
        let any = || AsciiMetadataValue::from_static(ANY_CLUSTER);
        (!is_member).then(|| self.cluster.get().cloned().unwrap_or_else(any))
    }

    /// Whether these are the credentials of a node.
    #[doc(hidden)]
    pub fn is_node(&self) -> bool {
        matches!(self.source.as_deref(), Some(Source::Node(..)))
    }

    /// The user and the password to log in with.
    #[doc(hidden)]
    pub fn login(&self) -> Option<(&str, &Secret)> {
        let Source::Password { user, password, .. } = self.source.as_deref()? else { return None };
        Some((user, password))
    }

    /// The name of the user who has logged in with a password.
    #[doc(hidden)]
    pub fn user(&self) -> Option<&str> {
        let Source::Password { user, token, .. } = self.source.as_deref()? else { return None };
        let has_token = token.lock().unwrap_or_else(PoisonError::into_inner).token.is_some();
        has_token.then_some(user.as_str())
    }

    /// Makes a call on `channel`, and once more with a new token if the node rejects the first.
    ///
    /// # Errors
    /// Those of the call and of the login.
    pub async fn call<T, F: Future<Output = Result<T, Status>>>(
        &self,
        channel: &Channel,
        call: impl Fn(CallToken) -> F,
    ) -> Result<T, Failure> {
        let call = |token| {
            let (name, region) = (self.name.clone(), self.region.clone());
            call(CallToken {
                name,
                region,
                cluster: self.cluster_header(),
                node: self.node,
                ..token
            })
        };
        let Some(source) = &self.source else {
            return call(CallToken::default()).await.map_err(failure);
        };
        let token = source.token(channel, &CallToken::default(), self).await?;
        let rejection = match call(token.clone()).await {
            Err(status) if from_status(&status).code == Code::Unauthenticated => status,
            done => return done.map_err(failure),
        };
        let peer = rejection.metadata().get(PEER_ADDRESS_METADATA).and_then(|v| v.to_str().ok());
        let token = match (&**source, peer) {
            // A single node may keep its peer port closed.
            (Source::Node(_, Some(own)), Some(peer)) if peer == own.peer_address => {
                source.node_token(own.token.expose())
            }
            (Source::Node(tls, _), Some(peer)) => {
                source.node_token(&log_in_as_node(peer, tls.as_ref()).await?)
            }
            _ => source.token(channel, &token, self).await?,
        };
        call(token).await.map_err(failure)
    }
}

impl Source {
    fn node_token(&self, text: &str) -> CallToken {
        let member = match self {
            Self::Node(_, Some(member)) => (member.describe)().parse().ok(),
            _ => None,
        };
        CallToken { member, ..CallToken::new(text) }
    }

    /// Returns the current token, after a login if that is the `unusable` one.
    async fn token(
        &self,
        channel: &Channel,
        unusable: &CallToken,
        caller: &Credentials,
    ) -> Result<CallToken, Failure> {
        let Self::Password { user, password, token, login } = self else {
            return Ok(self.node_token(NODE_CLAIM));
        };
        let token = || token.lock().unwrap_or_else(PoisonError::into_inner);
        let _turn = tokio::time::timeout(LOGIN_WAIT, login.lock()).await;
        if *token() == *unusable {
            let new = log_in(channel, caller.without_login(), user, password).await?;
            *token() = new;
        }
        Ok(token().clone())
    }
}

/// Boxed, so that the callers of [`Credentials::call`] don't each compile this gRPC call.
fn log_in<'a>(
    channel: &'a Channel,
    headers: CallToken,
    user: &'a str,
    password: &'a Secret,
) -> BoxFuture<'a, Result<CallToken, Failure>> {
    Box::pin(async move {
        let (name, password) = (user.to_owned(), password.expose().to_owned());
        let mut auth = AuthClient::new(channel.clone());
        match auth.authenticate(headers.request(AuthenticateRequest { name, password })).await {
            Ok(response) => Ok(CallToken::new(&response.get_ref().token)),
            // Users are not enabled.
            Err(status) if status.code() == tonic::Code::FailedPrecondition => {
                Ok(CallToken::default())
            }
            Err(status) => Err(failure(status)),
        }
    })
}

/// Boxed for the same reason as [`log_in`].
fn log_in_as_node<'a>(
    peer_address: &'a str,
    tls: Option<&'a Tls>,
) -> BoxFuture<'a, Result<String, Failure>> {
    Box::pin(request_node_token(peer_address, tls))
}

/// Names the cause of a broken connection: a refused certificate shows only at the first call.
fn failure(status: Status) -> Failure {
    let mut failure = from_status(&status);
    if let Some(source) = std::error::Error::source(&status) {
        failure.message = root_cause(source);
    }
    failure
}
