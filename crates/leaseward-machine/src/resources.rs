//! Sets up and tears down a server's resources: limits, mounts, addresses and hooks.
//!
//! Setup runs mounts, addresses and `pre_start`; then the shim executes the program. Teardown starts once every process
//! is proven dead, and runs `post_stop`, address removal and unmounts. A hook named after a built-in step replaces that
//! step.
//!
//! Invariants:
//! - Each step is recorded in the run directory before it starts, and stays recorded until it is undone. A new agent
//!   therefore knows what may exist, at whatever point the previous one was killed.
//! - [`ServerResources::down`] returns `Ok` only when everything is released. It holds the server's lock, so no shim
//!   can start meanwhile.
//! - A restart in place keeps the recorded resources and runs `pre_start` again. It fails if a mount was lost,
//!   or if its file system is dead.
//! - A record of an earlier token lists mounts that could not be released. They become this instance's, and those that
//!   its spec lacks are still unmounted at its end.

pub(crate) mod addresses;
pub(crate) mod correction;
pub(crate) mod mount;
mod mounts;
pub(crate) mod obstacle;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use leaseward_os::spawn_blocking;
use leaseward_state::Failure;
use leaseward_state::server::{Hook, HookStep, ServerKind, ServerSpec};
use leaseward_state::text::program_name;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};
use tracing::warn;

use crate::address::Addresses;
use crate::files::{
    Files, {self},
};
use crate::hook::outcome::HookOutcome;
use crate::hook::{Program, kill_leftovers};
use crate::limits::OCF_CLEANUP_MIN;
use crate::os::clock::BootInstant;
use crate::os::{cgroup, stall};
use crate::shim::ocf::Cleanup;
use crate::shim::protocol::{Order, Work};
use crate::shim::{DEFAULT_PATH, launch, lease_variables, ocf};
use crate::unit::cgroup::Cgroup;
use crate::unit::run::UnitRun;
use mount::neighbours::{Neighbours, await_free_volume};
use mounts::{FormerMount, MountRecord};

/// The server's current deadline, which bounds work done for it. Zero cancels the work.
pub(crate) type DeadlineWatch = watch::Receiver<BootInstant>;

/// The furthest setup step that may have taken effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum SetupStage {
    Mounts,
    Addresses,
    PreStart,
}

/// The record of a server's resources. It exists on disk for as long as any of them may.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) order: Order,
    reached: SetupStage,
    /// Whether `post_start` was run, or need not be.
    greeted: bool,
    /// The mounts that were begun. `None` in the record of an earlier release, which did not list them.
    #[serde(default)]
    mounts: Option<Vec<MountRecord>>,
    /// The step at which the setup failed.
    #[serde(default)]
    pub(crate) failed_setup: Option<HookStep>,
    /// The run of a systemd unit that may have been started or adopted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unit_run: Option<UnitRun>,
    /// The mounts of an earlier spec that could not be released.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    former_mounts: Vec<FormerMount>,
}

impl Record {
    /// Returns whether mounts may remain, and nothing else.
    pub(crate) fn has_only_mounts(&self) -> bool {
        let Work::Server { spec, .. } = &self.order.work else { return false };
        let has_mounts = !spec.mounts.is_empty() || spec.hooks.contains_key(&HookStep::Unmount);
        self.reached == SetupStage::Mounts && (has_mounts || !self.former_mounts.is_empty())
    }

    /// Returns the cgroups that may hold processes of the server's unit.
    pub(crate) fn unit_cgroups(&self) -> Vec<Cgroup> {
        let Some(run) = &self.unit_run else { return Vec::new() };
        let dependents = run.dependents_to_stop().into_iter().filter_map(|dependent| dependent.cgroup);
        dependents.chain([run.cgroup.clone(), run.context.clone()]).collect()
    }

    /// Returns whether the kernel proves that nothing of the server's unit runs. True if the server is no unit.
    pub(crate) fn has_unit_ended(&self) -> bool {
        self.unit_run.as_ref().is_none_or(|run| !run.delegates) && self.unit_cgroups().iter().all(Cgroup::is_empty)
    }
}

/// What the shim needs from the setup.
#[derive(Default)]
pub(crate) struct SetupResult {
    /// The cgroup of the server's limits.
    pub(crate) cgroup: Option<PathBuf>,
    pub(crate) unit_run: Option<UnitRun>,
}

/// A step that failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StepFailure {
    /// `None` if the shim or the program could not be started, or the limits could not be enforced.
    pub(crate) step: Option<HookStep>,
    pub(crate) outcome: HookOutcome,
    pub(crate) why: Failure,
}

impl StepFailure {
    pub(crate) fn new(step: HookStep, outcome: HookOutcome, reason: impl Into<Failure>) -> Self {
        Self { step: Some(step), outcome, why: reason.into() }
    }

    pub(crate) fn launch(reason: impl Into<Failure>) -> Self {
        Self { step: None, outcome: HookOutcome::Transient, why: reason.into() }
    }

    /// Returns what failed, with the name of the step.
    pub(crate) fn describe(&self) -> Failure {
        self.step.map_or_else(|| self.why.clone(), |step| self.why.context(step.name()))
    }
}

/// The limits, mounts, addresses and hooks of one run of a server.
#[derive(Debug, Clone)]
pub(crate) struct ServerResources {
    order: Order,
    spec: ServerSpec,
    files: Files,
    log: PathBuf,
    /// Makes the server's hooks and the changes of its addresses run one at a time.
    hook_lock: Arc<Mutex<()>>,
    addresses: Addresses,
    shim: launch::Program,
    /// Whether the server returns after a failed move.
    pub(crate) is_rolled_back: bool,
}

impl ServerResources {
    /// Returns the resources of an order, or `None` if it is not for a server.
    pub(crate) fn new(
        order: Order,
        hook_lock: Arc<Mutex<()>>,
        addresses: Addresses,
        shim: launch::Program,
    ) -> Option<Self> {
        let Work::Server { run_dir, log, spec, .. } = &order.work else { return None };
        let (files, log, spec) = (Files::new(run_dir, &order.server), log.clone(), (**spec).clone());
        Some(Self { order, spec, files, log, hook_lock, addresses, shim, is_rolled_back: false })
    }

    /// Sets up a server's resources, up to and including `pre_start`. If the call is cancelled, everything that may
    /// exist is recorded.
    pub(crate) async fn up(&self, until: &DeadlineWatch) -> Result<SetupResult, StepFailure> {
        self.set_up(until).await.inspect_err(|failure| {
            if let Ok(Some(record)) = self.record() {
                let _ = self.write(&Record { failed_setup: failure.step, ..record });
            }
        })
    }

    async fn set_up(&self, until: &DeadlineWatch) -> Result<SetupResult, StepFailure> {
        let mut before = self.record()?;
        if before.is_none() && !has_resources(&self.spec, self.order.unit()) {
            return Ok(SetupResult::default());
        }

        end_unit(before.as_ref()).await?;
        if let Some(before) = &before {
            self.require_live_mounts(before).await?;
        }
        if let Some(earlier) = before.as_mut().filter(|record| record.order.token != self.order.token) {
            self.take_over_mounts(earlier, until).await?;
        }
        let unit_run = self.prepare_unit().await?;

        // A restart in place keeps its mounts and addresses, provided that the mounts are intact.
        // A volume that stayed active under another server's mount keeps its stage, so that its teardown is not skipped.
        let is_plain = self.spec.mounts.is_empty() && self.spec.addresses.is_empty();
        let is_set_up = before.as_ref().is_some_and(|record| {
            (record.order.token == self.order.token || is_plain) && record.reached == SetupStage::PreStart
        });
        if is_set_up && let Some(reason) = self.mount_fault() {
            return Err(StepFailure { outcome: HookOutcome::WrongHere, ..StepFailure::launch(reason) });
        }

        // Record each stage before it starts, so that a teardown finds whatever a crash leaves.
        let (mounts, former_mounts) = before.map_or((Some(Vec::new()), Vec::new()), |it| (it.mounts, it.former_mounts));
        let mut record = Record {
            order: self.order.clone(),
            reached: SetupStage::Mounts,
            greeted: false,
            mounts,
            failed_setup: None,
            unit_run: None,
            former_mounts,
        };
        if !is_set_up {
            self.record_setup(&mut record, SetupStage::Mounts)?;
        }

        let limited = cgroup::limit(&self.order.server, &self.spec.limits);
        let cgroup =
            limited.map_err(|reason| StepFailure { outcome: HookOutcome::WrongHere, ..StepFailure::launch(reason) })?;
        if !is_set_up {
            // A hook may mount through systemd, which the unit's guard allows only meanwhile.
            let by_hook = unit_run.as_ref().filter(|_| self.hook(HookStep::Mount).is_some());
            let permit = by_hook.map(|run| run.lease().permit_mounts()).transpose().map_err(StepFailure::launch)?;
            self.mount_all(&mut record, until).await?;
            drop(permit);
            self.record_setup(&mut record, SetupStage::Addresses)?;
            self.claim_addresses(until).await?;
        }

        self.record_setup(&mut record, SetupStage::PreStart)?;
        if !Neighbours::of(&self.files).is_volume_in_use() {
            self.stop_ocf_resource(Cleanup::AfterKill).await?;
        }
        self.hook_if_any(HookStep::PreStart, Some(until)).await?;
        self.expect_mounts(&mut record)?;

        if unit_run.is_some() {
            // Only now, so that a failed setup does not stop an instance that it was going to adopt.
            record.unit_run.clone_from(&unit_run);
            self.write(&record).map_err(StepFailure::launch)?;
        }
        Ok(SetupResult { cgroup, unit_run })
    }

    async fn prepare_unit(&self) -> Result<Option<UnitRun>, StepFailure> {
        let Work::Server { unit: Some(unit), run_dir, .. } = self.order.work.clone() else { return Ok(None) };
        // A running instance would keep using the directories that the mounts hide.
        let may_adopt = self.spec.mounts.is_empty();
        let prepared = spawn_blocking(move || UnitRun::prepare(&unit, &run_dir, may_adopt)).await;
        let run = prepared.unwrap_or_else(|error| Err(error.to_string()));
        let run =
            run.map_err(|reason| StepFailure { outcome: HookOutcome::WrongHere, ..StepFailure::launch(reason) })?;
        let shim_arguments = self.shim.arguments.iter().map(|argument| argument.display().to_string()).collect();
        Ok(Some(UnitRun { shim_arguments, ..run }))
    }

    /// Tears down the recorded resources in reverse order. Every process of the server must be proven dead. After a
    /// failure, the next call continues at the failed step.
    pub(crate) async fn down(&self) -> Result<(), StepFailure> {
        let Some(mut record) = self.record()? else { return Ok(()) };

        // Before the lock, which a command in the unit's context holds until it is killed.
        end_unit(Some(&record)).await?;
        if record.unit_run.take().is_some() {
            self.record_teardown(&mut record, SetupStage::PreStart);
        }

        let lock = files::lock(&self.files.lock()).map_err(|error| {
            let reason = format!("the server's shim still holds {}: {error}", self.files.lock().display());
            StepFailure::new(HookStep::PostStop, HookOutcome::Transient, reason)
        })?;
        // Kill any hook that an earlier agent left running.
        let ended = kill_leftovers(self.files.hook()).await;
        ended.map_err(|reason| transient(HookStep::PostStop, format!("an earlier hook {reason}")))?;

        // Record each completed stage, so that a retry resumes at the failed one.
        if record.reached == SetupStage::PreStart {
            let freed = await_free_volume(&self.files, crate::limits::STUCK_TIMEOUT).await;
            freed.map_err(|reason| transient(HookStep::PostStop, reason))?;
            self.stop_ocf_resource(Cleanup::AfterKill).await?;
            self.hook_if_any(HookStep::PostStop, None).await?;
            self.record_teardown(&mut record, SetupStage::Addresses);
        }
        if record.reached == SetupStage::Addresses {
            self.release_addresses().await?;
            self.record_teardown(&mut record, SetupStage::Mounts);
        }
        self.set_aside_former_mounts(&mut record);
        self.unmount_all(&record).await?;
        cgroup::remove(&self.order.server).await;

        // Delete the record last, because its absence means that everything is released.
        let path = self.files.resources_record();
        let removed = stall::remove_file(&path);
        removed.map_err(|e| transient(HookStep::Unmount, format!("remove {}: {e}", path.display())))?;
        drop(lock);
        Ok(())
    }

    /// Runs `post_start`, unless it was run for this run of the server.
    pub(crate) async fn run_post_start(&self, until: &DeadlineWatch) -> Result<(), StepFailure> {
        let Some(mut record) = self.record()?.filter(|record| !record.greeted) else { return Ok(()) };
        self.hook_if_any(HookStep::PostStart, Some(until)).await?;
        record.greeted = true;
        let path = self.files.resources_record();
        files::write(&path, &record)
            .map_err(|e| transient(HookStep::PostStart, format!("write {}: {e}", path.display())))
    }

    /// Runs `pre_stop` if this is the `first` time, and waits for whatever hook still runs.
    pub(crate) async fn run_pre_stop(&self, first: bool, until: &DeadlineWatch) -> Result<(), StepFailure> {
        if first {
            self.hook_if_any(HookStep::PreStop, Some(until)).await?;
        }
        drop(self.hook_lock.lock().await);
        Ok(())
    }

    fn record_setup(&self, record: &mut Record, reached: SetupStage) -> Result<(), StepFailure> {
        record.reached = reached;
        self.write(record).map_err(StepFailure::launch)
    }

    /// Records the progress of a teardown. A failed write is only logged: a stale record merely repeats a completed
    /// step, and a full disk must not block the teardown.
    fn record_teardown(&self, record: &mut Record, reached: SetupStage) {
        record.reached = reached;
        if let Err(why) = self.write(record) {
            warn!(server = self.order.server, why, "failed to record teardown progress; continuing");
        }
    }

    fn write(&self, record: &Record) -> Result<(), String> {
        let path = self.files.resources_record();
        files::write(&path, record).map_err(|e| format!("write {}: {e}", path.display()))
    }

    fn record(&self) -> Result<Option<Record>, StepFailure> {
        record(&self.files).map_err(|reason| transient(HookStep::PostStop, reason))
    }

    fn hook(&self, step: HookStep) -> Option<&Hook> {
        self.spec.hooks.get(&step)
    }

    /// Runs the hook of a step; returns whether there is one.
    async fn hook_if_any(&self, step: HookStep, until: Option<&DeadlineWatch>) -> Result<bool, StepFailure> {
        let Some(program) = self.hook_program(step, until) else { return Ok(false) };
        self.run(program, until).await.map(|()| true)
    }

    fn hook_program(&self, step: HookStep, until: Option<&DeadlineWatch>) -> Option<Program> {
        let hook = self.hook(step)?;
        let mut argv = hook.command.clone();
        argv.push(step.name().to_owned());

        let changes_mounts = matches!(step, HookStep::Mount | HookStep::Unmount);
        // A hook that runs inside a mount would keep it busy, and before the mount that directory does not exist.
        let inside = |dir: &String| self.spec.mounts.iter().any(|mount| Path::new(dir).starts_with(&mount.at));
        let directory = self.spec.directory.clone().filter(|dir| !(changes_mounts && inside(dir)));
        let directory = directory.unwrap_or_else(|| "/".to_owned());

        // In the other steps the file may be on a file system that is not mounted, or that hangs.
        let reads_file =
            matches!(step, HookStep::PreStart | HookStep::PostStart | HookStep::PreStop | HookStep::PostStop);
        Some(Program {
            directory,
            environment: self.environment(step, until),
            timeout: Duration::from_millis(hook.timeout_ms),
            success_codes: hook.success_codes.clone(),
            user: hook.user.clone(),
            env_file: self.spec.env_file.clone().filter(|_| reads_file).map(|path| (path, self.spec.user.clone())),
            reports_leftovers: true,
            ..self.builtin(step, argv, until)
        })
    }

    /// Runs `mount` or `umount` as if it were the hook of a step. Its last argument is the mount point, and the only one
    /// that an error names: the options and the source can hold a password.
    async fn run_builtin(
        &self,
        step: HookStep,
        argv: Vec<String>,
        until: Option<&DeadlineWatch>,
    ) -> Result<(), StepFailure> {
        let label = format!("{} {}", program_name(&argv), argv.last().map_or("", String::as_str));
        self.run(Program { label, ..self.builtin(step, argv, until) }, until).await
    }

    fn builtin(&self, step: HookStep, argv: Vec<String>, until: Option<&DeadlineWatch>) -> Program {
        let mut environment = self.environment(step, until);
        // The server's own path may lead to other programs.
        environment.insert("PATH".to_owned(), DEFAULT_PATH.to_owned());
        Program {
            step,
            label: program_name(&argv),
            argv,
            environment,
            directory: "/".to_owned(),
            user: None,
            env_file: None,
            reports_leftovers: false,
            timeout: Duration::from_millis(step.timeout_ms()),
            log: self.log.clone(),
            record: self.files.hook(),
            guard: Some(self.shim.clone()),
            success_codes: Some(vec![0]),
        }
    }

    /// Runs the `stop` action of an OCF resource whose run ended without a successful one.
    pub(crate) async fn stop_ocf_resource(&self, cleanup: Cleanup) -> Result<(), StepFailure> {
        let record = self.files.ocf();
        if matches!(record.try_exists(), Ok(false)) {
            return Ok(());
        }
        let program = Program {
            label: format!("OCF stop (to give up, release the resource by hand and delete {})", record.display()),
            timeout: Duration::from_millis(self.spec.stop_grace_ms).max(OCF_CLEANUP_MIN),
            environment: BTreeMap::new(),
            ..self.builtin(HookStep::PostStop, ocf::cleanup_command(&self.shim, &record, cleanup), None)
        };
        self.run(program, None).await
    }

    async fn run(&self, program: Program, until: Option<&DeadlineWatch>) -> Result<(), StepFailure> {
        let _guard = self.hook_lock.lock().await;
        let step = program.step;
        program.run(until.cloned()).await.map_err(|failed| StepFailure::new(step, failed.outcome, failed.why))
    }

    /// Returns the operation ID of a step, which is the same for each retry.
    fn operation(&self, step: HookStep) -> String {
        let Order { server, token, attempt, .. } = &self.order;
        format!("{server}:{token}:{attempt}:{}", step.name())
    }

    fn environment(&self, step: HookStep, until: Option<&DeadlineWatch>) -> BTreeMap<String, String> {
        let (order, spec) = (&self.order, &self.spec);
        let join = |items: Vec<&str>| items.join(" ");
        let deadline = until.map_or(order.deadline, |until| *until.borrow());
        let remaining = deadline.saturating_since(BootInstant::now());
        let first = spec.addresses.first();
        let mut variables = BTreeMap::from([("PATH".to_owned(), DEFAULT_PATH.to_owned())]);
        variables.extend(spec.environment.clone());
        variables.extend(lease_variables(order).map(|(key, value)| (key.to_owned(), value)));
        let ours = [
            ("LEASEWARD_STEP", step.name().to_owned()),
            ("LEASEWARD_OPERATION_ID", self.operation(step)),
            ("LEASEWARD_ATTEMPT", order.attempt.to_string()),
            ("LEASEWARD_DEADLINE_MS", remaining.as_millis().to_string()),
            ("LEASEWARD_ADDRESSES", join(spec.addresses.iter().map(|each| each.ip.as_str()).collect())),
            ("LEASEWARD_MOUNTS", join(spec.mounts.iter().map(|each| each.at.as_str()).collect())),
            ("SERVER_NAME", order.server.clone()),
            ("SERVER_IP", first.map(|each| each.ip.clone()).unwrap_or_default()),
            ("INTERFACE", first.and_then(|each| each.interface.clone()).unwrap_or_default()),
            ("DOMAIN_DIR", spec.directory.clone().unwrap_or_default()),
        ];
        variables.extend(ours.map(|(key, value)| (key.to_owned(), value)));
        variables
    }
}

fn transient(step: HookStep, reason: String) -> StepFailure {
    StepFailure::new(step, HookOutcome::Transient, reason)
}

/// Returns a server's record, if any of its resources may exist.
///
/// # Errors
/// Why the record cannot be read. Resources may exist then.
pub(crate) fn record(files: &Files) -> Result<Option<Record>, String> {
    let path = files.resources_record();
    match files::read(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(|e| format!("read {}: {e}", path.display())),
    }
}

/// Returns whether the server has any resource besides its program.
pub(crate) fn has_resources(spec: &ServerSpec, unit: Option<&str>) -> bool {
    let limited = spec.limits != leaseward_state::server::ResourceLimits::default();
    // A state file counts too, so that an exit that no agent saw is still written to it.
    let has_setup = spec.state_file.is_some() || !spec.mounts.is_empty() || !spec.addresses.is_empty();
    limited || has_setup || !spec.hooks.is_empty() || unit.is_some() || matches!(spec.kind, ServerKind::Ocf(_))
}

/// Proves that the recorded run of a unit has ended. The exit of its init proves nothing.
async fn end_unit(record: Option<&Record>) -> Result<(), StepFailure> {
    let Some(run) = record.and_then(|record| record.unit_run.clone()) else { return Ok(()) };
    let ended = spawn_blocking(move || run.end()).await;
    ended.unwrap_or_else(|error| Err(error.to_string())).map_err(|reason| transient(HookStep::PostStop, reason))
}
