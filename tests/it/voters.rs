//! Voter membership: the voter count stays odd as nodes join, fail permanently and return.
//!
//! The tests check acknowledged commits and the timestamps of a server that runs throughout.

use std::collections::BTreeSet;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use leaseward_tests::relay::{Link, Source};
use leaseward_tests::site::Site;
use leaseward_tests::stamps::boot_ns;
use leaseward_tests::{Lab, Plan, Wait, binary, eventually, free_port};
use reqwest::Method;
use serde_json::{Value, json};

use crate::scenario::{GRACE_AND_START, NAME, Scenario, TTL, after};
use crate::sync::Blocked;

/// The shortest silence after which a voter is lost.
const SILENCE: &str = "voter_silence=1s";

/// Returns the names of a list of nodes in the cluster's status.
fn names(status: &Value, key: &str) -> BTreeSet<String> {
    let nodes = status[key].as_array().into_iter().flatten();
    nodes.filter_map(|node| node["name"].as_str().map(str::to_owned)).collect()
}

/// Waits until this many nodes vote, all of them are up, and none of them is in `lost`. Returns their indices.
async fn voters(lab: &Lab, count: usize, lost: &BTreeSet<usize>) -> BTreeSet<usize> {
    let poll = async |lab: &Lab| {
        let status = lab.status().await?;
        let all_up = status["voters"].as_array()?.iter().all(|node| node["up"] == true);
        let voters: BTreeSet<usize> = names(&status, "voters")
            .iter()
            .map(|name| name.trim_start_matches('n').parse::<usize>().expect("a number") - 1)
            .collect();
        (all_up && voters.len() == count && voters.is_disjoint(lost)).then_some(voters)
    };
    lab.until_some(&format!("{count} vote, without {lost:?}"), poll).await
}

#[tokio::test]
async fn one_command_replaces_a_dead_voter_with_a_joined_node() {
    let mut lab = Lab::start(Plan { voters: 4, ..Plan::default() }).await;
    let before = voters(&lab, 3, &BTreeSet::new()).await;
    let incoming = (0..4).find(|node| !before.contains(node)).expect("there is a standby");
    let leader = lab.leader().await;
    let outgoing = before.iter().copied().find(|node| *node != leader).expect("one follows");
    let [incoming_name, outgoing_name] = [incoming, outgoing].map(|node| format!("n{}", node + 1));
    // Without a standby, a voter is replaced only on request.
    lab.works(&["node", "demote", &incoming_name]);
    let granted = commit(&lab, "before").await;
    let (code, _, stderr) = lab.run(&["node", "replace", &outgoing_name, "--with", &format!("n{}", leader + 1)]);
    assert!(code == Some(2) && stderr.contains("is already a voter"), "{code:?} {stderr}");
    lab.kill_voter(outgoing);
    lab.works(&["node", "replace", &outgoing_name, "--with", &incoming_name, "--timeout", "1m"]);
    assert_eq!(lab.works(&["node", "get", &incoming_name, "-o", "field=.role"]).trim(), "voter");
    assert!(voters(&lab, 3, &BTreeSet::from([outgoing])).await.contains(&incoming));
    assert_eq!(
        lab.cli(&["node", "get", &outgoing_name]).status.code(),
        Some(3),
        "it is no part of the cluster any more"
    );
    assert_eq!(token(&lab, "before").await, Some(granted), "acknowledged, and lost");
}

#[tokio::test]
async fn only_vote_of_a_pair_leaves_a_host_that_is_drained_or_shut_down() {
    let mut site = Site::new();
    site.init("").await;
    site.join("n2", "voter").await;
    let on = |name: &str, command: &str| format!("leaseward --addr unix:{name}/agent.sock {command}");

    // On a loaded machine, the standby may respond too late for an attempt.
    site.until(&on("n2", "machine drain n1 -m patch")).await;
    site.kill("n1");
    site.works(&on("n2", "kv put drained n1"));
    site.works(&on("n2", "machine resume n1"));
    for drain in ["machine drain n2 -m patch --dry-run", "machine drain n2 -m patch"] {
        site.fails(&on("n2", drain), "node n2 keeps the cluster's only vote: node n1 is unreachable");
    }

    let mut wait = Wait::start();
    loop {
        site.start("n1");
        site.until(&on("n1", "node transfer-leader --to n1")).await;
        site.stop("n1");
        if site.run(&on("n2", "--timeout 10s kv put stopped n1")).is_ok() {
            break;
        }
        assert!(wait.again().await, "n1 does not hand over its vote when it stops");
    }
    site.until(&on("n2", "events --for cluster | grep 'n1 handed the only vote to n2'")).await;

    // The last host to stop keeps the vote, and the other one waits for it.
    site.stop("n2");
    site.start("n1");
    site.until(&on("n1", "status | grep 'voter n2 is unreachable'")).await;
    site.start("n2");
    site.until(&on("n1", "kv get stopped")).await;
}

/// Acquires a lease permanently, and returns its token: a write that was acknowledged to a client.
async fn commit(lab: &Lab, name: &str) -> u64 {
    let body = json!({ "holder": "somebody", "ttl": "10m" });
    let path = format!("/v1/leases/{name}");
    let granted = lab.until_some("a lease is granted", async |lab| {
        let (status, body) = lab.call(Method::PUT, &path, Some(&body)).await?;
        (status / 100 == 2).then_some(body)
    });
    let granted = granted.await;
    granted["token"].as_str().and_then(|token| token.parse().ok()).unwrap_or_else(|| panic!("{granted}"))
}

async fn token(lab: &Lab, name: &str) -> Option<u64> {
    let lease: Value = lab.get(&format!("/v1/leases/{name}")).await?;
    lease["token"].as_str()?.parse().ok()
}

fn set_policy(lab: &Lab, pairs: &[&str]) {
    let output = lab.cli(&[&["policy", "set"], pairs].concat());
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test]
async fn five_voters_shrink_to_one_and_grow_again() {
    let Some(mut scenario) = Scenario::planned(Plan { voters: 5, ..Plan::default() }).await else { return };
    set_policy(&scenario.lab, &[SILENCE, "voters_min=1"]);
    scenario.apply(&[], "");
    let server = scenario.next_instance(0).await;
    let mut tokens = vec![commit(&scenario.lab, "lease-0").await];

    let mut lost = BTreeSet::new();
    let mut left = voters(&scenario.lab, 5, &lost).await;
    for expected in [3, 3, 1, 1] {
        // Kill the leader, repeatedly. With two nodes left only one votes, and the cluster depends on it, so kill the
        // other one then.
        let leader = scenario.lab.leader().await;
        let victim = match left.len() {
            1 => (0..5).find(|node| !lost.contains(node) && !left.contains(node)).expect("there is a standby"),
            _ => leader,
        };
        scenario.lab.kill_voter(victim);
        lost.insert(victim);
        left = voters(&scenario.lab, expected, &lost).await;
        tokens.push(commit(&scenario.lab, &format!("lease-{}", lost.len())).await);
        println!("without {lost:?}: {left:?} vote");
    }
    assert!(tokens.is_sorted() && tokens.len() == 5, "tokens only grow: {tokens:?}");

    // Wait until the clients of the last lost node have found the remaining one. Searching among four starting nodes
    // would take longer than the TTL.
    scenario.outlives_ttl(&server).await;
    for node in lost {
        scenario.lab.start_voter(node);
    }
    voters(&scenario.lab, 5, &BTreeSet::new()).await;
    for (i, granted) in tokens.iter().enumerate() {
        assert_eq!(token(&scenario.lab, &format!("lease-{i}")).await, Some(*granted), "acknowledged, and lost");
    }
    // No running server was affected.
    scenario.until_runs_past(&server, boot_ns()).await;
    assert_eq!(scenario.stamps.exclusive().len(), 1, "the server was moved");
    let events = scenario.lab.cli(&["events", "--for", "cluster"]);
    let events = String::from_utf8_lossy(&events.stdout).into_owned();
    assert!(events.contains("lost contact with"), "the event history gives the reason: {events}");
    assert!(events.contains("no replacement is available"), "{events}");
}

#[tokio::test]
async fn standby_replaces_a_lost_voter_once_it_has_all_content() {
    let mut lab = Lab::start(Plan { voters: 4, ..Plan::default() }).await;
    let from = lab.dir().join("app");
    std::fs::create_dir(&from).expect("a directory");
    // Nothing makes it small enough for the log.
    let text: String =
        (0..60_000u64).map(|i| format!("{:016x}\n", i.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23))).collect();
    let publish = |lab: &Lab, message: &str| {
        std::fs::write(from.join("app.conf"), format!("# {message}\n{text}")).expect("written");
        let output = lab.cli(&["config", "publish", "app", "--from", from.to_str().expect("text"), "-m", message]);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    let before = voters(&lab, 3, &BTreeSet::new()).await;
    let standby = (0..4).find(|node| !before.contains(node)).expect("there is a standby");
    let leader = lab.leader().await;
    let victim = before.iter().copied().find(|node| *node != leader).expect("one follows");

    // Its content store accepts nothing. It has the log, but could not serve this version's files, which are out of
    // band.
    let blocked = Blocked::voter(&lab, standby);
    publish(&lab, "first");
    set_policy(&lab, &[SILENCE, "voters_min=1"]);
    lab.kill_voter(victim);
    let mut lost = BTreeSet::from([victim]);
    let alone = voters(&lab, 1, &lost).await;
    assert!(!alone.contains(&standby), "it votes, and lacks what a quorum is to hold: {alone:?}");
    blocked.free();
    let after = voters(&lab, 3, &lost).await;
    assert!(after.contains(&standby), "{after:?}");

    // A restart is not a loss unless a standby exists. Here the refused connections trigger the replacement.
    lab.start_voter(victim);
    let is_standby = async |lab: &Lab| {
        let status = lab.status().await?;
        let up = status["learners"].as_array()?.iter().all(|node| node["up"] == true);
        (up && names(&status, "learners").len() == 1).then_some(())
    };
    lab.until_some("it is back", is_standby).await;
    set_policy(&lab, &["voter_silence=15s"]);
    lab.kill_voter(leader);
    lost = BTreeSet::from([leader]);
    let now = voters(&lab, 3, &lost).await;
    assert!(now.contains(&victim), "{now:?}");
    let output = lab.cli(&["config", "get", "app", "app.conf"]);
    assert_eq!(String::from_utf8_lossy(&output.stdout), format!("# first\n{text}"));
    publish(&lab, "second");
}

/// A process that ends with this value.
struct Copy(Child);

impl Drop for Copy {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// As when a virtual machine is cloned, or a disk image is started twice.
#[tokio::test]
async fn clone_of_a_running_voter_is_quarantined() {
    let mut lab = Lab::start(Plan { voters: 3, ..Plan::default() }).await;
    let leader = lab.leader().await;
    let original = (leader + 1) % 3;
    lab.kill_voter(original);
    let (data, copied) = (lab.voter_data(original), lab.dir().join("copy"));
    assert!(Command::new("cp").arg("-a").args([&data, &copied]).status().expect("cp runs").success());
    lab.start_voter(original);
    voters(&lab, 3, &BTreeSet::new()).await;

    let mut settings = std::fs::read_to_string(lab.voter_settings(original)).expect("readable");
    let moved = [
        (data.display().to_string(), copied.display().to_string()),
        (lab.api(original).to_string(), format!("127.0.0.1:{}", free_port())),
        (lab.peer(original).to_string(), format!("127.0.0.1:{}", free_port())),
    ];
    for (from, to) in moved {
        settings = settings.replace(&format!("\"{from}\""), &format!("\"{to}\""));
    }
    let (file, log) = (lab.dir().join("copy.toml"), lab.dir().join("log").join("copy.log"));
    std::fs::write(&file, settings).expect("written");
    let out = std::fs::File::create(&log).expect("a log");
    let mut agent = Command::new(binary());
    agent.args(["agent", "--config"]).arg(&file).stdin(Stdio::null()).stdout(Stdio::null()).stderr(out);
    let _copy = Copy(agent.spawn().expect("it starts"));
    let is_logged = async || {
        let log = std::fs::read_to_string(&log).unwrap_or_default();
        log.contains("LW0603") && log.contains("another process is already running as node")
    };
    eventually("the clone logs why it is quarantined", is_logged).await;

    // The original is still reachable, and its vote is needed now.
    commit(&lab, "before").await;
    lab.kill_voter(leader);
    commit(&lab, "after").await;
    let log_text = std::fs::read_to_string(&log).expect("the log exists");
    assert!(!log_text.contains("consensus started") && !log_text.contains("is a cluster member again"), "{log_text}");
}

#[tokio::test]
async fn two_machines_and_a_witness_are_three_voters() {
    let mut lab = Lab::start(Plan { voters: 3, witnesses: 1, ..Plan::default() }).await;
    let nodes = lab.cli(&["node", "ls"]);
    let nodes = String::from_utf8_lossy(&nodes.stdout).into_owned();
    assert!(nodes.contains("(witness)"), "{nodes}");

    lab.works(&["node", "demote", "n3"]);
    lab.works(&["node", "promote", "n3"]);
    voters(&lab, 3, &BTreeSet::new()).await;
    assert!(lab.works(&["node", "ls"]).contains("(witness)"), "the promotion made it an ordinary voter");
    for (down, loses_quorum) in [("n3", false), ("n1,n3", true)] {
        let prediction = lab.works(&["whatif", "machine", down, "down"]);
        assert_eq!(prediction.contains("would lose its quorum"), loses_quorum, "{prediction}");
    }

    lab.kill_voter(0);
    commit(&lab, "still").await;
}

#[tokio::test]
async fn demoted_leader_steps_down_and_can_vote_again() {
    let lab = Lab::start(Plan::default()).await;
    voters(&lab, 3, &BTreeSet::new()).await;
    let leader = lab.leader().await;
    let name = format!("n{}", leader + 1);
    lab.works(&["node", "demote", &name]);
    assert_ne!(lab.leader().await, leader, "it leads without a vote");
    lab.works(&["node", "promote", &name]);
    voters(&lab, 3, &BTreeSet::new()).await;
}

mod timed {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn one_side_of_an_even_split_takes_over_after_the_other_stops_its_servers() {
        let plan = Plan { voters: 4, relayed: true, ..Plan::default() }.short_ttl();
        let Some(scenario) = Scenario::planned(plan).await else { return };
        let lab = &scenario.lab;
        scenario.apply(&["--ignore-term", "--daemon"], "candidates = [\"m1\", \"m2\", \"m3\"]");
        let old = scenario.next_instance(0).await;
        assert_eq!(scenario.machine().await, 0, "the one behind the relays");

        // The leader and the standby on one side, with the server's machine; two voters on the other.
        let voting = voters(lab, 3, &BTreeSet::new()).await;
        let leader = lab.leader().await;
        let minority =
            BTreeSet::from([leader, (0..4).find(|node| !voting.contains(node)).expect("there is a standby")]);
        let status = lab.status().await.expect("it responds");
        let id = |i: usize| {
            let mut nodes = status["voters"].as_array().into_iter().chain(status["learners"].as_array()).flatten();
            let node = nodes.find(|node| node["name"] == format!("n{}", i + 1)).expect("it is a node");
            Source::Node(node["id"].as_u64().expect("a number"))
        };
        let split = |link: Link| {
            for (to, relay) in lab.relays().iter().enumerate() {
                for from in (0..4).filter(|from| minority.contains(from) != minority.contains(&to)) {
                    relay.set(id(from), link);
                }
                if !minority.contains(&to) {
                    relay.set(Source::Client, link);
                }
            }
        };
        let cut = boot_ns();
        split(Link::Silent);
        let new = scenario.next_instance(old.token).await;
        after("an even split", cut, &new, 2 * TTL + GRACE_AND_START);
        let instances = scenario.stamps.exclusive();
        assert!(
            instances[0].last > cut && instances[0].processes == 2,
            "it ran on for a while, daemon included: {instances:?}"
        );

        // The other side commits nothing.
        let body = json!({ "holder": "somebody", "ttl": "10s" });
        let url = format!("http://{}/v1/leases/nobodys", lab.api(leader));
        let client = reqwest::Client::builder().no_proxy().build().expect("a plain client");
        let refused = client.put(url).json(&body).timeout(Duration::from_secs(12)).send().await;
        let status = refused.map(|response| response.status().as_u16());
        assert!(status.as_ref().is_err() || status.as_ref().is_ok_and(|status| *status >= 500), "granted: {status:?}");
        assert_eq!(token(lab, "nobodys").await, None);

        split(Link::Open);
        voters(lab, 3, &BTreeSet::new()).await;
        let healed = boot_ns();
        scenario.until_runs_past(&new, healed + TTL.as_nanos() as u64).await;
        assert_eq!(scenario.stamps.exclusive().len(), 2, "the ones that came back moved {NAME}");
        assert!(Duration::from_nanos(healed - cut) > TTL);
    }

    /// openraft logs eighty lines a second about a dead peer.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn leader_logs_the_loss_and_return_of_a_peer_once_each() {
        let mut lab = Lab::start(Plan::default()).await;
        // The lines about the initial change of voters do not count.
        let settled =
            async |lab: &Lab| Some(lab.get::<Value>("/v1/events").await?.to_string().contains("voters_changed"));
        lab.until("the others vote", settled, true).await;
        let leader = lab.leader().await;
        let dead = (leader + 1) % 3;
        let log = lab.dir().join("log").join(format!("n{}.log", leader + 1));
        let count_in_log = move |pattern: &str| {
            let text = std::fs::read_to_string(&log).expect("it is there");
            text.lines().filter(|line| line.contains(pattern)).count()
        };
        let before = count_in_log("");
        lab.kill_voter(dead);
        lab.until("it is missed", async |_| Some(count_in_log("node is unreachable")), 1).await;
        // The log grows meanwhile, and each entry is one more to send to the dead peer.
        for round in 0..50 {
            commit(&lab, &format!("meanwhile/{round}")).await;
        }
        lab.start_voter(dead);
        lab.until("the node is reachable", async |_| Some(count_in_log("node is reachable again")), 1).await;
        assert_eq!(count_in_log("node is unreachable"), 1);
        let lines = count_in_log("") - before;
        assert!(lines <= 6, "{lines} lines");
    }
}
