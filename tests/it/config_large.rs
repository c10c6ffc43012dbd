//! Memory use of the CLI, voters and members does not grow with the size of files and sets.
//!
//! The measure is peak anonymous resident memory over the whole command.

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use leaseward_sync::limits::RENDERED_BYTES_MAX;
use leaseward_tests::{Lab, Plan, WAIT_MAX, fill_with_noise};

/// The size of the large, incompressible file.
const LARGE: usize = 64 << 20;

/// The memory limit of a command that streams files, in MiB. 5 is usual, and 50 for an upload, whose batches queue up.
const STREAMING_MAX: u64 = 32;
const UPLOAD_MAX: u64 = 60;

/// The limit of a command that encrypts or decrypts the large file, and so holds it once.
const BUFFERED_MAX: u64 = (LARGE as u64 >> 20) + STREAMING_MAX;

/// The size of a set that voters store and members build, in MiB, and the limit on the growth of their memory. A member
/// may hold 64 MiB until its tree is built.
const SET_MIB: usize = 320;
const GROWTH_MAX: u64 = 160;

fn text(path: &Path) -> &str {
    path.to_str().expect("text")
}

/// Returns a process's anonymous memory in MiB, or 0 if it has exited.
fn anonymous_mib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap_or_default();
    line.split_whitespace().next().and_then(|kb| kb.parse::<u64>().ok()).unwrap_or(0) >> 10
}

/// Runs a command that must succeed, its output into a file. Returns the most memory that it had, in mebibytes.
async fn peak(lab: &Lab, args: &[&str], output: &Path) -> u64 {
    let out = File::create(output).expect("a file");
    let mut child = lab.command(args).stdout(out).stderr(Stdio::inherit()).spawn().expect("the binary starts");
    let mut peak = 0;
    let status = loop {
        peak = peak.max(anonymous_mib(child.id()));
        if let Some(status) = child.try_wait().expect("a child") {
            break status;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    };
    assert!(status.success(), "{args:?}: {status}");
    println!("{}: {peak} MiB", args[..2].join(" "));
    assert!(peak > 0, "no sample was taken while it ran");
    peak
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_file_is_published_and_pulled_in_bounded_memory() {
    leaseward_test_support::only_in_slow_suite!();
    let lab = Lab::start(Plan { voters: 1, ..Plan::default() }).await;
    let [from, sealed_from, pulled, tar, shown, output_file] =
        ["from", "sealed", "pulled", "set.tar", "shown", "said"].map(|name| lab.dir().join(name));
    let mut large = vec![0; LARGE];
    fill_with_noise(&mut large);
    for dir in [&from, &sealed_from] {
        fs::create_dir(dir).expect("a directory");
        fs::write(dir.join("large"), &large).expect("written");
        fs::write(dir.join("small"), "small").expect("written");
    }

    assert!(peak(&lab, &["config", "publish", "app", "--from", text(&from)], &output_file).await <= UPLOAD_MAX);
    assert!(peak(&lab, &["config", "pull", "app", "--to", text(&pulled)], &output_file).await <= STREAMING_MAX);
    assert!(peak(&lab, &["config", "pull", "app", "--tar", text(&tar)], &output_file).await <= STREAMING_MAX);
    assert!(peak(&lab, &["config", "get", "app", "large"], &shown).await <= STREAMING_MAX);
    assert!(fs::read(pulled.join("large")).expect("pulled") == large, "other bytes were pulled");
    assert!(fs::read(&shown).expect("shown") == large, "other bytes were shown");
    lab.works(&["config", "publish", "again", "--tar", text(&tar)]);
    let listed = |set: &str| lab.works(&["config", "get", set, "-o", "wide"]);
    assert_eq!(listed("again"), listed("app"), "the tar file holds something else");
    let diff = lab.command(&["config", "diff", "app", "0"]).output().expect("the binary starts");
    assert!(String::from_utf8_lossy(&diff.stdout).contains("large is too large to compare"), "{diff:?}");

    let key = lab.dir().join("key");
    lab.works(&["config", "key", text(&key), "--create"]);
    let fingerprint = lab.works(&["config", "key", text(&key)]);
    lab.works(&["config", "policy", "vault", &format!("key=\"{}\"", fingerprint.trim())]);
    let publish = ["config", "publish", "vault", "--from", text(&sealed_from), "--key", text(&key)];
    assert!(peak(&lab, &publish, &output_file).await <= BUFFERED_MAX);
    let opened = lab.dir().join("opened");
    let pull = ["config", "pull", "vault", "--to", text(&opened), "--key", text(&key)];
    assert!(peak(&lab, &pull, &output_file).await <= BUFFERED_MAX);
    assert!(fs::read(opened.join("large")).expect("opened") == large, "other bytes were opened");
    let opened = lab.dir().join("opened.tar");
    let pull = ["config", "pull", "vault", "--tar", text(&opened), "--key", text(&key)];
    assert!(peak(&lab, &pull, &output_file).await <= BUFFERED_MAX);
    lab.works(&["config", "publish", "third", "--tar", text(&opened)]);
    let modes = |listed: String| listed.replace("600", "644");
    assert_eq!(modes(listed("third")), modes(listed("app")), "what was opened is something else");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_does_not_reread_the_manifest_for_each_file() {
    const FILES: usize = 500;
    let lab = Lab::start(Plan { voters: 1, ..Plan::default() }).await;
    let [from, pulled] = ["from", "pulled"].map(|name| lab.dir().join(name));
    fs::create_dir(&from).expect("a directory");
    for name in (0..FILES).map(|i| i.to_string()) {
        fs::write(from.join(&name), &name).expect("written");
    }
    lab.works(&["config", "publish", "app", "--from", text(&from)]);
    let read = || {
        let io = fs::read_to_string(format!("/proc/{}/io", lab.voter_pid(0))).expect("the kernel counts");
        io.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse::<usize>().ok()).expect("bytes that were read")
    };
    let before = read();
    lab.works(&["config", "pull", "app", "--to", text(&pulled)]);
    let bytes_per_file = (read() - before) / FILES;
    // However a manifest is compressed, it has 32 bytes for each file.
    assert!(bytes_per_file < 32 * FILES / 4, "{bytes_per_file} bytes were read for each file");
    lab.works(&["config", "verify", "app", "--dir", text(&pulled)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voters_and_members_sync_a_large_set_in_bounded_memory() {
    let lab = Lab::start(Plan { voters: 1, machines: 1, ..Plan::default() }).await;
    let from = lab.dir().join("from");
    fs::create_dir(&from).expect("a directory");
    let mut part = vec![0; SET_MIB << 18];
    for name in ["a", "b", "c", "d"] {
        fill_with_noise(&mut part);
        fs::write(from.join(name), &part).expect("written");
    }
    let pids = [lab.voter_pid(0), lab.agent_pid(0)];
    let before = pids.map(anonymous_mib);
    let mut publish = lab.command(&["config", "publish", "app", "--from", text(&from)]);
    let mut child = publish.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("the binary starts");
    let (mut peaks, mut samples) = (before, 0);
    // It ends when the version is live.
    let status = loop {
        for (peak, pid) in peaks.iter_mut().zip(pids) {
            *peak = anonymous_mib(pid).max(*peak);
        }
        samples += 1;
        if let Some(status) = child.try_wait().expect("a child") {
            break status;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    println!("{SET_MIB} MiB: voter and agent had {before:?} MiB, and {peaks:?} at most, in {samples} samples");
    assert!(status.success() && samples > 20);
    assert!(fs::read(lab.set_dir(0, "app").join("d")).expect("it is live") == part, "other bytes are live");
    assert!(peaks.iter().zip(before).all(|(peak, before)| *peak <= before + GROWTH_MAX), "{peaks:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_releases_memory_after_large_edits() {
    let lab = Lab::start(Plan { voters: 1, machines: 1, ..Plan::default() }).await;
    let (from, same) = (lab.dir().join("from"), "x".repeat(50_000));
    fs::create_dir(&from).expect("a directory");
    let before = anonymous_mib(lab.agent_pid(0));
    for version in 1..=4 {
        for i in 0..LARGE / same.len() {
            fs::write(from.join(i.to_string()), format!("{version} {i} {same}")).expect("written");
        }
        lab.works(&["config", "publish", "app", "--from", text(&from)]);
    }
    let memory_released = async {
        while anonymous_mib(lab.agent_pid(0)) > before + STREAMING_MAX {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let memory_released = tokio::time::timeout(WAIT_MAX, memory_released).await;
    println!("the agent had {before} MiB, and has {}", anonymous_mib(lab.agent_pid(0)));
    memory_released.expect("it is given back");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_encrypted_set_is_refused_before_it_is_read() {
    let lab = Lab::start(Plan { voters: 1, ..Plan::default() }).await;
    let (key, from) = (lab.dir().join("key"), lab.dir().join("from"));
    lab.works(&["config", "key", text(&key), "--create"]);
    let fingerprint = lab.works(&["config", "key", text(&key)]);
    lab.works(&["config", "policy", "vault", &format!("key=\"{}\"", fingerprint.trim())]);
    fs::create_dir(&from).expect("a directory");
    // Two files exceed the limit only together, but encrypting the first takes a minute in a debug build.
    let names: &[&str] = if leaseward_tests::is_slow_run() { &["a", "b"] } else { &["a"] };
    for name in names {
        let file = File::options().write(true).create_new(true).mode(0o600).open(from.join(name)).expect("a file");
        file.set_len(RENDERED_BYTES_MAX / names.len() as u64 + 1).expect("it has a length");
    }
    let (code, _, stderr) = lab.run(&["config", "publish", "vault", "--from", text(&from), "--key", text(&key)]);
    assert!(
        code != Some(0) && stderr.contains("LW0808") && stderr.contains(&RENDERED_BYTES_MAX.to_string()),
        "{stderr}"
    );
    let sets = lab.works(&["config", "ls", "-o", "json"]);
    assert!(!sets.contains("\"newest\""), "something was published: {sets}");
}
