//! Injects only the faults of `docs/reference/tolerated-faults.md`, and fails at the first stop or lost lease.
//!
//! Every holder is judged by the largest stop budget, a third of the TTL. Hosts have no names, logs or CPU limit, and
//! agents are models. So DNS, unread logs, key-value load and planned restarts are left to the chaos harness.

use std::time::Duration;

use leaseward::LeaseName;
use leaseward_raft::net::wire::{MemberChange, RpcRequest};
use leaseward_raft::postgres::internal::DatabaseModel;
use leaseward_state::Command;
use leaseward_state::internal::SafetyRule;
use leaseward_test_support::tolerated::{
    Action, BURST, Fault, Kind, LOSS_PERCENT, PACKET_BYTES_MAX, TTL_LONG, TTL_MIN, beyond_bounds, schedule,
};

use super::{Scenario, everybody};
use crate::clocks::{At, MS, SECOND};
use crate::mutant::Mutant;
use crate::net::{Firewall, Link};
use crate::stage::{Cast, Errand, Stage};
use crate::voter::Backend;

/// The default TTL, where the bounds are tightest.
pub(super) const SHORT: Scenario =
    Scenario { name: "tolerated", cast: || cast(TTL_MIN, Backend::Raft), play, notices: &[Mutant::Bounds] };

/// The shortest TTL at which loss and delay overlap the other faults.
pub(super) const LONG: Scenario =
    Scenario { name: "tolerated-long", cast: || cast(TTL_LONG, Backend::Raft), play, notices: &[] };

/// The shortest TTL for the PostgreSQL backend.
pub(super) const DATABASE: Scenario = Scenario {
    name: "tolerated-database",
    cast: || cast(TTL_LONG, Backend::Database(DatabaseModel::default())),
    play,
    notices: &[],
};

/// A leader that cannot be called, in each way and for longer than its connections take to time out.
pub(super) const UNREACHABLE: Scenario = Scenario {
    name: "unreachable-leader",
    play: unreachable_leader,
    notices: &[Mutant::Capability(SafetyRule::LeaderProbe)],
    ..SHORT
};

pub(super) const UNREACHABLE_DATABASE: Scenario =
    Scenario { name: "unreachable-leader-database", play: unreachable_leader, ..DATABASE };

fn unreachable_leader(stage: &mut Stage) {
    let (ttl, mut actions) = (stage.cast.ttl, Vec::new());
    for kind in [Kind::LeaderPort, Kind::LeaderBacklog, Kind::LargePackets] {
        let fault = Fault { kind, size: ttl.max(Duration::from_secs(7)), choice: 0 };
        let pause = ttl / 2 + ttl / 4 * stage.world.draw(0, 100) as u32 / 100;
        actions.extend([Action::Wait(pause), Action::Begin(fault), Action::Wait(fault.size), Action::End(fault)]);
    }
    run(stage, actions);
}

fn cast(ttl: Duration, backend: Backend) -> Cast {
    let (holds, effects_take) = ((Duration::from_secs(3_600), Duration::from_secs(3_600)), Duration::ZERO);
    Cast { ttl, backend, clients: 1, registers: 0, holds, effects_take, ..everybody() }
}

fn play(stage: &mut Stage) {
    let (ttl, mut kinds) = (stage.cast.ttl, Kind::ALL.to_vec());
    let has_database = matches!(stage.cast.backend, Backend::Database(_));
    kinds.retain(|kind| match kind {
        Kind::DnsOutage | Kind::KeyLoad | Kind::LogStall | Kind::PlannedRestart => false,
        Kind::DatabaseLatency => has_database,
        // Only the disk of a Raft log is simulated.
        Kind::DiskStall | Kind::AllDisksStall | Kind::DiskFull | Kind::DiskSlow => !has_database,
        _ => true,
    });
    let actions = match stage.mutant {
        Some(Mutant::Bounds) => beyond_bounds(ttl),
        _ => schedule(ttl, &kinds, &mut |below| stage.world.draw(0, below - 1)),
    };
    run(stage, actions);
}

fn run(stage: &mut Stage, actions: Vec<Action>) {
    let Cast { ttl, servers, leases, .. } = stage.cast;
    stage.until("the lease is held", 20 * SECOND, |stage| stage.judge.holder().is_some());
    // Only an interruption is healed on one host, and nothing begins during it.
    let mut host = 0;
    for action in actions {
        match action {
            Action::Begin(fault) => {
                host = aim(stage, fault);
                let (kind, on) = (fault.kind.name(), stage.world.machines[host].host.name());
                stage.world.say(&format!("{kind} on {on}, {:?}", fault.size));
                stage.judge.count(kind);
                set(stage, fault, host, true);
            }
            Action::End(fault) => {
                stage.world.say(&format!("{} ends", fault.kind.name()));
                set(stage, fault, host, false);
            }
            Action::Wait(time) => {
                let stop_reason = |stage: &Stage| stage.judge.stop_reason(servers, leases, ttl / 3);
                stage.meets(time.as_nanos() as At, |stage| stop_reason(stage).is_some());
                if let Some(why) = stop_reason(stage) {
                    stage.judge.violated(stage.world.now, &why);
                }
            }
        }
        if !stage.goes_on() {
            return;
        }
    }
}

/// Returns the host that a fault hits: the leader in half of the cases.
fn aim(stage: &Stage, fault: Fault) -> usize {
    let (leader, voters, any) = (stage.leader().unwrap_or(0), stage.cast.voters, fault.choice / 4);
    match fault.kind {
        Kind::LeaderTransfer => (leader + 1 + any % (voters - 1)) % voters,
        Kind::LeaderLoss | Kind::LeaderPort | Kind::LeaderBacklog | Kind::LargePackets => leader,
        _ if fault.choice % 2 == 1 => leader,
        Kind::DiskStall | Kind::DiskFull | Kind::DiskSlow | Kind::Requests => any % voters,
        // A program that restarts gives up its leases.
        Kind::Restart => any % stage.agents().end,
        _ => (stage.agents().start + any) % stage.ops(),
    }
}

/// Injects or heals a fault.
fn set(stage: &mut Stage, fault: Fault, host: usize, is_on: bool) {
    let (size, variant) = (fault.size.as_nanos() as At, fault.choice & 2 == 0);
    let stall = |id: usize| stage.world.machines[id].host.stall_disk(if is_on { At::MAX } else { 0 });
    match fault.kind {
        Kind::Loss => all_links(stage, |link| link.loses_percent = if is_on { LOSS_PERCENT } else { 0 }),
        Kind::Delay => all_links(stage, |link| link.delay = if is_on { (size * 3 / 4, size) } else { (MS, 2 * MS) }),
        Kind::LeaderLoss if variant && is_on => stage.crash(host, true),
        Kind::LeaderLoss if variant => stage.boot(host),
        Kind::LeaderLoss | Kind::Blackout => stage.isolate(host, 0..=stage.ops(), is_on),
        Kind::LeaderPort => stage.world.net.firewall(host, is_on.then_some(Firewall::Port)),
        Kind::LeaderBacklog => {
            stage.world.net.firewall(host, is_on.then_some(Firewall::NewConnections));
            // Only a host that must connect again notices the fault.
            if is_on && variant {
                (0..=stage.ops()).for_each(|other| stage.world.net.reset(host, other, stage.world.now));
            }
        }
        Kind::LargePackets => {
            stage.world.net.firewall(host, is_on.then_some(Firewall::LargerThan(PACKET_BYTES_MAX)));
            set(stage, Fault { kind: Kind::Requests, ..fault }, (host + 1) % stage.cast.voters, is_on);
        }
        Kind::DiskStall => stall(host),
        Kind::DiskSlow => {
            stage.world.machines[host].host.slow_disk(if is_on { fault.size } else { Duration::from_millis(1) });
        }
        Kind::DiskFull => {
            stage.world.machines[host].host.disk().leave_room(is_on.then_some(0));
            if !is_on {
                stage.boot(host);
            }
        }
        Kind::AllDisksStall => stage.voters().for_each(stall),
        Kind::Restart if is_on => stage.crash(host, false),
        Kind::Restart => stage.boot(host),
        Kind::Starvation => stage.world.machines[host].hold(is_on),
        Kind::DatabaseLatency => {
            if let Backend::Database(model) = &stage.cast.backend {
                model.set_commit_latency(fault.size * u32::from(is_on));
            }
        }
        Kind::DnsOutage | Kind::KeyLoad | Kind::LogStall | Kind::PlannedRestart => unreachable!("it is not scheduled"),
        _ if !is_on => {}
        Kind::ClockBack | Kind::ClockForward => {
            let by = if fault.kind == Kind::ClockBack { -size.cast_signed() } else { size.cast_signed() };
            stage.world.machines[host].host.change_clocks(|clocks, now| clocks.step_wall(now, by));
        }
        Kind::LeaderTransfer => {
            let to = stage.replica(host).map(|replica| replica.node());
            stage.errand(Errand::Ask(RpcRequest::Members(MemberChange::Transfer(to))));
        }
        Kind::Requests => {
            let command = Command::Revoke { lease: LeaseName::new("unused").expect("a name"), token: None };
            (0..BURST).for_each(|_| stage.errand(Errand::WriteAt(host, command.clone())));
        }
    }
}

fn all_links(stage: &Stage, change: impl Fn(&mut Link)) {
    for from in 0..=stage.ops() {
        (0..=stage.ops()).for_each(|to| stage.world.net.link(from, to, &change));
    }
}
