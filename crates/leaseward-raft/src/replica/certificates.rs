//! The cluster's CA on a node: creating and rotating it, and issuing certificates.
//!
//! Invariants:
//! - A CA key is on a node's disk before the state names that CA. It never enters the log, and a backup only if the
//!   operator has it encrypted.
//! - A certificate is issued only for an enrolled key, with the name and role of its enrolment.
//! - An invalid join token writes nothing to the log.

mod plaintext;
pub(super) mod upkeep;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use leaseward_state::access::Credential;
use leaseward_state::audit::Principal;
use leaseward_state::config::Digest;
use leaseward_state::tls::{Authority, CertificateStatus, Enrol, MachineRole, Subject, TlsChange, Trust};
use leaseward_state::{Code, Command, MachineName, Reply, Revision, UnixMillis};

use crate::limits::ENROL_SKEW_MAX;
use crate::net::wire::{EnrolRequest, Issued, RpcResponse};
use crate::replica::Replica;
use crate::replica::certificates::plaintext::PlaintextUse;
use crate::replica::forward::Forwarder;
use crate::replica::local::LocalNode;
use crate::replica::view::NodeView;
use crate::runtime::BoxedFuture;
use crate::runtime::clock::wall_millis;
use crate::tls::tokens::{Secret, hash};
use crate::tls::{Certificate, Key, Signer, Tls, TlsError, is_due, locks_out_openssl};
use crate::types::{NodeId, VotingEligibility};

impl Replica {
    /// Returns this node's credentials, if it was started with a place for them.
    #[must_use]
    pub fn tls(&self) -> Option<&Tls> {
        self.parts.certificates.tls()
    }

    /// Has this node's certificate cover a further host name or IP address, until the node stops.
    pub fn certify_host(&self, host: String) {
        self.parts.certificates.add_hosts([host]);
    }

    /// Returns the cluster's name in the certificates that it issues. A restore does not change it.
    #[must_use]
    pub fn cluster_name(&self) -> String {
        format!("cluster-{:08x}", self.cluster() >> 96)
    }

    /// Makes `ca` the cluster's CA under the policy `trust`, and enrols this node. Only `replace` allows that in a
    /// cluster that has certificates. A call that was interrupted can be repeated.
    ///
    /// # Errors
    /// If the cluster refuses, `credential` is no longer valid at the commit, or the files cannot be written.
    pub fn init_ca(
        &self,
        ca: Signer,
        trust: Trust,
        replace: bool,
        principal: Principal,
        credential: Option<Credential>,
    ) -> BoxedFuture<'_, Result<(), TlsError>> {
        Box::pin(async move {
            let (certificates, tls) = (&self.parts.certificates, self.parts.certificates.require_tls()?);
            let state = self.read().await?.state;
            if !replace && tls.credentials().is_some() {
                return Err(TlsError::new(Code::WrongState, "TLS is already set up: see `leaseward cert ls`"));
            }

            let public = tls.with_files(|files| Ok(files.pending_key()?.public())).await?;
            let is_witness = certificates.node.settings().standing == VotingEligibility::Witness;
            let founder = Subject {
                key: Key::id_of(&public)?,
                name: MachineName::new(certificates.node.settings().name.clone())
                    .map_err(|bad| TlsError::new(Code::Invalid, bad))?,
                role: if is_witness { MachineRole::Witness } else { MachineRole::Voter },
            };

            if replace || state.enrolment(&founder.key).is_none() {
                let trust =
                    Box::new(Trust { cluster: self.cluster_name(), current: Some(ca.authority().clone()), ..trust });
                tls.with_files(move |files| files.save_signer(&ca)).await?;
                let init = Command::Tls(Box::new(TlsChange::Init { trust, founder: founder.clone(), replace }));
                certificates.commit_tls(certificates.forwarder.authorized(init, credential, || principal)).await?;
            }

            let trust = Arc::clone(&self.read().await?.state.tls().trust);
            let certificate = certificates.issue(&trust, &founder, &public, &certificates.hosts()).await?;
            tls.with_files(move |files| files.install(&trust, &certificate)).await
        })
    }

    /// Saves the key of the next CA on this node, and returns the CA for [`TlsChange::Rotate`].
    ///
    /// # Errors
    /// If this node lacks the current CA's key, or cannot write the new one. Without `force`, also if OpenSSL clients
    /// that have the current CA would refuse the new one.
    pub async fn prepare_ca(&self, next: Signer, force: bool) -> Result<Authority, TlsError> {
        let current = self.parts.certificates.signer(self.read().await?.state.authority()?).await?;
        let next = next.succeeding(&current)?;
        if !force && locks_out_openssl(current.authority(), next.authority()) {
            let why = "the rotation would lock out OpenSSL clients, such as curl and Python, that have the old CA file: \
                       the pathlen of the current CA or its root allows no new CA below it; append the new CA's \
                       certificate to each client's CA file, then pass it with --ca-cert, and add --force";
            return Err(TlsError::new(Code::WrongState, why));
        }
        self.parts
            .certificates
            .require_tls()?
            .with_files(move |files| files.save_signer(&next).map(|()| next.authority().clone()))
            .await
    }
}

/// This node's TLS credentials, and its share of the CA's work.
pub(crate) struct Certificates {
    tls: Option<Tls>,
    plaintext: Mutex<PlaintextUse>,
    /// The names of this node in addition to those in its settings.
    added_hosts: Mutex<BTreeSet<String>>,
    fetching_key: tokio::sync::Mutex<()>,
    forwarder: Arc<Forwarder>,
    view: Arc<NodeView>,
    node: Arc<LocalNode>,
}

impl Certificates {
    pub(super) fn new(node: Arc<LocalNode>, view: Arc<NodeView>, forwarder: Arc<Forwarder>, tls: Option<Tls>) -> Self {
        let (plaintext, added_hosts, fetching_key) = Default::default();
        Self { tls, plaintext, added_hosts, fetching_key, forwarder, view, node }
    }

    pub(super) fn add_hosts(&self, hosts: impl IntoIterator<Item = String>) {
        self.added_hosts.lock().expect("lock is not poisoned").extend(hosts);
    }

    pub(crate) fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    fn require_tls(&self) -> Result<&Tls, TlsError> {
        self.tls.as_ref().ok_or_else(|| TlsError::new(Code::Unsupported, "this node was started without TLS support"))
    }

    async fn change_tls(&self, change: TlsChange, principal: Option<Principal>) -> Result<(), TlsError> {
        self.commit_tls(principal.into_iter().fold(Command::Tls(Box::new(change)), Command::by)).await
    }

    async fn commit_tls(&self, command: Command) -> Result<(), TlsError> {
        match Box::pin(self.forwarder.propose(command.into(), true)).await?.reply {
            Reply::Refused(refusal) => Err(refusal.into()),
            _ => Ok(()),
        }
    }

    async fn signer(&self, authority: &Authority) -> Result<Signer, TlsError> {
        let authority = authority.clone();
        let signer = self.require_tls()?.with_files(move |files| files.signer(&authority)).await?;
        signer.ok_or_else(|| TlsError::new(Code::Unavailable, "this node does not have the CA key yet"))
    }

    async fn issue(
        &self,
        trust: &Trust,
        subject: &Subject,
        public_key: &[u8],
        hosts: &BTreeSet<String>,
    ) -> Result<String, TlsError> {
        let current = trust.current.as_ref().ok_or_else(|| TlsError::new(Code::WrongState, "the cluster has no CA"))?;
        self.signer(current).await?.issue(trust, subject, public_key, hosts, wall_millis())
    }

    /// Returns the names under which browsers and other HTTPS clients may reach this node.
    fn hosts(&self) -> BTreeSet<String> {
        let addresses = [&self.node.settings().advertise, &self.node.settings().api_address].into_iter();
        let advertised = addresses.filter_map(|address| Some(address.rsplit_once(':')?.0.trim_matches(['[', ']'])));
        let added = self.added_hosts.lock().expect("lock is not poisoned");
        let hosts = advertised.chain(added.iter().map(String::as_str)).chain([
            self.node.settings().name.as_str(),
            "localhost",
            "127.0.0.1",
            "::1",
        ]);
        let canonical = |host: &str| host.parse::<std::net::IpAddr>().map_or(host.to_owned(), |ip| ip.to_string());
        hosts.filter(|host| host.is_ascii()).map(canonical).collect()
    }

    pub(super) async fn enrol(&self, request: EnrolRequest) -> Result<RpcResponse, TlsError> {
        let now = UnixMillis(wall_millis());
        let skew = now.0.abs_diff(request.now.0) / 1_000;
        if skew > ENROL_SKEW_MAX.as_secs() {
            let (direction, node) = (if request.now > now { "ahead of" } else { "behind" }, &self.node.settings().name);
            let reason =
                format!("this machine's clock is {skew}s {direction} that of node {node}: synchronize the clocks");
            return Err(TlsError::new(Code::ClockSkew, reason));
        }

        let state = self.forwarder.read().await?.state;
        let granted = state.tls().join_tokens.get(&request.token).map(|token| token.role);
        let role = request.role.or(granted).unwrap_or(MachineRole::Member);
        // The name becomes part of a URI, and decoding does not validate it.
        let name = MachineName::new(request.name.as_str()).map_err(|bad| TlsError::new(Code::Invalid, bad))?;
        let subject = Subject { key: Key::id_of(&request.public_key)?, name, role };
        let enrol = Enrol { token: request.token, hash: hash(&request.secret.0), subject: subject.clone(), now };
        let token = state.check_enrol(&enrol)?;
        let is_used = token.used_by.is_some();
        if token.replace && !is_used && self.is_running(&subject.name).await {
            let reason =
                format!("{} is still running, and would lose its certificate: stop its agent first", subject.name);
            return Err(TlsError::new(Code::NodeNameTaken, reason));
        }

        // Fail before the token is used up if this node lacks the CA key.
        self.signer(state.authority()?).await?;

        let (mut trust, mut certificate) = (Arc::clone(&state.tls().trust), None);
        if !request.dry_run {
            if !is_used {
                let principal = Principal::JoinToken(enrol.token.clone());
                self.change_tls(TlsChange::Enrol(enrol), Some(principal)).await?;
            }
            // A rotation may have advanced. From here on it waits for this machine.
            trust = Arc::clone(&self.forwarder.read().await?.state.tls().trust);
            certificate = Some(self.issue(&trust, &subject, &request.public_key, &BTreeSet::new()).await?);
        }

        let nodes = self.view.membership().nodes.into_values().collect();
        Ok(RpcResponse::Issued(Box::new(Issued { role, trust: Some(trust), certificate, nodes })))
    }

    /// Returns whether an enrolled machine of this name takes part in the cluster.
    async fn is_running(&self, name: &MachineName) -> bool {
        let state = self.view.state();
        let Some(enrolment) = state.enrolments_of(name.as_str()).next() else { return false };
        for (id, node) in self.view.membership().nodes {
            if node.name == name.as_str() && self.view.is_healthy(id).await {
                return true;
            }
        }
        !enrolment.subject.role.is_node() && state.machine(name).is_some_and(|machine| machine.session.is_some())
    }

    pub(super) async fn check_in(
        &self,
        presented: &Certificate,
        status: CertificateStatus,
        known_revision: Revision,
    ) -> Result<RpcResponse, TlsError> {
        let state = self.view.state();
        let trust = &state.tls().trust;
        if trust.revision < known_revision
            || self.view.state_age().is_none_or(|age| age > self.node.settings().propose_within)
        {
            return Err(TlsError::new(Code::Unavailable, "this node is behind the cluster"));
        }

        // A node checks in only while its voter is down. It fetches no CA key meanwhile, so a rotation must still wait
        // for it. Its API keeps responding under the same names.
        let (mut reported, mut hosts) = (status, BTreeSet::new());
        if presented.subject.role.is_node() {
            reported.trusts = state.enrolment(&presented.subject.key).and_then(|enrolment| enrolment.status?.trusts);
            hosts.clone_from(&presented.hosts);
        }
        self.report(&presented.subject, reported).await?;

        let mut certificate = None;
        if self.must_renew(trust, &presented.subject, &status) {
            self.check_enrolled(&presented.subject).await?;
            certificate = Some(self.issue(trust, &presented.subject, &presented.public_key, &hosts).await?);
        }
        let trust = (trust.revision > known_revision).then(|| Arc::clone(trust));
        Ok(RpcResponse::Issued(Box::new(Issued {
            role: presented.subject.role,
            trust,
            certificate,
            nodes: Vec::new(),
        })))
    }

    fn must_renew(&self, trust: &Trust, subject: &Subject, status: &CertificateStatus) -> bool {
        let flagged_status = self
            .view
            .state()
            .enrolment(&subject.key)
            .filter(|enrolment| enrolment.renew)
            .and_then(|enrolment| enrolment.status);
        is_due(trust, status, wall_millis())
            || flagged_status.is_some_and(|flagged| flagged.fingerprint == status.fingerprint)
    }

    async fn report(&self, subject: &Subject, status: CertificateStatus) -> Result<(), TlsError> {
        if self
            .view
            .state()
            .enrolment(&subject.key)
            .is_some_and(|enrolment| enrolment.revoked || enrolment.status == Some(status))
        {
            return Ok(());
        }
        self.change_tls(TlsChange::Report(subject.clone(), status), None).await
    }

    async fn check_enrolled(&self, subject: &Subject) -> Result<(), TlsError> {
        let state = self.forwarder.read().await?.state;
        let enrolment =
            state.enrolment(&subject.key).filter(|enrolment| !enrolment.revoked && enrolment.subject == *subject);
        let refusal =
            || TlsError::new(Code::CertificateRevoked, format!("the key of {} is not enrolled", subject.name));
        enrolment.map(drop).ok_or_else(refusal)
    }

    pub(super) async fn share_authority_key(&self, node: &Subject, id: Digest) -> Result<RpcResponse, TlsError> {
        self.check_enrolled(node).await?;
        let state = self.view.state();
        let authority = state.tls().trust.authorities().find(|authority| authority.id == id);
        let authority = authority.ok_or_else(|| TlsError::new(Code::NotFound, "the cluster has no such CA"))?;
        Ok(RpcResponse::AuthorityKey(Secret(self.signer(authority).await?.key.to_pem())))
    }

    /// Revokes the key of a node that is about to be removed, unless its replacement has the same name.
    pub(super) async fn revoke_node(&self, id: NodeId) -> Result<(), TlsError> {
        let mut others = self.view.membership().nodes;
        let Some(node) = others.remove(&id) else { return Ok(()) };
        let enrolled = self.view.state().enrolments_of(&node.name).next().map(|enrolment| enrolment.subject.clone());
        match enrolled
            .filter(|enrolment| enrolment.role.is_node() && others.values().all(|other| other.name != node.name))
        {
            Some(subject) => self.change_tls(TlsChange::Revoke(subject.name), None).await,
            None => Ok(()),
        }
    }
}
