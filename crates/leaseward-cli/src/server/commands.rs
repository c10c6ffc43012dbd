//! `leaseward server`: defines, controls and inspects servers.

mod actions;
pub(crate) mod instances;
mod moves;

use std::collections::BTreeSet;
use std::io::{IsTerminal, stdin};
use std::path::Path;
use std::time::Duration;

use leaseward::ServerName;
use leaseward_http::desired::{Spec, assume_hidden_values, mask_secrets};
use leaseward_http::model::{
    ApplyPlan, ApplySpecs, BeginPause, History, Server, ServerFile, ServerList, ServerPhase, SetPolicy, SpecChange,
    StringU64, Wanted, toml_file,
};
use leaseward_state::Code;
use leaseward_state::config::spec::{Layout, SetSpec};
use leaseward_state::server::{ServerSpec, instance_name, stop_time};
use reqwest::Method;
use serde_json::Value;

use super::operation;
use super::output::{columns, history_lines};
use super::specs::{Specs, has_former_failure_limit, note_former_failure_limit, without_stored_defaults};
use super::steady::{Workload, failed, print_log_tail, wait_until_steady};
use crate::api::not_found_as_none;
use crate::api::route::Route;
use crate::args::ServerCommand;
use crate::args::logs::LogFlags;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{
    Output, column, field, line, note, {self},
};
use crate::session::Session;
use crate::{spec_file, spec_machines, spec_secrets};

pub(crate) async fn run(session: &Session, command: ServerCommand) -> Result<(), Diagnostic> {
    let api = &session.api;
    match command {
        ServerCommand::Ls => {
            session
                .show(|| async {
                    let mut servers: ServerList = api.list("/v1/servers").await?;
                    servers.items.append(&mut servers.per_machine);
                    servers.items.sort_by(|a, b| a.name.cmp(&b.name));
                    printer::list(&session.output, &servers, &columns())
                })
                .await
        }
        ServerCommand::Get { name } => {
            session
                .show(|| async {
                    let server = get(session, &name).await?;
                    printer::object(&session.output, &server, &columns())
                })
                .await
        }
        ServerCommand::Apply { files, force, steady } => {
            if session.api.is_dry_run() && files.len() > 1 {
                note!("warning: --dry-run predicts only the effect of the first file");
            }
            let mut applied = Vec::new();
            for file in &files {
                applied.extend(apply(session, file, force).await?);
            }

            wait_until_steady(session, &Workload::from_servers(applied.clone()), steady.stable_for).await?;
            applied.iter().filter(|_| !session.global.no_wait).for_each(|name| note!("✓ {name} is running"));
            Ok(())
        }
        ServerCommand::Logs { name, flags } => logs(session, &name, &flags).await,
        ServerCommand::Diff { file } => diff(session, &file).await,
        ServerCommand::History { name } => history(session, &name).await,
        ServerCommand::Start { name, steady } => {
            let started = operation::start(session, action_route(&name, "start")?, NO_BODY, steady.stable_for).await;
            with_log_tail(session, &name, started).await
        }
        ServerCommand::Stop { name } => {
            let prompt = format!("This stops {name} until you start it again.");
            operation::confirm_and_start(session, action_route(&name, "stop")?, NO_BODY, &prompt, Duration::ZERO).await
        }
        ServerCommand::Kill { name } => {
            let prompt = format!("This kills {name} without a clean shutdown. It stays stopped until you start it.");
            operation::confirm_and_start(session, action_route(&name, "kill")?, NO_BODY, &prompt, Duration::ZERO).await
        }
        ServerCommand::Exec { name, command } => actions::exec(session, &name, command).await,
        ServerCommand::Reload { name } => actions::reload(session, &name).await,
        ServerCommand::Suspend { name, message, lasting } => {
            let route = action_route(&name, "suspend")?;
            session.confirm(&format!("This freezes {name} and interrupts its service until it is resumed."))?;
            let request = BeginPause { reason: message, lasting: lasting.map(Into::into) };
            let _: Value = api.call(Method::POST, route, Some(&request)).await?;
            note!("✓ {name} suspended: `leaseward server resume {name}` continues it");
            Ok(())
        }
        ServerCommand::Restart { name, steady } => {
            let prompt = format!("This restarts {name} and interrupts its service.");
            let started = operation::confirm_and_start(
                session,
                action_route(&name, "restart")?,
                NO_BODY,
                &prompt,
                steady.stable_for,
            )
            .await;
            with_log_tail(session, &name, started).await
        }
        ServerCommand::Move { name, to: machine, no_rollback, steady } => {
            let route = action_route(&name, "move")?.with("to", &machine).with("rollback", !no_rollback);
            let prompt = format!("This moves {name} to {machine} and interrupts its service.");
            operation::confirm_and_start(session, route, NO_BODY, &prompt, steady.stable_for).await
        }
        ServerCommand::Failback { name, steady } => {
            let prompt = format!("This moves {name} to its first candidate machine and interrupts its service.");
            operation::confirm_and_start(session, action_route(&name, "failback")?, NO_BODY, &prompt, steady.stable_for)
                .await
        }
        ServerCommand::Pause { name, message, lasting } => {
            let request = BeginPause { reason: message, lasting: lasting.map(Into::into) };
            let _: Value = api.call(Method::POST, action_route(&name, "pause")?, Some(&request)).await?;
            note!("✓ {name} paused: automatic restarts and moves are off");
            Ok(())
        }
        ServerCommand::Resume { name } => {
            let _: Value = api.call(Method::POST, action_route(&name, "resume")?, NO_BODY).await?;
            note!("✓ {name} resumed: automatic restarts and moves are on");
            Ok(())
        }
        ServerCommand::Rm { name } => {
            let route = Route::server(&name)?;
            session.confirm(&format!("This deletes server {name}."))?;
            let _: Value = api.call(Method::DELETE, route, None::<&()>).await?;
            note!("✓ {name} deleted");
            Ok(())
        }
    }
}

const NO_BODY: Option<&()> = None;

fn action_route(name: &str, verb: &str) -> Result<Route, Diagnostic> {
    Ok(Route::server(name)?.then(verb))
}

/// Prints the end of a server's log if its start has failed.
async fn with_log_tail(session: &Session, name: &str, started: Result<(), Diagnostic>) -> Result<(), Diagnostic> {
    let Err(error) = started else { return Ok(()) };
    Err(print_log_tail(session, name, error).await)
}

async fn logs(session: &Session, name: &str, flags: &LogFlags) -> Result<(), Diagnostic> {
    let route = Route::server(name)?;
    let server = ServerName::new(name).map_err(|error| Diagnostic::new(Code::Invalid, error.to_string()))?;
    crate::logs::print(session, ("server", name, route), flags, |dir, machine, lines| {
        match (leaseward_machine::logs(dir, &server, lines), instance_name(&server, machine)) {
            (Err(leaseward_machine::Error::NotHere { .. }), Ok(instance)) => {
                leaseward_machine::logs(dir, &instance, lines)
            }
            (found, _) => found,
        }
    })
    .await
}

/// Shows each key that a file would change. Exits with 1 if there is one.
async fn diff(session: &Session, file: &Path) -> Result<(), Diagnostic> {
    let (name, file_spec) = open(file)?;
    let (spec, existing) = with_stored_values(session, file, &name, &file_spec).await?;
    let desired = spec.to_stored().map_err(|problem| Diagnostic::new(&problem.code, problem.detail))?;
    let new = Spec::Server(ServerFile::from_spec(&name, &desired));
    let mut old = existing.map(|server| Spec::Server(server.spec));
    if let Some(old) = &mut old
        && spec_secrets::are_hidden(session).await?
    {
        let changed = spec_secrets::changed_keys(session, [(name.as_str(), &new)]).await?;
        assume_hidden_values(old, &new, changed.values().next().map_or(&[], Vec::as_slice));
    }

    let json = |spec: &Spec| serde_json::to_value(spec).ok();
    let written = Spec::Server(spec);
    if old.as_ref().is_some_and(|old| has_former_failure_limit(old, &written)) {
        note_former_failure_limit(&name);
    }
    let stored = old.as_ref().map(|old| without_stored_defaults(old, &written));
    let old = stored.filter(|stored| json(stored) == json(&new)).or(old);

    let versions = [old, Some(new)].map(|spec| serde_json::to_value(spec).unwrap_or_default());
    let [old, new] = mask_secrets(versions, Some(&Spec::Server(file_spec)));
    let keys: BTreeSet<_> =
        [&old, &new].iter().filter_map(|spec| spec.as_object()).flat_map(|spec| spec.keys()).collect();
    let changed = keys.into_iter().filter(|key| old.get(key) != new.get(key));
    let changed: Vec<Value> =
        changed.map(|key| serde_json::json!({ "key": key, "old": old.get(key), "new": new.get(key) })).collect();

    let columns = [
        column("KEY", |change| field(change, "key")),
        column("NOW", |change| change["old"].to_string()),
        column("THEN", |change| change["new"].to_string()),
    ];
    if changed.is_empty() {
        note!("{name} matches {}", file.display());
        return Ok(());
    }
    printer::list(&session.output, &serde_json::json!({ "items": changed }), &columns)?;
    Err(Diagnostic::new("", "").exit(1))
}

async fn history(session: &Session, name: &str) -> Result<(), Diagnostic> {
    session
        .show(|| async {
            let history: History = session.api.get(action_route(name, "history")?).await?;
            match session.output {
                Output::Table | Output::Wide => {
                    history_lines(&history).iter().for_each(|text| line(text));
                    Ok(())
                }
                _ => printer::object(&session.output, &history, &[column("SERVER", |row| field(row, "server"))]),
            }
        })
        .await
}

async fn get(session: &Session, name: &str) -> Result<Server, Diagnostic> {
    session.api.get(Route::server(name)?).await
}

/// Waits until an instance that satisfies `is_new` is running.
pub(crate) async fn wait_until_running(
    session: &Session,
    name: &str,
    is_new: impl Fn(&Server) -> bool,
) -> Result<(), Diagnostic> {
    if session.global.no_wait {
        return Ok(());
    }
    let mut last_failure = None;
    let started = session
        .until(&format!("server {name} to start"), async || {
            let server = get(session, name).await?;
            last_failure = server.failures.last().map(|failure| failure.why.clone());
            if server.phase == ServerPhase::Failed {
                return Err(failed(&server));
            }
            Ok(server.phase == ServerPhase::Running && !server.suspended && is_new(&server))
        })
        .await;
    let Err(error) = started else { return Ok(()) };
    let error = match last_failure.filter(|_| error.code == Code::TimedOut) {
        Some(reason) => error.map_message(|message| format!("{message}; its last failure: {reason}")),
        None => error,
    };
    Err(print_log_tail(session, name, error).await)
}

/// Returns the servers that it has started or moved, or found running.
async fn apply(session: &Session, file: &Path, force: bool) -> Result<Vec<String>, Diagnostic> {
    let (name, spec) = open(file)?;
    let (spec, existing) = with_stored_values(session, file, &name, &spec).await?;
    if let Ok(stored) = spec.to_spec() {
        warn_about_spec(session, &name, &stored, spec.unit.is_some()).await;
    }
    spec_machines::warn_about_unknown(session, &[(&spec_file::origin(file), &spec.candidates)]).await;
    if spec.unit.is_some() {
        warn_about_unit(session, &name, &spec, existing.as_ref(), force).await;
    }
    let route = Route::server(&name)?;
    let route = if force { route.with("force", true) } else { route };
    let moves = moves::announce(session, &route, existing.as_ref(), &spec).await;
    let is_in_place = moves::changes_addresses_in_place(session, &route, existing.as_ref(), &spec).await;
    let before = existing.filter(|server| !is_in_place && is_restarted(server, &spec));
    let effects = moves
        .iter()
        .map(|planned| format!("{} {}", if planned.to.is_some() { "moves" } else { "stops" }, planned.server));
    let effects: Vec<_> = before.iter().map(|_| format!("restarts {name}")).chain(effects).collect();
    if !effects.is_empty() && stdin().is_terminal() {
        session.confirm(&format!("Applying the changed spec {}.", effects.join(", ")))?;
    }
    let server: Server = session.api.call(Method::PUT, route, Some(&spec)).await?;
    note!("✓ {name} version {}", server.version);
    if server.wanted == Wanted::Stopped || server.suspended && before.is_none() {
        note!("warning: {name} is {}, and stays so", if server.suspended { "suspended" } else { "stopped" });
        return Ok(Vec::new());
    }
    if spec.per_machine {
        return instances::wait_for_rollout(session, &server).await.map(|()| vec![name]);
    }

    let stop =
        before.as_ref().and_then(|old| super::specs::with_estimated_timeouts(&old.spec)).map(|old| stop_time(&old));
    let extra = async {
        let specs = Specs::fetch(session).await;
        let names = moves.iter().map(|planned| &planned.server).filter(|other| **other != name).chain([&name]);
        names.map(|name| specs.restart_time(name)).fold(stop.unwrap_or_default(), Duration::saturating_add)
    };
    let session = &session.extended(extra).await;
    let mut started = Vec::new();
    // The prediction may also have moves that were under way before.
    let is_own = |other: &String| *other == name || spec.anti_affinity.contains(other);
    for moved in moves.iter().filter(|planned| planned.to.is_some() && is_own(&planned.server)) {
        wait_until_running(session, &moved.server, |server| server.machine != moved.from).await?;
        started.push(moved.server.clone());
    }
    if !moves.iter().any(|planned| planned.server == name) {
        // The old process may still be running, and must not end the wait. A control script reports no PID.
        let old = before.filter(|before| before.pid != Some(0)).map(|before| (before.token, before.pid));
        wait_until_running(session, &name, |server| old != Some((server.token, server.pid))).await?;
    }
    started.extend((!started.contains(&name)).then_some(name));
    Ok(started)
}

/// Prints warnings about a spec, and about the reloads of its config sets.
async fn warn_about_spec(session: &Session, name: &str, spec: &ServerSpec, is_unit: bool) {
    let mut warnings = vec![
        leaseward_http::desired::fence_warning(name, spec),
        leaseward_http::desired::variable_warning(name, spec),
        leaseward_core::internal::problems::check_timeout_warning(name, spec),
    ];
    for set in &spec.needs_sets {
        let Ok(route) = Route::set(set) else { continue };
        let Ok(policy) = session.api.get::<SetPolicy>(route.then("policy")).await else { continue };
        let policy = SetSpec::from(&policy);
        warnings.push(cwd_warning(name, spec, set, &policy));
        if policy.reload.as_ref().and_then(|hook| hook.server.as_ref()).is_none_or(|server| server.as_str() == name) {
            warnings.push(leaseward_core::internal::problems::reload_warning_among(
                set,
                &policy,
                [(name, spec, is_unit)].into_iter(),
            ));
        }
    }
    warnings.iter().flatten().for_each(|warning| note!("warning: {warning}"));
}

/// Prints what the candidates have found wrong with a spec's unit. If they refuse it, the real request says so.
async fn warn_about_unit(session: &Session, name: &str, spec: &ServerFile, existing: Option<&Server>, force: bool) {
    let (path, version) = (format!("servers/{name}.toml"), existing.map_or(0, |server| server.version));
    let change = SpecChange { path, version, toml: spec.to_toml().ok(), remove: false };
    let request =
        ApplySpecs { revision: StringU64(u64::MAX), max_ttl: None, force, widen_members: false, changes: vec![change] };
    let plan: Result<ApplyPlan, _> = session.api.call(Method::POST, "/v1/apply/plan", Some(&request)).await;
    plan.iter().flat_map(|plan| &plan.warnings).for_each(|warning| note!("warning: {warning}"));
}

/// Warns if a server seems to run in a tree that each version replaces. Only members know the set's real directory.
fn cwd_warning(name: &str, spec: &ServerSpec, set: &str, policy: &SetSpec) -> Option<String> {
    let cwd = spec.directory.as_ref().filter(|cwd| cwd.split('/').any(|part| part == set))?;
    let is_restarted = policy.reload.as_ref().is_some_and(|hook| hook.restart);
    (policy.layout == Layout::Tree && !is_restarted).then(|| {
        format!(
            "if `cwd` ({cwd}) is in the directory of config/{set}, server {name} sees a new version there only after a \
             restart; run `leaseward config policy {set} layout=files`, or set `reload.server={name} reload.restart=true`"
        )
    })
}

/// Returns whether applying the spec restarts a running server.
fn is_restarted(server: &Server, new: &ServerFile) -> bool {
    let is_equivalent = match (server.spec.to_spec(), new.to_spec()) {
        (Ok(old), Ok(new)) => old.runs_alike(&new) && (!server.spec.per_machine || old.check == new.check),
        // The cluster will report the invalid spec.
        _ => true,
    };
    let has_instances = !server.instances.is_empty() && server.phase != ServerPhase::Stopped;
    (server.pid.is_some() || has_instances) && !is_equivalent
}

/// Returns a file's spec with the cluster's values in place of its placeholders, and the server if it exists.
async fn with_stored_values(
    session: &Session,
    file: &Path,
    name: &str,
    spec: &ServerFile,
) -> Result<(ServerFile, Option<Server>), Diagnostic> {
    let existing = not_found_as_none(get(session, name).await)?;
    let live = existing.as_ref().map(|server| Spec::Server(server.spec.clone()));
    match spec_secrets::restored(&spec_file::origin(file), &Spec::Server(spec.clone()), live.as_ref())? {
        Spec::Server(spec) => Ok((spec, existing)),
        _ => unreachable!("a spec keeps its kind"),
    }
}

/// Reads a spec file, and returns the server's name with it.
pub(crate) fn open(file: &Path) -> Result<(String, ServerFile), Diagnostic> {
    #[derive(serde::Deserialize)]
    struct Named {
        name: Option<String>,
    }

    let (name, spec) = spec_file::read(file, toml_file::misplaced_keys::<ServerFile>, |text| {
        let Named { name } = toml_file::read(text, Code::BadValue)?;
        let spec: ServerFile = toml_file::read_except(text, Code::Invalid, &["name"])?;
        spec.to_stored().map_err(|problem| toml_file::locate(text, problem))?;
        Ok((name, spec))
    })?;
    Ok((spec_file::name(file, name)?, spec))
}
