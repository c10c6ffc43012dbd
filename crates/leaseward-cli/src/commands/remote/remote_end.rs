//! `leaseward remote agent`: an agent that reaches the voters through standard input and output.
//!
//! Invariants:
//! - Only protocol frames are written to standard output.
//! - When the stream closes, only this process exits. Its shims keep running until their deadlines.

use std::os::fd::AsFd;
use std::time::Duration;

use leaseward::Agent;
use leaseward_core::internal::remote::MANAGER_LABEL;
use leaseward_core::internal::remote::remote_end::RemoteEnd;
use leaseward_os::spawn;
use leaseward_state::Code;
use tokio::fs::File;
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::args::RemoteAgent;
use crate::commands::agent::{join_agent, stopped};
use crate::output::diagnostic::Diagnostic;
use crate::settings::Settings;
use crate::settings::agent::agent_config;
use crate::telemetry;

/// How long a clean shutdown may take.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The near side sends a heartbeat every 300 ms. Even with a short TTL, four may be late.
const SILENCE_MIN: Duration = Duration::from_millis(1_200);

pub(super) async fn run(arguments: RemoteAgent) -> Result<(), Diagnostic> {
    let mut settings = if arguments.config.exists() { Settings::read(&arguments.config)? } else { Settings::default() };
    if arguments.check {
        agent_config(&settings)?;
        crate::output::printer::line(&format!("{} is valid", arguments.config.display()));
        return Ok(());
    }

    telemetry::init(&settings.log);
    let lost =
        |error: std::io::Error| Diagnostic::new(Code::SshStreamClosed, format!("standard input or output: {error}"));
    let input = std::io::stdin().as_fd().try_clone_to_owned().map_err(lost)?;
    let output = std::io::stdout().as_fd().try_clone_to_owned().map_err(lost)?;
    let remote_end = RemoteEnd::greet(File::from_std(input.into()), File::from_std(output.into())).await?;

    settings.node.name = remote_end.machine().to_string();
    let mut config = agent_config(&settings)?;
    // The third field is the address at which the near side has reached this machine.
    if let (None, Ok(connection)) = (&settings.node.advertise, std::env::var("SSH_CONNECTION"))
        && let Some(address) = connection.split(' ').nth(2)
    {
        address.clone_into(&mut config.address);
    }
    config.labels.insert(MANAGER_LABEL.0.into(), MANAGER_LABEL.1.into());
    // Without the near side nothing is renewed.
    config.renewed_while_stopping = Duration::ZERO;

    // Sooner than the servers' deadline, so that the next agent can still adopt them.
    let silence = (config.ttl * 2 / 3).max(SILENCE_MIN);
    let (client, tunnel_task) = remote_end.client(silence).await?;
    // Start relaying now: opening the machine takes a while, and the near side needs heartbeats meanwhile.
    let tunnel_task = spawn(tunnel_task);

    let (agent, adopted) = Agent::open(config, client).await?;
    let stop = CancellationToken::new();
    let running = spawn(agent.run(adopted, stop.clone()));
    let lost = tokio::select! {
        reason = tunnel_task => Some(reason.unwrap_or_else(|error| error.to_string())),
        () = stopped() => None,
    };

    info!("shutting down; servers keep running until their lease deadlines");
    stop.cancel();
    join_agent(SHUTDOWN_TIMEOUT, running).await?;
    lost.map_or(Ok(()), |reason| {
        let message = format!("lost the connection to `remote run`: {reason}");
        Err(Diagnostic::new(Code::Unavailable, message).hint("`remote run` reconnects by itself; see its log"))
    })
}
