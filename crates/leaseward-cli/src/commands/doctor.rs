//! `leaseward doctor`: checks that this machine can run servers, and that fencing holds under injected faults.
//! `machine check`, `init` and `join` share its checks.
//!
//! Invariants:
//! - `doctor` contacts a cluster only with `--cluster`, and then only reads.
//! - The leasing database in the settings is only read.
//! - No file or process is left behind, even after an interrupt.
//! - The watchdog device is never opened, because opening it starts its countdown.

mod certificate;
mod fence;
mod fence_hook;
mod leasing;
mod node;
mod progress;
mod ssh;
mod workload;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use leaseward_machine::doctor::checkup::{
    Finding, State, bad, {self},
};
use leaseward_machine::doctor::directory;
use leaseward_os::spawn_blocking;
use leaseward_state::Code;
use serde::Serialize;

use self::workload::Workload;
use crate::args::{DoctorArguments, Global};
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{
    Output, column, field, note, {self},
};
use crate::session::Session;
use crate::settings::Settings;

pub(crate) use self::fence::hangup_is_ignored;

/// The agent's default settings file.
const SETTINGS: &str = "/etc/leaseward/leaseward.toml";

/// Preflight takes milliseconds. The limit is this long so that a busy machine never fails.
const PREFLIGHT_HUNG_AFTER: Duration = Duration::from_secs(60);

/// What `machine check` tests besides the machine itself.
pub(crate) struct Inputs<'a> {
    pub(crate) specs: &'a [PathBuf],
    pub(crate) policies: &'a [PathBuf],
    pub(crate) ssh: &'a [String],
    pub(crate) ssh_options: &'a [String],
}

/// What the checks have found.
#[derive(Debug, Serialize)]
struct Checkup {
    healthy: bool,
    items: Vec<Finding>,
}

/// Returns 0 if nothing failed, nothing survived and every trial was done, otherwise 1.
pub(crate) async fn run(global: Global, mut doctor: DoctorArguments) -> Result<u8, Diagnostic> {
    let output = &Output::parse(&global.output)?;
    let mut settings = doctor.config.as_deref().map(Settings::read).transpose()?;
    let mut settings_finding = None;
    if settings.is_none() && doctor.data.is_none() && !doctor.fence && !matches!(std::fs::exists(SETTINGS), Ok(false)) {
        match Settings::read(SETTINGS.as_ref()) {
            Ok(installed) => (settings, doctor.config) = (Some(installed), Some(SETTINGS.into())),
            Err(error) => {
                let fact = format!("the data disk was not checked: {}", error.message());
                settings_finding =
                    Some(bad("settings", State::Warning, fact, "run as root, correct the file, or pass --data"));
            }
        }
    }

    if let Some(settings) = &mut settings {
        doctor.watchdog = doctor.watchdog.or(settings.machine.watchdog.clone());
        match &doctor.data {
            Some(data) => settings.node.data.clone_from(data),
            // The agent creates its data directory.
            None => doctor.data = Some(directory::nearest_existing(&settings.node.data)),
        }
    }

    if doctor.fence {
        return fence::run(output, doctor).await;
    }

    let (inputs, limit) = (&doctor.inputs, global.timeout);
    let mut workload = Workload::read(&inputs.file, &inputs.policy)?;
    let (data, watchdog) = (data(&doctor), doctor.watchdog.clone());
    let findings = spawn_blocking(move || checkup::inspect(&data, watchdog.as_deref())).await;
    let mut items = findings.map_err(|error| broken(error.to_string()))?;
    items.extend(settings_finding);

    if let Some((settings, config)) = settings.as_ref().zip(doctor.config.as_deref()) {
        items.extend(leasing::check(settings, config).await);
    }
    if doctor.cluster {
        items.extend(workload.add_cluster(&Session::new(global)?.api, settings.as_ref(), true).await);
    }
    items.extend(workload.check(settings.as_ref(), limit).await);
    items.extend(ssh::check(&inputs.ssh, &inputs.ssh_option, limit).await);

    print(output, items)
}

fn data(doctor: &DoctorArguments) -> PathBuf {
    doctor.data.clone().unwrap_or_else(std::env::temp_dir)
}

/// Runs `leaseward machine check`.
pub(crate) async fn check_machine(
    session: &Session,
    config: Option<PathBuf>,
    offline: bool,
    inputs: Inputs<'_>,
) -> Result<(), Diagnostic> {
    let (global, limit) = (&session.global, session.global.timeout);
    let config = config.or_else(|| Some(PathBuf::from(SETTINGS)).filter(|path| path.exists()));
    let settings = config.as_deref().map(Settings::read).transpose()?;
    let mut workload = Workload::read(inputs.specs, inputs.policies)?;
    let mut items = node::kernel(settings.as_ref().is_none_or(Settings::is_machine));
    match settings.clone() {
        Some(settings) => items.extend(run_with_timeout(limit, move || node::devices(&settings)).await),
        None => {
            let fact = format!("{SETTINGS} not found, so directories were not checked");
            items.push(bad("settings", State::Warning, fact, "pass this machine's settings with --config FILE"));
        }
    }
    if !offline {
        if let Some((settings, config)) = settings.as_ref().zip(config.as_deref()) {
            items.extend(leasing::check(settings, config).await);
            items.extend(certificate::check(settings).await);
        }
        let required = global.addr.is_some() || global.context.is_some();
        items.extend(workload.add_cluster(&session.api, settings.as_ref(), required).await);
    }
    items.extend(workload.check(settings.as_ref(), limit).await);
    items.extend(ssh::check(inputs.ssh, inputs.ssh_options, limit).await);
    let verdict = verdict(&items);
    print(&session.output, items)?;
    verdict
}

/// Runs the quick local checks for the node's role, and prints warnings and failures to standard error. Fails only if
/// the node could not work. Its directories need not exist, and are not created.
pub(crate) async fn preflight(settings: &Settings) -> Result<(), Diagnostic> {
    let settings = settings.clone();
    let items = run_with_timeout(PREFLIGHT_HUNG_AFTER, move || node::before_start(&settings)).await;
    for Finding { name, state, fact, advice } in items.iter().filter(|finding| finding.state != State::Ok) {
        let state = if *state == State::Failed { "failed" } else { "warning" };
        note!("{state}: {name}: {fact}");
        note!("  do    {advice}");
    }
    verdict(&items)
}

fn verdict(items: &[Finding]) -> Result<(), Diagnostic> {
    let failed: BTreeSet<_> = items.iter().filter(|item| item.state == State::Failed).map(|item| item.name).collect();
    if failed.is_empty() {
        return Ok(());
    }
    let message = format!("preflight checks failed: {}", Vec::from_iter(failed).join(", "));
    Err(Diagnostic::new(Code::PreflightFailed, message)
        .hint("apply the fix shown for each, then run the command again"))
}

/// Runs checks that can block forever, as on a dead NFS server, and gives up after `limit`.
async fn run_with_timeout(limit: Duration, checks: impl FnOnce() -> Vec<Finding> + Send + 'static) -> Vec<Finding> {
    match tokio::time::timeout(limit, spawn_blocking(checks)).await {
        Ok(Ok(found)) => found,
        Ok(Err(error)) => vec![bad("checks", State::Failed, error.to_string(), "report this as a bug")],
        Err(_) => {
            let advice = "look for a hung file system or directory service";
            vec![bad("checks", State::Failed, format!("timed out after {limit:?}"), advice)]
        }
    }
}

/// Prints the findings, and returns the exit code.
fn print(output: &Output, items: Vec<Finding>) -> Result<u8, Diagnostic> {
    let healthy = items.iter().all(|finding| finding.state < State::Failed);
    let columns = [
        column("CHECK", |row| field(row, "name")),
        column("STATE", |row| field(row, "state")),
        column("FACT", |row| field(row, "fact")),
        column("DO", |row| field(row, "advice")),
    ];
    printer::list(output, &Checkup { healthy, items }, &columns)?;
    Ok(u8::from(!healthy))
}

fn broken(reason: impl Into<String>) -> Diagnostic {
    Diagnostic::new(Code::FenceTestFailed, "cannot run the fence tests")
        .cause(reason)
        .hint("leaseward doctor      check this machine's prerequisites")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::Role;

    #[tokio::test]
    async fn preflight_fails_only_for_what_stops_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = Settings::default();
        settings.node.data = dir.path().join("new/data");
        settings.machine.interfaces.insert("10.0.0.0/24".into(), "missing0".into());
        settings.machine.targets.insert("app".into(), "/dev/null/app".into());
        preflight(&settings).await.unwrap();

        settings.machine.run_dir = Some(dir.path().join("x".repeat(200)));
        preflight(&settings).await.unwrap();
        settings.machine.run_dir = Some("/dev/null/run".into());
        assert_eq!(preflight(&settings).await.unwrap_err().message(), "preflight checks failed: run directory");
        settings.node.role = Role::Witness;
        preflight(&settings).await.unwrap();

        settings.node.data = "/dev/null/data".into();
        assert_eq!(preflight(&settings).await.unwrap_err().code, "LW0347");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
