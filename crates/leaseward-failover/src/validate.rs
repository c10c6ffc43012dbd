//! Checks, before a spec that names machines is committed, whether the cluster could ever run it. Pure, and not used
//! by the planner.
//!
//! Invariant: only problems that waiting cannot fix are refused. Nothing is refused while the cluster has no
//! machines, so an operator can define servers first.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use leaseward_state::machine::MachineProfile;
use leaseward_state::server::{Server, ServerSpec};
use leaseward_state::timer::TimerSpec;
use leaseward_state::{Command, MachineName, ServerName, SetName, State};

use crate::placement::{Unfit, able, candidates, members};
use crate::predict::state_after;

/// Why the cluster cannot run a server spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnsatisfiableSpec {
    /// No machine that the cluster knows could ever run it.
    Nowhere(BTreeMap<MachineName, Unfit>),
    /// With this spec, the other machines could no longer absorb the loss of one.
    NoSpare {
        /// The machine whose loss is the worst.
        lost: MachineName,
        /// The total weight of the servers that can run nowhere else.
        needed: u64,
        /// The capacity of the remaining machines.
        left: u64,
    },
}

impl fmt::Display for UnsatisfiableSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nowhere(machines) => {
                let reasons: Vec<_> = machines.iter().map(|(machine, reason)| format!("{machine}: {reason}")).collect();
                write!(f, "no machine meets the server's requirements: {}", reasons.join("; "))
            }
            Self::NoSpare { lost, needed, left } => write!(
                f,
                "`weight`: if {lost} were lost, the servers restricted to these machines would need a capacity of \
                 {needed}, but only {left} would remain"
            ),
        }
    }
}

/// Returns why the cluster could not run this, if it could not.
#[must_use]
pub fn misfit(state: &State, name: &ServerName, spec: &ServerSpec) -> Option<UnsatisfiableSpec> {
    let unfit: BTreeMap<_, _> = referenced_machines(state, spec)
        .filter_map(|machine| {
            let reason = match state.machine(&machine) {
                None => Unfit::Unknown,
                Some(record) => able(spec, &record.profile).err()?,
            };
            Some((machine, reason))
        })
        .collect();

    let fit = pool(state, spec);
    if fit.is_empty() && !unfit.is_empty() && state.machines().next().is_some() {
        return Some(UnsatisfiableSpec::Nowhere(unfit));
    }
    if let Some(unfit) = group_misfit(state, name, spec, &fit) {
        return Some(UnsatisfiableSpec::Nowhere(unfit));
    }

    let others = |server: &ServerName| *server != *name;
    let before = state.server(name).map(|server| &server.spec);
    let had_shortage =
        before.is_some_and(|before| shortage_without_largest(state, &fit, others, Some(before)).is_some());
    // Refuse the spec only if it causes the shortage, and not if spare capacity was already lacking.
    if had_shortage || shortage_without_largest(state, &fit, others, None).is_some() {
        return None;
    }
    shortage_without_largest(state, &fit, others, Some(spec))
}

/// Returns why no machine could run a timer's command, if none could. `missing_set` names a config set that keeps the
/// timer from a machine that is otherwise fit.
#[must_use]
pub fn timer_misfit(
    state: &State,
    timer: &TimerSpec,
    missing_set: impl Fn(&MachineName) -> Option<SetName>,
) -> Option<String> {
    // The candidates of a timer without a command are programs, which the cluster does not know in advance.
    if timer.command.is_empty() {
        return None;
    }
    let needs =
        ServerSpec { labels: timer.labels.clone(), requires_fence: timer.requires_fence, ..ServerSpec::new([""; 0]) };
    reasons_of_all(state, &timer.candidates, |machine, profile| match able(&needs, profile) {
        Ok(()) => missing_set(machine).map(|set| format!("config/{set} is missing")),
        Err(Unfit::Manager) => Some("managed by a control script, which runs no timers".to_owned()),
        Err(reason) => Some(reason.to_string()),
    })
}

/// Returns why the `candidates` of a new cluster policy would leave servers without a machine, if they would.
#[must_use]
pub fn policy_misfit(state: &State, candidates: &[MachineName]) -> Option<String> {
    reasons_of_all(state, candidates, |_, _| None).filter(|_| state.policy().candidates != candidates)
}

/// Returns the obstacle of each candidate, if each has one. Without `candidates`, every machine is one.
fn reasons_of_all(
    state: &State,
    candidates: &[MachineName],
    obstacle: impl Fn(&MachineName, &MachineProfile) -> Option<String>,
) -> Option<String> {
    let mut all = state.machines().map(|(name, _)| name).peekable();
    all.peek()?;
    let reasons = candidates.iter().chain(all.take_while(|_| candidates.is_empty())).map(|machine| {
        let reason = match state.machine(machine) {
            Some(record) => obstacle(machine, &record.profile)?,
            None => Unfit::Unknown.to_string(),
        };
        Some(format!("{machine}: {reason}"))
    });
    Some(reasons.collect::<Option<Vec<_>>>()?.join("; "))
}

/// Returns why no machine of `pool` could ever run the server's whole group, if none could.
fn group_misfit(
    state: &State,
    name: &ServerName,
    spec: &ServerSpec,
    pool: &BTreeSet<MachineName>,
) -> Option<BTreeMap<MachineName, Unfit>> {
    if pool.is_empty() || (spec.with.is_none() && state.group(name).is_empty()) {
        return None;
    }

    // The spec may change who is in the group, so the group is read from a state that has it.
    let state = &state_after(state, Command::replace_server(state, name.clone(), spec.clone(), None))?;
    let members = members(state, name, state.server(name)?);
    let weight = members.iter().map(|(_, server)| server.spec.weight).fold(0, u32::saturating_add);

    // One machine without an obstacle makes the whole result `None`.
    let obstacle = |machine: &MachineName| {
        let profile = &state.machine(machine)?.profile;
        let member_obstacle = members.iter().find_map(|(_, server)| match candidates(state, server) {
            Some(listed) if !listed.contains(machine) => Some(Unfit::NotCandidate),
            _ => able(&server.spec, profile).err(),
        });
        member_obstacle.or(profile.capacity.filter(|free| *free < weight).map(|free| Unfit::Full { free, weight }))
    };
    pool.iter().map(|machine| Some((machine.clone(), obstacle(machine)?))).collect()
}

/// Returns the machines that the spec refers to.
fn referenced_machines(state: &State, spec: &ServerSpec) -> impl Iterator<Item = MachineName> {
    let listed = [&spec.candidates, &state.policy().candidates].into_iter().find(|list| !list.is_empty());
    let machines: Vec<MachineName> = match listed {
        Some(listed) => listed.clone(),
        None => state.machines().map(|(name, _)| name.clone()).collect(),
    };
    machines.into_iter()
}

/// Returns the machines that could run it, connected or not.
fn pool(state: &State, spec: &ServerSpec) -> BTreeSet<MachineName> {
    let fits = |machine: &MachineName| state.machine(machine).is_some_and(|record| able(spec, &record.profile).is_ok());
    referenced_machines(state, spec).filter(fits).collect()
}

/// Returns the shortage if the largest machine of a pool were lost, counting the servers that can run nowhere else. A
/// pool is not checked if it has only one machine, or one with unlimited capacity.
fn shortage_without_largest(
    state: &State,
    pool: &BTreeSet<MachineName>,
    is_counted: impl Fn(&ServerName) -> bool,
    extra_spec: Option<&ServerSpec>,
) -> Option<UnsatisfiableSpec> {
    let capacity = |machine: &MachineName| state.machine(machine).and_then(|record| record.profile.capacity);
    let capacities: Option<Vec<(u64, &MachineName)>> =
        pool.iter().map(|machine| Some((u64::from(capacity(machine)?), machine))).collect();
    let capacities = capacities.filter(|all| all.len() > 1)?;
    let (largest, lost) = capacities.iter().max()?;
    let left = capacities.iter().map(|(capacity, _)| capacity).sum::<u64>() - largest;
    let added = extra_spec.filter(|spec| spec.migrates).map_or(0, |spec| u64::from(spec.weight));

    // Usually every server fits, and no server's pool has to be worked out.
    if state.servers().map(|(_, server)| u64::from(server.spec.weight)).sum::<u64>() + added <= left {
        return None;
    }

    let bound_here = |server: &Server| {
        let theirs = self::pool(state, &server.spec);
        server.spec.migrates && !theirs.is_empty() && theirs.is_subset(pool)
    };
    let others = state.servers().filter(|(name, server)| is_counted(name) && bound_here(server));
    let weights = others.map(|(_, server)| u64::from(server.spec.weight)).sum::<u64>();
    let needed = weights + added;
    (needed > left).then(|| UnsatisfiableSpec::NoSpare { lost: (*lost).clone(), needed, left })
}
