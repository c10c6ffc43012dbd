//! Injects only the faults of `docs/reference/tolerated-faults.md`, and fails at the first stop or lost lease.
//!
//! A run fails as soon as a session has only its holder's stop budget left. Hosts have no names, logs or CPU limit, and
//! agents are models. So DNS, unread logs, key-value load and planned restarts are left to the chaos harness.

use std::time::Duration;

use leaseward::LeaseName;
use leaseward_raft::net::wire::{MemberChange, RpcRequest};
use leaseward_raft::postgres::DatabaseModel;
use leaseward_state::Command;
use leaseward_state::rules::SafetyRule;
use leaseward_test_support::tolerated::{
    Action, BURST, Fault, Kind, LOSS_PERCENT, PACKET_BYTES_MAX, TTL_LONG, TTL_MIN, beyond_bounds, schedule,
};

use super::sites::set_slow;
use super::{Scenario, full_cluster};
use crate::clocks::{MS, SECOND, WorldTime};
use crate::harness::{Harness, OperatorRequest, Setup};
use crate::mutant::Mutant;
use crate::net::{Firewall, Link};
use crate::voter::Backend;
use crate::workload::Workload;

/// The default TTL, where the bounds are tightest.
pub(super) const SHORT: Scenario =
    Scenario { name: "tolerated", setup: || setup(TTL_MIN, Backend::Raft), script, detects: &[Mutant::Bounds] };

/// The shortest TTL at which loss and delay overlap the other faults.
pub(super) const LONG: Scenario =
    Scenario { name: "tolerated-long", setup: || setup(TTL_LONG, Backend::Raft), script, detects: &[] };

/// The shortest TTL for the PostgreSQL backend.
pub(super) const DATABASE: Scenario = Scenario {
    name: "tolerated-database",
    setup: || setup(TTL_LONG, Backend::Database(DatabaseModel::default())),
    script,
    detects: &[],
};

/// A leader that cannot be called, in each way and for longer than its connections take to time out.
pub(super) const UNREACHABLE: Scenario = Scenario {
    name: "unreachable-leader",
    script: unreachable_leader,
    detects: &[Mutant::Capability(SafetyRule::LeaderProbe)],
    ..SHORT
};

pub(super) const UNREACHABLE_DATABASE: Scenario =
    Scenario { name: "unreachable-leader-database", script: unreachable_leader, ..DATABASE };

fn unreachable_leader(harness: &mut Harness) {
    let (ttl, mut actions) = (harness.setup.ttl, Vec::new());
    for kind in [Kind::LeaderPort, Kind::LeaderBacklog, Kind::LargePackets] {
        let fault = Fault { kind, size: ttl.max(Duration::from_secs(7)), choice: 0 };
        let pause = ttl / 2 + ttl / 4 * harness.world.draw(0, 100) as u32 / 100;
        actions.extend([Action::Wait(pause), Action::Begin(fault), Action::Wait(fault.size), Action::End(fault)]);
    }
    run(harness, actions);
}

fn setup(ttl: Duration, backend: Backend) -> Setup {
    let (holds, effect_delay_max) = ((Duration::from_secs(3_600), Duration::from_secs(3_600)), Duration::ZERO);
    let workloads = &[Workload::Transfers];
    Setup { ttl, backend, clients: 1, registers: 0, holds, effect_delay_max, workloads, ..full_cluster() }
}

fn script(harness: &mut Harness) {
    let (ttl, mut kinds) = (harness.setup.ttl, Kind::ALL.to_vec());
    let has_database = matches!(harness.setup.backend, Backend::Database(_));
    kinds.retain(|kind| match kind {
        Kind::DnsOutage | Kind::KeyLoad | Kind::LogStall | Kind::PlannedRestart => false,
        // Only the disk of a Raft log is simulated.
        Kind::DiskStall | Kind::AllDisksStall | Kind::DiskFull | Kind::DiskSlow => !has_database,
        _ => kind.applies(has_database),
    });
    let actions = match harness.mutant {
        Some(Mutant::Bounds) => beyond_bounds(ttl),
        _ => schedule(ttl, &kinds, &mut |below| harness.world.draw(0, below - 1)),
    };
    run(harness, actions);
}

fn run(harness: &mut Harness, actions: Vec<Action>) {
    let Setup { ttl, servers, leases, .. } = harness.setup;
    harness.until("the lease is held", 20 * SECOND, |harness| harness.checker.holder().is_some());
    // Only an interruption is healed on one host, and nothing begins during it.
    let mut host = 0;
    for action in actions {
        match action {
            Action::Begin(fault) => {
                host = target_host(harness, fault);
                let (kind, on) = (fault.kind.name(), harness.world.machines[host].host.name());
                harness.world.log(&format!("{kind} on {on}, {:?}", fault.size));
                harness.checker.count(kind);
                set(harness, fault, host, true);
            }
            Action::End(fault) => {
                harness.world.log(&format!("{} ends", fault.kind.name()));
                set(harness, fault, host, false);
            }
            Action::Wait(time) => {
                let stop_reason = |harness: &Harness| harness.checker.stop_reason(servers, leases, ttl);
                harness.step_until(time.as_nanos() as WorldTime, |harness| stop_reason(harness).is_some());
                if let Some(reason) = stop_reason(harness) {
                    harness.checker.violated(harness.world.now, &reason);
                }
            }
        }
        if !harness.is_passing() {
            return;
        }
    }
}

/// Returns the host that a fault hits: the leader in half of the cases.
fn target_host(harness: &Harness, fault: Fault) -> usize {
    let (leader, voters, any) = (harness.leader().unwrap_or(0), harness.setup.voters, fault.choice / 4);
    match fault.kind {
        Kind::LeaderTransfer | Kind::SiteLink => (leader + 1 + any % (voters - 1)) % voters,
        Kind::LeaderLoss | Kind::LeaderPort | Kind::LeaderBacklog | Kind::LargePackets => leader,
        _ if fault.choice % 2 == 1 => leader,
        Kind::DiskStall | Kind::DiskFull | Kind::DiskSlow | Kind::Requests | Kind::BulkTransfer => any % voters,
        // A program that restarts gives up its leases.
        Kind::Restart => any % harness.agents().end,
        _ => (harness.agents().start + any) % harness.ops(),
    }
}

/// Injects or heals a fault.
fn set(harness: &mut Harness, fault: Fault, host: usize, is_on: bool) {
    let (size, variant) = (fault.size.as_nanos() as WorldTime, fault.choice & 2 == 0);
    let stall = |id: usize| harness.world.machines[id].host.stall_disk(if is_on { WorldTime::MAX } else { 0 });
    match fault.kind {
        Kind::Loss => all_links(harness, |link| link.loses_percent = if is_on { LOSS_PERCENT } else { 0 }),
        Kind::Delay => all_links(harness, |link| link.delay = if is_on { (size * 3 / 4, size) } else { (MS, 2 * MS) }),
        Kind::LeaderLoss if variant && is_on => harness.crash(host, true),
        Kind::LeaderLoss if variant => harness.boot(host),
        Kind::LeaderLoss | Kind::Blackout => harness.isolate(host, 0..=harness.ops(), is_on),
        Kind::LeaderPort => harness.world.net.firewall(host, is_on.then_some(Firewall::Port)),
        Kind::LeaderBacklog => {
            harness.world.net.firewall(host, is_on.then_some(Firewall::NewConnections));
            // Only a host that must connect again notices the fault.
            if is_on && variant {
                (0..=harness.ops()).for_each(|other| harness.world.net.reset(host, other, harness.world.now));
            }
        }
        Kind::LargePackets => {
            harness.world.net.firewall(host, is_on.then_some(Firewall::LargerThan(PACKET_BYTES_MAX)));
            set(harness, Fault { kind: Kind::Requests, ..fault }, (host + 1) % harness.setup.voters, is_on);
        }
        Kind::SiteLink => {
            // This follower and one machine are cut off from the voter before or after it, and the other machine.
            let (voters, agent) = (harness.setup.voters, harness.agents().start);
            let other = (host + if variant { 1 } else { voters - 1 }) % voters;
            for id in [host, agent + fault.choice % 2] {
                harness.isolate(id, [other, agent + 1 - fault.choice % 2], is_on);
            }
        }
        Kind::BulkTransfer => {
            (0..=harness.ops()).for_each(|to| harness.world.net.link(host, to, |link| set_slow(link, is_on)));
            harness.checker.site(|site| site.sender = is_on.then_some(host));
        }
        Kind::DiskStall => stall(host),
        Kind::DiskSlow => {
            harness.world.machines[host].host.slow_disk(if is_on { fault.size } else { Duration::from_millis(1) });
        }
        Kind::DiskFull => {
            harness.world.machines[host].host.disk().leave_room(is_on.then_some(0));
            if !is_on {
                harness.boot(host);
            }
        }
        Kind::AllDisksStall => harness.voters().for_each(stall),
        Kind::Restart if is_on => harness.crash(host, false),
        Kind::Restart => harness.boot(host),
        Kind::Starvation => harness.world.machines[host].hold(is_on),
        Kind::DatabaseLatency => {
            if let Backend::Database(model) = &harness.setup.backend {
                model.set_commit_latency(fault.size * u32::from(is_on));
            }
        }
        Kind::DnsOutage | Kind::KeyLoad | Kind::LogStall | Kind::PlannedRestart => unreachable!("it is not scheduled"),
        _ if !is_on => {}
        Kind::ClockBack | Kind::ClockForward => {
            let offset = if fault.kind == Kind::ClockBack { -size.cast_signed() } else { size.cast_signed() };
            harness.world.machines[host].host.change_clocks(|clocks, now| clocks.step_wall(now, offset));
        }
        Kind::LeaderTransfer => {
            let to = harness.replica(host).map(|replica| replica.node());
            harness.submit(OperatorRequest::Rpc(RpcRequest::Members(MemberChange::Transfer(to))));
        }
        Kind::Requests => {
            let command = Command::Revoke { lease: LeaseName::new("unused").expect("a name"), token: None };
            (0..BURST).for_each(|_| harness.submit(OperatorRequest::WriteAt(host, command.clone())));
        }
    }
}

fn all_links(harness: &Harness, change: impl Fn(&mut Link)) {
    for from in 0..=harness.ops() {
        (0..=harness.ops()).for_each(|to| harness.world.net.link(from, to, &change));
    }
}
