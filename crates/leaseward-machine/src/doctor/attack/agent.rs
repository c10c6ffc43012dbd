//! A minimal agent for attacks: starts victims and extends their deadlines until it is stopped or killed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use leaseward_os::spawn;
use leaseward_state::name::{MachineName, ServerName};
use leaseward_state::server::{Announce, FenceLevel, FloatingAddress, RestartPolicy, ServerSpec};
use leaseward_state::token::FencingToken;
use nix::sys::prctl;
use nix::sys::signal::Signal;
use tokio::time::{MissedTickBehavior, interval};

use super::victim::{FENCED, FLOATING};
use super::{WORD, test_network};
use crate::os::clock::BootInstant;
use crate::supervisor::{StartOrder, Supervisor, SupervisorConfig};

/// One token suffices, because every round has its own directory.
const TOKEN: FencingToken = FencingToken(7);

/// The name of a round's n-th server.
pub(super) fn server(n: usize) -> Result<ServerName, String> {
    ServerName::new(format!("pay-{n}")).map_err(|e| e.to_string())
}

/// Starts `count` victims, and extends their deadlines until it is killed. Prints `ready` once all of them run.
pub(super) fn main(
    dir: &str,
    count: &str,
    (ttl_ms, first_ms): (&str, &str),
    kind: &str,
    shim_arguments: &[&str],
) -> Result<(), String> {
    // Die with the parent process. The deadlines then end the servers.
    prctl::set_pdeathsig(Some(Signal::SIGKILL)).map_err(|e| format!("set the parent-death signal: {e}"))?;
    let number = |text: &str| text.parse::<u32>().map_err(|e| format!("{text}: {e}"));
    let time = |text: &str| number(text).map(|ms| Duration::from_millis(ms.max(5).into()));
    let (count, ttl) = (number(count)?, time(ttl_ms)?);
    let first_ttl = ttl.max(time(first_ms)?);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.map_err(|e| format!("start the runtime: {e}"))?.block_on(host(
        Path::new(dir),
        count,
        (ttl, first_ttl),
        kind,
        shim_arguments,
    ))
}

async fn host(
    dir: &Path,
    count: u32,
    (ttl, first_ttl): (Duration, Duration),
    kind: &str,
    shim_arguments: &[&str],
) -> Result<(), String> {
    let exe = std::env::current_exe().map_err(|e| format!("locate the current executable: {e}"))?;
    let program = exe.to_str().ok_or("the path of this program is not UTF-8")?;
    let config = SupervisorConfig {
        run_dir: dir.join("run"),
        log_dir: dir.join("log"),
        shim_exe: exe.clone(),
        shim_arguments: ["shim"].iter().chain(shim_arguments).map(Into::into).collect(),
        machine: MachineName::new("m1").map_err(|e| e.to_string())?,
        real_time: true,
        interfaces: BTreeMap::new(),
    };
    let (supervisor, adopted, _events) = Supervisor::open(config).await.map_err(|e| e.to_string())?;
    for server in adopted {
        println!("adopted {} {}", server.server, server.token);
    }

    // Extend from the beginning, so that the first servers stay alive while the others start.
    let extender = supervisor.clone();
    let held: BTreeMap<_, _> = (0..count as usize).map(|n| Ok((server(n)?, TOKEN))).collect::<Result<_, String>>()?;
    let extend = spawn(async move {
        let mut ticks = interval(ttl / 5);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            ticks.tick().await;
            let _ = extender.extend_all(held.clone(), BootInstant::now() + ttl).await;
        }
    });

    for n in 0..count as usize {
        let stamps = dir.join(format!("stamps-{n}")).display().to_string();
        let command = [program, WORD, "victim", &stamps, kind].map(str::to_owned);
        let order = StartOrder {
            server: server(n)?,
            spec: ServerSpec { addresses: addresses(n, kind), ..spec(command.into()) },
            token: TOKEN,
            deadline: BootInstant::now() + first_ttl,
            clients: Vec::new(),
            is_rolled_back: false,
        };
        supervisor.start(order).await.map_err(|e| e.to_string())?;
    }

    println!("ready");
    extend.await.map_err(|e| e.to_string())
}

/// Returns the addresses of the n-th server, behind the network fence or not; most kinds have none.
fn addresses(n: usize, kind: &str) -> Vec<FloatingAddress> {
    if ![FENCED, FLOATING].contains(&kind) {
        return Vec::new();
    }
    let floating = |ip: IpAddr| FloatingAddress {
        ip: ip.to_string(),
        interface: None,
        announce: Announce::BeforeStart,
        tickle: false,
        network_fence: kind == FENCED,
    };
    test_network::floating(n).map(floating).into()
}

fn spec(command: Vec<String>) -> ServerSpec {
    ServerSpec {
        start_timeout_ms: 5_000,
        stop_grace_ms: 100,
        restart: RestartPolicy { in_place: 0, ..RestartPolicy::default() },
        // So that it also starts where namespaces are forbidden.
        requires_fence: FenceLevel::F0,
        ..ServerSpec::new(command)
    }
}
