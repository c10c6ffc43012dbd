//! `leaseward policy` and `leaseward maintenance`: cluster-wide failover settings.

use leaseward_http::model::{BeginPause, Duration, KeyPolicy, LeasePolicy, Policy};
use leaseward_state::Code;
use leaseward_state::limits::{TTL_MS_MAX, TTL_MS_MIN};
use reqwest::Method;
use serde_json::{Value, json};

use crate::api::route::Route;
use crate::args::{MaintenanceCommand, PolicyCommand};
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, column, field, line, note};
use crate::session::Session;
use crate::spec_machines;

const LEASE_POLICY: &str = "/v1/policy/leases";
const KEY_POLICY: &str = "/v1/policy/keys";

pub(crate) async fn run(session: &Session, command: PolicyCommand) -> Result<(), Diagnostic> {
    match command {
        PolicyCommand::Get => session.show(|| async { show(session, &get(session).await?) }).await,
        PolicyCommand::Set { values, force } => change(session, &values, force).await,
    }
}

/// Returns all keys of the policy.
async fn get(session: &Session) -> Result<Value, Diagnostic> {
    let mut policy: Value = session.api.get("/v1/policy").await?;
    let LeasePolicy { max_ttl, .. } = session.api.get(LEASE_POLICY).await?;
    let keys: KeyPolicy = session.api.get(KEY_POLICY).await?;
    policy["max_ttl"] = json!(max_ttl);
    policy["key_history_revisions"] = json!(keys.effective_revisions);
    policy["key_history_bytes"] = json!(keys.effective_bytes);
    Ok(policy)
}

async fn change(session: &Session, pairs: &[String], force: bool) -> Result<(), Diagnostic> {
    // All values are checked before the first request, so that a bad one leaves the other keys unchanged.
    let mut policy: Value = session.api.get("/v1/policy").await?;
    let (mut max_ttl, mut keys, mut has_other_keys) = (None, None, false);
    for pair in pairs {
        match pair.split_once('=') {
            Some(("max_ttl", text)) => max_ttl = Some(parse_max_ttl(text)?),
            Some((key @ ("key_history_revisions" | "key_history_bytes"), text)) => {
                let current = match keys {
                    Some(current) => current,
                    None => session.api.get(KEY_POLICY).await?,
                };
                keys = Some(with_key_limit(current, key, text)?);
            }
            _ => {
                set(&mut policy, pair)?;
                has_other_keys = true;
            }
        }
    }

    if has_other_keys {
        let condition = match policy["version"].as_u64().unwrap_or(0) {
            0 => ("If-None-Match", "*".to_owned()),
            version => ("If-Match", format!("\"v{version}\"")),
        };
        let route = Route::from("/v1/policy").forced(force);
        let policy: Policy = session.api.send(Method::PUT, route, Some(&policy), &[condition]).await?;
        spec_machines::warn_about_unknown(session, &[("policy", &policy.candidates)]).await;
        note!("✓ policy version {}", policy.version);
    }
    if let Some(max_ttl) = max_ttl {
        let _: Value = session.api.call(Method::PUT, LEASE_POLICY, Some(&json!({ "max_ttl": max_ttl }))).await?;
        note!("✓ max_ttl is {max_ttl}; earlier backups keep their own limit");
    }
    if let Some(keys) = keys {
        let KeyPolicy { effective_revisions, effective_bytes, .. } =
            session.api.call(Method::PUT, KEY_POLICY, Some(&keys)).await?;
        note!("✓ the history of keys keeps at most {effective_revisions} revisions and {effective_bytes} bytes");
    }
    Ok(())
}

fn with_key_limit(mut keys: KeyPolicy, key: &str, text: &str) -> Result<KeyPolicy, Diagnostic> {
    let bad =
        |reason: String| Diagnostic::new(Code::BadValue, format!("`{key}`: {reason}")).hint("0 selects the default");
    if key == "key_history_bytes" {
        keys.key_history_bytes = leaseward_state::value::size(text).map_err(|error| bad(error.to_string()))?;
    } else {
        keys.key_history_revisions = text.parse().map_err(|_| bad(format!("`{text}` is not a whole number")))?;
    }
    keys.validate().map_err(|problem| Diagnostic::new(&problem.code, problem.detail).hint("0 selects the default"))?;
    Ok(keys)
}

/// Checks the range too, so that a bad value leaves the other keys unchanged.
pub(crate) fn parse_max_ttl(text: &str) -> Result<Duration, Diagnostic> {
    let ttl: Duration = text.parse().map_err(|error| Diagnostic::new(Code::BadValue, format!("`max_ttl`: {error}")))?;
    if !(TTL_MS_MIN..=TTL_MS_MAX).contains(&ttl.millis()) {
        return Err(Diagnostic::new(Code::TtlOutOfRange, format!("`max_ttl` must be between 200ms and 1d, not {ttl}")));
    }
    Ok(ttl)
}

fn show(session: &Session, policy: &Value) -> Result<(), Diagnostic> {
    match session.output {
        Output::Table | Output::Wide => {
            for (key, _) in policy.as_object().into_iter().flatten() {
                line(&format!("{key:<21} {}", field(policy, key)));
            }
            Ok(())
        }
        _ => printer::object(&session.output, policy, &[column("VERSION", |policy| field(policy, "version"))]),
    }
}

/// Sets one key, keeping the kind of value that it has.
pub(crate) fn set(policy: &mut Value, pair: &str) -> Result<(), Diagnostic> {
    let bad =
        |message: String| Diagnostic::new(Code::BadValue, message).hint("leaseward policy get      list the keys");
    let (key, text) = pair.split_once('=').ok_or_else(|| bad(format!("`{pair}` is not KEY=VALUE")))?;
    let slot = policy.get_mut(key).filter(|_| !matches!(key, "version" | "maintenance"));
    let slot = slot.ok_or_else(|| bad(format!("unknown or read-only policy key `{key}`")))?;
    *slot = match slot {
        _ if key == "config_bytes_max" => {
            leaseward_state::value::size(text).map_err(|error| bad(format!("`{key}`: {error}")))?.into()
        }
        Value::Number(_) => text.parse::<u64>().map_err(|_| bad(format!("`{key}` must be a whole number")))?.into(),
        Value::Array(_) => text.split(',').filter(|name| !name.is_empty()).collect::<Vec<_>>().into(),
        _ => text.into(),
    };
    Ok(())
}

pub(crate) async fn maintenance(session: &Session, command: MaintenanceCommand) -> Result<(), Diagnostic> {
    let policy: Policy = match command {
        MaintenanceCommand::On { message, lasting } => {
            let request = BeginPause { reason: message, lasting: lasting.map(Into::into) };
            session.api.call(Method::POST, "/v1/maintenance", Some(&request)).await?
        }
        MaintenanceCommand::Off => session.api.call(Method::DELETE, "/v1/maintenance", None::<&()>).await?,
    };
    match policy.maintenance {
        None => note!("✓ maintenance mode is off: the leader moves and restarts servers again"),
        Some(pause) => {
            let end = pause
                .until
                .map_or_else(|| "until `leaseward maintenance off`".to_owned(), |until| format!("until {until}"));
            note!("✓ maintenance mode is on: no automatic moves or restarts {end}");
            note!("warning: servers still stop if their machine loses the quorum or the leasing database");
        }
    }
    Ok(())
}
