//! Tests the agent as a service: readiness, watchdog pings and the hand-over. `tests/vm/systemd` tests the units.

use std::fs;
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::time::Duration;

use leaseward_os::SocketPath;
use leaseward_test_support::ports::free_address;
use leaseward_test_support::tolerated::{TTL_LONG, TTL_MIN};
use leaseward_test_support::wait::{TIMEOUT, block_until};
use tempfile::{NamedTempFile, TempDir};

use super::{Agent, leaseward};

struct Node {
    agent: Option<Agent>,
    home: TempDir,
    peer: String,
    notifications: UnixDatagram,
}

impl Node {
    fn start(name: &str, role: &str, join: &[&str], ttl: Duration) -> Self {
        let home = tempfile::tempdir().expect("a directory");
        let (api, peer) = (free_address(), free_address().to_string());
        let dir = home.path().display();
        let settings = format!(
            "[node]\nname = '{name}'\nrole = '{role}'\nlisten = '{api}'\npeer_listen = '{peer}'\ndata = '{dir}/data'\n\
             socket = '{dir}/api'\n[cluster]\njoin = {join:?}\n[machine]\nreal_time = false\n\
             [timing]\nlease_ttl = '{}s'\n",
            ttl.as_secs()
        );
        fs::write(home.path().join("settings"), settings).expect("written");
        let notifications = SocketPath::new(&home.path().join("notify"))
            .and_then(|path| UnixDatagram::bind(path.address()))
            .expect("bound");
        notifications.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let mut node = Self { agent: None, home, peer, notifications };
        node.restart();
        node
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn restart(&mut self) {
        self.agent = None;
        let mut command = leaseward(self.home.path());
        command.current_dir(&self.home).args(["agent", "--config", "settings", "--control-socket", "control"]);
        // This address is short, however long TMPDIR is.
        command.env("NOTIFY_SOCKET", "/proc/self/cwd/notify").env("WATCHDOG_USEC", "2000000").stderr(Stdio::null());
        self.agent = Some(Agent(command.spawn().expect("it starts")));
    }

    fn notified(&self, expected: &str) {
        block_until(expected, || {
            let mut message = [0; 256];
            let length = self.notifications.recv(&mut message).expect("a notification");
            message[..length] == *expected.as_bytes()
        });
    }

    fn run(&self, line: &str) -> Output {
        let mut command = leaseward(self.home.path());
        command.current_dir(&self.home).env("LEASEWARD_SOCKET", self.path("api"));
        command.args(line.split(' ')).output().expect("it starts")
    }

    fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Applies a server that records its lifecycle and environment. Its `pre_stop` waits while the file
    /// `NAME.hold` exists.
    fn apply(&self, name: &str, keys: &str) {
        let log = self.path(name).display().to_string();
        let hook = |wait: &str| format!("{{ command = ['/bin/sh', '-c', 'env >>{log}.env; {wait} echo $0 >>{log}'] }}");
        let is_unfenced = leaseward_machine::fence::namespaces_forbidden().is_some();
        let fence = if is_unfenced { "requires_fence = 'F0'\ngrace = '2s'" } else { "" };
        let spec = format!(
            "command = ['/bin/sh', '-c', 'env >>{log}.env; trap \"echo term >>{log}; exit\" TERM; \
             echo $LEASEWARD_MACHINE >>{log}; sleep 600 & wait']\n{fence}\n{keys}\n\
             [hooks]\npre_stop = {}\npost_stop = {quick}\nfence = {quick}\n",
            hook(&format!("touch {log}.stopping; while test -e {log}.hold; do sleep 0.1; done;")),
            quick = hook("")
        );
        fs::write(self.path(&format!("{name}.toml")), spec).expect("written");
        self.ok(&format!("server apply -f {name}.toml"));
        block_until("the server starts", || !self.log(name).is_empty());
    }

    /// Keeps a server in its `pre_stop`, until the returned file is dropped.
    fn hold(&self, name: &str) -> NamedTempFile {
        let name = format!("{name}.hold");
        tempfile::Builder::new().prefix(&name).rand_bytes(0).tempfile_in(&self.home).expect("a file")
    }

    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default().trim().replace('\n', " ")
    }
}

const HAND_OVER: &str = "agent --hand-over --control-socket control";

fn voter_and_member(ttl: Duration) -> (Node, Node) {
    let voter = Node::start("m1", "voter", &[], ttl);
    voter.notified("READY=1\nSTATUS=Running");
    voter.ok("node ls");
    let member = Node::start("m2", "member", &[&voter.peer], ttl);
    block_until("the member registers", || voter.run("machine get m2").status.success());
    (voter, member)
}

#[test]
fn hand_over_stops_dependents_first() {
    let (voter, member) = voter_and_member(TTL_LONG);
    voter.apply("db", "candidates = ['m2', 'm1']");
    voter.apply("web", "after = ['db']\nwith = 'db'");
    std::thread::scope(|scope| {
        let slow_stop = voter.hold("web");
        scope.spawn(|| member.ok(HAND_OVER));
        block_until("web begins to stop", || voter.path("web.stopping").exists());
        // Gives a stop of db that does not wait the time to show.
        std::thread::sleep(Duration::from_millis(500));
        assert!(!voter.path("db.stopping").exists());
        drop(slow_stop);
        block_until("db begins to stop", || voter.log("db") != "m2");
        assert!(voter.log("web").starts_with("m2 pre_stop term post_stop"));
    });
    block_until("the group moves", || voter.log("web") == "m2 pre_stop term post_stop m1");
    assert_eq!(voter.log("db"), "m2 pre_stop term post_stop m1");
}

#[test]
fn hand_over_moves_a_primary_before_it_stops_the_host() {
    let (voter, member) = voter_and_member(TTL_LONG);
    voter.apply("a", "candidates = ['m2']");
    voter.apply("b", "candidates = ['m1']");
    let log = voter.path("a").display().to_string();
    let hook = |word| format!("['/bin/sh', '-c', 'echo {word}-$LEASEWARD_SERVER >>{log}']");
    let spec = format!(
        "candidates = ['a', 'b']\nactivate = {}\ndeactivate = {}\nfollow = ['true']\nposition = ['echo', '1']",
        hook("on"),
        hook("off")
    );
    fs::write(voter.path("role.toml"), spec).expect("written");
    voter.ok("service apply -f role.toml");
    voter.apply("address", "with = 'service/role'");
    block_until("b follows", || voter.ok("service get role").contains("follows the primary"));

    member.ok(HAND_OVER);
    block_until("the address moves", || voter.log("address") == "m2 pre_stop term post_stop m1");
    let steps = voter.log("a");
    assert!(steps.starts_with("m2 on-a off-a") && steps.contains("on-b") && steps.contains("term"), "{steps}");
}

#[test]
fn hand_over_without_a_quorum_stops_servers_in_order_and_reports_it() {
    let (mut voter, member) = voter_and_member(TTL_LONG);
    voter.apply("pay", "candidates = ['m2']");
    voter.agent = None;
    let output = member.run(HAND_OVER);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("LW0323") && error.contains("cannot report the stopped servers"), "{error}");
    assert_eq!(voter.log("pay"), "m2 pre_stop term post_stop");
    let output = voter.run(HAND_OVER);
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("cannot reach an agent"));
}

#[test]
fn nodes_without_a_cluster_become_ready_and_ping_the_watchdog() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = silent.local_addr().expect("bound").to_string();
    let [voter, member] = ["voter", "member"].map(|role| Node::start("m1", role, &[&address], TTL_LONG));
    member.notified("READY=1\nSTATUS=Running");
    member.notified("WATCHDOG=1");
    member.notified("WATCHDOG=1");
    member.ok(HAND_OVER);
    voter.notified("READY=1\nSTATUS=Waiting for the cluster");
    voter.notified("WATCHDOG=1");
}

mod timed {
    use super::*;

    #[test]
    fn member_hands_over_its_servers_and_takes_them_again_after_a_restart() {
        let (voter, mut member) = voter_and_member(TTL_MIN);
        voter.apply("moves", "candidates = ['m2', 'm1']");
        voter.apply("light", "candidates = ['m2', 'm1']\nweight = 0");
        voter.apply("stays", "candidates = ['m2', 'm1']\nauto_migrate = false");
        voter.ok("token create root --role admin --to root.token");
        std::thread::scope(|scope| {
            let _slow_stop = voter.hold("stays");
            scope.spawn(|| member.ok(HAND_OVER));
            block_until("the server moves", || voter.log("moves").ends_with("m1"));
            block_until("the slow stop begins", || voter.path("stays.stopping").exists());
            // The stop outlasts the lease, so it needs renewals.
            std::thread::sleep(TTL_MIN);
            assert_eq!(voter.log("stays"), "m2", "a slow stop delays no other server");
        });
        assert_eq!(voter.log("moves"), "m2 pre_stop term post_stop m1");
        assert_eq!(voter.log("stays"), "m2 pre_stop term post_stop");
        block_until("the weightless server moves", || voter.log("light").contains("m1"));
        member.ok(HAND_OVER);
        member.restart();
        block_until("the server returns", || voter.log("stays") == "m2 pre_stop term post_stop m2");
        let environment = voter.log("moves.env");
        assert!(environment.contains("LEASEWARD_STEP"), "{environment}");
        assert!(!environment.contains("NOTIFY_SOCKET") && !environment.contains("WATCHDOG_"), "{environment}");
    }
}
