//! Autopilot: keeps the number of voters odd, replaces a lost voter with a standby, and spreads the votes over sites.
//!
//! Invariants:
//! - It acts only while this node is the leader, on what it has observed in this term, one change at a time.
//! - A node catches up as a learner before it votes.
//! - A node holds the content of committed config versions before it counts towards a content quorum.
//! - A vote moves by choice only while all resulting voters report that they reach each other. An earlier release does
//!   not report that, so no vote moves to or among its nodes.

mod choose;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::sync::Weak;
use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_state::rules::SafetyRule;
use leaseward_state::{Code, Command, MachineName, Revision, State, Term};
use openraft::ChangeMembers;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::limits::{CONNECT_WAIT, GONE_SHARE, MISSED_AFTER, NODE_STATUS_INTERVAL, STEADY_SHARE};
use crate::net::connection::CallError;
use crate::net::wire::{MemberChange, NodeStatus, Purpose, RpcRequest, RpcResponse};
use crate::replica::local::PROBE_TIMEOUT;
use crate::replica::membership::readiness::has_content;
use crate::replica::membership::sites::Site;
use crate::replica::membership::{Members, handover};
use crate::replica::view::Core;
use crate::stored::Membership;
use crate::types::{NodeId, NodeInfo};
use choose::{Bounds, Reachability, VoterCandidate, VoterChoice, choose, choose_all, spread};

/// A candidate for voter may lack content that is newer than this, if the log carries it.
const CONTENT_LAG_MAX: Duration = Duration::from_millis(750);

/// How often a node opens the connections that it lacks.
const LINKS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Recent samples of the newest content revision, oldest first. While versions are published continuously, a
/// learner never has the very newest.
#[derive(Debug, Default)]
struct RecentContent(VecDeque<(Instant, Revision)>);

impl RecentContent {
    fn sample(&mut self, state: &State) {
        while self.0.front().is_some_and(|(at, _)| at.elapsed() > CONTENT_LAG_MAX) {
            self.0.pop_front();
        }
        let newest = state.sets().map(|(_, set)| set.modified).max().unwrap_or_default();
        self.0.push_back((Instant::now(), newest));
    }

    /// Returns the revision up to which a node must hold all content before it votes, even content that the log
    /// carries. Without an earlier sample, that is the newest revision.
    fn needed(&mut self, state: &State) -> Revision {
        self.sample(state);
        self.0.front().map_or(Revision(0), |(_, newest)| *newest)
    }
}

/// What the leader has observed of one node in its current term.
#[derive(Debug)]
struct PeerHealth {
    /// When the node last responded, or was first probed in this term.
    last_response: Instant,
    /// Since when the node has responded to every probe.
    reachable_since: Option<Instant>,
    /// Whether the node responded and then became unreachable in this term.
    had_outage: bool,
    /// Since when connections to the node have been refused.
    refused: Option<Instant>,
    /// Whether the node was logged as unreachable.
    missed: bool,
    /// The revision up to which the node reported all content, if that sufficed for a voter at the time.
    content: Option<Revision>,
}

/// The result of a status request to a node.
enum ProbeResult {
    Status(Box<NodeStatus>),
    /// The connection was refused.
    Refused,
    Unavailable,
}

/// Runs until the node is gone.
pub(crate) async fn run(weak: Weak<Members>) {
    let mut observed_term: Option<Term> = None;
    let mut peers: BTreeMap<NodeId, PeerHealth> = BTreeMap::new();
    let (mut recent, mut links_checked) = (RecentContent::default(), None);
    loop {
        sleep(NODE_STATUS_INTERVAL).await;
        let Some(members) = weak.upgrade() else { return };
        let Some(core) = members.view.core() else { continue };
        if links_checked.is_none_or(|at: Instant| at.elapsed() >= LINKS_CHECK_INTERVAL) {
            links_checked = Some(Instant::now());
            members.keep_links_open();
        }
        let term = members.view.leading();
        if term != observed_term {
            peers.clear();
            (observed_term, recent) = (term, RecentContent::default());
        }
        let Some(term) = term else { continue };
        let membership = members.view.membership();
        // Before the probes, because the cluster needs both nodes until then.
        if let Some(choice) = end_handover(&membership, members.node.id()) {
            members.apply_choice(core, (&membership, &peers), choice, term).await;
            continue;
        }
        members.probe_peers(&membership, &mut peers, &mut recent).await;
        let state = members.view.state();
        if let Some(choice) = members.choose_voters(core, &membership, &peers, &state).await {
            members.apply_choice(core, (&membership, &peers), choice, term).await;
        }
    }
}

/// Gives the only vote to the leader, if it is being handed over.
fn end_handover(membership: &Membership, leader: NodeId) -> Option<VoterChoice> {
    let (from, to) = handover::in_progress(membership)?;
    let [from_name, to_name] = [from, to].map(|id| handover::name_of(membership, id));
    let why = match leader == to {
        true => format!("{from_name} handed the only vote to {to_name}"),
        false => format!("{from_name} keeps the only vote, because the handover to {to_name} was interrupted"),
    };
    Some(VoterChoice { voters: BTreeSet::from([leader]), settled: None, why })
}

impl Members {
    /// Requests the status of every other node.
    async fn probe_peers(
        &self,
        membership: &Membership,
        peers: &mut BTreeMap<NodeId, PeerHealth>,
        recent: &mut RecentContent,
    ) {
        peers.retain(|id, _| membership.nodes.contains_key(id));
        let mut probes = TaskSet::new();
        for (id, node) in membership.nodes.iter().filter(|(id, _)| **id != self.node.id()) {
            let (links, id, address) = (self.node.links().clone(), *id, node.peer_address.clone());
            probes.spawn(async move {
                let result = match links.call(id, &address, Purpose::Control, &RpcRequest::Status, PROBE_TIMEOUT).await
                {
                    Ok(RpcResponse::Status(status)) if status.quarantined.is_none() => ProbeResult::Status(status),
                    Ok(_) => ProbeResult::Unavailable,
                    Err(CallError::Refused { code, .. }) if code == Code::NodeFailed => ProbeResult::Refused,
                    Err(_) => {
                        match timeout(CONNECT_WAIT + links.round_trip(id), links.connector().connect(&address)).await {
                            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => ProbeResult::Refused,
                            _ => ProbeResult::Unavailable,
                        }
                    }
                };
                (id, result)
            });
        }

        let name = |id: &NodeId| membership.nodes.get(id).map_or("", |node| node.name.as_str());
        let state = || self.view.state();
        loop {
            // Probing an unreachable node takes a second or two, so sampling continues meanwhile.
            let probed = match timeout(NODE_STATUS_INTERVAL, probes.join_next()).await {
                Ok(Some(probed)) => probed,
                Ok(None) => return,
                Err(_) => {
                    recent.sample(&state());
                    continue;
                }
            };
            let Ok((id, result)) = probed else { continue };

            let now = Instant::now();
            let node = peers.entry(id).or_insert(PeerHealth {
                last_response: now,
                reachable_since: None,
                had_outage: false,
                refused: None,
                missed: false,
                content: None,
            });
            match result {
                ProbeResult::Status(status) => {
                    if std::mem::take(&mut node.missed) {
                        info!(node = id, name = name(&id), after = ?node.last_response.elapsed(), "node is reachable again");
                    }
                    node.last_response = now;
                    node.reachable_since.get_or_insert(now);
                    node.refused = None;
                    let needed = recent.needed(&state());
                    node.content = Some(status.content_complete).filter(|content| *content >= needed);
                }
                silent => {
                    // A new node does not respond until it has opened its directory, which is no failure.
                    node.had_outage |= node.reachable_since.take().is_some();
                    node.content = None;
                    node.refused = matches!(silent, ProbeResult::Refused).then(|| node.refused.unwrap_or(now));
                    if !node.missed && node.last_response.elapsed() >= MISSED_AFTER {
                        node.missed = true;
                        let is_refusing = node.refused.is_some();
                        warn!(node = id, name = name(&id), gone = is_refusing, "node is unreachable");
                    }
                }
            }
        }
    }

    async fn choose_voters(
        &self,
        core: &Core,
        membership: &Membership,
        peers: &BTreeMap<NodeId, PeerHealth>,
        state: &State,
    ) -> Option<VoterChoice> {
        let policy = state.policy();
        let silence = Duration::from_millis(policy.voter_silence_ms);
        let voters = membership.voters.last()?;
        let caught_up = self.view.caught_up(core);

        let candidate = |(id, info): (&NodeId, &NodeInfo)| {
            let votes = voters.contains(id);
            let is_self = *id == self.node.id();
            let peer = peers.get(id);
            let dead = MachineName::new(info.name.clone())
                .is_ok_and(|name| state.machine(&name).is_some_and(|machine| machine.confirmed_dead));
            let reachability = match peer {
                _ if is_self => Reachability::Up,
                None => Reachability::Unreachable,
                Some(peer) if peer.reachable_since.is_some() => Reachability::Up,
                Some(peer) if dead || peer.last_response.elapsed() >= silence => Reachability::Lost,
                Some(peer) if peer.refused.is_some_and(|since| since.elapsed() >= silence / GONE_SHARE) => {
                    Reachability::Refusing
                }
                Some(_) => Reachability::Unreachable,
            };

            let is_complete = |content| has_content(state, content);
            let ready = peer.is_some_and(|peer| {
                let is_stable = !peer.had_outage
                    || peer.reachable_since.is_some_and(|since| since.elapsed() >= silence / STEADY_SHARE);
                is_stable && caught_up.contains(id) && peer.content.is_some_and(is_complete)
            });
            // The leader does not probe itself, but must be able to regain a lost vote.
            let ready = ready || is_self && is_complete(self.health.status().content_complete);

            VoterCandidate {
                id: *id,
                name: info.name.clone(),
                eligibility: info.standing,
                site: Site::of(state, *id, info),
                votes,
                reachability,
                ready: ready && !votes,
                replaces: info.replaces,
            }
        };
        let candidates: Vec<VoterCandidate> = membership.nodes.iter().map(candidate).collect();

        if !core.log.needs_majority() {
            return choose_all(&candidates);
        }
        let bounds = Bounds { min: policy.voters_min as usize, max: policy.voters_max as usize };
        let choice = choose(&candidates, self.node.id(), bounds, policy.maintenance.is_some());
        // Complete a change that an earlier leader left unfinished.
        let choice = choice.or_else(|| {
            (membership.voters.len() > 1).then(|| VoterChoice {
                voters: voters.clone(),
                settled: None,
                why: "completed an interrupted voter change".into(),
            })
        });
        if choice.is_some() || policy.maintenance.is_some() || SafetyRule::SpreadVotes.is_disabled() {
            return choice;
        }
        let better = spread(&candidates, self.node.id(), bounds)?;
        self.are_all_linked(&better.voters).await.then_some(better)
    }

    /// Transfers leadership to one of `targets` that is a voter. Returns whether that succeeded.
    async fn transfer_to_any(&self, core: &Core, now: &Membership, targets: &BTreeSet<NodeId>) -> bool {
        let votes = |id: &&NodeId| now.voters.iter().any(|voters| voters.contains(id));
        let targets: Vec<NodeId> = self.view.caught_up(core).intersection(targets).filter(votes).copied().collect();
        for target in targets {
            if self.change_members(MemberChange::Transfer(Some(target))).await == RpcResponse::Done {
                return true;
            }
        }
        false
    }

    /// Applies a choice that was made for `membership`. The leader never removes its own vote: with that
    /// entry it would neither campaign nor vote for a shorter log. If no voter takes over, the new voters are added
    /// first.
    async fn apply_choice(
        &self,
        core: &Core,
        (membership, peers): (&Membership, &BTreeMap<NodeId, PeerHealth>),
        choice: VoterChoice,
        term: Term,
    ) {
        let VoterChoice { mut voters, mut settled, mut why } = choice;
        if !voters.contains(&self.node.id()) {
            // All writes would wait during a transfer to a node that has just died.
            let is_reachable = |id: &NodeId| peers.get(id).is_some_and(|peer| peer.reachable_since.is_some());
            let targets = voters.iter().copied().filter(is_reachable).collect();
            if self.view.membership() != *membership || self.transfer_to_any(core, membership, &targets).await {
                return;
            }
            voters.insert(self.node.id());
            if membership.voters == [voters.clone()] {
                return warn!(why, "cannot transfer leadership to another voter; retrying");
            }
            (settled, why) = (None, format!("{why}: the leader remains a voter until leadership is transferred"));
        }

        let Ok(_one_at_a_time) = self.changing.try_lock() else { return };
        // An operator may have changed the membership during the probes.
        if self.view.membership() != *membership || self.view.leading() != Some(term) {
            return;
        }

        let mut steps = vec![ChangeMembers::ReplaceAllVoters(voters.clone())];
        if let Some((id, old)) = settled {
            let mut info = self.view.membership().nodes.get(&id).cloned().unwrap_or_default();
            info.replaces = None;
            steps.push(ChangeMembers::RemoveNodes(BTreeSet::from([old])));
            steps.push(ChangeMembers::SetNodes(BTreeMap::from([(id, info)])));
        }
        for step in steps {
            let changed = match (step, settled) {
                (ChangeMembers::RemoveNodes(_), Some((_, old))) => self.remove_node(old).await,
                (step, _) => self.change(step).await,
            };
            if let Err(response) = changed {
                warn!(answer = ?response, why, "cannot change the voters; retrying");
                return;
            }
        }

        let nodes = self.view.membership().nodes;
        let name = |id: &NodeId| nodes.get(id).map_or_else(|| id.to_string(), |node| node.name.clone());
        let voters: Vec<String> = voters.iter().map(name).collect();
        info!(?voters, why, "voters changed");
        let command = Command::NoteVoters { voters, why, term };
        if let Err(error) = self.forwarder.propose_here(command.into()).await {
            warn!(%error, "cannot record the voter change in the event history");
        }
    }
}
