//! Decides which commands support `--dry-run`.
//!
//! Invariant: a dry run changes nothing. The API client intercepts changes to the cluster. A command with any other
//! side effect either handles `--dry-run` itself or is rejected here.

use leaseward_state::Code;

use crate::args::{
    BackupCommand, CertCommand, Command, ConfigCommand, ContextCommand, LeasingCommand, MachineCommand, NodeCommand,
    RemoteAgent, RemoteCommand, RemoteRun, TokenCommand,
};
use crate::commands::run::INTERNAL_ERROR;
use crate::output::diagnostic::Diagnostic;

/// Refuses a command that would have effects despite `--dry-run`.
pub(crate) fn check(command: &Command) -> Result<(), Diagnostic> {
    let Some(name) = command_with_effects(command) else { return Ok(()) };
    let refused = Diagnostic::new(Code::BadValue, format!("{name} does not support --dry-run"))
        .hint(format!("leaseward {name} …      without --dry-run"));
    Err(if matches!(command, Command::Run(_)) { refused.exit(INTERNAL_ERROR) } else { refused })
}

/// Returns the command's name, if it would have effects in a dry run.
fn command_with_effects(command: &Command) -> Option<&'static str> {
    Some(match command {
        Command::Dev(_) => "dev",
        Command::Init(_) => "init",
        Command::Join(_) => "join",
        Command::Cert(CertCommand::Ca { to: Some(_) }) => "cert ca --to",
        Command::Cert(CertCommand::ExportCa { .. }) => "cert export-ca",
        Command::Agent(agent) if !agent.check => "agent",
        // It writes to the disk that it checks.
        Command::Doctor(_) => "doctor",
        Command::Machine(MachineCommand::Check { .. }) => "machine check",
        Command::Run(_) => "run",
        Command::Man { dir: Some(_), .. } => "man --dir",
        Command::Remote(RemoteCommand::Run(RemoteRun { check: false, .. })) => "remote run",
        Command::Remote(RemoteCommand::Agent(RemoteAgent { check: false, .. })) => "remote agent",
        Command::Backup(BackupCommand::Restore { .. }) => "backup restore",
        Command::Node(NodeCommand::Recover { .. }) => "node recover",
        Command::Leasing(LeasingCommand::Recover { .. }) => "leasing recover",
        Command::Leasing(LeasingCommand::Convert { .. }) => "leasing convert",
        Command::Context(ContextCommand::Add { .. }) => "context add",
        Command::Context(ContextCommand::Use { .. }) => "context use",
        Command::Context(ContextCommand::Rm { .. }) => "context rm",
        Command::Config(ConfigCommand::Pull { .. }) => "config pull",
        Command::Config(ConfigCommand::Key { create: true, .. }) => "config key --create",
        // These only read, or handle `--dry-run` themselves.
        Command::Agent(_)
        | Command::Man { .. }
        | Command::Remote(_)
        | Command::Context(ContextCommand::Ls | ContextCommand::Show { .. })
        | Command::Backup(BackupCommand::Create { .. } | BackupCommand::Ls | BackupCommand::Verify { .. })
        | Command::Token(TokenCommand::Create { .. } | TokenCommand::Ls { .. } | TokenCommand::Revoke { .. })
        | Command::Config(
            ConfigCommand::Ls
            | ConfigCommand::Get { .. }
            | ConfigCommand::Publish(_)
            | ConfigCommand::Put(_)
            | ConfigCommand::Edit { .. }
            | ConfigCommand::Diff { .. }
| ConfigCommand::Render { .. }
            | ConfigCommand::Verify { .. }
            | ConfigCommand::History { .. }
            | ConfigCommand::Rollback { .. }
            | ConfigCommand::Monitor { .. }
            | ConfigCommand::Policy { .. }
            | ConfigCommand::Rollout { .. }
            | ConfigCommand::Pin { .. }
            | ConfigCommand::Unpin { .. }
            | ConfigCommand::Sync { .. }
            | ConfigCommand::Takeover { .. }
            | ConfigCommand::Key { .. }
            | ConfigCommand::Rm { .. },
        )
        | Command::Leasing(LeasingCommand::Ddl { .. })
        | Command::Status
        | Command::Events(_)
        | Command::Explain { .. }
        | Command::Apply(_)
        | Command::Diff(_)
        | Command::Export { .. }
        | Command::Import(_)
        | Command::Whatif { .. }
        | Command::Wait { .. }
        | Command::Validate { .. }
        | Command::Completion { .. }
        | Command::Version { .. }
        | Command::Shim { .. }
        // These make all their changes through the API.
        | Command::Timer(_) | Command::Lease(_)
        | Command::Kv(_)
        | Command::Cert(_)
        | Command::Console { .. }
        | Command::Server(_)
        | Command::Service(_)
        | Command::Notify(_)
        | Command::Machine(_)
        | Command::Maintenance(_)
        | Command::Policy(_)
        | Command::Node(_)
        | Command::Api { .. } => return None,
    })
}
