//! Scenarios in which a disk or a resource outlives its server's processes. They use the liveness mode's hosts.
//!
//! The specs are written as a user writes them, and some come from the failover guide. The model keeps whatever a server
//! has attached until an agent releases it or its host loses power, whatever the product concludes from the spec.

use leaseward_state::rules::SafetyRule::{ConnectedAgent, ProofOnly, Reset, ResetHandOver, ResetQuorum};
use leaseward_state::{Command, SessionId};

use super::liveness::{
    Definition, MEMBER, define, on, pick, runs_on, site, until_status_has, {self},
};
use super::{Scenario, Setup};
use crate::clocks::{SECOND, WorldTime};
use crate::harness::{Harness, OperatorRequest};
use crate::mutant::Mutant::Capability;
use crate::workload::liveness::VOTERS;
use crate::workload::name;

const GUIDE: &str = include_str!("../../../../docs/how-to/failover.md");

const COMMAND: &str = "command = ['/srv/db']";
const GRACE: &str = "grace = '30s'";
const GUEST: &str = "ocf = { agent = 'heartbeat:VirtualDomain' }";
const CONTAINER: &str = "command = ['docker', 'run', 'db']";

/// It exceeds [`GRACE`], and the time for which an agent must be stuck.
const PATIENCE: WorldTime = 35 * SECOND;

const BOUND: WorldTime = 20 * SECOND;

pub(super) const RANDOM: Scenario = Scenario { name: "attachments", setup: site, script: random, detects: &[] };

macro_rules! staged {
    ($($constant:ident = $name:literal, $setup:ident, $script:ident, [$($rule:ident),*];)*) => {$(
        pub(super) const $constant: Scenario =
            Scenario { name: $name, setup: $setup, script: $script, detects: &[$(Capability($rule)),*] };
    )*};
}

staged! {
    STOPPED_AGENT = "stopped-agent", site, stopped_agent, [ProofOnly];
    FAILED_HOOK = "failed-hook", site, failed_hook, [ProofOnly];
    GUIDE_SPEC = "guide-spec", watchdogs, guide_spec, [ProofOnly];
    RETURNED_HOST = "returned-host", site, returned_host, [ConnectedAgent];
    DEAD_STORAGE = "dead-storage", site, dead_storage_with_hook, [Reset, ResetHandOver];
    DEAD_STORAGE_WATCHDOG = "dead-storage-watchdog", watchdogs, dead_storage_with_watchdog, [];
    DEAD_STORAGE_QUORUM = "dead-storage-quorum", site, dead_storage_quorum, [ResetQuorum];
}

fn watchdogs() -> Setup {
    Setup { mounts: 1, ..site() }
}

/// Returns the guide's TOML block that begins with this key.
fn guide(key: &str) -> &'static str {
    let mut blocks = GUIDE.split("```toml").skip(1).filter_map(|rest| rest.split("```").next());
    blocks.find(|block| block.trim_start().starts_with(key)).expect("the guide has the block")
}

/// Returns a server with this spec, which attaches something to its host.
fn attaching(lines: &[&str], candidates: &[usize]) -> Definition {
    on(candidates, 1).attaching(lines.join("\n"))
}

/// As `liveness`, with the specs that people write for a disk, a guest or a container.
fn random(harness: &mut Harness) {
    let (disk, hook) = (guide("mounts"), guide("hooks.fence"));
    let specs: [&[&str]; 7] = [
        &[COMMAND, disk],
        &[COMMAND, disk, GRACE],
        &[COMMAND, disk, hook],
        &[COMMAND, disk, hook, "grace = '1s'"],
        &[GUEST],
        &[GUEST, hook],
        &[CONTAINER],
    ];
    let mut definitions = liveness::random_definitions(harness);
    for (number, definition) in definitions.iter_mut().enumerate().step_by(2) {
        let spec = specs[pick(harness, specs.len())].join("\n").replace("pay", &format!("s{number}"));
        *definition = std::mem::take(definition).attaching(spec);
    }
    liveness::run_random_faults(harness, definitions);
}

/// Ends an agent's process for good. Its host stays on.
fn stop_agent(harness: &mut Harness, id: usize) {
    harness.crash(id, false);
    harness.checker.site(|site| site.repaired.remove(&id));
}

fn until_runs_on(harness: &mut Harness, machine: usize, bound: WorldTime) {
    harness.until(&format!("the server runs on m{machine}"), bound, |harness| runs_on(harness, 0) == Some(machine));
}

/// The agent of a disk with only a `grace` is stopped. The disk waits for the operator, as `status` had said.
fn stopped_agent(harness: &mut Harness) {
    define(harness, vec![attaching(&[COMMAND, guide("mounts"), GRACE], &[3, 0])]);
    let is_warned = harness.status().is_some_and(|it| it.problems.iter().any(|it| it.kind == "fence_missing"));
    stop_agent(harness, MEMBER);
    harness.run_for(PATIENCE);
    harness.until("status had said that the failover would wait", 0, |_| is_warned);
    harness.check_always_one(BOUND);

    harness.power_off(MEMBER);
    harness.submit(OperatorRequest::Write(Command::ConfirmDead { machine: name("m3"), by: "operator".into() }));
    until_runs_on(harness, 0, BOUND);
}

/// A guest's agent is stopped, and its power switch does not respond for a while.
fn failed_hook(harness: &mut Harness) {
    define(harness, vec![attaching(&[GUEST, guide("hooks.fence")], &[3, 0])]);
    harness.checker.site(|site| site.broken_switches.insert(MEMBER));
    stop_agent(harness, MEMBER);
    until_status_has(harness, "fence_hook_failing", "the power switch does not respond");
    harness.check_always_one(BOUND);

    harness.checker.site(|site| site.broken_switches.clear());
    until_runs_on(harness, 0, BOUND);
}

/// The guide's server is cut off, and cannot release its disk. It fails over unaided, because its machine has a watchdog.
fn guide_spec(harness: &mut Harness) {
    define(harness, vec![attaching(&[guide("command"), guide("mounts")], &[1, 2])]);
    kill_storage(harness, VOTERS + 1);
    harness.isolate(VOTERS + 1, harness.voters(), true);
    until_runs_on(harness, 2, BOUND);
}

fn kill_storage(harness: &mut Harness, id: usize) {
    let boot = harness.world.machines[id].host.boots();
    harness.checker.site(|site| site.dead_storage = Some((id, boot)));
}

/// A machine loses its session and returns, but cannot release a network file system. Its grace period must not elapse.
fn returned_host(harness: &mut Harness) {
    let mount = "mounts = [{ device = 'nas:/db', at = '/db', type = 'nfs4' }]";
    define(harness, vec![attaching(&[COMMAND, mount, GRACE], &[3, 0])]);
    kill_storage(harness, MEMBER);
    harness.end_session_of(MEMBER);
    harness.run_for(PATIENCE);
    until_status_has(harness, "server_down", "reboot m3");

    harness.power_off(MEMBER);
    harness.boot(MEMBER);
    until_runs_on(harness, 0, BOUND);
}

fn session_of(harness: &Harness, machine: &str) -> Option<SessionId> {
    harness.leader_state()?.machine(&name(machine))?.session
}

fn dead_storage_with_hook(harness: &mut Harness) {
    dead_storage(harness, &[COMMAND, guide("mounts"), guide("hooks.fence")]);
}

fn dead_storage_with_watchdog(harness: &mut Harness) {
    dead_storage(harness, &[COMMAND, guide("mounts")]);
}

/// A connected machine cannot release a dead disk. Its other server moves first, and then the machine is reset.
fn dead_storage(harness: &mut Harness, spec: &[&str]) {
    define(harness, vec![attaching(spec, &[3, 0]), on(&[3, 1], 1)]);
    let (session, boot) = (session_of(harness, "m3"), harness.world.machines[MEMBER].host.boots());
    kill_storage(harness, MEMBER);
    harness.move_server("m0");

    harness.run_for(25 * SECOND);
    harness.until("a short stall moves nothing", 0, |harness| runs_on(harness, 1) == Some(3));

    // The other server takes its time to stop, and must get it.
    harness.checker.set_ignores_stop_signals(MEMBER, true);
    harness
        .until("the reset begins", BOUND, |harness| harness.leader_state().is_some_and(|it| it.resets().count() > 0));
    harness.run_for(3 * SECOND);
    harness.until("the session lasts until the hand-over has ended", 0, |harness| session_of(harness, "m3") == session);
    harness.checker.set_ignores_stop_signals(MEMBER, false);

    // A machine that is back before its watchdog's proof is due gets the server again.
    harness.until("the server runs again", BOUND, |harness| {
        let has_booted = harness.world.machines[MEMBER].host.boots() > boot;
        runs_on(harness, 0).is_some_and(|machine| machine == 0 || has_booted)
    });
    harness.until("the machine boots, and takes servers again", BOUND, |harness| {
        let is_open = |state: &leaseward_state::State| state.machines().all(|(_, it)| it.cordoned.is_none());
        harness.world.machines[MEMBER].host.boots() > boot && harness.leader_state().is_some_and(|it| is_open(&it))
    });
    harness.check_always_one(BOUND);
}

/// The stuck machine has one of the last two voters, so its reset waits until the third is back.
fn dead_storage_quorum(harness: &mut Harness) {
    define(harness, vec![attaching(&[COMMAND, guide("mounts"), guide("hooks.fence")], &[1, 0])]);
    harness.power_off(2);
    kill_storage(harness, VOTERS + 1);
    harness.move_server("m0");
    harness.run_for(PATIENCE + 10 * SECOND);
    harness.until("the quorum is spared", 0, |harness| harness.checker.counted("hosts switched off") == 0);
    until_status_has(harness, "machine_stuck", "would cost the quorum");

    harness.whole_host(2).into_iter().for_each(|id| harness.boot(id));
    until_runs_on(harness, 0, PATIENCE + BOUND);
}
