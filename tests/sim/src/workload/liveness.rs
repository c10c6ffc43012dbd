//! What the liveness mode adds to the hosts: capacities, fence hooks, preference checks and `status`.
//!
//! Voter `nI` and machine `mI` stand for one host, with one address and one power switch. The last machine has no voter.

use std::sync::Arc;
use std::time::Duration;

use leaseward::MachineName;
use leaseward::client::Client;
use leaseward_core::internal::problems::{Sources, Survey, list};
use leaseward_core::internal::{HookRunner, run_fence_hooks, watch_links};
use leaseward_raft::Replica;
use leaseward_raft::net::wire::MachineView;
use leaseward_state::command::OpenMachine;
use leaseward_state::machine::{MachineCommand, MachineProfile};
use leaseward_state::standby::{CheckKind, PreferencePoll, ReportStandby};
use leaseward_state::{Revision, SessionId};
use tokio::sync::watch;
use tokio::time::sleep;

use super::placement::read_orders;
use super::{name, pause};
use crate::checker::{Checker, Status};
use crate::host::Host;
use crate::world::address;

pub(crate) const VOTERS: usize = 3;

/// The capacity of every machine.
pub(crate) const CAPACITY: u32 = 3;

const POLL_EVERY: Duration = Duration::from_millis(20);

/// Returns the host of a machine's agent.
pub(crate) fn host_of(machine: &MachineName) -> usize {
    VOTERS + machine.as_str()[1..].parse::<usize>().expect("a machine is named by its number")
}

pub(crate) fn describe(profile: &mut MachineProfile, host: &Host) {
    let own = Some(host.id() - VOTERS).filter(|voter| *voter < VOTERS).unwrap_or(host.id());
    (profile.capacity, profile.address) = (Some(CAPACITY), address(own).ip().to_string());
}

/// Names the agent's host, as the real agent does before it asks for a session.
pub(crate) async fn identify(client: &Client, open: &OpenMachine, host: &Host, checker: &Checker) {
    let (machine, incarnation) = (open.machine.clone(), open.incarnation.clone());
    if client.write(MachineCommand::Identify { machine, incarnation, host: String::new() }.into()).await.is_ok() {
        checker.site(|site| _ = site.known_since.entry(host.id()).or_insert(host.now()));
    }
}

/// Reports the machine's preference checks for one session. They fail where the standby checks do.
pub(crate) async fn check_preference(
    host: Arc<Host>,
    checker: Checker,
    client: Client,
    session: SessionId,
    views: watch::Receiver<MachineView>,
) {
    let (machine, kind): (MachineName, _) = (name(host.name()), CheckKind::Preference);
    let (mut needed, mut fetched, mut orders) = (Revision(0), Revision(0), Vec::new());
    loop {
        pause(50, 100).await;
        needed = needed.max(views.borrow().revision);
        if fetched < needed {
            (fetched, orders) = read_orders(&client, PreferencePoll(machine.clone()), needed).await;
        }
        let passes = checker.is_fit(host.id());
        for order in orders.iter().filter(|order| order.passed != Some(passes)) {
            let (server, failure) = (order.server.clone(), (!passes).then(|| "it is unfit".into()));
            let report = ReportStandby { machine: machine.clone(), session, server, epoch: order.epoch, failure, kind };
            if let Ok(committed) = client.write_within(report.into(), Duration::from_secs(2)).await {
                needed = committed.revision;
            }
        }
    }
}

/// Starts the real fence hook loop and link checks on a voter, and takes the status there on request.
pub(crate) fn start(host: &Arc<Host>, checker: &Checker, replica: &Replica) {
    // A node kills the hooks that its previous process left behind.
    checker.site(|site| site.hooks.retain(|_, hook| hook.node != host.id()));
    tokio::spawn(watch_links(replica.clone()));
    tokio::spawn(take_status(host.id(), checker.clone(), replica.clone()));

    let (replica, runner) = (replica.clone(), power_switch(Arc::clone(host), checker.clone()));
    let Some(leadership) = replica.leadership() else { return };
    let states = super::states(&replica);
    tokio::spawn(async move { run_fence_hooks(&replica, states, leadership, runner).await });
}

/// Returns the model of a fence hook. The harness switches the host off once the hook's time has passed.
fn power_switch(host: Arc<Host>, checker: Checker) -> HookRunner {
    Arc::new(move |lost, cancel| {
        let (checker, target) = (checker.clone(), host_of(&lost.machine));
        if checker.site(|site| site.broken_switches.contains(&target)) {
            return Box::pin(async { Err("the power switch does not respond".into()) });
        }
        host.log(&format!("starts the fence hook against {}", lost.machine));
        let number = checker.start_hook(host.now(), host.id(), target);
        let hook = tokio::spawn(async move {
            while checker.site(|site| site.hooks.contains_key(&number)) {
                if tokio::time::timeout(POLL_EVERY, cancel.cancelled()).await.is_ok() {
                    checker.count("fence hooks ended early");
                    checker.site(|site| site.hooks.remove(&number));
                }
            }
            checker.site(|site| site.finished_hooks.remove(&number))
        });
        Box::pin(async { hook.await.is_ok_and(|has_finished| has_finished).ok_or_else(|| "killed".into()) })
    })
}

async fn take_status(id: usize, checker: Checker, replica: Replica) {
    loop {
        sleep(POLL_EVERY).await;
        if checker.site(|site| site.status_request.take_if(|asked| *asked == id)).is_none() {
            continue;
        }
        let survey = Survey::take(&replica).await;
        let state = Arc::clone(&replica.published().borrow().state);
        let has_leader = replica.leader().is_some();
        let problems =
            list(Sources { replica: &replica, state: &state, survey: &survey, lost_versions: &[], has_leader });
        let spare = survey.spare_voters(replica.voters_needed(survey.nodes.iter().filter(|node| node.votes).count()));
        checker.site(|site| site.status = Some(Status { problems, spare }));
    }
}
