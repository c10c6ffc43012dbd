//! Injects faults into PostgreSQL or Redis, run by the shipped hooks and specs, while a client writes.
//!
//! `faults` lists the faults and orders them by the seed, `inject` performs them, and `testbed` operates the machines.
//! The harness ends a fault only as the environment would, and never tells Leaseward to repair anything.
//!
//! After each fault, and before the next:
//! - Writes are confirmed again, and the primary has every write that was ever confirmed.
//! - Both replicas follow, and have those writes too.
//! - No two instances have accepted writes at the same time, except one that the harness promoted manually.

pub mod faults;
mod inject;
mod testbed;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use self::faults::{Fault, schedule};
use self::inject::Injector;
use self::testbed::{Outcome, Testbed, within};
use crate::recipes::check::{longest_outage, missing, two_primaries};
use crate::recipes::machines::MACHINES;
use crate::recipes::replicas::Recipe;

/// Leaseward halts a spec that has never worked for 10 s, so the first fault waits this long.
const WARM_UP: Duration = Duration::from_secs(15);

/// Once writes have resumed, both replicas must follow within this time. A repair may copy the whole database.
const FOLLOW_WITHIN: Duration = Duration::from_secs(120);

/// A frozen primary should be replaced within this time. A miss is only reported, because it depends on the load.
const FREEZE_TARGET: Duration = Duration::from_secs(20);

/// The options of a run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The database.
    pub recipe: Recipe,
    /// Decides the order of the faults, their durations and the roles that they hit.
    pub seed: u64,
    /// No fault begins after this time, unless its kind has not run yet.
    pub duration: Duration,
    /// The kinds of faults.
    pub faults: Vec<Fault>,
    /// Where the logs of a failed run are kept.
    pub out: PathBuf,
}

/// The result of a run.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    database: &'static str,
    seed: u64,
    seconds: u64,
    /// The confirmed writes.
    writes: usize,
    faults: usize,
    by_kind: BTreeMap<&'static str, Tally>,
    /// The first check that failed, after the name of the fault.
    pub failure: Option<String>,
    logs: Option<PathBuf>,
}

#[derive(Debug, Default, Serialize)]
struct Tally {
    count: usize,
    longest_outage_ms: u128,
}

/// Runs a plan. Reports a skip and returns `None` if it cannot run here.
///
/// # Panics
/// If the cluster cannot be started.
pub async fn run(plan: &Plan) -> Option<Report> {
    if let Some(missing) = super::missing() {
        println!("left out: needs {missing}");
        return None;
    }
    let testbed = Testbed::start(plan.recipe).await?;
    let mut report = Report { database: plan.recipe.name, seed: plan.seed, ..Report::default() };

    let began = Instant::now();
    report.failure = run_schedule(plan, &testbed, &mut report).await.err();
    report.seconds = began.elapsed().as_secs();
    report.writes = testbed.replicas.client.writes().len();

    if let Some(failure) = &report.failure {
        println!("FAILED: {failure}");
        let to = plan.out.join(format!("{}-{}.logs", plan.recipe.name, plan.seed));
        keep_logs(&testbed, &to);
        report.logs = Some(to);
    }
    Some(report)
}

/// Installs the database, and injects one fault after another until the time is up or a check fails.
async fn run_schedule(plan: &Plan, testbed: &Testbed, report: &mut Report) -> Outcome {
    testbed.install().map_err(|error| format!("setup: {error}"))?;
    recover(testbed).await.map_err(|error| format!("setup: {error}"))?;
    sleep(WARM_UP).await;
    println!("{} is up: seed {}", plan.recipe.name, plan.seed);

    let start = Instant::now();
    for (fault, seed) in schedule(&plan.faults, plan.seed) {
        if report.faults >= plan.faults.len() && start.elapsed() >= plan.duration {
            break;
        }
        let began = Instant::now();
        println!("{:>7.1} s  {}", start.elapsed().as_secs_f64(), fault.name());
        let outcome = survive(testbed, fault, seed).await;

        let outage = longest_outage(&testbed.replicas.client.writes(), began..Instant::now());
        let tally = report.by_kind.entry(fault.name()).or_default();
        tally.count += 1;
        tally.longest_outage_ms = tally.longest_outage_ms.max(outage.as_millis());
        report.faults += 1;
        outcome.map_err(|error| format!("{}: {error}", fault.name()))?;

        println!("{:>7.1} s  recovered; no write for {outage:.1?}", start.elapsed().as_secs_f64());
        if fault == Fault::Freeze && outage > FREEZE_TARGET {
            println!("           this misses the target of {FREEZE_TARGET:?} for a frozen primary");
        }
    }
    Ok(())
}

/// Injects one fault, and checks the invariants.
async fn survive(testbed: &Testbed, fault: Fault, seed: u64) -> Outcome {
    let began = Instant::now();
    let mut injector = Injector::new(testbed, SmallRng::seed_from_u64(seed))?;
    injector.inject(fault).await?;
    recover(testbed).await?;

    let mut probes = Vec::new();
    for (probe, machine) in testbed.replicas.probes.iter().zip(MACHINES) {
        let is_excused = injector.manually_promoted == Some(machine);
        probes.push(probe.writes().into_iter().filter(|write| write.sent >= began && !is_excused).collect());
    }
    if let Some([a, b]) = two_primaries(&probes) {
        return Err(format!("{} and {} accepted writes at the same time", MACHINES[a], MACHINES[b]));
    }
    Ok(())
}

/// Waits until writes resume and all instances have them. Fails at once if the primary has lost one.
async fn recover(testbed: &Testbed) -> Outcome {
    let replicas = &testbed.replicas;
    testbed.until_intact().await?;
    within(FOLLOW_WITHIN, "both replicas follow", || replicas.followers() == 2).await?;

    // Only recent writes show that a replica really replicates.
    testbed.until_writable().await?;
    let confirmed = replicas.client.writes();
    for machine in MACHINES {
        let is_complete = || replicas.stored(machine).is_some_and(|stored| missing(&confirmed, &stored).is_empty());
        within(FOLLOW_WITHIN, &format!("{machine} has every confirmed write"), is_complete).await?;
    }
    within(FOLLOW_WITHIN, "both replicas follow", || replicas.followers() == 2).await
}

/// Saves the cluster's state, and the logs of the agents and the instances.
fn keep_logs(testbed: &Testbed, to: &Path) {
    let replicas = &testbed.replicas;
    super::report::copy_logs(&replicas.site.dir.path().join("log"), to);
    fs::write(to.join("status"), replicas.describe()).ok();
    for machine in MACHINES {
        fs::write(to.join(format!("{}.{machine}", replicas.recipe.name)), replicas.log(machine, 5000)).ok();
    }
}
