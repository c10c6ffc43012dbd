//! One run of a unit, as the agent prepares it before the shim starts, and proves its end after the shim has exited.

use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::cgroup::Cgroup;
use super::dependents::{self, Dependent};
use super::downtime::Downtime;
use super::guard::{Guarded, UnitGuards};
use super::names::Lease;
use super::systemd;
use crate::os::clock::BootInstant;
use crate::os::lock::lock;

/// How long the agent waits for killed processes, and for systemd, before it reports them or goes on without it.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

const POLL: Duration = Duration::from_millis(5);

/// What the shim needs to run and to kill a unit. It is recorded, so its encoding stays compatible.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct UnitRun {
    pub(crate) unit: String,
    /// The unit's processes.
    pub(crate) cgroup: Cgroup,
    /// Init and the commands in the server's context. It is inside the lease unit's cgroup, so systemd kills it too.
    pub(crate) context: Cgroup,
    /// Whether the unit hands its work to a daemon, and so need not have a process.
    pub(crate) delegates: bool,
    /// The arguments that make the shim's executable a shim.
    pub(crate) shim_arguments: Vec<String>,
    /// Whether only systemd limits the time of a start.
    #[serde(default)]
    pub(crate) inherits_start_timeout: bool,
}

impl UnitRun {
    /// Guards and checks a unit, and waits until the lease unit of its last run is gone. Blocks.
    ///
    /// With `may_adopt`, a unit that already runs is accepted. The shim then puts it under the lease.
    pub(crate) fn prepare(unit: &str, run_dir: &Path, may_adopt: bool) -> Result<Self, String> {
        // The cleanup commands of the previous lease unit would kill the new run.
        let (lease, until) = (Lease::on(unit), BootInstant::now() + systemd::RESPONSE_TIMEOUT);
        while lease.directory().exists() || lease.lock().exists() && !is_released(&lease)? {
            if BootInstant::now() > until {
                return Err(format!(
                    "{unit} is still held by another server, or by its last run: see {}",
                    lease.unit()
                ));
            }
            std::thread::sleep(POLL * 4);
        }

        let Guarded { inspection, properties, .. } = UnitGuards::new(run_dir).guard(unit, None);
        inspection.fault.map_or(Ok(()), Err)?;
        if inspection.is_stray && !may_adopt {
            return Err(format!("{unit} already runs without its mounts: run `systemctl stop {unit}`"));
        }
        let slice = properties.as_ref().map_or("", |properties| properties.get("Slice"));
        Ok(Self {
            unit: unit.to_owned(),
            cgroup: Cgroup::for_unit(unit, slice)?,
            context: Cgroup::for_unit(&lease.unit(), "system.slice")?.child("context"),
            delegates: inspection.delegate.is_some(),
            shim_arguments: Vec::new(),
            inherits_start_timeout: false,
        })
    }

    pub(crate) fn lease(&self) -> Lease {
        Lease::on(&self.unit)
    }

    pub(crate) fn dependents_to_stop(&self) -> Vec<Dependent> {
        dependents::recorded(&self.lease()).into_iter().filter(Dependent::stops_with_unit).collect()
    }

    /// Kills every process of the run. It needs neither systemd nor a disk.
    pub(crate) fn kill(&self) {
        self.cgroup.kill();
        self.context.kill();
        dependents::recorded(&self.lease()).iter().flat_map(|dependent| &dependent.cgroup).for_each(Cgroup::kill);
    }

    /// Kills what is left, and returns once the kernel reports that it is gone. Blocks.
    pub(crate) fn end(&self) -> Result<(), String> {
        let _ = std::fs::remove_file(self.lease().marker());
        self.kill();

        // A start job that is under way could spawn its next command. If systemd is stuck, it cannot; once it
        // continues, it runs the lease unit's cleanup.
        let systemctl =
            |verb| systemd::call("systemctl", &[verb, systemd::STOP_AT_ONCE, "--", &self.unit], STOP_TIMEOUT);
        let has_stopped = systemctl("stop").is_ok();
        let dependents = self.dependents_to_stop();
        dependents::systemctl_all(&["stop", systemd::STOP_AT_ONCE], &dependents);

        let until = BootInstant::now() + STOP_TIMEOUT;
        let cgroups = dependents.iter().flat_map(|dependent| &dependent.cgroup).chain([&self.cgroup, &self.context]);
        while !cgroups.clone().all(Cgroup::is_empty) {
            if BootInstant::now() > until {
                return Err(format!(
                    "processes of {} have not exited after SIGKILL; check for hung storage",
                    self.unit
                ));
            }
            self.kill();
            std::thread::sleep(POLL);
        }

        // Otherwise the machine would count as degraded, and systemd's start limit would overrule the restart policy.
        if has_stopped {
            let _ = systemctl("reset-failed");
            dependents::systemctl_all(&["reset-failed"], &dependents);
        }
        Ok(())
    }
}

/// Stops a unit during a hand-over, if its init is from a release that would wait for the hand-over instead. Blocks.
pub(crate) fn stop_for_legacy_init(unit: &str) {
    let lease = Lease::on(unit);
    if Downtime::read(&lease).is_none() && systemd::is_handing_over() {
        for dependent in
            dependents::recorded(&lease).iter().filter(|dependent| dependent.cgroup.is_some() && !dependent.stops_last)
        {
            let _ = systemd::systemctl(&["stop", systemd::STOP_IN_ORDER, "--", &dependent.unit]);
        }
        let _ = systemd::systemctl(&["stop", "--no-block", systemd::STOP_AT_ONCE, "--", unit]);
    }
}

fn is_released(lease: &Lease) -> Result<bool, String> {
    Ok(lock(&lease.lock()).is_ok() && systemd::show(&lease.unit())?.get("LoadState") == "not-found")
}
