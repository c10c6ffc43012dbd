//! Reads from `/proc` how another process treats signals, and whether it is a shell that waits for a command.
//!
//! Every ID here is an ID in `/proc`. Nothing here reads the process's memory, which could wait for a stalled disk.

use std::path::PathBuf;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::family::Descendant;
use super::process::ProcessId;

/// Shells that run a trap only after their foreground command has exited.
const SHELLS: [&str; 8] = ["ash", "bash", "busybox", "dash", "ksh", "ksh93", "mksh", "sh"];

/// How many milliseconds a shell may take to reach its next wait.
const SHELL_BUSY_MS_MAX: u64 = 20;

/// Returns whether the process ignores the signal.
pub(crate) fn ignores(id: u32, signal: Signal) -> bool {
    is_in_mask(id, &["SigIgn:"], signal)
}

/// Returns whether the process has a handler for the signal, or blocks it in order to wait for it.
pub(crate) fn handles(id: u32, signal: Signal) -> bool {
    is_in_mask(id, &["SigCgt:", "SigBlk:"], signal)
}

/// Returns whether the process ignores both keyboard signals, as a command that a script starts with `&` does.
pub(crate) fn ignores_keyboard(id: u32) -> bool {
    ignores(id, Signal::SIGINT) && ignores(id, Signal::SIGQUIT)
}

fn is_in_mask(id: u32, fields: &[&str], signal: Signal) -> bool {
    let status = std::fs::read(format!("/proc/{id}/status")).unwrap_or_default();
    String::from_utf8_lossy(&status)
        .lines()
        .filter_map(|line| fields.iter().find_map(|field| line.strip_prefix(field)))
        .filter_map(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .any(|mask| mask >> (signal as u32 - 1) & 1 == 1)
}

/// The system call in which a process sleeps. A shell that runs a trap waits elsewhere in its code, so the stack pointer
/// differs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Wait {
    call: String,
    stack: String,
}

impl Wait {
    /// Returns where the process sleeps, or `None` while it is running or cannot be inspected.
    pub(crate) fn of(id: u32) -> Option<Self> {
        let line = std::fs::read_to_string(format!("/proc/{id}/syscall")).ok()?;
        let [call, .., stack, _instruction] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        Some(Self { call: call.to_owned(), stack: stack.to_owned() })
    }

    /// Returns where the process sleeps, if it is a shell that may be waiting for a foreground command.
    pub(crate) fn of_shell(id: u32) -> Option<Self> {
        let program = link(id, "exe")?;
        // An upgrade of the shell appends " (deleted)".
        let name = program.file_name()?.to_str()?.split(' ').next()?;
        if !SHELLS.contains(&name) {
            return None;
        }
        let wait = (0..SHELL_BUSY_MS_MAX).find_map(|attempt| {
            std::thread::sleep(Duration::from_millis(attempt.min(1)));
            Self::of(id)
        })?;
        // That is the `wait` command of dash and BusyBox, which a trap interrupts.
        (wait.call != libc::SYS_rt_sigsuspend.to_string()).then_some(wait)
    }
}

/// Returns the foreground command among a shell's children: the newest, with the rest of its pipeline.
pub(crate) fn foreground_command(shell: u32, mut children: Vec<Descendant>) -> Vec<Descendant> {
    children.sort_by_cached_key(|child| (ProcessId::from_pid(child.listed).ok().map(|id| id.started), child.pid));
    let is_background = |child: &Descendant| ignores_keyboard(child.listed) && !ignores(shell, Signal::SIGINT);
    let mut command: Vec<_> = children.pop().filter(|newest| !is_background(newest)).into_iter().collect();
    while let Some(input) = command.last().and_then(|reader| link(reader.listed, "fd/0"))
        && input.to_string_lossy().starts_with("pipe:")
        && let Some(writer) = children.pop_if(|writer| link(writer.listed, "fd/1") == Some(input))
    {
        command.push(writer);
    }
    command
}

fn link(id: u32, name: &str) -> Option<PathBuf> {
    std::fs::read_link(format!("/proc/{id}/{name}")).ok()
}
