//! Scenarios in which a config version crashes the servers that load it.

use leaseward_state::Command;
use leaseward_state::command::PublishSet;
use leaseward_state::config::spec::{RolloutRule, SetSpec};
use leaseward_state::rules::SafetyRule;

use super::{Scenario, machines};
use crate::clocks::SECOND;
use crate::harness::{Harness, Setup};
use crate::mutant::Mutant;
use crate::workload::canaries::{SET, files};
use crate::workload::{Workload, name};

pub(super) const BAD_VERSION: Scenario = Scenario {
    name: "bad-version",
    setup: || Setup { voters: 1, agents: 3, servers: 3, workloads: &[Workload::Canaries], ..machines() },
    script: bad_version,
    detects: &[Mutant::Capability(SafetyRule::VersionTrial)],
};

/// Versions that crash a server at once, or only during the bake time, are rolled back. A good one reaches all members.
fn bad_version(harness: &mut Harness) {
    publish(harness, 0, 1);
    let rollout = RolloutRule { canaries: 1, bake_ms: 3_000, roll_back: true, ..RolloutRule::default() };
    let spec = Box::new(SetSpec { rollout, ..SetSpec::default() });
    harness.operate(Command::PutSet { set: name(SET), spec, if_version: None });
    harness.run_for(3 * SECOND);

    // A rollback adds a version.
    let (early, late) = (harness.world.draw(1, 15) as u8, harness.world.draw(25, 40) as u8);
    publish(harness, late, 3);
    publish(harness, early, 5);
    publish(harness, 0, 6);
}

/// Publishes a version, and waits until every member has the version `head`, with good files.
fn publish(harness: &mut Harness, crashes_after: u8, head: u64) {
    let set =
        PublishSet { set: name(SET), parent: None, manifest: files(crashes_after), files: 0, bytes: 0, delta: None };
    harness.operate(Command::Publish { sets: vec![set], author: "sim".into(), message: String::new() });
    harness.until("every member has good files", 40 * SECOND, |harness| {
        let is_over =
            harness.leader_state().is_some_and(|state| state.set(&name(SET)).is_some_and(|set| set.rollout.is_none()));
        let has_head =
            |host| harness.checker.site(|site| site.config.get(&host).map(|(it, _)| (it.number, it.manifest)));
        is_over && harness.agents().all(|host| has_head(host) == Some((head, files(0))))
    });
}
