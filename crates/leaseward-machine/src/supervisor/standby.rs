//! Runs a server's standby or preference check once, in the way of a `prepare` hook.
//!
//! Invariant: a run that is cancelled or times out is killed with its process tree. The next run fails while that
//! tree is alive, so hanging runs do not accumulate.

use std::time::Duration;

use leaseward_os::{spawn, spawn_blocking};
use leaseward_state::Failure;
use leaseward_state::server::HookStep;
use leaseward_state::standby::{CheckKind, StandbyOrder};
use leaseward_state::text::program_name;
use tokio::sync::watch;

use super::Supervisor;
use crate::files::Files;
use crate::hook::Program;
use crate::os::clock::BootInstant;
use crate::shim::DEFAULT_PATH;

/// Ends a run when dropped.
struct Cancel(watch::Sender<BootInstant>);

impl Drop for Cancel {
    fn drop(&mut self) {
        self.0.send_replace(BootInstant(0));
    }
}

impl Supervisor {
    /// Runs a standby or preference check once. Cancel safe.
    ///
    /// # Errors
    /// Why the check failed, with the end of its output.
    pub async fn run_check(&self, kind: CheckKind, order: &StandbyOrder) -> Result<(), Failure> {
        let StandbyOrder { server, check, .. } = order;
        let mut environment = order.variables.clone();
        environment.entry("PATH".to_owned()).or_insert_with(|| DEFAULT_PATH.to_owned());
        let step_variables = [
            ("LEASEWARD_SERVER", server.as_str()),
            ("LEASEWARD_MACHINE", self.config.machine.as_str()),
            ("LEASEWARD_STEP", kind.key()),
        ];
        environment.extend(step_variables.map(|(name, value)| (name.to_owned(), value.to_owned())));

        // Only the latest run is kept, so that the output cannot displace the server's own log.
        let log = self.config.log_dir.join(format!("{server}.{}.out", kind.name()));
        let program = Program {
            step: HookStep::Prepare,
            label: program_name(&check.command),
            argv: check.command.clone(),
            success_codes: Some(vec![0]),
            environment,
            directory: "/".to_owned(),
            user: check.user.clone(),
            env_file: None,
            reports_leftovers: false,
            timeout: Duration::from_millis(check.timeout_ms),
            log: log.clone(),
            record: Files::new(&self.config.run_dir, server.as_str()).check(kind),
            guard: None,
        };
        let _ = spawn_blocking(move || std::fs::remove_file(log)).await;

        // The check runs in its own task, which outlives a cancelled call. Dropping `cancel` makes that task kill the
        // process tree.
        let cancel = Cancel(watch::Sender::new(BootInstant(u64::MAX)));
        let ended = spawn(program.run(Some(cancel.0.subscribe()))).await;
        ended.map_err(|error| error.to_string())?.map_err(|failure| failure.why)
    }
}
