//! Tests how the state tells a rebooted machine from its copy, and changes the TTL of a machine's session.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::assert_matches;

use leaseward_state::command::{Assign, OpenMachine};
use leaseward_state::machine::{HostConflict, MachineCommand, MachineProfile, host_conflicts, unconfirmed_claim};
use leaseward_state::server::{Cause, FenceLevel, Placement, ServerSpec};
use leaseward_state::session::Incarnation;
use leaseward_state::{Command, MachineName, Refusal, Reply, SessionId, Term};

use crate::driver::Driver;

fn machine() -> MachineName {
    "m1".parse().unwrap()
}

fn run(boot: &str) -> Incarnation {
    Incarnation { boot_id: boot.into(), instance: 1 }
}

fn open(boot: &str, address: &str) -> Command {
    let profile = MachineProfile { fence: FenceLevel::F2, address: address.into(), ..MachineProfile::default() };
    Command::OpenMachine(OpenMachine {
        machine: machine(),
        incarnation: run(boot),
        profile,
        swept: true,
        ttl_ms: 3_000,
    })
}

fn identify(boot: &str, host: &str) -> Command {
    MachineCommand::Identify { machine: machine(), incarnation: run(boot), host: host.into() }.into()
}

/// Returns a cluster in which host `a` at address `1` runs a server, with that machine's session.
fn running() -> (Driver, SessionId) {
    let (mut cluster, server) = (Driver::new(), || "db".parse().unwrap());
    let session = cluster.opened(open("first", "1"));
    cluster.apply(identify("first", "a"));
    cluster.apply(Command::PutServer { server: server(), spec: ServerSpec::new(["db"]).into(), if_version: None });
    let (after, fence, cause, term) = (None, None, Cause::Started, Term(1));
    cluster.apply(Command::Assign(Assign { server: server(), machine: machine(), session, after, fence, cause, term }));
    (cluster, session)
}

fn is_fenced(cluster: &Driver) -> bool {
    let placement = &cluster.state.server(&"db".parse().unwrap()).unwrap().placement;
    !matches!(placement, Placement::Expired(expired) if expired.fence.is_none())
}

#[test]
fn only_the_same_host_proves_a_reboot() {
    for (host, address, ran_concurrently, is_reboot) in
        [("a", "1", false, true), ("b", "1", false, false), ("a", "2", false, false), ("a", "1", true, false)]
    {
        let (mut cluster, session) = running();
        cluster.apply(identify("second", host));
        if ran_concurrently {
            let upto = unconfirmed_claim(&cluster.state, &machine()).unwrap();
            cluster.apply(MachineCommand::ConfirmRivals { machine: machine(), upto, term: Term(1) }.into());
        }
        let is_clone = host_conflicts(&cluster.state).next().map(|(_, it)| matches!(it, HostConflict::Claimed(..)));
        assert_eq!(is_clone, (host != "a" || ran_concurrently).then_some(ran_concurrently));

        cluster.apply(Command::EndSession { session });
        let is_admitted = matches!(cluster.apply(open("second", address)), Reply::Session(_));
        assert_eq!(
            (is_admitted, is_fenced(&cluster)),
            (is_reboot, is_reboot),
            "{host} at {address}, {ran_concurrently}"
        );
    }
}

#[test]
fn ttl_rises_at_once_and_falls_only_after_the_old_one() {
    let (mut cluster, session) = running();
    let mut set = |sequence, ttl_ms, waited_ms| {
        cluster.apply(MachineCommand::SetTtl { machine: machine(), session, sequence, ttl_ms, waited_ms }.into())
    };
    assert_eq!(set(1, 9_000, 0), Reply::Version(9_000));
    assert_eq!(set(2, 1_000, 8_999), Reply::Version(9_000));
    assert_matches!(set(1, 20_000, 0), Reply::Refused(Refusal::Outdated(_)));
    assert_matches!(set(2, 1, 9_000), Reply::Refused(Refusal::Ttl { .. }));
    assert_eq!(set(2, 1_000, 9_000), Reply::Version(1_000));

    assert_eq!(cluster.opened(open("first", "1")), session, "a profile update keeps the session");
    assert_eq!(cluster.state.session(session).unwrap().ttl_ms, 1_000);
}
