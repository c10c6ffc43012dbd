//! Tests the agent as a service: readiness, watchdog pings and the hand-over. `tests/vm/systemd` tests the units.

use std::fs;
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::time::Duration;

use leaseward_test_support::ports::free_address;
use leaseward_test_support::wait::block_until;
use tempfile::TempDir;

use super::{Agent, leaseward};

const WITHIN: Duration = Duration::from_secs(30);

struct Node {
    agent: Option<Agent>,
    home: TempDir,
    peer: String,
    notifications: UnixDatagram,
}

impl Node {
    fn start(name: &str, role: &str, join: &[&str]) -> Self {
        let home = tempfile::tempdir().expect("a directory");
        let (api, peer) = (free_address(), free_address().to_string());
        let dir = home.path().display();
        let settings = format!(
            "[node]\nname = '{name}'\nrole = '{role}'\nlisten = '{api}'\npeer_listen = '{peer}'\ndata = '{dir}/data'\n\
             socket = '{dir}/api'\n[cluster]\njoin = {join:?}\n[machine]\nreal_time = false\n"
        );
        fs::write(home.path().join("settings"), settings).expect("written");
        let notifications = UnixDatagram::bind(home.path().join("notify")).expect("bound");
        notifications.set_read_timeout(Some(WITHIN)).expect("a timeout");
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
        command.env("NOTIFY_SOCKET", self.path("notify")).env("WATCHDOG_USEC", "2000000").stderr(Stdio::null());
        self.agent = Some(Agent(command.spawn().expect("it starts")));
    }

    fn notified(&self, wanted: &str) {
        block_until(wanted, || {
            let mut message = [0; 256];
            let length = self.notifications.recv(&mut message).expect("a notification");
            message[..length] == *wanted.as_bytes()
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

    /// Applies a server that records its lifecycle and environment. Its `pre_stop` takes `delay` seconds.
    fn apply(&self, name: &str, keys: &str, delay: u32) {
        let log = self.path(name).display().to_string();
        let hook =
            |delay| format!("{{ command = ['/bin/sh', '-c', 'env >>{log}.env; sleep {delay}; echo $0 >>{log}'] }}");
        let spec = format!(
            "command = ['/bin/sh', '-c', 'env >>{log}.env; trap \"echo term >>{log}; exit\" TERM; \
             echo $LEASEWARD_MACHINE >>{log}; sleep 600 & wait']\n{keys}\n\
             [hooks]\npre_stop = {}\npost_stop = {quick}\nfence = {quick}\n",
            hook(delay),
            quick = hook(0)
        );
        fs::write(self.path(&format!("{name}.toml")), spec).expect("written");
        self.ok(&format!("server apply -f {name}.toml"));
        block_until("the server starts", || !self.log(name).is_empty());
    }

    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default().trim().replace('\n', " ")
    }
}

const HAND_OVER: &str = "agent --hand-over --control-socket control";

fn voter_and_member() -> (Node, Node) {
    let voter = Node::start("m1", "voter", &[]);
    voter.notified("READY=1\nSTATUS=Running");
    voter.ok("node ls");
    let member = Node::start("m2", "member", &[&voter.peer]);
    block_until("the member registers", || voter.run("machine get m2").status.success());
    (voter, member)
}

#[test]
fn member_hands_over_its_servers_and_takes_them_again_after_a_restart() {
    let (voter, mut member) = voter_and_member();
    voter.apply("moves", "candidates = ['m2', 'm1']", 0);
    voter.apply("light", "candidates = ['m2', 'm1']\nweight = 0", 0);
    // This stop outlasts the lease, so it needs renewals.
    voter.apply("stays", "candidates = ['m2', 'm1']\nauto_migrate = false", 4);
    voter.ok("token create root --role admin --to root.token");
    std::thread::scope(|scope| {
        scope.spawn(|| member.ok(HAND_OVER));
        block_until("the server moves", || voter.log("moves").ends_with("m1"));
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

#[test]
fn hand_over_stops_dependents_first() {
    let (voter, member) = voter_and_member();
    voter.apply("db", "candidates = ['m2', 'm1']", 0);
    voter.apply("web", "after = ['db']\nwith = 'db'", 1);
    std::thread::scope(|scope| {
        scope.spawn(|| member.ok(HAND_OVER));
        block_until("db begins to stop", || voter.log("db") != "m2");
        assert!(voter.log("web").starts_with("m2 pre_stop term post_stop"));
    });
    block_until("the group moves", || voter.log("web") == "m2 pre_stop term post_stop m1");
    assert_eq!(voter.log("db"), "m2 pre_stop term post_stop m1");
}

#[test]
fn hand_over_moves_a_primary_before_it_stops_the_host() {
    let (voter, member) = voter_and_member();
    voter.apply("a", "candidates = ['m2']", 0);
    voter.apply("b", "candidates = ['m1']", 0);
    let log = voter.path("a").display().to_string();
    let hook = |word| format!("['/bin/sh', '-c', 'echo {word}-$LEASEWARD_SERVER >>{log}']");
    let spec = format!(
        "candidates = ['a', 'b']\nactivate = {}\ndeactivate = {}\nfollow = ['true']\nposition = ['echo', '1']",
        hook("on"),
        hook("off")
    );
    fs::write(voter.path("role.toml"), spec).expect("written");
    voter.ok("service apply -f role.toml");
    voter.apply("address", "with = 'service/role'", 0);
    block_until("b follows", || voter.ok("service get role").contains("follows the primary"));

    member.ok(HAND_OVER);
    block_until("the address moves", || voter.log("address") == "m2 pre_stop term post_stop m1");
    let steps = voter.log("a");
    assert!(steps.starts_with("m2 on-a off-a") && steps.contains("on-b") && steps.contains("term"), "{steps}");
}

#[test]
fn hand_over_without_a_quorum_stops_servers_in_order_and_says_so() {
    let (mut voter, member) = voter_and_member();
    voter.apply("pay", "candidates = ['m2']", 0);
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
    let [voter, member] = ["voter", "member"].map(|role| Node::start("m1", role, &[&address]));
    member.notified("READY=1\nSTATUS=Running");
    member.notified("WATCHDOG=1");
    member.notified("WATCHDOG=1");
    member.ok(HAND_OVER);
    voter.notified("READY=1\nSTATUS=Waiting for the cluster");
    voter.notified("WATCHDOG=1");
}
