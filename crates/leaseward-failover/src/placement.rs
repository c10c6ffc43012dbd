//! Ranks the machines that can run a server, and explains why the others cannot.
//!
//! Invariant: the result is a pure function of the state and of the current plan's earlier assignments, so it is
//! the same on every node.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use leaseward_state::config::{MemberSync, SyncState};
use leaseward_state::machine::{Cordon, MachineProfile};
use leaseward_state::server::{
    Cause, Failure, FenceLevel, HookStep, ManagerKind, Placement, Readiness, ResourceLimits, Server, ServerSpec, Wanted,
};
use leaseward_state::{MachineName, ServerName, SetName, State, UnixMillis};

/// Why a machine cannot run a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unfit {
    /// The cluster does not know it.
    Unknown,
    /// Its agent has no session.
    NotConnected,
    /// Its agent was not heard for two renewals.
    Suspected,
    /// An operator, or the master, keeps new servers away from it.
    Cordoned(String),
    /// It cannot stop the server surely enough.
    Fence {
        /// What it has.
        has: FenceLevel,
        /// What the server requires.
        required: FenceLevel,
    },
    /// It lacks a label.
    Label {
        /// The label.
        key: String,
        /// What the server requires.
        required: String,
        /// What it has.
        has: Option<String>,
    },
    /// A server is there that must not be on the same machine.
    Apart(ServerName),
    /// The server weighs more than what is free.
    Full {
        /// What is free.
        free: u32,
        /// What the server takes.
        weight: u32,
    },
    /// It starts as many servers as it may at the same time.
    Busy(u32),
    /// The server failed there as often as it may, or once while it could be tried elsewhere.
    FailedThere(u32),
    /// It is run by a control script through ssh, and the server is not content with that.
    Manager,
    /// It is run by a control script, which brings up nothing around a server.
    Surrounded,
    /// It has no version of a config set that the server needs, and is not to get one, or has refused it.
    Set(SetName),
    /// The server is not allowed there.
    NotCandidate,
    /// The server does not leave its machine by itself.
    Pinned(MachineName),
}

impl Unfit {
    /// Returns whether it passes by itself within seconds.
    #[must_use]
    pub fn is_passing(&self) -> bool {
        matches!(self, Self::Busy(_) | Self::Suspected)
    }
}

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => f.write_str("unknown machine"),
            Self::NotConnected => f.write_str("its agent is not connected"),
            Self::Suspected => f.write_str("its agent missed two renewals"),
            Self::Cordoned(why) => write!(f, "cordoned: {why}"),
            Self::Fence { has, required } => write!(f, "its fence level is {has}; {required} is required"),
            Self::Label { key, required, has: None } => write!(f, "label {key}={required} is required, but missing"),
            Self::Label { key, required, has: Some(has) } => {
                write!(f, "label {key}={required} is required, but the machine has {key}={has}")
            }
            Self::Apart(other) => write!(f, "runs {other}, which must not share a machine with this server"),
            Self::Full { free, weight } => write!(f, "not enough capacity: {weight} needed, {free} free"),
            Self::Busy(slots) => write!(f, "all start slots are in use (limit {slots})"),
            Self::FailedThere(1) => f.write_str("the server failed there"),
            Self::FailedThere(times) => write!(f, "the server failed there {times} times"),
            Self::Manager => {
                f.write_str("managed by a control script over SSH, but the server does not set manager = \"ssh\"")
            }
            Self::Surrounded => f.write_str(
                "its control script cannot provide the addresses, mounts, hooks, limits or process options in the spec",
            ),
            Self::Set(set) => write!(f, "config/{set} is missing, and no version is pending"),
            Self::NotCandidate => f.write_str("not one of the server's candidates"),
            Self::Pinned(machine) => write!(f, "the server is waiting for {machine}: automatic migration is disabled"),
        }
    }
}

/// The machines in the order in which they would be taken, and why the others are not.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Choice {
    /// Best first.
    pub fit: Vec<MachineName>,
    /// The others, ascending.
    pub unfit: BTreeMap<MachineName, Unfit>,
}

/// What the machines carry, or are about to: by the state, and by what the same plan has given them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Load {
    machines: BTreeMap<MachineName, MachineLoad>,
    starting: BTreeSet<ServerName>,
    /// Those of them that wait for a config set. They hold up only their like, who would start together with them when it comes.
    awaiting: BTreeSet<ServerName>,
    /// How long until the first of those that start is late.
    next_late: Option<Duration>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct MachineLoad {
    servers: BTreeSet<ServerName>,
    weight: u32,
    starting: BTreeSet<ServerName>,
    /// Those that were sent here and still stop elsewhere, or wait to be started.
    coming: BTreeSet<ServerName>,
}

impl Load {
    /// Returns what the machines carry by the state, at the time that it knows of. Who is on its way somewhere has its place there, too.
    #[must_use]
    pub fn of(state: &State) -> Self {
        Self::at(state, state.now())
    }

    /// Returns what the machines carry by the state at this time. Who is not up within its own start timeout holds up nobody else any
    /// more: it may wait for one of those.
    #[must_use]
    pub fn at(state: &State, now: UnixMillis) -> Self {
        let mut load = Self::default();
        for (name, server) in state.servers() {
            let next = match &server.placement {
                Placement::Assigned(at) => {
                    let left = at.at.0.saturating_add(server.spec.start_timeout_ms).saturating_sub(now.0);
                    let is_starting = !at.ready && left > 0;
                    if is_starting {
                        let left = Duration::from_millis(left);
                        load.next_late = Some(load.next_late.map_or(left, |next| next.min(left)));
                    }
                    match is_starting {
                        true => load.give(state, &at.machine, name, server),
                        false => load.add(&at.machine, name, server.spec.weight, false),
                    }
                    at.moving.as_ref().filter(|moving| moving.machine != at.machine)
                }
                Placement::Unplaced { next } => next.as_ref(),
                Placement::Expired(_) | Placement::Failed { .. } => None,
            };
            // They have their place; whoever waited for their starts, and they for his, would wait for ever.
            if let Some(next) = next.filter(|_| server.wanted == Wanted::Running) {
                load.add(&next.machine, name, server.spec.weight, false);
                load.machines.entry(next.machine.clone()).or_default().coming.insert(name.clone());
            }
        }
        load
    }

    /// Adds a server that is given to a machine, or sent there.
    pub fn give(&mut self, state: &State, machine: &MachineName, name: &ServerName, server: &Server) {
        self.add(machine, name, server.spec.weight, true);
        if awaits_set(state, &server.spec, machine) {
            self.awaiting.insert(name.clone());
        }
    }

    /// Returns after how long the next of those that start does not count as one any more.
    pub(crate) fn until_next_is_late(&self) -> Option<Duration> {
        self.next_late
    }

    /// Returns how many servers besides this one are on their way up, and in its way. `awaits`: it would wait for a config set.
    pub(crate) fn starting_besides(&self, name: &ServerName, awaits: bool) -> u32 {
        self.in_the_way(&self.starting, name, awaits)
    }

    fn in_the_way(&self, starting: &BTreeSet<ServerName>, name: &ServerName, awaits: bool) -> u32 {
        let others = starting.iter().filter(|other| *other != name && (awaits || !self.awaiting.contains(*other)));
        u32::try_from(others.count()).unwrap_or(u32::MAX)
    }

    fn add(&mut self, machine: &MachineName, name: &ServerName, weight: u32, is_starting: bool) {
        let carried = self.machines.entry(machine.clone()).or_default();
        if carried.servers.insert(name.clone()) {
            carried.weight = carried.weight.saturating_add(weight);
        }
        if is_starting {
            carried.starting.insert(name.clone());
            self.starting.insert(name.clone());
        }
    }

    /// Returns what a machine carries besides this server.
    fn besides(&self, machine: &MachineName, name: &ServerName, server: &Server) -> MachineLoad {
        let mut carried = self.machines.get(machine).cloned().unwrap_or_default();
        if carried.servers.remove(name) {
            carried.weight = carried.weight.saturating_sub(server.spec.weight);
        }
        carried.coming.remove(name);
        carried
    }
}

/// Returns where a server could go now.
#[must_use]
pub fn choose(state: &State, load: &Load, name: &ServerName, server: &Server) -> Choice {
    let is_there = |machine: &MachineName| server.assignment().is_some_and(|at| at.machine == *machine);
    let in_vain = |machine: &MachineName| {
        lacked_sets(state, &server.spec, machine).find(|set| !is_there(machine) && !comes(state, set, machine))
    };
    let choice = choose_by(state, load, name, server, &in_vain);
    let is_nowhere = choice.fit.is_empty() && !choice.unfit.values().any(Unfit::is_passing);
    if is_nowhere && server.assignment().is_none() && choice.unfit.values().any(|why| matches!(why, Unfit::Set(_))) {
        // An agent may have a copy that the cluster has forgotten. Nothing that runs is stopped for that hope.
        return choose_by(state, load, name, server, &|_| None);
    }
    choice
}

/// `in_vain` names a config set that the server would wait for in vain on a machine.
fn choose_by(
    state: &State,
    load: &Load,
    name: &ServerName,
    server: &Server,
    in_vain: &dyn Fn(&MachineName) -> Option<SetName>,
) -> Choice {
    let mut choice = Choice::default();
    // Someone said where to, or the machine is back: it has everything the server needs at hand.
    let sent = match &server.placement {
        Placement::Unplaced { next: Some(next) } => Some(&next.machine),
        _ => None,
    };
    let first = match &server.placement {
        Placement::Expired(expired) => Some(&expired.machine),
        _ => sent,
    };
    let listed = candidates(state, server);
    let names: Vec<MachineName> =
        listed.map_or_else(|| state.machines().map(|(name, _)| name.clone()).collect(), <[MachineName]>::to_vec);
    // It was there already, and is to stay.
    let stays = match &server.placement {
        Placement::Unplaced { next: Some(next) } if matches!(next.cause, Cause::Restarted | Cause::RolledBack) => sent,
        _ => None,
    };
    let pinned = sent.or(server.last_machine.as_ref()).filter(|_| !server.spec.migrates);
    for machine in names {
        let fit = match pinned.filter(|pinned| **pinned != machine) {
            Some(pinned) => Err(Unfit::Pinned(pinned.clone())),
            None if stays == Some(&machine) => fitness(state, load, name, server, &machine, |cordon| !cordon.drains),
            None => fitness(state, load, name, server, &machine, |_| false),
        };
        let fit = match (fit, in_vain(&machine)) {
            (Ok(()) | Err(Unfit::Busy(_) | Unfit::FailedThere(_) | Unfit::Suspected), Some(set)) => {
                Err(Unfit::Set(set))
            }
            (fit, _) => fit,
        };
        match fit {
            Ok(()) => choice.fit.push(machine),
            Err(why) => {
                choice.unfit.insert(machine, why);
            }
        }
    }
    match listed {
        Some(listed) => {
            for (machine, _) in state.machines().filter(|(machine, _)| !listed.contains(machine)) {
                choice.unfit.insert(machine.clone(), Unfit::NotCandidate);
            }
        }
        // The lightest first; the sort is stable and names ascend, so that every member chooses alike.
        None => choice.fit.sort_by_key(|machine| load.besides(machine, name, server).weight),
    }
    if choice.fit.is_empty() && !choice.unfit.values().any(Unfit::is_passing) {
        // Better where it failed than nowhere: its budget in the whole cluster still holds.
        let failed = choice.unfit.iter().filter(|(_, why)| matches!(why, Unfit::FailedThere(_)));
        choice.fit = failed.map(|(machine, _)| machine.clone()).collect();
    }
    if choice.fit.is_empty() && !choice.unfit.values().any(Unfit::is_passing) {
        // And better where it may be lost once more.
        let may = |machine: &&MachineName| {
            let is_better_than_none = |cordon: &Cordon| cordon.quarantine || stays == Some(*machine);
            fitness(state, load, name, server, machine, is_better_than_none).is_ok() && in_vain(machine).is_none()
        };
        let cordoned = choice.unfit.iter().filter(|(_, why)| matches!(why, Unfit::Cordoned(_)));
        choice.fit = cordoned.map(|(machine, _)| machine).filter(may).cloned().collect();
    }
    let window = state.now().0.saturating_sub(server.spec.restart.per_ms);
    let is_recent = |failure: &&Failure| failure.at.0 >= window && !failure.machine_lost;
    let failed = server.failures.last().filter(is_recent).is_some_and(|last| Some(last.token) == server.last_token);
    if sent.is_none() && failed {
        // What is wrong there may be right elsewhere.
        let times = |machine: &MachineName| {
            server.failures.iter().filter(is_recent).filter(|failure| failure.machine == *machine).count()
        };
        choice.fit.sort_by_key(times);
        let is_untried = |(machine, why): (&MachineName, &Unfit)| matches!(why, Unfit::Busy(_)) && times(machine) == 0;
        let is_down = matches!(server.placement, Placement::Unplaced { .. });
        if is_down && choice.fit.first().is_some_and(|best| times(best) > 0) && choice.unfit.iter().any(is_untried) {
            // It waits for one that is busy rather than use up its budget where it fails.
            let failed = |machine: MachineName| (Unfit::FailedThere(times(&machine) as u32), machine);
            choice.unfit.extend(choice.fit.drain(..).map(failed).map(|(why, machine)| (machine, why)));
        }
    }
    if let Some(heir) = server.heir()
        && let Some(place) = choice.fit.iter().position(|machine| *machine == heir.machine)
    {
        match heir.readiness {
            Readiness::Ready => choice.fit[..=place].rotate_right(1),
            Readiness::Preparing => {}
            // Something is missing there; where nothing else is left, it may have come since.
            Readiness::Lacking(_) => choice.fit[place..].rotate_left(1),
        }
    }
    if let Some(place) = first.and_then(|first| choice.fit.iter().position(|machine| machine == first)) {
        choice.fit[..=place].rotate_right(1);
    }
    choice
}

/// Returns whether a server could not start on a machine at once, for want of a config set.
pub(crate) fn awaits_set(state: &State, spec: &ServerSpec, machine: &MachineName) -> bool {
    lacked_sets(state, spec, machine).next().is_some()
}

/// Returns the config sets that a server would wait for on a machine: no version of them is there, and no operator answers for what is. What
/// a set left there that is for others now does not count, as its agent sees it.
fn lacked_sets<'a>(
    state: &'a State,
    spec: &'a ServerSpec,
    machine: &'a MachineName,
) -> impl Iterator<Item = SetName> + 'a {
    let sets = spec.needs_sets.iter().filter_map(|set| SetName::new(set.clone()).ok());
    sets.filter(|set| {
        let of_both = state.set(set).zip(state.machine(machine));
        let has_none =
            |sync: &MemberSync| sync.applied == 0 && sync.state != SyncState::Disabled || sync.state.is_gone();
        of_both.is_some_and(|(set, machine)| !set.spec.is_for(&machine.profile.labels))
            || state.sync(set, machine).is_none_or(has_none)
    })
}

/// Returns whether a machine is to get a config set, and has neither refused it nor lost its directory.
fn comes(state: &State, set: &SetName, machine: &MachineName) -> bool {
    let is_stuck = |sync: &MemberSync| matches!(sync.state, SyncState::Rejected { .. }) || sync.state.is_gone();
    !state.sync(set, machine).is_some_and(is_stuck) && state.wanted_sets(machine).any(|(wanted, _)| wanted == set)
}

/// Returns the machines that may run a server, best first; `None` if all may.
#[must_use]
pub fn candidates<'a>(state: &'a State, server: &'a Server) -> Option<&'a [MachineName]> {
    let lists = [&server.spec.candidates, &state.policy().candidates];
    lists.into_iter().find(|list| !list.is_empty()).map(Vec::as_slice)
}

/// Returns why a machine could never run a server, whatever else runs there, if it could not.
///
/// # Errors
/// What it lacks.
pub fn able(spec: &ServerSpec, profile: &MachineProfile) -> Result<(), Unfit> {
    if profile.may_have_control_script() {
        if spec.manager != ManagerKind::Ssh {
            return Err(Unfit::Manager);
        }
        let hooks = spec.hooks.keys().any(|step| *step != HookStep::Fence);
        let limited = spec.limits != ResourceLimits::default();
        if hooks || limited || spec.options().need_agent() || !spec.addresses.is_empty() || !spec.mounts.is_empty() {
            return Err(Unfit::Surrounded);
        }
    }
    // A fence hook is what F5 adds to F4, and it is the server's.
    let has = match profile.fence {
        FenceLevel::F4 if spec.hooks.contains_key(&HookStep::Fence) => FenceLevel::F5,
        level => level,
    };
    let required = spec.requires_fence;
    if has < required {
        return Err(Unfit::Fence { has, required });
    }
    for (key, required) in &spec.labels {
        let has = profile.labels.get(key);
        if has != Some(required) {
            return Err(Unfit::Label { key: key.clone(), required: required.clone(), has: has.cloned() });
        }
    }
    if let Some(free) = profile.capacity.filter(|capacity| *capacity < spec.weight) {
        return Err(Unfit::Full { free, weight: spec.weight });
    }
    Ok(())
}

fn fitness(
    state: &State,
    load: &Load,
    server_name: &ServerName,
    server: &Server,
    name: &MachineName,
    passes: impl Fn(&Cordon) -> bool,
) -> Result<(), Unfit> {
    let machine = state.machine(name).ok_or(Unfit::Unknown)?;
    if machine.session.is_none() {
        return Err(Unfit::NotConnected);
    }
    if machine.suspected.is_some() {
        return Err(Unfit::Suspected);
    }
    if let Some(cordon) = machine.cordoned.as_ref().filter(|cordon| !passes(cordon)) {
        return Err(Unfit::Cordoned(cordon.why.clone()));
    }
    able(&server.spec, &machine.profile)?;
    let carried = load.besides(name, server_name, server);
    let apart = |other: &&ServerName| {
        server.spec.apart_from.contains(other)
            || state.server(other).is_some_and(|other| other.spec.apart_from.contains(server_name))
    };
    if let Some(other) = carried.servers.iter().find(apart) {
        return Err(Unfit::Apart(other.clone()));
    }
    if let Some(capacity) = machine.profile.capacity {
        let (free, weight) = (capacity.saturating_sub(carried.weight), server.spec.weight);
        if weight > free {
            return Err(Unfit::Full { free, weight });
        }
    }
    let window = state.now().0.saturating_sub(server.spec.restart.per_ms);
    let failed = server
        .failures
        .iter()
        .filter(|failure| failure.machine == *name && failure.at.0 >= window && !failure.machine_lost)
        .count();
    if failed > server.spec.restart.in_place as usize {
        return Err(Unfit::FailedThere(failed as u32));
    }
    // Last: what passes by itself is said only where nothing else is in the way.
    let slots = machine.profile.start_slots;
    // One that runs had better go on until those that were sent there before are up.
    let before = if server.assignment().is_some() { carried.coming.len() } else { 0 };
    let awaits = awaits_set(state, &server.spec, name);
    if slots > 0 && load.in_the_way(&carried.starting, server_name, awaits) as usize + before >= slots as usize {
        return Err(Unfit::Busy(slots));
    }
    Ok(())
}
