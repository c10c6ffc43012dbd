//! The options and interruptions of `leaseward dev`. The CLI's `smoke` tests run the demo itself.

use std::process::{Command, Stdio};
use std::time::Duration;

use std::io::{BufRead, BufReader};

use leaseward_tests::short_times::assert_within;
use leaseward_tests::{binary, signal};
use rustix::process::Signal;

#[test]
fn dev_ignores_stale_files_of_a_reused_pid() {
    let site = leaseward_tests::site::Site::new();
    site.works("TMPDIR=$PWD sh -c 'touch leaseward-dev-$$; exec leaseward dev --exit-after-demo --no-demo --nodes 1'");
}

#[test]
fn dev_reports_a_port_in_use_at_once() {
    let home = tempfile::tempdir().expect("a directory");
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = taken.local_addr().expect("its address").port();
    let began = tokio::time::Instant::now();
    let mut dev = Command::new(binary());
    let output = dev.args(["dev", "--port", &port.to_string()]).env("HOME", home.path()).output().expect("it starts");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains(&format!("cannot listen on 127.0.0.1:{port}")), "{stderr}");
    assert_within("it gives up on a cluster that cannot start", began, Duration::from_secs(10));
}

/// Returns how many processes were started for this directory.
fn processes_of(dir: &str) -> usize {
    std::fs::read_dir("/proc")
        .expect("readable")
        .filter_map(|entry| std::fs::read(entry.ok()?.path().join("cmdline")).ok())
        .filter(|line| String::from_utf8_lossy(line).contains(dir))
        .count()
}

/// An operator interrupts the command at its first line of output.
#[test]
fn an_interrupt_at_the_first_line_leaves_no_directory_behind() {
    for _ in 0..3 {
        let home = tempfile::tempdir().expect("a directory");
        let mut child = Command::new(binary())
            .args(["dev", "--no-demo"])
            .env("HOME", home.path())
            .env("TMPDIR", home.path())
            .env_remove("XDG_CONFIG_HOME")
            .stdout(Stdio::piped())
            .spawn()
            .expect("it starts");
        let mut first = String::new();
        let mut stdout = BufReader::new(child.stdout.take().expect("piped"));
        stdout.read_line(&mut first).expect("it speaks");
        signal(child.id(), Signal::INT);
        child.wait().expect("it ends");
        let left: Vec<_> = std::fs::read_dir(home.path())
            .expect("readable")
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
            .filter(|name| name.starts_with("leaseward-dev-"))
            .collect();
        assert!(left.is_empty(), "{left:?} after {first}");
    }
}

/// An operator plays with a cluster and presses Ctrl-C.
#[test]
fn an_interrupt_leaves_no_process_behind() {
    let home = tempfile::tempdir().expect("a directory");
    let keep = home.path().join("kept");
    let mut child = Command::new(binary())
        .args(["dev", "--no-demo", "--keep", &keep.display().to_string()])
        .env("HOME", home.path())
        .env_remove("XDG_CONFIG_HOME")
        .stdout(Stdio::piped())
        .spawn()
        .expect("it starts");
    let stdout = child.stdout.take().expect("piped");
    let lines: Vec<String> = BufReader::new(stdout)
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.contains("Ctrl-C stops"))
        .collect();
    assert!(lines.iter().any(|line| line.contains("3 machines")), "{lines:?}");
    let dir = keep.canonicalize().expect("it exists").display().to_string();
    assert_eq!(processes_of(&dir), 7, "three voters, three machines, and the one that started them");
    signal(child.id(), Signal::INT);
    assert!(child.wait().expect("it ends").success());
    assert_eq!(processes_of(&dir), 0, "processes live on");
    assert!(keep.join("n1").is_dir(), "what was to be kept is kept");
}

/// The demo's machines have the default TTL of 3 s.
mod timed {
    #[test]
    fn kept_cluster_starts_again_with_its_servers() {
        let site = leaseward_tests::site::Site::new();
        std::fs::write(site.path("own.toml"), "command = ['sleep', '600']").expect("written");
        let session = |flags: &str, command: &str| {
            site.works(&format!(
                "leaseward dev --keep kept --nodes 2 {flags} >out & trap 'kill $!; wait' EXIT
                until grep -q Ctrl-C out; do kill -0 $!; sleep 0.1; done; rm out; leaseward --context dev {command}"
            ))
        };
        session("", "server apply -f own.toml");
        session("", "wait server/own=running");
    }

    #[test]
    fn dev_starts_with_any_accepted_number_of_nodes() {
        let site = leaseward_tests::site::Site::new();
        for (flags, expected) in [
            ("1", "skips the failover"),
            ("2 --no-demo", "✓ 1 voter, 1 standby,"),
            ("7 --no-demo", "✓ 5 voters, 2 standbys,"),
        ] {
            let output = site.works(&format!("leaseward dev --exit-after-demo --nodes {flags}"));
            assert!(output.contains(expected) && output.contains("API http"), "{output}");
        }
        site.fails("leaseward dev --nodes 0", "LW0104");
    }
}
