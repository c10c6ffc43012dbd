//! Late, duplicated and reordered orders: an order is only a hint, and the lease grant is authoritative.
//!
//! Relays in front of the voters replay earlier messages. `leaseward-victim` records what executed.

use std::fs;

use leaseward_state::MachineName;
use leaseward_state::order::{Action, Order};
use leaseward_tests::relay::Frames;
use leaseward_tests::stamps::boot_ns;
use leaseward_tests::{Lab, Plan, is_slow_run};

use serde_json::Value;

use crate::scenario::{NAME, Scenario, TTL, machine_of};

const CANDIDATES: &str = "candidates = [\"m1\", \"m2\", \"m3\"]";

/// Longer than the two seconds after which an agent gives up on a missing grant, and tries again.
const LONG: u64 = 3_500_000_000;

async fn all_are_connected(lab: &Lab) {
    let connected = async |lab: &Lab| lab.status().await?["machines"]["connected"].as_u64();
    lab.until("all machines are connected", connected, 3).await;
}

/// After its server has moved away, a machine receives only its old orders. That continues after its agent restarts
/// without its records, including the proof that the old instance is dead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replayed_orders_start_nothing() {
    let Some(mut scenario) = Scenario::planned(Plan { relayed: true, ..Plan::default() }).await else {
        return;
    };
    scenario.apply(&["--ignore-term", "--daemon"], CANDIDATES);
    let old = scenario.next_instance(0).await;
    assert_eq!(scenario.machine().await, 0, "the one behind the relays");
    assert_eq!(scenario.operate(&["server", "move", NAME, "--to", "m2"]), 0);
    let new = scenario.next_instance(old.token).await;

    // Each relay replays every recorded order to run the server, and omits the later order to stop it.
    let m1 = MachineName::new("m1").expect("a name");
    let mut orders: Vec<_> = scenario.lab.relays().iter().flat_map(|relay| relay.orders(&m1)).collect();
    orders.retain(|view| view.orders.iter().any(|order| matches!(order.action, Action::Run { .. })));
    let is_old = |order: &Order| order.token.0 == old.token;
    assert!(orders.iter().all(|view| view.orders.iter().all(is_old)), "{orders:?}");
    assert!(!orders.is_empty(), "the old order did not pass here");
    for relay in scenario.lab.relays() {
        relay.add_orders(&m1, orders.clone());
        relay.pass_frames(Frames::OldOrders);
    }
    let replayed = |lab: &Lab| lab.relays().iter().map(|relay| relay.replayed(&m1)).sum::<usize>();
    scenario.lab.kill_agent(0);
    // As after a reboot. Otherwise its own proof that this instance is dead would be enough.
    fs::remove_dir_all(scenario.path("run/m1")).expect("removed");
    scenario.lab.start_machine(0);
    let replay_start = boot_ns();
    let replayed_enough = async |lab: &Lab| (replayed(lab) >= 3 * orders.len()).then_some(());
    scenario.lab.until_some("the old orders are replayed repeatedly", replayed_enough).await;
    scenario.until_runs_past(&new, replay_start + LONG).await;
    println!("{} old responses, of {} views", replayed(&scenario.lab), orders.len());
    assert_eq!(scenario.stamps.exclusive().len(), 2, "an old order started something");
    assert_eq!(scenario.machine().await, 1);

    // It receives current orders again: it carries out the next one, and none of those from in between.
    scenario.lab.relays().iter().for_each(|relay| relay.pass_frames(Frames::Once));
    all_are_connected(&scenario.lab).await;
    assert_eq!(scenario.operate(&["server", "move", NAME, "--to", "m1"]), 0);
    let third = scenario.next_instance(new.token).await;
    assert_eq!(scenario.machine().await, 0);
    scenario.until_runs_past(&third, third.first + TTL.as_nanos() as u64).await;
    assert_eq!(scenario.stamps.exclusive().len(), 3);
}

/// Every message to and from an agent is duplicated. Reports count once, and orders are carried out once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicated_messages_take_effect_once() {
    let Some(mut scenario) = Scenario::planned(Plan { relayed: true, ..Plan::default() }).await else {
        return;
    };
    scenario.lab.relays().iter().for_each(|relay| relay.pass_frames(Frames::Twice));
    let settings = format!("{CANDIDATES}\n[restart]\nin_place = 5\nbackoff = [\"0s\"]");
    scenario.apply(&["--ignore-term"], &settings);
    let first = scenario.next_instance(0).await;
    assert_eq!(scenario.machine().await, 0, "the one behind the relays");

    // A crash is counted once.
    let pid = scenario.phase("running").await["pid"].as_u64().expect("a process") as u32;
    leaseward_tests::signal(pid, rustix::process::Signal::KILL);
    let second = scenario.other_instance(&first).await;
    // The server executes again before the cluster knows of the crash.
    let crashed = async |lab: &Lab| {
        let server: Value = lab.get(&format!("/v1/servers/{NAME}")).await?;
        server["failures"].as_array().is_some_and(|failures| !failures.is_empty()).then_some(server)
    };
    let server = scenario.lab.until_some("its crash is known", crashed).await;
    assert_eq!(server["failures"].as_array().map(Vec::len), Some(1), "{server}");

    assert_eq!(scenario.operate(&["server", "restart", NAME]), 0);
    let third = scenario.next_instance(second.token).await;
    assert_eq!(scenario.operate(&["server", "move", NAME, "--to", "m2"]), 0);
    let fourth = scenario.next_instance(third.token).await;
    assert_eq!(scenario.operate(&["server", "move", NAME, "--to", "m1"]), 0);
    let fifth = scenario.next_instance(fourth.token).await;
    scenario.lab.kill_agent(0);
    let sixth = scenario.next_instance(fifth.token).await;
    scenario.lab.start_machine(0);
    all_are_connected(&scenario.lab).await;
    scenario.until_runs_past(&sixth, sixth.first + TTL.as_nanos() as u64).await;
    let instances = scenario.stamps.exclusive();
    assert_eq!(instances.len(), 6, "{instances:?}");
    let server = scenario.phase("running").await;
    assert_eq!(server["token"].as_str().and_then(|token| token.parse().ok()), Some(sixth.token));
}

mod timed {
    use super::*;

    /// A stop overtakes the grant for which a start waits: the machine reports the server as gone, and then the grant
    /// arrives.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_start_whose_grant_comes_after_the_stop_starts_nothing() {
        let Some(scenario) = Scenario::planned(Plan { relayed: true, ..Plan::default() }.short_ttl()).await else {
            return;
        };
        scenario.apply(&["--ignore-term"], &CANDIDATES.replace("\"m1\", ", ""));
        let mut last = scenario.next_instance(0).await;
        scenario.lab.relays().iter().for_each(|relay| relay.pass_frames(Frames::LateGrants));
        let mut overtaken = 0;
        for round in 1..=4 {
            let before = machine_of(&scenario.phase("running").await);
            scenario.apply(&["--ignore-term"], CANDIDATES);
            let moves = |to: &str| scenario.lab.cli(&["server", "move", NAME, "--to", to, "--yes", "--no-wait"]);
            assert!(moves("m1").status.success());
            let granted = async |lab: &Lab| {
                let server: Value = lab.get(&format!("/v1/servers/{NAME}")).await?;
                (server["machine"] == "m1").then(|| server["token"].as_str()?.parse::<u64>().ok())?
            };
            let token = scenario.lab.until_some("it is given to the machine behind the relays", granted).await;
            let origin = format!("m{}", before + 1);
            assert!(moves(&origin).status.success());
            last = scenario.next_instance(last.token.max(token)).await;
            // All messages in flight arrive.
            scenario.until_runs_past(&last, last.first + TTL.as_nanos() as u64).await;
            let instances = scenario.stamps.exclusive();
            let started = instances.iter().any(|instance| instance.token == token);
            println!("round {round}: token {token} {}", if started { "was executed" } else { "was overtaken" });
            overtaken += u32::from(!started);
            if overtaken > 0 && !is_slow_run() {
                break;
            }
        }
        assert!(overtaken > 0, "no stop overtook a grant: this shows nothing");
    }
}
