//! `leaseward service`: defines, moves and inspects services.

use std::io::{IsTerminal, stdin};
use std::path::Path;
use std::time::Duration;

use leaseward_http::model::toml_file::misplaced_keys;
use leaseward_http::model::{
    ActionOutcome, EventList, OperationPhase, ReplicaPhase, Service, ServiceFailure, ServiceFile, ServiceList,
    ServicePhase,
};
use leaseward_http::outcome::service::{defined, moved};
use reqwest::Method;
use serde_json::Value;

use super::output::{columns, print_service};
use crate::api::route::Route;
use crate::api::{not_found_as_none, unknown_key_as_none};
use crate::args::ServiceCommand;
use crate::output::diagnostic::Diagnostic;
use crate::output::outcome::report;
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

    let earlier = before.map_or(&[][..], |before| &before.failures);
    let (mut reported, mut ended) = (earlier.to_vec(), None);
    let has_ended = async || {
        let outcome;
        (service, outcome) = with_outcome(session, &name, target, earlier).await?;
        for failure in service.failures.iter().filter(|failure| !reported.contains(failure)) {
            note!("warning: {name} on {}: {}", failure.server, failure.why);
        }
        reported.clone_from(&service.failures);
        ended = Some(outcome).filter(ActionOutcome::has_ended);
        Ok(ended.is_some())
    };
    session.until(&format!("{name} to be active"), has_ended).await.map_err(|error| with_history(error, &name))?;

    match ended {
        Some(ActionOutcome { phase: OperationPhase::Done, sentence, .. })
            if service.phase == ServicePhase::Inactive =>
        {
            note!("warning: {sentence}");
            Ok(())
        }
        ended => ended.map_or(Ok(()), report),
    }
}

/// Returns a service, with the outcome of its move to `target`, or else of its new spec.
async fn with_outcome(
    session: &Session,
    name: &str,
    target: Option<&str>,
    earlier: &[ServiceFailure],
) -> Result<(Service, ActionOutcome), Diagnostic> {
    if let Some(to) = target
        && let Some(mut service) =
            unknown_key_as_none(session.api.get::<Service>(Route::service(name)?.with("moved_to", to)).await)?
        && let Some(outcome) = service.outcome.take()
    {
        return Ok((service, outcome));
    }
    let service = get(session, name).await?;
    let outcome = target.map_or_else(|| defined(&service, earlier), |to| moved(&service, to));
    Ok((service, outcome))
}

pub(crate) fn cycle_time(service: &Service) -> Duration {
    let round_ms = service.spec.position_timeout.map_or(0, leaseward_http::model::Duration::millis);
    Duration::from_millis(service.spec.to_spec().map_or(0, |spec| spec.cycle_ms()) + round_ms)
}

fn with_history(error: Diagnostic, name: &str) -> Diagnostic {
    error.hint(format!("leaseward service history {name}      show what happened"))
}
