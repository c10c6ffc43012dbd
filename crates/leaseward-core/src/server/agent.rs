//! The agent during one session: runs its servers, and passes config sets, probes and hand-overs between its tasks.
//!
//! `reconciler` decides what happens to the servers, and states the invariants. `server_loop` performs its decisions.

pub(crate) mod actions;
mod corrections;
pub(crate) mod disks;
pub(crate) mod grants;
pub(crate) mod hand_over;
mod held_mounts;
pub(crate) mod kills;
pub(crate) mod network;
mod order_polls;
mod reconciler;
pub(crate) mod server_loop;
mod standby;
pub(crate) mod supervise;
mod units;
pub(crate) mod views;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use leaseward_machine::{Adopted, Supervisor, SupervisorEvent};
use leaseward_os::TaskSet;
use leaseward_raft::net::wire::MachineView;
use leaseward_state::server::ServerSpec;
use leaseward_state::standby::CheckKind;
use leaseward_state::{Command, Failure, Revision, ServerName, SetName};
use leaseward_sync::member::{Report, Wanted};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tracing::info;

use self::grants::{renew_last, sweep};
use self::kills::Kills;
use self::server_loop::{LoopContext, ServerLoop};
use crate::client::Client;
use crate::client::keepalive::Keeper;
use crate::config::agent::wanted_sets;
use crate::machine::AgentConfig;
use crate::machine::handle::Requests;
use crate::machine::reporter::Reporter;
use crate::machine::sets::SharedSets;

/// The pause before a failed step is retried.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Why the loop ended.
pub(crate) enum Ended {
    /// The agent is stopping.
    Stopped,
    /// The session is over.
    SessionOver,
    /// A hand-over was requested. Holds the specs of the servers that may be running.
    HandOver(BTreeMap<ServerName, ServerSpec>),
}

/// The loop of one session.
pub(crate) struct SessionLoop<'a> {
    pub(crate) config: &'a AgentConfig,
    pub(crate) client: &'a Client,
    pub(crate) supervisor: &'a Supervisor,
    pub(crate) requests: &'a Requests,
    pub(crate) kills: &'a Kills,
    pub(crate) events: &'a mut mpsc::Receiver<SupervisorEvent>,
    pub(crate) reports: &'a mpsc::Sender<Command>,
    pub(crate) wanted: &'a watch::Sender<Wanted>,
    pub(crate) synced: &'a mut mpsc::Receiver<Report>,
    /// The latest report of each config set. It outlives the session.
    pub(crate) set_reports: &'a mut BTreeMap<SetName, Report>,
    pub(crate) shared_sets: &'a watch::Sender<SharedSets>,
    pub(crate) keepalive: &'a Keeper,
    /// Cancelled once the cluster has this agent's profile.
    pub(crate) profile_sent: CancellationToken,
}

impl SessionLoop<'_> {
    pub(crate) async fn run(self, adopted: &[Adopted], stop: &CancellationToken) -> Ended {
        let Self {
            config,
            client,
            supervisor,
            requests,
            kills,
            events,
            reports,
            wanted,
            synced,
            set_reports,
            shared_sets,
            keepalive,
            profile_sent,
        } = self;
        let (machine, kills) = (&config.machine, kills.clone());
        let readiness = config.readiness.is_probed().then(|| Arc::clone(&config.readiness));
        let context = LoopContext { machine, client, keepalive, supervisor, events, reports, kills, readiness };
        let mut servers = ServerLoop::new(context, adopted);
        servers.profile_sent = Some(profile_sent);

        // The machine may have been removed while it was away.
        for report in set_reports.values() {
            servers.record_set(report);
            reports.send(set_report(config, report.clone())).await.ok();
        }

        let (mut helpers, mut views) = (TaskSet::new(), servers.views());
        let reporter = Reporter { client: client.clone(), machine: machine.clone(), session: keepalive.session() };
        helpers.spawn(corrections::follow(client.another(), machine.clone(), supervisor.clone()));
        helpers.spawn(units::follow(reporter.clone(), supervisor.clone(), views.clone(), keepalive.session_status()));
        for kind in [CheckKind::Standby, CheckKind::Preference] {
            let (reporter, supervisor) = (reporter.clone(), supervisor.clone());
            helpers.spawn(standby::follow(kind, reporter, supervisor, views.clone(), keepalive.session_status()));
        }
        // The loop goes on meanwhile, because a planned move needs it to stop the service's companions.
        let mut hand_over = pin!(hand_over::prepare_hand_over(requests, client.another(), machine, keepalive));

        while !servers.is_over() {
            requests.begin_iteration();
            tokio::select! {
                            () = stop.cancelled() => {
                                // The servers outlive this agent, so the next one needs time to adopt them.
                                if servers.has_instances() && !config.renewed_while_stopping.is_zero() {
                                    renew_last(supervisor, keepalive).await;
                                }
                                return Ended::Stopped;
                            }
                            () = &mut hand_over => return Ended::HandOver(servers.into_specs().await),
                            wakeup = servers.wait() => servers.act(wakeup).await,
                            Ok(()) = views.changed() => {
                                let view = views.borrow_and_update();
                                shared_sets.send_modify(|sets| sets.orders.clone_from(&view.sets));
                                want_sets(config, wanted, &view);
                            }
                            Some(report) = synced.recv() => {
                                // The text of a drifted path can quote a failed reload too.
            let state = Failure::from(format!("{:?}", report.state)).public();
                                info!(set = %report.set, applied = report.applied, %state, "config set status");
                                servers.record_set(&report);
                                shared_sets.send_modify(|sets| sets.local.record(&report));
                                set_reports.insert(report.set.clone(), report.clone());
                                reports.send(set_report(config, report)).await.ok();
                            }
                        }
        }

        requests.leave_loop();
        sweep(supervisor).await;
        Ended::SessionOver
    }
}

fn want_sets(config: &AgentConfig, publish: &watch::Sender<Wanted>, view: &MachineView) {
    let wanted = wanted_sets(view);
    if view.revision > Revision(0) {
        config.readiness.has(wanted.keys());
    }
    publish.send_if_modified(|current| {
        let changed = *current != wanted;
        *current = wanted;
        changed
    });
}

fn set_report(config: &AgentConfig, Report { set, applied, state, terms }: Report) -> Command {
    Command::ReportSyncUnder { machine: config.machine.clone(), set, applied, state, terms: Box::new(terms) }
}
