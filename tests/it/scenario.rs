//! A test cluster with one server, and helpers for failover scenarios.
//!
//! The server is `leaseward-victim`, which records the boot clock and its token while it executes.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use leaseward_test_support::left_out;
use leaseward_test_support::tolerated::TTL_MIN;
use leaseward_tests::stamps::{Instance, Stamps, boot_ns};
use leaseward_tests::{Lab, Plan};
use serde_json::Value;

/// The short TTL on Raft, as in [`Scenario::start`]. Tests also watch for this long that nothing happens.
pub(crate) const TTL: Duration = TTL_MIN;

/// A machine without privileges has a grace of two seconds, and something has to start.
pub(crate) const GRACE_AND_START: Duration = Duration::from_millis(2_500);

/// The name of every server here.
pub(crate) const NAME: &str = "pay";

/// A lab with one server that stamps.
pub(crate) struct Scenario {
    pub(crate) lab: Lab,
    pub(crate) stamps: Stamps,
}

pub(crate) fn victim() -> &'static str {
    env!("CARGO_BIN_EXE_leaseward-victim")
}

/// Returns the plan for a test in which no voter fails.
pub(crate) fn one_voter() -> Plan {
    Plan { voters: 1, ..Plan::default() }
}

impl Scenario {
    /// Starts a lab with three machines. Reports a skip if they cannot fence servers.
    pub(crate) async fn planned(plan: Plan) -> Option<Self> {
        Self::with_machines(3, plan).await
    }

    /// As [`Scenario::planned`], with this number of machines.
    pub(crate) async fn with_machines(machines: usize, plan: Plan) -> Option<Self> {
        let lab = Lab::start(Plan { machines, ..plan }).await;
        let machines: Value = lab.until_some("machines are listed", async |lab| lab.get("/v1/machines").await).await;
        let fence = machines["items"][0]["fence"].as_str().expect("a level").to_owned();
        if fence == "F0" {
            left_out!("this system has no PID namespaces for us, so no server can be fenced");
            return None;
        }
        let stamps = Stamps::at(&lab.dir().join("stamps"));
        Some(Self { lab, stamps })
    }

    /// Starts a lab with one voter and a short TTL, and a server that runs.
    pub(crate) async fn start(options: &[&str], settings: &str) -> Option<Self> {
        Self::start_on(one_voter().short_ttl(), options, settings).await
    }

    /// As [`Scenario::start`], with this plan.
    pub(crate) async fn start_on(plan: Plan, options: &[&str], settings: &str) -> Option<Self> {
        let scenario = Self::planned(plan).await?;
        scenario.apply(options, settings);
        scenario.next_instance(0).await;
        Some(scenario)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.lab.dir().join(name)
    }

    /// Defines the server and waits until it runs.
    pub(crate) fn apply(&self, options: &[&str], settings: &str) {
        self.define(options, settings, &[]);
    }

    pub(crate) fn define(&self, options: &[&str], settings: &str, flags: &[&str]) {
        let stamps = self.stamps.path().to_str().expect("text");
        let command: Vec<String> =
            [&[victim(), "stamp", stamps], options].concat().iter().map(|word| format!("{word:?}")).collect();
        let file = self.path(&format!("{NAME}.toml"));
        // A short grace period: just long enough to notice a stop that waits for it needlessly.
        let text = format!("command = [{}]\nstop_grace = \"500ms\"\n{settings}\n", command.join(", "));
        fs::write(&file, text).expect("the file is written");
        let output = self.lab.cli(&[&["server", "apply", "-f", file.to_str().expect("text")], flags].concat());
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    pub(crate) async fn server(&self) -> Value {
        self.lab.until_some("the server is shown", async |lab| lab.get(&format!("/v1/servers/{NAME}")).await).await
    }

    /// Returns the server once it has this phase.
    pub(crate) async fn phase(&self, phase: &str) -> Value {
        let poll = async |lab: &Lab| {
            let server: Value = lab.get(&format!("/v1/servers/{NAME}")).await?;
            (server["phase"] == phase).then_some(server)
        };
        self.lab.until_some(&format!("the server is {phase}"), poll).await
    }

    /// Returns the machine on which the server runs.
    pub(crate) async fn machine(&self) -> usize {
        machine_of(&self.phase("running").await)
    }

    /// Waits for the first instance under a token greater than this one.
    pub(crate) async fn next_instance(&self, token: u64) -> Instance {
        let next = async |_: &Lab| {
            // Reading all stamps is expensive.
            self.stamps.tail().filter(|(newest, _)| *newest > token)?;
            self.stamps.after(token)
        };
        self.lab.until_some("an instance runs under a new token", next).await
    }

    /// Waits until the newest instance differs from this one, and returns it.
    pub(crate) async fn other_instance(&self, than: &Instance) -> Instance {
        let newer = async |_: &Lab| {
            // Reading all stamps is expensive.
            self.stamps.tail().filter(|(_, started)| *started > than.first)?;
            self.stamps.newest().filter(|instance| instance.first > than.first)
        };
        self.lab.until_some("another instance runs", newer).await
    }

    /// Waits until this instance's last timestamp is later than `at`.
    pub(crate) async fn until_runs_past(&self, instance: &Instance, at: u64) {
        let has_later_stamp = async |_: &Lab| {
            // Reading the stamps is expensive.
            (boot_ns() > at).then_some(())?;
            let now = self.stamps.instances().into_iter().find(|candidate| candidate.first == instance.first)?;
            (now.last > at).then_some(())
        };
        self.lab.until_some("the instance keeps running", has_later_stamp).await;
    }

    /// Waits until this instance has executed for another TTL, which needs a renewal after now.
    pub(crate) async fn outlives_ttl(&self, instance: &Instance) {
        self.until_runs_past(instance, boot_ns() + self.lab.ttl().as_nanos() as u64).await;
    }

    /// Returns the newest instance. A server may be running for a moment before its first timestamp is written.
    pub(crate) async fn newest(&self) -> Instance {
        self.lab.until_some("an instance runs", async |_| self.stamps.newest()).await
    }

    /// Runs a command of an operator. Returns its exit code.
    pub(crate) fn operate(&self, args: &[&str]) -> i32 {
        let output = self.lab.cli(&[args, &["--yes", "--timeout", "30s"]].concat());
        let code = output.status.code().expect("it is not killed");
        println!("{args:?}: {code} {}", String::from_utf8_lossy(&output.stderr).trim());
        code
    }
}

pub(crate) fn machine_of(server: &Value) -> usize {
    let name = server["machine"].as_str().expect("it has a machine");
    name.trim_start_matches('m').parse::<usize>().expect("a number") - 1
}

pub(crate) fn token_of(server: &Value) -> u64 {
    server["token"].as_str().expect("it has a token").parse().expect("a number")
}

pub(crate) fn after(description: &str, since: u64, instance: &Instance, at_most: Duration) {
    leaseward_tests::short_times::require_module();
    let took = Duration::from_nanos(instance.first.saturating_sub(since));
    println!("{description}: back after {took:?}");
    assert!(took <= at_most, "{description}: back only after {took:?}; {at_most:?} are allowed");
}
