//! Tests the supervisor with real servers: start, stop, adoption and rejected requests.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::assert_matches;
use std::path::Path;
use std::time::Duration;

use leaseward_machine::limits::{LOG_BYTES_MAX, SPARE_SHIMS};
use leaseward_machine::os::file_limit;
use leaseward_machine::supervisor::Started;
use leaseward_machine::{BootInstant, Error, StartOrder, StopMode, Supervisor, SupervisorEventKind, boot_id};
use leaseward_state::name::ServerName;
use leaseward_state::server::{Exit, HealthCheck, HookStep, Probe, ServerSpec};
use leaseward_state::token::FencingToken;
use leaseward_test_support::left_out;
use rustix::fs::Mode;
use rustix::process::{Resource, Signal, getrlimit, umask};
use tokio::time::timeout;

use crate::support::node::{
    TOKEN, config, event_summaries, later, log_line, order, server_name, shell, spec, supervise,
};
use crate::support::resources::hook;
use crate::support::{
    Fixture, NOBODY, WAIT_MAX, WAIT_MAX_MS, is_alive, is_root, open, signal, wait_for, wait_for_exit,
};

#[tokio::test]
async fn stopped_server_leaves_a_certificate_and_no_process() {
    let fixture = Fixture::new(None);
    let (supervisor, adopted, mut events) = supervise(&fixture).await;
    assert!(adopted.is_empty());
    let stamps = fixture.path().join("stamps-0");
    let victim = spec(&[fixture.lab().to_str().unwrap(), "attack", "victim", stamps.to_str().unwrap()]);
    let started = supervisor.start(order(victim.clone())).await.unwrap();
    assert_eq!(event_summaries(&mut events, "ready").await, ["0: started", "0: ready"]);
    fixture.stamps_of_all(0);

    // The same order again is no error and starts nothing.
    let again = supervisor.start(order(victim)).await.unwrap();
    assert_eq!(again, Started { already: true, ..started });

    let status = fixture.shim_status("pay-0");
    assert_eq!(status.server, started.pid);
    let before = BootInstant::now();
    let stop = StopMode::Graceful { grace: Duration::from_millis(200) };
    let certificate = timeout(WAIT_MAX, supervisor.stop(&server_name(), TOKEN, stop)).await.unwrap().unwrap();
    assert_eq!(fixture.survivors(0), 0);
    assert!(!is_alive(status.init) && !is_alive(started.pid));
    assert_eq!((certificate.token, certificate.exit), (TOKEN, Exit::Signal(9)));
    assert_eq!(certificate.boot_id, boot_id().unwrap());
    assert!(certificate.proven_at_boottime_ns > (before + Duration::from_millis(200)).0);
    assert!(certificate.proven_at_boottime_ns < BootInstant::now().0);
    wait_for("the shim's end", WAIT_MAX, || (!is_alive(status.shim)).then_some(()));
    // A repeated stop returns the same certificate. No instance exists under another token.
    assert_eq!(supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap(), certificate);
    let other = supervisor.stop(&server_name(), FencingToken(8), StopMode::Force).await;
    assert_matches!(other, Err(Error::NotHere { .. }));
    assert_eq!(event_summaries(&mut events, "signal 9").await, ["0: signal 9"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endless_output_does_not_fill_the_disk() {
    use std::os::unix::fs::MetadataExt;

    let fixture = Fixture::new(None);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    // The server prints more than the log's limit at once, and then an occasional line.
    let script = "head -c 90000000 /dev/zero | tr '\\0' x; echo; while echo last line; do sleep 0.05; done";
    supervisor.start(order(shell(script))).await.unwrap();
    event_summaries(&mut events, "ready").await;
    let log = fixture.path().join("log").join("pay-0.log");
    let used = || std::fs::metadata(&log).map_or(0, |meta| meta.blocks() * 512);
    let is_printed = || supervisor.logs(&server_name(), 1).unwrap_or_default() == ["last line"];
    wait_for("everything is printed", WAIT_MAX, || is_printed().then_some(()));
    // How much remains depends on when the log was trimmed.
    wait_for("the log to be trimmed", WAIT_MAX, || (used() <= LOG_BYTES_MAX).then_some(()));
    assert!(is_printed(), "the newest output is kept");
    let stop = StopMode::Force;
    timeout(WAIT_MAX, supervisor.stop(&server_name(), TOKEN, stop)).await.unwrap().unwrap();
}

#[tokio::test]
async fn server_inherits_nothing_from_the_agent() {
    let files_open = getrlimit(Resource::Nofile).current.map_or("unlimited".to_owned(), |files| files.to_string());
    file_limit::raise();
    let mask = umask(Mode::from_bits_truncate(0o077));
    let fixture = Fixture::new(None);
    let (supervisor, _, _events) = supervise(&fixture).await;
    let mut spec = shell(
        "echo env $(env | sort | grep -Ev '^(_|PWD|SHLVL|OLDPWD|HOME|SHELL|USER|LOGNAME)=')
         ls -m /proc/$$/fd
         echo signals $(grep -e SigBlk -e SigIgn /proc/$$/status)
         echo oom $(cat /proc/$$/oom_score_adj)
         echo session $(cut -d' ' -f1,5,6,41 /proc/$$/stat) $(pwd)
         echo new files $(umask), $(ulimit -Sn) open
         echo done; exec sleep 60",
    );
    spec.directory = Some("/tmp".to_owned());
    supervisor.start(order(spec)).await.unwrap();
    log_line(&supervisor, "done").await;
    assert_eq!(
        log_line(&supervisor, "env").await,
        "env COLOUR=blue LEASEWARD_LEASE=server/pay-0 LEASEWARD_MACHINE=m1 LEASEWARD_SERVER=pay-0 LEASEWARD_TOKEN=7 \
         PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    );
    assert_eq!(log_line(&supervisor, "0, 1").await, "0, 1, 2");
    let none = "0000000000000000";
    assert_eq!(log_line(&supervisor, "signals").await, format!("signals SigBlk: {none} SigIgn: {none}"));
    assert_eq!(log_line(&supervisor, "oom").await, "oom 0");
    // Its own session and group, ordinary scheduling; 2 in a namespace where 1 is init.
    assert_eq!(log_line(&supervisor, "session").await, "session 2 2 2 0 /tmp");
    assert_eq!(log_line(&supervisor, "new files").await, format!("new files 0022, {files_open} open"));
    umask(mask);
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
}

#[tokio::test]
async fn server_killed_by_a_real_time_signal_is_restarted() {
    let fixture = Fixture::new(None);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    supervisor.start(order(shell("kill -37 $$"))).await.unwrap();
    let expected = ["0: started", "0: ready", "0: signal 37, again in 0"];
    assert_eq!(event_summaries(&mut events, "signal 37, again in 0").await, expected);
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
}

#[tokio::test]
async fn spec_change_that_needs_no_restart_applies_at_once() {
    let fixture = Fixture::new(None);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let mut spec = shell("exec sleep 60");
    spec.hooks.insert(HookStep::PostStop, hook("exit 1", 1_000));
    let started = supervisor.start(order(spec.clone())).await.unwrap();
    event_summaries(&mut events, "ready").await;
    let marker = fixture.path().join("hook-output");
    spec.hooks.insert(HookStep::PostStop, hook(&format!("echo fixed > {}", marker.display()), WAIT_MAX_MS));
    // This check always fails, which shows that it is in force.
    let probe = Probe::Command { command: vec!["false".to_owned()], context: None };
    let failing = HealthCheck { probe, interval_ms: 10, timeout_ms: 1_000, misses: 1 };
    spec.start_timeout_ms = 50;
    spec.check = Some(failing);
    let other = ServerSpec { command: vec!["true".to_owned()], ..spec.clone() };
    supervisor.revise(&server_name(), TOKEN, other, None).await.unwrap();
    assert_eq!(supervisor.status().await.unwrap()[0].pid, Some(started.pid), "the server was restarted");
    supervisor.revise(&server_name(), TOKEN, spec, None).await.unwrap();
    assert_eq!(event_summaries(&mut events, "unhealthy").await, ["0: unhealthy"]);
    timeout(WAIT_MAX, supervisor.stop(&server_name(), TOKEN, StopMode::Force))
        .await
        .expect("the revised hook runs")
        .unwrap();
    assert_eq!(std::fs::read_to_string(&marker).unwrap(), "fixed\n");
}

#[tokio::test]
async fn stale_tokens_passed_deadlines_and_second_instances_are_refused() {
    let fixture = Fixture::new(None);
    let (supervisor, _, _events) = supervise(&fixture).await;
    supervisor.start(order(shell("exec sleep 60"))).await.unwrap();
    let start = |token, deadline| supervisor.start(StartOrder { token, deadline, ..order(shell("exec sleep 60")) });

    let stale = start(FencingToken(6), later()).await.unwrap_err();
    assert_matches!(stale, Error::StaleToken { seen: TOKEN, .. });
    assert_eq!(stale.code(), "LW0310");
    let second = start(FencingToken(8), later()).await.unwrap_err();
    assert_matches!(second, Error::OtherTokenLives { token: TOKEN, .. });
    let passed = start(TOKEN, BootInstant::now()).await.unwrap_err();
    assert_matches!(passed, Error::DeadlinePassed { .. });
    for invalid in [spec(&[]), spec(&["a\0b"])] {
        let invalid = supervisor.start(StartOrder { server: ServerName::new("x").unwrap(), ..order(invalid) }).await;
        assert_matches!(invalid, Err(Error::BadOrder { .. }));
    }

    // Deadlines only move forward, and not beyond the maximum.
    let deadline = fixture.shim_status("pay-0").deadline;
    supervisor.extend(&server_name(), TOKEN, BootInstant(1)).await.unwrap();
    assert_eq!(fixture.shim_status("pay-0").deadline, deadline);
    let further = deadline + Duration::from_secs(5);
    supervisor.extend(&server_name(), TOKEN, further).await.unwrap();
    assert_eq!(fixture.shim_status("pay-0").deadline, further);
    let far = supervisor.extend(&server_name(), TOKEN, BootInstant::now() + Duration::from_secs(1_000_000)).await;
    assert_matches!(far, Err(Error::Refused { .. }));
    let other = supervisor.extend(&server_name(), FencingToken(8), further).await;
    assert_matches!(other, Err(Error::NotHere { .. }));

    // The directory has one supervisor at a time, and its tokens outlive that supervisor.
    assert_matches!(Supervisor::open(config(&fixture)).await, Err(Error::Busy { .. }));
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
    drop(supervisor);
    let (supervisor, _, _events) = supervise(&fixture).await;
    let stale = supervisor.start(StartOrder { token: FencingToken(6), ..order(shell("exec sleep 60")) }).await;
    assert_matches!(stale, Err(Error::StaleToken { .. }));
}

/// A start that was ordered earlier can arrive after the report that nothing runs here under its token.
#[tokio::test]
async fn retired_token_never_starts_again() {
    let fixture = Fixture::new(None);
    let (supervisor, _, _events) = supervise(&fixture).await;
    let run = || shell("exec sleep 60");
    supervisor.retire(&server_name(), TOKEN).await.unwrap();
    let retired = supervisor.start(order(run())).await.unwrap_err();
    assert_matches!(retired, Error::Retired { token: TOKEN, .. });
    assert_eq!(retired.code(), "LW0310");
    drop(supervisor);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let retired = supervisor.start(order(run())).await;
    assert_matches!(retired, Err(Error::Retired { .. }), "the next supervisor lost the retirement: {retired:?}");
    let smaller = supervisor.start(StartOrder { token: FencingToken(6), ..order(run()) }).await;
    assert_matches!(smaller, Err(Error::StaleToken { .. }));

    // A running server continues until it exits, and is not started again afterwards.
    let next = FencingToken(8);
    supervisor.start(StartOrder { token: next, ..order(run()) }).await.unwrap();
    let event = timeout(WAIT_MAX, events.recv()).await.unwrap().unwrap();
    assert_eq!(event.token, next);
    supervisor.retire(&server_name(), TOKEN).await.unwrap();
    // A caller that received the exit of an earlier run learns that this one is in progress, and may start it again.
    assert!(!supervisor.retire_if_over(&server_name(), next).await.unwrap());
    supervisor.stop(&server_name(), next, StopMode::Force).await.unwrap();
    supervisor.start(StartOrder { token: next, ..order(run()) }).await.unwrap();
    supervisor.retire(&server_name(), next).await.unwrap();
    assert!(is_alive(fixture.shim_status("pay-0").server));
    supervisor.stop(&server_name(), next, StopMode::Force).await.unwrap();
    let again = supervisor.start(StartOrder { token: next, ..order(run()) }).await;
    assert_matches!(again, Err(Error::Retired { .. }));
    let last = FencingToken(9);
    supervisor.start(StartOrder { token: last, ..order(run()) }).await.unwrap();
    supervisor.stop(&server_name(), last, StopMode::Force).await.unwrap();
    assert!(supervisor.retire_if_over(&server_name(), last).await.unwrap());
    let again = supervisor.start(StartOrder { token: last, ..order(run()) }).await;
    assert_matches!(again, Err(Error::Retired { .. }));
}

#[tokio::test]
async fn server_under_a_token_that_is_not_held_is_not_extended() {
    let fixture = Fixture::new(None);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let deadline = BootInstant::now() + Duration::from_secs(30);
    supervisor.start(StartOrder { deadline, ..order(shell("exec sleep 60")) }).await.unwrap();
    event_summaries(&mut events, "ready").await;
    for held in [[].into(), [(server_name(), FencingToken(8))].into(), [(ServerName::new("x").unwrap(), TOKEN)].into()]
    {
        assert_eq!(supervisor.extend_all(held, later()).await.unwrap().len(), 0);
    }
    assert_eq!(fixture.shim_status("pay-0").deadline, deadline);
    assert_eq!(supervisor.extend_all([(server_name(), TOKEN)].into(), later()).await.unwrap().len(), 1);
    assert!(fixture.shim_status("pay-0").deadline > deadline);
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
}

#[tokio::test]
async fn shim_refuses_foreign_requests_and_survives_malformed_ones() {
    use std::io::{BufRead, BufReader, Write};
    let fixture = Fixture::new(None);
    let (supervisor, _, _events) = supervise(&fixture).await;
    supervisor.start(order(shell("exec sleep 60"))).await.unwrap();
    let deadline = fixture.shim_status("pay-0").deadline;
    let connect = || std::os::unix::net::UnixStream::connect(fixture.path().join("run/pay-0.sock")).unwrap();
    let mut connection = BufReader::new(connect());
    let (boot, at) = (boot_id().unwrap(), (deadline + Duration::from_secs(9)).0);
    for request in [
        format!(r#"{{"extend":{{"token":8,"deadline":{at},"boot_id":"{boot}"}}}}"#),
        format!(r#"{{"extend":{{"token":7,"deadline":{at},"boot_id":"another"}}}}"#),
        r#"{"kill":{"token":6}}"#.to_owned(),
        r#"{"stop":{"token":6,"grace_ms":0}}"#.to_owned(),
        "nonsense".to_owned(),
    ] {
        writeln!(connection.get_mut(), "{request}").unwrap();
        let mut response = String::new();
        connection.read_line(&mut response).unwrap();
        assert!(response.contains("refused"), "{request}: {response}");
    }
    // Too long a line, and more clients than it keeps.
    let _ = connect().write_all(&[b'x'; 100_000]);
    let idle_clients: Vec<_> = (0..40).map(|_| connect()).collect();
    assert_eq!(fixture.shim_status("pay-0").deadline, deadline);
    drop(idle_clients);
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
}

#[tokio::test]
async fn graceful_stop_uses_the_servers_own_method() {
    let fixture = Fixture::new(None);
    let (supervisor, _, _events) = supervise(&fixture).await;
    let script = "trap 'exit 5' TERM; trap 'exit 6' USR1; echo up; while :; do sleep 0.01; done";
    let stop = StopMode::Graceful { grace: WAIT_MAX };
    supervisor.start(order(shell(script))).await.unwrap();
    log_line(&supervisor, "up").await;
    assert_eq!(supervisor.stop(&server_name(), TOKEN, stop).await.unwrap().exit, Exit::Code(5));

    let mut custom_stop = shell(script);
    custom_stop.stop_command = ["sh", "-c", "echo asked by $LEASEWARD_TOKEN; kill -USR1 2"].map(str::to_owned).to_vec();
    let token = FencingToken(8);
    supervisor.start(StartOrder { token, ..order(custom_stop) }).await.unwrap();
    let up = || supervisor.logs(&server_name(), 100).unwrap().iter().filter(|line| *line == "up").count() == 2;
    wait_for("the second start's line", WAIT_MAX, || up().then_some(()));
    assert_eq!(supervisor.stop(&server_name(), token, stop).await.unwrap().exit, Exit::Code(6));
    assert_eq!(log_line(&supervisor, "asked").await, "asked by 8");
}

#[tokio::test]
async fn exit_is_proven_when_the_shim_is_killed_or_stopped() {
    let fixture = Fixture::new(None);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    supervisor.start(order(shell("exec sleep 60"))).await.unwrap();
    event_summaries(&mut events, "ready").await;
    signal(fixture.shim_status("pay-0").shim, Signal::KILL);
    let expected = ["0: killed with its shim, again in 0", "1: started", "1: ready"];
    assert_eq!(event_summaries(&mut events, "ready").await, expected);

    // A stopped shim acknowledges nothing, and is not needed to stop its server.
    let status = fixture.shim_status("pay-0");
    signal(status.shim, Signal::STOP);
    let extended = supervisor.extend_all([(server_name(), TOKEN)].into(), later()).await.unwrap();
    assert_matches!(extended.as_slice(), [(_, Err(Error::Unacked { .. }))], "{extended:?}");
    let (server_name, stop) = (server_name(), StopMode::Graceful { grace: WAIT_MAX });
    timeout(WAIT_MAX / 2, supervisor.stop(&server_name, TOKEN, stop)).await.expect("in time").unwrap();
    assert!(!is_alive(status.init) && !is_alive(status.shim));
    // Init is not needed either. A stopped init passes on no request, and is killed after the grace period.
    let again = supervisor.start(order(shell("exec sleep 60"))).await.unwrap();
    assert_eq!((again.attempt, again.already), (2, false));
    signal(fixture.shim_status("pay-0").init, Signal::STOP);
    let stop = StopMode::Graceful { grace: Duration::from_millis(50) };
    assert_eq!(supervisor.stop(&server_name, TOKEN, stop).await.unwrap().exit, Exit::Signal(9));
    // Nothing is left that would block the next instance.
    let token = FencingToken(8);
    supervisor.start(StartOrder { token, ..order(shell("exec sleep 60")) }).await.unwrap();
    supervisor.stop(&server_name, token, StopMode::Force).await.unwrap();
}

#[tokio::test]
async fn new_agent_adopts_live_servers_and_proves_the_others_dead() {
    let fixture = Fixture::new(None);
    let mut agent =
        fixture.spawn_lab(&["attack", "agent", fixture.path().to_str().unwrap(), "3", "30000", "30000", "full"]);
    agent.wait_until_ready();
    (0..3).for_each(|n| drop(fixture.stamps_of_all(n)));
    let statuses: Vec<_> = (0..3).map(|n| fixture.shim_status(&format!("pay-{n}"))).collect();
    agent.kill();
    // While there is no agent, one shim is killed and one server ends.
    let processes = statuses.iter().map(|status| open(status.init)).collect::<Vec<_>>();
    signal(statuses[1].shim, Signal::KILL);
    signal(statuses[2].init, Signal::KILL);
    assert!(processes[1..].iter().all(|process| wait_for_exit(process, WAIT_MAX).is_some()));

    let (supervisor, adopted, mut events) = supervise(&fixture).await;
    let [adopted] = adopted.as_slice() else { panic!("{adopted:?}") };
    assert_eq!((&adopted.server, adopted.token, adopted.pid), (&server_name(), TOKEN, statuses[0].server));
    let mut exits = Vec::new();
    while exits.len() < 2 {
        let event = timeout(WAIT_MAX, events.recv()).await.unwrap().unwrap();
        if let SupervisorEventKind::Exited { exit, restarts_in: None, .. } = event.what {
            exits.push((event.server.to_string(), exit));
        }
    }
    exits.sort_by(|(a, _), (b, _)| a.cmp(b));
    let [(first, Exit::Unseen), (second, Exit::Signal(9))] = exits.as_slice() else { panic!("{exits:?}") };
    assert_eq!((first.as_str(), second.as_str()), ("pay-1", "pay-2"));
    // The adopted one is extended beyond what its old agent gave it, and stopped like any other.
    supervisor.extend(&server_name(), TOKEN, later()).await.unwrap();
    assert!(fixture.shim_status("pay-0").deadline > adopted.deadline);
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
    assert_eq!(fixture.survivors(0), 0);
    assert!(!Path::new(&fixture.path().join("run/pay-0.live")).exists());
}

#[tokio::test]
async fn server_runs_as_its_configured_user() {
    if !is_root() {
        left_out!("running a server as another user needs root");
        return;
    }
    let fixture = Fixture::new(None);
    let (supervisor, _, _events) = supervise(&fixture).await;
    let mut spec = shell("echo ids $(id -u) $(id -g) $(id -G); echo done; exec sleep 60");
    spec.user = Some("nobody".to_owned());
    supervisor.start(order(spec)).await.unwrap();
    log_line(&supervisor, "done").await;
    assert!(log_line(&supervisor, "ids").await.starts_with(&format!("ids {NOBODY} ")));
    // Running as another user does not protect the server, because init keeps the shim's credentials.
    let status = fixture.shim_status("pay-0");
    let process = open(status.init);
    signal(status.shim, Signal::KILL);
    wait_for_exit(&process, WAIT_MAX).expect("the process exits");
    assert!(!is_alive(status.server));
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
}

#[test]
fn unprivileged_user_is_fenced_by_a_user_namespace() {
    let fixture = Fixture::new(is_root().then_some(NOBODY));
    let level = fixture.spawn_lab(&["level"]).line();
    if level == "F0" {
        left_out!("this machine grants ordinary users no user namespaces");
        return;
    }
    let mut scenario = fixture.spawn_lab(&["lifecycle", fixture.path().to_str().unwrap()]);
    assert_eq!(scenario.line(), "level F1");
    assert_eq!(scenario.line(), "certificate 7 signal 9");
    assert_eq!(fixture.survivors(0), 0);
    if is_root() {
        assert_eq!(Fixture::new(None).spawn_lab(&["level"]).line(), "F2");
    } else {
        left_out!("level F2 needs root");
    }
}

/// Shims of this fixture that have no order yet, by their command lines.
fn waiting_shims(fixture: &Fixture) -> Vec<u32> {
    let is_ours = |pid: &u32| {
        let exe = std::fs::read_link(format!("/proc/{pid}/exe"));
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        exe.is_ok_and(|exe| exe == fixture.lab()) && String::from_utf8_lossy(&line).contains("(waits for an order)")
    };
    let pids = std::fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.filter(is_ours).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spare_shims_are_used_but_not_required() {
    let fixture = Fixture::new(None);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let spare = || waiting_shims(&fixture);
    wait_for("shims that wait", WAIT_MAX, || (spare().len() == SPARE_SHIMS).then_some(()));

    // One spare is taken, and then shows its server's name.
    let before = spare();
    let server = shell("echo path $PATH; exec sleep 1000");
    let _started = supervisor.start(order(server.clone())).await.unwrap();
    let shim = fixture.shim_status("pay-0").shim;
    assert!(before.contains(&shim), "{shim} is none of {before:?}");
    let line = std::fs::read_to_string(format!("/proc/{shim}/cmdline")).unwrap();
    assert_eq!(line.trim_end_matches('\0').rsplit('\0').next().map(str::trim), Some("pay-0"), "{line:?}");
    wait_for("another one", WAIT_MAX, || (spare().len() == SPARE_SHIMS).then_some(()));
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
    assert_eq!(event_summaries(&mut events, "signal 9").await.last().map(String::as_str), Some("0: signal 9"));

    // All of them are killed: a start needs none of them.
    for pid in spare() {
        signal(pid, Signal::KILL);
    }
    let _started = supervisor.start(order(server)).await.unwrap();
    wait_for("others", WAIT_MAX, || (spare().len() == SPARE_SHIMS).then_some(()));

    // The spares exit with the supervisor, but the server does not.
    let shim = fixture.shim_status("pay-0").shim;
    drop((supervisor, events));
    wait_for("their end", WAIT_MAX, || spare().is_empty().then_some(()));
    assert!(is_alive(shim));
    signal(shim, Signal::KILL);
}
