//! A voter that is unresponsive but alive, because its process is stopped or its packets are dropped. Connections stay
//! open and requests hang without an error.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_tests::relay::{Link, Source};
use leaseward_tests::{Lab, Plan};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::Instant;

const MACHINES: usize = 3;

/// The time to upload and commit a version. It depends on the load, but waiting for the silent voter would take 30 s.
const COMMITTED_WITHIN: Duration = Duration::from_secs(15);

/// The time from the commit until every member has a small version. Waiting for a delta from the silent voter would take
/// 5 s. A member needs half its TTL to leave a silent voter, so these tests use a short one.
const DELTA_WITHIN: Duration = Duration::from_millis(4_500);

/// The same for a large version. Waiting for content from the silent voter would take 20 s.
const CONTENT_WITHIN: Duration = Duration::from_secs(10);

/// Makes a directory of incompressible files, which fit neither a log entry nor a delta.
fn large(lab: &Lab, name: &str) -> PathBuf {
    let root = lab.dir().join(name);
    fs::create_dir_all(&root).expect("a directory");
    let mut random = StdRng::seed_from_u64(name.len() as u64);
    for i in 0..40 {
        let mut file = vec![0; 200 << 10];
        random.fill_bytes(&mut file);
        fs::write(root.join(format!("part-{i}")), file).expect("written");
    }
    root
}

fn small(lab: &Lab, name: &str) -> PathBuf {
    let root = lab.dir().join(name);
    fs::create_dir_all(&root).expect("a directory");
    fs::write(root.join("limits.toml"), format!("# {name}\n")).expect("written");
    root
}

/// Publishes through a voter that responds.
fn publish(lab: &Lab, through: usize, set: &str, from: &Path, flags: &[&str]) {
    let mut command = lab.command(&["config", "publish", set, "--yes", "--from"]);
    command.arg(from).args(flags).env("LEASEWARD_ADDR", lab.api(through).to_string());
    let output = command.output().expect("the binary starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Waits until every machine has exactly these files.
async fn until_synced_everywhere(lab: &Lab, set: &str, from: &Path) {
    for machine in 0..MACHINES {
        let has_files = async |lab: &Lab| {
            let is_same = |entry: std::io::Result<fs::DirEntry>| {
                let entry = entry.expect("it is there");
                fs::read(lab.set_dir(machine, set).join(entry.file_name())).ok() == fs::read(entry.path()).ok()
            };
            Some(fs::read_dir(from).expect("it is there").all(is_same))
        };
        lab.until(&format!("m{} has {set}", machine + 1), has_files, true).await;
    }
}

/// Publishes versions that use each delivery path, before and after `silence` makes a voter silent.
async fn check_delivery(lab: &Lab, silence: impl AsyncFnOnce(&Lab, usize)) {
    for (set, from) in [("little", small(lab, "one")), ("much", large(lab, "first"))] {
        publish(lab, 0, set, &from, &[]);
        until_synced_everywhere(lab, set, &from).await;
    }
    // A third of the members request a delta from this voter first.
    let first = (0..3).min_by_key(|voter| lab.peer(*voter).to_string()).expect("there are some");
    silence(lab, first).await;
    let through = (first + 1) % 3;
    for (set, from, within) in [
        ("little", small(lab, "two"), DELTA_WITHIN),
        ("much", large(lab, "second"), CONTENT_WITHIN),
        ("little", small(lab, "three"), DELTA_WITHIN),
    ] {
        let began = Instant::now();
        publish(lab, through, set, &from, &["--no-wait"]);
        let commit = began.elapsed();
        assert!(commit < COMMITTED_WITHIN, "the commit of {set} took {commit:?}");

        let committed = Instant::now();
        until_synced_everywhere(lab, set, &from).await;
        let delivery = committed.elapsed();
        println!("{set}: committed in {commit:?}, delivered in {delivery:?}");
        assert!(delivery < within, "the delivery of {set} took {delivery:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_voter_blocks_no_version() {
    let lab = Lab::start(Plan { machines: MACHINES, ..Plan::default() }.short_ttl()).await;
    let stop = async |lab: &Lab, voter: usize| {
        lab.signal_voter(voter, Signal::STOP);
        let has_leader = async |lab: &Lab| {
            let status = lab.get_at((voter + 1) % 3, "/v1/cluster").await?;
            status["leader"].as_str().map(|name| name != format!("n{}", voter + 1))
        };
        lab.until("another one leads", has_leader, true).await;
    };
    check_delivery(&lab, stop).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_voter_blocks_no_version_for_a_member_behind_relays() {
    // m1 reaches voters through relays alone.
    let lab = Lab::start(Plan { machines: MACHINES, relayed: true, ..Plan::default() }.short_ttl()).await;
    let cut = async |lab: &Lab, voter: usize| lab.relays()[voter].set(Source::Client, Link::Silent);
    check_delivery(&lab, cut).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_configured_with_one_voter_uses_the_others_when_it_is_stopped() {
    let mut lab = Lab::start(Plan { machines: 1, ..Plan::default() }).await;
    let settings = lab.dir().join("m1.toml");
    let [configured, other, _] = lab.preferred_voters(0);
    let text = fs::read_to_string(&settings).expect("its settings");
    let join = text.lines().find(|line| line.starts_with("join = ")).expect("a join list");
    let text = text.replace(join, &format!("join = [\"{}\"]", lab.peer(configured)));
    fs::write(&settings, text).expect("written");
    lab.kill_agent(0);
    lab.start_machine(0);
    publish(&lab, 0, "little", &small(&lab, "one"), &[]);
    lab.signal_voter(configured, Signal::STOP);
    // The command ends when the member has reported the version.
    publish(&lab, other, "little", &small(&lab, "two"), &[]);
}

/// Longer than a second, and shorter than any timeout of the CLI.
const CLI_DELAY_MAX: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_node_delays_the_cli_briefly_and_duplicates_no_change() {
    let lab = Lab::start(Plan::default()).await;
    // While the first voter is promoting the others, the cluster cannot continue without it.
    let settled = async |lab: &Lab| Some(lab.get::<Value>("/v1/events").await?.to_string().contains("voters_changed"));
    lab.until("the others vote", settled, true).await;
    // The voter that the CLI tries first.
    lab.signal_voter(0, Signal::STOP);
    let has_leader = async |lab: &Lab| {
        let status = lab.get_at(1, "/v1/cluster").await?;
        status["leader"].as_str().map(|name| name != "n1")
    };
    lab.until("another one leads", has_leader, true).await;
    let take = r#"{"holder":"person","ttl":"10m"}"#;
    for args in [&["lease", "ls"][..], &["api", "PUT", "/v1/leases/once", take], &["config", "ls"]] {
        let began = Instant::now();
        lab.works(&[args, &["--timeout", "30s"]].concat());
        let took = began.elapsed();
        println!("{args:?} took {took:?}");
        assert!(took < CLI_DELAY_MAX, "{args:?} took {took:?}");
    }
    // Now it sees the queued requests, unless they were abandoned.
    lab.signal_voter(0, Signal::CONT);
    let caught_up = async |lab: &Lab| {
        let status = lab.get_at(0, "/v1/cluster").await?;
        Some(status["health"] == "ok")
    };
    lab.until("the voter is back in service", caught_up, true).await;
    let sessions = lab.until_some("it responds", async |lab| lab.list_at(0, "/v1/sessions").await).await;
    let cli_sessions = sessions.iter().filter(|session| session["name"] == "person").count();
    assert_eq!(cli_sessions, 1, "{sessions:?}");
}
