//! Benchmarks on real processes. Run them with `cargo xtask bench NAME`; each prints one line of JSON.
//!
//! The machine's own speed (`fdatasync_us`) is measured in the same run, because only ratios carry over to other
//! hardware. The exit code is 1 if two instances of a server overlapped, a guarantee failed under load, or a soak found
//! a leak. A signal stops the run and cleans up.

mod failover;
mod figures;
mod floor;
mod holder;
mod leases;
mod load;
mod members;
mod outage;
mod peers;
mod postgres;
mod publish;
mod restart;
mod scale;
mod singleton;
mod soak;
mod switchover;
mod sync;
mod template;
mod timers;
mod tls;

use std::process::ExitCode;

use serde_json::json;

/// A measurement: prints its line.
type Bench = fn(&tokio::runtime::Runtime) -> serde_json::Value;

/// What `all` measures, on loopback.
const ALL: &[(&str, Bench)] = &[
    ("floor", |_| floor::fdatasync()),
    ("commit-latency", |runtime| runtime.block_on(leases::commit_latency())),
    ("acquire-rate", |runtime| runtime.block_on(leases::acquire_rate())),
    ("renewal-rate", |runtime| runtime.block_on(leases::renewal_rate())),
    ("expiry-overshoot", |runtime| runtime.block_on(leases::expiry_overshoot())),
    ("singleton-hand-over", |runtime| runtime.block_on(singleton::hand_over())),
    ("timer-start", |runtime| runtime.block_on(timers::start_delay())),
    ("leader-kill", |runtime| runtime.block_on(outage::leader_kill())),
    ("template-move", |runtime| runtime.block_on(template::follows_move())),
    ("publish-to-applied", |runtime| runtime.block_on(publish::publish_to_applied())),
];

/// What `failover` measures, on hosts: minutes each, and as root.
const FAILOVER: &[(&str, Bench)] = &[
    ("power-loss", |runtime| failover::on_hosts(runtime, failover::power_loss())),
    ("power-loss-leader", |runtime| failover::on_hosts(runtime, failover::power_loss_leader())),
    ("crash-in-place", |runtime| failover::on_hosts(runtime, failover::crash_in_place())),
    ("moved-gap", |runtime| failover::on_hosts(runtime, failover::moved_gap())),
    ("carrier-loss", |runtime| failover::on_hosts(runtime, failover::carrier_loss())),
    ("keepalived", |runtime| failover::on_hosts(runtime, failover::keepalived())),
];

/// With other programs, on hosts: a minute or two each, and as root.
const PROGRAMS: &[(&str, Bench)] = &[
    ("sync", |runtime| failover::on_hosts(runtime, sync::sync())),
    ("switchover", |runtime| failover::on_hosts(runtime, switchover::switchover())),
    ("shortest-ttl", |runtime| failover::on_hosts(runtime, failover::shortest_ttl())),
];

/// Thousands of members, ten thousand sessions, on loopback: a minute each. Also the soak and the idle watch, whose
/// durations are configurable.
const LONG: &[(&str, Bench)] = &[
    ("members", |runtime| runtime.block_on(members::members())),
    ("load", |runtime| runtime.block_on(load::load())),
    ("peers", |runtime| failover::on_hosts(runtime, peers::all())),
    ("keys", |runtime| failover::on_hosts(runtime, peers::key_value())),
    ("scale", |runtime| failover::on_hosts(runtime, scale::scale())),
    ("restart", |runtime| runtime.block_on(restart::restart())),
    ("tls", |runtime| runtime.block_on(tls::cost())),
    ("postgres", |runtime| runtime.block_on(postgres::leasing())),
    ("soak", |runtime| runtime.block_on(soak::soak())),
    ("idle-failovers", |runtime| failover::on_hosts(runtime, failover::idle_failovers())),
];

fn main() -> ExitCode {
    let selector = std::env::args().nth(1).unwrap_or_else(|| "all".into());
    let selected: Vec<_> = match selector.as_str() {
        "all" => ALL.iter().collect(),
        "failover" => FAILOVER.iter().collect(),
        name => {
            ALL.iter().chain(FAILOVER).chain(PROGRAMS).chain(LONG).filter(|(candidate, _)| *candidate == name).collect()
        }
    };
    if selected.is_empty() {
        let names: Vec<_> = ALL.iter().chain(FAILOVER).chain(PROGRAMS).chain(LONG).map(|(name, _)| *name).collect();
        eprintln!("no such bench; there are: all failover {}", names.join(" "));
        return ExitCode::from(2);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime");
    let mut is_bad = false;
    for (name, bench) in selected {
        let mut line = bench(&runtime);
        is_bad |= line["overlaps"].as_u64().unwrap_or(0) > 0 || line["failed"] == true;
        line["bench"] = json!(name);
        println!("{line}");
        if line["left_out"] == failover::STOPPED {
            return ExitCode::FAILURE;
        }
    }
    ExitCode::from(u8::from(is_bad))
}
