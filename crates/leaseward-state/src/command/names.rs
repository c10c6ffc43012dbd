//! Checks the names in a command from the network, because decoding does not.

use super::Command;
use crate::access::command::CreateKeyToken;
use crate::name::{BadName, LeaseName, MachineName, ServerName, SetName, TokenName};
use crate::tls::TlsChange;

/// Checks the name of each object that a command may create. The state machine itself checks services and timers.
///
/// # Errors
/// The first name that is not legal.
pub fn check_names(command: &Command) -> Result<(), BadName> {
    match command {
        Command::Atomic { commands, .. } => commands.iter().try_for_each(check_names),
        Command::As { command, .. }
        | Command::Authorized { command, .. }
        | Command::FromHost { command, .. }
        | Command::Extended { put: command, .. } => check_names(command),
        Command::Acquire(acquire) | Command::AcquireOpening { acquire, .. } => {
            LeaseName::new(acquire.lease.as_str()).map(drop)
        }
        Command::OpenMachine(open) => MachineName::new(open.machine.as_str()).map(drop),
        Command::PutServer { server, .. } => ServerName::new(server.as_str()).map(drop),
        Command::PutSet { set, .. } => SetName::new(set.as_str()).map(drop),
        Command::Publish { sets, .. } => sets.iter().try_for_each(|it| SetName::new(it.set.as_str()).map(drop)),
        Command::ChangeToken { name, token: Some(_), .. } => TokenName::new(name.as_str()).map(drop),
        Command::Tls(change) => match &**change {
            TlsChange::JoinToken(name, Some(_)) => TokenName::new(name.as_str()).map(drop),
            _ => Ok(()),
        },
        _ => CreateKeyToken::of(command).map_or(Ok(()), |create| TokenName::new(create.name.as_str()).map(drop)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::Principal;
    use crate::doc::{from_cbor, to_cbor};
    use crate::server::ServerSpec;

    #[test]
    fn decoded_name_is_checked_at_any_depth() {
        for (name, is_legal) in [("web", true), ("../web", false), ("web\nroot", false), ("", false)] {
            let server = from_cbor(&to_cbor(&name)).unwrap();
            let put = Command::PutServer { server, spec: ServerSpec::new(["true"]).into(), if_version: None };
            let command = Box::new(Command::Atomic { conditions: Vec::new(), commands: vec![put] });
            let wrapped = Command::As { principal: Principal::Anonymous(String::new()), command };
            assert_eq!(check_names(&wrapped).is_ok(), is_legal, "{name:?}");
        }
    }
}
