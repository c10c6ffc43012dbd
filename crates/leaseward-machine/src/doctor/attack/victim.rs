//! A test server that resists termination in every way available to a process.
//!
//! It blocks signals and starts threads, children, and daemons that leave its session and fork continuously. Each of
//! them writes the boot clock to its own slot in a file, which records when it last ran.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::SigSet;

use super::WORD;
use crate::os::clock::BootInstant;

/// A main process, a thread, a child, a daemon, and a daemon that forks continuously.
pub(super) const FULL: &str = "full";
/// The same, with several daemons that fork continuously.
pub(super) const SWARM: &str = "swarm";
/// The same, without a forking daemon, so that the set of processes is stable.
pub(super) const STEADY: &str = "steady";
/// The same, with addresses behind the network fence.
pub(super) const FENCED: &str = "fenced";
/// The same without the fence.
pub(super) const FLOATING: &str = "floating";

/// Returns how many parts of a victim write timestamps.
pub(super) fn slots(kind: &str) -> usize {
    if [STEADY, FENCED, FLOATING].contains(&kind) { 4 } else { 5 }
}

/// Starts every part and becomes the first. Does not return.
pub(super) fn main(stamps: &str, kind: &str) -> Result<(), String> {
    block_all_signals()?;
    let forking_daemons = match kind {
        STEADY | FENCED | FLOATING => 0,
        SWARM => 3,
        _ => 1,
    };
    for part in ["child", "daemon"].into_iter().chain((0..forking_daemons).map(|_| "hopper")) {
        spawn(stamps, part)?;
    }
    let file = open(stamps)?;
    std::thread::spawn(move || stamp_forever(&file, 1));
    stamp_forever(&open(stamps)?, 0)
}

/// Runs one part in a process of its own.
pub(super) fn part(stamps: &str, part: &str) -> Result<(), String> {
    block_all_signals()?;
    match part {
        "child" => stamp_forever(&open(stamps)?, 2),
        // Leaves the session, and is orphaned.
        "daemon" => {
            let _ = rustix::process::setsid();
            spawn(stamps, "orphan")
        }
        "orphan" => {
            let _ = rustix::process::setsid();
            stamp_forever(&open(stamps)?, 3)
        }
        // Keeps replacing itself with a new process.
        "hopper" => {
            let _ = rustix::process::setsid();
            stamp(&open(stamps)?, 4);
            spawn(stamps, "hopper")
        }
        other => Err(format!("unknown test server role {other}")),
    }
}

fn block_all_signals() -> Result<(), String> {
    SigSet::all().thread_set_mask().map_err(|e| format!("block signals: {e}"))?;
    // A process that died with its parent would not need a fence.
    nix::sys::prctl::set_pdeathsig(None).map_err(|e| format!("clear the parent-death signal: {e}"))
}

/// Starts a part, which may keep forking until the kernel refuses. Init reaps its orphans.
fn spawn(stamps: &str, part: &str) -> Result<(), String> {
    let exe = std::env::current_exe().map_err(|e| format!("locate the current executable: {e}"))?;
    let mut command = Command::new(exe);
    command.args([WORD, "part", stamps, part]).stdin(Stdio::null());
    command.spawn().map(drop).map_err(|e| format!("start a test server process: {e}"))
}

fn open(stamps: &str) -> Result<File, String> {
    let file = File::options().write(true).create(true).truncate(false).open(stamps);
    file.map_err(|e| format!("open {stamps}: {e}"))
}

fn stamp(file: &File, slot: u64) {
    let _ = file.write_all_at(&BootInstant::now().0.to_le_bytes(), slot * 8);
}

fn stamp_forever(file: &File, slot: u64) -> ! {
    loop {
        stamp(file, slot);
        std::thread::sleep(Duration::from_micros(200));
    }
}
