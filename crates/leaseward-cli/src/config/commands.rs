//! `leaseward config`: dispatches the subcommands for config sets.

use leaseward_http::model::{ConfigDiff, ConfigSetList, ConfigVersion, ConfigVersionList, Rollback};
use reqwest::Method;
use serde_json::Value;

use super::output::{set_columns, version_columns};
use super::{diff, edit, export, files, monitor, plan, policy, publish, query, render, takeover, wait};
use crate::api::route::Route;
use crate::args::ConfigCommand;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, note};
use crate::session::{Session, current_user};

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
        ConfigCommand::Diff { set, from, to, machine, exclude } => {
            return match machine {
                Some(machine) => diff::with_member(session, &set, &machine, from, &exclude).await,
                None => diff::of_versions(session, &set, from.unwrap_or(0), to, &exclude).await,
            };
        }
        ConfigCommand::Render { set, path, machine, version, from, exclude, dereference, key } => {
            let input = from.map_or(render::Input::Version(version), |from| render::Input::Directory {
                from,
                exclude,
                dereference,
            });
            render::run(session, &set, &machine, input, path, key).await?;
        }
        ConfigCommand::Pull { set, to, tar, version, key } => {
            export::pull(session, &set, to, tar, version, key).await?;
        }
        ConfigCommand::Verify { set, dir, exclude, dereference, version, key } => {
            return export::verify(session, &set, &dir, &exclude, dereference, version, key).await;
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
            // The user agrees to replace this version, and not one that is published during the prompt.
            let mut condition = Vec::new();
            if plan::is_asked(session) {
                let newest = query::newest(session, &set, None).await?;
                // Members install only new content, so their edits outlast a rollback that changes no file.
                let diff: ConfigDiff = api.get(Route::set(&set)?.then("diff").with("from", to)).await?;
                if !diff.files.is_empty() {
                    plan::edits_lost(session, &set).await?.inspect(|line| note!("{line}"));
                }
                condition.push(("If-Match", format!("\"v{newest}\"")));
            }
            session.confirm(&format!("This rolls back {set} to the content of version {to} on every member."))?;

            let request = Rollback { to, author: current_user(), message };
            let version: ConfigVersion = api.send(Method::POST, route, Some(&request), &condition).await?;
            note!("✓ {set} v{} = v{to} (rolled back as a new version; history is kept)", version.version);
            printer::object(&session.output, &version, &version_columns())?;
            wait::wait_until_live(session, &set, version.version).await?;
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
