//! Processes that host this crate's API, for tests to stop and kill.

use std::assert_matches;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use leaseward_machine::supervisor::SupervisorEventKind;
use leaseward_machine::{BootInstant, Error, GuardOrder, Guarded, StartOrder, StopMode, Supervisor, SupervisorConfig};
use leaseward_state::name::{LeaseName, MachineName, ServerName};
use leaseward_state::server::{Exit, FenceLevel, RestartPolicy, ServerSpec};
use leaseward_state::token::FencingToken;
use tokio::time::{interval, timeout};

/// The timeout of one test step, on a slow machine.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// Starts a victim, extends it, stops it, and shows the certificate.
pub(crate) fn lifecycle(dir: &str) {
    run(async {
        let (supervisor, _, mut events) = Supervisor::open(config(Path::new(dir))).await.expect("open");
        let stamps = format!("{dir}/stamps-0");
        let deadline = BootInstant::now() + WAIT_MAX;
        let spec = spec([lab_exe().to_str().expect("UTF-8"), "attack", "victim", &stamps]);
        let order = StartOrder {
            server: server(0),
            spec,
            token: FencingToken(7),
            deadline,
            clients: Vec::new(),
            is_rolled_back: false,
        };
        supervisor.start(order).await.expect("start");
        let event = timeout(WAIT_MAX, events.recv()).await.expect("in time").expect("an event");
        assert_matches!(event.what, SupervisorEventKind::Started { .. }, "{event:?}");
        supervisor.extend(&server(0), FencingToken(7), deadline + WAIT_MAX).await.expect("extend");
        // Once the victim writes timestamps, it ignores SIGTERM.
        while std::fs::read(&stamps).unwrap_or_default().len() < 40 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let grace = Duration::from_millis(100);
        let name = server(0);
        let stop = supervisor.stop(&name, FencingToken(7), StopMode::Graceful { grace });
        let certificate = timeout(WAIT_MAX, stop).await.expect("in time").expect("stop");
        println!("level {}", leaseward_machine::fence::level(true));
        println!("certificate {} {}", certificate.token, certificate.exit);
    });
}

/// Starts the server in `spec.json` for one TTL, and waits to be killed. Prints `ready` once the server runs.
pub(crate) fn serve(dir: &str, ttl_ms: &str) {
    let ttl = Duration::from_millis(ttl_ms.parse().expect("a number"));
    run(async {
        let (supervisor, _, _events) = loop {
            // The previous agent may still hold the directory's lock.
            match Supervisor::open(config(Path::new(dir))).await {
                Err(Error::Busy { .. }) => tokio::time::sleep(Duration::from_millis(1)).await,
                opened => break opened.expect("open"),
            }
        };
        let spec = std::fs::read(format!("{dir}/spec.json")).expect("a specification");
        let spec = serde_json::from_slice(&spec).expect("a specification");
        let deadline = BootInstant::now() + ttl;
        let order = StartOrder {
            server: server(0),
            spec,
            token: FencingToken(7),
            deadline,
            clients: Vec::new(),
            is_rolled_back: false,
        };
        supervisor.start(order).await.expect("start");
        println!("ready");
        std::future::pending::<()>().await;
    });
}

/// Runs a command under a lease as `leaseward run` does, and ends with its code.
pub(crate) fn run_guarded(command: &[&str]) -> ExitCode {
    let mut code = 0;
    run(async {
        let mut order = guard_order(command, BootInstant::now() + WAIT_MAX);
        order.environment.push(("GREETING".into(), "hello".into()));
        let guarded = Guarded::spawn(order, false, 0).await.expect("spawn");
        code = match guarded.wait().await.expect("wait").exit {
            Exit::Code(code) => u8::try_from(code).unwrap_or(u8::MAX),
            other => panic!("{other}"),
        };
    });
    ExitCode::from(code)
}

/// Runs a victim under a lease, and extends it until this process is killed. Prints `ready` once the victim runs.
pub(crate) fn guard(dir: &str, ttl_ms: &str) {
    let ttl = Duration::from_millis(ttl_ms.parse().expect("a number"));
    run(async {
        let stamps = format!("{dir}/stamps-0");
        let command = [lab_exe().to_str().expect("UTF-8"), "attack", "victim", &stamps].map(str::to_owned);
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        let record_deadline = |deadline: BootInstant| {
            std::fs::write(format!("{dir}/deadline.new"), deadline.0.to_string()).expect("write");
            std::fs::rename(format!("{dir}/deadline.new"), format!("{dir}/deadline")).expect("rename");
        };
        let deadline = BootInstant::now() + ttl;
        // The test may kill this process after `ready`, before the first extension.
        record_deadline(deadline);
        let guarded = Guarded::spawn(guard_order(&command, deadline), false, 0).await.expect("spawn");
        println!("ready");
        let mut ticks = interval(ttl / 5);
        loop {
            ticks.tick().await;
            let deadline = BootInstant::now() + ttl;
            // Record the deadline before sending it, because it may be in force from then on.
            record_deadline(deadline);
            let _ = guarded.extend(deadline).await;
        }
    });
}

fn guard_order(command: &[&str], deadline: BootInstant) -> GuardOrder {
    GuardOrder {
        shim_exe: lab_exe(),
        shim_arguments: vec!["shim".into()],
        command: command.iter().map(Into::into).collect(),
        environment: Vec::new(),
        machine: None,
        lease: LeaseName::new("batch/nightly").expect("a name"),
        token: FencingToken(7),
        deadline,
        real_time: true,
    }
}

fn run(scenario: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("a runtime").block_on(scenario);
}

fn lab_exe() -> PathBuf {
    std::env::current_exe().expect("the lab has a path")
}

fn server(n: usize) -> ServerName {
    ServerName::new(format!("pay-{n}")).expect("a name")
}

fn config(dir: &Path) -> SupervisorConfig {
    SupervisorConfig {
        run_dir: dir.join("run"),
        log_dir: dir.join("log"),
        shim_exe: lab_exe(),
        shim_arguments: vec!["shim".into()],
        machine: MachineName::new("m1").expect("a name"),
        real_time: true,
        interfaces: std::collections::BTreeMap::new(),
    }
}

fn spec<'a>(command: impl IntoIterator<Item = &'a str>) -> ServerSpec {
    ServerSpec {
        start_timeout_ms: 5_000,
        stop_grace_ms: 100,
        restart: RestartPolicy { in_place: 0, ..RestartPolicy::default() },
        // So that it also starts where namespaces are forbidden.
        requires_fence: FenceLevel::F0,
        ..ServerSpec::new(command)
    }
}
