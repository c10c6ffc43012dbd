//! `leaseward run`: a command runs only while its lease is held, with everything that it started.

use std::process::{Child, ExitStatus, Stdio};
use std::time::Duration;

use leaseward_machine::fence;
use leaseward_state::server::FenceLevel;
use leaseward_test_support::left_out;
use leaseward_tests::site::Site;
use leaseward_tests::stamps::{Stamps, boot_ns};
use leaseward_tests::{Lab, Plan, eventually, signal};
use rustix::process::Signal;

use crate::backends::on_both_backends;

fn victim() -> &'static str {
    env!("CARGO_BIN_EXE_leaseward-victim")
}

/// A `leaseward run` that is killed with the test.
struct Run(Child);

impl Drop for Run {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

impl Run {
    fn start(lab: &Lab, flags: &[&str], command: &[&str]) -> Self {
        Self::with_ttl(lab, &format!("{:?}", lab.ttl()), flags, command)
    }

    fn with_ttl(lab: &Lab, ttl: &str, flags: &[&str], command: &[&str]) -> Self {
        let args = [&["run", "--lease", "batch/nightly", "--ttl", ttl], flags, &["--"], command].concat();
        let mut run = lab.command(&args);
        Self(run.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it starts"))
    }

    fn signal(&self, sig: Signal) {
        signal(self.0.id(), sig);
    }

    async fn ended(&mut self) -> ExitStatus {
        let mut status = None;
        eventually("the run ends", || {
            status = self.0.try_wait().expect("it can be waited for");
            std::future::ready(status.is_some())
        })
        .await;
        status.expect("it ended")
    }

    async fn code(&mut self) -> i32 {
        self.ended().await.code().expect("not killed")
    }
}

async fn lab(plan: Plan) -> (Lab, Stamps) {
    let lab = Lab::start(plan).await;
    let stamps = Stamps::at(&lab.dir().join("stamps"));
    (lab, stamps)
}

/// Waits until this many processes write timestamps under a token greater than this one. Returns the token.
async fn stamped(stamps: &Stamps, after_token: u64, processes: usize) -> u64 {
    let mut token = 0;
    eventually("the command stamps", || {
        let instance = stamps.after(after_token).filter(|instance| instance.processes >= processes);
        token = instance.as_ref().map_or(0, |instance| instance.token);
        std::future::ready(instance.is_some())
    })
    .await;
    token
}

/// Waits until the lease has a waiter.
async fn until_has_waiter(lab: &Lab) {
    let waiting = async |lab: &Lab| {
        let lease: serde_json::Value = lab.get("/v1/leases/batch%2Fnightly").await?;
        lease["waiting"].as_array().map(Vec::len)
    };
    lab.until("the lease has a waiter", waiting, 1).await;
}

#[tokio::test]
async fn run_exits_with_the_code_of_its_command_or_of_its_own_failure() {
    let (lab, stamps) = lab(Plan { voters: 1, ..Plan::default() }).await;
    // Repeated, because the end of a short command may be reported together with its start.
    for code in (0..12).chain([120]) {
        assert_eq!(Run::start(&lab, &[], &[victim(), "exit", &code.to_string()]).code().await, code);
    }
    assert_eq!(Run::start(&lab, &[], &["/nowhere/to/be/found"]).code().await, 127);
    let directory = tempfile::Builder::new().prefix("No such file").tempdir().expect("a directory");
    assert_eq!(Run::start(&lab, &[], &[directory.path().to_str().expect("text")]).code().await, 126);

    let file = stamps.path().to_str().expect("text").to_owned();
    // This lease cannot expire during the test, so only its release lets the second command run.
    let gated = r#""$0" stamp "$1" --for 50; until test -e "$1.go"; do sleep 0.05; done"#;
    let mut first = Run::with_ttl(&lab, "1h", &[], &["sh", "-c", gated, victim(), &file]);
    let token = stamped(&stamps, 0, 1).await;
    let lease: serde_json::Value = lab.get("/v1/leases/batch%2Fnightly").await.expect("it is held");
    assert_eq!(lease["token"], token.to_string(), "LEASEWARD_TOKEN is the lease's token");
    let refused = lab.cli(&["run", "--lease", "batch/nightly", "--", victim(), "exit", "0"]);
    assert_eq!(refused.status.code(), Some(76));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("LW0202"), "{refused:?}");

    let mut second = Run::start(&lab, &["--wait", "1h"], &[victim(), "stamp", &file, "--for", "50"]);
    until_has_waiter(&lab).await;
    std::fs::write(format!("{file}.go"), "").expect("written");
    assert_eq!(first.code().await, 0);
    assert_eq!(second.code().await, 0);
    assert_eq!(stamps.exclusive().len(), 2);
}

/// A waiter that gave up may be gone before its turn, and must not keep others waiting for its TTL.
#[tokio::test]
async fn cancelled_waiter_leaves_the_queue() {
    let (lab, stamps) = lab(Plan { voters: 1, ..Plan::default() }).await;
    let file = stamps.path().to_str().expect("text").to_owned();
    let mut holder = Run::start(&lab, &[], &[victim(), "stamp", &file, "--for", "60000"]);
    let token = stamped(&stamps, 0, 1).await;
    let mut late = Run::with_ttl(&lab, "1h", &["--wait", "200ms"], &[victim(), "exit", "0"]);
    assert_eq!(late.code().await, 76);
    let mut signalled = Run::with_ttl(&lab, "1h", &["--wait", "1h"], &[victim(), "exit", "0"]);
    until_has_waiter(&lab).await;
    signalled.signal(Signal::TERM);
    assert_eq!(signalled.code().await, 143);
    holder.signal(Signal::TERM);
    holder.ended().await;
    let mut next = Run::with_ttl(&lab, "1h", &["--wait", "1h"], &[victim(), "stamp", &file, "--for", "60000"]);
    stamped(&stamps, token, 1).await;
    // SIGQUIT stands in for the SIGHUP of a closed terminal, which may be ignored here.
    next.signal(Signal::QUIT);
    next.ended().await;
    lab.works(&["wait", "lease/batch/nightly=free", "--timeout", "60s"]);
}

on_both_backends!(restart_runs_the_command_again_after_an_exit_or_a_loss_until_a_signal, slow_on_postgres);
async fn restart_runs_the_command_again_after_an_exit_or_a_loss_until_a_signal(base: Plan) {
    let lab = Lab::start(base).await;
    let file = lab.dir().join("tokens");
    let script = "echo $LEASEWARD_TOKEN >>$0; case $(wc -l <$0) in 1) exit 0;; 2) exit 3;; esac; exec sleep 600";
    let mut run = Run::start(&lab, &["--restart"], &["sh", "-c", script, file.to_str().expect("text")]);
    let tokens =
        || -> Vec<u64> { std::fs::read_to_string(&file).unwrap_or_default().lines().flat_map(str::parse).collect() };
    eventually("the third term begins", async || tokens().len() >= 3).await;
    lab.works(&["lease", "revoke", "batch/nightly"]);
    eventually("the fourth term begins", async || tokens().len() >= 4).await;
    run.signal(Signal::TERM);
    assert_eq!(run.code().await, 143);
    assert!(tokens().is_sorted_by(|earlier, later| earlier < later));
    assert_eq!(Run::start(&lab, &["--restart"], &["/nonexistent"]).code().await, 127);
}

/// Logs each signal, and takes a moment to finish.
const PROGRAM: &str = "trap 'echo INT >>steps; is_over=1' INT; trap 'echo TERM >>steps; is_over=1' TERM
: >up; until [ \"$is_over\" ]; do sleep 0.05; done; sleep 0.5 && echo done >>steps";

async fn site_with_wrapped_program() -> Site {
    let mut site = Site::new();
    site.init("").await;
    std::fs::write(site.path("program"), PROGRAM).expect("written");
    std::fs::write(site.path("nightly"), "sh program; echo next >>steps").expect("written");
    site
}

#[tokio::test]
async fn wrapped_program_finishes_after_a_revocation_a_signal_or_its_wrappers_exit() {
    let site = site_with_wrapped_program().await;
    let (run, is_up) = ("leaseward run --ttl 1m --lease", "until test -e up; do sleep 0.05; done");
    let result = "wait $! || echo $? >>steps; cat steps; rm steps up";
    let revoked = site.works(&format!("{run} a -- sh nightly & {is_up}; leaseward lease revoke a >&2; {result}"));
    assert_eq!(revoked, "TERM\ndone\n75");
    assert_eq!(site.works(&format!("{run} b -- sh nightly & {is_up}; kill $!; {result}")), "TERM\ndone\n143");
    let left_behind = site.works(&format!("{run} c -- sh -c 'sh program & {is_up}' 2>said & {result}"));
    assert_eq!(left_behind, "TERM\ndone");
    site.works("grep 'killed . background process' said");
}

#[tokio::test]
async fn ctrl_c_gives_one_signal() {
    let site = site_with_wrapped_program().await;
    if site.run("script -qc true /dev/null").is_err() {
        return left_out!("a terminal needs `script`");
    }
    for command in ["sh program", "sh nightly"] {
        let keys = r"until test -e up; do sleep 0.05; done; printf '\3'; until test -e over; do sleep 0.05; done";
        let terminal = format!("script -qc 'exec leaseward run --ttl 1m --lease a -- {command}' /dev/null");
        site.works(&format!("({keys}) | (env --default-signal {terminal} || true; : >over)"));
        assert_eq!(site.works("cat steps; rm steps up over"), "INT\ndone", "{command}");
    }
}

#[tokio::test]
async fn holders_and_waiters_name_their_host() {
    let site = site_with_wrapped_program().await;
    let place = format!(" on {} (pid ", site.works("uname -n"));
    site.works("leaseward lease acquire taken --ttl 5m");
    site.fails("leaseward run --lease taken -- true", &format!("taken is held by cli{place}"));
    site.fails("leaseward lease acquire taken", &format!("cli{place}"));
    let shown = site.works(
        "leaseward run --ttl 1m --lease job -- sh -c '
            leaseward lease ls job; leaseward explain lease/job; leaseward lease history job; leaseward events --for lease/job'",
    );
    assert!(shown.matches(&format!("leaseward{place}")).count() >= 4, "{shown}");
}

mod timed {
    use super::*;

    const TTL: Duration = Duration::from_secs(3);

    /// Returns whether every process of a command can be killed. Reports a skip if not.
    fn can_kill_trees() -> bool {
        let ends = fence::level(true) > FenceLevel::F0;
        if !ends {
            left_out!("this system has no PID namespaces for us, so a daemon can escape");
        }
        ends
    }

    #[tokio::test]
    async fn whole_tree_is_dead_before_a_regrant_if_no_voter_responds() {
        if !can_kill_trees() {
            return;
        }
        let (lab, stamps) = lab(Plan { ttl: TTL, ..Plan::default() }).await;
        let file = stamps.path().to_str().expect("text").to_owned();
        let mut run = Run::start(&lab, &[], &[victim(), "stamp", &file, "--ignore-term", "--daemon"]);
        stamped(&stamps, 0, 2).await;
        for voter in 0..3 {
            lab.signal_voter(voter, Signal::STOP);
        }
        // Every acknowledged renewal was sent before now.
        let stopped = boot_ns();
        assert_eq!(run.code().await, 75, "the lease is lost");
        let instance = stamps.newest().expect("an instance ran");
        let outlived = Duration::from_nanos(instance.last.saturating_sub(stopped));
        println!("voters stopped: the last process executed until {outlived:?} after; {TTL:?} are allowed");
        assert!(outlived < TTL);
    }

    /// Sends this signal to a `leaseward run`, and checks the outcome.
    async fn check_signalled_guard(sig: Signal) {
        if !can_kill_trees() {
            return;
        }
        let (lab, stamps) = lab(Plan { ttl: TTL, ..Plan::default() }).await;
        let file = stamps.path().to_str().expect("text").to_owned();
        let mut first = Run::start(&lab, &[], &[victim(), "stamp", &file, "--ignore-term", "--daemon"]);
        let token = stamped(&stamps, 0, 2).await;
        let mut second = Run::start(&lab, &["--wait", "30s"], &[victim(), "stamp", &file, "--for", "300"]);
        until_has_waiter(&lab).await;
        let hit = boot_ns();
        first.signal(sig);
        stamped(&stamps, token, 1).await;
        assert_eq!(second.code().await, 0);
        let instances = stamps.exclusive();
        assert_eq!(instances.len(), 2, "{instances:?}");
        let waited = Duration::from_nanos(instances[1].first - hit);
        println!("run got {sig:?}: the next one runs after {waited:?}");
        assert!(waited < TTL + Duration::from_secs(2), "{waited:?}");
        if sig == Signal::STOP {
            first.signal(Signal::CONT);
            assert_eq!(first.code().await, 75, "it wakes up and knows that its lease is lost");
        }
    }

    #[tokio::test]
    async fn a_killed_run_leaves_nothing_that_executes_under_the_next_token() {
        check_signalled_guard(Signal::KILL).await;
    }

    #[tokio::test]
    async fn a_stopped_run_leaves_nothing_that_executes_under_the_next_token() {
        check_signalled_guard(Signal::STOP).await;
    }
}
