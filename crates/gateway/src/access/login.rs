//! The identity of a caller, and the decision about its calls.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use atoll_api::KeyEnd;
use atoll_api::refusal::Refusal;
use atoll_base::{Code, Failure};
use atoll_client::password;
use atoll_cluster::auth::{
    Action, Auth, AuthChange, AuthMode, Check, Denied, Level, Rights, Secret, UserRecord,
};
use atoll_runtime::diagnostics::{Connection, Port, Requester, Role};
use atoll_runtime::mutex::lock;
use atoll_runtime::shares::Holder;
use atoll_transport::TlsIdentity;
use atoll_transport::link::{MEMBER_METADATA, NODE_CLAIM};
use axum::http::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue};
use bytes::Bytes;
use tokio::sync::watch;

use super::audit::{Audit, Entry};
use super::token::{self, Token};
use super::{Access, Stage};
use crate::silence_limits::SilenceLimits;

static TOKEN: HeaderName = HeaderName::from_static("token");
static MEMBER: HeaderName = HeaderName::from_static(MEMBER_METADATA);
static OBSERVED: Rights = Rights::of_level(Level::Observed);
const LOG_IN: &str = "call refused: log in (--user) or give a certificate (--tls-dir)";
/// How long a call waits for a starting node to learn the users.
const START_TIMEOUT: Duration = Duration::from_secs(7);
const OVERLOAD_PAUSE: Duration = Duration::from_millis(50);

/// The remote end of a connection.
pub struct Remote {
    pub(crate) access: Arc<Access>,
    /// The connection as diagnostics list it.
    pub connection: Arc<Connection>,
    /// When the connection is closed because its client is silent.
    pub silence_limits: SilenceLimits,
    identity: TlsIdentity,
    /// Caches the last verified token: nearly all connections have one caller.
    last: Mutex<Option<Identified>>,
}

struct Identified {
    token: Option<Box<[u8]>>,
    auth: Arc<Auth>,
    caller: Arc<CallerRights>,
}

/// The credentials of one call or stream. Each check uses the rights that they have at that time.
#[derive(Clone)]
pub struct Login {
    remote: Arc<Remote>,
    token: Option<HeaderValue>,
}

/// A caller's rights at one time.
#[derive(PartialEq)]
pub(super) struct CallerRights {
    /// `None` for nodes and anonymous callers.
    pub(super) user: Option<String>,
    pub(super) rights: Arc<Rights>,
    pub(super) mode: AuthMode,
    pub(super) requester: Arc<Requester>,
}

impl CallerRights {
    fn is_node(&self) -> bool {
        self.rights.level() == Level::Node
    }
}

impl Remote {
    /// Describes the remote end of a new connection.
    pub fn new(
        access: Arc<Access>,
        address: Option<SocketAddr>,
        identity: TlsIdentity,
    ) -> Arc<Self> {
        let address = address.map(|address| address.to_string()).unwrap_or_default();
        let connection = access.ctx.diagnostics.clients.connection(address);
        let silence_limits = SilenceLimits::default();
        Arc::new(Self { access, connection, silence_limits, identity, last: Mutex::default() })
    }

    /// Runs the task of the connection, which is listed meanwhile. Returns `None` if an operator or
    /// a limit has closed it.
    pub async fn serve<T>(&self, port: Port, task: impl Future<Output = T>) -> Option<T> {
        let clients = &self.access.ctx.diagnostics.clients;
        let _listed = clients.list(&self.connection, port);
        if self.access.auth().is_ok_and(|auth| auth.mode == AuthMode::On) {
            clients.limit_anonymous(port);
        }
        tokio::select! {
            biased;
            ended = task => Some(ended),
            () = atoll_transport::rarely_ready(self.connection.closed()) => None,
        }
    }

    /// Returns the sender of a request with these headers, without a user if they name none.
    pub(crate) fn requester(&self, headers: &HeaderMap) -> Arc<Requester> {
        self.requester_of(token_in(headers))
    }

    fn requester_of(&self, token: Option<&HeaderValue>) -> Arc<Requester> {
        let diagnostics = &self.access.ctx.diagnostics;
        let unknown = |failure: Failure| {
            let role = if failure.code == Code::NoLeader { Role::Pending } else { Role::Limited };
            Requester::new(diagnostics, &self.connection, None, role)
        };
        self.caller(token).map_or_else(unknown, |caller| caller.requester.clone())
    }

    /// Returns the same connection with a certificate that names no user.
    pub(crate) fn without_name(self: &Arc<Self>) -> Arc<Self> {
        let TlsIdentity::Named(_) = self.identity else { return self.clone() };
        let (access, connection) = (self.access.clone(), self.connection.clone());
        let identity = TlsIdentity::Named(String::new());
        let silence_limits = self.silence_limits.clone();
        Arc::new(Self { access, connection, silence_limits, identity, last: Mutex::default() })
    }

    /// Returns the credentials of a request with these headers.
    pub fn login(self: &Arc<Self>, headers: &HeaderMap) -> Login {
        Login { remote: self.clone(), token: token_in(headers).cloned() }
    }

    /// Returns whether users are enabled, if the message of a call with these headers may be read
    /// without a wait or another check. Logs nothing.
    pub(crate) fn admits_at_once(&self, headers: &HeaderMap) -> Option<bool> {
        if self.access.stage() < Stage::Confirmed || headers.contains_key(&MEMBER) {
            return None;
        }
        Some(self.caller(token_in(headers)).ok()?.mode != AuthMode::Off)
    }

    /// Returns whether the caller is refused unless it logs in.
    fn lacks_certificate(&self) -> bool {
        self.identity == TlsIdentity::Anonymous && !self.access.tls_allow_anonymous
    }

    fn caller(&self, header: Option<&HeaderValue>) -> Result<Arc<CallerRights>, Failure> {
        let token = header.map(|it| without_scheme(it.as_bytes()));
        let auth = self.access.auth()?;
        if token == Some(NODE_CLAIM.as_bytes())
            && self.identity == TlsIdentity::Plain
            && matches!(self.access.stage(), Stage::ReadOnly | Stage::Unconfirmed)
        {
            // A node then fetches the real token, with which it is served in full.
            let text = "call refused: this node can't tell whether users are enabled";
            return Err(Failure::new(Code::Unauthenticated, text));
        }
        let mut last = lock(&self.last);
        let known = last.as_ref().filter(|last| last.token.as_deref() == token);
        if let Some(known) = known.filter(|known| Arc::ptr_eq(&known.auth, &auth)) {
            return Ok(known.caller.clone());
        }
        let caller = Arc::new(self.identify(&auth, token, known.map(|known| &*known.caller))?);
        caller.requester.admit()?;
        *last = Some(Identified { token: token.map(Box::from), auth, caller: caller.clone() });
        Ok(caller)
    }

    /// `before` is the caller that the same token stood for on this connection.
    fn identify(
        &self,
        auth: &Arc<Auth>,
        token: Option<&[u8]>,
        before: Option<&CallerRights>,
    ) -> Result<CallerRights, Failure> {
        let mode = auth.mode;
        let caller = |user: Option<&str>, rights: Arc<Rights>, mode| {
            let role = match (rights.level(), mode) {
                (Level::Node, _) => Role::Node,
                (Level::User, AuthMode::On) => Role::Limited,
                (_, AuthMode::On) => Role::Root,
                _ => Role::Unlimited,
            };
            let requester =
                Requester::new(&self.access.ctx.diagnostics, &self.connection, user, role);
            CallerRights { user: user.map(str::to_owned), rights, mode, requester }
        };
        let level = |level, mode| caller(None, Rights::of_level(level).into(), mode);
        let user = |name: &str| {
            // A name from a snapshot of etcd could pass for the marked name of another user.
            let record = auth.users.get(name).filter(|_| atoll_api::OwnedOp::has_share(name))?;
            Some(caller(Some(name), self.access.rights_of(auth, name, record), mode))
        };
        let refused = |text: &str| Failure::new(Code::Unauthenticated, text);
        let is_node_token = |token| {
            token::is_equal(token, &self.access.ctx.node_token)
                || (mode == AuthMode::Off && token == NODE_CLAIM.as_bytes())
        };
        match (&self.identity, token, mode) {
            // The mode does not apply to nodes.
            (TlsIdentity::Node, ..) => Ok(level(Level::Node, AuthMode::Off)),
            (TlsIdentity::Plain, Some(token), _) if is_node_token(token) => {
                Ok(level(Level::Node, AuthMode::Off))
            }
            (_, _, AuthMode::Off) if self.lacks_certificate() => {
                Err(Refusal::CertificateRequired.into())
            }
            (_, _, AuthMode::Off) => Ok(level(Level::Root, mode)),
            (_, Some(token), _) => {
                let invalid = |cause| Failure::from(Refusal::InvalidToken { cause });
                let token = auth.token_key.as_ref().and_then(|key| Token::verify(token, key));
                let token = token.ok_or_else(|| invalid("it is not signed by this cluster"))?;
                if !token.is_fresh() && before.is_none_or(|before| before.user.is_none()) {
                    return Err(invalid("it was not issued within 24 h of this node's clock"));
                }
                let record = auth.users.get(&token.user);
                if record.is_some_and(|it| it.is_logged_out(token.issued_at)) {
                    return Err(invalid("its user has logged out"));
                }
                let stamp = record.map(|user| user.password.stamp);
                let caller = user(&token.user).filter(|_| stamp == Some(token.stamp));
                caller.ok_or_else(|| invalid("its user was deleted or has a new password"))
            }
            (TlsIdentity::Named(name), None, AuthMode::Observe) => {
                Ok(user(name).unwrap_or_else(|| level(Level::User, mode)))
            }
            (TlsIdentity::Named(name), None, AuthMode::On) if name.is_empty() => {
                Err(refused("call refused: log in; the certificate names no user for this call"))
            }
            (TlsIdentity::Named(name), None, AuthMode::On) => user(name).ok_or_else(|| {
                refused(&format!(
                    "call refused: the certificate's user {name:?} does not exist; with a node's \
                    certificate, use --as-node"
                ))
            }),
            (_, None, AuthMode::Observe) if !self.lacks_certificate() => {
                Ok(level(Level::User, mode))
            }
            (TlsIdentity::Plain | TlsIdentity::Anonymous, None, _) => Err(refused(LOG_IN)),
        }
    }
}

/// Returns the credentials that follow a scheme, whose case does not matter (RFC 9110, 11.1).
pub(super) fn after_scheme<'a>(header: &'a [u8], scheme: &str) -> Option<&'a [u8]> {
    let (name, credentials) = header.split_at_checked(scheme.len())?;
    name.eq_ignore_ascii_case(scheme.as_bytes()).then(|| credentials.trim_ascii_start())
}

fn without_scheme(token: &[u8]) -> &[u8] {
    after_scheme(token, "Bearer ").unwrap_or(token)
}

fn token_in(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get(&TOKEN).or_else(|| headers.get(AUTHORIZATION)).filter(|token| !token.is_empty())
}

impl Login {
    /// The access control of the node.
    pub fn access(&self) -> &Access {
        &self.remote.access
    }

    /// The address of the caller's connection; empty if it is unknown.
    pub(super) fn address(&self) -> &str {
        &self.remote.connection.address
    }

    /// Returns whether permissions are enforced.
    pub fn mode(&self) -> AuthMode {
        self.access().mode()
    }

    /// Returns whether users are known to be enabled.
    pub fn is_enforced(&self) -> bool {
        self.access().auth().is_ok_and(|auth| auth.mode == AuthMode::On)
    }

    /// Returns the caller's name, if it is a user.
    pub fn user(&self) -> Option<String> {
        self.caller().ok()?.user.clone()
    }

    /// Returns the sender of the call, for its record.
    pub fn requester(&self) -> Arc<Requester> {
        self.remote.requester_of(self.token.as_ref())
    }

    /// Returns the connection that the call has come on.
    pub fn remote(&self) -> &Arc<Remote> {
        &self.remote
    }

    /// Returns the credentials of the same connection with this token.
    pub fn with_token(&self, token: &Secret) -> Self {
        let token = token.expose().parse().unwrap_or(HeaderValue::from_static("malformed"));
        Self { remote: self.remote.clone(), token: Some(token) }
    }

    /// What a relay tells the other node about this caller: the user's name, which is empty for an
    /// anonymous caller, or `None` for a node.
    pub fn name_for_relay(&self) -> Result<Option<String>, Failure> {
        if self.stage() < Stage::Confirmed {
            return Err(self.access().unconfirmed());
        }
        let caller = self.caller()?;
        Ok((!caller.is_node()).then(|| caller.user.clone().unwrap_or_default()))
    }

    /// Returns the credentials of the user for whom this caller, a node, relays a session.
    pub fn relayed(&self, name: &str) -> Result<Self, Failure> {
        if !self.caller()?.is_node() {
            return Err(Failure::new(Code::PermissionDenied, "only a node may relay a session"));
        }
        let identity = match name {
            "" => TlsIdentity::Plain,
            name => TlsIdentity::Named(name.to_owned()),
        };
        let access = self.remote.access.clone();
        let connection =
            access.ctx.diagnostics.clients.connection(self.remote.connection.address.clone());
        connection.set_name(|| b"(relayed)");
        let remote = Arc::new(Remote {
            access,
            connection,
            silence_limits: SilenceLimits::default(),
            identity,
            last: Mutex::default(),
        });
        let relayed = Self { remote, token: None };
        relayed.caller()?;
        Ok(relayed)
    }

    /// Verifies a password and returns a token.
    pub async fn authenticate(&self, user: &str, given: Secret) -> Result<Secret, Failure> {
        let auth = self.access().auth()?;
        let Some(key) = auth.token_key.as_ref().filter(|_| auth.mode != AuthMode::Off) else {
            return Err(Refusal::AuthNotEnabled.into());
        };
        let record = auth.users.get(user);
        let stored = record.map(|user| user.password.clone()).unwrap_or_default();
        let (name, verified) = (user.to_owned(), self.access().verified.clone());
        if given.expose().len() <= password::BYTES_MAX
            && (verified.contains(user, &given, &stored)
                || self
                    .access()
                    .hash(user, move || verified.verify(&name, &given, &stored))
                    .await?)
            && let Some(record) = record
        {
            return Ok(Token::new(user, record).sign(key));
        }
        // An unknown name may be a password that was typed in the wrong place.
        let entry = self.entry(record.map(|_| user), "login");
        self.access().audit.refusal(&entry, "refused", &Refusal::LoginFailed.to_string());
        Err(Refusal::LoginFailed.into())
    }

    /// Ends the login of this caller's token on all nodes. A caller without a token has none.
    pub async fn log_out(&self) -> Result<(), Failure> {
        let (auth, _) = (self.access().auth()?, self.caller()?);
        let text = self.token.as_ref().map(|it| without_scheme(it.as_bytes()));
        let token =
            text.zip(auth.token_key.as_ref()).and_then(|(text, key)| Token::verify(text, key));
        let Some(Token { user, issued_at, .. }) = token else { return Ok(()) };
        self.audit_change("logout", &format!("put auth/user/{user} (logged out)"));
        self.access().client.change_auth(&AuthChange::LogOut { user, issued_at }).await.map(drop)
    }

    /// As [`Self::authenticate`], but waits instead of failing with `Overloaded`: NATS has no error
    /// on which clients try again. The caller limits the time.
    pub async fn authenticate_in_turn(&self, user: &str, given: Secret) -> Result<Secret, Failure> {
        let access = self.access();
        let is_known = |it: &UserRecord| access.verified.contains(user, &given, &it.password);
        let _turn = loop {
            if access.auth()?.users.get(user).is_some_and(is_known) {
                break None;
            }
            match access.nats_shares.take(Holder::user(Some(user)), None, 1) {
                Ok(share) => break Some((share, access.nats_hashes.acquire().await)),
                Err(_) => tokio::time::sleep(OVERLOAD_PAUSE).await,
            }
        };
        loop {
            match self.authenticate(user, given.clone()).await {
                Err(failure) if failure.code == Code::Overloaded => {
                    tokio::time::sleep(OVERLOAD_PAUSE).await;
                }
                done => return done,
            }
        }
    }

    /// Returns whether a failed login proves that the credentials are wrong. It does not if the node
    /// is busy, or its users may be outdated.
    pub fn is_wrong(&self, failure: &Failure) -> bool {
        failure.code == Code::Unauthenticated && self.stage() == Stage::Confirmed
    }

    /// Logs a login that could not be checked.
    pub fn audit_unchecked(&self, failure: &Failure) {
        self.access().audit.unchecked(&self.entry(None, "login"), &failure.message);
    }

    /// Checks a call that any user may make.
    pub fn check_user(&self, call: &str) -> Result<(), Failure> {
        self.check(call, |_| Ok(()))
    }

    /// Checks a call that needs the role `root`.
    pub fn check_root(&self, call: &str) -> Result<(), Failure> {
        self.check(call, |rights| Check { rights, keyspace: "" }.root())
    }

    /// Checks an action on a range of keys.
    pub fn check_keys(
        &self,
        call: &str,
        action: Action,
        keyspace: &str,
        start: &[u8],
        end: &KeyEnd,
    ) -> Result<(), Failure> {
        self.check(call, |rights| Check { rights, keyspace }.keys(action, start, end))
    }

    /// Removes from a list of streams those that the caller may not read.
    pub fn retain_readable(&self, keyspace: &str, streams: &mut Vec<Bytes>) -> Result<(), Failure> {
        let caller = self.caller()?;
        if caller.mode == AuthMode::On {
            self.access().ctx.catalog.with(|catalog| {
                let visible = catalog.stream_in(keyspace);
                streams.retain(|name| {
                    let (keyspace, name) = visible.unwrap_or((keyspace, name));
                    Check { rights: &caller.rights, keyspace }.stream(Action::Read, name).is_ok()
                });
            });
        }
        Ok(())
    }

    /// Checks a call that reads or changes users.
    pub fn check_users(&self, call: &str) -> Result<(), Failure> {
        self.check(call, crate::method::manages_users)
    }

    pub(super) fn check(
        &self,
        call: &str,
        rule: impl Fn(&Rights) -> Result<(), Denied>,
    ) -> Result<(), Failure> {
        let caller = self.identify(call)?;
        self.decide(&caller, call, caller.check(&rule), rule)
    }

    /// Returns a receiver that is notified when users change.
    pub fn changes(&self) -> watch::Receiver<Option<Arc<Auth>>> {
        self.access().ctx.catalog.auth.subscribe()
    }

    /// Returns a future that completes when the caller's rights differ from the present ones.
    pub(crate) fn rights_changed(&self) -> impl Future<Output = ()> + Send + use<> {
        let (login, mut changes, before) = (self.clone(), self.changes(), self.caller());
        async move { while changes.changed().await.is_ok() && login.caller() == before {} }
    }

    /// Waits, for a limited time, until a starting node knows the users.
    pub async fn node_started(&self) {
        let access = self.access();
        if access.auth().is_err() {
            let mut changes = self.changes();
            let known = changes.wait_for(|auth| access.floor.admits(auth.as_deref()));
            let _ = tokio::time::timeout(START_TIMEOUT, known).await;
        }
    }

    /// Returns what this caller is served. Read it before the caller's rights: they are current only
    /// from the confirmation on.
    pub(super) fn stage(&self) -> Stage {
        let is_node = || match (&self.remote.identity, &self.token) {
            (TlsIdentity::Plain, Some(it)) => {
                token::is_equal(it.as_bytes(), &self.access().ctx.node_token)
            }
            (identity, _) => *identity == TlsIdentity::Node,
        };
        match self.access().stage() {
            stage if stage < Stage::Confirmed && !is_node() => stage,
            _ => Stage::Confirmed,
        }
    }

    /// Waits, for a limited time, until the node serves calls that need this stage.
    pub async fn await_stage(&self, needed: Stage) -> Result<(), Failure> {
        if self.stage() >= needed {
            return Ok(());
        }
        let mut stages = self.access().stage.subscribe();
        let reached = tokio::time::timeout(START_TIMEOUT, stages.wait_for(|it| *it >= needed));
        // Not `NoLeader`: on that, etcd's clients end their watches for good.
        let late = |_| {
            let mut failure = self.access().unconfirmed();
            failure.code = Code::DeadlineExceeded;
            failure
        };
        reached.await.map(drop).map_err(late)
    }

    /// Logs a change of users.
    pub fn audit_change(&self, call: &str, change: &str) {
        let caller = self.caller().ok();
        let is_node = caller.as_ref().is_some_and(|caller| caller.rights.level() == Level::Node);
        let user = caller.as_ref().and_then(|caller| caller.user.as_deref());
        Audit::change(&self.entry(user.or(is_node.then_some("(node)")), call), change);
    }

    pub(super) fn claims_to_be_node(&self) -> bool {
        self.remote.identity == TlsIdentity::Plain
            && self.token.as_ref().is_some_and(|token| token == NODE_CLAIM)
    }

    pub(super) fn caller(&self) -> Result<Arc<CallerRights>, Failure> {
        self.remote.caller(self.token.as_ref())
    }

    /// Returns the caller, or logs why there is none.
    pub(super) fn identify(&self, call: &str) -> Result<Arc<CallerRights>, Failure> {
        self.caller().inspect_err(|failure| {
            if failure.code == Code::Unauthenticated && !self.claims_to_be_node() {
                self.access().audit.refusal(&self.entry(None, call), "refused", &failure.message);
            }
        })
    }

    /// Logs a call that `rule` has `checked` and denied, and refuses it unless it is only observed.
    pub(super) fn decide(
        &self,
        caller: &CallerRights,
        call: &str,
        checked: Result<(), Denied>,
        rule: impl Fn(&Rights) -> Result<(), Denied>,
    ) -> Result<(), Failure> {
        let (code, denied) = match (&caller.user, checked) {
            (Some(_), Ok(())) => return Ok(()),
            (None, _) if caller.mode == AuthMode::Off => return Ok(()),
            (Some(_), Err(Denied::Malformed(failure))) if caller.mode == AuthMode::On => {
                return Err(failure);
            }
            (Some(_), checked) => (Code::PermissionDenied, checked.err()),
            (None, checked) => (Code::Unauthenticated, checked.err()),
        };
        let describe = |denied: Option<Denied>| match (&caller.user, denied) {
            (Some(user), Some(Denied::Lease(check))) => check.refusal(user).into(),
            (Some(user), Some(denied)) => {
                Failure::new(code, format!("call refused: user {user} {denied}"))
            }
            (None, Some(denied)) => {
                Failure::new(code, format!("{LOG_IN}: an anonymous caller {denied}"))
            }
            (_, None) => Failure::new(code, LOG_IN),
        };
        let (failure, logged) = (describe(denied.clone()), describe(denied.map(Denied::for_log)));
        let is_served = caller.mode == AuthMode::Observe && rule(&OBSERVED).is_ok();
        let outcome = if is_served { "observed" } else { "refused" };
        let reason = logged.message.trim_start_matches("call refused: ");
        self.access().audit.refusal(&self.entry(caller.user.as_deref(), call), outcome, reason);
        if is_served { Ok(()) } else { Err(failure) }
    }

    fn entry<'a>(&'a self, user: Option<&'a str>, call: &'a str) -> Entry<'a> {
        let certified = match &self.remote.identity {
            TlsIdentity::Named(name) => name,
            _ => "",
        };
        Entry { user: user.unwrap_or(certified), address: &self.remote.connection.address, call }
    }
}

impl CallerRights {
    /// Applies a rule, unless users are off.
    pub(super) fn check(&self, rule: impl Fn(&Rights) -> Result<(), Denied>) -> Result<(), Denied> {
        if self.mode == AuthMode::Off { Ok(()) } else { rule(&self.rights) }
    }
}
