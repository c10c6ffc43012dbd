//! The product's main jobs with real processes: the demo, a lost leader, a failover, a publish and a key.
//!
//! These tests are part of the README's suite, so they need no root and no program beyond a minimal Debian system.
//! The machines of `dev` have a short TTL, so the tests that run a server are in `timed`.

#[path = "support/binary.rs"]
mod binary;
#[path = "support/cluster.rs"]
mod cluster;

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use cluster::TestCluster;
use leaseward_test_support::wait::Wait;
use rustix::fs::{CWD, Mode, mkfifoat};

/// Returns the number of processes whose command line contains `text`.
fn processes_with(text: &str) -> usize {
    let processes = fs::read_dir("/proc").expect("/proc is mounted").flatten();
    let command_lines = processes.filter_map(|process| fs::read(process.path().join("cmdline")).ok());
    command_lines.filter(|line| String::from_utf8_lossy(line).contains(text)).count()
}

/// Returns a `leaseward dev` that ends by itself.
fn dev(home: &Path) -> Command {
    let mut dev = Command::new("timeout");
    dev.arg("120").arg(binary::path()).args(["dev", "--exit-after-demo"]);
    dev.env("HOME", home).env_remove("XDG_CONFIG_HOME");
    dev
}

#[test]
fn dev_keeps_its_ports_from_other_programs_and_needs_no_home() {
    let dir = tempfile::tempdir().expect("a directory");
    // `dev` opens this log just before it starts the voter, and blocks there until the pipe has a reader.
    let log = dir.path().join("log/n1.log");
    fs::create_dir(dir.path().join("log")).expect("a directory");
    mkfifoat(CWD, &log, Mode::RUSR | Mode::WUSR).expect("a pipe");
    let mut command = dev(Path::new("/dev/null"));
    command.args(["--no-demo", "--nodes", "1", "--etcd", "127.0.0.1:0", "--keep"]).arg(dir.path());
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it starts");

    let settings = Wait::start().block_for("the settings are written", || {
        fs::read_to_string(dir.path().join("n1.toml")).ok().filter(|text| text.contains("[log]"))
    });
    let addresses: Vec<_> = settings.split('"').filter(|value| value.starts_with("127.0.0.1:")).collect();
    assert_eq!(addresses.len(), 3, "{settings}");
    let _taken: Vec<_> = addresses.iter().map(TcpListener::bind).collect();
    let _reader = File::open(&log).expect("the pipe opens");

    let output = child.wait_with_output().expect("it ends");
    assert!(output.status.success(), "{output:?}");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains(&format!("export LEASEWARD_ADDR={}\n", addresses[0])), "{printed}");
}

#[test]
fn lease_survives_a_killed_leader_and_tokens_keep_growing() {
    let cluster = TestCluster::start();
    let acquire = |lease: &str| {
        let token = cluster.run_ok(&format!("leaseward lease acquire {lease} --holder ann --ttl 1h -o field=.token"));
        token.parse::<u64>().expect("a token")
    };
    let before = acquire("before");
    let leader = cluster.run_ok("leaseward wait cluster=healthy >&2 && leaseward status -o field=.leader");

    cluster.kill(&leader);

    assert!(acquire("after") > before);
    assert_ne!(cluster.run_ok("leaseward api GET /v1/cluster -o field=.leader"), leader);
    assert_eq!(cluster.run_ok("leaseward lease get before -o field=.token"), before.to_string());
    let refused = cluster.run("leaseward lease acquire before --holder bob");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("LW0202"), "{refused:?}");
}

#[test]
fn config_sets_and_keys_are_stored() {
    let cluster = TestCluster::start();
    published_version_and_its_rollback_reach_every_disk(&cluster);
    key_is_stored_replaced_and_removed(&cluster);
}

fn published_version_and_its_rollback_reach_every_disk(cluster: &TestCluster) {
    let assert_everywhere = |expected: &str| {
        for machine in ["m1", "m2", "m3"] {
            let file = cluster.data(machine).join("agent/config/app/limits.toml");
            assert_eq!(fs::read_to_string(file).expect("the file"), expected, "on {machine}");
        }
    };

    cluster.run_ok("leaseward config publish app --from etc/app");
    assert_everywhere("max_sessions = 500\n");

    cluster.run_ok("echo 'max_sessions = 9' >etc/app/limits.toml && leaseward config publish app --from etc/app");
    assert_everywhere("max_sessions = 9\n");

    cluster.run_ok("leaseward config rollback app --to 1");
    assert_everywhere("max_sessions = 500\n");
}

fn key_is_stored_replaced_and_removed(cluster: &TestCluster) {
    for value in ["blue", "green"] {
        cluster.run_ok(&format!("leaseward kv put /app/mode {value}"));
        assert_eq!(cluster.run_ok("leaseward kv get /app/mode"), value);
    }

    cluster.run_ok("leaseward kv rm /app/mode");
    assert_eq!(cluster.run("leaseward kv get /app/mode").status.code(), Some(3));
}

mod timed {
    use super::*;

    #[test]
    fn dev_runs_the_demo_and_leaves_nothing_behind() {
        let home = tempfile::tempdir().expect("a directory");
        // A socket address is shorter than this path.
        let temporary = home.path().join("deep".repeat(30));
        fs::create_dir(&temporary).expect("a directory");
        let output = dev(home.path()).env("TMPDIR", &temporary).output().expect("the demo starts");
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{printed}\n{}", String::from_utf8_lossy(&output.stderr));

        for part in [
            "3 voters",
            "config set `demo` v1 published",
            "server `hello` on m",
            "The demo now kills m",
            "not renewed in time",
            "out of service for",
            "/console/\n",
            "/console/#/failover",
            "`demo` v2 published",
            "the page shows: \"config set demo: version two\"",
            "is back and has `demo` v2 (version two)",
        ] {
            assert!(printed.contains(part), "the demo did not print {part:?}:\n{printed}");
        }

        let (_, dir) =
            printed.lines().next().and_then(|line| line.split_once("state in ")).expect("the state directory");
        assert!(!Path::new(dir).exists(), "{dir} still exists");
        assert_eq!(processes_with(dir), 0, "processes of the demo still run");
    }

    #[test]
    fn server_ends_on_a_lost_machine_before_it_starts_on_the_next() {
        let cluster = TestCluster::start();
        // Without namespaces, a server needs the same settings as that of the demo.
        let is_unfenced = leaseward_machine::fence::namespaces_forbidden().is_some();
        let fence = if is_unfenced { "requires_fence = 'F0'\ngrace = '2s'" } else { "" };
        // An instance holds a file lock for as long as it lives, so the next one can tell whether they overlap.
        let dir = cluster.data("");
        let spec = format!(
            "candidates = ['m1', 'm2']\ncwd = {dir:?}\n{fence}\ncommand = ['sh', '-c', \
         'exec 9>lock; flock -n 9 || echo overlap >>starts; echo $LEASEWARD_MACHINE >>starts; exec sleep 600']"
        );
        fs::write(dir.join("web.toml"), spec).expect("the spec is written");
        let started_on = |machine: &str| {
            cluster.run_ok(&format!("until grep -qs {machine} {}/starts; do sleep 0.1; done", dir.display()));
            cluster.run_ok("leaseward server get web -o field=.token").parse::<u64>().expect("a token")
        };
        cluster.run_ok(&format!("leaseward server apply -f {}/web.toml", dir.display()));
        let first = started_on("m1");

        // The server outlives its agent, until the fence ends it.
        cluster.kill("m1");

        assert!(started_on("m2") > first);
        assert_eq!(fs::read_to_string(dir.join("starts")).expect("the record of starts"), "m1\nm2\n");
    }
}
