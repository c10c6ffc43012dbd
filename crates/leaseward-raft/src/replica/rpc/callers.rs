//! Authenticates the callers of the peer port, and handles their requests under their identity.
//!
//! Invariants:
//! - Credentials are checked at every request, so a revocation also ends open connections and long polls.
//! - A command is authorized again when it is applied, because this node's state may lag.
//! - Only a node can propose on behalf of another principal.

use std::sync::{Arc, Weak};

use leaseward_state::access::{
    Permission, {self},
};
use leaseward_state::audit::Principal;
use leaseward_state::config::EarlierVersionPoll;
use leaseward_state::named_polls::NamedPoll;
use leaseward_state::poll::Respond;
use leaseward_state::tls::Subject;
use leaseward_state::{Code, Command, Request, SessionId, SetName, State, TokenName, UnixMillis};

use crate::codec;
use crate::consensus::wakeups::Topic;
use crate::limits::HELLO_TIMEOUT;
use crate::net::caller::{Caller, Credential};
use crate::net::origin::Origin;
use crate::net::wire::{EnrolRequest, Hello, Outcome, RpcRequest, RpcResponse, VersionOrder, own_cluster};
use crate::replica::rpc::PeerServer;
use crate::replica::rpc::permissions::permits;
use crate::runtime::clock::wall_millis;
use crate::storage::cluster_id::{ClusterId, ClusterRelation};
use crate::tls::TlsError;

fn denied(reason: impl std::fmt::Display) -> TlsError {
    TlsError::new(Code::PermissionDenied, reason)
}

impl PeerServer {
    /// Returns a caller's principal. `None` if it presented no credentials.
    pub(super) fn identify(&self, caller: &Caller) -> Result<Option<Principal>, TlsError> {
        match &caller.credential {
            Credential::Invalid(error) => Err(error.clone()),
            Credential::Anonymous => Ok(None),
            Credential::Plaintext if self.certificates.accepts_plaintext(&caller.origin) => Ok(None),
            Credential::Plaintext => {
                let fix = self.node.settings().hosting().pick(
                    "enrol a machine with `leaseward join`, and give a program the CA certificate and an access token",
                    "use `Builder::tls` or `Builder::join_token` for a node, and `Cluster::connect_tls` for a client",
                );
                Err(TlsError::new(Code::TlsRequired, format!("this cluster requires TLS: {fix}")))
            }
            Credential::Program(bearer) => {
                let state = self.view.state();
                bearer.verify(state.access(), UnixMillis(wall_millis()))?;
                self.health.credentials.note_use(state.access(), &bearer.name);
                Ok(Some(Principal::Program(bearer.name.clone())))
            }
            Credential::Machine(certificate) => {
                let Subject { name, role, .. } = &certificate.subject;
                if !self.accepts_key(&certificate.subject) {
                    let fix = self.node.settings().hosting().pick("run `leaseward join` again", "give it a new one");
                    let reason = format!("the certificate of {name} is revoked or not enrolled: {fix}");
                    return Err(TlsError::new(Code::CertificateRevoked, reason));
                }
                Ok(Some(if role.is_node() { Principal::Node(name.clone()) } else { Principal::Member(name.clone()) }))
            }
        }
    }

    /// Logs an error of [`Self::identify`], if the caller presented a credential.
    pub(super) fn log_refusal(&self, caller: &Caller, error: &TlsError) {
        let name = match &caller.credential {
            Credential::Program(bearer) if error.code == Code::Unauthenticated => Some(bearer.name.as_str()),
            Credential::Machine(it) if error.code == Code::CertificateRevoked => Some(it.subject.name.as_str()),
            Credential::Invalid(_) => None,
            _ => return,
        };
        self.health.credentials.note_refusal("peer", name, Some(&caller.origin), &error.why);
    }

    async fn enrol(&self, caller: &Caller, request: EnrolRequest) -> Result<RpcResponse, TlsError> {
        // Decoding does not check the name.
        let name = TokenName::new(request.token.as_str()).ok();
        self.certificates.enrol(request).await.inspect_err(|error| {
            // A repeated `join` presents its used token, which is no sign of trouble.
            if error.code == Code::JoinTokenInvalid {
                let why = "the join token is unknown, expired, or for another machine";
                let name = name.as_ref().map(TokenName::as_str);
                self.health.credentials.note_refusal("peer", name, Some(&caller.origin), why);
            }
        })
    }

    fn accepts_key(&self, subject: &Subject) -> bool {
        let state = self.view.state();
        match state.enrolment(&subject.key) {
            Some(enrolment) => !enrolment.revoked && enrolment.subject == *subject,
            None if state.tls().trust.current.is_none() => true,
            // A node that is behind must accept a leader that enrolled while it was away.
            None => self.view.state_age().is_none_or(|age| age > self.node.settings().timing.election_max * 2),
        }
    }

    pub(super) async fn admit_caller(&self, caller: &Caller, hello: &Hello) -> Result<(), TlsError> {
        self.health.check_rivalry(hello)?;
        self.refuse_earlier_generation(caller, hello)?;
        let is_unknown = match &caller.credential {
            Credential::Program(_) => true,
            Credential::Machine(certificate) => self.view.state().enrolment(&certificate.subject.key).is_none(),
            _ => false,
        };
        if is_unknown && self.identify(caller).is_err() {
            // The token or the enrolment may be newer than this node's state.
            self.forwarder
                .reader()
                .read_within(HELLO_TIMEOUT / 2 + 2 * self.node.links().longest_round_trip())
                .await
                .map_err(|error| TlsError::new(Code::Unavailable, error))?;
        }
        match (self.identify(caller)?, hello.node) {
            _ if matches!(caller.credential, Credential::Plaintext) => {
                self.forbids(&caller.origin, hello, None).map_or(Ok(()), |reason| Err(denied(reason)))
            }
            (_, None) => Ok(()),
            (Some(Principal::Node(name)), Some(id)) => match self.view.membership().nodes.get(&id) {
                Some(node)
                    if node.name != name.as_str()
                        && hello.cluster.is_none_or(|id| id == self.node.identity().cluster) =>
                {
                    Err(denied(format!("node {id} is {}, but the certificate is that of {name}", node.name)))
                }
                _ => Ok(()),
            },
            (_, Some(_)) => Err(denied("connecting as a node needs a node's certificate")),
        }
    }

    /// Tells a node of an earlier generation so, even if its certificate has been revoked, so that it stops. The
    /// ID is no secret: an anonymous caller is welcomed with it.
    fn refuse_earlier_generation(&self, caller: &Caller, hello: &Hello) -> Result<(), TlsError> {
        let own_cluster = self.node.identity().cluster;
        let relation = hello.cluster.map(|peer_cluster| ClusterId::of(own_cluster).meets(ClusterId::of(peer_cluster)));
        if hello.node.is_none() || relation != Some(ClusterRelation::Earlier) || self.node.database().is_some() {
            return Ok(());
        }
        // Only a caller that could be a node becomes a problem, which is announced.
        let name = match &caller.credential {
            Credential::Machine(certificate) => {
                certificate.subject.role.is_node().then(|| certificate.subject.name.to_string())
            }
            Credential::Plaintext if self.identify(caller).is_err() => return Ok(()),
            Credential::Plaintext if self.forbids(&caller.origin, hello, None).is_some() => return Ok(()),
            Credential::Plaintext => caller.origin.ip().map(|ip| ip.to_string()),
            Credential::Anonymous | Credential::Program(_) | Credential::Invalid(_) => None,
        };
        name.into_iter().for_each(|name| self.health.earlier_callers.record(name));
        Err(TlsError::new(Code::WrongCluster, own_cluster::encode(own_cluster)))
    }

    /// Authorizes a request, and handles it.
    pub(super) async fn handle_caller(
        self: Arc<Self>,
        caller: &Caller,
        from: &Hello,
        mut request: RpcRequest,
    ) -> Result<RpcResponse, TlsError> {
        let principal = self.identify(caller)?;
        if matches!(caller.credential, Credential::Plaintext) {
            return self.handle_plaintext(&caller.origin, from, request).await;
        }

        let state = self.view.state();
        // Only a node is admitted with a node ID. It forwards joins whose name it has checked.
        let is_forwarded_join = from.node.is_some() && matches!(request, RpcRequest::Join { .. });
        if !is_forwarded_join && !permits(&state, principal.as_ref(), &request) {
            return Err(match principal {
                Some(principal) => denied(format!("{principal} may not send this request")),
                None => TlsError::new(Code::Unauthenticated, "this cluster requires an access token"),
            });
        }

        match (&principal, &mut request) {
            (Some(node @ Principal::Node(_)), _) if from.node.is_none() => {
                request = self.attribute(request, None, || node.clone()).await?;
            }
            (Some(Principal::Node(_)) | None, _) => {}
            (Some(principal), RpcRequest::Propose(proposal)) => {
                restrict(&state, principal, &caller.credential, proposal)?;
            }
            // This node cannot tell who owns a session that it has not applied yet.
            (_, RpcRequest::Renew(batch)) if batch.iter().any(|renewal| renewal.session.0 > state.revision().0) => {
                return Ok(RpcResponse::Renewed(None));
            }
            _ => {}
        }

        if from.node.is_none() {
            request = self.record_host(request, &caller.origin);
        }

        // A long poll must not keep an old state in memory.
        drop(state);
        match (request, &caller.credential) {
            (RpcRequest::Enrol(request), _) => Box::pin(self.enrol(caller, *request)).await,
            (RpcRequest::CheckIn { status, known }, Credential::Machine(certificate)) => {
                Box::pin(self.certificates.check_in(certificate, status, known)).await
            }
            (RpcRequest::AuthorityKey(id), Credential::Machine(certificate)) => {
                Box::pin(self.certificates.share_authority_key(&certificate.subject, id)).await
            }
            (
                request @ (RpcRequest::Set { .. }
                | RpcRequest::Lease { .. }
                | RpcRequest::AwaitGrant(_)
                | RpcRequest::Timers(_)
                | RpcRequest::Poll(_)
                | RpcRequest::View { .. }
                | RpcRequest::Questions { .. }),
                _,
            ) => {
                let response = tokio::select! {
                    biased;
                    response = Arc::clone(&self).handle(from, request.clone()) => response,
                    error = self.token_revoked(caller) => return Err(error),
                };
                // The caller may have been revoked during the long poll.
                let principal = self.identify(caller)?;
                if let Some(program @ Principal::Program(_)) = &principal
                    && let Some((set, version)) = disclosed_version(&request, &response)
                    && !self.view.state().grants(program, &Permission::Publish(set.clone()))
                {
                    self.check_watch(&set, version).await?;
                }
                Ok(response)
            }
            (request, _) => Ok(self.handle(from, request).await),
        }
    }

    /// Completes when a program's token is revoked.
    async fn token_revoked(&self, caller: &Caller) -> TlsError {
        if let Credential::Program(bearer) = &caller.credential {
            let verify = |state: &State| bearer.verify(state.access(), UnixMillis(wall_millis())).err();
            let revoked = self.view.subscribe([Topic::Tokens]).until(|state| verify(state).is_some()).await;
            if let Some(error) = revoked.and_then(|state| verify(&state)) {
                return error;
            }
        }
        std::future::pending().await
    }

    async fn handle_plaintext(
        self: Arc<Self>,
        origin: &Origin,
        from: &Hello,
        mut request: RpcRequest,
    ) -> Result<RpcResponse, TlsError> {
        if let Some(reason) = self.forbids(origin, from, Some(&request)) {
            return Err(denied(reason));
        }
        self.certificates.record_plaintext(origin, None);
        if from.node.is_some() {
            return Ok(self.handle(from, request).await);
        }

        if let Some(refusal) = self.refuse_without_token(&request) {
            return Ok(refusal);
        }

        let check_owner =
            |command: &Command| self.view.state().check_owner(&Principal::Anonymous(String::new()), command);
        // Agents and programs have no token on a plaintext connection, so their commands need none.
        let (mut opens_session, mut credential) = (false, Some(access::Credential::Absent));
        match &request {
            RpcRequest::Propose(Request {
                command:
                    Command::As { .. }
                    | Command::Authorized { .. }
                    | Command::FromHost { .. }
                    | Command::Tls(_)
                    | Command::Note(_),
                ..
            }) => return Err(denied("only a node may propose this command")),
            RpcRequest::Propose(Request { command, .. }) => {
                check_owner(command)?;
                opens_session = command.opens_session();
                credential.take_if(|_| command.is_of_programs());
            }
            RpcRequest::Renew(batch) => {
                batch.iter().try_for_each(|renewal| check_owner(&Command::EndSession { session: renewal.session }))?;
                batch.iter().for_each(|renewal| self.certificates.record_plaintext(origin, Some(renewal.session)));
            }
            _ => {}
        }

        request = self.attribute(request, credential, || origin.principal(&self.node.settings().name)).await?;
        request = self.record_host(request, origin);
        let reads_secrets =
            matches!(&request, RpcRequest::Poll(poll) if poll.get().is_ok_and(|poll| poll.rules().is_secret()));
        let watch = matches!(request, RpcRequest::Set { .. } | RpcRequest::Poll(_)) && !self.trusts(origin);
        let watch = watch.then(|| request.clone());
        let response = Arc::clone(&self).handle(from, request).await;
        if let Some((set, version)) = watch.and_then(|request| disclosed_version(&request, &response)) {
            self.check_watch(&set, version).await?;
        }
        // Checked last, because the first token may be created while the poll waits.
        if reads_secrets && self.view.state().access().is_on() {
            return Err(denied(
                "access control is enabled: reading keys needs TLS, with an access token or as a member",
            ));
        }

        if let (true, RpcResponse::Proposed(Outcome::Committed { revision, .. })) = (opens_session, &response) {
            self.certificates.record_plaintext(origin, Some(SessionId(revision.0)));
        }
        Ok(response)
    }

    /// Has a session that the request opens record where its client runs.
    fn record_host(&self, request: RpcRequest, origin: &Origin) -> RpcRequest {
        let RpcRequest::Propose(proposal) = request else { return request };
        let host = || origin.host(&self.node.settings().name);
        let command = proposal.command.with_host(self.view.state().feature_level(), host);
        RpcRequest::Propose(Request { command, ..proposal })
    }

    /// Records the principal of an administrative request.
    async fn attribute(
        &self,
        request: RpcRequest,
        credential: Option<access::Credential>,
        principal: impl FnOnce() -> Principal,
    ) -> Result<RpcRequest, TlsError> {
        Ok(match request {
            RpcRequest::Propose(proposal) => RpcRequest::Propose(Request {
                command: self.forwarder.authorized(proposal.command, credential, principal),
                ..proposal
            }),
            RpcRequest::Members(change) => {
                self.view.check_removal(&change)?;
                Box::pin(self.forwarder.audit_member_change(&change, principal(), credential)).await?;
                RpcRequest::Members(change)
            }
            other => other,
        })
    }

    /// Refuses to reveal the manifest of a version with private files, whose digests would give access to them.
    async fn check_watch(&self, set: &SetName, version: VersionOrder) -> Result<(), TlsError> {
        if !self.view.state().restricts_reads() {
            return Ok(());
        }
        let unknown =
            || TlsError::new(Code::Unavailable, format!("this node cannot read the manifest of config/{set}"));
        let content = self.content.publish_check().and_then(Weak::upgrade).ok_or_else(unknown)?;
        if content.has_private_files(version.manifest).await.ok_or_else(unknown)? {
            let reason = format!(
                "config/{set} has private files, so watching it needs publisher:{set}, operator or admin; or without \
                 TLS, root or the node's user"
            );
            return Err(denied(reason));
        }
        Ok(())
    }
}

/// Returns the config version whose content a response lets a program fetch.
fn disclosed_version(request: &RpcRequest, response: &RpcResponse) -> Option<(SetName, VersionOrder)> {
    match (request, response) {
        (RpcRequest::Set { set, .. }, RpcResponse::Set(view)) => Some((set.clone(), view.version?)),
        (RpcRequest::Poll(poll), RpcResponse::Polled(bytes)) => {
            let NamedPoll::EarlierVersion(poll) = &poll.get().ok()? else { return None };
            Some((poll.0.clone(), EarlierVersionPoll::decode(bytes.as_slice())??))
        }
        _ => None,
    }
}

/// Makes a proposal one of a member or a program.
fn restrict(
    state: &State,
    principal: &Principal,
    credential: &Credential,
    proposal: &mut Request,
) -> Result<(), TlsError> {
    state.authorize(principal, &proposal.command)?;
    // Otherwise a caller could read, or plant, the stored reply of another.
    if let Some(key) = &mut proposal.key {
        let scoped = blake3::hash(&codec::encode(&(principal, key.client)));
        key.client = u128::from_le_bytes(*scoped.as_bytes().first_chunk().expect("a hash has 32 bytes"));
    }
    let (command, principal) = (proposal.command.clone(), principal.clone());
    proposal.command = match credential {
        Credential::Program(bearer) => command.authorized(principal, bearer.credential()),
        Credential::Machine(certificate) => {
            command.authorized(principal, access::Credential::Key(certificate.subject.key))
        }
        _ => command.by(principal),
    };
    Ok(())
}
