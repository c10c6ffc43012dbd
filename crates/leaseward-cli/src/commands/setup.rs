//! `leaseward init` and `leaseward join`: set up this machine for a secure cluster.
//!
//! Invariants:
//! - Every check runs before the first change, and an interrupted run can be repeated.
//! - Neither command overwrites a setting, or touches a machine that belongs to another cluster.

pub(crate) mod database;
pub(crate) mod init;
pub(crate) mod join;
mod replace;
mod settings_file;
mod timing;

use std::io::{IsTerminal, stdin};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use leaseward::client::Client;
use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::wire::{RpcRequest, RpcResponse};
use leaseward_raft::tls::Tls;
use leaseward_state::machine::MachinePoll;
use leaseward_state::{Code, Revision};
use tokio::time::{sleep, timeout};

use crate::api::target::Contexts;
use crate::args::{Global, SetupArguments};
use crate::output::diagnostic::Diagnostic;
use crate::output::escape::shell_word;
use crate::output::printer::note;
use crate::session::prompt_to_continue;
use crate::settings::{Role, Settings, UNIT_CONFIG};

/// How long a started agent may take to reach its cluster.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks that the agent could start here.
async fn preflight(settings: &Settings) -> Result<(), Diagnostic> {
    for address in [settings.node.listen, settings.peer_listen()].iter().filter(|_| settings.node.role != Role::Member)
    {
        TcpListener::bind(address).map_err(|error| {
            Diagnostic::new(Code::Io, format!("cannot listen on {address}: {error}"))
                .hint("stop the program that uses the port, or choose another address with --listen")
        })?;
    }
    crate::commands::doctor::preflight(settings).await
}

/// Prompts on a terminal. Scripts need no confirmation, because nothing is destroyed.
fn confirm(global: &Global, prompt: &str) -> Result<(), Diagnostic> {
    if global.yes || !stdin().is_terminal() { Ok(()) } else { prompt_to_continue(prompt) }
}

/// Adds addresses to the user's context for a cluster. It becomes the current one if it gets a token, or is the first.
fn save_context(
    cluster: &str,
    settings: &Settings,
    api: Vec<String>,
    token: Option<PathBuf>,
) -> Result<(), Diagnostic> {
    let mut contexts = Contexts::load()?;
    if token.is_some() || contexts.current.is_none() {
        contexts.current = Some(cluster.to_owned());
    }
    let context = contexts.contexts.entry(cluster.to_owned()).or_default();
    if token.is_some() || context.ca_file.is_none() {
        context.ca_file = Some(settings.tls_files().ca);
    }
    context.token_file = token.or(context.token_file.take());
    // The local socket needs no token, and survives a change of address.
    let socket = settings.socket().filter(|_| settings.node.role != Role::Member && context.api.is_empty());
    let socket = Vec::from_iter(socket.map(|path| format!("unix:{}", path.display())));
    // A member that has become a node has addresses, but no token for them.
    if let Some(path) = settings.socket().filter(|_| settings.node.role != Role::Member && context.token_file.is_none())
        && !context.api.is_empty()
        && !context.api.iter().any(|address| address.starts_with("unix:"))
    {
        context.api.insert(0, format!("unix:{}", path.display()));
    }
    for address in if context.token_file.is_some() { [api, socket] } else { [socket, api] }.concat() {
        if !address.is_empty() && !context.api.contains(&address) {
            context.api.push(address);
        }
    }
    contexts.save()
}

fn systemctl(args: &[&str]) -> std::io::Result<std::process::Output> {
    Command::new("systemctl").args(args).arg("leaseward.service").output()
}

/// Returns whether the packaged unit runs the agent with these settings.
fn has_unit(arguments: &SetupArguments) -> bool {
    arguments.config == Path::new(UNIT_CONFIG)
        && Path::new("/run/systemd/system").exists()
        && systemctl(&["cat"]).is_ok_and(|output| output.status.success())
}

fn stop_unit(arguments: &SetupArguments) {
    if has_unit(arguments) {
        systemctl(&["stop"]).ok();
    }
}

/// Starts the unit and waits until the machine has joined, or prints how to start the agent.
async fn start(arguments: &SetupArguments, settings: &Settings) -> Result<(), Diagnostic> {
    if !has_unit(arguments) {
        note!(
            "  no systemd unit uses these settings; run: leaseward agent --config {}",
            shell_word(arguments.config.display())
        );
        return Ok(());
    }
    if arguments.no_start {
        note!("  start the agent with: systemctl enable --now leaseward");
        return Ok(());
    }
    let failed = |code: Code, message: String| {
        Diagnostic::new(code, message)
            .hint("journalctl -u leaseward      read the agent's log, then run this command again")
    };
    let output = systemctl(&["enable", "--now"]).map_err(|error| failed(Code::Io, error.to_string()))?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(failed(Code::Io, format!("cannot start leaseward.service: {}", reason.trim())));
    }
    timeout(START_TIMEOUT, check_joined(settings)).await.map_err(|_| {
        failed(Code::TimedOut, "timed out waiting for the agent to reach the cluster".into())
            .cause("nodes must be able to connect to each other's peer ports, in both directions")
    })??;
    note!("✓ leaseward.service is running");
    Ok(())
}

async fn check_joined(settings: &Settings) -> Result<(), Diagnostic> {
    let tls = Tls::open(settings.tls_files(), false)?;
    let (addresses, request) = match settings.node.role {
        Role::Member => {
            let machine = tls.enrolled()?.certificate.subject.name.clone();
            (settings.cluster.join.clone(), RpcRequest::Poll(MachinePoll(machine, Revision(0)).into()))
        }
        _ => (vec![settings.peer_listen().to_string()], RpcRequest::ReadPoint),
    };
    let connector = if tls.credentials().is_some() { Connector::Machine(tls) } else { settings.transport().into() };
    let client = Client::with_connector(addresses, connector);
    while !matches!(
        client.ask(&request, START_TIMEOUT).await,
        Ok(RpcResponse::Polled(_) | RpcResponse::ReadPoint(Some(_)))
    ) {
        sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}
