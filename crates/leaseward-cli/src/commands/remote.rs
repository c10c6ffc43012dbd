//! `leaseward remote`: manages machines over SSH.

mod local_end;
mod remote_end;
pub(crate) mod settings;

use crate::args::RemoteCommand;
use crate::output::diagnostic::Diagnostic;

/// Runs until interrupted or, on the managed machine, until the SSH stream closes.
pub(crate) async fn run(command: RemoteCommand) -> Result<(), Diagnostic> {
    match command {
        RemoteCommand::Run(run) => local_end::run(run).await,
        RemoteCommand::Agent(agent) => remote_end::run(agent).await,
    }
}
