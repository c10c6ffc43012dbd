//! Machines managed over SSH, with a real sshd, the system's ssh, and a login that prints arbitrary output.
//!
//! `leaseward-victim` records what executed. With Leaseward on the remote machine, instances never overlap, however the
//! connection fails. With a control script nothing fences them, and the cluster does not claim otherwise.

mod host;
mod managers;
mod tls;

use std::path::Path;
use std::time::Duration;

use host::{Host, TTL_MS};
use leaseward_test_support::left_out;
use leaseward_tests::stamps::{Instance, Stamps, boot_ns};
use leaseward_tests::{Lab, Plan, eventually, signal};
use rustix::process::Signal;
use serde_json::Value;

/// The time allowed for a second machine's login, start and grace period, in addition to the TTL.
const GRACE_AND_START: Duration = Duration::from_secs(4);

const MS: u64 = 1_000_000;

/// The TTL of tests that measure no time. A session outlasts a new login, which may wait for a retry.
const LONG_TTL_MS: u64 = 12_000;

/// A server that may run on a machine of level F0, and fails over only once it is proven dead.
const NEEDS_PROOF: &str = "manager = \"ssh\"\nrequires_fence = \"F0\"\ngrace = \"1h\"";

struct Scenario {
    // Dropped first: its servers stamp below the lab's directory.
    host: Host,
    lab: Lab,
    stamps: Stamps,
}

impl Scenario {
    /// Starts three voters, an ordinary machine `m1`, and a machine `remote_machine` that is not managed yet.
    async fn start() -> Option<Self> {
        Self::with(Host::start().await?).await
    }

    async fn with(host: Host) -> Option<Self> {
        let lab = Lab::start(Plan { machines: 1, ..Plan::default() }).await;
        let stamps = Stamps::at(&lab.dir().join("stamps"));
        Some(Self { host, lab, stamps })
    }

    /// Starts the scenario with the remote agent, if servers can be fenced here.
    async fn with_long_ttl() -> Option<Self> {
        Self::with_remote_agent_on(Host::start().await?, LONG_TTL_MS).await
    }

    async fn with_remote_agent_on(host: Host, ttl_ms: u64) -> Option<Self> {
        let mut scenario = Self::with(host).await?;
        scenario.host.install_remote_agent(ttl_ms);
        scenario.host.manage(&scenario.lab, "");
        scenario.connected(2).await;
        if scenario.remote_machine().await["fence"] == "F0" {
            left_out!("this system has no PID namespaces for us, so no server can be fenced");
            return None;
        }
        Some(scenario)
    }

    async fn with_control_script() -> Option<Self> {
        Self::with_control_script_and_ttl(LONG_TTL_MS).await
    }

    async fn with_control_script_and_ttl(ttl_ms: u64) -> Option<Self> {
        let mut scenario = Self::start().await?;
        scenario.host.with_control_script();
        scenario.manage_by_script_with("near", ttl_ms);
        scenario.connected(2).await;
        Some(scenario)
    }

    fn manage_by_script(&mut self) {
        self.manage_by_script_as("near");
    }

    fn manage_by_script_as(&mut self, name: &str) {
        self.manage_by_script_with(name, LONG_TTL_MS);
    }

    fn manage_by_script_with(&mut self, name: &str, ttl_ms: u64) {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../config/hooks/control");
        let lines = format!("control = \"{}\"\nlease_ttl = \"{ttl_ms}ms\"\npoll = \"200ms\"", script.display());
        self.host.manage_as(name, &self.lab, &lines);
    }

    async fn remote_machine(&self) -> Value {
        self.lab.until_some("it is shown", async |lab| lab.get("/v1/machines/far").await).await
    }

    async fn connected(&self, machines: u64) {
        let connected = async |lab: &Lab| lab.status().await?["machines"]["connected"].as_u64();
        self.lab.until(&format!("{machines} machines are connected"), connected, machines).await;
    }

    fn apply(&self, options: &[&str], settings: &str) {
        let stamps = self.stamps.path().to_str().expect("text");
        let command: Vec<String> = [&[env!("CARGO_BIN_EXE_leaseward-victim"), "stamp", stamps], options]
            .concat()
            .iter()
            .map(|word| format!("{word:?}"))
            .collect();
        let file = self.lab.dir().join("pay.toml");
        let text = format!(
            "command = [{}]\ncandidates = [\"far\", \"m1\"]\nstop_grace = \"1s\"\n{settings}\n",
            command.join(", ")
        );
        std::fs::write(&file, text).expect("written");
        self.operate(&["server", "apply", "-f", file.to_str().expect("text"), "--no-wait"]);
    }

    fn operate(&self, args: &[&str]) {
        let output = self.lab.cli(&[args, &["--yes", "--timeout", "30s"]].concat());
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Returns the server once it runs on this machine.
    async fn runs_on(&self, machine: &str) -> Value {
        let poll = async |lab: &Lab| {
            let server: Value = lab.get("/v1/servers/pay").await?;
            (server["phase"] == "running" && server["machine"] == machine).then_some(server)
        };
        self.lab.until_some(&format!("it runs on {machine}"), poll).await
    }

    async fn instance_after(&self, token: u64) -> Instance {
        self.lab.until_some("an instance runs under a new token", async |_| self.stamps.after(token)).await
    }

    async fn until_runs_past(&self, instance: &Instance, at: u64) {
        let has_later_stamp = async |_: &Lab| {
            // Reading the stamps is expensive.
            (boot_ns() > at).then_some(())?;
            let now = self.stamps.instances().into_iter().find(|candidate| candidate.first == instance.first)?;
            (now.last > at).then_some(())
        };
        self.lab.until_some("the instance keeps running", has_later_stamp).await;
    }
}

#[tokio::test]
async fn server_survives_a_reconnect_within_the_ttl_and_moves_off_and_back() {
    let Some(mut scenario) = Scenario::with_long_ttl().await else { return };
    scenario.apply(&[], "");
    let before = scenario.runs_on("far").await;
    let instance = scenario.instance_after(0).await;
    for kills_manager in [false, true] {
        if kills_manager {
            scenario.host.kill_manager();
            scenario.host.manage(&scenario.lab, "");
        } else {
            scenario.host.signal_ssh(Signal::KILL);
        }
        scenario.until_runs_past(&instance, boot_ns() + LONG_TTL_MS * MS).await;
        let now = scenario.runs_on("far").await;
        assert_eq!((&now["pid"], &now["token"]), (&before["pid"], &before["token"]));
    }
    assert_eq!(scenario.stamps.exclusive().len(), 1, "it was started again");

    let remote_machine = scenario.remote_machine().await;
    assert_eq!(remote_machine["labels"]["manager"], "ssh", "{remote_machine}");
    for machine in ["m1", "far"] {
        scenario.operate(&["server", "move", "pay", "--to", machine]);
        scenario.runs_on(machine).await;
    }
    assert_eq!(scenario.stamps.exclusive().len(), 3);
}

/// Returns the process id that the control script wrote down.
fn pid_of(scenario: &Scenario) -> u32 {
    let text = std::fs::read_to_string(scenario.host.path("control/pay.pid")).expect("written down");
    text.trim().parse().expect("a number")
}

#[tokio::test]
async fn bad_responses_have_codes_and_break_nothing() {
    let Some(mut scenario) = Scenario::start().await else { return };
    scenario.host.login("exit 3");
    scenario.host.manage(&scenario.lab, "");
    let until_logged = async |code: &str, message: &str| {
        let is_logged =
            || scenario.host.manager_log().lines().any(|line| line.contains(code) && line.contains(message));
        eventually(&format!("{code} {message}"), async || is_logged()).await;
    };
    until_logged("LW0370", "exited with 3").await;
    scenario.host.login("while :; do echo fortune; done");
    until_logged("LW0370", "65536 bytes").await;
    let sentinel = "echo -----LEASEWARD STREAM 1-----";
    scenario.host.login(&format!("{sentinel}\nprintf 'GET / HTTP/1.1\\n\\n'; cat"));
    until_logged("LW0372", "ssh tunnel frame of").await;
    scenario.host.login(&format!("{sentinel}\nprintf '\\007\\0\\0\\0\\0\\0\\0\\0\\0{{}}'; exec sleep 60"));
    until_logged("LW0371", "ssh tunnel timed out").await;
    // After all that, a machine that works is taken.
    scenario.host.install_remote_agent(LONG_TTL_MS);
    scenario.connected(2).await;
    assert!(scenario.host.is_manager_alive());
}

#[tokio::test]
async fn machine_check_distinguishes_an_unknown_host_from_a_refused_key() {
    let Some(host) = Host::start().await else { return };
    host.with_control_script();
    let (settings, config) = (host.path("check.toml"), host.path("ssh_config"));
    std::fs::write(&settings, format!("node.data = {:?}", host.path("data"))).unwrap();
    for (known_hosts, key, code, expected) in [
        ("known_hosts", "key", 0, "logged in without a prompt"),
        ("missing", "key", 1, "known_hosts"),
        ("known_hosts", "host_key", 1, "ssh-copy-id"),
    ] {
        let (port, known_hosts, key) = (host.port, host.path(known_hosts), host.path(key));
        let text = format!(
            "Port {port}\nUserKnownHostsFile {known_hosts:?}\nIdentityFile {key:?}\n\
             IdentityAgent none\nRemoteCommand tmux\n"
        );
        std::fs::write(&config, text).unwrap();
        let mut check = std::process::Command::new(leaseward_tests::binary());
        check.args(["machine", "check", "--offline", "--ssh", "127.0.0.1", "--config"]).arg(&settings);
        let output = check.arg(format!("--ssh-option=-F{}", config.display())).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.code() == Some(code) && printed.contains(expected), "{output:?}");
    }
}

/// A control script's session is renewed by logins, each of which can take seconds on a busy machine.
mod timed {
    use super::*;

    #[tokio::test]
    async fn ssh_is_cut_and_the_server_is_dead_before_it_runs_elsewhere() {
        for (sig, silent) in [(Signal::KILL, false), (Signal::STOP, true)] {
            let Some(host) = Host::start().await else { return };
            let Some(scenario) = Scenario::with_remote_agent_on(host, TTL_MS).await else { return };
            scenario.apply(&["--ignore-term", "--daemon"], "");
            scenario.runs_on("far").await;
            let old = scenario.instance_after(0).await;
            scenario.host.close();
            let cut = boot_ns();
            scenario.host.signal_ssh(sig);
            let new = scenario.instance_after(old.token).await;
            let took = Duration::from_nanos(new.first - cut);
            println!("ssh cut (silent: {silent}): back after {took:?}");
            assert!(took < Duration::from_millis(TTL_MS) + GRACE_AND_START, "back only after {took:?}");
            scenario.runs_on("m1").await;
            let instances = scenario.stamps.exclusive();
            assert!(instances[0].last < cut + TTL_MS * MS, "it outlived its deadline: {instances:?}, cut at {cut}");
            // If killed, no process is left to stop the server before its deadline. If silent, its agent stops it a
            // stop budget earlier.
            let min_ms = if silent { TTL_MS / 3 } else { TTL_MS * 2 / 3 };
            assert!(instances[0].last > cut + min_ms * MS, "it ended early: {instances:?}, cut at {cut}");
            assert_eq!(instances[0].processes, 2, "its daemon never stamped: {instances:?}");

            // Reached again, it starts nothing by itself.
            scenario.host.open();
            scenario.connected(2).await;
            scenario.until_runs_past(&new, boot_ns() + TTL_MS * MS).await;
            assert_eq!(scenario.stamps.exclusive().len(), 2, "the one that came back moved something");
        }
    }

    #[tokio::test]
    async fn a_control_script_starts_stops_and_restarts_through_a_noisy_login() {
        leaseward_test_support::only_in_slow_suite!();
        // A new gateway needs several logins before it renews, and each takes a second or more on a busy machine.
        let ttl_ms = 2 * LONG_TTL_MS;
        let Some(mut scenario) = Scenario::with_control_script_and_ttl(ttl_ms).await else { return };
        let remote_machine = scenario.remote_machine().await;
        assert_eq!(
            (&remote_machine["fence"], &remote_machine["labels"]["manager"]),
            (&"F0".into(), &"ssh".into()),
            "{remote_machine}"
        );
        eventually("a warning is logged", async || scenario.host.manager_log().contains("LW0377")).await;
        scenario.apply(&[], &format!("{NEEDS_PROOF}\n[restart]\nin_place = 2\nbackoff = [\"0s\"]"));
        let first = scenario.runs_on("far").await;
        let instance = scenario.instance_after(0).await;

        signal(pid_of(&scenario), Signal::KILL);
        let restarted = async |_: &Lab| scenario.stamps.newest().filter(|newest| newest.first > instance.first);
        let second = scenario.lab.until_some("another instance runs", restarted).await;
        assert_eq!(second.token, instance.token, "restarted in place");
        assert_eq!(scenario.runs_on("far").await["token"], first["token"]);

        // A restarted manager adopts the server.
        scenario.host.kill_manager();
        scenario.manage_by_script_with("near", ttl_ms);
        scenario.until_runs_past(&second, boot_ns() + ttl_ms * MS).await;
        assert_eq!(scenario.runs_on("far").await["token"], first["token"]);

        scenario.operate(&["server", "stop", "pay"]);
        let stopped = scenario.stamps.newest().expect("an instance ran");
        scenario.operate(&["server", "start", "pay"]);
        let third = scenario.instance_after(stopped.token).await;
        scenario.operate(&["server", "move", "pay", "--to", "m1"]);
        scenario.instance_after(third.token).await;
        scenario.runs_on("m1").await;
        assert_eq!(scenario.stamps.exclusive().len(), 4);
    }

    #[tokio::test]
    async fn control_script_stops_a_server_that_it_finds_through_the_environment() {
        let Some(mut scenario) = Scenario::with_control_script().await else { return };
        scenario.apply(&[], &format!("{NEEDS_PROOF}\n[env]\nCONTROL_DIR = {:?}", scenario.lab.dir().join("control")));
        scenario.runs_on("far").await;
        let old = scenario.instance_after(0).await;
        // The next gateway process sees only the order to stop, which carries no spec.
        scenario.host.kill_manager();
        scenario.operate(&["server", "move", "pay", "--to", "m1", "--no-wait"]);
        scenario.manage_by_script();
        let new = scenario.instance_after(old.token).await;
        scenario.until_runs_past(&new, new.first + 300 * MS).await;
        assert_eq!(scenario.stamps.exclusive().len(), 2);
    }

    #[tokio::test]
    async fn a_server_that_ends_too_often_leaves_its_control_script() {
        let Some(scenario) = Scenario::with_control_script().await else { return };
        scenario.apply(&[], &format!("{NEEDS_PROOF}\n[restart]\nin_place = 0"));
        scenario.runs_on("far").await;
        let old = scenario.instance_after(0).await;
        signal(pid_of(&scenario), Signal::KILL);
        let new = scenario.instance_after(old.token).await;
        scenario.until_runs_past(&new, new.first + TTL_MS * MS).await;
        assert_eq!(scenario.stamps.exclusive().len(), 2, "it was started again under the token that was given back");
        let server: Value = scenario.lab.get("/v1/servers/pay").await.expect("it is shown");
        assert_eq!(server["failures"][0]["machine"], "far", "{server}");
    }

    #[tokio::test]
    async fn a_control_script_that_is_cut_off_proves_nothing() {
        // No gateway restarts here, and the test waits for two expiries.
        let Some(scenario) = Scenario::with_control_script_and_ttl(2 * TTL_MS).await else { return };
        scenario.apply(&[], NEEDS_PROOF);
        scenario.runs_on("far").await;
        let old = scenario.instance_after(0).await;
        scenario.host.close();
        scenario.operate(&["server", "stop", "pay", "--no-wait"]);
        scenario.connected(1).await;
        // Nothing has stopped the instance, so the server must not run elsewhere, however long that takes.
        scenario.until_runs_past(&old, boot_ns() + 2 * TTL_MS * MS).await;
        let server: Value = scenario.lab.get("/v1/servers/pay").await.expect("it is shown");
        assert!(server["phase"] != "running" && server["phase"] != "stopped", "that cannot be known: {server}");
        assert_eq!(scenario.stamps.exclusive().len(), 1);
        scenario.operate(&["server", "start", "pay", "--no-wait"]);

        // Once reachable again, its script stops the instance and reports that. Only then is the server started again.
        scenario.host.open();
        let second = scenario.instance_after(old.token).await;
        scenario.runs_on("far").await;
        assert_eq!(scenario.stamps.exclusive().len(), 2);

        // An operator who has switched the machine off can end that wait. Here the test kills the instance itself.
        scenario.host.close();
        scenario.connected(1).await;
        signal(pid_of(&scenario), Signal::KILL);
        scenario.apply(&[], "manager = \"ssh\"\nrequires_fence = \"F0\"\ngrace = \"100ms\"");
        let third = scenario.instance_after(second.token).await;
        scenario.runs_on("m1").await;
        scenario.host.open();
        scenario.connected(2).await;
        scenario.until_runs_past(&third, boot_ns() + TTL_MS * MS).await;
        assert_eq!(scenario.stamps.exclusive().len(), 3, "the one that came back moved something");
    }
}
