//! Restores a backup into the data directory of a new generation's first voter.
//!
//! Invariants:
//! - The directory becomes startable only after the whole backup is verified and its content is durable.
//! - It also waits out the deadline of every server instance that the old generation may have started after the backup,
//!   as the new one has no record of them. The known nodes must have no leader, before and after that wait.
//! - A node that is in the directory stays unchanged until then. So it starts as before if the command is refused.
//! - The new generation has this release's feature level, whatever the backup's.
//! - The new generation starts with a wait of its own for the clients' leases, whose TTLs can be much longer.

use std::collections::BTreeMap;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_raft::replica::restore::Unfinished;
use leaseward_raft::replica::survivor::Survivor;
use leaseward_raft::runtime::background::blocking;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::runtime::random;
use leaseward_raft::storage::cluster_id::ClusterId;
use leaseward_raft::storage::identity::Identity;
use leaseward_raft::{OldNode, Peers, StartError, peers_of, save_former_peers};
use leaseward_state::feature::FEATURE_LEVEL;
use leaseward_state::machine::Machine;
use leaseward_state::rules::SafetyRule;
use leaseward_state::server::{FenceCapability, Placement, Server, server_grace_ms};
use leaseward_state::session::Owner;
use leaseward_state::{Code, Generation, Revision, ServerName, State, UnixMillis};
use leaseward_sync::BlobStore;
use tokio::time::{Instant, sleep_until};

use super::check::{Contents, VerifiedBackup, examine, open, read};
use super::format::BackupError;
use super::marks::UsedGenerations;
use super::peers;
use super::rehearse::disarm;
use super::upgrade;
use crate::client::cluster_id::read_id;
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
/// durable on return. Stop the old cluster first: the call fails if it finds a node that may have a leader.
///
/// The call waits until the old cluster's servers must have stopped, judging by the TTLs and grace periods in the
/// backup. `min_wait` is a minimum for that wait, to cover settings changed after the backup.
///
/// A server that no grace period fences is paused, because it may have moved after the backup.
///
/// The restored cluster grants clients no lease for the backup's `max_ttl`, which is a day by default, because the old
/// one may have granted some after the backup. Once their holders have stopped, `leaseward lease resume` ends that
/// wait.
///
/// `generation` must be higher than the cluster's latest one. `None` picks the next one after the backup's and after
/// every backup and restore marker in the backup's directory.
///
/// # Errors
/// [`BackupError`]. `dir` is then not startable, and the call can be repeated.
///
/// # Cancel safety
/// Cancel safe in the same way, once its background work has ended.
pub async fn restore(
    file: PathBuf,
    dir: PathBuf,
    min_wait: Duration,
    generation: Option<Generation>,
) -> Result<Restored, BackupError> {
    let target = Target::empty(&dir).await?;
    Restore::new(file, dir, min_wait, generation).run(target).await
}

/// A step of a restore or a recovery that its operator should know of.
#[derive(Debug)]
pub enum Progress {
    /// The command is about to wait this long for the old cluster's servers.
    Waiting(Duration),
    /// The old node's files have moved to this directory.
    SetAside(PathBuf),
    /// The state was at this earlier feature level, and is raised to the current one.
    Upgraded(u32),
}

/// As [`restore`], but `dir` may also belong to a machine of that cluster. The files of its node move to a
/// subdirectory. The agent's files, the certificates and the backups stay.
///
/// # Errors
/// As [`restore`], with `LW0606` if the node is running.
pub async fn restore_with(
    file: PathBuf,
    dir: PathBuf,
    min_wait: Duration,
    generation: Option<Generation>,
    on_progress: fn(Progress),
) -> Result<Restored, BackupError> {
    Restore { on_progress, ..Restore::new(file, dir, min_wait, generation) }.in_place().await
}

/// As [`restore`], but the result is a cluster of its own, which can run beside the backup's source cluster. Its
/// servers are stopped, its timers paused and its receivers removed. The call neither waits nor leaves a marker.
///
/// # Errors
/// As [`restore`].
pub async fn rehearse(file: PathBuf, dir: PathBuf) -> Result<Restored, BackupError> {
    let target = Target::empty(&dir).await?;
    Restore { is_rehearsal: true, ..Restore::new(file, dir, Duration::ZERO, None) }.run(target).await
}

/// The locked directory that a restore writes to.
pub(super) enum Target {
    /// The directory was empty, or an interrupted command has already changed it.
    Unfinished(Unfinished),
    /// The backup replaces its node.
    Replaced(OldNode),
    /// The directory's node continues as the next generation.
    Recovered(Box<Survivor>),
}

impl Target {
    pub(super) async fn empty(dir: &Path) -> Result<Self, BackupError> {
        let dir = dir.to_owned();
        spawn(move || Unfinished::restore_into(&dir).map(Self::Unfinished).map_err(refused)).await
    }
}

/// One restore, whatever directory it goes to.
#[derive(Clone)]
pub(crate) struct Restore {
    pub(super) file: PathBuf,
    /// The data directory that has whatever is left of the old node.
    pub(super) old_data: PathBuf,
    /// The names of that node's peers, by address.
    pub(super) peers: BTreeMap<String, String>,
    pub(super) min_wait: Duration,
    pub(super) generation: Option<Generation>,
    pub(super) is_rehearsal: bool,
    pub(super) on_progress: fn(Progress),
}

/// A restore that has passed its first checks.
struct Prepared {
    taken: UsedGenerations,
    peers: Peers,
    generation: Generation,
    /// How long the old generation's servers can still run.
    wait: Duration,
    has_ca: bool,
}

impl Restore {
    pub(super) fn new(file: PathBuf, old_data: PathBuf, min_wait: Duration, generation: Option<Generation>) -> Self {
        Self { file, old_data, peers: BTreeMap::new(), min_wait, generation, is_rehearsal: false, on_progress: drop }
    }

    /// Returns a restore that also asks the nodes at these addresses.
    pub(crate) fn among(peers: &[String], file: PathBuf, data: PathBuf, generation: Option<Generation>) -> Self {
        let peers = peers.iter().map(|address| (address.clone(), format!("the node at {address}"))).collect();
        Self { peers, ..Self::new(file, data, Duration::ZERO, generation) }
    }

    /// Restores into the old node's directory, which may also be empty.
    pub(crate) async fn in_place(mut self) -> Result<Restored, BackupError> {
        let dir = self.old_data.clone();
        if !OldNode::is_in(&dir) {
            return self.run(Target::empty(&dir).await?).await;
        }

        // If the old node can still be read, it knows its peers, and any TTL that has grown since the backup.
        if let Ok(old) = Survivor::open(&dir).await {
            self.peers.extend(peers_of(&old));
            self.min_wait = self.min_wait.max(instance_stop_time(&old.state));
        }
        self.run(Target::Replaced(spawn(move || OldNode::open(&dir).map_err(refused)).await?)).await
    }

    pub(super) async fn run(self, target: Target) -> Result<Restored, BackupError> {
        let (mut prepared, target) = match (self.prepare().await, target) {
            (Err(error), Target::Unfinished(target)) => {
                target.give_up();
                return Err(error);
            }
            (prepared, target) => (prepared?, target),
        };

        // The content is written during the wait, unless an old node must stay as it is.
        let (began, file, on_progress) = (Instant::now(), self.file.clone(), self.on_progress);
        let is_occupied = !matches!(target, Target::Unfinished(_));
        if is_occupied {
            self.outwait_old_generation(began, &mut prepared).await?;
        }
        let has_ca = prepared.has_ca;
        let (VerifiedBackup { contents, mut state, .. }, target) = spawn(move || {
            let target = match target {
                Target::Unfinished(target) => target,
                Target::Recovered(survivor) => Unfinished::recover_in(*survivor).map_err(refused)?,
                Target::Replaced(old) => {
                    let (target, aside) = old.replace(has_ca).map_err(refused)?;
                    aside.map(Progress::SetAside).into_iter().for_each(on_progress);
                    target
                }
            };
            Ok((unpack(&file, &target)?, target))
        })
        .await?;
        if !is_occupied
            && !self.is_rehearsal
            && let Err(error) = self.outwait_old_generation(began, &mut prepared).await
        {
            discard(target);
            return Err(error);
        }

        // The raise comes first, so that the safeguards of the current level cover what the backup lacks.
        upgrade::finish(&mut state)?.map(Progress::Upgraded).into_iter().for_each(on_progress);

        // The old generation may have started servers and granted leases after the backup.
        let Prepared { taken, generation, peers, .. } = prepared;
        if !self.is_rehearsal {
            state.pause_servers_without_grace();
            state.give_up_unknown_runs(UnixMillis(wall_millis()));
            if !SafetyRule::RestoreLeases.is_disabled() {
                state.begin_restore_wait();
            }
        }
        let mut next_state = state_of_generation(&state, generation)?;
        let mut lineage = ClusterId::of(contents.head.cluster);
        if self.is_rehearsal {
            // No node or agent of the live cluster takes another lineage for its own successor.
            if !SafetyRule::RehearsalApart.is_disabled() {
                lineage = ClusterId::first(random::unique());
            }
            disarm(&mut next_state)?;
        }

        let (cluster, revision, old) =
            (lineage.restored(generation, random::unique()), next_state.revision(), state.generation());
        let mark = spawn(move || {
            // Backups are often in a read-only directory, which is no reason to leave a cluster down.
            let mark = match self.is_rehearsal {
                true => Err("a rehearsal needs none".to_owned()),
                false => taken.leave_marker(&self.backup_dir(), generation),
            };
            if !self.is_rehearsal {
                save_former_peers(target.path(), &peers.names)?;
            }
            target.finish(old, cluster, &next_state).map_err(refused)?;
            Ok(mark)
        })
        .await?;
        Ok(Restored { contents, cluster: cluster.id(), generation, revision, mark })
    }

    /// Verifies the backup, asks the peers and chooses the generation. It writes nothing.
    async fn prepare(&self) -> Result<Prepared, BackupError> {
        let this = self.clone();
        let (state, mut taken, peers) = spawn(move || {
            let VerifiedBackup { contents, state, .. } = verify_restorable(&this.file)?;
            let (cluster, mut taken) = (contents.head.cluster, UsedGenerations::by(contents.head.cluster));
            if !this.is_rehearsal {
                check_same_cluster(&this.old_data, cluster)?;
            }
            taken.search_data(&this.old_data);
            if let (Err(error), None) = (taken.search_backups(&this.backup_dir()), this.generation) {
                let reason = format!(
                    "cannot search the backup's directory for earlier restores ({error}): specify a generation"
                );
                return Err(BackupError::Unfit(reason));
            }
            let peers = peers::collect(cluster, &state, &this.old_data, this.peers);
            Ok((state, taken, peers))
        })
        .await?;

        if !self.is_rehearsal {
            query_peers(&peers, &mut taken).await?;
        }
        let generation = taken.next(self.generation)?;
        state_of_generation(&state, generation)?;
        let (wait, has_ca) = (instance_stop_time(&state).max(self.min_wait), state.authority().is_ok());
        Ok(Prepared { taken, peers, generation, wait, has_ca })
    }

    /// Waits until no server of the old generation can run, and checks that its nodes have not returned meanwhile.
    async fn outwait_old_generation(&self, began: Instant, prepared: &mut Prepared) -> Result<(), BackupError> {
        if !SafetyRule::RestoreServers.is_disabled() {
            (self.on_progress)(Progress::Waiting(prepared.wait));
            sleep_until(began + prepared.wait).await;
        }
        query_peers(&prepared.peers, &mut prepared.taken).await?;
        prepared.taken.next(Some(prepared.generation)).map(drop)
    }

    /// A symbolic link to the backup is resolved first.
    fn backup_dir(&self) -> PathBuf {
        self.file.canonicalize().unwrap_or_else(|_| self.file.clone()).with_file_name("")
    }
}

/// Empties the directory of a refused restore again, so that its machine can join the cluster instead.
fn discard(target: Unfinished) {
    let dir = target.path().to_owned();
    drop(target);
    // Taking the directory again removes what was unpacked.
    Unfinished::restore_into(&dir).map(Unfinished::give_up).ok();
}

async fn query_peers(peers: &Peers, taken: &mut UsedGenerations) -> Result<(), BackupError> {
    let latest = peers.check_down().await.map_err(refused)?;
    latest.into_iter().for_each(|generation| taken.add(generation, "a node that still runs"));
    Ok(())
}

/// Refuses the directory of another cluster's machine. The agent decides, because a node that lost its data may have
/// created a new cluster by itself.
fn check_same_cluster(data: &Path, cluster: u128) -> Result<(), BackupError> {
    let local_cluster = read_id(&data.join("agent/cluster")).or_else(|| Some(Identity::read(data).ok()??.cluster));
    if local_cluster
        .is_none_or(|local_cluster| ClusterId::of(local_cluster).lineage() == ClusterId::of(cluster).lineage())
    {
        return Ok(());
    }
    let why = format!(
        "{} belongs to another cluster than this backup, or to a rehearsal: check the file, or choose an empty directory",
        data.display()
    );
    Err(BackupError::Directory { code: Code::TargetExists.into(), why })
}

fn state_of_generation(state: &State, generation: Generation) -> Result<State, BackupError> {
    state.restored_as(generation, UnixMillis(wall_millis())).ok_or_else(|| {
        BackupError::Unfit(format!("generation {} is out of range for fencing tokens after this backup", generation.0))
    })
}

fn verify_restorable(file: &Path) -> Result<VerifiedBackup, BackupError> {
    if file.metadata().is_ok_and(|metadata| metadata.file_type().is_fifo()) {
        return Err(BackupError::Unfit(format!(
            "{} is a pipe, but a restore reads the backup twice: save it to a file first",
            file.display()
        )));
    }
    let checked = examine(file)?;
    match checked.contents.head.feature_level {
        ..=FEATURE_LEVEL => Ok(checked),
        level => {
            Err(BackupError::Newer(format!("it needs feature level {level}; this release supports {FEATURE_LEVEL}")))
        }
    }
}

/// Reads the backup again, and puts its blobs and its encrypted CA into the new directory.
fn unpack(file: &Path, target: &Unfinished) -> Result<VerifiedBackup, BackupError> {
    let blob_error =
        |error: leaseward_sync::Error| BackupError::Directory { code: error.code().to_owned(), why: error.to_string() };
    let store = BlobStore::open(&target.path().join("blobs")).map_err(blob_error)?;
    let checked = read(open(file)?, file, |blobs| store.put_loose(&blobs).map_err(blob_error))?;
    store.settle().map_err(blob_error)?;
    checked.sealed_ca.as_ref().map_or(Ok(()), |sealed| target.keep_ca(sealed)).map_err(refused)?;
    Ok(checked)
}

/// Returns the longest TTL plus the longest grace period of the backup's servers and timers. The TTL of a disconnected
/// machine is known only while one of its servers waits to be fenced.
pub(crate) fn instance_stop_time(state: &State) -> Duration {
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
    let timer_graces = state.timers().filter_map(|(_, timer)| timer.spec.grace_ms).map(Duration::from_millis);
    state
        .servers()
        .map(|(name, server)| grace(state, name, server))
        .chain(timer_graces)
        .max()
        .unwrap_or(GRACE)
        .max(GRACE)
}

/// Returns the longest grace period that the leader would wait for this server, on any machine.
fn grace(state: &State, name: &ServerName, server: &Server) -> Duration {
    let machine_grace = |(_, machine): (_, &Machine)| {
        let earned = FenceCapability { level: machine.profile.fence, watchdog_ms: machine.profile.watchdog_ms };
        server_grace_ms(state, name, earned).or(earned.grace_ms(server.spec.requires_fence))
    };
    let instance_grace = match &server.placement {
        Placement::Assigned(assignment) => Some(assignment.fence),
        Placement::Expired(expired) => Some(expired.earned),
        Placement::Unplaced { .. } | Placement::Failed { .. } => None,
    };
    let instance_grace = instance_grace
        .and_then(|earned| server_grace_ms(state, name, earned).or(earned.grace_ms(server.spec.requires_fence)));
    let earned = state.machines().filter_map(machine_grace).chain(instance_grace).max();
    Duration::from_millis(server.spec.grace_ms.max(earned).unwrap_or(0))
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
    fn restore_waits_for_every_ttl_and_grace_in_the_backup() {
        let seconds = Duration::from_secs;
        let mut state = State::default();
        assert_eq!(instance_stop_time(&state), TTL + GRACE);
        let profile = MachineProfile { fence: FenceLevel::F2, ..MachineProfile::default() };
        open(&mut state, 1, 60_000, profile.clone());
        assert_eq!(instance_stop_time(&state), seconds(60) + GRACE);
        // The session has ended, and an instance that ran under it may still be alive.
        let pay = server(&mut state, "pay", |_| {});
        let session = *state.sessions().next().unwrap().0;
        let machine = MachineName::new("m1").unwrap();
        let assign =
            Assign { server: pay, machine, session, after: None, fence: None, cause: Cause::Started, term: Term(1) };
        apply(&mut state, Command::Assign(assign));
        open(&mut state, 2, 1_000, profile.clone());
        assert_eq!(instance_stop_time(&state), seconds(60) + GRACE);
        // A server's own grace period counts, and so does a watchdog's timeout.
        server(&mut state, "mount", |spec| spec.grace_ms = Some(30_000));
        assert_eq!(instance_stop_time(&state), seconds(60 + 30));
        let watchdog = MachineProfile { fence: FenceLevel::F4, watchdog_ms: Some(44_000), ..profile };
        open(&mut state, 3, 1_000, watchdog);
        server(&mut state, "disk", |spec| spec.requires_fence = FenceLevel::F4);
        assert_eq!(instance_stop_time(&state), seconds(60 + 45));
    }
}
