//! `leaseward service`: defines, moves and inspects services.

use std::io::{IsTerminal, stdin};
use std::path::Path;
use std::time::Duration;

use leaseward_http::model::toml_file::misplaced_keys;
use leaseward_http::model::{EventList, ReplicaPhase, Service, ServiceFile, ServiceList, ServicePhase};
use leaseward_state::Code;
use reqwest::Method;
use serde_json::Value;

use super::output::{columns, print_service};
use crate::api::not_found_as_none;
use crate::api::route::Route;
use crate::args::ServiceCommand;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, column, field, note, wide};
use crate::session::Session;

pub(crate) async fn run(session: &Session, command: ServiceCommand) -> Result<(), Diagnostic> {
    let Session { api, output, .. } = session;
    match command {
        ServiceCommand::Ls => {
            let list = || async { printer::list(output, &api.list::<ServiceList>("/v1/services").await?, &columns()) };
            session.show(list).await
        }
        ServiceCommand::Get { name } => {
            session.show(|| async { print_service(output, &get(session, &name).await?) }).await
        }
        ServiceCommand::History { name } => {
            let route = Route::service(&name)?.then("history");
            let columns = [
                column("TIME", |event| field(event, "at")),
                wide("BY", |event| field(event, "data.principal")),
                column("EVENT", |event| field(event, "text")),
            ];
            session.show(|| async { printer::list(output, &api.get::<EventList>(&route).await?, &columns) }).await
        }
        ServiceCommand::Apply { files } => {
            if api.is_dry_run() && files.len() > 1 {
                note!("warning: --dry-run predicts only the effect of the first file");
            }
            for (name, spec) in files.iter().map(|file| open(file)).collect::<Result<Vec<_>, _>>()? {
                apply(session, &name, &spec).await?;
            }
            Ok(())
        }
        ServiceCommand::Move { name, to, force } => {
            let before = get(session, &name).await?;
            // A warning, so that it also appears with `--yes` and `--dry-run`.
            let target = before.replicas.iter().find(|replica| force && replica.server == to);
            if let Some(loss) = target.and_then(|replica| replica.loss_if_forced.as_ref()) {
                note!("warning: --force loses {loss}");
            }
            session.confirm(&format!("This deactivates {name} and activates it on {to}."))?;

            let is_joining = |service: &Service| {
                service.spec.position.is_some()
                    && service
                        .replicas
                        .iter()
                        .any(|replica| replica.server == to && replica.phase == ReplicaPhase::Joining)
            };
            if is_joining(&before) && !force && !session.global.no_wait {
                let has_joined = async || Ok(!is_joining(&get(session, &name).await?));
                session.until(&format!("{to} to follow the primary"), has_joined).await?;
            }

            let route = Route::service(&name)?.then("move").with("to", &to).forced(force);
            let service = api.call(Method::POST, route, None::<&()>).await?;
            wait_until_active(session, Some(&before), service, Some(&to)).await
        }
        ServiceCommand::Rm { name } => remove(session, &name).await,
    }
}

async fn get(session: &Session, name: &str) -> Result<Service, Diagnostic> {
    session.api.get(Route::service(name)?).await
}

/// Reads a spec file, and returns the service's name with it.
fn open(file: &Path) -> Result<(String, ServiceFile), Diagnostic> {
    let spec = crate::spec_file::read(file, misplaced_keys::<ServiceFile>, ServiceFile::from_toml)?;
    Ok((crate::spec_file::name(file, spec.name.clone())?, spec))
}

async fn apply(session: &Session, name: &str, spec: &ServiceFile) -> Result<(), Diagnostic> {
    let before = not_found_as_none(get(session, name).await)?;
    if let Some(Service { server: Some(host), spec: old, .. }) = &before
        && let (Ok(old), Ok(new)) = (old.to_spec(), spec.to_spec())
        && !(old.activates_alike(&new) && (spec.candidates.contains(host) || old.candidates == new.candidates))
        && stdin().is_terminal()
    {
        session.confirm(&format!("Applying the changed spec deactivates {name} and activates it again."))?;
    }
    let service: Service = session.api.call(Method::PUT, Route::service(name)?, Some(spec)).await?;
    note!("✓ {name} version {}", service.version);
    wait_until_active(session, before.as_ref(), service, None).await
}

async fn remove(session: &Session, name: &str) -> Result<(), Diagnostic> {
    let service = get(session, name).await?;
    session.confirm(&format!("This deactivates and deletes service {name}."))?;
    let _: Value = session.api.call(Method::DELETE, Route::service(name)?, None::<&()>).await?;
    if !session.global.no_wait {
        let session = &session.extended(async { cycle_time(&service) }).await;
        let is_gone = async || Ok(not_found_as_none(get(session, name).await)?.is_none_or(|service| !service.removing));
        session.until(&format!("the removal of {name}"), is_gone).await.map_err(|error| with_history(error, name))?;
        note!("✓ {name} deleted");
    }
    Ok(())
}

/// Waits until a service is active, has no possible host, or has failed on `target` or else twice on one server.
pub(crate) async fn wait_until_active(
    session: &Session,
    before: Option<&Service>,
    mut service: Service,
    target: Option<&str>,
) -> Result<(), Diagnostic> {
    if session.global.no_wait {
        return printer::object(&session.output, &service, &columns());
    }

    let attempts =
        if target.is_some() { 1 } else { service.spec.candidates.len().max(service.replicas.len()) as u32 + 1 };
    let time = before.map_or(Duration::ZERO, cycle_time) + cycle_time(&service) * attempts;
    let session = &session.extended(async { time }).await;
    let name = service.name.clone();

    let mut reported = before.map(|before| before.failures.clone()).unwrap_or_default();
    let is_settled = async || {
        service = get(session, &name).await?;
        let mut has_failed = false;
        for failure in service.failures.iter().filter(|failure| !reported.contains(failure)) {
            note!("warning: {name} on {}: {}", failure.server, failure.why);
            has_failed |= target.map_or(failure.count > 1, |target| target == failure.server);
        }
        reported.clone_from(&service.failures);
        Ok(has_failed || matches!(service.phase, ServicePhase::Active | ServicePhase::Inactive))
    };
    session.until(&format!("{name} to be active"), is_settled).await.map_err(|error| with_history(error, &name))?;

    for replica in service.replicas.iter().filter(|replica| replica.phase == ReplicaPhase::Failing) {
        note!("warning: {name} on {}: {}", replica.server, replica.status);
    }
    let is_failing = service.replicas.iter().any(|replica| replica.phase == ReplicaPhase::Failing);
    match service.phase {
        ServicePhase::Active if target.is_none() || target == service.server.as_deref() => {
            note!("✓ {name} is {}", service.status);
        }
        ServicePhase::Inactive if target.is_none() && service.failures.is_empty() && !is_failing => {
            note!("warning: {name} is inactive: {}", service.status);
        }
        _ => {
            let message = format!("{name} was not activated on {}", target.unwrap_or("any candidate"));
            let error = Diagnostic::new(Code::ServiceFailed, format!("{message}; its status: {}", service.status));
            return Err(with_history(error.exit(1), &name));
        }
    }
    Ok(())
}

pub(crate) fn cycle_time(service: &Service) -> Duration {
    let round_ms = service.spec.position_timeout.map_or(0, leaseward_http::model::Duration::millis);
    Duration::from_millis(service.spec.to_spec().map_or(0, |spec| spec.cycle_ms()) + round_ms)
}

fn with_history(error: Diagnostic, name: &str) -> Diagnostic {
    error.hint(format!("leaseward service history {name}      show what happened"))
}
