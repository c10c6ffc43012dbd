//! `leaseward context`: manages the user's saved cluster connections.

mod show;

use std::path::PathBuf;

use leaseward_state::Code;

use crate::api::target::{Context, Contexts};
use crate::args::{ContextCommand, Global};
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, column, field};

pub(crate) fn run(output: &Output, global: &Global, command: ContextCommand) -> Result<(), Diagnostic> {
    let absolute = |file: &Option<PathBuf>| {
        file.as_ref()
            .map(std::path::absolute)
            .transpose()
            .map_err(|error| Diagnostic::new(Code::Invalid, format!("invalid file name: {error}")))
    };

    let mut contexts = Contexts::load()?;
    match command {
        ContextCommand::Ls => {
            let items: Vec<_> = contexts
                .contexts
                .iter()
                .map(|(name, context)| {
                    let current = contexts.current.as_deref() == Some(name);
                    serde_json::json!({ "name": name, "current": current, "api": context.api })
                })
                .collect();

            let columns = [
                column("CONTEXT", |context| field(context, "name")),
                column("CURRENT", |context| field(context, "current")),
                column("API", |context| field(context, "api")),
            ];
            printer::list(output, &serde_json::json!({ "items": items }), &columns)
        }
        ContextCommand::Show { origin } => show::run(output, global, &contexts, origin),
        ContextCommand::Use { name } => {
            if !contexts.contexts.contains_key(&name) {
                return Err(Diagnostic::new(Code::NotFound, format!("there is no context `{name}`")));
            }
            contexts.current = Some(name);
            contexts.save()
        }
        ContextCommand::Add { name, api } => {
            contexts.contexts.insert(
                name,
                Context { api, token_file: absolute(&global.token_file)?, ca_file: absolute(&global.ca_file)? },
            );
            contexts.save()
        }
        ContextCommand::Rm { name } => {
            if contexts.contexts.remove(&name).is_none() {
                return Err(Diagnostic::new(Code::NotFound, format!("there is no context `{name}`")));
            }
            if contexts.current.as_deref() == Some(name.as_str()) {
                contexts.current = None;
            }
            contexts.save()
        }
    }
}
