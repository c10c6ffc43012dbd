//! Identifies the caller, and decides which keys it reaches.
//!
//! Invariants:
//! - The token that `Authenticate` returns is the access token itself, so every node accepts it and none stores it.
//! - A read is authorized by the state that it reads. The state machine authorizes each write again.
//! - Values may be secrets, so a cluster without tokens serves only the users who may change everything.

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use hyper::header::{AUTHORIZATION, HOST, HeaderValue, ORIGIN};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{HeaderMap, Uri};
use leaseward_raft::net::origin::Origin;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::tls::tokens::{Bearer, spell};
use leaseward_state::access::Credential;
use leaseward_state::audit::Principal;
use leaseward_state::kv::{KeyAccess, KvCommand};
use leaseward_state::{Code, Command, State, TokenName, UnixMillis};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::advertise::accepts_plaintext;
use crate::messages::{AuthenticateRequest, AuthenticateResponse};
use crate::node::Node;
use crate::share::{Holder, Share};
use crate::status::{FAILED_PRECONDITION, PERMISSION_DENIED, Result, Status};

/// A client's connection.
pub(crate) struct Peer {
    pub(crate) origin: Origin,
    pub(crate) is_tls: bool,
    /// The token that its client certificate claims.
    pub(crate) certified: Option<Bearer>,
    /// Cancelling it closes the connection of a client that has stalled.
    pub(crate) close: CancellationToken,
    /// Cancelling it closes the connection, so that the client moves to another node.
    pub(crate) disconnect: CancellationToken,
    /// Counts the connection for the token of its first long-lived call. Others can be evicted.
    pub(crate) share: OnceLock<Share>,
    /// See [`Peer::principal`].
    pub(crate) principal: OnceLock<Principal>,
}

impl Peer {
    /// Returns how the audit log names a client without a token.
    fn principal(&self, node: &Node) -> Principal {
        self.principal.get_or_init(|| self.origin.principal(&node.replica.status().name)).clone()
    }

    pub(crate) fn check_transport(&self, node: &Node) -> Result<()> {
        if self.is_tls || accepts_plaintext(&node.replica, self.origin.is_loopback()) {
            return Ok(());
        }
        let reason = "this address accepts only TLS: use an https:// endpoint and the cluster's CA certificate";
        Err(Status::custom(FAILED_PRECONDITION, Code::TlsRequired, reason))
    }
}

/// The sender of a call.
pub(crate) struct Caller {
    pub(crate) peer: Arc<Peer>,
    /// The error applies only if the cluster has tokens.
    token: Result<Bearer>,
}

impl Caller {
    pub(crate) fn new(peer: Arc<Peer>, headers: &HeaderMap) -> Self {
        // A client that has authenticated again may send its old token first.
        let header_value = headers.get_all("token").iter().next_back().or_else(|| headers.get(AUTHORIZATION));
        let parse = |value: &HeaderValue| Bearer::parse(value.to_str().ok()?.rsplit(' ').next()?);
        let token = match header_value.or_else(|| headers.get("grpc-metadata-token")).filter(|value| !value.is_empty())
        {
            Some(value) => parse(value).ok_or(Status::BAD_TOKEN),
            None => peer.certified.clone().ok_or(Status::NO_USER),
        };
        Self { peer, token }
    }

    /// Returns the caller's token, if it is valid. Catches up first if the token may be newer than this node's state.
    pub(crate) async fn identify(&self, node: &Node) -> Result<Holder> {
        let Ok(token) = &self.token else { return Ok(None) };
        if verify(token, &node.state()).is_err() {
            node.catch_up().await?;
            return Ok(self.holder(node));
        }
        Ok(Some(token.name.clone()))
    }

    /// Returns the caller's token, if this node knows it as valid.
    pub(crate) fn holder(&self, node: &Node) -> Holder {
        self.token.as_ref().ok().filter(|token| verify(token, &node.state()).is_ok()).map(|token| token.name.clone())
    }

    /// Refuses a caller that reaches no keys, or whose token's access fails `is_sufficient`.
    pub(crate) fn check(
        &self,
        node: &Node,
        state: &State,
        is_sufficient: impl FnOnce(&KeyAccess<'_>) -> bool,
    ) -> Result<()> {
        let access = self.access(node, state)?;
        if access.is_none_or(|access| is_sufficient(&access)) { Ok(()) } else { Err(Status::DENIED) }
    }

    /// Returns what the caller's token reaches, or `None` for a trusted user of a cluster without tokens.
    pub(crate) fn access<'a>(&self, node: &Node, state: &'a State) -> Result<Option<KeyAccess<'a>>> {
        if state.access().is_on() {
            let token = self.token.as_ref().map_err(Status::clone)?;
            if let Err(error) = token.verify(state.access(), UnixMillis(wall_millis())) {
                node.replica.note_refusal("etcd", Some(token.name.as_str()), Some(&self.peer.origin), error.why);
                return Err(Status::BAD_TOKEN);
            }
            node.replica.note_token_use(state.access(), &token.name);
            let access = state.key_access(&token.name);
            return if access.any() { Ok(Some(access)) } else { Err(Status::DENIED) };
        }
        if node.replica.trusts_local_users() && !node.replica.requires_tls() || self.peer.origin.is_privileged() {
            return Ok(None);
        }
        // The client's error must be etcd's, which cannot include the fix.
        if !node.has_warned.swap(true, Ordering::Relaxed) {
            warn!("refused a client of the etcd API: {}", self.peer.origin.refusal());
        }
        Err(Status::DENIED)
    }

    /// Returns the command so that it takes effect only while the caller may send it.
    pub(crate) fn sign(&self, node: &Node, command: KvCommand) -> Result<Command> {
        let state = node.state();
        let access = self.access(node, &state)?;
        if let (Some(access), KvCommand::Txn(txn)) = (&access, &command)
            && !access.permits(txn)
        {
            return Err(Status::DENIED);
        }
        Ok(match self.token.as_ref().ok().filter(|_| access.is_some()) {
            Some(token) => Command::from(command).authorized(Principal::Token(token.name.clone()), token.credential()),
            None => Command::from(command).authorized(self.peer.principal(node), Credential::Absent),
        })
    }
}

fn verify(token: &Bearer, state: &State) -> Result<()> {
    token.verify(state.access(), UnixMillis(wall_millis())).map(drop).map_err(|_| Status::BAD_TOKEN)
}

/// Accepts a token's name, with the whole token or only its secret as the password.
pub(crate) async fn authenticate(
    node: &Node,
    peer: &Peer,
    request: AuthenticateRequest,
) -> Result<AuthenticateResponse> {
    node.catch_up().await?;
    let state = node.state();
    if !state.access().is_on() {
        return Err(Status::AUTH_IS_OFF);
    }
    let name = TokenName::new(request.name).map_err(|_| Status::BAD_PASSWORD)?;
    let password = request.password.trim();
    let is_valid = |text: &String| Bearer::parse(text).is_some_and(|it| it.name == name && verify(&it, &state).is_ok());
    let token = [password.to_owned(), spell(&name, password)].into_iter().find(is_valid).ok_or_else(|| {
        let why = "the password is wrong, or its token is revoked or expired";
        node.replica.note_refusal("etcd", Some(name.as_str()), Some(&peer.origin), why);
        Status::BAD_PASSWORD
    })?;
    Ok(AuthenticateResponse { header: node.current_header(), token })
}

/// Keeps web pages away, including one whose host name resolves to 127.0.0.1.
/// gRPC clients name any authority, but send no `Host` header.
pub(crate) fn check_not_browser(node: &Node, peer: &Peer, request: &Parts) -> Result<()> {
    let refuse = |reason: &str| Err(Status::custom(PERMISSION_DENIED, Code::PermissionDenied, reason));
    if request.headers.contains_key(ORIGIN) {
        return refuse("the etcd API refuses requests from web pages: remove the Origin header");
    }
    let is_exposed = |_: &_| peer.origin.is_loopback() && !node.state().access().is_on();
    let Some(host) = request.headers.get(HOST).filter(is_exposed) else { return Ok(()) };
    if Authority::try_from(host.as_bytes()).is_ok_and(|parsed| is_own_host(node, parsed.host())) {
        return Ok(());
    }
    refuse("the Host header does not name this node: use localhost or an IP address, or create an access token")
}

fn is_own_host(node: &Node, host: &str) -> bool {
    let is = |own: &str| own.eq_ignore_ascii_case(host);
    let advertised = || node.endpoint.url(&node.replica)?.parse::<Uri>().ok();
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || is("localhost")
        || is(&node.replica.status().name)
        || advertised().is_some_and(|url| url.host().is_some_and(is))
}
