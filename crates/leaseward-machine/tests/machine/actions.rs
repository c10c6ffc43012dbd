//! Commands in a server's context, restarts on request, and suspension.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::assert_matches;
use std::time::Duration;

use leaseward_machine::limits::EXEC_OUTPUT_BYTES_MAX;
use leaseward_machine::{BootInstant, Error, Exec, StartOrder, StopMode};
use leaseward_state::server::Exit;
use leaseward_state::token::FencingToken;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::node::{TOKEN, event_summaries, log_line, order, server_name, shell, supervise};
use crate::support::{Fixture, WAIT_MAX, wait_for};

fn script(text: &str, timeout: Duration) -> Exec {
    Exec::new(["sh", "-c", text].map(str::to_owned).into(), timeout)
}

#[tokio::test]
async fn exec_is_bounded_in_time_and_output() {
    let fixture = Fixture::new(None);
    let (supervisor, _, _events) = supervise(&fixture).await;
    supervisor.start(order(shell("exec sleep 60"))).await.unwrap();
    let run = async |text, timeout| supervisor.exec(&server_name(), TOKEN, script(text, timeout)).await.unwrap();

    let output = run("seq 200000; echo $COLOUR $MAINPID >/dev/stderr; exit 3", WAIT_MAX).await;
    assert_eq!((output.exit, &output.stderr[..]), (Some(Exit::Code(3)), &b"blue 2\n"[..]));
    assert!(output.truncated && output.stdout.len() == EXEC_OUTPUT_BYTES_MAX && output.stdout.ends_with(b"200000\n"));
    assert_eq!(run("yes", Duration::from_millis(100)).await.exit, None);
    // A process that outlives the command neither delays the result nor loses its output.
    assert_eq!(
        run("(while [ -e /proc/$$ ]; do :; done; echo later; sleep 60) &", WAIT_MAX).await.exit,
        Some(Exit::Code(0))
    );
    log_line(&supervisor, "later").await;
    let stale = supervisor.exec(&server_name(), FencingToken(6), script("true", WAIT_MAX)).await;
    assert_matches!(stale, Err(Error::NotHere { .. }));
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
}

#[tokio::test]
async fn requested_restarts_do_not_use_the_restart_budget() {
    let fixture = Fixture::new(None);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    supervisor.start(order(shell("exec sleep 60"))).await.unwrap();
    for attempt in 0..4 {
        assert_eq!(
            event_summaries(&mut events, "ready").await,
            [format!("{attempt}: started"), format!("{attempt}: ready")]
        );
        supervisor.restart_in_place(&server_name(), TOKEN).await.unwrap();
    }
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_agent_resumes_a_suspended_server_when_its_pause_ends() {
    let fixture = Fixture::new(None);
    let (supervisor, _, _events) = supervise(&fixture).await;
    let pid = supervisor.start(order(shell("exec sleep 60"))).await.unwrap().pid;
    let is_stopped = || std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap().contains(") T ");
    supervisor.hold([server_name()].into()).await.unwrap();
    supervisor.suspend(&server_name(), TOKEN).await.unwrap();
    wait_for("SIGSTOP", WAIT_MAX, || is_stopped().then_some(()));
    drop(supervisor);

    let (supervisor, _, mut events) = supervise(&fixture).await;
    assert_eq!(event_summaries(&mut events, "unhealthy").await, ["0: started", "0: unhealthy"]);
    supervisor.hold([].into()).await.unwrap();
    wait_for("SIGCONT", WAIT_MAX, || (!is_stopped()).then_some(()));
    assert_eq!(event_summaries(&mut events, "ready").await, ["0: ready"]);
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
}

/// Returns the state and the parent of a process.
fn state_and_parent(pid: u32) -> (String, Pid) {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let mut fields = stat.rsplit_once(") ").unwrap().1.split(' ');
    (fields.next().unwrap().to_owned(), Pid::from_raw(fields.next().unwrap().parse().unwrap()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_counts_as_suspended_until_its_stalled_init_resumes_it() {
    let fixture = Fixture::new(None);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let pid = supervisor.start(order(shell("exec sleep 60"))).await.unwrap().pid;
    supervisor.hold([server_name()].into()).await.unwrap();
    supervisor.suspend(&server_name(), TOKEN).await.unwrap();
    event_summaries(&mut events, "unhealthy").await;

    let (_, init) = state_and_parent(pid);
    kill(init, Signal::SIGSTOP).unwrap();
    supervisor.hold([].into()).await.unwrap();
    let error = supervisor.resume(&server_name(), TOKEN).await.unwrap_err().to_string();
    assert!(error.contains("leaseward-init process did not respond"), "{error}");
    assert!(supervisor.is_suspended(&server_name(), TOKEN).await && events.is_empty());
    assert_eq!(state_and_parent(pid).0, "T");

    kill(init, Signal::SIGCONT).unwrap();
    assert_eq!(event_summaries(&mut events, "ready").await, ["0: ready"]);
    assert_ne!(state_and_parent(pid).0, "T");
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_suspension_is_undone_although_the_pause_lasts() {
    let fixture = Fixture::new(None);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let pid = supervisor.start(order(shell("exec sleep 60"))).await.unwrap().pid;
    event_summaries(&mut events, "ready").await;
    supervisor.hold([server_name()].into()).await.unwrap();

    let (_, init) = state_and_parent(pid);
    kill(init, Signal::SIGSTOP).unwrap();
    supervisor.suspend(&server_name(), TOKEN).await.unwrap_err();
    assert!(supervisor.is_suspended(&server_name(), TOKEN).await, "only init knows whether it has acted");

    kill(init, Signal::SIGCONT).unwrap();
    assert_eq!(event_summaries(&mut events, "ready").await, ["0: unhealthy", "0: ready"]);
    assert_ne!(state_and_parent(pid).0, "T");
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
}

#[tokio::test]
async fn exec_dies_at_the_servers_deadline() {
    let fixture = Fixture::new(None);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let deadline = BootInstant::now() + Duration::from_secs(3);
    supervisor.start(StartOrder { deadline, ..order(shell("exec sleep 60")) }).await.unwrap();
    let victim = format!("setsid {} attack victim {}/stamps-0 &", fixture.lab().display(), fixture.path().display());
    supervisor.exec(&server_name(), TOKEN, script(&victim, WAIT_MAX)).await.unwrap();
    fixture.stamps_of_all(0);
    event_summaries(&mut events, "deadline passed").await;
    assert_eq!(fixture.survivors(0), 0);
}
