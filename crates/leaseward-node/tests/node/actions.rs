//! Commands in a server's context, restarts on request, and suspension.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::time::Duration;

use leaseward_node::limits::EXEC_OUTPUT_BYTES_MAX;
use leaseward_node::{BootInstant, Error, Exec, StartOrder, StopMode};
use leaseward_state::server::Exit;
use leaseward_state::token::FencingToken;

use crate::support::node::{TOKEN, log_line, order, pay, shell, supervise, words};
use crate::support::{Stage, WAIT_MAX, wait_for};

fn script(text: &str, timeout: Duration) -> Exec {
    Exec::new(["sh", "-c", text].map(str::to_owned).into(), timeout)
}

#[tokio::test]
async fn exec_is_bounded_in_time_and_output() {
    let stage = Stage::new(None);
    let (supervisor, _, _events) = supervise(&stage).await;
    supervisor.start(order(shell("exec sleep 60"))).await.unwrap();
    let run = async |text, timeout| supervisor.exec(&pay(), TOKEN, script(text, timeout)).await.unwrap();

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
    let stale = supervisor.exec(&pay(), FencingToken(6), script("true", WAIT_MAX)).await;
    assert!(matches!(stale, Err(Error::NotHere { .. })), "{stale:?}");
    supervisor.stop(&pay(), TOKEN, StopMode::Force).await.unwrap();
}

#[tokio::test]
async fn requested_restarts_do_not_use_the_restart_budget() {
    let stage = Stage::new(None);
    let (supervisor, _, mut events) = supervise(&stage).await;
    supervisor.start(order(shell("exec sleep 60"))).await.unwrap();
    for attempt in 0..4 {
        assert_eq!(words(&mut events, "ready").await, [format!("{attempt}: started"), format!("{attempt}: ready")]);
        supervisor.restart_in_place(&pay(), TOKEN).await.unwrap();
    }
    supervisor.stop(&pay(), TOKEN, StopMode::Force).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_agent_resumes_a_suspended_server_when_its_pause_ends() {
    let stage = Stage::new(None);
    let (supervisor, _, _events) = supervise(&stage).await;
    let pid = supervisor.start(order(shell("exec sleep 60"))).await.unwrap().pid;
    let is_stopped = || std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap().contains(") T ");
    supervisor.hold([pay()].into()).await.unwrap();
    supervisor.suspend(&pay(), TOKEN).await.unwrap();
    wait_for("SIGSTOP", WAIT_MAX, || is_stopped().then_some(()));
    drop(supervisor);

    let (supervisor, _, mut events) = supervise(&stage).await;
    assert_eq!(words(&mut events, "unhealthy").await, ["0: started", "0: unhealthy"]);
    supervisor.hold([].into()).await.unwrap();
    wait_for("SIGCONT", WAIT_MAX, || (!is_stopped()).then_some(()));
    assert_eq!(words(&mut events, "ready").await, ["0: ready"]);
    supervisor.stop(&pay(), TOKEN, StopMode::Force).await.unwrap();
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn exec_dies_at_the_servers_deadline() {
        let stage = Stage::new(None);
        let (supervisor, _, mut events) = supervise(&stage).await;
        let deadline = BootInstant::now() + Duration::from_secs(3);
        supervisor.start(StartOrder { deadline, ..order(shell("exec sleep 60")) }).await.unwrap();
        let victim = format!("setsid {} attack victim {}/stamps-0 &", stage.lab().display(), stage.path().display());
        supervisor.exec(&pay(), TOKEN, script(&victim, WAIT_MAX)).await.unwrap();
        stage.stamps_of_all(0);
        words(&mut events, "deadline passed").await;
        assert_eq!(stage.survivors(0), 0);
    }
}
