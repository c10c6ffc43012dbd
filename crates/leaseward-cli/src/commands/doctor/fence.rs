//! `leaseward doctor --fence`: runs the fence attacks and reports the fence level that the machine qualifies for.
//!
//! Invariants:
//! - Attacks run round-robin, so a run that ends early has results for each of them.
//! - Anything that was not measured is reported as such, with the reason.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leaseward_machine::attack_units;
use leaseward_machine::doctor::attack::{
    Arena, Attack, Cell, Fault, MATRIX, PACKETS, SUSPENDED, Trial, Verdict, suspend, {self},
};
use leaseward_machine::doctor::checkup;
use leaseward_machine::limits::ATTACK_SERVERS_MAX;
use leaseward_machine::os::watchdog;
use leaseward_os::{spawn, spawn_blocking};
use leaseward_state::Code;
use leaseward_state::server::FenceLevel;
use leaseward_state::text::counted;
use leaseward_state::unit::UNIT_GRACE_MS;
use serde::Serialize;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::broken;
use super::progress::Progress;
use crate::args::DoctorArguments;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{
    Output, column, field, note, {self},
};
use crate::unfinished::random_suffix;

/// The exit code that shells report for SIGINT.
const INTERRUPTED: u8 = 130;

/// A trial of a unit takes about two seconds, and runs alone.
const UNIT_TRIALS_MAX: usize = 5;

/// The results of the attacks on a unit, or why there are none.
type UnitCells = Result<Vec<Cell>, String>;

/// What the attacks have shown.
#[derive(Debug, Serialize)]
struct Matrix {
    level: String,
    why_not_next: String,
    cells: Vec<Cell>,
    network_fence: OptionalResult,
    suspend: OptionalResult,
    watchdog: Watchdog,
    units: Units,
}

/// What the attacks on a systemd unit have shown. They do not affect the level, because units have their own grace.
#[derive(Debug, Serialize)]
struct Units {
    measured: bool,
    /// Whether no unit survived, or outlived the default grace period.
    holds: bool,
    fact: String,
    cells: Vec<Cell>,
}

/// The result of an attack that not every machine supports.
#[derive(Debug, Serialize)]
struct OptionalResult {
    measured: bool,
    /// Why it was not measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    left_out: Option<String>,
    #[serde(flatten)]
    cell: Option<Cell>,
}

/// What is known of the watchdog.
#[derive(Debug, Serialize)]
struct Watchdog {
    measured: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    timeout_ms: Option<u64>,
    /// The level that it would earn beside a measured F2.
    #[serde(skip_serializing_if = "Option::is_none")]
    would_earn: Option<String>,
    fact: String,
}

/// One attack and its results so far, or why it is skipped.
struct Row {
    attack: Attack,
    /// The number of planned trials.
    trials: usize,
    result: Result<Vec<Trial>, String>,
}

impl Row {
    fn is_short(&self) -> bool {
        self.result.as_ref().is_ok_and(|done| done.len() < self.trials)
    }

    fn cell(&self) -> Option<Cell> {
        self.result.as_ref().ok().map(|trials| Cell::of(self.attack.name, trials))
    }
}

pub(super) async fn run(output: &Output, doctor: DoctorArguments) -> Result<u8, Diagnostic> {
    let allowed = leaseward_machine::fence::level(true);
    let (rows, units) = match allowed {
        // No shim would start.
        FenceLevel::F0 => (Vec::new(), Err("no server can be fenced here".into())),
        _ => {
            attacks(&super::data(&doctor), plan(doctor.trials as usize, allowed, doctor.suspend), doctor.budget).await?
        }
    };
    let is_short = rows.iter().any(Row::is_short);
    if is_short {
        note!("timed out: --budget expired before every attack had {}", counted(doctor.trials, "trial"));
    }
    let matrix = Matrix::new(allowed, &rows, units, doctor.watchdog.as_deref());
    let fails = matrix.level == FenceLevel::F0.to_string() || is_short || !matrix.units.holds;
    print(output, &matrix)?;
    Ok(u8::from(fails))
}

impl OptionalResult {
    /// Returns a row's result. There is no row on a machine that cannot fence a server.
    fn from_row(row: Option<&Row>) -> Self {
        let left_out =
            row.map_or(Some("no server can be fenced here"), |row| row.result.as_ref().err().map(String::as_str));
        let cell = row.and_then(Row::cell);
        Self { measured: cell.is_some(), left_out: left_out.map(str::to_owned), cell }
    }

    fn measured(&self) -> Result<&Cell, &str> {
        self.cell.as_ref().ok_or(self.left_out.as_deref().unwrap_or_default())
    }
}

impl Matrix {
    fn new(allowed: FenceLevel, rows: &[Row], units: UnitCells, device: Option<&Path>) -> Self {
        let special = |attack: Attack| OptionalResult::from_row(rows.iter().find(|row| row.attack == attack));
        let (network_fence, suspend) = (special(PACKETS), special(SUSPENDED));
        let standard_rows = rows.iter().filter(|row| row.attack != PACKETS && row.attack != SUSPENDED);
        let cells: Vec<Cell> = standard_rows.filter_map(Row::cell).collect();
        let watchdog = Watchdog::inspect(device);
        let all_cells: Vec<Cell> = cells.iter().chain(&suspend.cell).cloned().collect();
        let verdict = attack::verdict(allowed, &all_cells);
        let verdict = verdict.with_packets(network_fence.measured()).with_watchdog(&watchdog.fact);
        let Verdict { level, why_not_next } = verdict;
        Self {
            level: level.to_string(),
            why_not_next,
            cells,
            network_fence,
            suspend,
            watchdog,
            units: Units::from_cells(units),
        }
    }
}

impl Units {
    fn from_cells(cells: UnitCells) -> Self {
        let cells = match cells {
            Ok(cells) if !cells.is_empty() => cells,
            left_out => {
                let reason = left_out.err().unwrap_or_else(|| "--budget expired".into());
                return Self {
                    measured: false,
                    holds: true,
                    fact: format!("not measured: {reason}"),
                    cells: Vec::new(),
                };
            }
        };
        let worst = cells.iter().map(|cell| cell.epsilon_max_ms).fold(0.0, f64::max);
        let (holds, fact) = match cells.iter().find(|cell| cell.survivors > 0) {
            Some(cell) => (false, format!("a unit survived the attack `{}`; do not run units here", cell.attack)),
            None if worst > UNIT_GRACE_MS as f64 => (
                false,
                format!("one outlived its deadline by {worst:.0} ms; set a longer `grace` than that in their specs"),
            ),
            None => (true, format!("killed within {worst:.0} ms, so the default grace of {UNIT_GRACE_MS} ms suffices")),
        };
        Self { measured: true, holds, fact, cells }
    }
}

impl Watchdog {
    /// Inspects the device, if one is named, without arming it.
    fn inspect(device: Option<&Path>) -> Self {
        let unknown = |fact| Self { measured: false, timeout_ms: None, would_earn: None, fact };
        let Some(device) = device else {
            return unknown("no watchdog configured: use --watchdog auto, or --config with machine.watchdog".into());
        };
        match watchdog::inspect(device) {
            Err(error) => unknown(format!("{}: {error}", device.display())),
            Ok(seen) => {
                let timeout_ms = seen.timeout.and_then(|time| u64::try_from(time.as_millis()).ok());
                let would_earn = (seen.is_device && !seen.is_taken).then(|| FenceLevel::F4.to_string());
                Self { timeout_ms, would_earn, ..unknown(checkup::watchdog_words(device, &seen)) }
            }
        }
    }
}

fn print(output: &Output, matrix: &Matrix) -> Result<(), Diagnostic> {
    match output {
        Output::Table | Output::Wide => {
            let columns = [
                column("ATTACK", |row| field(row, "attack")),
                column("TRIALS", |row| field(row, "trials")),
                column("SURVIVORS", |row| field(row, "survivors")),
                column("EPSILON P50 MS", |row| field(row, "epsilon_p50_ms")),
                column("MAX", |row| field(row, "epsilon_max_ms")),
            ];
            let rows = matrix.cells.iter().chain(&matrix.network_fence.cell).chain(&matrix.suspend.cell);
            let rows: Vec<&Cell> = rows.chain(&matrix.units.cells).collect();
            printer::list(output, &json!({ "items": rows }), &columns)?;
            if let Some(reason) = &matrix.network_fence.left_out {
                printer::line(&format!("Network fence: not measured: {reason}."));
            }
            if let Some(reason) = &matrix.suspend.left_out {
                printer::line(&format!("Suspend: not measured: {reason}."));
            }
            printer::line(&format!("Units: {}.", matrix.units.fact));
            printer::line(&format!("Watchdog: {}.", matrix.watchdog.fact));
            let set = if matrix.level == "F3" { ", if its agent has `machine.network_fence = true`" } else { "" };
            printer::line(&format!("This machine qualifies for fence level {}{set}.", matrix.level));
            printer::line(&format!("Why not the next level: {}.", matrix.why_not_next));
        }
        Output::Name => matrix.cells.iter().for_each(|cell| printer::line(&cell.attack)),
        _ => printer::object(output, matrix, &[])?,
    }
    Ok(())
}

/// Runs every attack on a separate thread. An interrupt cancels the run, and waits for the cleanup.
async fn attacks(data: &Path, rows: Vec<Row>, budget: Option<Duration>) -> Result<(Vec<Row>, UnitCells), Diagnostic> {
    let exe = std::env::current_exe().map_err(|error| broken(format!("cannot locate this executable: {error}")))?;
    let scratch = ScratchDir::create(data)?;

    let (interrupted, mut interrupts) = mpsc::channel(1);
    let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    for kind in kinds.into_iter().filter(|kind| *kind != SignalKind::hangup() || !hangup_is_ignored()) {
        let mut signals = signal(kind).map_err(|error| broken(error.to_string()))?;
        let interrupted = interrupted.clone();
        spawn(async move { while signals.recv().await.is_some() && interrupted.send(()).await.is_ok() {} });
    }

    let abandon = Arc::new(AtomicBool::new(false));
    let (is_abandoned, dir) = (abandon.clone(), scratch.0.clone());
    // The agent under attack dies with the thread that started it.
    let mut attacking = spawn_blocking(move || {
        let until = budget.and_then(|budget| Instant::now().checked_add(budget));
        let arena = Arena::new(exe.clone(), dir.clone(), None).map_err(|error| Fault::Broken(error.to_string()))?;
        let trials = rows.first().map_or(0, |row| row.trials).min(UNIT_TRIALS_MAX);
        let rows = rounds(&arena, rows, until, &is_abandoned)?;
        match attack_units(&exe, &dir, trials, || until.is_some_and(|until| Instant::now() >= until), &is_abandoned) {
            Ok(cells) => Ok((rows, Ok(cells))),
            Err(Fault::Abandoned) => Err(Fault::Abandoned),
            // The fence level does not depend on units.
            Err(fault) => Ok((rows, Err(fault.to_string()))),
        }
    });

    loop {
        let attacked = tokio::select! {
            attacked = &mut attacking => attacked,
            Some(()) = interrupts.recv() => { abandon.store(true, Ordering::Relaxed); continue }
        };
        return attacked.map_err(|error| broken(error.to_string()))?.map_err(|fault| match fault {
            Fault::Abandoned => {
                Diagnostic::new(Code::Interrupted, "interrupted; all test processes were stopped").exit(INTERRUPTED)
            }
            fault => broken(fault.to_string()),
        });
    }
}

/// Returns whether this process was started with SIGHUP ignored, as by `nohup`.
pub(crate) fn hangup_is_ignored() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // The first signal is the lowest bit.
    ignored.and_then(|set| u64::from_str_radix(set.trim(), 16).ok()).is_some_and(|set| set & 1 == 1)
}

/// Returns the attacks with their numbers of trials, or the reasons for skipping them.
fn plan(trials: usize, allowed: FenceLevel, suspends: bool) -> Vec<Row> {
    let row = |attack: &Attack| Row { attack: *attack, trials, result: Ok(Vec::new()) };
    let left_out = |attack: Attack, reason| Row { attack, trials, result: Err(reason) };
    let mut rows: Vec<Row> = MATRIX.iter().map(row).collect();
    rows.push(match allowed {
        FenceLevel::F2 => row(&PACKETS),
        lower_level => {
            left_out(PACKETS, format!("F3 requires F2, but this user only reaches {lower_level}: run as root"))
        }
    });
    rows.push(match (suspend::inspect(), suspends) {
        (Err(reason), _) => left_out(SUSPENDED, reason),
        (Ok(_), false) => left_out(SUSPENDED, "this test suspends the machine, so it requires --suspend".into()),
        // Once is enough to see what the clocks do, and takes several seconds.
        (Ok(_), true) => Row { trials: trials.min(ATTACK_SERVERS_MAX), ..row(&SUSPENDED) },
    });
    rows
}

/// Runs the attacks round-robin, until all are done or the time is up.
fn rounds(arena: &Arena, mut rows: Vec<Row>, until: Option<Instant>, abandon: &AtomicBool) -> Result<Vec<Row>, Fault> {
    let is_budget_spent = || until.is_some_and(|until| Instant::now() >= until);
    let trials = rows.first().map_or(0, |row| row.trials);
    let tried = || rows.iter().filter(|row| row.result.is_ok());
    let mut progress = Progress::start(tried().count(), trials);
    progress.skip(tried().map(|row| trials - row.trials).sum());
    while rows.iter().any(Row::is_short) && !is_budget_spent() {
        for row in rows.iter_mut().filter(|row| row.is_short()) {
            if is_budget_spent() {
                break;
            }
            let Ok(done) = &mut row.result else { continue };
            match arena.some(&row.attack, row.trials - done.len(), abandon) {
                Ok(new_trials) => {
                    progress.advance(new_trials.len());
                    done.extend(new_trials);
                }
                Err(Fault::LeftOut(reason)) => {
                    progress.print_line(&format!("left out: {}: {reason}", row.attack.name));
                    progress.skip(row.trials - done.len());
                    row.result = Err(reason);
                }
                Err(fault) => return Err(fault),
            }
        }
    }
    Ok(rows)
}

/// A directory for the attacks; removed when dropped.
struct ScratchDir(PathBuf);

impl ScratchDir {
    fn create(data: &Path) -> Result<Self, Diagnostic> {
        let path = data.join(format!("leaseward-fence-{}", random_suffix()));
        let created = std::fs::create_dir_all(data).and_then(|()| std::fs::create_dir(&path));
        created.map_err(|error| broken(format!("cannot create {}: {error}", path.display())))?;
        // Shims and victims have another working directory.
        let absolute =
            path.canonicalize().map_err(|error| broken(format!("cannot resolve {}: {error}", path.display())))?;
        Ok(Self(absolute))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).ok();
    }
}
