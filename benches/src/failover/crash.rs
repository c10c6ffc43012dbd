//! Measures an in-place restart: the time from SIGKILL of a server's main process until its program is executed again,
//! and until the program has loaded its libraries and written a timestamp.
//!
//! The server first runs long enough for the spare shims to be replenished. A server that crashes within half a second
//! of another start may wait 4 ms longer for a new shim.

use leaseward_machine::limits::SPARE_SHIMS;
use leaseward_tests::hosts::{HOSTS, Hosts};
use leaseward_tests::signal;
use leaseward_tests::stamps::boot_ns;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{ServerOptions, Testbed, TrialConfig, millis_between, progress, skipped};
use crate::figures::{millis, percentile};

/// The target for the median restart time, in milliseconds.
const GOAL_P50_MS: f64 = 5.0;

/// Restarted at once, as often as it takes.
const RESTART: &str = "in_place = 100000\nbackoff = [\"0s\"]";

pub(crate) async fn crash_in_place() -> Value {
    let config = TrialConfig::from_env(50);
    let Some(mut testbed) = Testbed::start(&config).await else { return skipped("needs root") };
    testbed.add("crashing", &ServerOptions { settings: RESTART, ..ServerOptions::default() }).await;
    let (mut took, mut to_stamp, mut overlaps) = (Vec::new(), Vec::new(), 0);
    let mut dead = 0;
    for trial in 0..config.trials {
        let running = async |hosts: &Hosts| {
            let server = hosts.get("/v1/servers/crashing")?;
            let pid = server["pid"].as_u64().filter(|pid| server["phase"] == "running" && *pid != dead)?;
            u32::try_from(pid).ok()
        };
        let pid = testbed.hosts.until_some("it runs", running).await;
        let has_spare_shims =
            async |hosts: &Hosts| (0..HOSTS.len()).all(|host| hosts.waiting_shims(host) == SPARE_SHIMS);
        testbed.hosts.until("shims wait for orders", has_spare_shims).await;
        testbed.servers[0].stamps.clear();
        let stamps = &testbed.servers[0].stamps;
        let (token, old_run) = testbed.hosts.until_some("it stamps", async |_| stamps.tail()).await;
        let killed = boot_ns();
        signal(pid, Signal::KILL);
        let new = async |_: &_| stamps.tail().is_some_and(|(_, newest)| newest != old_run);
        testbed.hosts.until("it stamps again", new).await;
        let next = stamps.newest().expect("it stamped");
        assert_eq!(next.token, token, "it was not restarted in place");
        let exec = testbed.servers[0].execs.first_after(killed).expect("it stamped, so it was executed");
        let ms = millis_between(killed, exec);
        to_stamp.push(millis_between(killed, next.first));
        progress("crash-in-place", trial, config.trials, &format!("{ms:.1} ms"));
        took.push(ms);
        overlaps += stamps.overlaps();
        dead = u64::from(pid);
    }
    let p50 = percentile(&took, 0.5);
    json!({
        "trials": config.trials, "kill_to_exec": millis(&took), "kill_to_first_stamp": millis(&to_stamp),
        "goal": { "p50_ms": GOAL_P50_MS },
        "met": { "p50": p50 <= GOAL_P50_MS }, "overlaps": overlaps,
    })
}
