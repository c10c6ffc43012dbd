//! Starts the optional workloads, and requires each to make progress once the faults have ended.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use leaseward::ServerName;
use leaseward_core::internal::run_timers;
use leaseward_raft::runtime::clock::ClockKind;
use leaseward_state::State;
use leaseward_state::server::ServerSpec;

use super::Harness;
use super::operator::{OperatorRequest, operator, with_token};
use crate::clocks::{MS, SECOND};
use crate::voter::{Backend, Tasks};
use crate::workload::{AFTER, WITH, Workload, keys, name, notifications, pair, placement, services, tokens, work};

impl Harness {
    pub(crate) fn has(&self, workload: Workload) -> bool {
        self.setup.workloads.contains(&workload)
    }

    /// Returns how many servers should execute, with the store's instances and its address.
    pub(super) fn all_servers(&self) -> usize {
        self.setup.servers + if self.has(Workload::Store) { self.setup.agents + 1 } else { 0 }
    }

    pub(crate) fn leader_state(&self) -> Option<Arc<State>> {
        let published = self.replica(self.leader()?)?.published();
        Some(Arc::clone(&published.borrow().state))
    }

    /// Runs until each of these has been counted once more.
    pub(crate) fn until_counted(&mut self, counters: &[&str]) {
        let before: Vec<u64> = counters.iter().map(|counter| self.checker.counted(counter)).collect();
        for (counter, before) in counters.iter().zip(before) {
            self.until(counter, 60 * SECOND, |harness| harness.checker.counted(counter) > before);
        }
    }

    pub(super) fn start_operator(&mut self, voters: Vec<String>) {
        // With tokens, the operator's host only creates the first one. The leader's API runs the requests after that.
        let requests = if self.has(Workload::Tokens) {
            Arc::new(Mutex::new(VecDeque::from([OperatorRequest::Write(tokens::create_admin())])))
        } else {
            Arc::clone(&self.requests)
        };
        self.world.install(self.ops(), operator(voters, requests, self.checker.clone()));
        self.world.boot(self.ops());
        if self.has(Workload::Tokens) {
            self.until_counted(&["writes with tokens"]);
        }
    }

    pub(super) fn voter_tasks(&self) -> Tasks {
        let (workloads, checker, requests) = (self.setup.workloads, self.checker.clone(), Arc::clone(&self.requests));
        let departures = matches!(self.setup.backend, Backend::RaftPair).then(|| Arc::clone(&self.departures));
        Arc::new(move |host, replica| {
            if let Some(departures) = &departures {
                tokio::spawn(pair::serve(host.id(), replica.clone(), Arc::clone(departures)));
            }
            if let Some(leadership) = replica.leadership().filter(|_| workloads.contains(&Workload::Timers)) {
                let replica = replica.clone();
                tokio::spawn(async move { run_timers(&replica, leadership).await });
            }
            if workloads.contains(&Workload::Canaries) {
                crate::workload::canaries::lead(replica);
            }
            if workloads.contains(&Workload::Notifications) {
                notifications::start(Arc::clone(host), checker.clone(), replica);
            }
            if workloads.contains(&Workload::Backups) {
                crate::workload::backups::start(host, replica);
            }
            if workloads.contains(&Workload::Readiness) {
                let (replica, checker) = (replica.clone(), checker.clone());
                tokio::spawn(async move {
                    while replica.check_ready().await.is_err() {
                        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
                    }
                    checker.count("ready nodes");
                });
            }
            if workloads.contains(&Workload::Liveness) {
                crate::workload::liveness::start(host, &checker, replica);
            }
            if workloads.contains(&Workload::Transfers) {
                tokio::spawn(crate::workload::transfers::send(host.id(), checker.clone(), replica.clone()));
            }
            if workloads.contains(&Workload::Keys) {
                keys::start(host, &checker, replica);
            }
            if workloads.contains(&Workload::Tokens) {
                tokio::spawn(with_token(replica.clone(), Arc::clone(&requests)));
                tokio::spawn(tokens::rotate(Arc::clone(host), checker.clone(), replica.clone()));
                tokio::spawn(tokens::call(Arc::clone(host), checker.clone(), replica.clone()));
            }
        })
    }

    /// Returns a server's spec, and tells the checker its relations.
    pub(super) fn server_spec(&self, server: &ServerName) -> ServerSpec {
        let [with, after] = [WITH, AFTER].map(|pairs| {
            let pair = pairs.iter().find(|(own, _)| self.has(Workload::Groups) && *own == server.as_str());
            pair.map(|(_, other)| name::<ServerName>(other))
        });
        self.checker.relate(server, with.as_ref(), after.as_ref());
        ServerSpec { with, after: Vec::from_iter(after), ..ServerSpec::new(["true"]) }
    }

    pub(super) fn define_service(&mut self, candidates: Vec<ServerName>) {
        if self.has(Workload::Services) {
            self.submit(OperatorRequest::Write(services::define(candidates)));
        }
    }

    pub(super) fn check_workloads(&self) {
        let now = self.world.now;
        for workload in self.setup.workloads {
            match workload {
                Workload::Groups | Workload::Liveness => self.checker.check_groups(now),
                Workload::Services => self.checker.check_service(now),
                Workload::Store => self.check_store(),
                Workload::Placement => {
                    self.checker.check_standbys(now, placement::CHECKED);
                    self.checker.check_strays(now, crate::workload::units::UNIT_SERVER);
                    self.checker.check_stray_mount(now, crate::workload::units::DISK_SERVER);
                    self.checker.check_anti_affinity(now, placement::APART);
                }
                Workload::Timers if now.is_multiple_of(100 * MS) => {
                    if let Some(state) = self.leader_state() {
                        self.checker.read_timer_history(&state);
                    }
                }
                Workload::Backups if now.is_multiple_of(SECOND) => {
                    self.voters().for_each(|id| {
                        crate::workload::backups::check(&self.world.machines[id].host, &self.checker, now);
                    });
                }
                Workload::Timers
                | Workload::Holds
                | Workload::Tokens
                | Workload::Keys
                | Workload::Links
                | Workload::Canaries
                | Workload::Notifications
                | Workload::Readiness
                | Workload::Transfers
                | Workload::Backups => {}
            }
        }
    }

    pub(super) fn heal_workloads(&mut self) {
        self.checker.make_work_endless(false);
        for workload in self.setup.workloads {
            match workload {
                Workload::Timers => {
                    self.agree_on_wall_time();
                    self.until_counted(&["timer runs completed"]);
                    self.run_for(100 * MS);
                    self.checker.check_due_runs(self.world.now, work::EVERY_MS);
                }
                Workload::Store => self.settle_store(300 * MS),
                Workload::Placement
                | Workload::Links
                | Workload::Canaries
                | Workload::Readiness
                | Workload::Liveness
                | Workload::Transfers => {}
                Workload::Backups => {
                    self.until("every voter has a backup of this generation", 30 * SECOND, |harness| {
                        let generation = harness.leader_state().map(|state| state.generation().0);
                        let newest = |id| Some(harness.replica(id)?.local_health().backups?.files.first()?.generation);
                        generation.is_some() && harness.voters().all(|id| newest(id) == generation)
                    });
                }
                Workload::Notifications => self.until("every notification arrives", 60 * SECOND, |harness| {
                    let queued = |state: Arc<State>| Some(state.receiver(&name(notifications::RECEIVER))?.queued);
                    harness.leader_state().and_then(queued) == Some(harness.checker.counted("notifications received"))
                }),
                Workload::Keys => {
                    self.until_counted(&["key reads", "key writes", "key conflicts", "key locks taken"]);
                    self.check_keys();
                }
                Workload::Holds => self.until_counted(&["holds completed"]),
                Workload::Services => self.until("the service is active", 90 * SECOND, |harness| {
                    // Only an operator ends a halt.
                    let is_halted =
                        |state: Arc<State>| state.services().any(|(it, _)| state.service_halt(it).is_some());
                    if harness.world.now.is_multiple_of(SECOND) && harness.leader_state().is_some_and(is_halted) {
                        harness.submit(OperatorRequest::Write(services::move_to("s0")));
                    }
                    !harness.checker.active_in(harness.world.now).is_empty()
                }),
                Workload::Groups => {
                    self.until("dependents restart after their prerequisites", 30 * SECOND, |harness| {
                        harness.checker.are_dependents_current()
                    });
                }
                Workload::Tokens => self.until_counted(&["writes with tokens", "writes of revoked tokens refused"]),
            }
        }
    }

    /// Waits until every watcher of keys has the leader's revision, and checks the history.
    pub(crate) fn check_keys(&mut self) {
        self.until("the watchers of keys catch up", 60 * SECOND, |harness| {
            let revision = harness.leader_state().map(|state| state.kv().revision());
            harness.voters().all(|id| Some(harness.checker.key_cursor(id)) == revision)
        });
        self.checker.check_keys(self.world.now);
    }

    /// Sets the voters' wall clocks, because timers are on hold while those disagree. None goes back behind the
    /// schedule.
    fn agree_on_wall_time(&self) {
        let true_time =
            self.world.machines[self.ops()].host.clock_at(ClockKind::Wall, self.world.now).as_millis() as u64;
        let planned = self.leader_state().and_then(|state| state.timers().map(|(_, timer)| timer.planned_at.0).max());
        let to = (true_time.max(planned.unwrap_or(0)) * MS) as i64;
        for id in self.voters() {
            self.world.machines[id].host.change_clocks(|clocks, now| {
                clocks.step_wall(now, to - clocks.read(ClockKind::Wall, now).as_nanos() as i64);
            });
        }
    }
}
