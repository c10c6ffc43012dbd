//! Attacks the fence of a systemd unit, with a unit of its own that restarts always and takes an hour to stop.
//!
//! Invariants:
//! - A trial writes only below `/run`, and leaves no unit, file or process behind.
//! - The machine's systemd is never disturbed. To test the fence without it, the lease unit's cleanup is removed.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io};

use leaseward_state::server::{ServerKind, ServerSpec};
use leaseward_state::token::FencingToken;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::sleep;

use super::descendants::DescendantReaper;
use super::{Cell, Fault, Trial, WORD, victim};
use crate::limits::{ATTACK_LEASE, ATTACK_STEP_TIMEOUT};
use crate::os::clock::{BootInstant, boot_id};
use crate::os::family;
use crate::shim::launch::shim_pool::ShimPool;
use crate::shim::launch::{self, Program, Running};
use crate::shim::protocol::{Order, Reply, Request, Work};
use crate::unit::cgroup::Cgroup;
use crate::unit::names::Lease;
use crate::unit::run::UnitRun;
use crate::unit::{drop_ins, systemd};

const RUNTIME_UNITS: &str = "/run/systemd/system";

/// Starting a unit takes longer than starting a command.
const LEASE: Duration = ATTACK_LEASE.saturating_mul(3);

/// What is done to the fence. In each attack no agent runs, and the shim is stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnitAttack {
    Plain,
    Frozen,
    WithoutSystemd,
    WithoutKiller,
}

const ATTACKS: [(UnitAttack, &str); 4] = [
    (UnitAttack::Plain, "unit, agent gone, shim stopped"),
    (UnitAttack::Frozen, "unit frozen"),
    (UnitAttack::WithoutSystemd, "unit, no help from systemd"),
    (UnitAttack::WithoutKiller, "unit, leaseward-fence killed"),
];

/// Runs each attack `trials` times, or until `should_stop`, with processes of `exe` and files below `dir`. The epsilon
/// is the time until the unit's cgroup is empty. Blocks; call it after [`super::Arena::new`], outside a runtime.
///
/// # Errors
/// Why there is no result.
pub fn attack_units(
    exe: &Path,
    dir: &Path,
    trials: usize,
    should_stop: impl Fn() -> bool,
    abandon: &AtomicBool,
) -> Result<Vec<Cell>, Fault> {
    if !systemd::is_booted() || !rustix::process::geteuid().is_root() {
        return Err(Fault::LeftOut("this needs systemd and root".into()));
    }
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(broken("start a runtime"))?;

    // Interleave the attacks, so that an early stop leaves each with about as many trials.
    let mut results = ATTACKS.map(|_| Vec::new());
    for (n, index) in (0..trials).flat_map(|_| 0..ATTACKS.len()).enumerate().take_while(|_| !should_stop()) {
        let reaper = DescendantReaper::from_now();
        let trial = TestUnit::create(exe, &dir.join(format!("unit-{n}")), ATTACKS[index].0)
            .and_then(|unit| runtime.block_on(unit.attack(exe, abandon)));
        reaper
            .end(ATTACK_STEP_TIMEOUT)
            .map_err(|remaining| Fault::Broken(format!("processes {remaining:?} did not exit")))?;
        results[index].push(trial?);
    }

    let attempted = ATTACKS.iter().zip(results).filter(|(_, trials)| !trials.is_empty());
    Ok(attempted.map(|((_, name), trials)| Cell::of(name, &trials)).collect())
}

fn broken(operation: &str) -> impl Fn(io::Error) -> Fault {
    move |error| Fault::Broken(format!("{operation}: {error}"))
}

/// The unit of one trial. Dropping it kills and removes the unit.
struct TestUnit {
    run: UnitRun,
    attack: UnitAttack,
    dir: PathBuf,
}

impl TestUnit {
    fn create(exe: &Path, dir: &Path, attack: UnitAttack) -> Result<Self, Fault> {
        let name = format!("leaseward-doctor-{}.service", crate::os::random_suffix());
        let cgroup = |unit: &str| Cgroup::for_unit(unit, "system.slice").map_err(Fault::LeftOut);
        let run = UnitRun {
            cgroup: cgroup(&name)?,
            context: cgroup(&Lease::on(&name).unit())?.child("context"),
            unit: name,
            delegates: false,
            shim_arguments: vec!["shim".into()],
            inherits_start_timeout: false,
        };
        let unit = Self { run, attack, dir: dir.to_owned() };

        // Debug quoting has the escapes that systemd reads.
        let quoted = |path: &Path| format!("{:?}", path.to_string_lossy()).replace('%', "%%");
        let stamps = quoted(&dir.join("stamps")).replace('$', "$$");
        let command = format!("{} {WORD} victim {stamps} {}", quoted(exe), victim::FULL);
        let service = format!("[Service]\nExecStart={command}\nRestart=always\nTimeoutStopSec=1h\n");
        let write = || {
            fs::create_dir(dir)?;
            if attack == UnitAttack::WithoutSystemd {
                fs::create_dir(unit.lease_drop_ins())?;
                fs::write(unit.lease_drop_ins().join("doctor.conf"), "[Service]\nExecStopPost=\n")?;
            }
            fs::write(unit.file(), service + &drop_ins::unit_guard(&unit.run.unit))
        };
        write().map_err(broken("write the test unit"))?;
        // This also makes systemd notice the new files.
        systemd::show(&unit.run.unit).map_err(Fault::Broken)?;
        Ok(unit)
    }

    fn file(&self) -> PathBuf {
        Path::new(RUNTIME_UNITS).join(&self.run.unit)
    }

    fn lease_drop_ins(&self) -> PathBuf {
        Path::new(RUNTIME_UNITS).join(format!("{}.d", self.run.lease().unit()))
    }

    async fn attack(&self, exe: &Path, abandon: &AtomicBool) -> Result<Trial, Fault> {
        let check_abandoned = || if abandon.load(Ordering::Relaxed) { Err(Fault::Abandoned) } else { Ok(()) };
        let running = self.start(exe).await?;
        let until = BootInstant::now() + ATTACK_STEP_TIMEOUT;
        while !self.is_busy() {
            check_abandoned()?;
            if until < BootInstant::now() {
                return Err(Fault::Broken(format!(
                    "the test unit did not start: see `journalctl -u {}`",
                    self.run.unit
                )));
            }
            extend(&running).await?;
            sleep(Duration::from_millis(10)).await;
        }
        if self.attack == UnitAttack::WithoutSystemd && !self.has_lost_cleanup()? {
            return Err(Fault::LeftOut("this systemd does not let the test remove the lease unit's cleanup".into()));
        }

        // The shim is stopped first, because it would replace a dead killer.
        let deadline = extend(&running).await?;
        let shim = running.status.shim.pid;
        let _ = kill(Pid::from_raw(shim.cast_signed()), Signal::SIGSTOP);
        match self.attack {
            UnitAttack::Frozen => self.run.cgroup.set_frozen(true).map_err(broken("freeze the test unit"))?,
            UnitAttack::WithoutKiller => kill_killer(shim)?,
            UnitAttack::Plain | UnitAttack::WithoutSystemd => {}
        }

        while !self.run.cgroup.is_empty() && BootInstant::now() < deadline + ATTACK_STEP_TIMEOUT {
            check_abandoned()?;
            sleep(Duration::from_millis(1)).await;
        }
        let epsilon_ms = (BootInstant::now().0 as f64 - deadline.0 as f64) / 1e6;
        if epsilon_ms < 0.0 {
            return Err(Fault::Broken("the test unit ended before its deadline".into()));
        }
        // Longer than the pause before systemd would restart it.
        sleep(Duration::from_millis(200)).await;
        Ok(Trial {
            survivors: usize::from(!self.run.cgroup.is_empty()),
            epsilon_ms,
            real_time: running.status.real_time,
        })
    }

    async fn start(&self, exe: &Path) -> Result<Running, Fault> {
        let order = Order {
            server: "doctor".into(),
            machine: "m1".into(),
            lease: "server/doctor".into(),
            token: FencingToken(1),
            boot_id: boot_id().map_err(broken("read the boot ID"))?,
            deadline: BootInstant::now() + LEASE,
            attempt: 0,
            real_time: true,
            command_grace_ms: None,
            job: None,
            work: Work::Server {
                run_dir: self.dir.clone(),
                log: self.dir.join("log"),
                spec: ServerSpec { kind: ServerKind::ResourcesOnly, ..ServerSpec::new([""; 0]) }.into(),
                cgroup: None,
                files_open: None,
                stop_lead_ms: 0,
                unit: Some(self.run.unit.clone()),
                unit_run: Some(self.run.clone().into()),
            },
        };
        let shim_pool = ShimPool::new(Program { exe: exe.to_owned(), arguments: vec!["shim".into()], unfenced: false });
        let log = fs::File::create(self.dir.join("shim")).map_err(broken("create a log"))?;
        launch::server(&shim_pool, &order, log).await.map_err(Fault::Broken)
    }

    /// Returns whether every part of the victim has written its first timestamp.
    fn is_busy(&self) -> bool {
        let stamps = fs::read(self.dir.join("stamps")).unwrap_or_default();
        stamps.len() == victim::slots(victim::FULL) * 8 && stamps.chunks(8).all(|stamp| stamp != [0; 8])
    }

    fn has_lost_cleanup(&self) -> Result<bool, Fault> {
        let output = systemd::systemctl(&["show", "--value", "--property=ExecStopPost", &self.run.lease().unit()]);
        Ok(output.map_err(Fault::Broken)?.trim().is_empty())
    }
}

impl Drop for TestUnit {
    fn drop(&mut self) {
        let lease = self.run.lease();
        let _ = self.run.end();
        let _ = [self.file(), lease.fifo(), lease.lock()].map(fs::remove_file);
        let _ = [self.lease_drop_ins(), self.dir.clone()].map(fs::remove_dir_all);
    }
}

/// Returns the deadline that is then armed.
async fn extend(running: &Running) -> Result<BootInstant, Fault> {
    let (token, boot_id) = (running.status.token, running.status.boot_id.clone());
    match running.link.request(Request::Extend { token, deadline: BootInstant::now() + LEASE, boot_id }).await {
        Ok(Reply::Extended { deadline }) => Ok(deadline),
        other => Err(Fault::Broken(format!("cannot extend the test unit's lease: {other:?}"))),
    }
}

fn kill_killer(shim: u32) -> Result<(), Fault> {
    let is_killer = |id: &u32| fs::read(format!("/proc/{id}/comm")).is_ok_and(|name| name == b"leaseward-fence\n");
    let killer = family::descendants(shim).into_iter().map(|process| process.listed).find(is_killer);
    let killer = killer.ok_or_else(|| Fault::Broken("the shim has no leaseward-fence process".into()))?;
    kill(Pid::from_raw(killer.cast_signed()), Signal::SIGKILL)
        .map_err(|errno| broken("kill the leaseward-fence process")(errno.into()))
}
