//! Restores a backup into the data directory of a new generation's first voter.
//!
//! Invariants:
//! - The directory becomes startable only after the whole backup is verified and its content is durable.
//! - It also waits out the deadline of every server instance that the old generation may have started after the backup,
//!   as the new one has no record of them. This assumes that the old generation stopped before the restore began.
//! - The new generation starts with a wait of its own for the clients' leases, whose TTLs can be much longer.

use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_raft::StartError;
use leaseward_raft::replica::restore::Unfinished;
use leaseward_raft::runtime::background::blocking;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::runtime::random;
use leaseward_raft::storage::cluster_id::ClusterId;
use leaseward_state::feature::FEATURE_LEVEL;
use leaseward_state::internal::{SafetyRule, server_grace_ms};
use leaseward_state::machine::Machine;
use leaseward_state::server::{FenceEarned, Placement, Server};
use leaseward_state::session::Owner;
use leaseward_state::{Generation, Revision, ServerName, State, UnixMillis};
use leaseward_sync::BlobStore;
use tokio::time::{Instant, sleep_until};

use super::check::{Checked, Contents, examine, open, read};
use super::format::BackupError;
use super::marks::Marks;
use super::rehearse::disarm;
use crate::limits::TTL;

/// The longest default grace period that the leader adds without a death certificate (fence level F1).
const GRACE: Duration = Duration::from_secs(2);

/// The result of a restore: a cluster that is ready to start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// A summary of the backup.
    pub contents: Contents,
    /// The new cluster ID.
    pub cluster: u128,
    /// The new recovery generation.
    pub generation: Generation,
    /// The revision at which the new generation starts.
    pub revision: Revision,
    /// The path of the marker written next to the backup, or why it could not be written. The marker makes the next
    /// restore from that directory choose a higher generation.
    pub mark: Result<PathBuf, String>,
}

/// Restores the backup `file` into the empty directory `dir`, for the first voter of a new generation. The directory is
/// durable on return. Stop the old cluster first.
///
/// The call waits until the old cluster's servers must have stopped, judging by the TTLs and grace periods in the
/// backup. `at_least` is a minimum for that wait, to cover settings changed after the backup.
///
/// A server that no grace period fences is paused, because it may have moved after the backup.
///
/// The restored cluster grants clients no lease for the backup's `max_ttl`, which is a day by default, because the old
/// one may have granted some after the backup. Once their holders have stopped, `leaseward lease resume` ends that
/// wait.
///
/// `generation` must be higher than the cluster's latest one. `None` picks the next one after the backup's and after
/// every restore marker in the backup's directory.
///
/// # Errors
/// [`BackupError`]. `dir` is then not startable, and the call can be repeated.
///
/// # Cancel safety
/// Cancel safe in the same way, once its background work has ended.
pub async fn restore(
    file: PathBuf,
    dir: PathBuf,
    at_least: Duration,
    generation: Option<Generation>,
) -> Result<Restored, BackupError> {
    restore_with(file, dir, at_least, generation, |_| ()).await
}

/// As [`restore`]. `on_wait` is told how long the call is about to wait for the old cluster's servers.
///
/// # Errors
/// As [`restore`].
pub async fn restore_with(
    file: PathBuf,
    dir: PathBuf,
    at_least: Duration,
    generation: Option<Generation>,
    on_wait: fn(Duration),
) -> Result<Restored, BackupError> {
    let target = spawn(move || Unfinished::restore_into(&dir).map_err(refused)).await?;
    Restore { file, at_least, generation, is_rehearsal: false, on_wait }.run(target).await
}

/// As [`restore`], but the result is a cluster of its own, which can run beside the one that the backup is of. Its
/// servers are stopped, its timers paused and its receivers removed. The call neither waits nor leaves a marker.
///
/// # Errors
/// As [`restore`].
pub async fn rehearse(file: PathBuf, dir: PathBuf) -> Result<Restored, BackupError> {
    let target = spawn(move || Unfinished::restore_into(&dir).map_err(refused)).await?;
    Restore { file, at_least: Duration::ZERO, generation: None, is_rehearsal: true, on_wait: |_| () }.run(target).await
}

/// One restore, whatever directory it goes to.
pub(super) struct Restore {
    pub(super) file: PathBuf,
    pub(super) at_least: Duration,
    pub(super) generation: Option<Generation>,
    pub(super) is_rehearsal: bool,
    pub(super) on_wait: fn(Duration),
}

impl Restore {
    pub(super) async fn run(self, target: Unfinished) -> Result<Restored, BackupError> {
        let (began, Self { file, at_least, generation, is_rehearsal, on_wait }) = (Instant::now(), self);
        let reading = move || match unpack(&file, &target, generation) {
            Ok(unpacked) => Ok((unpacked, target)),
            Err(error) => {
                target.give_up();
                Err(error)
            }
        };
        let (Unpacked { contents, mut state, generation, marks }, target) = spawn(reading).await?;

        // The old generation may have started servers and granted leases after the backup.
        if !is_rehearsal {
            state.pause_servers_without_grace();
            if !SafetyRule::RestoreLeases.is_disabled() {
                state.begin_restore_wait();
            }
        }
        let mut next_state = state_of_generation(&state, generation)?;
        let mut lineage = ClusterId::of(contents.head.cluster);
        if is_rehearsal {
            // No node or agent of the live cluster takes another lineage for its own successor.
            if !SafetyRule::RehearsalApart.is_disabled() {
                lineage = ClusterId::first(random::unique());
            }
            disarm(&mut next_state)?;
        } else if !SafetyRule::RestoreServers.is_disabled() {
            let wait = copies_end_within(&state).max(at_least);
            on_wait(wait);
            sleep_until(began + wait).await;
        }

        let (cluster, revision, old) =
            (lineage.restored(generation, random::unique()), next_state.revision(), state.generation());
        let mark = spawn(move || {
            // Backups are often in a read-only directory, which is no reason to leave a cluster down.
            let mark = match is_rehearsal {
                true => Err("a rehearsal needs none".to_owned()),
                false => {
                    marks.leave(generation).map_err(|error| format!("{}: {error}", marks.of(generation).display()))
                }
            };
            target.finish(old, cluster, &next_state).map_err(refused)?;
            Ok(mark)
        })
        .await?;
        Ok(Restored { contents, cluster: cluster.id(), generation, revision, mark })
    }
}

/// Returns a generation above that of the backup, `own`, and above those of earlier restores.
pub(super) fn next_generation(
    own: Generation,
    marks: &Marks,
    asked: Option<Generation>,
) -> Result<Generation, BackupError> {
    let unfit = |why| Err(BackupError::Unfit(why));
    match (asked, marks.last()) {
        (Some(asked), _) if asked.0 <= own.0 => {
            unfit(format!("the generation must be higher than the backup's ({}); got {}", own.0, asked.0))
        }
        (Some(asked), Ok(Some(last))) if asked.0 <= last.0 => unfit(format!(
            "the cluster was already restored as generation {}: specify a higher one, or remove {} if that \
             generation was never used",
            last.0,
            marks.of(last).display()
        )),
        (Some(asked), _) => Ok(asked),
        (None, Ok(last)) => Ok(Generation(last.map_or(own.0, |last| last.0.max(own.0)).saturating_add(1))),
        (None, Err(error)) => {
            unfit(format!("cannot search the backup's directory for earlier restores ({error}): specify a generation"))
        }
    }
}

fn state_of_generation(state: &State, generation: Generation) -> Result<State, BackupError> {
    state.anew_as(generation, UnixMillis(wall_millis())).ok_or_else(|| {
        BackupError::Unfit(format!("generation {} is out of range for fencing tokens after this backup", generation.0))
    })
}

/// A backup whose blobs are in the new directory.
struct Unpacked {
    contents: Contents,
    state: State,
    /// The new generation.
    generation: Generation,
    marks: Marks,
}

/// Checks all of the backup, and puts its blobs and its encrypted CA into the new directory.
fn unpack(file: &Path, target: &Unfinished, generation: Option<Generation>) -> Result<Unpacked, BackupError> {
    if file.metadata().is_ok_and(|it| it.file_type().is_fifo()) {
        return Err(BackupError::Unfit(format!(
            "{} is a pipe, but a restore reads the backup twice: save it to a file first",
            file.display()
        )));
    }
    // Verify before writing, so that a truncated or corrupt backup leaves nothing behind.
    let Checked { contents, state, .. } = examine(file)?;
    if contents.head.feature_level > FEATURE_LEVEL {
        let why =
            format!("it needs feature level {}; this release supports {FEATURE_LEVEL}", contents.head.feature_level);
        return Err(BackupError::Newer(why));
    }
    let marks = Marks::beside(file, ClusterId::of(contents.head.cluster));
    let generation = next_generation(state.generation(), &marks, generation)?;
    state_of_generation(&state, generation)?;
    drop(state);
    let blob_error =
        |error: leaseward_sync::Error| BackupError::Directory { code: error.code().to_owned(), why: error.to_string() };
    let store = BlobStore::open(&target.path().join("blobs")).map_err(blob_error)?;
    let Checked { contents, state, sealed_ca } =
        read(open(file)?, file, |blobs| store.put_loose(&blobs).map_err(blob_error))?;
    store.settle().map_err(blob_error)?;
    sealed_ca.map_or(Ok(()), |sealed| target.keep_ca(&sealed)).map_err(refused)?;
    Ok(Unpacked { contents, state, generation, marks })
}

/// Returns the longest TTL plus the longest grace period of the backup's servers and timers. The TTL of a disconnected
/// machine is known only while one of its servers waits to be fenced.
pub(crate) fn copies_end_within(state: &State) -> Duration {
    longest_ttl(state) + longest_grace(state)
}

pub(super) fn longest_ttl(state: &State) -> Duration {
    let machines = state.sessions().filter(|(_, session)| matches!(session.owner, Owner::Machine(_)));
    let open = machines.map(|(_, session)| session).chain(state.timer_workers()).map(|session| session.ttl_ms);
    let waited_for = state.servers().filter_map(|(_, server)| match &server.placement {
        Placement::Expired(expired) => Some(expired.wait_ms),
        _ => None,
    });
    open.chain(waited_for).map(Duration::from_millis).max().unwrap_or(TTL).max(TTL)
}

pub(super) fn longest_grace(state: &State) -> Duration {
    let of_timers = state.timers().filter_map(|(_, timer)| timer.spec.grace_ms).map(Duration::from_millis);
    state.servers().map(|(name, server)| grace(state, name, server)).chain(of_timers).max().unwrap_or(GRACE).max(GRACE)
}

/// Returns the longest grace period that the leader would wait for this server, on any machine.
fn grace(state: &State, name: &ServerName, server: &Server) -> Duration {
    let of_machine = |(_, machine): (_, &Machine)| {
        let earned = FenceEarned { level: machine.profile.fence, watchdog_ms: machine.profile.watchdog_ms };
        server_grace_ms(state, name, earned).or(earned.grace_ms(server.spec.requires_fence))
    };
    let of_copy = match &server.placement {
        Placement::Assigned(assignment) => Some(assignment.fence),
        Placement::Expired(expired) => Some(expired.earned),
        Placement::Unplaced { .. } | Placement::Failed { .. } => None,
    };
    let of_copy =
        of_copy.and_then(|earned| server_grace_ms(state, name, earned).or(earned.grace_ms(server.spec.requires_fence)));
    let earned = state.machines().filter_map(of_machine).chain(of_copy).max();
    Duration::from_millis(server.spec.grace_ms.or(earned).unwrap_or(0))
}

pub(super) fn refused(error: StartError) -> BackupError {
    let why = match &error {
        StartError::Refused { why, .. } => why.clone(),
        other => other.to_string(),
    };
    BackupError::Directory { code: error.code().to_owned(), why }
}

pub(super) async fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
) -> Result<T, BackupError> {
    match blocking(work).await {
        Ok(done) => done,
        Err(error) => Err(BackupError::Io(std::io::Error::other(error))),
    }
}

#[cfg(test)]
mod tests {
    use leaseward_state::command::{Assign, OpenMachine};
    use leaseward_state::machine::MachineProfile;
    use leaseward_state::server::{Cause, FenceLevel, ServerSpec};
    use leaseward_state::session::Incarnation;
    use leaseward_state::{ClusterMillis, Command, Entry, MachineName, ServerName, Term};

    use super::*;

    fn apply(state: &mut State, command: Command) {
        let entry = Entry {
            revision: state.revision().next(),
            term: Term(1),
            at: UnixMillis(5),
            elapsed: ClusterMillis(0),
            request: command.into(),
        };
        let applied = state.apply(&entry);
        assert!(!matches!(applied.reply, leaseward_state::Reply::Refused(_)), "{:?}", applied.reply);
    }

    fn open(state: &mut State, incarnation: u128, ttl_ms: u64, profile: MachineProfile) {
        let incarnation = Incarnation { boot_id: "b".into(), instance: incarnation };
        let machine = MachineName::new("m1").unwrap();
        apply(state, Command::OpenMachine(OpenMachine { machine, incarnation, profile, swept: false, ttl_ms }));
    }

    fn server(state: &mut State, name: &str, change: impl FnOnce(&mut ServerSpec)) -> ServerName {
        let (mut spec, server) = (Box::new(ServerSpec::new(["x"])), ServerName::new(name).unwrap());
        change(&mut spec);
        apply(state, Command::PutServer { server: server.clone(), spec, if_version: None });
        server
    }

    #[test]
    fn a_restore_waits_for_every_time_to_live_and_every_grace_that_the_backup_knows() {
        let seconds = Duration::from_secs;
        let mut state = State::default();
        assert_eq!(copies_end_within(&state), TTL + GRACE);
        let profile = MachineProfile { fence: FenceLevel::F2, ..MachineProfile::default() };
        open(&mut state, 1, 60_000, profile.clone());
        assert_eq!(copies_end_within(&state), seconds(60) + GRACE);
        // The session has ended, and an instance that ran under it may still be alive.
        let pay = server(&mut state, "pay", |_| {});
        let session = *state.sessions().next().unwrap().0;
        let machine = MachineName::new("m1").unwrap();
        let assign =
            Assign { server: pay, machine, session, after: None, fence: None, cause: Cause::Started, term: Term(1) };
        apply(&mut state, Command::Assign(assign));
        open(&mut state, 2, 1_000, profile.clone());
        assert_eq!(copies_end_within(&state), seconds(60) + GRACE);
        // A server's own grace period counts, and so does a watchdog's timeout.
        server(&mut state, "mount", |spec| spec.grace_ms = Some(30_000));
        assert_eq!(copies_end_within(&state), seconds(60 + 30));
        let watchdog = MachineProfile { fence: FenceLevel::F4, watchdog_ms: Some(44_000), ..profile };
        open(&mut state, 3, 1_000, watchdog);
        server(&mut state, "disk", |spec| spec.requires_fence = FenceLevel::F4);
        assert_eq!(copies_end_within(&state), seconds(60 + 45));
    }
}
