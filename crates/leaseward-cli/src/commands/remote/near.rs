//! `leaseward remote run`: keeps remote machines connected to the cluster until interrupted.

use std::time::Duration;

use leaseward::client::Client;
use leaseward::remote::control::{self, ControlConfig};
use leaseward_raft::net::transport::Transport;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info};

use crate::args::RemoteRun;
use crate::commands::agent::stopped;
use crate::commands::remote::settings::{ManagedMachine, RemoteSettings};
use crate::output::diagnostic::Diagnostic;
use crate::telemetry;

/// A machine whose memory another process has is tried again after this.
const AGAIN: Duration = Duration::from_secs(1);

/// The nodes of the cluster are asked for so often.
const LEARN_EACH: Duration = Duration::from_secs(5);

/// How long an orderly end may take.
const END_WITHIN: Duration = Duration::from_secs(2);

pub(super) async fn run(arguments: RemoteRun) -> Result<(), Diagnostic> {
    let settings = RemoteSettings::of(&arguments)?;
    let machines = settings.machines()?;
    if arguments.check {
        crate::output::printer::line(&format!("settings are valid: {} machines", machines.len()));
        return Ok(());
    }
    telemetry::init(&settings.log);
    let transport = if settings.tls.plain { Transport::PlainAnywhere } else { Transport::PlainLoopback };
    let client = Client::new(settings.join.clone(), transport);
    let stop = CancellationToken::new();
    let mut tasks = JoinSet::new();
    let learning = tokio::spawn(learn_addresses(client.clone()));
    for machine in machines {
        let stop = stop.clone();
        match machine {
            ManagedMachine::SshTunnel(carried) => {
                info!(machine = %carried.machine, destination = carried.ssh.destination, "managing over SSH");
                // The same client, so that voters that are learned are used; nothing else is asked through it.
                tasks.spawn(carried.run(client.clone(), transport, stop));
            }
            ManagedMachine::Control(config) => {
                info!(machine = %config.machine, destination = config.ssh.destination, "managing by control script");
                tasks.spawn(manage(*config, client.clone(), stop));
            }
        }
    }
    stopped().await;
    info!("shutting down without stopping servers");
    stop.cancel();
    learning.abort();
    tokio::time::timeout(END_WITHIN, async { while tasks.join_next().await.is_some() {} }).await.ok();
    Ok(())
}

/// Manages a machine by its control script, as soon as nobody else here does.
async fn manage(config: ControlConfig, client: Client, stop: CancellationToken) {
    let mut told = false;
    loop {
        match control::run(config.clone(), client.another(), stop.clone()).await {
            Ok(()) => return,
            Err(why) if told => debug!(%why, "still cannot manage the machine"),
            Err(why) => {
                told = true;
                error!(machine = %config.machine, %why, "cannot manage the machine; retrying");
            }
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(AGAIN) => {}
        }
    }
}

/// Keeps the client's addresses up to date, so that it finds voters that joined later.
async fn learn_addresses(client: Client) {
    loop {
        client.learn().await.ok();
        tokio::time::sleep(LEARN_EACH).await;
    }
}
