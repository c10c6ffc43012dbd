//! One round of planning: starts, stops and moves each server or group in turn.
//!
//! Invariants:
//! - A server starts only while its prerequisites run.
//! - A member of a group starts only when no other member can be alive on another machine.

mod arrange;
pub(super) mod companions;
mod disks;
mod displace;
mod moves;
mod recover;
mod revise;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leaseward_state::command::Assign;
use leaseward_state::rules::SafetyRule;
use leaseward_state::server::{
    Cause, Destination, FenceProof, HookStep, Placement, Violation, Wanted, held_on, is_retried, resumes_on, retrying,
};
use leaseward_state::{Command, MachineName, ServerName, State, Term};

use super::group::{
    Verdict, {self},
};
use super::{
    Fenced, LeaderObservations, Plan, backoff, brake, cause, describe_unfit, exhausted, fenced, poison, retry,
};
use crate::placement::displacement::DisplacementSearch;
use crate::placement::{Load, Member, Unfit, awaits_set, check_joining, has_no_fit, home, should_run, standby};

pub(super) struct Round<'a> {
    pub(super) state: &'a State,
    pub(super) observed: &'a LeaderObservations,
    pub(super) now: Duration,
    pub(super) term: Term,
    pub(super) brake: Option<(String, Duration)>,
    pub(super) load: Load,
    pub(super) plan: Plan,
    displacements: DisplacementSearch<'a>,
    /// The servers for which earlier rounds freed capacity.
    claimants: BTreeSet<&'a ServerName>,
    /// The result of each search for capacity, by the first member of the group.
    capacity_waits: BTreeMap<ServerName, Option<String>>,
    misplaced: BTreeMap<&'a ServerName, BTreeSet<Violation>>,
    arranged: Option<arrange::RoundArrangement<'a>>,
    /// The servers that wait for a prerequisite, and may have to keep their places from less important ones.
    waiting_dependents: Vec<Member<'a>>,
    may_make_room: OnceCell<bool>,
}

impl<'a> Round<'a> {
    pub(super) fn new(
        state: &'a State,
        observed: &'a LeaderObservations,
        now: Duration,
        term: Term,
        plan: Plan,
    ) -> Self {
        let (load, brake) = (Load::at(state, observed.wall), brake(state, observed, now));
        let (displacements, misplaced) = (DisplacementSearch::new(state), state.misplacements());
        let is_waiting = |(name, server): &Member<'_>| {
            matches!(server.placement, Placement::Unplaced { next: Some(_) })
                && should_run(server)
                && displacements.priorities.is_raised(name)
                && state.start_blocker(name).is_some()
        };
        let waiting_dependents = state.servers().filter(is_waiting).collect();
        let mut round = Self {
            state,
            observed,
            now,
            term,
            brake,
            load,
            plan,
            displacements,
            claimants: BTreeSet::new(),
            capacity_waits: BTreeMap::new(),
            misplaced,
            arranged: None,
            waiting_dependents,
            may_make_room: OnceCell::new(),
        };
        displace::restore_claims(&mut round);
        round.arranged = arrange::arrange(&mut round);
        round
    }

    /// Returns whether servers of equal priority can be in each other's way, and may move for each other.
    fn may_make_room(&self) -> bool {
        let state = self.state;
        *self.may_make_room.get_or_init(|| {
            let can_conflict = state.machines().any(|(_, machine)| machine.profile.capacity.is_some())
                || state.servers().any(|(_, server)| !server.spec.apart_from.is_empty());
            can_conflict && !SafetyRule::MakeRoom.is_disabled()
        })
    }

    /// Prepares for a server. The caller goes through them by falling precedence.
    pub(super) fn advance_to(&mut self, member: Member<'_>) {
        displace::reserve_for_dependents(self, self.displacements.priorities.effective(member));
        recover::end_failure(self, member);
    }

    pub(super) fn precedence(&self, member: Member<'_>) -> (i32, bool) {
        (self.displacements.priorities.effective(member), self.claimants.contains(member.0))
    }

    /// Returns whether this round has already displaced one of these servers, or revised its placement.
    fn has_rearranged(&self, members: &[Member<'_>]) -> bool {
        members.iter().any(|(name, _)| self.displacements.has_departed(name))
    }

    pub(super) fn single(&mut self, member: Member<'_>) {
        if self.has_rearranged(&[member]) {
            return;
        }
        let (name, server) = member;
        if server.assignment().is_none() || held_on(self.state, name).is_some() {
            self.unassigned(member, &mut None);
        } else if !self.order_stop(member) {
            moves::plan_assigned(self, member);
        }
    }

    pub(super) fn group(&mut self, members: &[Member<'_>]) {
        if self.has_rearranged(members) {
            return;
        }

        // A group that has no machine to move to may get one by displacing other servers.
        let held = match group::evaluate(self.state, &self.load, members) {
            Verdict::Move(member, to, cause) => return self.relocate(member, &to, cause),
            Verdict::Wait(reason) => {
                let running = members.iter().find(|(_, server)| server.is_staying());
                running.and_then(|member| displace::free_capacity(self, *member)).or(Some(reason))
            }
            Verdict::Stay => None,
        };

        // The move of one member takes the others along, so nothing more is planned for them in this round.
        let before = self.plan.commands.len();
        for member in members {
            moves::plan_assigned(self, *member);
            if matches!(self.plan.commands[before..].last(), Some(Command::Relocate { .. }))
                || self.has_rearranged(members)
            {
                return;
            }
        }

        // The group stays. Its members share `home`, so those that start in this round get the same machine.
        let mut home = members.first().and_then(|(name, _)| home(self.state, name)).cloned();
        for &(name, server) in members {
            self.order_stop((name, server));
            if let Some(reason) = held.as_ref().filter(|_| should_run(server)) {
                self.plan.schedule_start_timeout(&self.load);
                self.hold((name, server), reason.clone());
            } else {
                self.unassigned((name, server), &mut home);
            }
        }
    }

    pub(super) fn wait(&mut self, name: &ServerName, reason: String) {
        self.plan.waiting.insert(name.clone(), reason);
    }

    /// Moves a running server with its group, or restarts it if `to` is its own machine.
    pub(super) fn relocate(&mut self, (name, server): Member<'_>, to: &MachineName, cause: Cause) {
        let Some(assignment) = server.assignment() else { return };
        debug_assert!(self.state.pause_of(server).is_none(), "the leader must not relocate the paused server {name}");

        if assignment.machine != *to {
            self.load.give(self.state, to, name, server);
            self.load.reserve_group(self.state, to, name);
        }

        // A failback and a preference are optional, so they are rolled back if the server cannot start on the target.
        let back_to = matches!(cause, Cause::FailedBack | Cause::Moved).then(|| assignment.machine.clone());
        let to = Destination { machine: to.clone(), cause, back_to };
        self.plan.commands.push(Command::Relocate {
            server: name.clone(),
            token: assignment.token,
            to,
            term: self.term,
        });
    }

    /// Stops a server whose prerequisite is down or due to stop, and returns whether it did.
    fn order_stop(&mut self, (name, server): Member<'_>) -> bool {
        let Some(assignment) = server.assignment() else { return false };
        if !server.is_staying() {
            if let Some(dependent) = self.state.stop_blocker(name) {
                self.wait(name, format!("waiting for {dependent} to stop first"));
            }
            return false;
        }

        let must_stop = self.state.prerequisites(name).iter().any(|(_, other)| !other.is_staying())
            && self.state.pause_of(server).is_none();
        if must_stop {
            self.relocate((name, server), &assignment.machine, Cause::Dependency);
        }
        must_stop
    }

    /// Plans a server that has no machine. `home` is its group's machine, which the first placed member decides.
    fn unassigned(&mut self, member: Member<'_>, home: &mut Option<MachineName>) {
        let outcome = match held_on(self.state, member.0) {
            Some(machine) => recover::resume(self, member, machine),
            None => self.try_start(member, home),
        };
        if let Err(reason) = outcome {
            self.hold(member, reason);
        }
    }

    /// Leaves a server waiting. The wait may be long, so an elapsed grace period is recorded, and fencing no longer
    /// looks like the obstacle. That record would end the retries of a fence hook, so a server with one does not get
    /// it.
    fn hold(&mut self, (name, server): Member<'_>, reason: String) {
        if let Placement::Expired(old) = &server.placement
            && old.fence.is_none()
            && !server.spec.hooks.contains_key(&HookStep::Fence)
            && held_on(self.state, name).is_none()
            && self.brake.is_none()
            && self.state.pause_of(server).is_none()
            && let Ok(Some(proof)) = self.proof((name, server))
        {
            self.plan.commands.push(Command::ProveDead {
                server: name.clone(),
                token: old.token,
                proof,
                term: self.term,
            });
        }
        self.wait(name, reason);
    }

    /// Assigns, settles or gives up a server that has no machine, or returns why it must wait.
    fn try_start(&mut self, (name, server): Member<'_>, home: &mut Option<MachineName>) -> Result<(), String> {
        let (state, term) = (self.state, self.term);
        let (expired, is_sent) = match &server.placement {
            Placement::Unplaced { next } => (None, next.is_some()),
            Placement::Expired(expired) => (Some(expired), false),
            Placement::Assigned(_) | Placement::Failed { .. } => return Ok(()),
        };

        // Fencing comes first, even for a server that is to stay stopped: its old instance may still be alive.
        let fence = self.proof((name, server))?;
        let settle = || {
            expired.map(|old| Command::Settle { server: name.clone(), token: old.token, fence: fence.clone(), term })
        };
        if server.wanted == Wanted::Stopped {
            self.plan.commands.extend(settle());
            return Ok(());
        }

        // A server that was sent somewhere was stopped only for that, so neither a pause nor old failures keep it down.
        let resume_machine = if is_sent { None } else { self.machine_while_paused((name, server), home.as_ref())? };

        // The brake delays only the servers whose assignments have expired.
        if let (Some((why, left)), Some(_)) = (&self.brake, expired) {
            self.plan.schedule_round(*left);
            return Err(why.clone());
        }

        // Without a limit, the server is only reported as failed, and the next round retries it.
        let out_of_attempts = self.out_of_attempts((name, server));
        if let Some(why) = out_of_attempts.clone().filter(|_| is_retried(state, &server.spec.restart)) {
            recover::declare_failed(self, (name, server), why);
            return Ok(());
        }

        // An expired assignment is settled first. A later round can then give the server up.
        if let Some(why) = out_of_attempts.or_else(|| poison(state, (name, server)).filter(|_| !is_sent)) {
            self.plan.commands.push(settle().unwrap_or(Command::GiveUp {
                server: name.clone(),
                why: why.into(),
                term,
            }));
            return Ok(());
        }

        // Choose the machine. A paused server has only its own, and displaces nothing.
        self.await_related(name)?;
        if resume_machine.is_none() {
            self.await_capacity((name, server), home.as_ref())?;
        }
        let machine = self.pick((name, server), resume_machine.or(home.as_ref()))?;
        if let Some(member) = state.group_blocker(name, &machine) {
            return Err(format!("waiting for {member} in its group to stop"));
        }
        self.back_off((name, server), &machine).inspect_err(|_| {
            // Until it counts as failed, the wait is short, so a less important server must not take its room.
            if retrying(state, name).is_none() && self.displacements.priorities.is_raised(name) {
                self.load.reserve(&machine, (name, server));
            }
        })?;

        // The first member to be placed decides the group's machine, and the later ones must still find capacity there.
        self.assign((name, server), machine.clone(), fence)?;
        if home.replace(machine.clone()).is_none() {
            self.load.reserve_group(state, &machine, name);
        }
        Ok(())
    }

    /// Returns the only machine on which a paused server may start, or `None` if it is not paused.
    ///
    /// A pause suspends failover and restarts. It must not keep a server down that only lost its lease for a while.
    fn machine_while_paused(
        &self,
        (name, server): Member<'_>,
        home: Option<&MachineName>,
    ) -> Result<Option<&'a MachineName>, String> {
        let Some(pause) = self.state.pause_of(server) else { return Ok(None) };
        let resume_machine = resumes_on(self.state, name).filter(|machine| home.is_none_or(|home| home == *machine));
        let resume_machine = resume_machine.ok_or_else(|| format!("paused: {}", pause.why))?;
        match check_joining(self.state, &self.load, (name, server), resume_machine) {
            Err(reason) if reason.is_lasting() => {
                Err(format!("paused: {}; it can start only on {resume_machine}: {reason}", pause.why))
            }
            _ => Ok(Some(resume_machine)),
        }
    }

    /// Fails until a server's prerequisites run, and the lost members of its group are fenced.
    fn await_related(&mut self, name: &ServerName) -> Result<(), String> {
        let state = self.state;
        if let Some(prerequisite) = state.start_blocker(name) {
            return Err(format!("waiting for {prerequisite} to run first"));
        }
        // Of a member whose mounts are held, nothing runs, and the group starts on its machine.
        for member in state.group(name).into_iter().filter(|(member, _)| held_on(state, member).is_none()) {
            self.proof(member).map_err(|reason| format!("{} in its group: {reason}", member.0))?;
        }
        Ok(())
    }

    fn assign(
        &mut self,
        (name, server): Member<'_>,
        machine: MachineName,
        fence: Option<FenceProof>,
    ) -> Result<(), String> {
        debug_assert_eq!(
            fence.is_some(),
            matches!(server.placement, Placement::Expired(_)),
            "{name} needs a proof of death exactly if its assignment has expired"
        );
        debug_assert!(should_run(server) && server.assignment().is_none(), "{name} is not waiting for a machine");

        let (state, term) = (self.state, self.term);
        let session = state.machine(&machine).and_then(|machine| machine.session);
        let session = session.ok_or_else(|| format!("{machine}: {}", Unfit::NotConnected))?;

        // Record the load now, so that the rest of this round does not give the capacity to another server.
        self.load.give(state, &machine, name, server);
        if !disks::are_checked(self, name, &machine) {
            return Ok(());
        }
        let (after, cause) = (server.last_token, cause(server));
        self.plan.commands.push(Command::Assign(Assign {
            server: name.clone(),
            machine,
            session,
            after,
            fence,
            cause,
            term,
        }));
        Ok(())
    }

    /// Returns why a server has failed: it has failed too often, and no eligible machine is left to try.
    fn out_of_attempts(&mut self, member: Member<'_>) -> Option<String> {
        let state = self.state;
        let (name, server) = member;
        let reason = exhausted(state, server)?;

        // An untried machine still counts if displacing other servers would free capacity on it.
        let is_over = retry::is_over_budget(state, member)
            && has_no_fit(&retry::rank_remaining(state, &self.load, member).choice)
            && (state.start_blocker(name).is_some() || displace::free_capacity(self, member).is_none());
        is_over.then_some(reason)
    }

    /// Fails while other servers free capacity for this one, or while its group moves on to an untried machine.
    fn await_capacity(&mut self, member: Member<'_>, home: Option<&MachineName>) -> Result<(), String> {
        let state = self.state;
        let (_, server) = member;
        let must_move_on = home.is_some_and(|home| retry::excluded(state, &[member]).contains(home));
        let is_ruled_out = |to| check_joining(state, &self.load, member, to).is_err_and(|reason| reason.is_lasting());
        let is_expected = matches!(&server.placement, Placement::Unplaced { next: Some(next) }
            if state.machine(&next.machine).is_some_and(|machine| machine.suspected.is_some()));

        // Displace nothing for a server that can join its group, or that waits for a suspected target to respond.
        if must_move_on || home.map_or(!is_expected, is_ruled_out) {
            displace::free_capacity(self, member).map_or(Ok(()), Err)?;
        }

        if must_move_on {
            self.plan.schedule_start_timeout(&self.load);
            return Err("waiting for its group to move to a machine that it has not tried".into());
        }
        Ok(())
    }

    /// Returns the proof that an expired instance is dead, or why there is none yet.
    fn proof(&mut self, (name, server): Member<'_>) -> Result<Option<FenceProof>, String> {
        let Placement::Expired(expired) = &server.placement else { return Ok(None) };
        match fenced(self.state, self.observed, self.now, name, expired) {
            Fenced::Yes(proof) => Ok(Some(proof)),
            Fenced::In(left) => {
                self.plan.schedule_round(left);
                Err(format!("waiting for the grace period: {} ms left", left.as_millis()))
            }
            Fenced::Never => Err(format!("waiting for proof that its instance on {} is dead", expired.machine)),
        }
    }

    /// Returns the machine on which a server can start now.
    fn pick(&mut self, (name, server): Member<'_>, home: Option<&MachineName>) -> Result<MachineName, String> {
        let ranking = retry::rank_remaining(self.state, &self.load, (name, server));
        let arranged = self.arranged.as_mut().filter(|_| home.is_none());
        let arranged = arranged.map_or(Ok(None), |arranged| arranged.choose(name, &ranking.choice));
        let best = home.or(arranged.as_ref().ok().and_then(Option::as_ref)).or(ranking.choice.fit.first());

        let awaits = best.is_some_and(|machine| awaits_set(self.state, &server.spec, machine));
        let limit = self.state.policy().concurrent_starts;
        if limit > 0 && self.load.other_starts(name, awaits) >= limit {
            self.plan.schedule_start_timeout(&self.load);
            return Err(format!("the limit of {limit} concurrent starts has been reached"));
        }

        // A server that is tied to a machine has no alternative, so its earlier failures there are no obstacle.
        if let Some(home) = home {
            return match check_joining(self.state, &self.load, (name, server), home) {
                Err(rejection) if !matches!(rejection.why, Unfit::FailedThere(_)) => {
                    self.plan.schedule_start_timeout(&self.load);
                    let tie =
                        if self.state.pause_of(server).is_some() { "it can start only" } else { "its group runs" };
                    Err(format!("{tie} on {home}: {rejection}"))
                }
                _ => Ok(home.clone()),
            };
        }

        // A start slot also becomes free when a start times out, which changes nothing in the state.
        if ranking.choice.unfit.values().any(Unfit::is_awaited) {
            self.plan.schedule_start_timeout(&self.load);
        }
        standby::awaited(self.state, (name, server), &ranking.choice).map_or(Ok(()), Err)?;

        // A server waits for a machine that was chosen for it. A server that only had to leave takes any machine.
        if let Placement::Unplaced { next: Some(next) } = &server.placement
            && !matches!(next.cause, Cause::Drained | Cause::NetworkLost)
            && let Some(reason) = ranking.choice.unfit.get(&next.machine).filter(|reason| reason.is_passing())
        {
            return Err(format!("{}: {reason}", next.machine));
        }

        arranged.as_ref().map_err(Clone::clone)?;
        best.cloned().ok_or_else(|| match self.state.preempted_by(name) {
            Some(other) => format!("preempted by {other}; {}", describe_unfit(ranking.reasons())),
            None => describe_unfit(ranking.reasons()),
        })
    }

    fn back_off(&mut self, (name, server): Member<'_>, machine: &MachineName) -> Result<(), String> {
        let Some(token) = backoff::failed_token(server) else { return Ok(()) };
        let since = self.observed.expired.get(&(name.clone(), token)).copied().unwrap_or(self.now);
        let delay = backoff::delay(self.state, (name, server), machine);
        let left = (since + delay).saturating_sub(self.now);
        if left.is_zero() {
            return Ok(());
        }
        self.plan.schedule_round(left);
        Err(format!("it keeps failing: backing off for {} ms before trying {machine}", delay.as_millis()))
    }
}
