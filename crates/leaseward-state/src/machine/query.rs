//! Read-only queries about machines, their labels and their networks.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Machine;
use super::disk::DiskFault;
use super::drain::{DrainOutcome, DrainProgress};
use super::host::HostConflict;
use crate::config::spec::SetSpec;
use crate::label::LabelSources;
use crate::name::MachineName;
use crate::network::NetworkReport;
use crate::refusal::Refusal;
use crate::state::State;
use crate::token::Revision;

impl State {
    /// Returns the machines by ascending names.
    pub fn machines(&self) -> impl Iterator<Item = (&MachineName, &Machine)> {
        self.machines.all.iter().map(|(name, found)| (name, &**found))
    }

    /// Returns a machine.
    #[must_use]
    pub fn machine(&self, name: &MachineName) -> Option<&Machine> {
        self.machines.all.get(name).map(|found| &**found)
    }

    /// Checks that a machine can lose its place in the cluster without losing a server.
    ///
    /// # Errors
    /// [`Refusal::InUse`], which names the servers.
    pub fn check_vacant(&self, name: &str) -> Result<(), Refusal> {
        let assigned = self.servers().filter(|(_, it)| it.assignment().is_some_and(|at| at.machine.as_str() == name));
        let servers: Vec<_> = assigned.map(|(server, _)| format!("server/{server}")).collect();
        if servers.is_empty() {
            return Ok(());
        }
        let why = format!("it runs {}, which could be killed without a clean stop: drain it first", servers.join(", "));
        Err(Refusal::InUse { kind: "machine".into(), name: name.into(), why })
    }

    /// Returns the running and the failed drains.
    pub fn drains(&self) -> impl Iterator<Item = (&MachineName, &DrainProgress)> {
        self.machines.drains.iter().map(|(name, found)| (name, &**found))
    }

    /// Returns a machine's running or failed drain. A drain without a deadline has no such record.
    #[must_use]
    pub fn drain(&self, name: &MachineName) -> Option<&DrainProgress> {
        self.machines.drains.get(name).map(Arc::as_ref)
    }

    /// Returns the first outcome of a machine's drains after a revision, with the entry that recorded it.
    #[must_use]
    pub fn drain_outcome(&self, name: &MachineName, after: Revision) -> Option<(Revision, &DrainOutcome)> {
        let ((machine, ended), outcome) = self.machines.drain_outcomes.range((name.clone(), after)..).next()?;
        (machine == name).then_some((*ended, &**outcome))
    }

    /// Returns the sources of a machine's labels, or `None` for an unknown machine.
    #[must_use]
    pub fn label_sources(&self, name: &MachineName) -> Option<LabelSources> {
        Some(match self.machines.labels.get(name) {
            Some(sources) => LabelSources::clone(sources),
            None => LabelSources { declared: self.machine(name)?.profile.labels.clone(), overrides: BTreeMap::new() },
        })
    }

    /// Returns a machine's effective labels, if they differ from its own and a set needs them to render files.
    pub(crate) fn labels_for_member(&self, name: &MachineName, spec: &SetSpec) -> Option<BTreeMap<String, String>> {
        self.machines.labels.get(name).filter(|_| spec.overlays || spec.templates).map(|sources| sources.effective())
    }

    /// Returns a set's policy as it is sent to a member. A reload of a per-machine server names the member's own instance.
    #[must_use]
    pub fn spec_for_member(&self, name: &MachineName, spec: &Arc<SetSpec>) -> Arc<SetSpec> {
        let mut spec = Arc::clone(spec);
        let server = spec.reload.as_ref().and_then(|reload| reload.server.as_ref());
        if let Some(local) = server.and_then(|server| self.instance_on(server, name)).cloned()
            && let Some(reload) = &mut Arc::make_mut(&mut spec).reload
        {
            reload.server = Some(local);
        }
        spec
    }

    /// Returns the latest report of each connected machine that has made one.
    pub fn network_reports(&self) -> impl Iterator<Item = (&MachineName, &NetworkReport)> {
        self.machines.networks.iter().map(|(machine, (_, report))| (machine, &**report))
    }

    /// Describes the faults of a machine's disks, if it has reported any.
    #[must_use]
    pub fn disk_fault(&self, machine: &MachineName) -> Option<String> {
        let faults = self.machines.disks.get(machine)?.faults.iter().map(|(path, fault)| match fault {
            DiskFault::Full => format!("the disk of {path} is full"),
            DiskFault::ReadOnly => format!("the disk of {path} is read-only"),
            DiskFault::Inaccessible => format!("{path} is missing or inaccessible"),
        });
        faults.reduce(|all, next| format!("{all}, and {next}"))
    }
}

/// Returns the first entry of the newest claim to a machine's name that no renewal has followed yet.
#[must_use]
pub fn unconfirmed_claim(state: &State, machine: &MachineName) -> Option<Revision> {
    let claims = state.machines.hosts.get(machine)?.claims.iter();
    claims.filter(|claim| !claim.ran_beside).map(|claim| claim.first).max()
}

/// Returns the conflicts over machines' names, however old.
pub fn host_conflicts(state: &State) -> impl Iterator<Item = (&MachineName, HostConflict)> {
    state.machines.hosts.iter().flat_map(|(name, record)| {
        let claimed = record.claims.iter().rfind(|claim| record.is_other_host(claim));
        let claimed = claimed.map(|claim| match claim.ran_beside {
            true => HostConflict::Claimed(claim.latest.0, claim.latest.1),
            false => HostConflict::Waiting(claim.latest.0, claim.latest.1),
        });
        let taken_over = record.taken_over.map(|(at, revision)| HostConflict::TakenOver(at, revision));
        claimed.into_iter().chain(taken_over).map(move |conflict| (name, conflict))
    })
}
