//! Scenarios in which switch ports keep their carrier, but forward nothing.

use leaseward_state::Command;
use leaseward_state::server::{Announce, FloatingAddress};

use super::{Scenario, machines};
use crate::clocks::SECOND;
use crate::harness::{Harness, Setup};
use crate::workload::{Workload, name};

pub(super) const SILENT_PORTS: Scenario = Scenario {
    name: "silent-ports",
    setup: || Setup { voters: 1, agents: 3, workloads: &[Workload::Links], ..machines() },
    script: silent_ports,
    detects: &[],
};

const SERVER: &str = "s0";

/// The server stays while every port is blocked. It leaves its own port, for the only one that forwards.
fn silent_ports(harness: &mut Harness) {
    let server = |harness: &Harness| harness.leader_state()?.server(&name(SERVER)).cloned();
    let Some(mut spec) = server(harness).map(|server| server.spec) else { return };
    let (ip, interface) = ("10.1.0.1".into(), Some("eth1".into()));
    spec.addresses =
        vec![FloatingAddress { ip, interface, announce: Announce::BeforeStart, tickle: false, network_fence: false }];
    harness.operate(Command::PutServer { server: name(SERVER), spec: spec.into(), if_version: None });
    harness.run_for(3 * SECOND);

    let token = |harness: &Harness| server(harness)?.assignment().map(|assignment| assignment.token);
    let (first, holder) = (token(harness), harness.checker.host_of(harness.world.now, SERVER));
    for is_blocked in [true, false] {
        harness.agents().for_each(|host| harness.checker.block_port(host, is_blocked));
        harness.run_for(4 * SECOND);
        harness.until("a shared fault moves and stops nothing", SECOND, |harness| token(harness) == first);
    }

    let working = harness.agents().rev().find(|host| Some(*host) != holder);
    harness.agents().for_each(|host| harness.checker.block_port(host, Some(host) != working));
    harness.until("the server runs behind the working port", 8 * SECOND, |harness| {
        harness.checker.host_of(harness.world.now, SERVER) == working
    });
    harness.agents().for_each(|host| harness.checker.block_port(host, false));
}
