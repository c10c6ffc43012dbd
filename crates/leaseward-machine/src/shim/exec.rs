//! Prepares the server process between fork and exec, in a child of the namespace's init.
//!
//! Invariants:
//! - The server inherits none of the shim's descriptors, signal mask or dispositions, real-time class, OOM protection,
//!   umask or raised limits.
//! - Only this child drops privileges. The shim and init keep the same credentials; otherwise the kernel would not
//!   deliver the parent-death signal to init.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::{CString, OsStr, OsString};
use std::fs::File;
use std::io::{
    Read, {self},
};
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;

use leaseward_os::{Account, Credentials, DEFAULT_PATH};
use leaseward_state::server::ServerSpec;
use leaseward_state::text::program_name;
use nix::sys::signal::{SigSet, SigmaskHow};
use nix::unistd::Pid;
use rustix::fs::{Mode, OFlags};
use rustix::pipe::{PipeFlags, pipe_with};

use crate::os::{env_file, file_limit, kernel};
use crate::shim::protocol::{Order, StartFailure, Work};

/// A program with its environment, user and limits, prepared before the fork.
#[derive(Clone, Default)]
pub(super) struct Job {
    pub(super) argv: Vec<CString>,
    environment: BTreeMap<OsString, OsString>,
    /// The variables of an `env_file` that the server's user can write, with the values that they have without it.
    untrusted: Vec<(String, Option<String>)>,
    pub(super) env_file_fingerprint: u64,
    directory: Option<CString>,
    pub(super) user: Option<Credentials>,
    /// The program's standard output and error. `None` inherits the shim's.
    pub(super) output: Option<[Rc<File>; 2]>,
    /// Whether the program leads a new session.
    own_session: bool,
    /// The `cgroup.procs` file of the cgroup that enforces the server's limits.
    pub(super) cgroup_procs: Option<CString>,
    /// The limit on open files. `None` inherits the shim's.
    files_open: Option<u64>,
}

impl Job {
    /// Returns the server's program, or the guarded command.
    pub(super) fn from_order(order: &Order, command_line: Vec<CString>) -> Result<Self, String> {
        let (spec, cgroup, files_open) = match &order.work {
            Work::Command => {
                return Ok(Self { argv: command_line, environment: std::env::vars_os().collect(), ..Self::default() });
            }
            Work::Server { spec, cgroup, files_open, .. } => (spec, cgroup, files_open),
            Work::Captured { spec, files_open } => (spec, &None, files_open),
        };
        let account = Account::lookup(spec.user.as_deref())?;
        let file = env_file::read(spec.env_file.as_deref(), &account)?;
        let mut trusted = merge(order, spec, &account, BTreeMap::new());
        let untrusted = file.variables.keys().filter(|_| file.writable.is_some());
        let untrusted = untrusted.map(|name| (name.clone(), trusted.remove(name))).collect();
        let env_file_fingerprint = file.fingerprint();
        let variables = merge(order, spec, &account, file.variables);
        let log = io::stderr().as_fd().try_clone_to_owned().map_err(|e| format!("redirect output: {e}"))?;
        let log = Rc::new(File::from(log));
        let cgroup_procs = cgroup.as_ref().map(|path| path.join("cgroup.procs").into_os_string().into_encoded_bytes());
        let job = Self {
            directory: Some(c_string(spec.directory.as_deref().unwrap_or("/"))?),
            user: account.credentials,
            untrusted,
            env_file_fingerprint,
            output: Some([Rc::clone(&log), log]),
            own_session: true,
            cgroup_procs: cgroup_procs.map(c_string).transpose()?,
            files_open: *files_open,
            ..Self::default()
        };
        job.with_command(&spec.command, variables)
    }

    /// Returns another program in the same context, with additional variables.
    pub(super) fn with_command(
        &self,
        argv: &[String],
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, String> {
        let argv = argv.iter().map(|argument| c_string(argument.as_str())).collect::<Result<_, _>>()?;
        let mut job = Self { argv, ..self.clone() };
        job.environment.extend(variables.into_iter().map(|(name, value)| (name.into(), value.into())));
        Ok(job)
    }

    /// Returns the same context for a user. Another one than the server's gets no variable that the latter can choose.
    pub(super) fn for_user(&self, account: Account) -> Self {
        let uid = |user: &Option<Credentials>| user.as_ref().map(|user| user.uid);
        let mut job = Self { user: account.credentials, ..self.clone() };
        if uid(&job.user) != uid(&self.user) {
            for (name, trusted) in &self.untrusted {
                job.environment.remove(OsStr::new(name));
                job.environment.extend(trusted.as_ref().map(|value| (name.into(), value.into())));
            }
        }
        job.environment.extend(account.variables.into_iter().map(|(name, value)| (name.into(), value.into())));
        job
    }

    /// Sets a variable, unless it has a value.
    pub(super) fn set_default(&mut self, name: &str, value: &str) {
        self.environment.entry(name.into()).or_insert_with(|| value.into());
    }

    /// Returns the same context for a program that the server's variables must not affect.
    pub(super) fn without_variables(&self) -> Self {
        Self { environment: BTreeMap::new(), ..self.clone() }
    }

    /// Forks and executes the program. `announce` runs in the child first.
    pub(super) fn start(&self, announce: impl FnOnce()) -> Result<Pid, StartFailure> {
        let (read, write) = pipe_with(PipeFlags::CLOEXEC).map_err(|e| format!("pipe: {e}"))?;
        let child = kernel::fork(|| {
            announce();
            let Err(failure) = self.exec();
            let _ =
                rustix::io::write(&write, &serde_json::to_vec(&failure).unwrap_or_else(|_| failure.why.into_bytes()));
            127
        });
        let child = child.map_err(|e| format!("fork: {e}"))?;
        drop(write);
        // The pipe closes at exec, so an empty read means success.
        let mut text = String::new();
        let _ = File::from(read).read_to_string(&mut text);
        if text.is_empty() {
            return Ok(Pid::from_raw(child));
        }
        Err(serde_json::from_str(&text).unwrap_or_else(|_| text.into()))
    }

    /// Executes the program. Returns only on failure.
    fn exec(&self) -> Result<Infallible, StartFailure> {
        let program = self.argv.first().ok_or_else(|| "the command is empty".to_owned())?;
        let assignment = |(name, value): (&OsString, &OsString)| {
            c_string([name.as_encoded_bytes(), b"=", value.as_encoded_bytes()].concat())
        };
        let environment = self.environment.iter().map(assignment).collect::<Result<Vec<_>, _>>()?;
        if let Some(path) = self.environment.get(OsStr::new("PATH")).and_then(|path| path.to_str()) {
            kernel::set_search_path(path);
        }
        self.prepare()?;
        nix::unistd::execvpe(program, &self.argv, &environment).map_err(|errno| StartFailure {
            why: format!("exec {}: {}", program_name(&[program.to_string_lossy().into_owned()]), errno.desc()),
            exec_errno: Some(errno as i32),
        })
    }

    fn prepare(&self) -> Result<(), String> {
        let step = |operation: &'static str| move |e: nix::errno::Errno| format!("{operation}: {}", e.desc());
        if self.own_session {
            rustix::process::setsid().map_err(|e| format!("start a session: {e}"))?;
            // The server must not inherit the agent's umask.
            rustix::process::umask(Mode::from_bits_truncate(0o022));
        }

        if let Some(files) = self.files_open {
            file_limit::lower_to(files).map_err(|e| format!("set the open file limit: {e}"))?;
        }

        if let Some([stdout, stderr]) = &self.output {
            if let Some(user) = &self.user {
                // Opening `/dev/stdout` opens the pipe again, with the user's permissions.
                let _ = [stdout, stderr].map(|stream| std::os::unix::fs::fchown(stream, Some(user.uid.as_raw()), None));
            }
            silence_stdin().map_err(|e| format!("open /dev/null: {e}"))?;
            nix::unistd::dup2_stdout(stdout).map_err(step("redirect output"))?;
            nix::unistd::dup2_stderr(stderr).map_err(step("redirect output"))?;
        }

        // Enter the cgroup and reset the shim's protections before dropping the privileges that these steps may need.
        if let Some(cgroup_procs) = &self.cgroup_procs {
            enter(cgroup_procs).map_err(|e| format!("enter {}: {e}", cgroup_procs.to_string_lossy()))?;
        }
        let _ = std::fs::write("/proc/self/oom_score_adj", "0");
        kernel::schedule_ordinary().map_err(|e| format!("leave the real-time class: {e}"))?;
        if let Some(user) = &self.user {
            user.assume().map_err(step("set the user and groups"))?;
        }
        // Without a namespace, this is all that stops the main process if init and the shim are killed together. A
        // change of user clears the setting.
        let _ = nix::sys::prctl::set_pdeathsig(Some(nix::sys::signal::Signal::SIGKILL));

        if let Some(directory) = &self.directory {
            rustix::process::chdir(directory.as_c_str())
                .map_err(|e| format!("change to the working directory {}: {e}", directory.to_string_lossy()))?;
        }

        kernel::default_signals();
        nix::sys::signal::pthread_sigmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None)
            .map_err(step("unblock signals"))
    }
}

/// Moves this process into a cgroup. Writing `0` names the writer itself.
fn enter(cgroup_procs: &CString) -> io::Result<()> {
    let file = rustix::fs::open(cgroup_procs.as_c_str(), OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
    rustix::io::write(&file, b"0")?;
    Ok(())
}

/// Puts `/dev/null` on standard input.
pub(super) fn silence_stdin() -> io::Result<()> {
    nix::unistd::dup2_stdin(null()?)?;
    Ok(())
}

/// Puts `/dev/null` on standard output.
pub(super) fn silence_stdout() -> io::Result<()> {
    nix::unistd::dup2_stdout(null()?)?;
    Ok(())
}

fn null() -> io::Result<OwnedFd> {
    let file = File::options().read(true).write(true).open("/dev/null")?;
    file.as_fd().try_clone_to_owned()
}

/// Returns a server's variables. Reads its `env_file`, so it may block.
pub(crate) fn environment(
    order: &Order,
    spec: &ServerSpec,
    account: &Account,
) -> Result<BTreeMap<String, String>, String> {
    let file = env_file::read(spec.env_file.as_deref(), account)?;
    Ok(merge(order, spec, account, file.variables))
}

fn merge(
    order: &Order,
    spec: &ServerSpec,
    account: &Account,
    from_file: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let mut merged = account.variables.clone();
    merged.insert("PATH".to_owned(), DEFAULT_PATH.to_owned());
    merged.extend(spec.environment.clone());
    merged.extend(from_file);
    // Last, so that a spec cannot claim another token.
    merged.extend(lease_variables(order).map(|(key, value)| (key.to_owned(), value)));
    merged
}

/// Returns the variables that name the server's main process, if it has exactly one.
pub(super) fn main_variables(main: &[Pid]) -> Vec<(String, String)> {
    let [pid] = main else { return Vec::new() };
    ["LEASEWARD_PID", "MAINPID"].map(|name| (name.to_owned(), pid.to_string())).into()
}

/// Returns the variables that every process under a lease gets.
pub(crate) fn lease_variables(order: &Order) -> [(&'static str, String); 4] {
    [
        ("LEASEWARD_TOKEN", order.token.to_string()),
        ("LEASEWARD_SERVER", order.server.clone()),
        ("LEASEWARD_MACHINE", order.machine.clone()),
        ("LEASEWARD_LEASE", order.lease.clone()),
    ]
}

fn c_string(text: impl Into<Vec<u8>>) -> Result<CString, String> {
    CString::new(text).map_err(|_| "an argument, variable or path contains a NUL byte".to_owned())
}
