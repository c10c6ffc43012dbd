//! The liveness mode's power switches and its two invariants. No operator acts here.
//!
//! - **Always one.** A server that could run safely runs within a bound. Otherwise `status` says what a person must do.
//! - **Green means survivable.** If `status` says that a voter may fail, any may. A predicted failover happens.

use std::sync::Arc;

use leaseward::ServerName;
use leaseward_failover::predict::predict_deaths;
use leaseward_state::server::{HookStep, Placement, Server};
use leaseward_state::{Command, State};

use super::{Harness, OperatorRequest};
use crate::checker::Status;
use crate::clocks::{MS, SECOND, WorldTime};
use crate::workload::liveness::{VOTERS, host_of};
use crate::workload::name;

/// How long a state must last to count as the cluster's final one. It exceeds the TTL, so every loss has been noticed.
const STEADY_FOR: WorldTime = 2 * SECOND;

/// How long the voters may take to find a broken link among themselves.
const LINKS_KNOWN_WITHIN: WorldTime = 12 * SECOND;

/// What a person must do for a server that cannot run. `docs/explanation/guarantees.md` has the same list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Remedy {
    /// Nothing can prove that its last instance is dead.
    ConfirmDead,
    /// No machine can take it.
    ProvideMachine,
    /// It is suspected of crashing its machines.
    Start,
    /// It waits for another server, which has a remedy of its own.
    OfAnother,
}

impl Harness {
    /// Returns the voter and the agent that share a host with this one.
    pub(crate) fn whole_host(&self, id: usize) -> Vec<usize> {
        match id {
            _ if id < VOTERS => vec![id, id + VOTERS],
            _ if id < 2 * VOTERS => vec![id - VOTERS, id],
            _ => vec![id],
        }
    }

    pub(crate) fn power_off(&mut self, id: usize) {
        self.whole_host(id).into_iter().for_each(|id| self.crash(id, true));
    }

    /// Takes a host away for good.
    pub(crate) fn lose(&mut self, id: usize) {
        self.power_off(id);
        let lost = self.whole_host(id);
        self.checker.site(|site| site.repaired.retain(|id| !lost.contains(id)));
    }

    /// Carries out the fence hooks whose time has come. A host that works boots again afterwards.
    pub(super) fn finish_hooks(&mut self) {
        let now = self.world.now;
        for (number, hook) in self.checker.site(|site| Vec::from_iter(site.hooks.extract_if(.., |_, it| it.due <= now)))
        {
            self.checker.count("hosts switched off");
            self.checker.check_power_off(now, hook);
            self.checker.site(|site| site.finished_hooks.insert(number));
            for id in self.whole_host(hook.target) {
                let boots = self.reboots.get(&id).copied().or(self.world.machines[id].is_up().then_some(now + SECOND));
                self.crash(id, true);
                self.reboots.extend(boots.map(|at| (id, at)));
            }
        }
    }

    /// Runs until the leader has responded to `status`.
    pub(crate) fn status(&mut self) -> Option<Status> {
        self.checker.site(|site| site.status = None);
        self.until("the leader responds to status", 30 * SECOND, |harness| {
            let leader = harness.working_leader();
            harness.checker.site(|site| {
                site.status_request = leader.filter(|_| site.status.is_none());
                site.status.is_some()
            })
        });
        self.checker.site(|site| site.status.take())
    }

    /// A voter that has stalled for good may still think that it leads.
    fn working_leader(&self) -> Option<usize> {
        self.leader().filter(|id| !self.world.machines[*id].is_held())
    }

    fn working_state(&self) -> Option<Arc<State>> {
        self.working_leader().and(self.leader_state())
    }

    /// Checks the first invariant.
    pub(crate) fn check_always_one(&mut self, bound: WorldTime) {
        let (deadline, mut steady_since) = (self.world.now + bound, None);
        while self.is_passing() {
            self.run_for(100 * MS);
            let (now, state) = (self.world.now, self.working_state());
            let remedies =
                state.as_ref().ok_or_else(|| "there is no leader".to_owned()).and_then(|it| self.remedies(it));
            steady_since = remedies.is_ok().then(|| steady_since.unwrap_or(now));

            // A server that is retried has a moment between its attempts in which its problem is not due yet.
            let failure = match remedies {
                Ok(_) if steady_since.is_some_and(|since| now < since + STEADY_FOR) => continue,
                Ok(remedies) => match self.unreported(&remedies) {
                    None => return,
                    Some(failure) => failure,
                },
                Err(failure) => failure,
            };
            if self.world.now >= deadline {
                let problems =
                    self.status().map(|status| Vec::from_iter(status.problems.into_iter().map(|it| it.text)));
                let violation = format!("after {} s, {failure}; status says {problems:?}", bound / SECOND);
                self.checker.violated(self.world.now, &violation);
            }
        }
    }

    /// Returns the remedy of each server that is down, or else names one that could run.
    fn remedies(&self, state: &State) -> Result<Vec<(ServerName, Remedy)>, String> {
        let repaired = self.checker.site(|site| site.repaired.clone());
        let has_session = |id| state.machines().any(|(it, machine)| host_of(it) == id && machine.session.is_some());
        if let Some(id) = self.agents().find(|id| has_session(*id) != repaired.contains(id)) {
            return Err(format!("the session of host {id} does not match its health"));
        }

        let down = state.servers().filter(|(name, _)| !self.runs(name));
        down.map(|(name, server)| {
            let remedy = self.remedy(state, name, server).ok_or_else(|| format!("{name} could run, but is down"))?;
            Ok((name.clone(), remedy))
        })
        .collect()
    }

    pub(super) fn runs(&self, server: &ServerName) -> bool {
        let host = self.checker.host_of(self.world.now, server.as_str());
        host.is_some_and(|host| self.checker.site(|site| site.repaired.contains(&host)))
    }

    fn remedy(&self, state: &State, name: &ServerName, server: &Server) -> Option<Remedy> {
        let own_remedy = |name: &ServerName, server: &Server| match &server.placement {
            Placement::Failed { why } if why.reason().starts_with("poison") => Some(Remedy::Start),
            Placement::Expired(lost) if lost.fence.is_none() => {
                let (host, has_hook) = (host_of(&lost.machine), server.spec.hooks.contains_key(&HookStep::Fence));
                let is_hopeless = self.checker.site(|it| {
                    let has_switch = has_hook && !it.broken_switches.contains(&host);
                    it.disk_servers.contains(name) && !has_switch && !it.repaired.contains(&host)
                });
                is_hopeless.then_some(Remedy::ConfirmDead)
            }
            _ => None,
        };
        let waits = state.prerequisites(name).iter().any(|(other, _)| !self.runs(other))
            || state.group(name).iter().any(|(other, member)| own_remedy(other, member) == Some(Remedy::ConfirmDead));
        own_remedy(name, server)
            .or(waits.then_some(Remedy::OfAnother))
            .or_else(|| (!self.is_placeable(state, name)).then_some(Remedy::ProvideMachine))
    }

    /// Describes a server whose remedy `status` does not give.
    fn unreported(&mut self, remedies: &[(ServerName, Remedy)]) -> Option<String> {
        let problems = if remedies.is_empty() { return None } else { self.status()?.problems };
        let missing = remedies.iter().find(|(server, remedy)| {
            let mut own =
                problems.iter().filter(|it| it.object_kind == "server" && it.name == server.as_str() && it.degrades);
            !own.any(|problem| match remedy {
                Remedy::ConfirmDead => problem.next.contains("machine confirm-dead"),
                Remedy::Start => problem.kind == "server_failed" && problem.text.contains("poison"),
                Remedy::ProvideMachine => problem.kind == "server_failed" || problem.text.contains("has no machine: "),
                Remedy::OfAnother => true,
            })
        });
        remedies.iter().for_each(|_| self.checker.count("servers that need a person"));
        missing.map(|(server, remedy)| format!("{server} is down, and status does not give {remedy:?}"))
    }

    /// Checks the second invariant, with the loss of the host of `voter` if one may fail, and otherwise of the machine
    /// that has no voter. `faults_changed` is when the last fault began or ended.
    pub(crate) fn check_survivable(&mut self, faults_changed: WorldTime, voter: usize, bound: WorldTime) {
        self.run_for((faults_changed + LINKS_KNOWN_WITHIN).saturating_sub(self.world.now));
        let Some((status, state)) = self.status().zip(self.working_state()) else { return };
        let lost = if status.spare > 0 { voter + VOTERS } else { 2 * VOTERS };
        self.checker.count(if status.spare > 0 { "spare voters lost" } else { "runs without a spare voter" });

        // The prediction knows nothing of a missing disk or of a power switch, and promises nothing that it cannot place.
        let predicted = predict_deaths(&state, &[name(self.world.machines[lost].host.name())]);
        let is_certain = predicted.iter().all(|it| it.to.is_some())
            && self
                .checker
                .site(|it| it.without_disks.is_empty() && it.busy.is_empty() && it.broken_switches.is_empty());
        self.world.log(&format!("{} voters may fail, and host {lost} is lost for good", status.spare));
        self.lose(lost);

        // A refused command is an entry too.
        self.run_for(STEADY_FOR);
        let before = self.working_state().map_or(state.revision(), |state| state.revision());
        self.submit(OperatorRequest::Write(Command::RemoveMachine { machine: name("none") }));
        self.until("the cluster commits after the loss that status allowed", 20 * SECOND, |harness| {
            harness.working_state().is_some_and(|state| state.revision() > before)
        });
        if is_certain && !predicted.is_empty() {
            self.checker.count("failovers predicted");
            self.until("the predicted failovers happen", bound, |harness| {
                predicted.iter().all(|it| harness.runs(&it.server))
            });
        }
        self.check_always_one(bound);
    }
}
