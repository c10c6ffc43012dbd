//! A test cluster with one server, and helpers for failover scenarios.
//!
//! The server is `leaseward-victim`, which records the boot clock and its token while it executes.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use leaseward_test_support::left_out;
use leaseward_test_support::tolerated::TTL_MIN;
use leaseward_tests::stamps::{Life, Stamps, boot_ns};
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

impl Scenario {
    /// Starts a lab with three machines. Reports a skip if they cannot fence servers.
    pub(crate) async fn planned(plan: Plan) -> Option<Self> {
        let lab = Lab::start(Plan { machines: 3, ..plan }).await;
        let machines: Value = lab.until_some("machines are listed", async |lab| lab.get("/v1/machines").await).await;
        let fence = machines["items"][0]["fence"].as_str().expect("a level").to_owned();
        if fence == "F0" {
            left_out!("this system has no PID namespaces for us, so no server can be fenced");
            return None;
        }
        let stamps = Stamps::at(&lab.dir().join("stamps"));
        Some(Self { lab, stamps })
    }

    /// Starts a lab with a short TTL, and a server that runs.
    pub(crate) async fn start(options: &[&str], settings: &str) -> Option<Self> {
        Self::start_on(Plan::default().short_ttl(), options, settings).await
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
        let look = async |lab: &Lab| {
            let server: Value = lab.get(&format!("/v1/servers/{NAME}")).await?;
            (server["phase"] == phase).then_some(server)
        };
        self.lab.until_some(&format!("the server is {phase}"), look).await
    }

    /// Returns the machine on which the server runs.
    pub(crate) async fn machine(&self) -> usize {
        machine_of(&self.phase("running").await)
    }

    /// Waits for the first instance under a token greater than this one.
    pub(crate) async fn next_instance(&self, token: u64) -> Life {
        self.lab.until_some("it lives under a new token", async |_| self.stamps.after(token)).await
    }

    /// Waits until the newest instance differs from this one, and returns it.
    pub(crate) async fn other_instance(&self, than: &Life) -> Life {
        let newer = async |_: &Lab| self.stamps.newest().filter(|life| life.first > than.first);
        self.lab.until_some("it lives again", newer).await
    }

    /// Waits until this instance's last timestamp is later than `at`.
    pub(crate) async fn lives_beyond(&self, life: &Life, at: u64) {
        let beyond = async |_: &Lab| {
            // Reading the stamps is expensive.
            (boot_ns() > at).then_some(())?;
            let now = self.stamps.lives().into_iter().find(|known| known.first == life.first)?;
            (now.last > at).then_some(())
        };
        self.lab.until_some("it lives on", beyond).await;
    }

    /// Waits until this instance has executed for another TTL, which needs a renewal after now.
    pub(crate) async fn outlives_ttl(&self, life: &Life) {
        self.lives_beyond(life, boot_ns() + self.lab.ttl().as_nanos() as u64).await;
    }

    /// Returns the newest instance. A server may be running for a moment before its first timestamp is written.
    pub(crate) async fn newest(&self) -> Life {
        self.lab.until_some("it lives", async |_| self.stamps.newest()).await
    }

    /// Runs a command of an operator. Returns its exit code.
    pub(crate) fn operate(&self, words: &[&str]) -> i32 {
        let output = self.lab.cli(&[words, &["--yes", "--timeout", "30s"]].concat());
        let code = output.status.code().expect("it is not killed");
        println!("{words:?}: {code} {}", String::from_utf8_lossy(&output.stderr).trim());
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

pub(crate) fn after(what: &str, since: u64, life: &Life, at_most: Duration) {
    let took = Duration::from_nanos(life.first.saturating_sub(since));
    println!("{what}: back after {took:?}");
    assert!(took <= at_most, "{what}: back only after {took:?}; {at_most:?} are allowed");
}
