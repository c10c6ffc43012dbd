//! The commands that are stored as documents. Each capability has one line here, and one in `apply.rs`.

use serde::{Deserialize, Serialize};

use super::Command;
use crate::access::AccessToken;
use crate::access::command::CreateKeyToken;
use crate::access::sign_in::SignInCommand;
use crate::command::info::{CommandInfo, Proposer};
use crate::doc::{Doc, Document};
use crate::kv::command::KvCommand;
use crate::name::{ServiceName, TokenName};
use crate::server::marks::ServerCommand;
use crate::service::replication::command::{ReplicaAction, ReplicaCommand};

macro_rules! named_commands {
    ($($name:ident($type:ty),)*) => {
        /// A capability's command. The names of the variants are stored.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        pub enum NamedCommand {
            $(#[allow(missing_docs)] $name($type),)*
        }

        impl Document for NamedCommand {
            crate::doc::compiled_once!();

            fn level(&self) -> u32 {
                match self { $(Self::$name(command) => command.level(),)* }
            }
        }

        impl NamedCommand {
            pub(super) fn info(&self) -> CommandInfo<'_> {
                match self { $(Self::$name(command) => command.info(),)* }
            }
        }

        $(impl From<$type> for Command {
            fn from(command: $type) -> Self {
                Self::Named(Doc::new(&NamedCommand::$name(command)))
            }
        })*
    };
}

named_commands! {
    Disks(crate::machine::disk::ReportDisks),
    Instances(crate::server::instance::InstanceCommand),
    Standby(crate::standby::command::ReportStandby),
    Rearrange(crate::server::rearrange::Rearrange),
    Replica(ReplicaCommand),
    Lease(crate::lease::command::LeaseCommand),
    SignIn(SignInCommand),
    StopRun(crate::timer::command::StopRun),
    Drain(crate::machine::drain::DrainCommand),
    Kv(KvCommand),
    KeyToken(CreateKeyToken),
    Notify(crate::notify::command::NotifyCommand),
    Machine(crate::machine::command::MachineCommand),
    Server(ServerCommand),
    KeyHistory(crate::policy::history::SetKeyHistory),
    Units(crate::unit::command::ReportUnits),
    Mounts(crate::unit::command::ReportMounts),
    SetPlaces(crate::config::places::ReportPlaces),
}

/// Returns the command that creates a token, which also has the role `keys:PREFIX` for each of `prefixes`.
#[must_use]
pub fn create_token(name: TokenName, token: AccessToken, prefixes: Vec<String>) -> Command {
    create_key_token(name, token, prefixes, Vec::new())
}

/// As [`create_token`], also with the role `keys-read:PREFIX` for each of `read_only`.
#[must_use]
pub fn create_key_token(name: TokenName, token: AccessToken, prefixes: Vec<String>, read_only: Vec<String>) -> Command {
    if prefixes.is_empty() && read_only.is_empty() {
        return Command::ChangeToken { name, by: token.by.clone(), token: Some(Box::new(token)) };
    }
    CreateKeyToken { name, token, prefixes, read_only }.into()
}

impl CreateKeyToken {
    /// Returns the command, if it is of this kind.
    #[must_use]
    pub fn of(command: &Command) -> Option<&Self> {
        let Command::Named(named) = command else { return None };
        if let Ok(NamedCommand::KeyToken(create)) = named.get() { Some(create) } else { None }
    }
}

impl crate::kv::command::KvCommand {
    /// Returns the command, if it is of this kind.
    #[must_use]
    pub fn of(command: &Command) -> Option<&Self> {
        let Command::Named(named) = command else { return None };
        if let Ok(NamedCommand::Kv(command)) = named.get() { Some(command) } else { None }
    }
}

/// Returns whether a command comes from a client of the key-value store. Such commands yield to all others.
#[must_use]
pub fn is_key_traffic(command: &Command) -> bool {
    match command {
        Command::As { command, .. } | Command::Authorized { command, .. } | Command::FromHost { command, .. } => {
            is_key_traffic(command)
        }
        _ => matches!(command.info().proposer, Proposer::KeyUser),
    }
}

impl ServerCommand {
    /// Returns the command, if it is of this kind.
    #[must_use]
    pub fn of(command: &Command) -> Option<&Self> {
        let Command::Named(named) = command else { return None };
        if let Ok(NamedCommand::Server(inner)) = named.get() { Some(inner) } else { None }
    }
}

impl SignInCommand {
    pub(crate) fn of(command: &Command) -> Option<&Self> {
        let Command::Named(named) = command else { return None };
        if let Ok(NamedCommand::SignIn(sign_in)) = named.get() { Some(sign_in) } else { None }
    }
}

impl ReplicaAction {
    /// Returns the command that applies this action to a service.
    #[must_use]
    pub fn on(self, service: &ServiceName) -> Command {
        ReplicaCommand { service: service.clone(), action: self }.into()
    }

    /// Returns whether a command is an agent's report, for which a failover may be waiting.
    #[must_use]
    pub fn is_report(command: &Command) -> bool {
        let Command::Named(named) = command else { return false };
        matches!(named.get(), Ok(NamedCommand::Replica(ReplicaCommand { action: Self::Report(..), .. })))
    }
}
