//! `leaseward config`: dispatches the subcommands for config sets.

mod archive;
mod checks;
mod contents;
mod edit;
mod export;
mod files;
mod local_files;
mod monitor;
mod multi_publish;
mod plan;
mod policy;
mod prepare;
mod publish;
mod query;
mod render;
mod secrets;
mod takeover;
mod wait;

use leaseward_http::model::{ConfigSetList, ConfigVersion, ConfigVersionList, Rollback};
use reqwest::Method;
use serde_json::Value;

use crate::api::route::Route;
use crate::args::ConfigCommand;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Column, column, field, note, wide};
use crate::session::{Session, person};

fn set_columns() -> Vec<Column> {
    vec![
        column("SET", |set| field(set, "name")),
        column("VERSION", |set| field(set, "version")),
        column("FILES", |set| field(set, "newest.files")),
        column("BYTES", |set| field(set, "newest.bytes")),
        column("IN SYNC", |set| format!("{}/{}", field(set, "in_sync"), field(set, "members"))),
        column("AUTHOR", |set| field(set, "newest.author")),
        column("AT", |set| field(set, "newest.at")),
        wide("MESSAGE", |set| field(set, "newest.message")),
    ]
}

pub(crate) fn version_columns() -> Vec<Column> {
    vec![
        column("VERSION", |version| field(version, "version")),
        column("PARENT", |version| field(version, "parent")),
        column("FILES", |version| field(version, "files")),
        column("BYTES", |version| field(version, "bytes")),
        column("AUTHOR", |version| field(version, "author")),
        column("AT", |version| field(version, "at")),
        column("MESSAGE", |version| field(version, "message")),
        wide("MANIFEST", |version| field(version, "manifest")),
    ]
}

/// Returns the exit code.
pub(crate) async fn run(session: &Session, command: ConfigCommand) -> Result<u8, Diagnostic> {
    let api = &session.api;
    match command {
        ConfigCommand::Ls => {
            session
                .show(|| async {
                    let sets: ConfigSetList = api.list("/v1/configs").await?;
                    printer::list(&session.output, &sets, &set_columns())
                })
                .await?;
        }
        ConfigCommand::Get { set, path, version, key } => files::get(session, &set, path, version, key).await?,
        ConfigCommand::Publish(arguments) => publish::publish(session, arguments).await?,
        ConfigCommand::Put(arguments) => files::put(session, arguments).await?,
        ConfigCommand::Edit { set, path, key, message } => edit::edit(session, &set, &path, key, message).await?,
        ConfigCommand::Diff { set, from, to, exclude } => return files::diff(session, &set, from, to, &exclude).await,
        ConfigCommand::Render { set, path, machine, version, from, exclude, key } => {
            let input = from.map_or(render::Input::Version(version), |from| render::Input::Directory { from, exclude });
            render::run(session, &set, &machine, input, path, key).await?;
        }
        ConfigCommand::Pull { set, to, tar, version, key } => {
            export::pull(session, &set, to, tar, version, key).await?;
        }
        ConfigCommand::Verify { set, dir, exclude, version, key } => {
            return export::verify(session, &set, &dir, &exclude, version, key).await;
        }
        ConfigCommand::History { set } => {
            session
                .show(|| async {
                    let versions: ConfigVersionList = api.list(Route::set(&set)?.then("versions")).await?;
                    printer::list(&session.output, &versions, &version_columns())
                })
                .await?;
        }
        ConfigCommand::Rollback { set, to, message } => {
            let route = Route::set(&set)?.then("rollback");
            session.confirm(&format!("This rolls back {set} to the content of version {to} on every member."))?;
            let ask = Rollback { to, author: person(), message };
            let version: ConfigVersion = api.call(Method::POST, route, Some(&ask)).await?;
            note!("✓ {set} v{} = v{to} (rolled back as a new version; history is kept)", version.version);
            printer::object(&session.output, &version, &version_columns())?;
            wait::everywhere(session, &set, version.version).await?;
        }
        ConfigCommand::Monitor { set } => monitor::run(session, &set).await?,
        ConfigCommand::Policy { set, values, file } => policy::policy(session, &set, &values, file).await?,
        ConfigCommand::Rollout { set, action } => policy::rollout(session, &set, action).await?,
        ConfigCommand::Pin { set, machine, version, as_is: _, message } => {
            policy::pin(session, &set, machine, version, message).await?;
        }
        ConfigCommand::Unpin { set, machine } => policy::unpin(session, &set, machine).await?,
        ConfigCommand::Sync { set, machine } => policy::sync(session, &set, machine).await?,
        ConfigCommand::Takeover { set, dir, machine } => takeover::run(session, &set, &dir, &machine).await?,
        ConfigCommand::Key { file, create } => policy::key(&file, create)?,
        ConfigCommand::Rm { set } => {
            let route = Route::set(&set)?;
            let ignore = query::policy(session, &set).await?.ignore;
            session.confirm(&format!(
                "This deletes config set {set}. Its files stay on the members until another set uses the directory."
            ))?;
            let _: Value = api.call(Method::DELETE, route, None::<&()>).await?;
            note!("✓ {set} deleted");
            if !ignore.is_empty() {
                let paths = ignore.join(", ");
                note!(
                    "its `ignore` patterns ({paths}) were also deleted: set them again before republishing, \
                     or members whose programs wrote to those paths will reject the version"
                );
            }
        }
    }
    Ok(0)
}
