//! Short chaos runs, one on each backend and one as an unprivileged user, that keep the harness working. Use
//! `cargo xtask chaos` for long runs.

use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use leaseward_test_support::tolerated::{Kind, TTL_LONG, TTL_MIN};
use leaseward_test_support::{left_out, only_in_slow_suite};
use leaseward_tests::aged::Age;
use leaseward_tests::chaos::nemesis::{DATABASE_NEMESES, Fault, NEMESES, Nemesis, Target, schedule};
use leaseward_tests::chaos::report::Report;
use leaseward_tests::chaos::{Plan, WORKLOADS, left_out, missing, run, tolerated};
use leaseward_tests::hosts::outage::Timing;
use leaseward_tests::hosts::{HOSTS, Hosts, Setup, clock};
use leaseward_tests::stamps::Stamps;
use leaseward_tests::{binary, is_root, owns_machine, print_logs_of, seed, victim};
use serde_json::json;
use tempfile::TempDir;
use tokio::time::Instant;

/// The budget of a gate.
const RUN_TIME: Duration = Duration::from_secs(34);

/// The faults of a short run: those that the fault matrix names, and similar ones. `.ci/slow` has the rest.
const SHORT_RUN_FAULTS: [Nemesis; 15] = [
    Nemesis::Partition,
    Nemesis::Narrow,
    Nemesis::Latency,
    Nemesis::Power,
    Nemesis::DiskStall,
    Nemesis::LostFsync,
    Nemesis::WallClock,
    Nemesis::Kill,
    Nemesis::Isolate,
    Nemesis::OneWay,
    Nemesis::Clients,
    Nemesis::Pause,
    Nemesis::KillShims,
    Nemesis::PauseShims,
    Nemesis::Restart,
];

const CANNOT_RUN: &str = "needs root, loop devices, nft, tc, fsfreeze and mkfs.ext4";

/// The output directory of a run. It is deleted on drop, unless the test fails. Then the end of each log is printed,
/// and the report last, so that truncated output still shows the cause.
struct OutputDir {
    dir: Option<TempDir>,
    report: String,
}

impl OutputDir {
    fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("leaseward-chaos-").tempdir().expect("a directory");
        Self { dir: Some(dir), report: String::new() }
    }

    fn path(&self) -> &Path {
        self.dir.as_ref().expect("it is there until the end").path()
    }
}

impl Drop for OutputDir {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let Some(saved_dir) = self.dir.take().map(TempDir::keep) else { return };
        let inside = fs::read_dir(&saved_dir).into_iter().flatten().flatten().map(|entry| entry.path());
        inside.filter(|path| path.is_dir()).for_each(|logs| print_logs_of(&logs));
        println!("{}\nhistory and logs are kept in {}", self.report, saved_dir.display());
    }
}

#[test]
fn run_output_is_kept_only_on_failure() {
    let ended = |fails: bool| {
        let out = OutputDir::new();
        let path = out.path().to_owned();
        fs::write(path.join("history"), "all of it").expect("written");
        let test = std::thread::spawn(move || {
            let _out = out;
            assert!(!fails, "on purpose");
        });
        assert_eq!(test.join().is_err(), fails);
        path
    };
    assert!(!ended(false).exists());
    let saved_dir = ended(true);
    assert!(saved_dir.join("history").exists());
    fs::remove_dir_all(saved_dir).expect("our own");
}

/// Asserts that a run found nothing, and that every checker had operations to check.
fn assert_passed(report: &Report, out: &mut OutputDir) {
    out.report = report.to_string();
    assert!(report.passed(), "the run failed: see below");
    println!("{report}");
    for kind in ["write", "read", "once", "event", "disk", "hold", "add", "effect", "life"] {
        let ok = report.operations.get(kind).map_or(0, |counts| counts[0]);
        assert!(ok > 0, "no {kind} succeeded, so nothing was checked");
    }
}

/// Returns the plan of a short run: the first seed from this one on in which every fault occurs at least once.
fn short(from: u64, out: &Path) -> Plan {
    let workloads = WORKLOADS.map(|(_, workload)| workload).to_vec();
    let mut nemeses = SHORT_RUN_FAULTS.to_vec();
    for nemesis in SHORT_RUN_FAULTS {
        if let Some(missing) = left_out(nemesis, &workloads) {
            left_out!("{} needs {missing}", nemesis.name());
            nemeses.retain(|other| *other != nemesis);
        }
    }
    let has_all = |seed: &u64| {
        let planned = schedule(*seed, &nemeses, HOSTS.len(), RUN_TIME, 2);
        let is_scheduled = |nemesis: &Nemesis| {
            // A disk stall must hit the leader, because the others must not wait for its disk.
            let is_hard = |fault: &Fault| *nemesis != Nemesis::DiskStall || fault.target == Target::Leader;
            planned.iter().any(|fault| fault.nemesis == *nemesis && is_hard(fault))
        };
        nemeses.iter().all(is_scheduled)
    };
    Plan {
        hosts: HOSTS.len(),
        with_database: false,
        seed: (from..from + 10_000).find(has_all).expect("some order has all of them"),
        duration: RUN_TIME,
        nemeses,
        overlap: 2,
        workloads,
        out: out.to_owned(),
        previous: None,
    }
}

#[test]
fn short_run_leaves_only_these_faults_to_the_slow_suite() {
    let absent = NEMESES.iter().filter(|(_, nemesis)| !SHORT_RUN_FAULTS.contains(nemesis)).map(|(name, _)| *name);
    assert_eq!(absent.collect::<Vec<_>>(), ["flap", "loss", "slow", "pause-host", "disk-full", "churn", "upgrade"]);
}

mod timed {
    use super::*;

    /// A stall is tolerated for a second, an election follows, and a request that was sent too early times out after
    /// two seconds.
    const REPLACED_WITHIN: Duration = Duration::from_secs(6);

    /// Followers must not keep following a leader whose disk has stalled. Otherwise nothing would be granted or moved
    /// for as long as the disk hangs.
    #[tokio::test]
    async fn leader_with_a_stalled_disk_is_replaced_during_the_stall() {
        if let Some(missing) = missing() {
            left_out!("needs {missing}");
            return;
        }
        let setup = Setup { timing: Timing::short(), disk_bytes: Some(512 << 20), ..Setup::default() };
        let Some(mut hosts) = Hosts::set_up(setup).await else { return };
        let leader = |hosts: &Hosts| {
            let name = hosts.cluster()?["leader"].as_str()?.to_owned();
            HOSTS.iter().position(|host| *host == name)
        };
        let old = hosts.until_some("there is a leader", async |hosts| leader(hosts)).await;
        let others = hosts.all_apis().into_iter().enumerate().filter(|(host, _)| *host != old);
        let others: Vec<String> = others.map(|(_, api)| api.to_string()).collect();
        hosts.disk(old).freeze();
        let stalled_at = Instant::now();
        // Send the request to the other nodes: one sent to the old leader waits for its disk.
        let args = ["policy", "set", "poison_after=0", "--yes", "--timeout", "2s", "--addr", &others.join(",")];
        let written = async |hosts: &Hosts| hosts.cli(&args).status.success();
        hosts.until("a write goes through", written).await;
        let after = stalled_at.elapsed();
        println!("the leader's disk is stalled: a write succeeded after {after:?}");
        let new = hosts.until_some("another node leads", async |hosts| leader(hosts).filter(|new| *new != old)).await;
        assert!(after < REPLACED_WITHIN, "{after:?}");
        hosts.disk(old).thaw();
        hosts.until_connected(HOSTS.len() as u64).await;
        println!("{} led, now {}", HOSTS[old], HOSTS[new]);
    }

    /// Config sets share the agent's threads with its renewals, so a scan must not write on one of them.
    #[tokio::test]
    async fn config_scans_on_a_stalled_disk_stop_no_server() {
        if missing().is_some() || !owns_machine() {
            return left_out!("needs root of the machine, with loop devices");
        }
        let setup = Setup { timing: Timing::short(), disk_bytes: Some(512 << 20), ..Setup::default() };
        let Some(mut hosts) = Hosts::set_up(setup).await else { return };
        // One set for each of the agent's threads.
        for set in (0..std::thread::available_parallelism().map_or(1, usize::from)).map(|n| format!("set-{n}")) {
            hosts.must(&["config", "put", &set, "a.conf", "--text", "one"]);
            hosts.must(&["config", "policy", &set, "scan_each=100ms"]);
        }
        let stamps = Stamps::at(&hosts.dir().join("stamps"));
        let spec = json!({ "command": [victim(), "stamp", stamps.path()], "candidates": [HOSTS[1]] });
        hosts.must(&["api", "PUT", "/v1/servers/pay", &spec.to_string()]);
        hosts.until_some("it executes", async |_| stamps.tail()).await;
        let shims = hosts.shims(1);

        hosts.disk(1).freeze();
        let stalled = Instant::now();
        let has_outlasted_its_ttl = async |hosts: &Hosts| {
            assert_eq!(hosts.shims(1), shims, "the server stopped after {:?}", stalled.elapsed());
            stalled.elapsed() > TTL_MIN * 3 / 2
        };
        hosts.until("the server has outlasted its TTL", has_outlasted_its_ttl).await;
        assert!(stamps.age().is_some_and(|age| age < TTL_MIN / 3), "the last stamp is {:?} old", stamps.age());
    }

    /// A shim that waits for a disk cannot be killed, so it must not use one while its server runs.
    #[tokio::test]
    async fn server_ends_at_its_deadline_while_the_disk_is_stalled() {
        if missing().is_some() || !owns_machine() {
            return left_out!("needs root of the machine, with loop devices");
        }
        let setup = Setup { count: 1, timing: Timing::short(), disk_bytes: Some(512 << 20), ..Setup::default() };
        let Some(mut hosts) = Hosts::set_up(setup).await else { return };
        let stamps = Stamps::at(&hosts.dir().join("stamps"));
        let spec = json!({ "command": [victim(), "stamp", stamps.path(), "--ignore-term"] });
        hosts.must(&["api", "PUT", "/v1/servers/pay", &spec.to_string()]);
        hosts.until_some("it executes", async |_| stamps.tail()).await;
        hosts.kill_agent(0);
        hosts.disk(0).freeze();
        let stalled = Instant::now();
        let has_ended = async |hosts: &Hosts| {
            assert!(stalled.elapsed() < Duration::from_secs(15), "the last stamp is {:?} old", stamps.age());
            hosts.shims(0).is_empty() && stamps.age() > Some(Duration::from_millis(500))
        };
        hosts.until("it has ended", has_ended).await;
    }

    mod heavy {
        use super::*;

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn routine_events_log_no_error_and_repeat_no_warning() {
            let mut out = OutputDir::new();
            let plan = tolerated::Plan {
                with_database: false,
                seed: seed(),
                duration: Duration::ZERO,
                ttl: TTL_LONG,
                age: None,
                only: Some(vec![Kind::PlannedRestart, Kind::LeaderTransfer, Kind::LeaderPort]),
                exceeds: false,
                checks_logs: true,
                out: out.path().to_owned(),
            };
            let Some(report) = tolerated::run(&plan).await else { return left_out!("{CANNOT_RUN}") };
            out.report = json!(report).to_string();
            assert_eq!((report.failure, report.by_kind.len()), (None, 3));
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn broken_site_link_and_bulk_transfer_stop_no_server() {
            only_in_slow_suite!();
            let mut out = OutputDir::new();
            let plan = tolerated::Plan {
                with_database: false,
                seed: seed(),
                duration: Duration::ZERO,
                ttl: TTL_LONG,
                age: None,
                only: Some(vec![Kind::SiteLink, Kind::BulkTransfer]),
                exceeds: false,
                checks_logs: false,
                out: out.path().to_owned(),
            };
            let Some(report) = tolerated::run(&plan).await else { return left_out!("{CANNOT_RUN}") };
            out.report = json!(report).to_string();
            assert_eq!((report.failure, report.by_kind.len()), (None, 2));
        }

        /// The faults that test the agent's independence of its voter. `.ci/slow tolerated` has every kind, and more data.
        async fn aged_cluster_keeps_its_servers(with_database: bool) {
            let kinds = vec![Kind::DiskFull, Kind::PlannedRestart, Kind::LogStall, Kind::DnsOutage];
            let mut out = OutputDir::new();
            let plan = tolerated::Plan {
                with_database,
                seed: seed(),
                duration: Duration::ZERO,
                ttl: TTL_LONG,
                age: Some(Age::SHORT),
                only: Some(kinds.clone()),
                exceeds: false,
                checks_logs: false,
                out: out.path().to_owned(),
            };
            let Some(report) = tolerated::run(&plan).await else { return left_out!("{CANNOT_RUN}") };
            out.report = json!(report).to_string();
            assert_eq!(report.failure, None);
            assert_eq!(report.by_kind.len(), kinds.len());
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn an_aged_cluster_tolerates_faults() {
            if !leaseward_tests::is_slow_run() {
                return left_out!("ageing a cluster takes minutes; set LEASEWARD_SLOW=1");
            }
            aged_cluster_keeps_its_servers(false).await;
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn an_aged_cluster_tolerates_faults_on_postgres() {
            if !leaseward_tests::is_slow_run() {
                return left_out!("ageing a second cluster takes long; set LEASEWARD_SLOW=1");
            }
            aged_cluster_keeps_its_servers(true).await;
        }
    }
}

mod alone {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_short_run_finds_nothing() {
        let mut out = OutputDir::new();
        let plan = short(seed(), out.path());
        // Bypass the test's output capture, so that a successful run shows this too.
        writeln!(std::io::stderr(), "chaos: seed {}", plan.seed).ok();
        let Some(report) = run(&plan).await else { return left_out!("{CANNOT_RUN}") };
        assert_passed(&report, &mut out);
        assert!(report.clocks_verified > 0, "no wall clock was stepped: {:?}", report.faults);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_short_run_on_postgres_finds_nothing() {
        leaseward_test_support::only_in_slow_suite!();
        let (mut out, hosts, duration, overlap) = (OutputDir::new(), 2, Duration::from_secs(22), 1);
        let mut nemeses = DATABASE_NEMESES.map(|(_, nemesis)| nemesis).to_vec();
        nemeses.extend([Nemesis::Partition, Nemesis::Power]);
        // Every kind is planned once before any repeats.
        let has_all = |seed: &u64| schedule(*seed, &nemeses, hosts, duration, overlap).len() >= nemeses.len();
        let seed = (seed()..).take(10_000).find(has_all).expect("some seed has all of them");
        writeln!(std::io::stderr(), "chaos on postgres: seed {seed}").ok();
        let plan = Plan {
            hosts,
            with_database: true,
            seed,
            duration,
            nemeses,
            overlap,
            workloads: WORKLOADS.map(|(_, workload)| workload).to_vec(),
            out: out.path().to_owned(),
            previous: None,
        };
        let Some(report) = run(&plan).await else { return left_out!("{CANNOT_RUN}") };
        assert_passed(&report, &mut out);
        for nemesis in plan.nemeses {
            assert!(report.faults.contains_key(nemesis.name()), "{nemesis:?} never happened");
        }
    }

    /// Only devices need real root: an ordinary user runs the rest as root of a user namespace.
    #[test]
    fn an_ordinary_user_breaks_what_needs_no_devices() {
        leaseward_test_support::only_in_slow_suite!();
        let (dir, out) = (tempfile::tempdir().expect("a directory"), OutputDir::new());
        let make_writable =
            |path: &Path| fs::set_permissions(path, fs::Permissions::from_mode(0o777)).expect("our own");
        make_writable(dir.path());
        make_writable(out.path());
        // Other users may be unable to read the build directory.
        let chaos = dir.path().join("leaseward-chaos");
        let built = PathBuf::from(env!("CARGO_BIN_EXE_leaseward-chaos"));
        for (from, to) in [
            (built, chaos.clone()),
            (binary(), dir.path().join("leaseward")),
            (victim(), dir.path().join("leaseward-victim")),
            (clock::library(), dir.path().join(clock::LIBRARY)),
        ] {
            fs::copy(from, &to).expect("copied");
            make_writable(&to);
        }
        let mut program = Command::new(if is_root() { "setpriv" } else { "env" });
        if is_root() {
            program.args(["--reuid", "65534", "--regid", "65534", "--clear-groups"]);
        }
        program.arg(chaos).current_dir(dir.path()).env_remove("LEASEWARD_BIN").env("PATH", "/usr/bin:/bin");
        program.args([
            "--nemesis",
            "partition,power,disk-full,pause-host,wall-clock,latency,lost-fsync",
            "--overlap",
            "2",
        ]);
        // Few seeds fit the four faults that are checked below into so short a run.
        let possible = [Nemesis::Partition, Nemesis::Power, Nemesis::DiskFull, Nemesis::PauseHost, Nemesis::WallClock];
        let fits = |seed: &u64| {
            let faults = schedule(*seed, &possible, 3, Duration::from_secs(8), 2);
            faults.len() == 4 && faults.iter().all(|fault| fault.nemesis != Nemesis::PauseHost)
        };
        let seed = (0..1_000_000).find(fits).expect("a seed").to_string();
        program.args(["--hosts", "3", "--for", "8s", "--seed", &seed, "--out"]).arg(out.path());
        let output = program.output().expect("it starts");
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        println!("{stdout}{}", String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "the run failed");
        if let Some(missing) = stdout.lines().find_map(|line| line.strip_prefix("left out: needs ")) {
            return left_out!("needs {missing}");
        }
        for nemesis in ["latency", "lost-fsync"] {
            assert!(
                stdout.contains(&format!("left out: {nemesis} needs root of the machine")),
                "{nemesis} should be left out"
            );
        }
        for done in ["well again", "partition 1", "power 1", "disk-full 1", "wall-clock 1", "clocks seen"] {
            assert!(stdout.contains(done), "the output lacks {done}");
        }
    }
}
