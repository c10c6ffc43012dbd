//! `leaseward remote run`: keeps remote machines connected to the cluster until interrupted.

use std::time::Duration;

use leaseward::MachineName;
use leaseward::client::Client;
use leaseward_core::internal::enrolment::{self, Applicant};
use leaseward_core::internal::remote::control::{self, ControlConfig};
use leaseward_os::TaskSet;
use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::tls::Tls;
use leaseward_state::Code;
use leaseward_state::text::counted;
use leaseward_state::tls::MachineRole;
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info};

use crate::args::RemoteRun;
use crate::commands::agent::stopped;
use crate::commands::remote::settings::{ManagedMachine, RemoteSettings};
use crate::commands::token::read_invitation;
use crate::output::diagnostic::Diagnostic;
use crate::telemetry;

/// The retry interval for a machine whose state another process has locked.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How often the list of the cluster's nodes is refreshed.
const ADDRESS_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// How long a clean shutdown may take.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run(arguments: RemoteRun) -> Result<(), Diagnostic> {
    let settings = RemoteSettings::from_arguments(&arguments)?;
    let machines = settings.machines()?;
    if arguments.check {
        crate::output::printer::line(&format!("settings are valid: {}", counted(machines.len(), "machine")));
        return Ok(());
    }
    telemetry::init(&settings.log);
    let transport = if settings.tls.plain { Transport::PlainAnywhere } else { Transport::PlainLoopback };

    let stop = CancellationToken::new();
    let mut tasks = TaskSet::new();
    let mut background_tasks = TaskSet::new();
    for machine in machines {
        let stop = stop.clone();
        let name = match &machine {
            ManagedMachine::SshTunnel(tunnel) => &tunnel.machine,
            ManagedMachine::Control(config) => &config.machine,
        };
        let tls = Tls::open(settings.credentials_of(name).0, settings.tls.plain)?;
        let connector = Connector::Migrating(transport, tls.clone());
        let client = Client::with_connector(settings.join.clone(), connector.clone());
        background_tasks.spawn(refresh_addresses(client.clone()));
        background_tasks.spawn(enrolment::keep_current(client.clone(), tls.clone()));
        background_tasks.spawn(enrol_when_needed(settings.clone(), name.clone(), client.clone(), tls));
        match machine {
            ManagedMachine::SshTunnel(ssh_tunnel) => {
                info!(machine = %ssh_tunnel.machine, destination = ssh_tunnel.ssh.destination, "managing over SSH");
                // Share the client, so that newly discovered voters are used. It serves only as an address list here.
                tasks.spawn(ssh_tunnel.run(client, connector, stop));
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
    background_tasks.abort_all();
    let ended = tokio::time::timeout(SHUTDOWN_TIMEOUT, async { while tasks.join_next().await.is_some() {} }).await;
    ended.map_err(|_| crate::commands::agent::stop_timeout_error())
}

/// Uses the machine's join token whenever it has no valid certificate. One machine's failure does not stop the others.
async fn enrol_when_needed(settings: RemoteSettings, name: MachineName, client: Client, tls: Tls) {
    let (files, Some(token_file)) = settings.credentials_of(&name) else { return };
    let mut last = None;
    loop {
        let is_refused = |error: leaseward::Error| {
            matches!(
                Code::parse(error.code()),
                Some(Code::CertificateExpired | Code::CertificateRevoked | Code::WrongCa)
            )
        };
        if tls.credentials().is_none() || client.status().await.is_err_and(is_refused) {
            let enrolled = async {
                let token = read_invitation(&token_file)?;
                let role = Some(MachineRole::Member);
                Applicant { addresses: client.addresses(), token, name: name.clone(), role }.enrol(&files).await?;
                Ok::<_, Diagnostic>(tls.reload().await?)
            };
            let failure = enrolled.await.err();
            match &failure {
                None => info!(machine = %name, "enrolled"),
                Some(reason) if failure != last => {
                    error!(machine = %name, why = %reason, "cannot enrol the machine; retrying");
                }
                Some(_) => {}
            }
            last = failure;
        }
        tokio::time::sleep(ADDRESS_REFRESH_INTERVAL).await;
    }
}

/// Manages a machine by its control script. Retries while that fails, such as while another process manages it.
async fn manage(config: ControlConfig, client: Client, stop: CancellationToken) {
    let mut is_reported = false;
    loop {
        match control::run(config.clone(), client.another(), stop.clone()).await {
            Ok(()) => return,
            Err(reason) if is_reported => debug!(why = %reason, "still cannot manage the machine"),
            Err(reason) => {
                is_reported = true;
                error!(machine = %config.machine, why = %reason, "cannot manage the machine; retrying");
            }
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(LOCK_RETRY_INTERVAL) => {}
        }
    }
}

/// Keeps the client's addresses up to date, so that it finds voters that joined later.
async fn refresh_addresses(client: Client) {
    loop {
        client.learn().await.ok();
        tokio::time::sleep(ADDRESS_REFRESH_INTERVAL).await;
    }
}
