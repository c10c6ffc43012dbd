//! Hosts that are far apart, with real delay and a real router queue. The simulation covers more cases.

use std::fs;
use std::time::Duration;

use leaseward_test_support::{left_out, only_in_slow_suite};
use leaseward_tests::hosts::delay::Latency;
use leaseward_tests::hosts::filter::Filter;
use leaseward_tests::hosts::outage::Timing;
use leaseward_tests::hosts::{HOSTS, Hosts};
use leaseward_tests::owns_machine;
use tokio::time::{Instant, sleep};

const TTL: Duration = Duration::from_secs(10);

/// Returns the process of the server on the second host.
fn server(hosts: &Hosts) -> Option<u32> {
    let is_server = |pid: &u32| fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line == b"/bin/sleep\0inf\0");
    hosts.network().processes(HOSTS[1]).into_iter().find(is_server)
}

#[tokio::test]
async fn server_outlasts_a_slow_publish_and_a_broken_link_and_returns_after_a_cold_start() {
    only_in_slow_suite!();
    if !owns_machine() {
        return left_out!("needs root of the machine");
    }
    let Some(mut hosts) = Hosts::timed(Timing { profile: "default", ttl: format!("{TTL:?}") }).await else { return };
    let spec = hosts.dir().join("idle.toml");
    fs::write(&spec, format!("command = [\"/bin/sleep\", \"inf\"]\ncandidates = [{:?}]\n", HOSTS[1])).unwrap();
    hosts.must(&["server", "apply", "-f", spec.to_str().unwrap()]);
    let pid = hosts.until_some("the server runs", async |hosts| server(hosts)).await;

    // Each link delays each direction by 100 ms, so any two hosts have a round trip of 400 ms.
    let latency = Latency { least: Duration::from_millis(100), jitter: Duration::ZERO };
    let _delays = HOSTS.map(|host| hosts.network().delay(host, latency));
    hosts.lead(0).await;

    // The commit takes longer than the command's timeout.
    hosts.network().set_slow_link(HOSTS[0], true);
    let publish = hosts.publish_random(0, 3_000_000).wait_with_output().unwrap();
    let printed = String::from_utf8_lossy(&publish.stderr);
    assert!(publish.status.success() && printed.contains("MB sent"), "{printed}");
    assert_eq!(server(&hosts), Some(pid), "the publish stopped the server");

    for (on, from) in [(0, 1), (1, 0)] {
        let filter = Filter { blocked_sources: [hosts.address(from)].into(), ..Filter::default() };
        hosts.network().set_filter(HOSTS[on], &filter);
    }
    let until = Instant::now() + 2 * TTL;
    while Instant::now() < until {
        assert_eq!(server(&hosts), Some(pid), "the broken link stopped the server");
        sleep(TTL / 100).await;
    }

    for (host, name) in HOSTS.into_iter().enumerate() {
        hosts.network().set_filter(name, &Filter::default());
        hosts.kill_agent(host);
    }
    hosts.until("the server has lost its lease", async |hosts| server(hosts).is_none()).await;
    (0..HOSTS.len()).for_each(|host| hosts.start_agent(host));
    hosts.until("the server runs again", async |hosts| server(hosts).is_some()).await;
}
