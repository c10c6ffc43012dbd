//! Tests resource setup and teardown: step order, failure handling, and killing a hook's process tree.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::assert_matches;
use std::time::Duration;

use leaseward_machine::hook::fence::{FenceTarget, run_fence_until};
use leaseward_machine::{BootInstant, Error, HookOutcome, StartOrder, StopMode, SupervisorEventKind};
use leaseward_state::server::{Announce, Exit, FloatingAddress, Hook, HookStep, RestartPolicy};
use leaseward_test_support::left_out;
use leaseward_test_support::wait::until;
use tokio::time::timeout;

use crate::support::node::{TOKEN, event_summaries, log_line, next, order, server_name, shell, supervise};
use crate::support::resources::{ScratchFs, add_hooks, hook, lines, mounted, tmpfs};
use crate::support::{Fixture, WAIT_MAX, WAIT_MAX_MS, is_alive, is_root, wait_for};

const GRACEFUL: StopMode = StopMode::Graceful { grace: WAIT_MAX };

#[tokio::test]
async fn steps_run_in_order_and_a_restart_keeps_the_resources() {
    if !is_root() {
        left_out!("mounts need root");
        return;
    }
    let fixture = Fixture::new(None);
    let scratch = ScratchFs::new(fixture.path());
    let (outer, inner) = (scratch.at("outer"), scratch.at("outer/inner"));
    let steps = fixture.path().join("steps");
    let state = fixture.path().join("pay-0.state");
    // Each hook records its step, the mounts, and whether the server is alive.
    let record_step = format!(
        "note() {{ echo $1 $(grep -c ' {outer}' /proc/self/mountinfo) \
         $(grep -qs . /proc/$(cat {dir}/pid || echo 0)/cmdline && echo alive || echo none) >> {steps}; }};",
        dir = fixture.path().display(),
        steps = steps.display(),
    );
    let mut spec = shell(&format!(
        "{record_step} echo run $(grep -c ' {outer}' /proc/self/mountinfo) >> {steps}
         until [ -e {inner}/crash ]; do sleep 0.01; done
         rm {inner}/crash; exit 3",
        steps = steps.display(),
    ));
    spec.mounts = vec![tmpfs("first", &outer), tmpfs("second", &inner)];
    spec.state_file = state.to_str().map(str::to_owned);
    let all_steps = [
        HookStep::AddressAdd,
        HookStep::PreStart,
        HookStep::PostStart,
        HookStep::PreStop,
        HookStep::PostStop,
        HookStep::AddressDel,
    ];
    add_hooks(&mut spec, &all_steps, &format!("{record_step} note $1"));
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let started = supervisor.start(order(spec)).await.unwrap();
    std::fs::write(fixture.path().join("pid"), started.pid.to_string()).unwrap();
    assert_eq!(event_summaries(&mut events, "ready").await, ["0: started", "0: ready"]);
    let wait_for_state = |line: &str| wait_for(line, WAIT_MAX, || (lines(&state) == [line]).then_some(()));
    wait_for_state("RUNNING:Y:N");
    wait_for("the server", WAIT_MAX, || lines(&steps).iter().any(|line| line == "run 2").then_some(()));
    // The mounts survive the restart: nothing is mounted again.
    std::fs::write(format!("{inner}/kept"), "").unwrap();
    std::fs::write(format!("{inner}/crash"), "").unwrap();
    assert_eq!(event_summaries(&mut events, "ready").await, ["0: exit 3, again in 0", "1: started", "1: ready"]);
    assert!(std::fs::exists(format!("{inner}/kept")).unwrap());
    let pid = supervisor.status().await.unwrap()[0].pid.unwrap();
    std::fs::write(fixture.path().join("pid"), pid.to_string()).unwrap();
    wait_for("the server", WAIT_MAX, || {
        (lines(&steps).iter().filter(|line| *line == "run 2").count() == 2).then_some(())
    });
    supervisor.stop(&server_name(), TOKEN, GRACEFUL).await.unwrap();
    assert_eq!((mounted(&outer), mounted(&inner)), (vec![], vec![]));
    let mut actual = lines(&steps);
    // The server and `post_start` begin at the same time.
    for pair in [2, 5] {
        actual[pair..pair + 2].sort();
    }
    let expected = [
        "address_add 2 none",
        "pre_start 2 none",
        "post_start 2 alive",
        "run 2",
        "pre_start 2 none",
        "post_start 2 alive",
        "run 2",
        "pre_stop 2 alive",
        "post_stop 2 none",
        "address_del 2 none",
    ];
    let actual: Vec<_> = actual.iter().map(String::as_str).collect();
    let is_racy = |line: &str| line.starts_with("post_start");
    for (actual, expected) in actual.iter().zip(expected) {
        assert!(
            *actual == expected || is_racy(actual) && is_racy(expected),
            "{actual:?} is not {expected:?}: {actual:?}"
        );
    }
    assert_eq!(actual.len(), expected.len(), "{actual:?}");
    wait_for_state("SHUTDOWN:Y:N");
}

#[tokio::test]
async fn hook_gets_its_documented_environment() {
    let fixture = Fixture::new(None);
    let env_dump = fixture.path().join("hook-output");
    let mut spec = shell("exec sleep 60");
    spec.directory = Some("/tmp".to_owned());
    spec.addresses = ["192.0.2.7", "2001:db8::7"]
        .map(|ip| FloatingAddress {
            ip: ip.to_owned(),
            interface: Some("eth7".to_owned()),
            announce: Announce::BeforeStart,
            tickle: false,
            network_fence: false,
        })
        .to_vec();
    let script = format!(
        "{{ env | grep -e COLOUR -e LEASEWARD -e SERVER -e INTERFACE -e DOMAIN | grep -v HOOK_RUN | sort -u
            pwd; wc -c; cut -d ' ' -f 6 /proc/$$/stat | sed s/^$$'$'/leader/; }} > {}; echo heard",
        env_dump.display()
    );
    add_hooks(&mut spec, &[HookStep::AddressAdd, HookStep::AddressDel], "true");
    add_hooks(&mut spec, &[HookStep::PreStart], &script);
    let (supervisor, _, _events) = supervise(&fixture).await;
    supervisor.start(order(spec)).await.unwrap();
    let mut actual = lines(&env_dump);
    let index = actual.iter().position(|line| line.starts_with("LEASEWARD_DEADLINE_MS=")).unwrap();
    let remaining: u64 = actual.remove(index).split_once('=').unwrap().1.parse().unwrap();
    assert!((1..=60_000).contains(&remaining), "{remaining}");
    let expected = [
        "COLOUR=blue",
        "DOMAIN_DIR=/tmp",
        "INTERFACE=eth7",
        "LEASEWARD_ADDRESSES=192.0.2.7 2001:db8::7",
        "LEASEWARD_ATTEMPT=0",
        "LEASEWARD_LEASE=server/pay-0",
        "LEASEWARD_MACHINE=m1",
        "LEASEWARD_MOUNTS=",
        "LEASEWARD_OPERATION_ID=pay-0:7:0:pre_start",
        "LEASEWARD_SERVER=pay-0",
        "LEASEWARD_STEP=pre_start",
        "LEASEWARD_TOKEN=7",
        "SERVER_IP=192.0.2.7",
        "SERVER_NAME=pay-0",
        "/tmp",
        "0",
        "leader",
    ];
    assert_eq!(actual, expected);
    log_line(&supervisor, "heard").await;
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
}

#[tokio::test]
async fn address_hook_is_repeated_by_an_adopting_agent_until_the_stop_begins() {
    let fixture = Fixture::new(None);
    let (steps, dir) = (fixture.path().join("steps"), fixture.path().display());
    let mut spec = shell(&format!("trap '' TERM; until [ -e {dir}/exit ]; do sleep 0.05; done"));
    let script = format!(
        "cd {dir}; echo $LEASEWARD_OPERATION_ID >>steps
         [ ! -e hang ] || {{ rm hang; echo $$ >pid; exec sleep 600; }}; [ ! -e down ] || {{ echo secret; exit 1; }}"
    );
    add_hooks(&mut spec, &[HookStep::AddressAdd], &script);
    add_hooks(&mut spec, &[HookStep::AddressDel], &format!("echo $1 >>{dir}/steps"));
    spec.hooks.values_mut().for_each(|hook| hook.timeout_ms = 10 * WAIT_MAX_MS);

    // Only a rollback starts although the hook fails.
    std::fs::write(fixture.path().join("down"), "").unwrap();
    let (supervisor, _, _events) = supervise(&fixture).await;
    assert_matches!(supervisor.start(order(spec.clone())).await, Err(Error::Hook { step: HookStep::AddressAdd, .. }));
    let pid = supervisor.start(StartOrder { is_rolled_back: true, ..order(spec) }).await.unwrap().pid;
    drop(supervisor);

    let (supervisor, _, _events) = supervise(&fixture).await;
    let warning = || supervisor.leftovers().borrow().values().next().cloned();
    until("a repeat fails", || warning().is_some()).await;
    assert!(warning().is_some_and(|text| text.contains("address_add fails") && !text.contains("secret")));
    assert!(is_alive(pid));

    std::fs::write(fixture.path().join("hang"), "").unwrap();
    let hook_pid = || lines(&fixture.path().join("pid")).pop()?.parse().ok();
    until("a repeat hangs", || hook_pid().is_some()).await;
    let name = server_name();
    let (stopped, ()) = tokio::join!(supervisor.stop(&name, TOKEN, StopMode::InTime { grace: 10 * WAIT_MAX }), async {
        until("the stop kills the hook", || !is_alive(hook_pid().unwrap())).await;
        assert!(is_alive(pid));
        std::fs::write(fixture.path().join("exit"), "").unwrap();
    });
    stopped.unwrap();
    let steps = lines(&steps);
    let [.., failed, hung, last] = &steps[..] else { panic!("{steps:?}") };
    assert!(failed != hung && last == "address_del", "{steps:?}");
    assert_eq!(warning(), None);
}

#[tokio::test]
async fn failed_start_is_rolled_back_and_reports_the_cause() {
    if !is_root() {
        left_out!("mounts need root");
        return;
    }
    let fixture = Fixture::new(None);
    let scratch = ScratchFs::new(fixture.path());
    let at = scratch.at("data");
    let steps = fixture.path().join("steps");
    let state = fixture.path().join("pay-0.state");
    let mut spec = shell(&format!("echo run >> {}; exec sleep 60", steps.display()));
    spec.mounts = vec![tmpfs("data", &at)];
    spec.state_file = state.to_str().map(str::to_owned);
    let fails = format!("echo $1 >> {}; echo this disk is not mine; exit 2", steps.display());
    add_hooks(&mut spec, &[HookStep::PreStart], &fails);
    add_hooks(&mut spec, &[HookStep::PostStop], &format!("echo $1 >> {}", steps.display()));
    let (supervisor, _, _events) = supervise(&fixture).await;
    let error = supervisor.start(order(spec.clone())).await.unwrap_err();
    let Error::Hook { step: HookStep::PreStart, outcome: HookOutcome::WrongHere, why, .. } = &error else {
        panic!("{error:?}")
    };
    assert!(why.to_string().contains("exit 2") && why.to_string().contains("this disk is not mine"), "{why}");
    assert_eq!(error.code(), "LW0360");
    assert_eq!((mounted(&at), lines(&steps)), (vec![], vec!["pre_start".to_owned(), "post_stop".to_owned()]));
    let failed = || (lines(&state) == ["FAILED_NOT_RESTARTABLE:N:Y"]).then_some(());
    wait_for("the state file", WAIT_MAX, failed);

    // A failed mount also rolls back the earlier ones.
    spec.hooks.clear();
    spec.mounts.push(tmpfs("no", &scratch.at("no")));
    spec.mounts[1].fs_type = "nosuchfs".to_owned();
    let error = supervisor.start(order(spec.clone())).await.unwrap_err();
    assert_matches!(error, Error::Hook { step: HookStep::Mount, .. });
    assert_eq!(mounted(&at), Vec::<String>::new());

    // A missing program is detected last, and rolls back everything too.
    spec.mounts.pop();
    spec.command = vec!["/nonexistent".to_owned()];
    let error = supervisor.start(order(spec)).await.unwrap_err();
    assert_matches!(error, Error::Launch { .. });
    assert_eq!(mounted(&at), Vec::<String>::new());
}

#[tokio::test]
async fn hung_hook_is_killed_with_its_process_tree() {
    let fixture = Fixture::new(None);
    let pids = fixture.path().join("pids");
    // A stubborn leader, a stubborn child, and a daemon that shed session, parent and environment.
    if !is_root() {
        left_out!("a daemon that sheds everything is held by a cgroup only, which needs root");
    }
    let script = format!(
        "trap '' TERM; echo $$ >> {pids}
         sh -c 'trap \"\" TERM; echo $$ >> {pids}; while :; do sleep 0.1; done' &
         ({bare} setsid sh -c 'trap \"\" TERM; echo $$ >> {pids}; while :; do sleep 0.1; done' &)
         while :; do sleep 0.1; done",
        pids = pids.display(),
        bare = if is_root() { "env -i" } else { "" },
    );
    let mut spec = shell("exec sleep 60");
    spec.hooks.insert(HookStep::PreStart, hook(&script, 5_000));
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let error = supervisor.start(order(spec.clone())).await.unwrap_err();
    let Error::Hook { outcome: HookOutcome::Transient, why, .. } = &error else { panic!("{error:?}") };
    assert!(why.to_string().contains("timed out"), "{why}");
    let hook_pids: Vec<u32> = lines(&pids).iter().map(|pid| pid.parse().unwrap()).collect();
    assert_eq!(hook_pids.len(), 3, "{hook_pids:?}");
    assert!(hook_pids.iter().all(|pid| !is_alive(*pid)), "{hook_pids:?}");

    // The lease's deadline also kills the hook, and an extension gives it more time.
    let (started_marker, go) = (fixture.path().join("started"), fixture.path().join("go"));
    let gated = format!("touch {}; until [ -e {} ]; do sleep 0.05; done", started_marker.display(), go.display());
    spec.hooks.insert(HookStep::PreStart, hook(&gated, 600_000));
    let soon = || BootInstant::now() + Duration::from_secs(5);
    let starting = supervisor.start(StartOrder { deadline: soon(), ..order(spec.clone()) });
    let error = timeout(WAIT_MAX, starting).await.unwrap().unwrap_err();
    assert_matches!(error, Error::Hook { .. });
    std::fs::remove_file(&started_marker).unwrap();
    let deadline = soon();
    let starting = supervisor.start(StartOrder { deadline, ..order(spec.clone()) });
    let (extender, name) = (supervisor.clone(), server_name());
    let extend = async {
        until("the hook runs", || started_marker.exists()).await;
        let extended = extender.extend(&name, TOKEN, crate::support::node::later()).await;
        until("the first deadline is long past", || BootInstant::now() > deadline + Duration::from_secs(1)).await;
        std::fs::write(&go, "").unwrap();
        extended
    };
    let (started, extended) = tokio::join!(starting, extend);
    assert!(started.is_ok() && extended.is_ok(), "{started:?} {extended:?}");
    assert!(fixture.shim_status("pay-0").deadline > BootInstant::now() + Duration::from_secs(30));
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
    event_summaries(&mut events, "signal 9").await;

    // A stop does not wait for a start's hook.
    spec.hooks.insert(HookStep::PreStart, hook("exec sleep 60", 60_000));
    let starting = supervisor.start(order(spec));
    let stop = async {
        let launching =
            async || supervisor.status().await.unwrap()[0].phase == leaseward_machine::supervisor::Phase::Launching;
        while !launching().await {
            tokio::task::yield_now().await;
        }
        supervisor.stop(&server_name(), TOKEN, GRACEFUL).await
    };
    let (started, stopped) = timeout(WAIT_MAX, async { tokio::join!(starting, stop) }).await.unwrap();
    assert!(matches!(started, Err(Error::Stopping { .. })) && stopped.is_ok(), "{started:?} {stopped:?}");
}

#[tokio::test]
async fn stop_waits_for_its_hook_to_succeed() {
    let fixture = Fixture::new(None);
    let (fixed_marker, done) = (fixture.path().join("fixed"), fixture.path().join("done"));
    let mut spec = shell("exec sleep 60");
    add_hooks(&mut spec, &[HookStep::PreStop], "echo cannot drain; exit 1");
    let script =
        format!("[ -e {} ] || {{ echo still locked; exit 1; }}; echo x >> {}", fixed_marker.display(), done.display());
    add_hooks(&mut spec, &[HookStep::PostStop], &script);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    supervisor.start(order(spec.clone())).await.unwrap();
    let name = server_name();
    let stop = supervisor.stop(&name, TOKEN, GRACEFUL);
    tokio::pin!(stop);
    assert!(
        timeout(Duration::from_millis(500), &mut stop).await.is_err(),
        "the stop completed before its hook succeeded"
    );
    let expected = ["0: started", "0: ready", "0: stuck at pre_stop", "0: stuck at post_stop"];
    assert_eq!(event_summaries(&mut events, "stuck at post_stop").await, expected);
    let [status] = supervisor.status().await.unwrap().try_into().unwrap();
    assert_eq!((status.certificate, status.pid), (None, None));
    let again = supervisor.start(order(spec)).await;
    assert_matches!(again, Err(Error::Stopping { .. }));
    std::fs::write(&fixed_marker, "").unwrap();
    let certificate = timeout(WAIT_MAX, stop).await.unwrap().unwrap();
    assert_eq!((certificate.exit, lines(&done).len()), (Exit::Signal(15), 1));
    assert_eq!(event_summaries(&mut events, "signal 15").await, ["0: signal 15"]);
}

#[tokio::test]
async fn outcome_of_a_failed_hook_decides_the_retry() {
    let fixture = Fixture::new(None);
    let tries = fixture.path().join("tries");
    let mut spec = shell("sleep 0.1; exit 1");
    spec.restart = RestartPolicy { in_place: 1, backoff_ms: vec![0], ..RestartPolicy::default() };
    // At the restart, the hook first asks for a later retry, and then rules out this machine.
    let script = format!(
        "echo x >> {tries}; case $(wc -l < {tries}) in 1) exit 0 ;; 2) exit 75 ;; *) exit 3 ;; esac",
        tries = tries.display()
    );
    add_hooks(&mut spec, &[HookStep::PreStart], &script);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    supervisor.start(order(spec)).await.unwrap();
    let expected = [
        "0: started",
        "0: ready",
        "0: exit 1, again in 0",
        "1: pre_start retry later",
        "1: exit 127, again in 1000",
        "2: pre_start cannot succeed anywhere",
        "2: exit 127",
        "2: gave up",
    ];
    assert_eq!(event_summaries(&mut events, "gave up").await, expected);

    // A `post_start` that fails ends a server that runs.
    let mut spec = shell("exec sleep 60");
    add_hooks(&mut spec, &[HookStep::PostStart], "echo not registered; exit 2");
    supervisor.start(order(spec)).await.unwrap();
    let expected = ["3: started", "3: post_start cannot succeed on this machine", "3: signal 15"];
    assert_eq!(event_summaries(&mut events, "signal 15").await, expected);
    let (_, SupervisorEventKind::GaveUp { why, .. }) = next(&mut events).await else { panic!("not given up") };
    assert!(why.to_string().contains("post_start") && why.to_string().contains("not registered"), "{why}");
}

#[tokio::test]
async fn limits_are_enforced_or_the_server_is_not_started() {
    let fixture = Fixture::new(None);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let mut spec = shell("for i in $(seq 20); do sleep 60 & done; echo forked all; exec sleep 60");
    spec.limits.processes = Some(5);
    spec.restart.in_place = 0;
    let refused = match supervisor.start(order(spec)).await {
        Ok(_) => None,
        Err(Error::Launch { why, .. }) => Some(why),
        Err(other) => panic!("{other:?}"),
    };
    if let Some(why) = refused {
        assert!(
            why.to_string().contains("cannot enforce resource limits") && why.to_string().contains("Delegate=yes"),
            "{why}"
        );
        left_out!("limits in force: {why}");
        return;
    }
    let fork = || {
        supervisor.logs(&server_name(), 100).unwrap_or_default().iter().any(|line| line.contains("fork")).then_some(())
    };
    wait_for("the fork that is refused", WAIT_MAX, fork);
    assert!(!supervisor.logs(&server_name(), 100).unwrap().contains(&"forked all".to_owned()));
    // A shell that cannot fork ends.
    event_summaries(&mut events, "exit 2").await;
    let mut spec = shell("exec tail /dev/zero");
    spec.limits.memory_bytes = Some(32 << 20);
    spec.restart.in_place = 0;
    supervisor.start(order(spec)).await.unwrap();
    event_summaries(&mut events, "signal 9").await;
}

#[tokio::test]
async fn only_listed_exit_codes_prove_a_fence() {
    let dir = tempfile::tempdir().unwrap();
    let cases: [(_, Option<&[u8]>, _); 5] = [
        (4, None, false),
        (4, Some(&[0]), false),
        (0, Some(&[0]), true),
        (7, Some(&[7]), true),
        (0, Some(&[7]), false),
    ];
    for (exit, codes, proves) in cases {
        let plain = hook(&format!("exit {exit}"), WAIT_MAX_MS);
        let fence = Hook { success_codes: codes.map(<[u8]>::to_vec), ..plain };
        let target = FenceTarget { server: &server_name(), machine: "m1", address: "" };
        let outcome = run_fence_until(target, TOKEN, &fence, dir.path(), std::future::pending()).await;
        assert_eq!(outcome.is_ok(), proves, "exit {exit} with {codes:?}");
    }
}

#[tokio::test]
async fn cancelled_fence_hook_proves_nothing_and_leaves_no_process() {
    let dir = tempfile::tempdir().unwrap();
    let pid_file = dir.path().join("child");
    let fence = hook(&format!("sleep 600 & echo $! > {}; wait", pid_file.display()), 600_000);
    let child = || lines(&pid_file).first()?.parse::<u32>().ok();
    let has_started = until("the hook has a child", || child().is_some());
    let name = server_name();
    let target = FenceTarget { server: &name, machine: "m1", address: "" };
    let run = run_fence_until(target, TOKEN, &fence, dir.path(), has_started);
    assert!(timeout(WAIT_MAX * 2, run).await.unwrap().is_err());
    assert!(!is_alive(child().unwrap()));
}

#[tokio::test]
async fn unlisted_exit_code_of_a_stop_hook_keeps_the_server_stuck() {
    let fixture = Fixture::new(None);
    let mut spec = shell("exec sleep 60");
    spec.hooks.insert(HookStep::PostStop, Hook { success_codes: Some(vec![0]), ..hook("exit 4", WAIT_MAX_MS) });
    let (supervisor, _, mut events) = supervise(&fixture).await;
    supervisor.start(order(spec)).await.unwrap();
    event_summaries(&mut events, "ready").await;
    tokio::spawn(async move { supervisor.stop(&server_name(), TOKEN, StopMode::Force).await });
    let (_, SupervisorEventKind::Stuck { why, .. }) = next(&mut events).await else { panic!("not stuck") };
    assert!(why.to_string().contains("exit 4"), "{why}");
}

#[tokio::test]
async fn unreadable_record_does_not_prove_that_a_server_is_gone() {
    for record in ["db.around", "db.live"] {
        let fixture = Fixture::new(None);
        let config = crate::support::node::config(&fixture);
        std::fs::create_dir_all(&config.run_dir).unwrap();
        std::fs::write(config.run_dir.join("boot"), leaseward_machine::boot_id().unwrap()).unwrap();
        std::fs::write(config.run_dir.join(record), "{").unwrap();
        // Hold the lock, as an unresponsive shim would.
        let lock = std::fs::File::create(config.run_dir.join("db.lock")).unwrap();
        lock.lock().unwrap();
        let Err(error) = leaseward_machine::Supervisor::open(config).await else { panic!("{record} was ignored") };
        assert!(error.to_string().contains(record), "{error}");
    }
}

#[tokio::test]
async fn reopening_standard_output_keeps_the_log() {
    let fixture = Fixture::new(None);
    let print = |source| format!("echo {source} 1; echo {source} 2 >/dev/stderr; echo {source} 3 >/dev/stdout");
    let mut spec = shell(&format!("{}; exec sleep 60", print("server")));
    spec.user = is_root().then(|| "nobody".to_owned());
    let before = hook(&print("hook"), 20_000);
    spec.hooks.insert(HookStep::PreStart, Hook { user: spec.user.clone(), ..before });
    let (supervisor, _, _events) = supervise(&fixture).await;
    supervisor.start(order(spec)).await.unwrap();
    log_line(&supervisor, "server 3").await;
    assert_eq!(
        supervisor.logs(&server_name(), 9).unwrap(),
        ["hook 1", "hook 2", "hook 3", "server 1", "server 2", "server 3"]
    );
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
}

#[tokio::test]
async fn output_needs_no_agent() {
    let fixture = Fixture::new(None);
    let dir = fixture.path().to_str().unwrap();
    let print = |source| format!("while [ -e {dir}/spec.json ]; do sleep 0.05; done; seq 100000 && echo {source} done");
    let mut spec = shell(&print("server"));
    add_hooks(&mut spec, &[HookStep::PreStart], &format!("({}) &", print("daemon")));
    std::fs::write(fixture.path().join("spec.json"), serde_json::to_vec(&spec).unwrap()).unwrap();
    let mut agent = fixture.spawn_lab(&["serve", dir]);
    agent.wait_until_ready();
    agent.kill();
    std::fs::remove_file(fixture.path().join("spec.json")).unwrap();
    wait_for("the output", WAIT_MAX, || {
        let log = std::fs::read_to_string(fixture.path().join("log/pay-0.log")).ok()?;
        (log.contains("server done") && log.contains("daemon done")).then_some(())
    });
}

#[tokio::test]
async fn correction_interrupts_a_hanging_teardown_hook() {
    let fixture = Fixture::new(None);
    let with = |script: &str, directory: &str| {
        let mut spec = shell("exec sleep 60");
        spec.hooks.insert(HookStep::PostStop, hook(script, 600_000));
        spec.directory = Some(directory.into());
        spec
    };
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let hangs = "echo pid $$; exec sleep 60";
    let operator = async {
        event_summaries(&mut events, "stuck at post_stop").await;
        supervisor.correct(server_name(), TOKEN, with(hangs, "/")).await;
        let pid = log_line(&supervisor, "pid ").await[4..].parse().unwrap();
        supervisor.correct(server_name(), TOKEN, with("true", "/")).await;
        pid
    };
    let (started, pid) = tokio::join!(timeout(WAIT_MAX, supervisor.start(order(with(hangs, "/missing")))), operator);
    assert!(started.unwrap().is_err() && !is_alive(pid) && supervisor.stuck().await.is_empty());
}
