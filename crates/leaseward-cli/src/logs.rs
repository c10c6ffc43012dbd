//! Prints the log of a server or a timer, from the machine that has it or from this machine's disk.

use std::path::Path;

use leaseward_machine::Error;
use leaseward_state::{Code, MachineName};
use serde::Deserialize;

use crate::api::route::Route;
use crate::args::logs::LogFlags;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::content_line;
use crate::session::Session;
use crate::settings::Settings;
use crate::settings::agent::agent_config;

/// What the responses of both kinds share.
#[derive(Deserialize)]
struct Log {
    lines: Vec<String>,
}

/// `object` is the route of `kind`/`name`. `read_here` gets the local log directory, machine and number of lines.
pub(crate) async fn print(
    session: &Session,
    (kind, name, object): (&str, &str, Route),
    flags: &LogFlags,
    read_here: impl FnOnce(&Path, &MachineName, usize) -> Result<Vec<String>, Error>,
) -> Result<(), Diagnostic> {
    let lines = if flags.here {
        let agent = agent_config(&Settings::read(&flags.config)?)?;
        read_here(&agent.log_dir, &agent.machine, flags.lines as usize).map_err(|error| match error {
            Error::NotHere { .. } => {
                Diagnostic::new(Code::NotFound, format!("{name} has no logs on {}", agent.machine))
                    .hint(format!("leaseward {kind} logs {name}      fetch the logs through the cluster"))
            }
            error => Diagnostic::new(error.code(), error.to_string()),
        })?
    } else {
        let route = object.then("logs").with("lines", flags.lines);
        let route = flags.machine.iter().fold(route, |route, machine| route.with("machine", machine));
        session.api.get::<Log>(route).await?.lines
    };
    lines.iter().for_each(|text| content_line(text));
    Ok(())
}
