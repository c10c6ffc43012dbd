//! The parts of running a command: its user, its environment, its timeout and its output.
//!
//! Callers combine them, because they differ in where the command runs and in what must outlive a crash of the agent.

use std::collections::BTreeMap;
use std::ffi::{CString, OsStr};
use std::io;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::unistd::{Gid, Uid, User, getgrouplist, setgid, setgroups, setuid};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, geteuid, kill_process_group, pidfd_open};

/// The `PATH` of a command that is given none.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The result of a lookup in the user database.
#[derive(Debug, Clone, Default)]
pub struct Account {
    /// `USER`, `LOGNAME`, `HOME` and `SHELL`.
    pub variables: BTreeMap<String, String>,
    /// `None` for the current user.
    pub credentials: Option<Credentials>,
}

/// The IDs of another user.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// The user's ID.
    pub uid: Uid,
    /// The ID of the user's primary group.
    pub gid: Gid,
    groups: Vec<Gid>,
}

impl Account {
    /// Looks up a user by name or ID. Without either, it takes the current user, who need not be in the database.
    /// Blocks if the directory service hangs.
    ///
    /// # Errors
    /// If the user is unknown, or if this process may not become that user.
    pub fn lookup(name: Option<&str>) -> Result<Self, String> {
        let Some(name) = name else {
            let user = User::from_uid(geteuid().as_raw().into()).ok().flatten();
            return Ok(Self { variables: user.as_ref().map(variables).unwrap_or_default(), credentials: None });
        };

        let failed = |error| format!("cannot look up user `{name}`: {error}");
        let user = find_user(name)
            .map_err(failed)?
            .ok_or_else(|| format!("there is no user `{name}`: create it, or correct `user`"))?;

        let credentials = if user.uid.as_raw() == geteuid().as_raw() {
            None
        } else if geteuid().is_root() {
            let groups =
                getgrouplist(&CString::new(user.name.as_str()).unwrap_or_default(), user.gid).map_err(failed)?;
            Some(Credentials { uid: user.uid, gid: user.gid, groups })
        } else {
            return Err(format!("only root may run a program as `{name}`: run the agent as root"));
        };
        Ok(Self { variables: variables(&user), credentials })
    }
}

/// Looks up a user by name, or else by ID. Blocks if the directory service hangs.
///
/// # Errors
/// If the user database cannot be read.
pub fn find_user(name: &str) -> nix::Result<Option<User>> {
    match (User::from_name(name), name.parse()) {
        (Ok(None), Ok(id)) => User::from_uid(Uid::from_raw(id)),
        (found, _) => found,
    }
}

fn variables(user: &User) -> BTreeMap<String, String> {
    let (home, shell) = (user.dir.display().to_string(), user.shell.display().to_string());
    let pairs = [("USER", user.name.clone()), ("LOGNAME", user.name.clone()), ("HOME", home), ("SHELL", shell)];
    pairs.map(|(name, value)| (name.to_owned(), value)).into()
}

impl Credentials {
    /// Returns whether the user belongs to a group.
    #[must_use]
    pub fn is_in_group(&self, gid: u32) -> bool {
        self.groups.contains(&Gid::from_raw(gid))
    }

    /// Switches this process to the user. Does not allocate, so it can run between fork and exec.
    ///
    /// # Errors
    /// If the process lacks the privilege.
    pub fn assume(&self) -> nix::Result<()> {
        // The user comes last, because it gives up the privilege that the groups need.
        setgroups(&self.groups)?;
        setgid(self.gid)?;
        setuid(self.uid)
    }
}

/// Returns a command that inherits neither variables nor standard input. It has [`DEFAULT_PATH`] and the account's
/// variables; the caller switches to the account's credentials.
///
/// # Errors
/// If `argv` is empty.
pub fn clean_command(argv: &[impl AsRef<OsStr>], account: &Account) -> io::Result<Command> {
    let empty = || io::Error::new(io::ErrorKind::InvalidInput, "the command is empty");
    let (program, arguments) = argv.split_first().ok_or_else(empty)?;
    let mut command = Command::new(program);
    command.args(arguments).env_clear().env("PATH", DEFAULT_PATH).envs(&account.variables).stdin(Stdio::null());
    Ok(command)
}

/// Blocks until a child has exited, or for about `timeout`. Returns whether it has exited.
///
/// # Errors
/// If the child cannot be waited for.
pub fn exits_within(child: &mut Child, timeout: Duration) -> io::Result<bool> {
    const STEP: Duration = Duration::from_millis(10);

    // A child that was reaped no longer owns its process ID.
    if child.try_wait()?.is_some() {
        return Ok(true);
    }
    if let (Ok(process), Ok(timeout)) =
        (pidfd_open(Pid::from_child(child), PidfdFlags::empty()), Timespec::try_from(timeout))
    {
        while poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&timeout)) == Err(Errno::INTR) {}
        return Ok(child.try_wait()?.is_some());
    }

    // The process may have run out of descriptors.
    let mut remaining = timeout;
    while !remaining.is_zero() && child.try_wait()?.is_none() {
        std::thread::sleep(remaining.min(STEP));
        remaining = remaining.saturating_sub(STEP);
    }
    Ok(child.try_wait()?.is_some())
}

/// Kills the process group that a child leads. The group may have ended already.
pub fn kill_group(leader: u32) {
    if let Some(leader) = i32::try_from(leader).ok().and_then(Pid::from_raw) {
        kill_process_group(leader, Signal::KILL).ok();
    }
}

/// The last bytes of a command's output.
#[derive(Debug)]
pub struct Tail {
    bytes: Vec<u8>,
    bytes_max: usize,
}

impl Tail {
    /// Returns an empty tail that keeps at most this many bytes.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes: Vec::new(), bytes_max }
    }

    /// Adds output, and drops the oldest.
    pub fn push(&mut self, output: &[u8]) {
        self.bytes.extend_from_slice(output);
        self.bytes.drain(..self.bytes.len().saturating_sub(self.bytes_max));
    }

    /// Returns what is kept.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// Joins the lines of a command's output, for an error message.
#[must_use]
pub fn one_line(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    text.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" | ")
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt as _;

    use super::*;

    #[test]
    fn command_that_exceeds_its_timeout_is_killed() {
        let mut child = clean_command(&["sleep", "60"], &Account::default()).unwrap().process_group(0).spawn().unwrap();
        assert!(!exits_within(&mut child, Duration::from_millis(10)).unwrap());
        kill_group(child.id());
        assert!(exits_within(&mut child, Duration::from_secs(30)).unwrap());
        assert!(!child.wait().unwrap().success());
    }

    #[test]
    fn command_inherits_no_variable() {
        let output = clean_command(&["env"], &Account::default()).unwrap().output().unwrap();
        assert_eq!(one_line(&output.stdout), format!("PATH={DEFAULT_PATH}"));
    }

    #[test]
    fn tail_keeps_the_last_lines() {
        let mut tail = Tail::new(12);
        [&b"first\n"[..], b"two\n\n  three\n"].iter().for_each(|output| tail.push(output));
        assert_eq!(one_line(tail.bytes()), "wo | three");
    }
}
