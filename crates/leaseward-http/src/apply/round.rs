//! Orders the changes that are possible now into one transaction. Pure.
//!
//! The order comes from trying each change on a copy of the state, so it follows the state machine's own rules.
//!
//! Invariants:
//! - No server or service is created while one that is being removed may still run, because it may be a renamed copy.
//!   The exception is a service that can be removed only after a creation; `plan.rs` reports it.
//! - A server gets an address only after its previous owner has released it.

use leaseward_state::command::Condition;
use leaseward_state::limits::ATOMIC_COMMANDS_MAX;
use leaseward_state::server::{Placement, Server, ServerCommand, ServerKind, ServerSpec, Wanted, is_pruned};
use leaseward_state::{Code, Command, Entry, Event, Reply, ServerName, State, Term, TimerName};

use super::change::{Change, Target, put_server};
use crate::limits::APPLY_ROUND_BYTES;
use crate::model::Problem;
use crate::server::routes::{check_restart, check_satisfiable, check_unpaused};
use crate::{problem, routes, timer};

/// The most commands that one step adds.
const STEP_COMMANDS_MAX: usize = 2;

/// The next transaction, and the changes that it leaves for later.
#[derive(Clone)]
pub(super) struct Round<'a> {
    before: State,
    /// The state after `commands`.
    state: State,
    conditions: Vec<Condition>,
    commands: Vec<Command>,
    bytes: usize,
    pub(super) remaining: Vec<&'a Change>,
    /// Why remaining changes were refused. A later round may accept them.
    pub(super) errors: Vec<Problem>,
    /// Whether a remaining change waits for a server or a service to stop.
    pub(super) is_waiting: bool,
    /// The services whose deactivation overlaps the creations.
    pub(super) overlapping: Vec<&'a Change>,
}

impl<'a> Round<'a> {
    pub(super) fn new(state: &State, mut changes: Vec<&'a Change>, force: bool) -> Self {
        changes.retain(|change| !change.is_done(state));
        // An update may free a server from a dependency that is about to stop.
        changes.sort_by_key(|change| (change.is_removal, !matches!(change.target, Target::Policy(..))));
        let mut round = Self {
            before: state.clone(),
            state: state.clone(),
            conditions: Vec::new(),
            commands: Vec::new(),
            bytes: 0,
            remaining: changes,
            errors: Vec::new(),
            is_waiting: false,
            overlapping: Vec::new(),
        };

        while round.pass(force, true) {}

        if !round.is_waiting && !round.is_full() {
            // Nothing is stopping, so the remaining removals need a replacement first.
            let is_active = |it: &&Change| matches!(&it.target, Target::Service(name, None) if state.active_machine(name).is_some());
            round.overlapping = round.remaining.iter().copied().filter(is_active).collect();
            round.free_resources();
            while round.pass(force, false) {}
            return round.with_placeholders(force).unwrap_or(round);
        }
        round
    }

    /// No order creates `a` after `b`, and `b` with `a`. Returns a round that first defines each such `b` without its
    /// links, provided that the same transaction replaces them all.
    fn with_placeholders(&self, force: bool) -> Option<Self> {
        let (mut round, mut placed) = (self.clone(), Vec::new());
        for change in &self.remaining {
            if let Target::Server(name, Some(new)) = &change.target
                && self.state.server(name).is_none()
                && new.with.as_ref().is_some_and(|other| self.state.server(other).is_none())
                && round.commands.len() < ATOMIC_COMMANDS_MAX / 4
            {
                let placeholder = ServerSpec { per_machine: new.per_machine, ..ServerSpec::new(["false"]) };
                round.push(vec![put_server(&self.state, name, placeholder)]).ok()?;
                placed.push(change.index);
            }
        }
        while round.pass(force, false) {}
        round.remaining.iter().all(|change| !placed.contains(&change.index)).then_some(round)
    }

    pub(super) fn command(&self) -> Option<Command> {
        let (conditions, commands) = (self.conditions.clone(), self.commands.clone());
        (!commands.is_empty()).then_some(Command::Atomic { conditions, commands })
    }

    fn is_full(&self) -> bool {
        self.commands.len() + STEP_COMMANDS_MAX > ATOMIC_COMMANDS_MAX || self.bytes >= APPLY_ROUND_BYTES
    }

    /// Tries each remaining change once, and returns whether any made progress.
    fn pass(&mut self, force: bool, removes_first: bool) -> bool {
        let (all, count) = (std::mem::take(&mut self.remaining), self.commands.len());
        let holds = removes_first && all.iter().any(|change| change.is_removal && change.stops_gradually());
        (self.errors, self.is_waiting) = (Vec::new(), false);
        for &change in &all {
            let is_held = holds && change.stops_gradually() && change.version_in(&self.state) == 0;
            match if is_held || self.is_full() { Ok(false) } else { self.step(change, &all, force) } {
                Ok(true) => self.bytes += change.bytes,
                Ok(false) => self.remaining.push(change),
                Err(problem) => {
                    self.errors.push(Problem { part: Some(change.index), ..*problem });
                    self.remaining.push(change);
                }
            }
        }
        self.commands.len() > count
    }

    /// Adds the commands of a change that are possible now, and returns whether they complete it.
    fn step(&mut self, change: &Change, all_changes: &[&Change], force: bool) -> Result<bool, Box<Problem>> {
        let mut commands = change.commands(&self.state);
        match &change.target {
            Target::Server(name, Some(spec)) => {
                if !force {
                    check_satisfiable(&self.state, name, spec)?;
                    check_restart(&self.state, name, spec)?;
                }
                if self.state.releasing_server(name, spec).is_some() {
                    self.is_waiting = true;
                    return Ok(false);
                }
                if self.awaits_address(name, spec) {
                    // An address that its owner keeps is an error, not a wait.
                    try_commands(&self.state, &commands)?;
                    self.is_waiting = true;
                    return Ok(false);
                }
                commands.extend(follow_up(&self.state, name, spec, all_changes));
            }
            Target::Server(name, None) if with_instances(&self.state, name).any(may_be_alive) => {
                if with_instances(&self.state, name).any(|server| server.wanted == Wanted::Running) {
                    // The state records this stop, so that a later apply can tell it from an operator's.
                    self.push(vec![ServerCommand::StopForRemoval(name.clone()).into()])?;
                    self.conditions.push(Condition::Server(name.clone(), change.version_in(&self.before)));
                }
                self.is_waiting = true;
                return Ok(false);
            }
            Target::Service(name, None) => {
                if self.state.service(name).is_some_and(|service| !service.removing) {
                    self.push(commands)?;
                }
                // It may have been granted by the time of the commit, so the next round checks that it is gone.
                self.is_waiting = true;
                return Ok(false);
            }
            Target::Set(name, stored) => {
                let live = self.state.servers().chain(self.state.per_machine_servers());
                let mut specs = live.map(|(name, it)| (name, &it.spec)).chain(new_specs(all_changes));
                if stored.is_none()
                    && let Some((server, _)) =
                        specs.find(|(_, spec)| spec.needs_sets.iter().any(|set| set == name.as_str()))
                {
                    let reason =
                        format!("server/{server} names it in `config`: add sets/{name}.toml, or change {server}");
                    return Err(problem::of(Code::WrongState, reason).into());
                }

                let needs_it = |timer: &&TimerName| {
                    self.state.timer_extension(timer).is_some_and(|it| it.needs_sets.contains(name))
                };
                if stored.is_none()
                    && let Some(timer) = self.state.timers().map(|(timer, _)| timer).find(needs_it)
                {
                    let reason = format!("timer/{timer} names it in `config`: add sets/{name}.toml, or change {timer}");
                    return Err(problem::of(Code::WrongState, reason).into());
                }

                if let Some((_, Some(server))) = change.reinstalls(&self.state).filter(|_| !force) {
                    let instances = self.state.instances(&server).into_iter().map(|(instance, ..)| instance);
                    let cause = format!("the new policy of config/{name}");
                    instances.chain([&server]).try_for_each(|server| check_unpaused(&self.state, server, &cause))?;
                }

                // The checks of the set's content hold only while nothing is published.
                self.conditions.push(Condition::Set(name.clone(), self.before.set(name).map_or(0, |set| set.head)));
            }
            Target::Timer(_, Some(new)) if !force => timer::routes::check_satisfiable(&self.state, &new.0)?,
            Target::Policy(new, ..) if !force => routes::policy::check_satisfiable(&self.state, new)?,
            _ => {}
        }
        self.push(commands).map(|()| true)
    }

    fn push(&mut self, commands: Vec<Command>) -> Result<(), Box<Problem>> {
        self.state = try_commands(&self.state, &commands)?;
        self.commands.extend(commands);
        Ok(())
    }

    /// Returns whether another server may still have an address that the spec adds.
    fn awaits_address(&self, name: &ServerName, spec: &ServerSpec) -> bool {
        let own = self.before.server(name).map_or(&[][..], |server| &server.spec.addresses[..]);
        let adds = spec.addresses.iter().any(|new| own.iter().all(|old| !old.collides_with(new)));
        let mut others = self.before.servers().filter(|(other, server)| *other != name && may_be_alive(server));
        adds && others.any(|(other, server)| {
            let is_fenced = matches!(&server.placement, Placement::Expired(lost) if lost.fence.is_some());
            let is_leaving = !server.is_staying() && !is_fenced && self.before.instance(other).is_none();
            shares_address(&server.spec, spec) || is_leaving && ran_earlier_spec(&self.before, other)
        })
    }

    /// Takes the addresses and disks from stopped servers that cannot be removed until their replacements exist.
    fn free_resources(&mut self) {
        for change in self.remaining.clone() {
            if let Target::Server(name, None) = &change.target
                && let Some(old) = self.state.server(name).filter(|_| !self.is_full())
                && new_specs(&self.remaining)
                    .any(|(_, spec)| shares_address(&old.spec, spec) || old.spec.shared_device(spec).is_some())
            {
                let mut spec = ServerSpec { addresses: Vec::new(), mounts: Vec::new(), ..old.spec.clone() };
                spec.unprobed.clear();
                spec.prefixes.clear();
                spec.routes.clear();
                if let ServerKind::Ocf(resource) = &mut spec.kind {
                    resource.params.remove("device");
                }
                // After a refusal, the replacement reports that the address or the disk is in use.
                self.push(vec![put_server(&self.state, name, spec)]).ok();
            }
        }
    }
}

fn try_commands(state: &State, commands: &[Command]) -> Result<State, Box<Problem>> {
    let mut state = state.clone();
    for command in commands {
        let (revision, at, elapsed) = (state.revision().next(), state.now(), state.elapsed());
        let entry = Entry { revision, term: Term(0), at, elapsed, request: command.clone().into() };
        if let Reply::Refused(refusal) = state.apply(&entry).reply {
            return Err(problem::of_refusal(&refusal, &state).into());
        }
    }
    Ok(state)
}

/// Returns the command that an updated server needs besides its spec.
fn follow_up(state: &State, name: &ServerName, new: &ServerSpec, all: &[&Change]) -> Option<Command> {
    let old = state.server(name)?;
    let has_failed = old.wanted == Wanted::Running && matches!(old.placement, Placement::Failed { .. });
    if has_failed || is_pruned(state, name) {
        return Some(Command::SetWanted { server: name.clone(), wanted: Wanted::Running });
    }
    // Unlike the agent's own restart, this one reports when the address has been released.
    let hands_over = new_specs(all).any(|(other, spec)| other != name && shares_address(&old.spec, spec));
    let needs_restart = hands_over && old.is_staying() && !state.changes_addresses_in_place(name, new);
    needs_restart.then(|| Command::Restart { server: name.clone() })
}

fn new_specs<'a>(changes: &'a [&'a Change]) -> impl Iterator<Item = (&'a ServerName, &'a ServerSpec)> {
    changes.iter().filter_map(|change| match &change.target {
        Target::Server(name, Some(spec)) => Some((name, &**spec)),
        _ => None,
    })
}

/// Returns a server and its instances.
fn with_instances<'a>(state: &'a State, name: &ServerName) -> impl Iterator<Item = &'a Server> + use<'a> {
    state.instances(name).into_iter().map(|(_, server, _)| server).chain(state.server(name))
}

fn may_be_alive(server: &Server) -> bool {
    matches!(server.placement, Placement::Assigned(_) | Placement::Expired(_))
}

fn shares_address(first: &ServerSpec, second: &ServerSpec) -> bool {
    first.addresses.iter().any(|address| second.addresses.iter().any(|it| it.collides_with(address)))
}

/// Returns whether a server's spec changed after its assignment. The addresses of the earlier spec are unknown.
fn ran_earlier_spec(state: &State, name: &ServerName) -> bool {
    let latest = state.event_history().rev().find_map(|recorded| match &recorded.event {
        Event::ServerDefined { server, .. } if server == name => Some(true),
        Event::ServerAssigned { server, .. } if server == name => Some(false),
        _ => None,
    });
    latest.unwrap_or(true)
}
