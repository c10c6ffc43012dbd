//! A server's files in the run directory. A timer's job has some of the same, below [`JOBS_DIR`].
//!
//! Invariants:
//! - Files are replaced atomically.
//! - `<server>.live` is written before the server's first instruction. If there is no such file and no shim, the server
//!   is not running.
//! - The token in `<server>.token` never decreases.
//!
//! Only `<server>.ocf` must survive power loss: no process survives a reboot, corrupt records are deleted, and the
//! lease grant itself rejects old tokens. A run directory that may be on a tmpfs links to another one for those records.

use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use leaseward_os::{Durability, Replacement, spawn_blocking};
use leaseward_state::Failure;
use leaseward_state::name::ServerName;
use leaseward_state::server::Exit;
use leaseward_state::token::FencingToken;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::limits::{DISK_WRITE_TIMEOUT, HOOK_TAIL_BYTES, SOCKET_PATH_BYTES_MAX};
use crate::os::clock::BootInstant;
pub(crate) use crate::os::lock::{lock, open_lock};
pub(crate) use crate::os::output::with_output;
use crate::os::process::ProcessId;
use crate::os::{fnv1a, stall};
use crate::shim::protocol::{Order, Work};

/// The link in a run directory to a directory that survives a reboot. Without it, the run directory must do so itself.
pub const DURABLE_LINK: &str = "durable";

/// The suffixes of the records that lose their meaning in a reboot.
pub(crate) const RECORDS: [&str; 11] =
    ["live", "unfenced", "exit", "around", "hook", "prepare", "standby", "preference", "token", "address", "routes"];

/// The part of the run directory for the records of addresses and routes.
pub(crate) const ADDRESSES_DIR: &str = "addresses";

/// The part of the run directory for the jobs of timers. It has a directory for each worker session.
pub const JOBS_DIR: &str = "timers";

/// Written by a shim before the server runs; deleted after the exit is recorded.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LiveRecord {
    pub(crate) order: Order,
    pub(crate) shim: ProcessId,
    pub(crate) init: ProcessId,
    /// The fingerprint of the variables that the server got from its `env_file`. Shims of earlier releases omit it.
    #[serde(default)]
    pub(crate) variables: Option<u64>,
}

/// Written by a shim when it has seen the end of every process of its server.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ExitRecord {
    pub(crate) order: Order,
    pub(crate) init: ProcessId,
    pub(crate) at: BootInstant,
    pub(crate) exit: Exit,
    /// Whether the main process was asked to stop before it exited. Shims of earlier releases omit it.
    #[serde(default)]
    pub(crate) was_stopped: bool,
}

/// Written by the shim or init when the exit status does not explain why a run ended.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CauseRecord {
    pub(crate) why: Failure,
    /// Whether a restart on this machine would fail in the same way.
    pub(crate) is_permanent: bool,
}

impl CauseRecord {
    /// The stored form of [`Self::unrenewed`]. Shims outlive upgrades, so this text cannot change.
    const UNRENEWED: &str = "stopped because the agent did not renew the lease in time";

    /// Returns the cause of a run that its shim has stopped ahead of the deadline.
    pub(crate) fn unrenewed() -> Self {
        Self { why: Self::UNRENEWED.into(), is_permanent: false }
    }

    pub(crate) fn is_unrenewed(&self) -> bool {
        self.why.reason() == Self::UNRENEWED
    }
}

/// The highest token seen for a server. Written before a shim starts, and before a token is reported as retired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct TokenRecord {
    pub(crate) token: FencingToken,
    /// Whether this token is retired, so that nothing starts under it again.
    #[serde(default)]
    pub(crate) retired: bool,
}

/// The least room that a directory must leave in a socket address to be named there directly.
const STEM_BYTES_MIN: usize = 24;

/// The stem length in any other directory, allowing for `/proc/self/fd/N/` and the suffix.
const DEEP_STEM_BYTES_MAX: usize = 64;

/// Where a server's files are.
#[derive(Debug, Clone)]
pub(crate) struct Files {
    dir: PathBuf,
    stem: String,
}

impl Files {
    /// Returns the files of a server. A name too long for a socket's path is cut and made unique by its hash.
    pub(crate) fn new(dir: &Path, server: &str) -> Self {
        // An agent must find the sockets of an earlier release's shims, so this rule cannot change for a directory that
        // leaves room. In a deeper one, `SocketPath` shortens the directory instead.
        let stem_bytes_max = SOCKET_PATH_BYTES_MAX.saturating_sub(dir.as_os_str().len() + "/.sock".len());
        let stem_bytes_max = if stem_bytes_max < STEM_BYTES_MIN { DEEP_STEM_BYTES_MAX } else { stem_bytes_max };
        let stem = if server.len() <= stem_bytes_max {
            server.to_owned()
        } else {
            // The dash and the hash's 16 digits take 17 bytes.
            let head: String = server.chars().take(stem_bytes_max.saturating_sub(17)).collect();
            format!("{head}-{:016x}", fnv1a(server))
        };
        Self { dir: dir.to_owned(), stem }
    }

    /// Returns the files of one attempt of a timer.
    pub(crate) fn of_job(dir: &Path, lease: &str, token: FencingToken) -> Self {
        Self::new(dir, &format!("{}-{}", token.0, lease.replace('/', "%")))
    }

    /// Returns the files through which a later agent finds a run, if it outlives its starter.
    pub(crate) fn of_order(order: &Order) -> Option<Self> {
        match &order.work {
            Work::Server { run_dir, .. } => Some(Self::new(run_dir, &order.server)),
            _ => order.job.as_ref().map(|job| Self::of_job(&job.dir, &order.lease, order.token)),
        }
    }

    /// Returns the name of the files without their suffixes.
    pub(crate) fn stem(&self) -> &str {
        &self.stem
    }

    fn path(&self, suffix: &str) -> PathBuf {
        self.dir.join(format!("{}.{suffix}", self.stem))
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.path("sock")
    }

    /// The socket on which init serves calls into the server's context.
    pub(crate) fn context(&self) -> PathBuf {
        self.path("exec")
    }

    /// Holds the [`CauseRecord`] of the last run, if it has one.
    pub(crate) fn cause(&self) -> PathBuf {
        self.path("cause")
    }

    /// Exists while the server is suspended.
    pub(crate) fn suspended(&self) -> PathBuf {
        self.path("suspended")
    }

    /// Holds the start request of an OCF resource, from before its `start` action until a successful `stop`.
    pub(crate) fn ocf(&self) -> PathBuf {
        // The shim of an earlier release does not know the link.
        let (local, durable) = (self.path("ocf"), self.dir.join(DURABLE_LINK));
        if durable.is_symlink() && !local.exists() { durable.join(format!("{}.ocf", self.stem)) } else { local }
    }

    /// The record of a preparation in progress.
    pub(crate) fn preparation(&self) -> PathBuf {
        self.path("prepare")
    }

    /// The record of a standby or preference check that is running.
    pub(crate) fn check(&self, kind: leaseward_state::standby::CheckKind) -> PathBuf {
        self.path(kind.name())
    }

    pub(crate) fn live(&self) -> PathBuf {
        self.path("live")
    }

    /// Names the init of a run without a PID namespace, until that run is proven dead.
    pub(crate) fn unfenced(&self) -> PathBuf {
        self.path("unfenced")
    }

    pub(crate) fn exit(&self) -> PathBuf {
        self.path("exit")
    }

    /// Holds the end of a job's output, once that is complete.
    pub(crate) fn output(&self) -> PathBuf {
        self.path("output")
    }

    pub(crate) fn token(&self) -> PathBuf {
        self.path("token")
    }

    /// The record of the server's resources, from before the first mount until after the last unmount.
    pub(crate) fn resources_record(&self) -> PathBuf {
        self.path("around")
    }

    /// The record of the server's running hook.
    pub(crate) fn hook(&self) -> PathBuf {
        self.path("hook")
    }

    /// Held by the shim and its init: two shims of one server never run at a time.
    pub(crate) fn lock(&self) -> PathBuf {
        self.path("lock")
    }

    /// Fails unless the shim and its init are gone. For when the record that names them cannot be read.
    pub(crate) fn prove_unlocked(&self) -> io::Result<()> {
        lock(&self.lock()).map(drop)
    }

    /// Removes the files that mark the server as running. The caller must have proof of its death.
    pub(crate) fn remove_live(&self) {
        let _ = stall::remove_file(self.socket());
        let _ = stall::remove_file(self.context());
        let _ = stall::remove_file(self.live());
    }

    /// Returns the exit record of exactly this run, if its shim wrote one.
    pub(crate) fn exit_of(&self, init: ProcessId, boot_id: &str) -> Option<ExitRecord> {
        let record: ExitRecord = read(&self.exit()).ok()?;
        (record.init == init && record.order.boot_id == boot_id).then_some(record)
    }
}

/// Atomically replaces a file with `value` as JSON, readable only by its owner.
pub(crate) fn write<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    let mut text = serde_json::to_vec(value)?;
    text.push(b'\n');
    let new = Replacement::new(path, Durability::Volatile).temporary_path(path.with_added_extension("new")).mode(0o600);
    stall::may_block(|| new.write(&text))
}

/// As [`write`], but the file survives a power cut.
pub(crate) fn write_durably<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    write(path, value)?;
    [path].into_iter().chain(path.parent()).try_for_each(|path| fs::File::open(path)?.sync_all())
}

/// Reads a file that [`write`] wrote.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

/// Opens a log for appending. A log that is too large is rotated first.
pub(crate) fn open_log(path: &Path, bytes_max: u64) -> io::Result<fs::File> {
    if is_too_large(path, bytes_max) {
        fs::rename(path, rotated_log_path(path))?;
    }
    fs::OpenOptions::new().append(true).create(true).mode(0o640).open(path)
}

/// Returns the length that a log has after [`open_log`].
pub(crate) fn log_start(path: &Path, bytes_max: u64) -> u64 {
    fs::metadata(path).ok().filter(|_| !is_too_large(path, bytes_max)).map_or(0, |log| log.len())
}

/// Where trimming leaves a hole, the length keeps growing. That counts too, but only once it is much larger.
fn is_too_large(log: &Path, bytes_max: u64) -> bool {
    fs::metadata(log).is_ok_and(|log| log.blocks() * 512 > bytes_max || log.len() > 4 * bytes_max)
}

/// As [`open_log`], but returns `/dev/null` if the log cannot be opened in time. A log must never cause a failure.
pub(crate) async fn open_log_or_discard(path: &Path, bytes_max: u64) -> io::Result<fs::File> {
    let owned = path.to_owned();
    let opening = spawn_blocking(move || open_log(&owned, bytes_max));
    let why = match tokio::time::timeout(DISK_WRITE_TIMEOUT, opening).await {
        Ok(Ok(Ok(log))) => return Ok(log),
        Ok(Ok(Err(error))) => error.to_string(),
        Ok(Err(_)) | Err(_) => "its disk does not respond".to_owned(),
    };
    tracing::warn!(log = %path.display(), why, "cannot open a log; discarding its output");
    fs::File::options().write(true).open("/dev/null")
}

/// Returns a failure whose output is the last lines that were added to a log since it was `from` bytes long.
pub(crate) fn with_log_tail(reason: String, path: &Path, from: u64) -> Failure {
    let read = || {
        let log = fs::File::open(path)?;
        // A log that is shorter than before was trimmed meanwhile.
        let length = log.metadata()?.len();
        let from = length.saturating_sub(HOOK_TAIL_BYTES as u64).max(if from > length { 0 } else { from });
        let mut output = vec![0; HOOK_TAIL_BYTES];
        let length = log.read_at(&mut output, from)?;
        output.truncate(length);
        Ok::<_, io::Error>(output)
    };
    with_output(reason, &read().unwrap_or_default())
}

/// Returns the path to which a log is rotated.
pub(crate) fn rotated_log_path(log: &Path) -> PathBuf {
    log.with_added_extension("1")
}

/// Returns the log of a server.
pub(crate) fn log_path(dir: &Path, server: &ServerName) -> PathBuf {
    dir.join(format!("{server}.log"))
}

/// Returns the name of a job's log without its suffix, such as `timer%report`. No server has a `%` in its name.
pub(crate) fn job_log_stem(lease: &str) -> String {
    lease.replace('/', "%")
}

/// Returns the log of all jobs under a lease.
pub(crate) fn job_log_path(dir: &Path, lease: &str) -> PathBuf {
    dir.join(format!("{}.log", job_log_stem(lease)))
}

/// Returns the directories that hold the records of jobs.
pub(crate) fn job_dirs(run_dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(run_dir.join(JOBS_DIR)).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Returns the process IDs of the shims that `run_dir` records as running. For simulating the crash of a whole machine.
#[must_use]
pub fn live_shims(run_dir: &Path) -> Vec<u32> {
    job_dirs(run_dir).chain([run_dir.to_owned()]).flat_map(|dir| live_records(&dir)).map(|live| live.shim.pid).collect()
}

/// Returns the records of the shims that run.
pub(crate) fn live_records(run_dir: &Path) -> Vec<LiveRecord> {
    let Ok(entries) = fs::read_dir(run_dir) else { return Vec::new() };
    entries
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.extension().is_some_and(|extension| extension == "live"))
        .filter_map(|path| read::<LiveRecord>(&path).ok())
        .filter(|live| live.shim.open().is_ok_and(|pidfd| pidfd.is_some()))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::shim::protocol::Work;

    #[test]
    fn log_tail_includes_the_rotated_file() {
        let dir = tempfile::tempdir().unwrap();
        let server = ServerName::new("pay-1").unwrap();
        let path = log_path(dir.path(), &server);
        fs::write(&path, "started\ncrashed\n").unwrap();
        open_log(&path, 1 << 20).unwrap().write_all(b"started\n").unwrap();
        assert!(!rotated_log_path(&path).exists(), "a short log is not rotated");
        open_log(&path, 1).unwrap().write_all(b"started again\n").unwrap();
        assert_eq!(crate::supervisor::logs(dir.path(), &server, 3).unwrap(), ["crashed", "started", "started again"]);
        assert_eq!(crate::supervisor::logs(dir.path(), &server, 1).unwrap(), ["started again"]);
    }

    /// An upgraded agent adopts a running unit through these records, and kills the unit if it cannot read them.
    #[test]
    fn records_of_a_unit_that_a_release_started_are_read() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/compat/14e99d1f/unit");
        let files = Files::new(&dir, "web");
        let Work::Server { unit_run: Some(run), .. } = read::<LiveRecord>(&files.live()).unwrap().order.work else {
            panic!("the record has lost its unit")
        };
        assert_eq!((run.unit.as_str(), run.inherits_start_timeout), ("nginx.service", true));
        let Work::Server { spec, .. } = crate::resources::record(&files).unwrap().unwrap().order.work else {
            panic!("the record has lost its server")
        };
        assert_eq!(spec.addresses[0].ip, "10.0.0.50");
    }

    #[test]
    fn long_names_fit_a_socket_path_and_stay_unique() {
        let dir = Path::new("/run/leaseward/shims");
        let (a, b) = (format!("{}a", "x".repeat(127)), format!("{}b", "x".repeat(127)));
        let (a, b) = (Files::new(dir, &a).socket(), Files::new(dir, &b).socket());
        assert!(a.as_os_str().len() <= SOCKET_PATH_BYTES_MAX && a != b);
        assert_eq!(Files::new(dir, "pay-1").socket(), dir.join("pay-1.sock"));
    }

    #[test]
    fn stem_fills_a_socket_address_unless_the_directory_is_deep() {
        let stem = |dir_bytes: usize| Files::new(Path::new(&"d".repeat(dir_bytes)), &"x".repeat(128)).stem().len();
        assert_eq!([20, 77, 78, 500].map(stem), [81, 24, 64, 64]);
    }
}
