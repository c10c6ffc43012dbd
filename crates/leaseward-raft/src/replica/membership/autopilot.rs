//! Autopilot: keeps the number of voters odd, and replaces a lost voter with a standby.
//!
//! Invariants:
//! - It acts only while this node is the leader, on what it has observed in this term, one change at a time.
//! - A node catches up as a learner before it votes.
//! - A node holds the content of committed config versions before it counts towards a content quorum.

mod choose;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::sync::{Arc, Weak};
use std::time::Duration;

use leaseward_state::{Command, MachineName, Revision, State, Term};
use openraft::ChangeMembers;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::limits::{APPEND_ENTRIES_MAX, ASK_NODES_EACH, GONE_SHARE, MISSED_AFTER, STEADY_SHARE};
use crate::net::wire::{MemberChange, NodeStatus, Purpose, RpcRequest, RpcResponse};
use crate::replica::shared::{Core, Shared};
use crate::stored::Membership;
use crate::types::{NodeId, NodeInfo};
use choose::{Bounds, Reachability, VoterCandidate, VoterChoice, choose, choose_all};

/// A learner is caught up when it lacks at most this many entries. Far from a busy leader it always lacks some.
const CAUGHT_UP: u64 = APPEND_ENTRIES_MAX;

/// And at most this many bytes of them, or everybody would wait for it once it votes.
const CAUGHT_UP_BYTES: u64 = 4 << 20;

/// A node that says nothing within this is not heard.
pub(crate) const SAY_WITHIN: Duration = Duration::from_secs(1);

/// Whoever wants to vote may lack the content that came within this, as far as the log has it.
const CONTENT_LATELY: Duration = Duration::from_millis(750);

/// Recent samples of the newest content revision, oldest first. While versions are published continuously, a
/// learner never has the very newest.
#[derive(Debug, Default)]
struct RecentContent(VecDeque<(Instant, Revision)>);

impl RecentContent {
    fn look(&mut self, state: &State) {
        while self.0.front().is_some_and(|(at, _)| at.elapsed() > CONTENT_LATELY) {
            self.0.pop_front();
        }
        let newest = state.sets().map(|(_, set)| set.modified).max().unwrap_or_default();
        self.0.push_back((Instant::now(), newest));
    }

    /// Returns up to which revision a node must hold all content before it votes, whatever the log has. If nobody looked at that
    /// moment, it is what is there now.
    fn needed(&mut self, state: &State) -> Revision {
        self.look(state);
        self.0.front().map_or(Revision(0), |(_, newest)| *newest)
    }
}

/// What the leader has observed of one node in its current term.
#[derive(Debug)]
struct NodeHealth {
    /// When it answered last; at first, when the reign began.
    heard: Instant,
    /// Since when it answers without a break.
    steady: Option<Instant>,
    /// It answered and fell silent in this reign.
    faltered: bool,
    /// Since when nothing listens where it was.
    refused: Option<Instant>,
    /// Whether the log says that it is not heard.
    missed: bool,
    /// Up to which revision it had all content, if that was enough for a voter when it said so.
    content: Option<Revision>,
}

/// The result of a status request to a node.
enum ProbeResult {
    Status(Box<NodeStatus>),
    /// Nothing listens there.
    Refused,
    Nothing,
}

/// Runs until the node is gone.
pub(crate) async fn run(weak: Weak<Shared>) {
    let mut reign: Option<Term> = None;
    let mut known: BTreeMap<NodeId, NodeHealth> = BTreeMap::new();
    let mut lately = RecentContent::default();
    loop {
        sleep(ASK_NODES_EACH).await;
        let Some(shared) = weak.upgrade() else { return };
        let Some(core) = shared.core.get() else { continue };
        let term = shared.leading();
        if term != reign {
            known.clear();
            (reign, lately) = (term, RecentContent::default());
        }
        let Some(term) = term else { continue };
        let membership = shared.status().membership;
        shared.listen(&membership, &mut known, &mut lately).await;
        let state = Arc::clone(&shared.published().borrow().state);
        if let Some(choice) = shared.who_should_vote(core, &membership, &known, &state) {
            shared.seat(core, (&membership, &known), choice, term).await;
        }
    }
}

impl Shared {
    /// Asks every other node how it is.
    async fn listen(
        &self,
        membership: &Membership,
        known: &mut BTreeMap<NodeId, NodeHealth>,
        lately: &mut RecentContent,
    ) {
        known.retain(|id, _| membership.nodes.contains_key(id));
        let mut asked = JoinSet::new();
        for (id, node) in membership.nodes.iter().filter(|(id, _)| **id != self.identity.node) {
            let (links, id, address) = (self.links.clone(), *id, node.peer_address.clone());

            asked.spawn(async move {
                let said = match links.call(id, &address, Purpose::Control, &RpcRequest::Status, SAY_WITHIN).await {
                    Ok(RpcResponse::Status(status)) if status.quarantined.is_none() => ProbeResult::Status(status),
                    Ok(_) => ProbeResult::Nothing,
                    Err(_) => match timeout(SAY_WITHIN, links.connector().connect(&address)).await {
                        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => ProbeResult::Refused,
                        _ => ProbeResult::Nothing,
                    },
                };
                (id, said)
            });
        }
        let name = |id: &NodeId| membership.nodes.get(id).map_or("", |node| node.name.as_str());
        let state = || Arc::clone(&self.published().borrow().state);
        loop {
            // Who is silent takes a second or two, and time goes on.
            let answered = match timeout(ASK_NODES_EACH, asked.join_next()).await {
                Ok(Some(answered)) => answered,
                Ok(None) => return,
                Err(_) => {
                    lately.look(&state());
                    continue;
                }
            };
            let Ok((id, said)) = answered else { continue };
            let now = Instant::now();
            let node = known.entry(id).or_insert(NodeHealth {
                heard: now,
                steady: None,
                faltered: false,
                refused: None,
                missed: false,
                content: None,
            });
            match said {
                ProbeResult::Status(status) => {
                    if std::mem::take(&mut node.missed) {
                        info!(node = id, name = name(&id), after = ?node.heard.elapsed(), "node is reachable again");
                    }
                    node.heard = now;
                    node.steady.get_or_insert(now);
                    node.refused = None;
                    let needed = lately.needed(&state());
                    node.content = Some(status.content_complete).filter(|content| *content >= needed);
                }
                silent => {
                    // A new node says nothing until it has opened its directory.
                    node.faltered |= node.steady.take().is_some();
                    node.content = None;
                    node.refused = matches!(silent, ProbeResult::Refused).then(|| node.refused.unwrap_or(now));
                    if !node.missed && node.heard.elapsed() >= MISSED_AFTER {
                        node.missed = true;
                        let gone = node.refused.is_some();
                        warn!(node = id, name = name(&id), gone, "node is unreachable");
                    }
                }
            }
        }
    }

    fn who_should_vote(
        &self,
        core: &Core,
        membership: &Membership,
        known: &BTreeMap<NodeId, NodeHealth>,
        state: &State,
    ) -> Option<VoterChoice> {
        let policy = state.policy();
        let silence = Duration::from_millis(policy.voter_silence_ms);
        let voters = membership.voters.last()?;
        let caught_up = self.caught_up(core);
        let seat = |(id, info): (&NodeId, &NodeInfo)| {
            let votes = voters.contains(id);
            let mine = *id == self.identity.node;
            let known = known.get(id);
            let dead = MachineName::new(info.name.clone())
                .is_ok_and(|name| state.machine(&name).is_some_and(|machine| machine.confirmed_dead));
            let heard = match known {
                _ if mine => Reachability::Well,
                None => Reachability::NotNow,
                Some(known) if known.steady.is_some() => Reachability::Well,
                Some(known) if dead || known.heard.elapsed() >= silence => Reachability::Lost,
                Some(known) if known.refused.is_some_and(|since| since.elapsed() >= silence / GONE_SHARE) => {
                    Reachability::Gone
                }
                Some(_) => Reachability::NotNow,
            };
            // What came since it said so must be in the log.
            let is_whole = |content: Revision| {
                let mut changed = state.sets().filter(|(_, set)| set.modified > content);
                changed.all(|(_, set)| set.content_beyond_log() <= content)
            };
            let ready = known.is_some_and(|known| {
                let steady =
                    !known.faltered || known.steady.is_some_and(|since| since.elapsed() >= silence / STEADY_SHARE);
                steady && caught_up.contains(id) && known.content.is_some_and(is_whole)
            });
            // Nobody asks himself: a leader that lost its vote gets it back.
            let ready = ready || mine && is_whole(self.status().content_complete);
            VoterCandidate {
                id: *id,
                name: info.name.clone(),
                standing: info.standing,
                votes,
                heard,
                ready: ready && !votes,
                replaces: info.replaces,
            }
        };
        let seats: Vec<VoterCandidate> = membership.nodes.iter().map(seat).collect();
        if !core.log.needs_majority() {
            return choose_all(&seats);
        }
        let bounds = Bounds { min: policy.voters_min as usize, max: policy.voters_max as usize };
        let choice = choose(&seats, self.identity.node, bounds, policy.maintenance.is_some());
        // What a leader before us began is brought to an end first.
        choice.or_else(|| {
            (membership.voters.len() > 1).then(|| VoterChoice {
                voters: voters.clone(),
                settled: None,
                why: "completed an interrupted voter change".into(),
            })
        })
    }

    /// Returns the nodes that have almost all of the log.
    pub(crate) fn caught_up(&self, core: &Core) -> BTreeSet<NodeId> {
        let last = core.log.metrics().borrow().last_log_index.unwrap_or_default();
        let has_nearly_all = |at: u64| at + CAUGHT_UP >= last && self.log.bytes_after(at) <= CAUGHT_UP_BYTES;
        self.positions(core).into_iter().filter(|(_, at)| has_nearly_all(*at)).map(|(id, _)| id).collect()
    }

    /// Returns the last entry that each node is known to have, if this one leads.
    pub(crate) fn positions(&self, core: &Core) -> BTreeMap<NodeId, u64> {
        let metrics = core.log.metrics();
        let metrics = metrics.borrow();
        let positions = metrics.replication.iter().flatten();
        positions.filter_map(|(id, at)| Some((*id, at.as_ref()?.index))).collect()
    }

    /// Hands the lead to one of these who votes now. Returns whether another one leads.
    async fn leaves_it_to_another(self: &Arc<Self>, core: &Core, now: &Membership, heirs: &BTreeSet<NodeId>) -> bool {
        let votes = |id: &&NodeId| now.voters.iter().any(|voters| voters.contains(id));
        let heirs: Vec<NodeId> = self.caught_up(core).intersection(heirs).filter(votes).copied().collect();
        for heir in heirs {
            if self.change_members(MemberChange::Transfer(Some(heir))).await == RpcResponse::Done {
                return true;
            }
        }
        false
    }

    /// Carries out a choice that was made among these members. This node never takes its own vote: with that entry it would neither campaign
    /// nor vote for a shorter log. Where nobody takes the lead, the others get their votes first.
    async fn seat(
        self: &Arc<Self>,
        core: &Core,
        (among, known): (&Membership, &BTreeMap<NodeId, NodeHealth>),
        choice: VoterChoice,
        term: Term,
    ) {
        let VoterChoice { mut voters, mut settled, mut why } = choice;
        if !voters.contains(&self.identity.node) {
            // Everything that is written waits while one is tried who died a moment ago.
            let is_heard = |id: &NodeId| known.get(id).is_some_and(|known| known.steady.is_some());
            let heirs = voters.iter().copied().filter(is_heard).collect();
            if self.status().membership != *among || self.leaves_it_to_another(core, among, &heirs).await {
                return;
            }
            voters.insert(self.identity.node);
            if among.voters == [voters.clone()] {
                return warn!(why, "cannot transfer leadership to another voter; retrying");
            }
            (settled, why) = (None, format!("{why}: the leader remains a voter until leadership is transferred"));
        }
        let Ok(_one_at_a_time) = core.changing.try_lock() else { return };
        // An operator may have changed them while the nodes were asked.
        if self.status().membership != *among || self.leading() != Some(term) {
            return;
        }
        let mut steps = vec![ChangeMembers::ReplaceAllVoters(voters.clone())];
        if let Some((id, old)) = settled {
            let mut info = self.status().membership.nodes.get(&id).cloned().unwrap_or_default();
            info.replaces = None;
            steps.push(ChangeMembers::RemoveNodes(BTreeSet::from([old])));
            steps.push(ChangeMembers::SetNodes(BTreeMap::from([(id, info)])));
        }
        for step in steps {
            let changed = match (step, settled) {
                (ChangeMembers::RemoveNodes(_), Some((_, old))) => self.remove_node(old).await,
                (step, _) => self.change(step).await,
            };
            if let Err(answer) = changed {
                warn!(?answer, why, "cannot change the voters; retrying");
                return;
            }
        }
        let nodes = self.status().membership.nodes;
        let name = |id: &NodeId| nodes.get(id).map_or_else(|| id.to_string(), |node| node.name.clone());
        let voters: Vec<String> = voters.iter().map(name).collect();
        info!(?voters, why, "voters changed");
        let note = Command::NoteVoters { voters, why, term };
        if let Err(error) = self.propose_here(note.into()).await {
            warn!(%error, "cannot record the voter change in the event history");
        }
    }
}
