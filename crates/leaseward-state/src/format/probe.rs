//! The stored form of a [`Probe`]. The context of a command is its prefix `/usr/bin/env LEASEWARD_CHECK_CONTEXT=host`.

use serde::{Deserialize, Serialize};

use super::hook::reserved_start;
use super::stored_as::stored_as;
use crate::server::{CheckContext, Probe};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename = "Probe")]
enum Stored {
    Process,
    Tcp(String),
    Http(String),
    Command(Vec<String>),
}

fn prefix(context: CheckContext) -> [String; 2] {
    let name = match context {
        CheckContext::Server => "server",
        CheckContext::Host => "host",
    };
    ["/usr/bin/env".to_owned(), format!("LEASEWARD_CHECK_CONTEXT={name}")]
}

fn lift(stored: Stored) -> Probe {
    match stored {
        Stored::Process => Probe::Process,
        Stored::Tcp(address) => Probe::Tcp(address),
        Stored::Http(url) => Probe::Http(url),
        Stored::Command(mut command) => {
            let context =
                [CheckContext::Server, CheckContext::Host].into_iter().find(|it| command.starts_with(&prefix(*it)));
            if context.is_some() {
                command.drain(..2);
            }
            Probe::Command { command, context }
        }
    }
}

fn lower(probe: &Probe) -> Stored {
    match probe.clone() {
        Probe::Process => Stored::Process,
        Probe::Tcp(address) => Stored::Tcp(address),
        Probe::Http(url) => Stored::Http(url),
        Probe::Command { command, context } => {
            Stored::Command(context.into_iter().flat_map(prefix).chain(command).collect())
        }
    }
}

stored_as!(Probe => Stored);

/// Refuses a check that would be read back as another.
pub(super) fn check(probe: &Probe) -> Result<(), String> {
    match probe {
        Probe::Command { command, .. } if lift(lower(probe)) != *probe => Err(reserved_start("check", command)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::format::hook::tests::look_alike;

    proptest! {
        #[test]
        fn stored_probe_round_trips(command in look_alike()) {
            let text = command.join(" ");
            for stored in [Stored::Process, Stored::Tcp(text.clone()), Stored::Http(text), Stored::Command(command)] {
                prop_assert_eq!(lower(&lift(stored.clone())), stored);
            }
        }

        #[test]
        fn command_stays_text_after_a_context(command in look_alike()) {
            prop_assert_eq!(check(&Probe::Command { command, context: Some(CheckContext::Server) }), Ok(()));
        }
    }

    #[test]
    fn released_prefix_is_a_context_and_no_command() {
        let command = ["/usr/bin/env", "LEASEWARD_CHECK_CONTEXT=host", "true"].map(str::to_owned).to_vec();
        let read = lift(Stored::Command(command.clone()));
        assert_eq!(read, Probe::Command { command: vec!["true".into()], context: Some(CheckContext::Host) });
        assert!(check(&Probe::Command { command, context: None }).unwrap_err().contains("reserves"));
    }
}
