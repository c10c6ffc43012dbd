//! Differences between machines: boot clock offsets, wall clock steps, link latency, and disks that lose synced writes.
//! Requires root.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use leaseward_test_support::left_out;
use leaseward_tests::chaos::missing;
use leaseward_tests::hosts::delay::Latency;
use leaseward_tests::hosts::outage::Timing;
use leaseward_tests::hosts::{CLIENT, HOSTS, Hosts, Setup, clock};
use leaseward_tests::stamps::Stamps;
use leaseward_tests::{owns_machine, victim};
use tokio::time::Instant;

/// Bytes of a disk.
const DISK_BYTES: u64 = 512 << 20;

/// Writes that a disk acknowledges and loses.
const LOST: u64 = 10;

pub(crate) async fn hosts(setup: Setup) -> Option<Hosts> {
    if let Some(missing) = missing().or_else(|| (!owns_machine()).then_some("root of the machine")) {
        left_out!("needs {missing}");
        return None;
    }
    Hosts::set_up(setup).await
}

fn leader(hosts: &Hosts) -> Option<usize> {
    let name = hosts.cluster()?["leader"].as_str()?.to_owned();
    HOSTS.iter().position(|host| *host == name)
}

fn up(hosts: &Hosts) -> Option<usize> {
    let cluster = hosts.cluster()?;
    cluster["leader"].as_str()?;
    Some(cluster["voters"].as_array()?.iter().filter(|voter| voter["up"] == true).count())
}

/// Returns a number of the policy, which is written here again and again.
fn written(hosts: &Hosts) -> Option<u64> {
    hosts.get("/v1/policy")?["poison_after"].as_u64()
}

/// A voter that lost acknowledged writes could elect a node that never had them. Two of three still have them, so none
/// may be lost.
async fn check_disk_rollback(is_leader: bool) {
    let Some(mut hosts) = hosts(Setup { disk_bytes: Some(DISK_BYTES), ..Setup::default() }).await else { return };
    let was_leader = hosts.until_some("there is a leader", async |hosts| leader(hosts)).await;
    let host = if is_leader { was_leader } else { (was_leader + 1) % HOSTS.len() };
    hosts.disk(host).ignore_syncs();
    for i in 1..=LOST {
        hosts.must(&["policy", "set", &format!("poison_after={i}")]);
    }
    let lag = |hosts: &Hosts| {
        let nodes = hosts.get("/v1/nodes")?;
        let nodes = nodes["items"].as_array()?.clone();
        nodes.iter().map(|node| node["lag"].as_u64()).sum::<Option<u64>>()
    };
    hosts.until("all have it", async |hosts| lag(hosts) == Some(0)).await;
    // A confirmation round distributes the acknowledged indexes to all voters.
    assert_eq!(written(&hosts), Some(LOST));
    hosts.power_off_and_roll_back(host);
    hosts.until("the other members continue", async |hosts| up(hosts) == Some(2)).await;
    hosts.power_on(host);
    let reason = hosts.until_some("it is recognised", async |hosts| hosts.quarantined(host)).await;
    println!("{reason}");
    assert!(reason.contains("acknowledged entry"), "{reason}");
    assert_eq!(written(&hosts), Some(LOST), "what was acknowledged is there");
    assert_ne!(leader(&hosts), Some(host), "it takes no part");
    hosts.power_off(host);
    hosts.replace(host);
    if !is_leader {
        // The data that was moved aside stays there, and the interrupted join leaves a usable directory.
        hosts.power_cut(host, 1);
        hosts.power_on(host);
    }
    // It rejoins before the others have removed its former ID. That had the same address, so it must not mistake its
    // own response for another process.
    let follows = |hosts: &Hosts| Some(hosts.get_from(host, "/v1/cluster")?.body["leader"].is_string());
    hosts.until("it has joined", async |hosts| follows(hosts) == Some(true)).await;
    hosts.kill_agent(host);
    hosts.start_agent(host);
    hosts.until("all vote again", async |hosts| up(hosts) == Some(HOSTS.len())).await;
    hosts.until_connected(HOSTS.len() as u64).await;
    assert_eq!(written(&hosts), Some(LOST));
}

#[tokio::test]
async fn follower_with_a_rolled_back_disk_is_detected_and_replaced() {
    check_disk_rollback(false).await;
}

#[tokio::test]
async fn leader_with_a_rolled_back_disk_is_detected_and_replaced() {
    check_disk_rollback(true).await;
}

/// Machines have different uptimes, and each boot restarts the clock. One machine's readings mean nothing to another,
/// or to itself after a reboot.
#[tokio::test]
async fn machines_with_different_uptimes_agree_on_expiry() {
    let Some(mut hosts) = hosts(Setup { boot_clocks: vec![20, 9_000_000, 4_000], ..Setup::default() }).await else {
        return;
    };
    let age = |hosts: &Hosts, host: usize| -> f64 {
        let output = hosts.network().command(HOSTS[host], Path::new("cat")).arg("/proc/uptime").output().expect("cat");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.split_whitespace().next().expect("a number").parse().expect("a number")
    };
    assert!(age(&hosts, 0) < 1_000.0 && age(&hosts, 1) >= 9_000_000.0, "they are of different ages");
    let stamps = Stamps::at(&hosts.dir().join("stamps"));
    let victim = victim();
    let command = [victim.to_str().expect("text"), "stamp", stamps.path().to_str().expect("text"), "--ignore-term"];
    let file = hosts.dir().join("pay.toml");
    std::fs::write(&file, format!("command = {command:?}\nstop_grace = \"500ms\"\ncandidates = {HOSTS:?}\n"))
        .expect("written");
    hosts.must(&["server", "apply", "-f", file.to_str().expect("text")]);
    hosts.phase("pay", "running").await;
    let boot = |hosts: &Hosts, host: usize| {
        let mut cat = hosts.network().command(HOSTS[host], Path::new("cat"));
        let output = cat.arg("/proc/sys/kernel/random/boot_id").output().expect("cat");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    // From the young machine to the old one and back: once time seems to leap, and once it runs backwards.
    for (host, seconds) in [(0, 9_500_000), (1, 20), (0, 7)] {
        let before = hosts.until_some("it executes", async |_| stamps.newest()).await;
        let old_boot = boot(&hosts, host);
        hosts.power_off(host);
        let moved = hosts.until_some("it executes elsewhere, or still", async |hosts| {
            let server = hosts.get("/v1/servers/pay")?;
            let has_moved = server["machine"] != HOSTS[host] && server["phase"] == "running";
            has_moved.then(|| stamps.newest()).flatten()
        });
        let after = moved.await;
        assert!(after.token >= before.token, "{after:?}");
        hosts.network_mut().set_boot_clock(HOSTS[host], seconds);
        hosts.power_on(host);
        assert_ne!(boot(&hosts, host), old_boot, "it knows that it booted");
        hosts.until_connected(HOSTS.len() as u64).await;
        hosts.until("all vote", async |hosts| up(hosts) == Some(HOSTS.len())).await;
    }
    let instances = stamps.exclusive();
    let tokens: BTreeSet<u64> = instances.iter().map(|instance| instance.token).collect();
    assert_eq!(tokens.len(), instances.len(), "each under a token of its own: {instances:?}");
    assert!(instances.len() >= 2, "it moved: {instances:?}");
}

/// The agent and its server see each step, no other clock moves, and the server keeps running.
#[tokio::test]
async fn a_step_of_the_wall_clock_stops_no_server() {
    if let Some(missing) = missing() {
        left_out!("needs {missing}");
        return;
    }
    let timing = Timing { profile: "wan", ttl: "60s".to_owned() };
    let setup = Setup { boot_clocks: vec![90, 9_000_000, 4_000], wall_clocks: true, timing, ..Setup::default() };
    let Some(mut hosts) = Hosts::set_up(setup).await else { return };
    let stamps = Stamps::at(&hosts.dir().join("stamps"));
    let (victim, clock_file) = (victim(), hosts.dir().join("told"));
    // A server that writes timestamps, and records the wall clock.
    let script = "while :; do date +%s > $1.new; mv $1.new $1; sleep 0.05; done & exec $2 stamp $3 --ignore-term";
    let args = [clock_file.as_path(), &victim, stamps.path()].map(|path| path.to_str().expect("text"));
    let command = [&["sh", "-c", script, "sh"][..], &args].concat();
    let file = hosts.dir().join("pay.toml");
    let text = format!("command = {command:?}\nstop_grace = \"500ms\"\ncandidates = {HOSTS:?}\n");
    std::fs::write(&file, text).expect("written");
    hosts.must(&["server", "apply", "-f", file.to_str().expect("text")]);
    let on = hosts.phase("pay", "running").await["machine"].as_str().expect("a name").to_owned();
    let on = HOSTS.iter().position(|host| *host == on).expect("one of them");

    let clocks = |hosts: &Hosts, host: usize| -> Vec<f64> {
        let output = hosts.network().command(HOSTS[host], &victim).arg("clocks").output().expect("it starts");
        let text = String::from_utf8(output.stdout).expect("text");
        text.split_whitespace().map(|ns| ns.parse::<f64>().expect("a number") / 1e9).collect()
    };
    let before: Vec<_> = (0..HOSTS.len()).map(|host| clocks(&hosts, host)).collect();
    for seconds in [7_200, -3_600, 0] {
        hosts.until_some("it executes", async |_| stamps.tail()).await;
        hosts.wall_clock(on).set(seconds, 0);
        if seconds > 0 {
            // By then an unconfirmed step has stopped the server, and no regular renewal is due yet.
            tokio::time::sleep(Duration::from_secs(6)).await;
        }
        let is_near = |clock: f64, other: f64| (clock - other).abs() < 60.0;
        for host in 0..HOSTS.len() {
            let [wall, others @ ..] = &clocks(&hosts, host)[..] else { panic!("no output") };
            let ahead = if host == on { seconds } else { 0 };
            assert!(is_near(*wall, clock::machine_seconds() + ahead as f64), "{}: {wall}", HOSTS[host]);
            let same = others.iter().zip(&before[host][1..]).all(|(clock, before)| is_near(*clock, *before));
            assert!(same, "{others:?}, before {:?}", before[host]);
        }
        let api = hosts.all_apis()[on];
        hosts
            .until("its agent knows", async |hosts| {
                let page = hosts.fetch(&format!("http://{api}/metrics")).unwrap_or_default();
                let reported = page.lines().find_map(|line| line.strip_prefix("leaseward_wall_clock_seconds "));
                reported.is_some_and(|reported| {
                    is_near(reported.parse().expect("a number"), clock::machine_seconds() + seconds as f64)
                })
            })
            .await;
        hosts
            .until("the status reports the offset", async |hosts| {
                let status = hosts.get("/v1/cluster").unwrap_or_default();
                let offset = |host: usize| status["node_stats"][HOSTS[host % HOSTS.len()]]["clock_offset_ms"].as_f64();
                offset(on).zip(offset(on + 1)).is_some_and(|(own, other)| is_near((own - other) / 1e3, seconds as f64))
                    && status["warnings"].to_string().contains("the clock of node") == (seconds != 0)
            })
            .await;
        hosts
            .until("it executes", async |hosts| {
                let server = hosts.get("/v1/servers/pay");
                server.is_some_and(|server| server["phase"] == "running" && server["machine"].is_string())
            })
            .await;
        hosts
            .until("the server knows what time it is where it runs", async |hosts| {
                let is_on_host = hosts.get("/v1/servers/pay").is_some_and(|server| server["machine"] == HOSTS[on]);
                let ahead = if is_on_host { seconds } else { 0 };
                let reported = std::fs::read_to_string(&clock_file).unwrap_or_default();
                reported.trim().parse().is_ok_and(|reported| is_near(reported, clock::machine_seconds() + ahead as f64))
            })
            .await;
        hosts.until_connected(HOSTS.len() as u64).await;
    }
    let instances = stamps.exclusive();
    assert_eq!(instances.len(), 1, "the server was interrupted: {instances:?}");
}

/// Distant voters agree, only later. This also checks the latency that the harness injects.
#[tokio::test]
async fn voters_agree_and_lose_nothing_over_high_latency_links() {
    let timing = Timing { profile: "wan", ..Timing::default() };
    let Some(hosts) = hosts(Setup { timing, ..Setup::default() }).await else { return };
    let connect = |hosts: &Hosts, host: usize| {
        let to: SocketAddr = hosts.all_apis()[host];
        let began = Instant::now();
        hosts
            .network()
            .within(CLIENT, || TcpStream::connect_timeout(&to, Duration::from_secs(10)))
            .expect("it listens");
        began.elapsed()
    };
    let least = Duration::from_millis(30);
    let latency = Latency { least, jitter: Duration::from_millis(10) };
    let far: Vec<_> = HOSTS.iter().map(|host| hosts.network().delay(host, latency)).collect();
    // There and back on the host's cable alone.
    let took = connect(&hosts, 0);
    assert!(took >= 2 * least, "{took:?}");
    hosts.until("the delay is not far above the requested one", async |hosts| connect(hosts, 0) < 20 * least).await;
    hosts.until("all vote", async |hosts| up(hosts) == Some(HOSTS.len())).await;
    let led = hosts.until_some("there is a leader", async |hosts| leader(hosts)).await;
    let began = Instant::now();
    hosts.must(&["policy", "set", "poison_after=7"]);
    let write = began.elapsed();
    // A round trip to the client and one to a voter, each over two links in each direction.
    assert!(write >= 2 * least + 4 * least, "{write:?}");
    assert_eq!(written(&hosts), Some(7));
    // More than a frame, and more than a queue's worth of small ones: the tree's bytes come out as they went in.
    let dir = hosts.dir().join("tree");
    std::fs::create_dir(&dir).expect("a directory");
    let text: String =
        (0..300_000_u32).map(|i| char::from(b'a' + (i.wrapping_mul(2_654_435_761) >> 24) as u8 % 26)).collect();
    std::fs::write(dir.join("file"), &text).expect("written");
    hosts.must(&["config", "publish", "far", "--from", dir.to_str().expect("text")]);
    let to = hosts.dir().join("pulled");
    hosts.must(&["config", "pull", "far", "--to", to.to_str().expect("text")]);
    assert!(std::fs::read_to_string(to.join("file")).expect("pulled") == text, "bytes were changed in transit");
    let frames: u64 = far.iter().map(leaseward_tests::hosts::delay::Delay::forwarded).sum();
    println!("connected in {took:?}, wrote in {write:?}, {frames} frames; {} led", HOSTS[led]);
    drop(far);
    hosts.until("the lines are short again", async |hosts| connect(hosts, 0) < least).await;
    hosts.until("all vote", async |hosts| up(hosts) == Some(HOSTS.len())).await;
    hosts.until_connected(HOSTS.len() as u64).await;
}
