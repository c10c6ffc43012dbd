//! The entry point of the shim process: parses its arguments and selects its role.

use std::ffi::{CString, OsString};
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;

use nix::sys::signal::SigSet;

use crate::os::{kernel, log_pipe};
use crate::shim::protocol::{COMMAND_FOLLOWS, KEEP_DESCRIPTORS, Reply, Work};
use crate::shim::{Channel, label, ocf, serve, unfenced, unit};
use crate::{feeder, hook};

/// Runs a shim without its kernel timer, so that only its own loop enforces the deadline. It exists to show that the
/// attack tests detect a missing timer.
#[cfg(debug_assertions)]
const MUTANT: &str = "--mutant-without-kernel-timer";

/// Runs a shim until its server has exited. This is the main function of `leaseward shim`.
///
/// Call it first in `main`, in a process that has one thread and has opened nothing: a server's shim closes every other
/// descriptor. `arguments` are those after the word `shim`. The order arrives on standard input, which must be a UNIX
/// socket. A shim that is started by hand prints an error and exits.
pub fn main(arguments: Vec<OsString>) -> ExitCode {
    let ended = prepare(&arguments).and_then(|()| match &arguments[..] {
        [role, record, options @ ..] if role == ocf::cleanup::CLEANUP_ROLE => {
            ocf::cleanup::clean_up(record.as_ref(), options)
        }
        _ => run(arguments).map(|()| ExitCode::SUCCESS),
    });
    ended.unwrap_or_else(|reason| {
        eprintln!("shim: {reason}");
        ExitCode::FAILURE
    })
}

/// Frees the process of the descriptors and signal settings that it has inherited.
fn prepare(arguments: &[OsString]) -> Result<(), String> {
    let threads = std::fs::read_dir("/proc/self/task").map_err(|e| format!("count threads: {e}"))?.count();
    if threads != 1 {
        return Err(format!("the process must be single-threaded, but has {threads} threads"));
    }
    if !arguments.iter().take_while(|argument| *argument != COMMAND_FOLLOWS).any(|option| option == KEEP_DESCRIPTORS) {
        kernel::close_inherited();
    }
    kernel::default_signals();

    // Block every signal; the shim reads those it needs from a signalfd. SIGKILL, which the timer sends, cannot be
    // blocked.
    SigSet::all().thread_set_mask().map_err(|e| format!("block signals: {e}"))
}

fn run(arguments: Vec<OsString>) -> Result<(), String> {
    // The same executable serves several helper roles. None of them reads an order.
    if arguments.first().is_some_and(|first| first == hook::HOOK_GUARD_ROLE) {
        return hook::guard();
    }
    if arguments.first().is_some_and(|first| first == log_pipe::LOG_WRITER_ROLE) {
        return log_pipe::serve(None).map_err(|e| format!("copy output to the log: {e}"));
    }
    if let [role, run_dir] = &arguments[..]
        && role == feeder::ROLE
    {
        return feeder::serve(run_dir.as_ref());
    }
    if let [role, lease] = &arguments[..]
        && role == unit::fence::LEASE_HOLDER_ROLE
    {
        return unit::fence::hold(&lease.to_string_lossy());
    }

    let (options, command_line) = parse(arguments)?;
    let mut channel = Channel::open()?;
    let order = channel.order()?;
    if let Work::Server { .. } | Work::Captured { .. } = &order.work {
        let _ = label::set_process_label(&order.server);
    }
    match serve::Shim::start(order, &mut channel, command_line, options) {
        Ok(shim) => shim.serve(channel),
        Err(reason) => {
            channel.send(&Reply::Failed(reason.clone().into()));
            Err(reason)
        }
    }
}

/// The shim's command line options.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Options {
    /// Whether to arm the kernel's timer: always, except in the mutant.
    pub(super) kernel_timer: bool,
    /// Whether to run without a PID namespace.
    pub(super) unfenced: bool,
}

/// Returns the options and the command.
pub(crate) fn parse(arguments: Vec<OsString>) -> Result<(Options, Vec<CString>), String> {
    let mut options = Options { kernel_timer: true, unfenced: false };
    let mut arguments = arguments.into_iter();
    for argument in arguments.by_ref() {
        if argument == COMMAND_FOLLOWS {
            break;
        }
        if argument == KEEP_DESCRIPTORS {
            continue;
        }
        if argument == unfenced::OPTION {
            options.unfenced = true;
            continue;
        }
        #[cfg(debug_assertions)]
        if argument == MUTANT {
            options.kernel_timer = false;
            continue;
        }
        return Err(format!("unknown argument {}", argument.display()));
    }
    let command =
        arguments.map(|a| CString::new(a.into_vec()).map_err(|_| "an argument contains a NUL byte".to_owned()));
    Ok((options, command.collect::<Result<_, _>>()?))
}
