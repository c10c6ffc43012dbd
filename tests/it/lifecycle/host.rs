//! What a node does to its host process: threads, descriptors, the log and the exit status.

use std::fs::{self, File};
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::time::Duration;

use leaseward::Cluster;
use leaseward::testing::TestCluster;
use leaseward_tests::{binary, eventually, free_port};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit, setrlimit};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::prelude::*;

use super::{Trio, commits, job, shut_down, within};

/// Runs a program for which a write beyond the file size limit fails, instead of ending it.
const IGNORING_XFSZ: [&str; 2] = ["-c", r#"trap '' XFSZ; exec "$0" "$@""#];

/// Returns true in a process that runs only this test. Elsewhere it runs such a process, and returns false.
fn is_own_process(test: &str) -> bool {
    if std::env::var_os("LEASEWARD_OWN_PROCESS").is_some() {
        return true;
    }
    let mut child = Command::new("sh");
    child.args(IGNORING_XFSZ).arg(std::env::current_exe().expect("a path")).env("LEASEWARD_OWN_PROCESS", "1");
    let output = child.args(["--exact", &format!("lifecycle::host::{test}")]).output().expect("it starts");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && printed.contains("1 passed"), "{}: {printed}", output.status);
    false
}

fn no_file_writes() -> Rlimit {
    Rlimit { current: Some(0), ..getrlimit(Resource::Fsize) }
}

/// Leaves out sled's pool, which all nodes of a process share.
fn threads() -> Vec<String> {
    let tasks = fs::read_dir("/proc/self/task").expect("readable").flatten();
    let names = tasks.filter_map(|task| fs::read_to_string(task.path().join("comm")).ok());
    names.filter(|name| !name.starts_with("sled-io")).collect()
}

fn descriptors() -> Vec<std::path::PathBuf> {
    fs::read_dir("/proc/self/fd").expect("readable").flatten().filter_map(|fd| fs::read_link(fd.path()).ok()).collect()
}

#[tokio::test]
async fn twenty_restarts_leak_no_thread_or_descriptor() {
    if !is_own_process("twenty_restarts_leak_no_thread_or_descriptor") {
        return;
    }
    let (trio, threads_before, descriptors_before) = (Trio::new(), threads().len(), descriptors().len());
    let mut nodes = trio.start().await;
    for cycle in 0..20 {
        let i = cycle % 3;
        let old = nodes.remove(i);
        let lease = within(job(&old).acquire()).await.unwrap();
        drop(lease);
        if cycle % 2 == 0 {
            within(old.shutdown()).await;
            TcpListener::bind(trio.addresses[i]).expect("the port is free");
            let data = trio.dir.path().join(format!("n{i}"));
            assert_eq!(descriptors().iter().find(|open| open.starts_with(&data)), None);
        }
        drop(old);
        nodes.insert(i, within(trio.node(i).start()).await.unwrap());
    }
    commits(&nodes[0]).await;
    shut_down(&nodes).await;
    // A handle that was only dropped keeps the shared renewal thread until that thread's next tick.
    let is_clean = async || (threads().len(), descriptors().len()) == (threads_before, descriptors_before);
    eventually("stopped nodes free everything", is_clean).await;

    drop(trio.start().await);
    eventually("dropped nodes free everything", is_clean).await;
}

#[tokio::test]
async fn failed_write_stops_the_node_but_not_its_host() {
    if !is_own_process("failed_write_stops_the_node_but_not_its_host") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let node = Cluster::builder().data_dir(dir.path()).listen(([127, 0, 0, 1], free_port()).into());
    let cluster = node.clone().start().await.unwrap();
    commits(&cluster).await;
    let before = getrlimit(Resource::Fsize);
    setrlimit(Resource::Fsize, no_file_writes()).unwrap();
    let write = tokio::spawn(cluster.lease("other").unwrap().acquire());
    let error = within(cluster.stopped()).await;
    assert!(error.code() == "LW0631" && error.to_string().contains("the log cannot be written"), "{error}");
    write.abort();
    setrlimit(Resource::Fsize, before).unwrap();
    let restarted = node.start().await.unwrap();
    commits(&restarted).await;
    restarted.shutdown().await;
}

#[tokio::test]
async fn failed_write_ends_the_daemon_with_status_70_and_a_reason() {
    let dir = tempfile::tempdir().unwrap();
    let (file, peer) = (dir.path().join("settings.toml"), format!("127.0.0.1:{}", free_port()));
    let node =
        format!("listen = '127.0.0.1:{}'\npeer_listen = '{peer}'\ndata = '{}/n'", free_port(), dir.path().display());
    fs::write(&file, format!("[node]\nname = 'n'\n{node}\n[machine]\nenabled = false\n[log]\nlevel = 'off'\n"))
        .unwrap();
    let mut daemon = tokio::process::Command::new("sh");
    daemon.args(IGNORING_XFSZ).arg(binary()).args(["agent", "--config"]).arg(file);
    let daemon = daemon.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    eventually("the daemon listens", async || Cluster::connect(&peer).await.is_ok()).await;
    let cluster = Cluster::connect(&peer).await.unwrap();
    commits(&cluster).await;
    let pid = Pid::from_raw(daemon.id().unwrap().cast_signed()).unwrap();
    prlimit(Some(pid), Resource::Fsize, no_file_writes()).unwrap();
    tokio::spawn(job(&cluster).acquire());
    let output = within(daemon.wait_with_output()).await.unwrap();
    let printed = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(70));
    assert!(printed.contains("LW0631") && printed.contains("the log cannot be written"), "{printed}");
}

#[tokio::test]
async fn tls_neither_sets_nor_uses_the_default_provider_of_rustls() {
    if !is_own_process("tls_neither_sets_nor_uses_the_default_provider_of_rustls") {
        return;
    }
    for is_installed in [false, true] {
        if is_installed {
            #[allow(deprecated, reason = "it is the only provider in this build")]
            let mut empty_provider = rustls::crypto::ring::default_provider();
            empty_provider.cipher_suites.clear();
            empty_provider.install_default().expect("the first round has left the choice to the host");
        }
        let (dir, any_port) = (tempfile::tempdir().unwrap(), ([127, 0, 0, 1], 0).into());
        let builder = |name| Cluster::builder().node(name).data_dir(dir.path().join(name)).listen(any_port);
        let first = builder("a").init_tls().start().await.unwrap();
        let (peer, tls) = (first.local_addr().unwrap().to_string(), dir.path().join("a/tls"));
        let joining = builder("b").peers([&peer]).join_token(first.create_join_token("b").await.unwrap());
        let second = within(joining.start()).await.unwrap();
        let token = fs::read_to_string(tls.join("admin.token")).unwrap();
        commits(&Cluster::connect_tls(&peer, tls.join("ca.pem"), &token).await.unwrap()).await;

        let api = leaseward::http::serve(&second, any_port).await.unwrap();
        let mut cli = tokio::process::Command::new(binary());
        cli.current_dir(tls).args(["lease", "ls", "--ca-file", "ca.pem", "--token-file", "admin.token", "--addr"]);
        assert!(cli.arg(api.address().to_string()).output().await.unwrap().status.success());
        shut_down(&[second, first]).await;
    }
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn unreachable_peer_does_not_flood_the_log() {
        if !is_own_process("timed::unreachable_peer_does_not_flood_the_log") {
            return;
        }
        let mut cluster = TestCluster::start(3).await.unwrap();
        let file = cluster.dir().join("log");
        let console = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(File::create(&file).unwrap());
        let unfiltered = tracing_subscriber::fmt::layer().with_writer(std::io::sink);
        tracing_subscriber::registry().with(console.with_filter(LevelFilter::INFO)).with(unfiltered).init();
        let log = || fs::read_to_string(&file).unwrap();
        // One node starts after the subscriber is set, and two started before.
        cluster.restart(0).await.unwrap();
        commits(&cluster.node(0)).await;
        let before = log().len();
        // The leader reports an outage once, and may not have noticed yet that the restarted node is back.
        cluster.kill(if cluster.leader().await.unwrap() == 1 { 2 } else { 1 }).await;
        eventually("the leader reports the peer", async || log()[before..].contains("node is unreachable")).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let since = &log()[before..];
        assert!(!since.contains("openraft") && since.lines().count() < 30, "{since}");
    }
}
