//! Golden scripts for the state machine: commands, with their replies and events.
//!
//! Each file in `scripts/` is one scenario, and every step checks the invariants. After an intended change, run
//! `UPDATE_GOLDENFILES=1 cargo test -p leaseward-state` and review the diff.

use crate::script::Scenario;

fn run(name: &str) {
    let path = format!("{}/tests/scripts/{name}", env!("CARGO_MANIFEST_DIR"));
    goldenscript::run(&mut Scenario::default(), path).expect("the script runs");
}

macro_rules! script_tests {
    ($($name:ident),* $(,)?) => {
        $(#[test] fn $name() { run(stringify!($name)); })*

        #[test]
        fn every_script_is_run() {
            let listed = [$(stringify!($name),)* "agent_succession"];
            let dir = format!("{}/tests/scripts", env!("CARGO_MANIFEST_DIR"));
            for entry in std::fs::read_dir(dir).expect("a directory") {
                let name = entry.expect("an entry").file_name().to_string_lossy().into_owned();
                assert!(listed.contains(&name.as_str()), "no test runs {name}");
            }
        }
    };
}

script_tests!(
    lease_acquire,
    lease_expiry,
    lease_delay,
    lease_revoke,
    idempotency,
    stale_token,
    own_term,
    retries,
    machine_lifecycle,
    server_operations,
    failover_target,
    server_lifecycle,
    server_death,
    server_failures,
    config_program,
    config_publish,
    config_quota,
    config_rollout,
    config_set,
    config_rollout_steps,
    config_rollback,
    atomic,
    event_history,
    bounds,
    generation,
);

/// The documentation links to this test by name.
#[test]
fn agent_without_a_record_of_the_last_run_takes_nothing_over() {
    run("agent_succession");
}
