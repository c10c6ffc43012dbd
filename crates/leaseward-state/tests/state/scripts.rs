//! Golden scripts for the state machine: commands, with their replies and events.
//!
//! Each file in `scripts/` is one scenario, and every step checks the invariants. After an intended change, run
//! `UPDATE_GOLDENFILES=1 cargo test -p leaseward-state` and review the diff.

use crate::script::Scenario;

fn run(name: &str) {
    let path = format!("{}/tests/scripts/{name}", env!("CARGO_MANIFEST_DIR"));
    goldenscript::run(&mut Scenario::default(), path).expect("the script runs");
}

macro_rules! stories {
    ($($name:ident),* $(,)?) => {
        $(#[test] fn $name() { run(stringify!($name)); })*

        #[test]
        fn every_script_is_run() {
            let known = [$(stringify!($name),)* "machine_memory"];
            let dir = format!("{}/tests/scripts", env!("CARGO_MANIFEST_DIR"));
            for entry in std::fs::read_dir(dir).expect("a directory") {
                let name = entry.expect("an entry").file_name().to_string_lossy().into_owned();
                assert!(known.contains(&name.as_str()), "nobody runs {name}");
            }
        }
    };
}

stories!(
    lease_acquire,
    lease_expiry,
    lease_delay,
    lease_revoke,
    idempotency,
    stale_token,
    own_term,
    second_try,
    machine_life,
    server_care,
    server_heir,
    server_life,
    server_death,
    server_failures,
    config_program,
    config_publish,
    config_quota,
    config_rollout,
    config_set,
    config_turns,
    config_back,
    config_back_before,
    atomic,
    ledger,
    bounds,
    generation,
);

/// As the documents name it.
#[test]
fn agent_without_a_record_of_the_last_run_takes_nothing_over() {
    run("machine_memory");
}
