//! Ranks the machines that can run a server, and explains why the others cannot.
//!
//! Invariant: the result is a pure function of the state and of the current plan's earlier assignments, so it is
//! the same on every node.

pub(crate) mod arrangement;
pub(crate) mod companions;
mod devices;
pub(crate) mod displacement;
mod fitness;
pub(crate) mod preference;
mod priority;
mod ranking;
pub(crate) mod standby;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use leaseward_state::config::{MemberSync, SyncState};
use leaseward_state::machine::MachineProfile;
use leaseward_state::network::Severity;
use leaseward_state::rules::SafetyRule;
use leaseward_state::server::{
    Cause, FailedAttempt, FenceLevel, HookStep, ManagerKind, Placement, ResourceLimits, Server, ServerKind, ServerSpec,
    ServerStatus, Wanted, failure_of, held_on, mount_pin,
};
use leaseward_state::{MachineName, ServerName, SetName, State, UnixMillis};

pub use devices::missing_device;
use displacement::is_leaving;
use fitness::Request;
pub(crate) use fitness::{FENCE_RUN, Rejection, check_joining};
pub use ranking::{Ranking, move_objection, rank};
pub(crate) use ranking::{has_no_fit, rank_among};

/// Why a machine cannot run a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unfit {
    /// The cluster does not know it.
    Unknown,
    /// Its agent has no session.
    NotConnected,
    /// The machine's agent missed two renewals.
    Suspected,
    /// An operator or the leader cordoned the machine.
    Cordoned(String),
    /// The machine's fence level is too low.
    Fence {
        /// The machine's level.
        has: FenceLevel,
        /// The level that the server requires.
        required: FenceLevel,
    },
    /// It lacks a label.
    Label {
        /// The label.
        key: String,
        /// The value that the server requires.
        required: String,
        /// The machine's value.
        has: Option<String>,
    },
    /// A server is there that must not be on the same machine.
    Apart(ServerName),
    /// The server's weight exceeds the free capacity.
    Full {
        /// The free capacity.
        free: u32,
        /// The server's weight.
        weight: u32,
    },
    /// All of the machine's start slots are in use.
    Busy(u32),
    /// The machine has yet to report the first result of a check.
    Pending,
    /// The server reached its failure limit there, or failed there once and can be tried elsewhere.
    FailedThere(u32),
    /// The machine is managed by a control script over ssh, which the server's spec does not allow.
    Manager,
    /// The machine is managed by a control script, which cannot set up the server's resources.
    Surrounded,
    /// The machine has no version of a required config set, and either will not get one or has rejected it.
    Set(SetName),
    /// The server is not allowed there.
    NotCandidate,
    /// The server does not migrate automatically from this machine.
    Pinned(MachineName),
}

impl Unfit {
    /// Returns whether the reason is transient, and clears within seconds.
    #[must_use]
    pub fn is_passing(&self) -> bool {
        self.is_awaited() || *self == Self::Suspected
    }

    /// Returns whether the machine is about to become fit, so that the planner waits for it.
    pub(crate) fn is_awaited(&self) -> bool {
        matches!(self, Self::Busy(_) | Self::Pending)
    }
}

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => f.write_str("unknown machine"),
            Self::NotConnected => f.write_str("its agent is not connected"),
            Self::Suspected => f.write_str("its agent missed two renewals"),
            Self::Cordoned(reason) => write!(f, "cordoned: {reason}"),
            Self::Fence { has, required } => write!(f, "its fence level is {has}; {required} is required"),
            Self::Label { key, required, has: None } => write!(f, "label {key}={required} is required, but missing"),
            Self::Label { key, required, has: Some(has) } => {
                write!(f, "label {key}={required} is required, but the machine has {key}={has}")
            }
            Self::Apart(other) => write!(f, "runs {other}, which must not share a machine with this server"),
            Self::Full { free, weight } => write!(f, "not enough capacity: {weight} needed, {free} free"),
            Self::Busy(slots) => write!(f, "all start slots are in use (limit {slots})"),
            Self::Pending => f.write_str("waiting for the first result of a check"),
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

/// The fit machines in order of preference, and the reasons that the others are unfit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Choice {
    /// Best first.
    pub fit: Vec<MachineName>,
    /// The others, ascending.
    pub unfit: BTreeMap<MachineName, Unfit>,
}

/// The current and pending load of each machine, from the state and from the current plan's assignments.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Load {
    machines: BTreeMap<MachineName, MachineLoad>,
    starting: BTreeSet<ServerName>,
    /// The starting servers that wait for a config set. They block only other such servers, which would all start
    /// together when the set arrives.
    awaiting: BTreeSet<ServerName>,
    /// The time until the first starting server exceeds its start timeout.
    next_timeout: Option<Duration>,
    /// The number of servers that are stopping in order to start elsewhere.
    moving: usize,
    /// Whether starts take no time, so that none waits for another. Only dry runs assume that.
    pub(crate) starts_are_instant: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct MachineLoad {
    servers: BTreeSet<ServerName>,
    weight: u32,
    starting: BTreeSet<ServerName>,
    /// Servers that are moving here, and are still stopping elsewhere or waiting to start.
    incoming: BTreeSet<ServerName>,
    /// Servers whose lost instances may still be alive here.
    unfenced: BTreeSet<ServerName>,
    /// For each name in an `apart_from`, the servers that list it. Some may have been released since.
    avoided_by: BTreeMap<ServerName, BTreeSet<ServerName>>,
}

impl MachineLoad {
    fn index_anti_affinity(&mut self, (name, server): Member<'_>) {
        for other in &server.spec.apart_from {
            self.avoided_by.entry(other.clone()).or_default().insert(name.clone());
        }
    }

    /// Returns the first server here that must not share the machine with this one. The cost does not grow with the
    /// number of servers.
    fn rival<'a>(
        &'a self,
        state: &'a State,
        machine: &MachineName,
        (name, server): Member<'a>,
    ) -> Option<&'a ServerName> {
        let avoided = server.spec.apart_from.iter().map(|other| state.instance_on(other, machine).unwrap_or(other));
        let avoiding = [name, state.defined_as(name)].into_iter().filter_map(|own| self.avoided_by.get(own)).flatten();
        let is_here = |other: &&ServerName| self.servers.contains(*other) || self.unfenced.contains(*other);
        avoided.chain(avoiding).filter(|other| *other != name).filter(is_here).min()
    }

    fn release(&mut self, (name, server): Member<'_>) {
        if self.servers.remove(name) {
            self.weight = self.weight.saturating_sub(server.spec.weight);
        }
    }
}

impl Load {
    /// Returns the load as of the state's own time. A moving server also counts on its destination.
    #[must_use]
    pub fn of(state: &State) -> Self {
        Self::at(state, state.now())
    }

    /// Returns the load at `now`. A server that has exceeded its start timeout no longer blocks other starts, because
    /// it may be waiting for one of them.
    #[must_use]
    pub fn at(state: &State, now: UnixMillis) -> Self {
        let mut load = Self::default();
        let (mut joining, mut waiting, mut sent) = (Vec::new(), Vec::new(), Vec::new());
        for (name, server) in state.servers() {
            // A lost instance may be alive until it is fenced, so anti-affinity must still see it.
            if let Placement::Expired(lost) = &server.placement
                && lost.fence.is_none()
            {
                let machine_load = load.machines.entry(lost.machine.clone()).or_default();
                machine_load.unfenced.insert(name.clone());
                machine_load.index_anti_affinity((name, server));
            }

            // It starts again where its mounts are, whatever else runs there by then.
            if let Some(machine) = held_on(state, name).filter(|_| should_run(server) && server.assignment().is_none())
            {
                load.add(machine, name, server, false);
                continue;
            }

            // A member that has yet to join its group is counted last, when the load of that machine is known.
            if server.assignment().is_none()
                && should_run(server)
                && let Some(home) = home(state, name)
            {
                joining.push((name, server, home));
                continue;
            }

            let next = match &server.placement {
                Placement::Assigned(assignment) => {
                    // Correct for clock steps since the assignment, so that they do not change the timeout.
                    let began = assignment
                        .at
                        .0
                        .saturating_add_signed(state.stepped_ms(assignment.token.revision(), state.revision()));
                    let left = began.saturating_add(server.spec.start_timeout_ms).saturating_sub(now.0);
                    let is_starting = !assignment.ready && left > 0;
                    if is_starting {
                        let left = Duration::from_millis(left);
                        load.next_timeout = Some(load.next_timeout.map_or(left, |next| next.min(left)));
                    }
                    match is_starting {
                        true => load.give(state, &assignment.machine, name, server),
                        false => load.add(&assignment.machine, name, server, false),
                    }

                    let next = assignment.moving.as_ref().filter(|moving| moving.machine != assignment.machine);
                    load.moving +=
                        usize::from(next.is_some() && !matches!(assignment.status, ServerStatus::Stuck { .. }));
                    next
                }
                Placement::Unplaced { next } => next.as_ref(),
                Placement::Expired(_) | Placement::Failed { .. } => None,
            };

            // A moving server reserves capacity but no start slot. Otherwise servers could wait for each other and
            // deadlock. A companion reserves nothing, because its service's host may need the capacity first.
            if let Some(next) = next.filter(|_| server.wanted == Wanted::Running && state.companion_of(name).is_none())
            {
                let is_blocked = state.start_blocker(name).is_some();
                if is_blocked && server.assignment().is_none() {
                    waiting.push(((name, server), &next.machine));
                    continue;
                }
                load.add(&next.machine, name, server, false);
                sent.extend(server.assignment().is_none().then_some(((name, server), &next.machine)));
                // Its prerequisite may need the start slot, or never start.
                if !is_blocked {
                    load.machines.entry(next.machine.clone()).or_default().incoming.insert(name.clone());
                }
            }
        }

        load.release_unusable(state, sent);

        // Members start one after another, and the later ones must still find capacity.
        for (name, server, home) in joining {
            if check_joining(state, &load, (name, server), home).err().is_none_or(|reason| !reason.is_lasting()) {
                load.add(home, name, server, false);
                waiting.extend(state.start_blocker(name).map(|_| ((name, server), home)));
            }
        }

        // A server that waits for others keeps its place only while they are about to run. Otherwise it could keep
        // that place from them, or from any server, for ever.
        waiting.iter().for_each(|(member, machine)| load.reserve(machine, *member));
        for &(member @ (name, _), machine) in &waiting {
            let is_near = state.prerequisites(name).into_iter().all(|other| load.is_about_to_run(state, other, name));
            if !is_near && !SafetyRule::WaitingReservation.is_disabled() {
                load.release_on(machine, member);
            }
        }
        waiting.retain(|((name, _), machine)| load.has_server(machine, name) && home(state, name).is_none());
        load.release_unusable(state, waiting);

        load
    }

    /// Ends the reservations of stopped servers that cannot start on their machines, even after others have left. Such
    /// a reservation would keep the capacity from every other server for ever.
    fn release_unusable(&mut self, state: &State, mut reserved: Vec<(Member<'_>, &MachineName)>) {
        // If two are in each other's way, the first one yields. A dependent only waits where it happened to run.
        reserved.sort_by_key(|((_, server), _)| {
            let is_dependent =
                matches!(&server.placement, Placement::Unplaced { next: Some(next) } if next.cause == Cause::Dependency);
            (server.spec.priority, !is_dependent)
        });
        for (subject @ (name, server), machine) in reserved {
            let members = &members(state, name, server);
            let is_ruled_out = |load: &Self| {
                let request = Request { state, load, subject, members, by_operator: false };
                request.check(machine, |_| true, Severity::Impaired).is_err_and(|why| why.is_lasting())
            };
            if is_ruled_out(self) && is_ruled_out(&self.after_departures(state, machine)) {
                let machine_load = self.machines.entry(machine.clone()).or_default();
                machine_load.release(subject);
                machine_load.incoming.remove(name);
            }
        }
    }

    /// Returns the load of one machine without the servers that are leaving it.
    fn after_departures(&self, state: &State, machine: &MachineName) -> Self {
        let mut rest = self.machines.get(machine).cloned().unwrap_or_default();
        let present = self.servers_on(machine).filter_map(|name| state.named_server(name));
        present.filter(|member| is_leaving(state, *member, machine)).for_each(|member| rest.release(member));
        Self { machines: [(machine.clone(), rest)].into(), ..Self::default() }
    }

    /// Returns whether a prerequisite of `dependent` has a machine, or is on its way to one that can take it.
    fn is_about_to_run(&self, state: &State, (name, server): Member<'_>, dependent: &ServerName) -> bool {
        // A group needs its capacity for each attempt of a failing member.
        let is_in_group = || state.group(name).iter().any(|(other, _)| *other == dependent);
        if server.is_staying() {
            return failure_of(state, name).is_none() || is_in_group();
        }
        // A member that fails beside its running group may need the dependent's machine for the whole group.
        let has_failed = server.assignment().is_none() && last_failure(server).is_some();
        if has_failed && home(state, name).is_some() && !is_in_group() {
            return false;
        }

        let next = match &server.placement {
            Placement::Assigned(at) if !matches!(at.status, ServerStatus::Stuck { .. }) => at.moving.as_ref(),
            Placement::Unplaced { next } => next.as_ref(),
            _ => None,
        };
        let is_open = |to: &&MachineName| state.machine(to).is_some_and(|machine| machine.cordoned.is_none());
        // A member may fit on a machine where its group does not, and then has no reservation. A companion never has one.
        let has_place = |to: &&MachineName| self.has_server(to, name) || state.companion_of(name).is_some();
        let to = home(state, name).or(next.map(|next| &next.machine).filter(is_open).filter(has_place));
        should_run(server)
            && to.is_some_and(|to| !check_joining(state, self, (name, server), to).is_err_and(|why| why.is_lasting()))
    }

    /// Adds a server that is assigned to a machine, or moving there.
    pub fn give(&mut self, state: &State, machine: &MachineName, name: &ServerName, server: &Server) {
        self.add(machine, name, server, true);
        if awaits_set(state, &server.spec, machine) {
            self.awaiting.insert(name.clone());
        }
    }

    /// Returns the time until the next starting server exceeds its start timeout and stops counting as starting.
    pub(crate) fn until_start_timeout(&self) -> Option<Duration> {
        self.next_timeout
    }

    /// Returns how many other starting servers compete with this one. `awaits`: this one would wait for a config set.
    pub(crate) fn other_starts(&self, name: &ServerName, awaits: bool) -> u32 {
        self.competing_starts(&self.starting, name, awaits)
    }

    /// Returns how many times the servers that start on a machine would fill its start slots.
    fn start_waves(&self, state: &State, machine: &MachineName) -> usize {
        let slots = state.machine(machine).map_or(0, |machine| machine.profile.start_slots as usize);
        self.machines.get(machine).and_then(|machine_load| machine_load.starting.len().checked_div(slots)).unwrap_or(0)
    }

    fn competing_starts(&self, starting: &BTreeSet<ServerName>, name: &ServerName, awaits: bool) -> u32 {
        if self.starts_are_instant {
            return 0;
        }
        let others = starting.iter().filter(|other| *other != name && (awaits || !self.awaiting.contains(*other)));
        u32::try_from(others.count()).unwrap_or(u32::MAX)
    }

    fn add(&mut self, machine: &MachineName, name: &ServerName, server: &Server, is_starting: bool) {
        let machine_load = self.machines.entry(machine.clone()).or_default();
        if machine_load.servers.insert(name.clone()) {
            machine_load.weight = machine_load.weight.saturating_add(server.spec.weight);
        }
        machine_load.index_anti_affinity((name, server));
        if is_starting {
            machine_load.starting.insert(name.clone());
            self.starting.insert(name.clone());
        }
    }

    /// Reserves capacity on a machine for the members of a server's group.
    pub(crate) fn reserve_group(&mut self, state: &State, machine: &MachineName, name: &ServerName) {
        for (name, server) in state.group(name).into_iter().filter(|(_, server)| should_run(server)) {
            self.add(machine, name, server, false);
        }
    }

    /// Reserves capacity, but no start slot.
    pub(crate) fn reserve(&mut self, machine: &MachineName, (name, server): Member<'_>) {
        self.add(machine, name, server, false);
    }

    pub(crate) fn release_on(&mut self, machine: &MachineName, member: Member<'_>) {
        self.machines.get_mut(machine).into_iter().for_each(|machine_load| machine_load.release(member));
    }

    /// Returns the servers that are on a machine, or have a reservation there.
    pub(crate) fn servers_on(&self, machine: &MachineName) -> impl Iterator<Item = &ServerName> {
        self.machines.get(machine).into_iter().flat_map(|machine_load| &machine_load.servers)
    }

    fn unfenced_on(&self, machine: &MachineName) -> impl Iterator<Item = &ServerName> {
        self.machines.get(machine).into_iter().flat_map(|machine_load| &machine_load.unfenced)
    }

    pub(crate) fn has_server(&self, machine: &MachineName, name: &ServerName) -> bool {
        self.machines.get(machine).is_some_and(|machine_load| machine_load.servers.contains(name))
    }

    /// Returns how many servers are moving or starting.
    pub(crate) fn in_transit(&self) -> usize {
        self.moving + self.starting.len()
    }

    /// Returns the total weight on a machine, excluding these servers.
    pub(crate) fn weight_excluding(&self, machine: &MachineName, members: &[Member<'_>]) -> u32 {
        let Some(machine_load) = self.machines.get(machine) else { return 0 };
        let present = members.iter().filter(|(name, _)| machine_load.servers.contains(*name));
        present.fold(machine_load.weight, |weight, (_, server)| weight.saturating_sub(server.spec.weight))
    }
}

/// A server and its name.
pub(crate) type Member<'a> = (&'a ServerName, &'a Server);

pub(crate) fn should_run(server: &Server) -> bool {
    server.wanted == Wanted::Running && !matches!(server.placement, Placement::Failed { .. })
}

/// Returns the servers that a machine must suit: this one, and the members of its group that should run.
pub(crate) fn members<'a>(state: &'a State, name: &'a ServerName, server: &'a Server) -> Vec<Member<'a>> {
    let mut group = state.group(name);
    group.retain(|(other, server)| *other == name || should_run(server));
    match group.iter_mut().find(|(other, _)| *other == name) {
        Some(entry) => entry.1 = server,
        None => group.push((name, server)),
    }
    group
}

/// Returns the machine on which a server's group runs and is to stay, or on which its mounts are held.
pub(crate) fn home<'a>(state: &'a State, name: &ServerName) -> Option<&'a MachineName> {
    let group = state.group(name);
    let staying = group.iter().find(|(_, server)| server.is_staying()).and_then(|(_, server)| server.assignment());
    let held = || mount_pin(state, name).filter(|pin| pin.is_held && !group.is_empty()).map(|pin| pin.machine);
    staying.map(|at| &at.machine).or_else(held)
}

/// Returns the candidates whose order counts for a group: those of the first member that has its own.
pub(crate) fn preferred<'a>(state: &'a State, members: &[Member<'a>]) -> Option<&'a [MachineName]> {
    let (_, server) = members.iter().find(|(_, server)| !server.spec.candidates.is_empty()).or(members.first())?;
    candidates(state, server)
}

/// Returns whether the links that these servers would use on a machine have no fault at all.
pub(crate) fn has_healthy_links(state: &State, members: &[Member<'_>], machine: &MachineName) -> bool {
    members.iter().all(|(_, server)| state.link_fault(machine, &server.spec).is_none())
}

/// Returns how often a server failed on a machine within `restart.per`.
pub(crate) fn failures_on(state: &State, server: &Server, machine: &MachineName) -> usize {
    let window = state.now().0.saturating_sub(server.spec.restart.per_ms);
    let recent = server.failures.iter().filter(|failure| failure.at.0 >= window && !failure.machine_lost);
    recent.filter(|failure| failure.machine == *machine).count()
}

/// Returns the failure of a server's latest instance, unless its machine was lost.
pub(crate) fn last_failure(server: &Server) -> Option<&FailedAttempt> {
    server.failures.last().filter(|last| Some(last.token) == server.last_token && !last.machine_lost)
}

/// Returns where a server could go now, together with its group.
///
/// A machine with a faulty link appears as [`Unfit::Cordoned`]. [`rank`] gives the precise reasons.
#[must_use]
pub fn choose(state: &State, load: &Load, name: &ServerName, server: &Server) -> Choice {
    rank(state, load, name, server).choice
}

/// Returns whether a server would have to wait for a config set on a machine.
pub(crate) fn awaits_set(state: &State, spec: &ServerSpec, machine: &MachineName) -> bool {
    missing_sets(state, spec, machine).next().is_some()
}

/// Returns the config sets that a server would wait for on a machine.
fn missing_sets<'a>(
    state: &'a State,
    spec: &'a ServerSpec,
    machine: &'a MachineName,
) -> impl Iterator<Item = SetName> + 'a {
    let sets = spec.needs_sets.iter().filter_map(|set| SetName::new(set.clone()).ok());
    sets.filter(|set| state.lacks_set(set, machine))
}

/// Returns whether a machine should get a config set, and has neither rejected it nor lost its directory.
fn will_receive_set(state: &State, set: &SetName, machine: &MachineName) -> bool {
    let is_stuck = |sync: &MemberSync| matches!(sync.state, SyncState::Rejected { .. }) || sync.state.is_gone();
    !state.sync(set, machine).is_some_and(is_stuck) && state.wanted_sets(machine).any(|(wanted, _)| wanted == set)
}

/// Returns the machines that may run a server, best first; `None` if all may.
#[must_use]
pub fn candidates<'a>(state: &'a State, server: &'a Server) -> Option<&'a [MachineName]> {
    let lists = [&server.spec.candidates, &state.policy().candidates];
    lists.into_iter().find(|list| !list.is_empty()).map(Vec::as_slice)
}

/// Checks whether a machine could ever run a server, regardless of its load.
///
/// # Errors
/// The requirement that the machine does not meet.
pub fn able(spec: &ServerSpec, profile: &MachineProfile) -> Result<(), Unfit> {
    // A control script cannot set up resources. The fence hook is exempt, because the leader runs it.
    if profile.may_have_control_script() {
        if spec.manager != ManagerKind::Ssh {
            return Err(Unfit::Manager);
        }
        let hooks = spec.hooks.keys().any(|step| *step != HookStep::Fence);
        let limited = spec.limits != ResourceLimits::default();
        let is_plain = spec.kind == ServerKind::Simple
            && spec.stop_signal.is_none()
            && spec.env_file.is_none()
            && spec.reload.is_none();
        if hooks || limited || !is_plain || !spec.addresses.is_empty() || !spec.mounts.is_empty() {
            return Err(Unfit::Surrounded);
        }
    }

    // F5 is F4 plus a fence hook, which the server's spec provides.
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
