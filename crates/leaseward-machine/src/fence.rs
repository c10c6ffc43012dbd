//! Detects the fence level that this process's privileges allow.
//!
//! Invariant: a level is reported only if its mechanism has just worked. Levels above F2 need configuration and are not
//! detected here; [`crate::doctor::attack`] measures the grace period.

use std::sync::OnceLock;

use leaseward_state::server::FenceLevel;
use nix::errno::Errno;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;

use crate::os::kernel;
use crate::shim::isolate::{self, Isolation, Maps};

/// The bit of `CAP_IPC_LOCK` in a capability set.
const CAP_IPC_LOCK: u32 = 14;

/// The result of testing this process's privileges.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Privileges {
    /// Whether a PID namespace can be created, with or without a user namespace.
    pub(crate) isolated: bool,
    /// Whether one can be created without a user namespace.
    pub(crate) by_privilege: bool,
    /// Whether the kernel grants the real-time class.
    pub(crate) scheduled: bool,
    /// Whether memory may be locked without limit.
    pub(crate) may_lock: bool,
}

impl Privileges {
    /// Returns the fence level that these privileges allow.
    pub(crate) fn level(self) -> FenceLevel {
        match self {
            Self { by_privilege: true, scheduled: true, may_lock: true, .. } => FenceLevel::F2,
            Self { isolated: true, .. } => FenceLevel::F1,
            _ => FenceLevel::F0,
        }
    }
}

/// Returns the level of servers that this process starts: [`FenceLevel::F2`] with a PID namespace by privilege,
/// real-time scheduling and locked memory; [`FenceLevel::F1`] with a namespace only; else [`FenceLevel::F0`].
///
/// `real_time` is the setting: without it there is no F2. Blocks for a few milliseconds: it forks twice.
#[must_use]
pub fn level(real_time: bool) -> FenceLevel {
    privileges(real_time).level()
}

/// Why this process may not create a PID namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NamespacesForbidden {
    /// What refuses the namespace.
    pub cause: &'static str,
    /// How to allow it.
    pub fix: &'static str,
}

/// The first refusal. It is final for this process: a supervisor that saw it runs servers without namespaces, so
/// [`level`] must not report more than F0 afterwards.
static FORBIDDEN: OnceLock<NamespacesForbidden> = OnceLock::new();

/// Returns why namespaces are forbidden, if they are. A lack of memory or processes is not a refusal. Blocks for a few
/// milliseconds.
#[must_use]
pub fn namespaces_forbidden() -> Option<NamespacesForbidden> {
    if FORBIDDEN.get().is_none() {
        let maps = Maps::current();
        let child = kernel::fork(|| isolate::enter(&maps).map_or_else(|errno| errno as i32, |_| 0));
        let errno = Errno::from_raw(child.ok().and_then(code)?);
        let _ = FORBIDDEN.set(explain(errno, |path| std::fs::read_to_string(path).unwrap_or_default())?);
    }
    FORBIDDEN.get().copied()
}

/// Finds the most likely source of a refusal. `read` returns a file of `/proc`.
fn explain(errno: Errno, read: impl Fn(&str) -> String) -> Option<NamespacesForbidden> {
    let sysctl = |name: &str| read(&format!("/proc/sys/kernel/{name}")).trim().to_owned();
    let (cause, fix) = match errno {
        Errno::ENOSPC | Errno::EUSERS => (
            "the limit on namespaces is zero or used up",
            "raise the sysctls user.max_user_namespaces, user.max_pid_namespaces and user.max_mnt_namespaces",
        ),
        Errno::EINVAL => {
            ("the kernel has no PID or user namespaces", "use a kernel with CONFIG_PID_NS and CONFIG_USER_NS")
        }
        _ if !matches!(errno, Errno::EPERM | Errno::EACCES | Errno::ENOSYS | Errno::EROFS) => return None,
        // Before the sysctls, because a container sees those of its host.
        _ if read("/proc/self/status").contains("Seccomp:\t2") => (
            "namespaces are denied under a seccomp filter, as in a default container",
            "run as root in a container with --cap-add SYS_ADMIN, or remove RestrictNamespaces= from the unit",
        ),
        _ if sysctl("apparmor_restrict_unprivileged_userns") == "1" => (
            "AppArmor denies capabilities in user namespaces (kernel.apparmor_restrict_unprivileged_userns)",
            "run as root, or install the AppArmor profile shown by `leaseward explain LW0322`",
        ),
        _ if sysctl("unprivileged_userns_clone") == "0" => (
            "user namespaces are disabled for ordinary users",
            "run as root, or set the sysctl kernel.unprivileged_userns_clone=1",
        ),
        _ => (
            "this user may not create or set up a namespace",
            "run as root with CAP_SYS_ADMIN, or allow user namespaces in the security policy",
        ),
    };
    Some(NamespacesForbidden { cause, fix })
}

/// Bits of the child's exit code.
const ISOLATED: i32 = 1;
const BY_PRIVILEGE: i32 = 2;
const SCHEDULED: i32 = 4;
/// Set by every child that completed the test.
const DONE: i32 = 8;
const ALL_FLAGS: i32 = ISOLATED | BY_PRIVILEGE | SCHEDULED | DONE;

/// Tests this process's privileges in a child.
pub(crate) fn privileges(real_time: bool) -> Privileges {
    let maps = Maps::current();
    // The child only makes system calls: this process may have many threads.
    let child = kernel::fork(|| {
        let scheduled = real_time && kernel::schedule_real_time().is_ok();
        let isolated = match isolate::enter(&maps) {
            // The namespace works if a child starts in it and sees itself as process 1.
            Ok(isolation) => match kernel::fork(|| i32::from(!rustix::process::getpid().is_init())) {
                Ok(first) if code(first) == Some(0) => match isolation {
                    Isolation::Privileged => ISOLATED | BY_PRIVILEGE,
                    Isolation::User => ISOLATED,
                },
                _ => 0,
            },
            Err(_) => 0,
        };
        DONE | isolated | if scheduled { SCHEDULED } else { 0 }
    });

    // Any other exit code, such as that of a panic, proves no privilege.
    let flags = child.ok().and_then(code).filter(|flags| flags & !ALL_FLAGS == 0 && flags & DONE != 0).unwrap_or(0);
    let flags = if FORBIDDEN.get().is_some() { flags & SCHEDULED } else { flags };
    Privileges {
        isolated: flags & ISOLATED != 0,
        by_privilege: flags & BY_PRIVILEGE != 0,
        scheduled: flags & SCHEDULED != 0,
        may_lock: may_lock_memory(),
    }
}

/// Waits for a child; returns its exit code, if it has one.
fn code(child: i32) -> Option<i32> {
    loop {
        match waitpid(Pid::from_raw(child), None) {
            Err(Errno::EINTR) => {}
            Ok(WaitStatus::Exited(_, code)) => return Some(code),
            _ => return None,
        }
    }
}

fn may_lock_memory() -> bool {
    let status = std::fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    effective.and_then(|set| u64::from_str_radix(set.trim(), 16).ok()).is_some_and(|set| set >> CAP_IPC_LOCK & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cause(errno: Errno, file: &str, text: &str) -> Option<&'static str> {
        explain(errno, |path| if path.ends_with(file) { text.to_owned() } else { String::new() })
            .map(|reason| reason.cause)
    }

    #[test]
    fn refusal_names_its_source() {
        assert!(cause(Errno::EPERM, "status", "Seccomp:\t2\n").unwrap().contains("seccomp"));
        assert!(cause(Errno::EACCES, "unprivileged_userns", "1\n").unwrap().contains("AppArmor"));
        assert!(cause(Errno::EPERM, "userns_clone", "0\n").unwrap().contains("disabled"));
        assert!(cause(Errno::ENOSPC, "status", "Seccomp:\t2\n").unwrap().contains("limit"));
    }

    #[test]
    fn success_and_temporary_failures_are_not_refusals() {
        for errno in [Errno::from_raw(0), Errno::ENOMEM, Errno::EAGAIN, Errno::EMFILE] {
            assert_eq!(cause(errno, "status", "Seccomp:\t2\n"), None);
        }
    }
}
