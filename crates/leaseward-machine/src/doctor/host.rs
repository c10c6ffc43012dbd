//! Quick checks of the kernel, the wall clock and the network settings. They write nothing and send no packet.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

use rustix::fs::{AtFlags, CWD, Mode, OFlags, ResolveFlags, StatxFlags};
use rustix::process::{PidfdFlags, Signal};
use rustix::thread::CapabilitySet;

use super::finding::{Finding, State, bad, ok};
use crate::address::inspect;
use crate::limits::{CHECK_OFFSET_HIGH, CHECK_OFFSET_MAX};
use crate::os::kernel;

/// Tries the system calls that old kernels lack and old seccomp profiles deny. Every node needs those for config
/// content; `runs_servers` adds those of the shim.
#[must_use]
pub fn system_calls(runs_servers: bool) -> Finding {
    const NAME: &str = "system calls";
    let opened =
        rustix::fs::openat2(CWD, "/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_SYMLINKS);
    let examined = rustix::fs::statx(CWD, "/", AtFlags::empty(), StatxFlags::INO);
    let mut calls =
        vec![("openat2", opened.err().map(io::Error::from)), ("statx", examined.err().map(io::Error::from))];
    if runs_servers {
        let process = rustix::process::pidfd_open(rustix::process::getpid(), PidfdFlags::NONBLOCK);
        if let Ok(process) = &process {
            // SIGURG is ignored by default.
            let sent = rustix::process::pidfd_send_signal(process, Signal::URG);
            calls.push(("pidfd_send_signal", sent.err().map(io::Error::from)));
        }
        calls.push(("pidfd_open", process.err().map(io::Error::from)));
        calls.push(("close_range", kernel::probe_close_range().err()));
    }

    let refused: Vec<_> =
        calls.iter().filter_map(|(call, error)| Some(format!("{call}: {}", error.as_ref()?))).collect();
    if refused.is_empty() {
        return ok(NAME, calls.iter().map(|(call, _)| *call).collect::<Vec<_>>().join(", "));
    }
    let advice = "use Linux 5.10 or later, and allow these calls in the seccomp profile of the container or unit";
    bad(NAME, State::Failed, refused.join("; "), advice)
}

const SYNC_CLOCK: &str = "run an NTP client on every machine, for example with `timedatectl set-ntp true`";

/// Asks the kernel whether the wall clock is synchronized.
#[must_use]
pub fn clock_sync() -> Finding {
    const NAME: &str = "clock sync";
    match kernel::clock_error() {
        // The kernel's bound saturates at 16 s when no daemon updates it. timedatectl uses the same test.
        Ok(error) if error < Duration::from_secs(16) => ok(NAME, format!("synchronized to within {error:?}")),
        Ok(_) => bad(NAME, State::Warning, "the wall clock is not synchronized", SYNC_CLOCK),
        Err(error) => bad(NAME, State::Warning, format!("not checked: adjtimex: {error}"), SYNC_CLOCK),
    }
}

/// Compares this machine's wall clock with the HTTP `Date` header of `node`. `request` spans the request on the local
/// clock. Times are Unix milliseconds. A slow response never counts as an offset.
#[must_use]
pub fn clock_offset(node: &str, request: RangeInclusive<u64>, date: u64) -> Finding {
    const NAME: &str = "clock offset";
    // The header is rounded down to a second.
    let (ahead, behind) = (request.start().saturating_sub(date + 1_000), date.saturating_sub(*request.end()));
    let offset = Duration::from_millis(ahead.max(behind));
    if offset <= CHECK_OFFSET_HIGH {
        return ok(NAME, format!("no offset above {CHECK_OFFSET_HIGH:?} measured against {node}"));
    }
    let direction = if ahead > 0 { "ahead of" } else { "behind" };
    let state = if offset > CHECK_OFFSET_MAX { State::Failed } else { State::Warning };
    bad(NAME, state, format!("at least {}s {direction} {node}", offset.as_secs()), SYNC_CLOCK)
}

/// Checks each entry of `machine.interfaces`.
#[must_use]
pub fn interfaces(interfaces: &BTreeMap<String, String>) -> Vec<Finding> {
    const NAME: &str = "interface";
    let check = |(subnet, name): (&String, &String)| {
        if !inspect::is_subnet(subnet) {
            let advice = "write the key in machine.interfaces as ADDRESS/PREFIX, such as 10.0.0.0/24";
            bad(NAME, State::Failed, format!("`{subnet}` is not a subnet"), advice)
        } else if let Err(errno) = nix::net::if_::if_nametoindex(name.as_str()) {
            let advice = "correct machine.interfaces; `ip link` lists the interfaces";
            bad(NAME, State::Failed, format!("{name}, for {subnet}: {}", errno.desc()), advice)
        } else {
            ok(NAME, format!("{name}, for {subnet}"))
        }
    };
    interfaces.iter().map(check).collect()
}

/// Checks the prerequisites of a network fence without setting any rule.
#[must_use]
pub fn nftables() -> Finding {
    if !inspect::has_nft() {
        return bad("nftables", State::Failed, "the network fence needs nft, which is missing", "install nftables");
    }
    privileges("the network fence", CapabilitySet::NET_ADMIN)
}

/// Checks that this process has the capabilities that `purpose` needs.
#[must_use]
pub fn privileges(purpose: &str, needed: CapabilitySet) -> Finding {
    const NAME: &str = "privileges";
    let names = needed.iter_names().map(|(name, _)| format!("CAP_{name}")).collect::<Vec<_>>().join(" and ");
    if rustix::thread::capabilities(None).is_ok_and(|sets| sets.effective.contains(needed)) {
        return ok(NAME, format!("{names}, for {purpose}"));
    }
    bad(
        NAME,
        State::Failed,
        format!("{purpose} needs {names}"),
        "run the agent and this check as root; in a container, use --cap-add",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offset_excludes_latency_and_rounding() {
        assert_eq!(clock_offset("n1", 1_000_000..=1_060_000, 1_059_000).state, State::Ok);
        assert_eq!(clock_offset("n1", 1_002_999..=1_003_000, 1_000_000).state, State::Ok);
        let ahead = clock_offset("n1", 1_011_000..=1_011_005, 1_000_000);
        assert_eq!((ahead.state, ahead.fact.as_str()), (State::Warning, "at least 10s ahead of n1"));
        let behind = clock_offset("n1", 399_000..=400_000, 1_000_000);
        assert_eq!((behind.state, behind.fact.as_str()), (State::Failed, "at least 600s behind n1"));
    }
}
