//! Handles requests from peers and clients.
//!
//! Invariants:
//! - A caller from another cluster is refused.
//! - A second process with a node's ID is refused while the first one is alive, and told to retry while that is
//!   unknown.
//! - Until its startup check has passed, a node sends no response that counts as a vote.

pub(crate) mod local_users;

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use leaseward_state::config::Version;
use leaseward_state::config::rollout::WantedSet;
use leaseward_state::propose::NotCommitted;
use leaseward_state::{MachineName, Revision, SetName, State};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest};
use openraft::{Snapshot, SnapshotMeta};
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::consensus::peer_acks::Arrival;
use crate::consensus::state_machine::Published;
use crate::limits::SNAPSHOT_PIECE_BYTES;
use crate::net::BytesReceived;
use crate::net::listener::Serve;
use crate::net::origin::Origin;
use crate::net::wire::{
    Appended, Hello, MachineView, Outcome, PROTOCOL, Purpose, RpcRequest, RpcResponse, SetOrder, SetView, VersionOrder,
    Welcome,
};
use crate::replica::blobs::BlobSender;
use crate::replica::{Core, Shared};
use crate::rules::{Rule, broken};
use crate::runtime::background;
use crate::storage::snapshot::{SnapshotFile, SnapshotHead};
use crate::stored::{Entry, LogPosition, StoredMembership, Vote};

/// Who was elected leads within this, or is not up to it.
const REIGNS_WITHIN: Duration = Duration::from_secs(2);

/// A view is answered after this even if nothing changed, so that a lost client is noticed.
const VIEW_WITHIN: Duration = Duration::from_secs(10);

/// Answers for a node.
pub(crate) struct Server(pub(crate) Weak<Shared>);

fn failed(code: &str, why: impl Into<String>) -> RpcResponse {
    RpcResponse::Failed { code: code.into(), why: why.into() }
}

/// What a node of another cluster is told.
fn foreign(cluster: u128) -> String {
    format!("this node belongs to cluster {cluster:032x}")
}

/// Returns the cluster that [`foreign`] names.
pub(crate) fn cluster_in(why: &str) -> Option<u128> {
    u128::from_str_radix(why.rsplit(' ').next()?, 16).ok()
}

fn refused(code: &str, why: String) -> Welcome {
    Welcome::Refused { code: code.into(), why }
}

impl Serve for Server {
    fn welcome(&self, hello: &Hello) -> Welcome {
        let Some(shared) = self.0.upgrade() else { return refused("LW0501", "the node is shutting down".into()) };
        if hello.protocol != PROTOCOL {
            return refused("LW0703", format!("this node uses protocol version {PROTOCOL}, not {}", hello.protocol));
        }
        let identity = &shared.identity;
        if hello.cluster.is_some_and(|cluster| cluster != identity.cluster) {
            return refused("LW0602", foreign(identity.cluster));
        }
        match hello.node {
            None if hello.purpose != Purpose::Client => {
                return refused("LW0701", "only cluster nodes may open control or bulk connections".into());
            }
            None => {}
            // Our own words: a node that we replaced, and that is still a voter, had our address.
            Some(node) if node == identity.node && hello.instance == shared.instance => {
                return refused("LW0501", format!("node {node} connected to itself"));
            }
            Some(node) if node == identity.node => {
                return refused("LW0603", format!("two processes claim to be node {node}"));
            }
            Some(node) => match shared.memory.arrive(node, hello.instance, Instant::now()) {
                Arrival::Welcome { after: None } => {}
                Arrival::Welcome { after: Some(old) } => shared.links.retire(node, old),
                Arrival::Unclear => {
                    return refused("LW0613", format!("another process was recently connected as node {node}; retry"));
                }
                Arrival::Clone => {
                    let why = "one of the two runs on a copied data directory";
                    return refused("LW0603", format!("another process is already running as node {node}: {why}"));
                }
            },
        }
        Welcome::Welcome { cluster: identity.cluster, node: identity.node, instance: shared.instance }
    }

    async fn answer(self: Arc<Self>, from: Arc<Hello>, ask: RpcRequest) -> RpcResponse {
        let Some(shared) = self.0.upgrade() else { return failed("LW0501", "the node is shutting down") };
        if ask.is_for_peers() && from.node.is_none() {
            return failed("LW0701", "only cluster nodes may send this request");
        }
        if from.node.is_none() && shared.asks_too_much(&ask) {
            let why = "access control is enabled: send this request to the HTTP API with an access token";
            return match ask {
                RpcRequest::Propose(_) => {
                    RpcResponse::Proposed(Err(NotCommitted::Overloaded(format!("LW0403: {why}"))).into())
                }
                _ => failed("LW0403", why),
            };
        }
        shared.answer(&from, ask).await
    }

    fn forbids(&self, origin: &Origin, hello: &Hello, ask: Option<&RpcRequest>) -> Option<String> {
        self.0.upgrade()?.forbids(origin, hello, ask)
    }

    fn hears(&self, hello: &Hello) -> bool {
        match (self.0.upgrade(), hello.node) {
            (Some(shared), Some(node)) => shared.memory.hear(node, hello.instance, Instant::now()),
            _ => true,
        }
    }

    fn counter(&self, hello: &Hello) -> BytesReceived {
        self.0.upgrade().and_then(|shared| shared.giver(hello)).map(|giver| giver.heard).unwrap_or_default()
    }

    fn gone(&self, hello: &Hello) {
        if let (Some(shared), Some(node)) = (self.0.upgrade(), hello.node) {
            shared.memory.leave(node, hello.instance);
        }
    }
}

impl Shared {
    /// Returns who gives blobs on such a connection, if anybody does.
    fn giver(&self, hello: &Hello) -> Option<BlobSender> {
        let node = hello.node.filter(|_| hello.purpose == Purpose::Bulk)?;
        let mut all = self.bulk_heard.lock().expect("lock is not poisoned");
        Some(BlobSender { node, heard: all.entry(node).or_default().clone() })
    }

    /// Returns whether somebody who is no node asks for what only the API gives, by roles: machines and programs speak for
    /// themselves here.
    fn asks_too_much(&self, ask: &RpcRequest) -> bool {
        let is_more = match ask {
            RpcRequest::Propose(request) => !request.command.is_of_programs(),
            RpcRequest::Members(_) => true,
            _ => false,
        };
        is_more && self.published().borrow().state.access().is_on()
    }

    pub(crate) async fn answer(self: Arc<Self>, from: &Hello, ask: RpcRequest) -> RpcResponse {
        match ask {
            RpcRequest::Recall { node, .. } => {
                // A leader knows more than its last confirmation round has said, and could not go on with a follower that lost that.
                if let Some(core) = self.core.get() {
                    self.memory.as_leader(&core.raft);
                }
                RpcResponse::Recalled { acknowledged: self.memory.acknowledged(node) }
            }
            RpcRequest::Ping => RpcResponse::Done,
            RpcRequest::Full => RpcResponse::Yes(self.disk_full.load(Ordering::Relaxed)),
            RpcRequest::Status => RpcResponse::Status(Box::new(self.status())),
            RpcRequest::MissingBlobs(digests) => match self.blobs.get() {
                Some(blobs) => RpcResponse::Missing(blobs.missing(self.giver(from), &digests).await),
                None => failed("LW0801", "this node has no content store"),
            },
            RpcRequest::GetBlob(digest) => match self.blobs.get() {
                Some(blobs) => RpcResponse::Blob(blobs.get(digest).await),
                None => RpcResponse::Blob(None),
            },
            RpcRequest::PutBlobs(all) => kept(self.blobs.get().map(|blobs| blobs.put(all))).await,
            RpcRequest::GetFrames(digests) => match self.blobs.get() {
                Some(blobs) => {
                    let (frames, lacking) = blobs.frames(&digests).await;
                    RpcResponse::Frames { frames, lacking }
                }
                None => RpcResponse::Frames { frames: Vec::new(), lacking: digests },
            },
            RpcRequest::PutFrames(frames) => {
                kept(self.blobs.get().map(|blobs| blobs.put_frames(self.giver(from), frames))).await
            }
            RpcRequest::PutDelta(delta) => {
                kept(self.blobs.get().map(|blobs| blobs.put_delta(self.giver(from), delta))).await
            }
            RpcRequest::Delta { set, base, next } => match self.blobs.get() {
                Some(blobs) => RpcResponse::Delta(blobs.delta(&set, base, next).await),
                None => RpcResponse::Delta(None),
            },
            RpcRequest::Questions { machine } => RpcResponse::Question(self.questions.next(&machine).await),
            RpcRequest::Answered { id, told } => {
                self.questions.answered(id, told);
                RpcResponse::Done
            }
            RpcRequest::Told { machine, about } => RpcResponse::Told(self.questions.ask(machine, about).await),
            other => match (self.core.get(), self.quarantined()) {
                (Some(core), None) => self.answer_with_core(core, from, other).await,
                // A node that was removed may be taken in again, by peers.
                (Some(core), _) if from.node.is_some() && !self.is_halted() => {
                    self.answer_with_core(core, from, other).await
                }
                (_, Some(why)) => failed("LW0603", why),
                (None, None) => failed("LW0501", "this node is still starting"),
            },
        }
    }

    async fn answer_with_core(self: &Arc<Self>, core: &Core, from: &Hello, ask: RpcRequest) -> RpcResponse {
        // Whoever was forwarded to does not forward again.
        let may_forward = from.node.is_none();
        match ask {
            RpcRequest::Append { vote, previous, entries, committed } => {
                self.heard.vote(&vote);
                // openraft 0.9 commits nothing while its own log waits for the disk.
                self.memory.learn(committed.map(|at| (vote.node, at.index)).as_slice());
                // Now, not when it is on disk: a slow disk here says nothing of who leads.
                if vote.committed && core.log.promise().allows(&vote) {
                    self.heard.leader();
                }
                self.append(core, vote, previous, entries, committed).await
            }
            RpcRequest::Vote { vote, last } => vote_answer(core, vote, last).await,
            RpcRequest::PreVote { term, last } => RpcResponse::Yes(core.elections.would_vote(from.node, term, last)),
            RpcRequest::Confirm { vote, acknowledged, renewed } => {
                self.memory.learn(&acknowledged);
                self.heard.vote(&vote);
                let allowed = core.log.promise().confirms(&vote, core.log.word(), renewed.as_deref());
                if allowed {
                    self.heard.leader();
                }
                RpcResponse::Yes(allowed)
            }
            RpcRequest::SnapshotBegin { transfer, size, .. } => self.snapshot_begin(&transfer, size),
            RpcRequest::SnapshotPiece { transfer, offset, bytes } => self.snapshot_piece(transfer, offset, bytes).await,
            RpcRequest::SnapshotEnd { vote, transfer, last, membership } => {
                self.snapshot_end(core, vote, &transfer, last, membership).await
            }
            RpcRequest::Digest(index) => RpcResponse::Digest(self.digests.at(index)),
            RpcRequest::TakeOver { term } => take_over(self, core, term).await,
            RpcRequest::Propose(request) => {
                if request.command.is_internal() {
                    return RpcResponse::Proposed(Outcome::from(Err(NotCommitted::Overloaded(
                        "LW0206: only the leader can propose an internal command".into(),
                    ))));
                }
                RpcResponse::Proposed(self.propose(request, may_forward).await.into())
            }
            RpcRequest::Renew(renewals) => RpcResponse::Renewed(self.renew(renewals, may_forward).await),
            RpcRequest::ReadPoint => RpcResponse::ReadPoint(self.read_point(may_forward).await),
            RpcRequest::View { machine, known } => self.view(&machine, known).await,
            RpcRequest::Set { set, known } => self.set_view(&set, known).await,
            RpcRequest::Drained { machine, known } => self.drained(&machine, known).await,
            RpcRequest::Join { info, replace, feature_level } => {
                let ask = RpcRequest::Join { info: info.clone(), replace, feature_level };
                self.on_leader(may_forward, &ask, self.let_in(info, replace, feature_level)).await
            }
            RpcRequest::Members(change) => {
                let ask = RpcRequest::Members(change.clone());
                // Once more, if it was sent here because this node led.
                let may_forward = match self.gives_up_lead_for(&change).await {
                    Ok(gave_up) => gave_up || may_forward,
                    Err(refused) => return refused,
                };
                self.on_leader(may_forward, &ask, self.change_members(change)).await
            }
            RpcRequest::Recall { .. }
            | RpcRequest::Status
            | RpcRequest::Full
            | RpcRequest::MissingBlobs(_)
            | RpcRequest::GetBlob(_)
            | RpcRequest::PutBlobs(_)
            | RpcRequest::GetFrames(_)
            | RpcRequest::PutFrames(_)
            | RpcRequest::PutDelta(_)
            | RpcRequest::Delta { .. }
            | RpcRequest::Ping
            | RpcRequest::Questions { .. }
            | RpcRequest::Answered { .. }
            | RpcRequest::Told { .. } => failed("LW0701", "internal error: the request reached the wrong handler"),
        }
    }

    /// Waits until this node leads, if it was elected a moment ago: it applies what came before first.
    pub(crate) async fn begins_to_reign(&self) {
        if self.leader().is_some_and(|(id, _)| id == self.identity.node)
            && let Some(core) = self.core.get()
        {
            let mut reign = core.reign.clone();
            timeout(REIGNS_WITHIN, reign.wait_for(Option::is_some)).await.map(drop).ok();
        }
    }

    /// Answers here if this node leads, else asks the leader, once.
    pub(crate) async fn on_leader(
        &self,
        may_forward: bool,
        ask: &RpcRequest,
        here: impl Future<Output = RpcResponse>,
    ) -> RpcResponse {
        self.begins_to_reign().await;
        let leader = self.leader();
        let me = self.identity.node;
        if self.leading().is_some() && leader.as_ref().is_none_or(|(id, _)| *id == me) {
            return here.await;
        }
        match leader.filter(|(id, _)| *id != me) {
            Some((id, info)) if may_forward => {
                let within = Duration::from_secs(12);
                self.links
                    .call(id, &info.peer_address, Purpose::Control, ask, within)
                    .await
                    .unwrap_or_else(|error| failed("LW0501", error.to_string()))
            }
            _ => failed("LW0501", "the cluster has no reachable leader"),
        }
    }

    async fn append(
        &self,
        core: &Core,
        vote: Vote,
        previous: Option<LogPosition>,
        entries: Vec<Entry>,
        committed: Option<LogPosition>,
    ) -> RpcResponse {
        // openraft looks at this in debug builds only, and a deposed leader of an earlier release may send it.
        if entries.first().is_some_and(|first| first.position.index != previous.map_or(0, |at| at.index + 1)) {
            return failed("LW0607", "append rejected: the entries do not follow the given previous entry");
        }
        // Or what its successor wrote into its log, behind an entry that is no longer there.
        if entries.iter().any(|entry| (entry.position.term, entry.position.node) > (vote.term, vote.node)) {
            return failed("LW0607", "append rejected: the entries are from a later leader than the sender");
        }
        let positions: Vec<_> = previous.into_iter().chain(entries.iter().map(|entry| entry.position)).collect();
        if let Err(halted) = self.check_leaders_log(core, &vote, positions.into_iter()).await {
            return halted;
        }
        let heard = Instant::now();
        let request = AppendEntriesRequest {
            vote: vote.into(),
            prev_log_id: previous.map(Into::into),
            entries: entries.into_iter().map(Into::into).collect(),
            leader_commit: committed.map(Into::into),
        };
        match core.raft.append_entries(request).await {
            Ok(answer) => RpcResponse::Appended(match answer {
                AppendEntriesResponse::Success => {
                    // A sign of life beside a slow append does not say what is committed.
                    if let Some(upto) = committed {
                        self.fresh.heard(upto.index, heard, self.applied());
                    }
                    self.heard_leader(Appended::Success)
                }
                AppendEntriesResponse::PartialSuccess(at) => self.heard_leader(Appended::Partial(at.map(Into::into))),
                AppendEntriesResponse::Conflict => self.heard_leader(Appended::Conflict),
                AppendEntriesResponse::HigherVote(vote) => Appended::HigherVote(vote.into()),
            }),
            Err(error) => failed("LW0607", error.to_string()),
        }
    }

    /// Returns the last entry that is in the state here.
    pub(crate) fn applied(&self) -> u64 {
        self.published().borrow().applied.position.map_or(0, |at| at.index)
    }

    fn heard_leader(&self, answer: Appended) -> Appended {
        self.heard.leader();
        answer
    }

    fn snapshot_begin(&self, transfer: &str, size: u64) -> RpcResponse {
        if !is_plain(transfer) {
            return failed("LW0701", "invalid snapshot transfer ID");
        }
        self.snapshots.forget_incoming(transfer).ok();
        let have = std::fs::metadata(self.snapshots.incoming(transfer)).map_or(0, |meta| meta.len());
        RpcResponse::SnapshotAt(if have <= size { have } else { 0 })
    }

    async fn snapshot_piece(&self, transfer: String, offset: u64, bytes: Vec<u8>) -> RpcResponse {
        if !is_plain(&transfer) || bytes.len() > SNAPSHOT_PIECE_BYTES {
            return failed("LW0701", "the snapshot chunk is too large or has an invalid transfer ID");
        }
        let path = self.snapshots.incoming(&transfer);
        let write = move || -> io::Result<()> {
            use std::os::unix::fs::FileExt;
            let file = std::fs::OpenOptions::new().create(true).truncate(false).write(true).open(path)?;
            file.write_all_at(&bytes, offset)?;
            // Only what is durable is counted as received after a restart.
            file.sync_data()
        };
        match background::blocking(write).await {
            Ok(Ok(())) => RpcResponse::Done,
            Ok(Err(error)) => failed("LW0605", error.to_string()),
            Err(error) => failed("LW0605", error.to_string()),
        }
    }

    async fn snapshot_end(
        &self,
        core: &Core,
        vote: Vote,
        transfer: &str,
        last: Option<LogPosition>,
        membership: StoredMembership,
    ) -> RpcResponse {
        if !is_plain(transfer) {
            return failed("LW0701", "invalid snapshot transfer ID");
        }
        if let Err(halted) = self.check_leaders_log(core, &vote, last.into_iter()).await {
            return halted;
        }
        let path = self.snapshots.incoming(transfer);
        let (snapshots, whole) = (self.snapshots.clone(), path.clone());
        let read = background::blocking(move || {
            // A piece whose answer was lost may be on its way to the disk still.
            std::fs::File::open(&whole)?.sync_all()?;
            snapshots.read(&whole).map(|(head, _)| head)
        });
        let read = read.await;
        let head = match read {
            Ok(Ok(head)) => head,
            Err(error) => return failed("LW0605", error.to_string()),
            Ok(Err(error)) => {
                warn!(%error, "cannot read the snapshot received from the leader; it will be transferred again");
                std::fs::remove_file(&path).ok();
                return failed("LW0604", error.to_string());
            }
        };
        // The core purges the log while the state machine still installs: the snapshot has its final name before, or
        // a crash between the two would leave neither. An old one is not needed, and the core says so.
        let newer = |(_, newest): (_, SnapshotHead)| head.applied.position > newest.applied.position;
        let adopted = self.snapshots.newest_head().and_then(|newest| match newest.is_none_or(newer) {
            true => self.snapshots.adopt(&path, &head.applied),
            false => Ok(SnapshotFile { size: std::fs::metadata(&path)?.len(), path }),
        });
        let snapshot = match adopted {
            Ok(snapshot) => snapshot,
            Err(error) => return failed("LW0605", error.to_string()),
        };
        let meta = SnapshotMeta {
            last_log_id: last.map(Into::into),
            last_membership: membership.into(),
            snapshot_id: transfer.to_owned(),
        };
        let snapshot = Snapshot { meta, snapshot: Box::new(snapshot) };
        core.log.word().give_to_all();
        match core.raft.install_full_snapshot(vote.into(), snapshot).await {
            Ok(response) => RpcResponse::SnapshotInstalled { vote: response.vote.into() },
            Err(error) => failed("LW0607", error.to_string()),
        }
    }

    async fn view(&self, machine: &MachineName, known: Revision) -> RpcResponse {
        // Whoever knows nothing may have known more before it was started again: it is told what is so now, and not what
        // a voter that is behind believes.
        if known == Revision(0)
            && !broken(Rule::View)
            && let Err(error) = self.read(self.settings.propose_within).await
        {
            return failed("LW0501", error.to_string());
        }
        let mut published = self.published();
        let changed = async {
            loop {
                {
                    // Thousands of machines look at each change: what they should have is made only if it is news.
                    let state = &published.borrow_and_update().state;
                    if view_revision(state, machine) > known {
                        return machine_view(state, machine);
                    }
                }
                if published.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let view = timeout(VIEW_WITHIN, changed).await;
        let view = view.unwrap_or_else(|_| machine_view(&self.published().borrow().state, machine));
        RpcResponse::View(Box::new(view))
    }

    async fn drained(&self, machine: &MachineName, known: bool) -> RpcResponse {
        let is_drained = |now: &Published| {
            let cordon = now.state.machine(machine).and_then(|machine| machine.cordoned.as_ref());
            cordon.is_some_and(|cordon| cordon.drains)
        };
        let mut published = self.published();
        timeout(VIEW_WITHIN, published.wait_for(|now| is_drained(now) != known)).await.ok();
        // Only what is so now is said: a voter that is behind would send a drained machine its clients again, and one that is cut
        // off would keep from everybody that it is drained.
        match self.read(self.settings.propose_within).await {
            Ok(now) => RpcResponse::Yes(is_drained(&now)),
            Err(error) => failed("LW0501", error.to_string()),
        }
    }

    async fn set_view(&self, set: &SetName, known: Option<Revision>) -> RpcResponse {
        if let Some(known) = known {
            let mut published = self.published();
            // A set that is gone is news, too. Whoever knows more than this node is not taken back.
            let is_news = |state: &State| match state.set(set) {
                Some(found) => found.modified > known,
                None => known > Revision(0) && state.revision() > known,
            };
            match timeout(VIEW_WITHIN, published.wait_for(|published| is_news(&published.state))).await {
                Ok(Ok(published)) => return RpcResponse::Set(set_view(&published.state, set)),
                Ok(Err(_)) => return failed("LW0501", "the node is shutting down"),
                // That nothing is new is said only if it is so: a node whose disk stands still passes renewals on, and would be asked for ever.
                Err(_) => {}
            }
        }
        match self.read(self.settings.propose_within).await {
            Ok(published) => RpcResponse::Set(set_view(&published.state, set)),
            Err(error) => failed("LW0501", error.to_string()),
        }
    }
}

/// Returns what programs should have of a set.
fn set_view(state: &State, name: &SetName) -> SetView {
    let Some(set) = state.set(name) else { return SetView::default() };
    let version = set.for_programs().map(|version| VersionOrder { number: version.number, manifest: version.manifest });
    SetView { revision: set.modified, created: set.created, version, spec: Arc::clone(&set.spec) }
}

/// Returns what a machine should do and have, under the revision that changed it last.
#[must_use]
pub fn machine_view(state: &State, machine: &MachineName) -> MachineView {
    let version = |version: &Version| VersionOrder { number: version.number, manifest: version.manifest };
    let order = |wanted: WantedSet<'_>| SetOrder {
        live: wanted.live.map(version),
        staged: wanted.staged.map(version),
        attempt: wanted.attempt,
        spec: Arc::clone(wanted.spec),
    };
    let sets: BTreeMap<_, _> = state.wanted_sets(machine).map(|(name, wanted)| (name.clone(), order(wanted))).collect();
    MachineView { revision: view_revision(state, machine), orders: state.orders(machine), sets }
}

fn view_revision(state: &State, machine: &MachineName) -> Revision {
    let orders = state.machine(machine).map_or(Revision(0), |machine| machine.orders_revision);
    state.sets().map(|(_, set)| set.modified).fold(orders, Revision::max)
}

async fn vote_answer(core: &Core, vote: Vote, last: Option<LogPosition>) -> RpcResponse {
    let request = VoteRequest { vote: vote.into(), last_log_id: last.map(Into::into) };
    match core.raft.vote(request).await {
        Ok(answer) => RpcResponse::Voted {
            vote: answer.vote.into(),
            last: answer.last_log_id.map(Into::into),
            granted: answer.vote_granted,
            // Rule R4: read after the vote is promised, so no older leader has this node's word later.
            heard_ago: core.log.word().ago(),
        },
        Err(error) => failed("LW0607", error.to_string()),
    }
}

/// The leader wants this node to lead: campaign as soon as the others no longer protect the old leader.
async fn take_over(shared: &Shared, core: &Core, term: u64) -> RpcResponse {
    if core.raft.metrics().borrow().current_term != term {
        return failed("LW0611", "the term has changed");
    }
    if shared.disk_full.load(Ordering::Relaxed) {
        return failed("LW0605", "the node's disk is nearly full");
    }
    sleep(shared.settings.timing.heartbeat + Duration::from_millis(10)).await;
    match core.raft.trigger().elect().await {
        Ok(()) => RpcResponse::Done,
        Err(error) => failed("LW0607", error.to_string()),
    }
}

/// Names of transfers become file names.
fn is_plain(name: &str) -> bool {
    name.len() < 100 && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

/// Returns the answer to whoever gave blobs, if this node keeps any.
async fn kept(keeping: Option<crate::BoxedFuture<'_, Result<(), (String, String)>>>) -> RpcResponse {
    match keeping {
        Some(keeping) => keeping.await.map_or_else(|(code, why)| failed(&code, why), |()| RpcResponse::Done),
        None => failed("LW0801", "this node has no content store"),
    }
}
