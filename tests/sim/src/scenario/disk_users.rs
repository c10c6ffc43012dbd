//! Scenarios in which something other than a server's own last instance uses its disk.

use leaseward_state::Command;
use leaseward_state::rules::SafetyRule;
use leaseward_state::server::{Mount, ServerSpec, Wanted};

use super::Scenario;
use super::liveness::{MEMBER, define, on, runs_on, site, until_status_has, with_disk};
use crate::clocks::{SECOND, WorldTime};
use crate::harness::{Harness, OperatorRequest};
use crate::mutant::Mutant;
use crate::workload::liveness::VOTERS;
use crate::workload::name;

/// The time in which the leader would have acted.
const DECISION: WorldTime = 3 * SECOND;

pub(super) const ALIAS: Scenario =
    Scenario { name: "disk-alias", setup: site, script: alias, detects: &[Mutant::Capability(SafetyRule::DiskUsers)] };

pub(super) const REPAIR: Scenario = Scenario {
    name: "disk-repair",
    setup: site,
    script: repair,
    detects: &[Mutant::Capability(SafetyRule::DiskRepair)],
};

pub(super) const HELD_VOLUME: Scenario = Scenario {
    name: "held-volume",
    setup: site,
    script: held_volume,
    detects: &[Mutant::Capability(SafetyRule::HeldVolume)],
};

/// Checks that something does not happen for a while.
fn never(harness: &mut Harness, violation: &str, happens: impl FnMut(&mut Harness) -> bool) {
    if harness.poll_until(DECISION, happens) {
        harness.checker.violated(harness.world.now, violation);
    }
}

/// A second server names the disk of the first by another path, on another machine.
fn alias(harness: &mut Harness) {
    define(harness, vec![with_disk(&[0])]);
    let mount = Mount { device: "/run/s0".into(), at: "/s1".into(), fs_type: "ext4".into(), options: Vec::new() };
    let spec = Box::new(ServerSpec { candidates: vec![name("m1")], mounts: vec![mount], ..ServerSpec::new(["true"]) });
    harness.submit(OperatorRequest::Write(Command::PutServer { server: name("s1"), spec, if_version: None }));
    never(harness, "two servers have one disk", |harness| runs_on(harness, 1).is_some());
    until_status_has(harness, "disk_conflict", "/dev/s0");

    harness.submit(OperatorRequest::Write(Command::SetWanted { server: name("s0"), wanted: Wanted::Stopped }));
    harness.until("the second server gets the disk", 10 * SECOND, |harness| runs_on(harness, 1) == Some(1));
}

/// An operator runs fsck on a standby, just as the server is due to start again.
fn repair(harness: &mut Harness) {
    define(harness, vec![with_disk(&[0, 1])]);
    let starts = harness.checker.counted("servers started");
    harness.checker.site(|site| site.repairing = Some(VOTERS + 1));
    harness.submit(OperatorRequest::Write(Command::Restart { server: name("s0") }));
    never(harness, "a disk is mounted during its repair", |harness| {
        harness.checker.counted("servers started") > starts
    });
    until_status_has(harness, "mount_without_lease", "e2fsck");

    harness.checker.site(|site| site.repairing = None);
    harness.check_always_one(20 * SECOND);
}

/// An operator moves a volume, while another program keeps the mount on it busy.
fn held_volume(harness: &mut Harness) {
    define(harness, vec![on(&[3, 0], 1), with_disk(&[]).on_top_of(0)]);
    harness.checker.site(|site| site.busy = [MEMBER].into());
    harness.move_server("m0");
    never(harness, "a volume stops under its mount", |harness| runs_on(harness, 0).is_none());
    harness.check_always_one(20 * SECOND);
    harness.until("the mount is taken over", 0, |harness| harness.checker.counted("mounts taken over") > 0);
}
