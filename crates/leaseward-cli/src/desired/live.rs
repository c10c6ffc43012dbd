//! Reads the specs that a cluster has.
//!
//! Invariant: only [`Live::fetch_visible`] returns placeholders for hidden values.

use std::collections::BTreeMap;

use leaseward_http::desired::{Kind, Spec};
use leaseward_http::model::{
    ConfigSetList, LeasePolicy, Policy, PolicyFile, ReceiverList, ServerList, ServiceList, TimerList, Wanted,
};
use leaseward_state::Code;

use crate::output::diagnostic::Diagnostic;
use crate::session::Session;

/// Every object that has a spec of its own. An instance of a per-machine server has none.
#[derive(Debug, Default)]
pub(crate) struct Live {
    pub(crate) objects: BTreeMap<(Kind, String), LiveObject>,
    /// The receivers that are missing from `objects`, because only an admin may read them.
    pub(crate) hidden_receivers: Vec<String>,
}

/// An object in the cluster.
#[derive(Debug, Clone)]
pub(crate) struct LiveObject {
    pub(crate) spec: Spec,
    /// The version of the spec. It is 0 for a policy that was never set.
    pub(crate) version: u64,
    /// Whether it is a stopped server or a paused timer.
    pub(crate) is_off: bool,
    /// Whether it is a service that is deleted once it is inactive, or a server that a prune has stopped.
    pub(crate) is_removing: bool,
}

impl LiveObject {
    pub(crate) fn new(spec: Spec, version: u64) -> Self {
        Self { spec, version, is_off: false, is_removing: false }
    }

    /// Returns whether a folder that lacks the object differs from the cluster.
    pub(crate) fn is_prunable(&self) -> bool {
        match &self.spec {
            Spec::Policy(_) => false,
            // A program may have defined it.
            Spec::Timer(timer) => !timer.command.is_empty(),
            _ => !self.is_removing,
        }
    }
}

impl Live {
    /// Reads one kind after another, so the result is not a snapshot of one revision.
    pub(crate) async fn fetch(session: &Session) -> Result<Self, Diagnostic> {
        check_unrestricted(session).await?;
        Self::fetch_visible(session).await
    }

    /// As [`Self::fetch`], also for a caller from whom secrets are hidden.
    pub(super) async fn fetch_visible(session: &Session) -> Result<Self, Diagnostic> {
        let (api, mut live) = (&session.api, Self::default());
        live.add(String::new(), policy(session).await?);
        for set in api.list::<ConfigSetList>("/v1/configs").await?.items {
            live.add(set.name, LiveObject::new(Spec::Set(set.policy), set.policy_version));
        }

        let servers: ServerList = api.list("/v1/servers").await?;
        for server in servers.items.into_iter().chain(servers.per_machine).filter(|server| server.instance_of.is_none())
        {
            let object = LiveObject::new(Spec::Server(server.spec), server.version);
            live.add(
                server.name,
                LiveObject { is_off: server.wanted == Wanted::Stopped, is_removing: server.removing, ..object },
            );
        }

        for service in api.list::<ServiceList>("/v1/services").await?.items {
            let object = LiveObject::new(Spec::Service(service.spec), service.version);
            live.add(service.name, LiveObject { is_removing: service.removing, ..object });
        }

        for timer in api.list::<TimerList>("/v1/timers").await?.items {
            let object = LiveObject::new(Spec::Timer(timer.spec), timer.version);
            live.add(timer.name, LiveObject { is_off: timer.paused, ..object });
        }

        for receiver in api.list::<ReceiverList>("/v1/receivers").await?.items {
            match receiver.spec {
                Some(spec) => live.add(receiver.name, LiveObject::new(Spec::Receiver(spec), receiver.version)),
                None => live.hidden_receivers.push(receiver.name),
            }
        }
        Ok(live)
    }

    fn add(&mut self, name: String, object: LiveObject) {
        self.objects.insert((object.spec.kind(), name), object);
    }
}

pub(super) async fn policy(session: &Session) -> Result<LiveObject, Diagnostic> {
    let policy: Policy = session.api.get("/v1/policy").await?;
    let leases: LeasePolicy = session.api.get("/v1/policy/leases").await?;
    let keys = session.api.get("/v1/policy/keys").await?;
    let file = PolicyFile::new(&policy, Some(leases.max_ttl)).with_keys(&keys);
    Ok(LiveObject::new(Spec::Policy(file), policy.version))
}

/// Refuses a caller from whom the cluster hides the values of variables.
pub(super) async fn check_unrestricted(session: &Session) -> Result<(), Diagnostic> {
    if !crate::spec_secrets::are_hidden(session).await? {
        return Ok(());
    }
    Err(Diagnostic::new(Code::PermissionDenied, "cannot read complete specs: the cluster hides `env` from this token")
        .hint("use a token with the role operator or admin"))
}
