//! Pure tests of the failover planner.

mod backoff;
mod brakes;
mod clock_steps;
mod companions;
mod constraints;
mod disks;
mod displacement;
mod drains;
mod exhaustive;
mod groups;
mod held_mounts;
mod instances;
mod mounts;
mod network;
mod notifications;
mod pauses;
mod predictions;
mod preferences;
mod proofs;
mod random_groups;
mod random_placement;
mod recovery;
mod replicas;
mod retries;
mod revision;
mod run;
mod scenarios;
mod services;
mod slots;
mod standby;
mod standbys;
mod units;
mod validation;
mod world;

/// Returns the seeds of a random test: a few, or many in the slow suite. They start at `LEASEWARD_SEED`, or at 0.
fn seeds(quick: u64, slow: u64) -> std::ops::Range<u64> {
    let first: u64 =
        std::env::var("LEASEWARD_SEED").map_or(0, |text| text.parse().expect("LEASEWARD_SEED is a number"));
    first..first + if std::env::var_os("LEASEWARD_SLOW").is_some() { slow } else { quick }
}
