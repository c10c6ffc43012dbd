//! Commands that control how members apply a config set: policy, pins, rollouts, resyncs and keys.

use std::io::{IsTerminal as _, stdin};
use std::path::{Path, PathBuf};

use leaseward_http::model::{
    ConfigSet, PinView, Problem, Reason, Resync, RolloutCommand, SetPolicy, SteerRollout, Unpin,
};
use leaseward_state::Code;
use leaseward_state::config::spec::SetSpec;
use leaseward_sync::format::secret::Key;
use reqwest::Method;
use toml::Value;

use super::checks;
use super::monitor::rollout_line;
use crate::api::not_found_as_none;
use crate::api::route::Route;
use crate::args::RolloutAction;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, column, field, line, note};
use crate::server::specs::Specs;
use crate::session::{Session, current_user};

const LIST_KEYS: &str = "leaseward config policy SET      list the keys";

fn refused(message: impl Into<String>) -> Diagnostic {
    Diagnostic::new(Code::BadValue, message).hint(LIST_KEYS)
}

fn diagnostic(problem: Box<Problem>) -> Diagnostic {
    let diagnostic = Diagnostic::new(&problem.code, problem.detail);
    if problem.hint.is_empty() { diagnostic } else { diagnostic.hint(problem.hint) }
}

pub(super) async fn policy(
    session: &Session,
    set: &str,
    values: &[String],
    file: Option<PathBuf>,
) -> Result<(), Diagnostic> {
    let route = Route::set(set)?.then("policy");
    if values.is_empty() && file.is_none() {
        return session
            .show(|| async {
                let policy: SetPolicy = session.api.get(&route).await?;
                match session.output {
                    Output::Table | Output::Wide => {
                        printer::toml(&policy.to_toml().map_err(diagnostic)?);
                        Ok(())
                    }
                    _ => printer::object(&session.output, &policy, &[column("DRIFT", |policy| field(policy, "drift"))]),
                }
            })
            .await;
    }

    let current: Option<ConfigSet> = not_found_as_none(session.api.get(Route::set(set)?).await)?;
    let version = current.as_ref().map_or(0, |set| set.policy_version);
    let live = current.as_ref().filter(|set| set.version > 0).map(|set| set.policy.clone());
    let (policy, table) = match &file {
        Some(file) => read_policy(file)?,
        None => with_values(&current.map(|set| set.policy).unwrap_or_default(), values)?,
    };

    let added = live.as_ref().and_then(|before| SetSpec::from(before).members_added_by(&SetSpec::from(&policy)));
    if let Some(file) = file
        && table.is_empty()
    {
        session.confirm(&format!(
            "{} is empty: this resets the policy of {set}, so every machine gets the set, without hooks or `ignore`.",
            crate::spec_file::origin(&file)
        ))?;
    } else if let Some(added) = &added {
        session.confirm(&format!("With the new `members`, the files of {set} also go to {added}."))?;
    }

    checks::warn_about_selectors(session, set, &policy).await;
    if live
        .as_ref()
        .is_some_and(|before| before.directory.as_ref().map(Path::new) != policy.directory.as_ref().map(Path::new))
    {
        let message = format!(
            "All members without their own target for {set} now install it in {}. The files in its old directory stay, \
             and get no more updates.",
            policy.directory.as_deref().unwrap_or("their default directory")
        );
        tell_or_confirm(session, &message)?;
    }
    if live.is_some_and(|before| skips_rollout(&before, &policy)) {
        let message = format!(
            "This can change the files of {set}. Policy changes have no rollout: all members apply them \
             immediately, without canaries or automatic rollback."
        );
        tell_or_confirm(session, &message)?;
    }
    if policy.reload.is_some() {
        Specs::fetch(session).await.warn_about_reload(set, &policy);
    }

    // Fail instead of overwriting a policy that another client has changed since it was read.
    let condition = match version {
        0 => ("If-None-Match", "*".to_owned()),
        version => ("If-Match", format!("\"v{version}\"")),
    };
    let headers = [condition];
    match session.api.send::<SetPolicy>(Method::PUT, &route, Some(&policy), &headers).await {
        // Older nodes refuse this parameter, so it is sent only when needed.
        Err(error) if error.reason == Some(Reason::WiderMembers) && added.is_some() => {
            session.api.send(Method::PUT, route.with("widen_members", true), Some(&policy), &headers).await?
        }
        sent => sent?,
    };
    note!("✓ policy v{} of {set}", version + 1);
    Ok(())
}

/// Reads a policy file. Also returns the keys that it states.
fn read_policy(file: &Path) -> Result<(SetPolicy, toml::Table), Diagnostic> {
    let origin = crate::spec_file::origin(file);
    let text =
        crate::spec_file::text(file).map_err(|error| Diagnostic::new(Code::BadValue, format!("{origin}: {error}")))?;
    let table = text.parse().unwrap_or_default();
    refuse_vars(&table)?;
    let invalid = |problem: Box<Problem>| Diagnostic::new(&problem.code, format!("{origin}: {}", problem.detail));
    Ok((SetPolicy::from_toml(&text).map_err(|problem| invalid(problem).hint(LIST_KEYS))?, table))
}

/// Applies the `KEY=VALUE` arguments to a policy. Also returns the result's keys.
fn with_values(policy: &SetPolicy, values: &[String]) -> Result<(SetPolicy, toml::Table), Diagnostic> {
    let text = policy.to_toml().map_err(diagnostic)?;
    let mut table: toml::Table = text.parse().map_err(|error: toml::de::Error| refused(error.to_string()))?;
    for pair in values {
        assign(&mut table, pair)?;
    }
    refuse_vars(&table)?;
    let invalid = |problem: Box<Problem>| Diagnostic::new(&problem.code, problem.detail).hint(LIST_KEYS);
    Ok((SetPolicy::from_table(&table).map_err(invalid)?, table))
}

fn refuse_vars(table: &toml::Table) -> Result<(), Diagnostic> {
    if !table.contains_key("vars") {
        return Ok(());
    }
    let message = "`vars` is not a policy key: variables are versioned with the set, in its file @vars.toml";
    Err(Diagnostic::new(Code::UnknownKey, message).hint("write lines such as `port = 8080` there, and publish"))
}

/// Asks a person to confirm. A script gets only the message.
fn tell_or_confirm(session: &Session, message: &str) -> Result<(), Diagnostic> {
    if stdin().is_terminal() && !session.global.yes {
        return session.confirm(message);
    }
    note!("{message}");
    Ok(())
}

/// Returns whether the change alters the rendered files of a set that otherwise rolls out in steps.
fn skips_rollout(before: &SetPolicy, next: &SetPolicy) -> bool {
    let renders_same =
        (before.overlays, before.templates, &before.owner) == (next.overlays, next.templates, &next.owner);
    !renders_same && (next.rollout.canaries > 0 || next.rollout.max_unavailable > 0)
}

/// Sets `a.b=value`. A value that is not valid TOML is a string.
pub(crate) fn assign(table: &mut toml::Table, pair: &str) -> Result<(), Diagnostic> {
    let (key, text) = pair.split_once('=').ok_or_else(|| refused(format!("`{pair}` is not KEY=VALUE")))?;
    let value = format!("v = {text}")
        .parse::<toml::Table>()
        .ok()
        .and_then(|mut table| table.remove("v"))
        // A numeric user ID is a string, like a user name.
        .filter(|value| !matches!(key, "owner" | "check.user" | "reload.user") || !value.is_integer())
        .unwrap_or_else(|| Value::String(text.to_owned()));
    let value = match value {
        Value::String(list) if key == "keys" && !list.starts_with('[') => {
            list.split(',').map(str::trim).collect::<Vec<_>>().into()
        }
        other => other,
    };

    let mut current_table = table;
    let mut parts = key.split('.').peekable();
    while let Some(part) = parts.next() {
        if parts.peek().is_none() {
            match text {
                "" => drop(current_table.remove(part)),
                _ => drop(current_table.insert(part.to_owned(), value)),
            }
            return Ok(());
        }
        let inner = current_table.entry(part.to_owned()).or_insert_with(|| Value::Table(toml::Table::new()));
        current_table =
            inner.as_table_mut().ok_or_else(|| refused(format!("cannot set `{key}`: `{part}` is not a table")))?;
    }
    Ok(())
}

pub(super) async fn rollout(session: &Session, set: &str, action: RolloutAction) -> Result<(), Diagnostic> {
    let action = match action {
        RolloutAction::Show => {
            return session
                .show(|| async {
                    let config_set: ConfigSet = session.api.get(Route::set(set)?).await?;
                    match (&config_set.rollout, &session.output) {
                        (Some(rollout), Output::Table | Output::Wide) => {
                            line(&rollout_line(rollout));
                            Ok(())
                        }
                        (None, Output::Table | Output::Wide) => {
                            let ConfigSet { version, in_sync, members, .. } = config_set;
                            line(&format!(
                                "{set} v{version} is released to all members: {in_sync} of {members} in sync"
                            ));
                            Ok(())
                        }
                        (rollout, output) => {
                            printer::object(output, rollout, &[column("VERSION", |rollout| field(rollout, "version"))])
                        }
                    }
                })
                .await;
        }
        RolloutAction::Halt => RolloutCommand::Halt,
        RolloutAction::Resume => RolloutCommand::Resume,
        RolloutAction::Abort => RolloutCommand::Abort,
        RolloutAction::Finish => RolloutCommand::Finish,
    };

    let route = Route::set(set)?.then("rollout");
    if action == RolloutCommand::Abort {
        session.confirm(&format!("This aborts the rollout and rolls back {set} on every member."))?;
    }

    let request = SteerRollout { action, by: current_user() };
    let config_set: ConfigSet =
        session.api.call(Method::POST, route, Some(&request)).await.map_err(|error| {
            match error.code == Code::OutdatedView {
                true => Diagnostic::new(
                    Code::OutdatedView,
                    format!("{set} has no rollout in progress, or a newer one has started"),
                )
                .hint(format!("leaseward config rollout {set}      show the current rollout"))
                .hint(format!("leaseward config history {set}      list versions for `config rollback`")),
                false => error,
            }
        })?;

    match &config_set.rollout {
        Some(rollout) => note!("✓ {}", rollout_line(rollout)),
        None if request.action == RolloutCommand::Abort => {
            note!("✓ {set} rolled back: v{} is released to all members", config_set.version);
        }
        None => note!("✓ {set} v{} is released to all members", config_set.version),
    }
    Ok(())
}

pub(super) async fn pin(
    session: &Session,
    set: &str,
    machine: Option<String>,
    version: Option<u64>,
    reason: String,
) -> Result<(), Diagnostic> {
    let targets = machine.clone().unwrap_or_else(|| "every member".into());
    let request = PinView { machine, version, by: current_user(), why: reason };
    let _: ConfigSet = session.api.call(Method::POST, Route::set(set)?.then("pin"), Some(&request)).await?;
    let pinned_at = version.map_or("its current files".to_owned(), |version| format!("v{version}"));
    note!("✓ {set}: {targets} is pinned to {pinned_at}");
    Ok(())
}

pub(super) async fn unpin(session: &Session, set: &str, machine: Option<String>) -> Result<(), Diagnostic> {
    let request = Unpin { machine: machine.clone() };
    let config_set: ConfigSet = session.api.call(Method::POST, Route::set(set)?.then("unpin"), Some(&request)).await?;
    let remaining_pins: Vec<Option<&str>> = config_set.pins.iter().map(|pin| pin.machine.as_deref()).collect();
    match machine {
        Some(machine) if remaining_pins.contains(&None) => {
            note!("✓ {machine} still follows the set-wide pin; to remove it: leaseward config unpin {set}");
        }
        Some(machine) => note!("✓ {set}: {machine} is unpinned"),
        None if remaining_pins.is_empty() => note!("✓ {set}: every member is unpinned"),
        None => {
            let remaining_pins: Vec<&str> = remaining_pins.into_iter().flatten().collect();
            note!("✓ {set}: every member is unpinned except {}: unpin each with --machine", remaining_pins.join(", "));
        }
    }
    Ok(())
}

pub(super) async fn sync(session: &Session, set: &str, machines: Vec<String>) -> Result<(), Diagnostic> {
    let targets = if machines.is_empty() { "every member".to_owned() } else { machines.join(", ") };
    let request = Resync { machines };
    if session.api.is_dry_run() {
        note!("a resync of {set} would discard edits made by hand on {targets}");
    }
    let config_set: ConfigSet = session.api.call(Method::POST, Route::set(set)?.then("sync"), Some(&request)).await?;
    let as_is = config_set.pins.iter().filter(|pin| pin.version.is_none()).map(|pin| pin.machine.as_ref());
    let mut as_is = as_is
        .filter(|machine| machine.is_none_or(|name| request.machines.is_empty() || request.machines.contains(name)));
    let pinned = if as_is.next().is_some() { "; members pinned with --as-is are left unchanged" } else { "" };
    note!("✓ resync of {set} requested on {targets}; it discards edits made by hand{pinned}");
    Ok(())
}

pub(super) fn key(file: &Path, create: bool) -> Result<(), Diagnostic> {
    let key = if create { Key::create(file) } else { Key::read(file) };
    let key = key.map_err(|error| Diagnostic::new(error.code(), error.to_string()))?;
    line(&key.fingerprint());
    if create {
        note!(
            "✓ key created; copy {} to every member, readable only by the agent, and add it to machine.keys",
            file.display()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_value_is_named_by_its_key_and_not_by_a_line() {
        for (pair, named) in [
            ("drift=fix", "`drift`"),
            ("rollout.canarys=1", "`canaries`"),
            ("scan_each=soon", "`scan_each`"),
            ("directory=etc", "`directory`"),
        ] {
            let error = with_values(&SetPolicy::default(), &[pair.to_owned()]).unwrap_err().to_string();
            assert!(error.contains(named) && !error.contains("line ") && !error.contains("openapi"), "{error}");
        }
    }

    #[test]
    fn assignment_sets_a_nested_key_and_an_empty_value_removes_it() {
        let mut table = toml::Table::new();
        for pair in
            ["drift=repair", "rollout.canaries=1", "check.command=[\"nginx\", \"-t\"]", "scan_each=5s", "key=x", "key="]
        {
            assign(&mut table, pair).unwrap();
        }
        assign(&mut table, "owner=33").unwrap();
        let policy = SetPolicy::from_toml(&toml::to_string(&table).unwrap()).unwrap();
        assert_eq!(policy.owner.as_deref(), Some("33"));
        assert_eq!(policy.rollout.canaries, 1);
        assert_eq!(policy.check.unwrap().command, ["nginx", "-t"]);
        assert_eq!(policy.key, None);
        assert!(assign(&mut table, "drift.x=1").is_err());
        assert!(assign(&mut table, "nonsense").is_err());
    }
}
