//! `leaseward apply`: shows the effects of a folder's differences, commits them, and waits for the result.
//!
//! The cluster orders and validates the changes; see `apply.rs` in `leaseward-http`.

mod stages;
mod wait;

use std::io::{IsTerminal, stdin};
use std::time::Duration;

use leaseward_http::desired::{Kind, Spec};
use leaseward_http::model::{
    ApplyPlan, ApplyProgress, ApplySpecs, Problem, ServerList, ServiceList, SpecChange, StringU64, toml_file,
};
use leaseward_state::Code;
use leaseward_state::text::{HIDDEN, counted};
use reqwest::Method;
use serde_json::json;

use self::stages::stages;
use self::wait::{check_startable, wait_for_servers};
use super::diff::{Difference, Purpose, compare};
use crate::api::route::Route;
use crate::args::apply::ApplyArguments;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{
    Output, column, field, line, note, progress, {self},
};
use crate::server::specs::Specs;
use crate::server::steady::{Workload, wait_until_steady};
use crate::service::commands::{cycle_time, wait_until_active};
use crate::session::Session;
use crate::spec_machines;

/// Added to the default timeout for each change, because a plan runs the planner many times.
const TIME_PER_CHANGE: Duration = Duration::from_millis(200);

const REVIEW: &str = "review the conflict with `leaseward diff`, then apply again";

pub(crate) async fn run(session: &Session, arguments: &ApplyArguments) -> Result<(), Diagnostic> {
    let ApplyArguments { folder, prune, force, one_at_a_time, steady } = arguments;
    if *one_at_a_time && session.global.no_wait {
        let message = "--one-at-a-time must wait for each server, so it excludes --no-wait";
        return Err(Diagnostic::new(Code::BadValue, message).hint("omit one of them"));
    }
    let revision = StringU64(session.revision().await?);
    let (differences, workload) =
        compare(session, folder, if *prune { Purpose::Prune } else { Purpose::Apply }).await?;
    let (changes, extra): (Vec<_>, Vec<_>) = differences.iter().partition(|change| *prune || change.file.is_some());
    if !extra.is_empty() {
        note!("not in {}, and kept without --prune: {}", folder.file.display(), objects(extra.iter()));
    }
    if changes.is_empty() {
        // A job that is retried after a bad release must fail again.
        wait_until_steady(session, &workload, steady.stable_for).await?;
        note!("✓ nothing to change");
        return show(session, &changes, &ApplyPlan::default());
    }

    let files = changes.iter().filter_map(|change| change.file.as_ref());
    let candidates: Vec<_> = files.map(|file| (file.origin.as_str(), spec_machines::named_by(&file.spec))).collect();
    spec_machines::warn_about_unknown(session, &candidates).await;

    let apply_session = extended_session(session, changes.len());
    let job = Job { session, apply_session, revision, force: *force, stable_for: steady.stable_for };
    let shown_plan = job.plan(&changes).await?;
    show(session, &changes, &shown_plan)?;
    if session.api.is_dry_run() {
        return Ok(());
    }
    if confirm(session, &changes, &shown_plan, *one_at_a_time)? {
        let accepted = interruptions(&shown_plan);
        let now = interruptions(&job.plan(&changes).await?);
        if let Some(new) = now.iter().find(|effect| !accepted.contains(effect)) {
            let message = "the cluster changed during the confirmation; nothing was applied";
            return Err(Diagnostic::new(Code::OutdatedView, message)
                .cause(new)
                .hint("repeat the command to see the new effects"));
        }
    }
    match one_at_a_time {
        true => job.apply_in_stages(&changes, &shown_plan, workload).await,
        false => job.apply(&changes, &shown_plan, &workload).await,
    }
}

/// What stays the same during one apply.
struct Job<'a> {
    session: &'a Session,
    /// For the apply routes.
    apply_session: Session,
    /// From before the comparison.
    revision: StringU64,
    force: bool,
    stable_for: Duration,
}

impl Job<'_> {
    async fn plan(&self, changes: &[&Difference]) -> Result<ApplyPlan, Diagnostic> {
        plan(&self.apply_session, &request(changes, self.revision, self.force), changes).await
    }

    /// Commits changes, and waits until what they start and all of `workload` stay up.
    async fn apply(&self, changes: &[&Difference], plan: &ApplyPlan, workload: &Workload) -> Result<(), Diagnostic> {
        let session = self.session;
        let servers: ServerList = session.api.list("/v1/servers").await?;
        let services: ServiceList = session.api.list("/v1/services").await?;
        let specs = Specs::fetch(session).await;
        let stops = plan
            .servers
            .iter()
            .filter(|planned| planned.from.is_some())
            .map(|planned| specs.restart_time(&planned.server));
        let stops = stops.max().unwrap_or_default() + services.items.iter().map(cycle_time).max().unwrap_or_default();
        // The user has confirmed the plan.
        let widen_members = !plan.wider_members.is_empty();
        let request = ApplySpecs { widen_members, ..request(changes, self.revision, self.force) };
        commit(&self.apply_session.extended(async { stops }).await, &request).await?;
        note!("✓ applied {}", counted(changes.len(), "change"));
        if session.global.no_wait {
            return Ok(());
        }

        let started = wait_for_servers(&session.extended(async { stops }).await, changes, plan, &servers.items).await?;
        check_startable(plan, workload)?;
        for change in changes.iter().filter(|change| change.kind == Kind::Service && change.file.is_some()) {
            let before = services.items.iter().find(|service| service.name == change.name);
            wait_until_active(session, before, session.api.get(Route::service(&change.name)?).await?, None).await?;
        }
        let mut watched = workload.clone();
        watched.servers.extend(started.iter().filter(|name| !workload.servers.contains(name)).cloned());
        wait_until_steady(session, &watched, self.stable_for).await?;
        started.iter().for_each(|name| note!("✓ {name} is running"));
        Ok(())
    }

    /// Applies each change that interrupts a server by itself, and stops at the first failure.
    async fn apply_in_stages(
        &self,
        changes: &[&Difference],
        full_plan: &ApplyPlan,
        workload: Workload,
    ) -> Result<(), Diagnostic> {
        // The server at which an earlier job stopped has no change now, and must stop this job too.
        let is_changed =
            |name: &String| changes.iter().any(|change| change.kind == Kind::Server && change.name == *name);
        let unchanged = Workload::from_servers(workload.servers.iter().filter(|name| !is_changed(name)).cloned());
        let live: ServerList = self.session.api.list("/v1/servers").await?;
        let stages = stages(changes, full_plan, &live, async |some| self.plan(some).await.map(drop)).await?;
        let not_started =
            |error: Diagnostic| error.hint("nothing was applied; repair that server, or omit --one-at-a-time");
        wait_until_steady(self.session, &unchanged, self.stable_for).await.map_err(not_started)?;

        for (index, stage) in stages.iter().enumerate() {
            progress!("step {} of {}: {}", index + 1, stages.len(), objects(stage.iter()));
            let later: Vec<_> = stages[index + 1..].concat();
            let stage_servers = stage
                .iter()
                .filter(|change| change.kind == Kind::Server && change.file.is_some())
                .map(|change| change.name.clone());
            let watched = if later.is_empty() { workload.clone() } else { Workload::from_servers(stage_servers) };
            let applied = async { self.apply(stage, &self.plan(stage).await?, &watched).await };
            applied.await.map_err(|error| match later.is_empty() {
                true => error,
                false => error.hint(format!("not applied: {}", objects(later.iter()))),
            })?;
        }
        Ok(())
    }
}

/// Returns a session for the apply routes. It sends the request for a plan even in a dry run, and waits for stops even
/// with `--no-wait`, because the remaining changes depend on them.
fn extended_session(session: &Session, changes: usize) -> Session {
    let mut global = session.global.clone();
    let extra = if global.is_timeout_given { Duration::ZERO } else { TIME_PER_CHANGE * changes as u32 };
    (global.timeout, global.no_wait) = (global.timeout.saturating_add(extra), false);
    Session { api: session.api.clone().dry_run(None).extend_timeout(extra), output: session.output.clone(), global }
}

fn request(changes: &[&Difference], revision: StringU64, force: bool) -> ApplySpecs {
    let max_ttl = changes.iter().find_map(|change| match &change.live.as_ref()?.spec {
        Spec::Policy(policy) => Some(policy.max_ttl),
        _ => None,
    });
    let changes = changes.iter().map(|change| SpecChange {
        path: change.kind.path(&change.name).display().to_string(),
        version: change.live.as_ref().map_or(0, |live| live.version),
        // A node of an earlier release would store a placeholder.
        toml: change.file.as_ref().map(|file| {
            let restored = file.text.contains(HIDDEN).then(|| file.spec.to_file(&file.name).ok());
            restored.flatten().unwrap_or_else(|| file.text.clone())
        }),
        remove: change.file.is_none(),
    });
    ApplySpecs { revision, max_ttl, force, widen_members: false, changes: changes.collect() }
}

/// Returns the plan, or one error that lists every refusal.
async fn plan(session: &Session, request: &ApplySpecs, changes: &[&Difference]) -> Result<ApplyPlan, Diagnostic> {
    let plan: ApplyPlan = session.api.call(Method::POST, "/v1/apply/plan", Some(request)).await?;
    let Some(first) = plan.errors.first() else { return Ok(plan) };
    let describe = |Problem { part, code, detail, .. }: &Problem| match part.and_then(|part| changes.get(part as usize))
    {
        Some(Difference { file: Some(file), .. }) => {
            let keys = if *code == Code::NoEligibleMachine { "`labels` `candidates` `weight`" } else { "" };
            let line = [detail.as_str(), keys].into_iter().find_map(|key| toml_file::line_of(&file.text, key));
            format!("{}: line {}: {detail}", file.origin, line.unwrap_or(1))
        }
        Some(change) => format!("cannot remove {}: {detail}", change.object()),
        None => detail.clone(),
    };
    let hint = if first.code == Code::VersionConflict { REVIEW } else { &first.hint };
    Err(Diagnostic::new(&first.code, "the cluster refuses these specs; nothing was applied")
        .cause_lines(plan.errors.iter().map(describe).collect())
        .hint(hint))
}

fn show(session: &Session, changes: &[&Difference], plan: &ApplyPlan) -> Result<(), Diagnostic> {
    plan.warnings.iter().for_each(|warning| note!("warning: {warning}"));
    let effects =
        plan.servers.iter().map(|planned| &planned.sentence).chain(&plan.interruptions).chain(&plan.wider_members);
    if matches!(session.output, Output::Table | Output::Wide) {
        changes.iter().for_each(|change| line(&format!("{} {}", change.action(), change.object())));
        effects.for_each(|effect| line(&format!("  {effect}")));
        return Ok(());
    }
    // Only the formats for whole documents include the effects.
    if !matches!(session.output, Output::Json | Output::Yaml) {
        effects.for_each(|effect| note!("{effect}"));
    }
    let items: Vec<_> = changes.iter().map(|change| change.to_json()).collect();
    let document = json!({ "items": items, "servers": plan.servers, "interruptions": plan.interruptions });
    printer::list(&session.output, &document, &[column("OBJECT", |row| field(row, "name"))])
}

/// Returns the effects on what is running, without their estimated times.
fn interruptions(plan: &ApplyPlan) -> Vec<String> {
    let servers = plan.servers.iter().filter(|planned| planned.from.is_some());
    let servers = servers
        .map(|planned| format!("{} would {}", planned.server, if planned.to.is_some() { "restart" } else { "stop" }));
    servers.chain(plan.interruptions.iter().chain(&plan.wider_members).cloned()).collect()
}

/// Returns whether the user was prompted. As in `server apply`, a script needs no `--yes` for a restart.
fn confirm(session: &Session, changes: &[&Difference], plan: &ApplyPlan, is_staged: bool) -> Result<bool, Diagnostic> {
    let removed = objects(changes.iter().filter(|change| change.file.is_none()));
    // A failed command that was meant to write a policy leaves an empty file.
    let is_blank = |difference: &&&Difference| {
        difference.live.is_some() && difference.file.as_ref().is_some_and(|file| file.text.trim().is_empty())
    };
    let losses =
        [("This stops and removes", removed), ("An empty file resets", objects(changes.iter().filter(is_blank)))];
    let losses: Vec<_> = losses
        .iter()
        .filter(|(_, names)| !names.is_empty())
        .map(|(effect, names)| format!("{effect} {names}."))
        .chain(plan.wider_members.iter().map(|effect| format!("With the new `members`, {effect}.")))
        .collect();
    if !losses.is_empty() {
        session.confirm(&losses.join(" "))?;
    } else if stdin().is_terminal() && !interruptions(plan).is_empty() {
        let when = if is_staged { "one after another" } else { "at the same time" };
        session.confirm(&format!("The interruptions above begin {when}."))?;
    } else {
        return Ok(false);
    }
    Ok(!session.global.yes)
}

fn objects<'a>(changes: impl Iterator<Item = &'a &'a Difference>) -> String {
    changes.map(|change| change.object()).collect::<Vec<_>>().join(", ")
}

/// Repeats the request until no change remains.
async fn commit(session: &Session, request: &ApplySpecs) -> Result<(), Diagnostic> {
    let mut last = Vec::new();
    let is_complete = async || {
        let ApplyProgress { remaining } = session.api.call(Method::POST, "/v1/apply", Some(request)).await?;
        if let Some(object) = remaining.last().filter(|_| remaining != last) {
            progress!("  waiting for {object}; changes left: {}", remaining.len());
        }
        last = remaining;
        Ok(last.is_empty())
    };
    let Err(error) = session.until("the changes to be applied", is_complete).await else { return Ok(()) };
    let error = if last.is_empty() { error } else { error.cause(format!("applied, except for: {}", last.join(", "))) };
    Err(match Code::parse(&error.code) {
        Some(Code::VersionConflict | Code::AlreadyExists | Code::OutdatedView) => error.replace_hints(REVIEW),
        _ => error.hint("repeat the command to apply what remains"),
    })
}
