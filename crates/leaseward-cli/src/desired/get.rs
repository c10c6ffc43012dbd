//! `get -o toml`: prints one object's spec as `export --with-secrets` writes it.

use leaseward_http::desired::{Kind, Spec};
use leaseward_http::model::{Receiver, Server, Service, Timer};
use leaseward_state::Code;

use super::live;
use crate::api::route::Route;
use crate::args::{
    Command, ConfigCommand, Global, NotifyCommand, PolicyCommand, ServerCommand, ServiceCommand, TimerCommand,
};
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, note};
use crate::session::Session;
use crate::settings;

/// Returns the object that a command shows, if that object has a spec.
pub(crate) fn subject(command: &Command) -> Option<(Kind, &str)> {
    let (kind, name) = match command {
        Command::Policy(PolicyCommand::Get) => return Some((Kind::Policy, "")),
        Command::Notify(NotifyCommand::Get { name }) => (Kind::Receiver, name),
        Command::Config(ConfigCommand::Get { set, path: None, version: None, .. }) => (Kind::Set, set),
        Command::Config(ConfigCommand::Policy { set, values, file: None }) if values.is_empty() => (Kind::Set, set),
        Command::Server(ServerCommand::Get { name }) => (Kind::Server, name),
        Command::Service(ServiceCommand::Get { name }) => (Kind::Service, name),
        Command::Timer(TimerCommand::Get { name }) => (Kind::Timer, name),
        _ => return None,
    };
    Some((kind, name.as_str()))
}

pub(crate) async fn run(global: Global, kind: Kind, name: &str) -> Result<(), Diagnostic> {
    // A session knows only the formats that every command has.
    let session = &Session::new(Global { output: "table".to_owned(), ..global })?;
    session
        .show(|| async {
            let spec = fetch(session, kind, name).await?;
            printer::toml(&file_text(spec.name().unwrap_or(name), &spec)?);
            Ok(())
        })
        .await
}

async fn fetch(session: &Session, kind: Kind, name: &str) -> Result<Spec, Diagnostic> {
    let api = &session.api;
    if matches!(kind, Kind::Server | Kind::Service | Kind::Timer) {
        live::check_unrestricted(session).await?;
    }
    Ok(match kind {
        Kind::Policy => live::policy(session).await?.spec,
        Kind::Receiver => Spec::Receiver(api.get::<Receiver>(Route::receiver(name)?).await?.spec.ok_or_else(|| {
            Diagnostic::new(
                Code::PermissionDenied,
                format!("cannot read the spec of receiver {name}: it holds secrets"),
            )
            .hint("use a token with the role admin")
        })?),
        Kind::Set => Spec::Set(api.get(Route::set(name)?.then("policy")).await?),
        Kind::Server => {
            let mut server: Server = api.get(Route::server(name)?).await?;
            if let Some(owner) = server.instance_of.take() {
                note!("{name} is an instance of {owner}, so this is the spec of {owner}");
                server = api.get(Route::server(&owner)?).await?;
            }
            Spec::Server(server.spec)
        }
        Kind::Service => Spec::Service(api.get::<Service>(Route::service(name)?).await?.spec),
        Kind::Timer => Spec::Timer(api.get::<Timer>(Route::timer(name)?).await?.spec),
    })
}

/// Returns the text of an object's file, and warns if it cannot be read back.
pub(super) fn file_text(name: &str, spec: &Spec) -> Result<String, Diagnostic> {
    let path = spec.kind().path(name);
    let text = spec.to_file(name).map_err(|problem| settings::file::error(path.display(), *problem))?;
    if let Err(problem) = Spec::parse(spec.kind(), &text) {
        note!("warning: correct {} before you apply it: {}", path.display(), problem.detail);
    }
    Ok(text)
}
