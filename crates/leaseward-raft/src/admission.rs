//! Whether a node that was started may take part: its peers say what it acknowledged before (`recall.rs`).
//!
//! Must stay true: it neither votes nor acknowledges before a quorum, itself included, has answered; the only voter asks those who stand
//! by, once, and waits for none that is away; whoever is kept out says why, to everybody who asks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use tracing::{error, warn};

use crate::confirm::is_quorum;
use crate::life::{Life, Meeting};
use crate::limits::{RECALL_MISSED_AFTER, SILENT_MAX};
use crate::net::connection::CallError;
use crate::net::wire::{Answer, Ask, Purpose};
use crate::open::Opened;
use crate::replica::Shared;
use crate::rules::{Rule, broken};
use crate::serve::cluster_in;
use crate::stored::Membership;
use crate::types::NodeId;

/// A peer that says nothing of us for so long is asked again in the next round.
const RECALLED_WITHIN: Duration = Duration::from_millis(300);

/// The longest that this becomes: a dead one must not hold up the others' words.
const RECALLED_WITHIN_MAX: Duration = Duration::from_secs(1);

const NOBODY_TO_JOIN: &str = ". It knows of no other voter; if there is none to join, see `leaseward explain LW0603`";

impl Shared {
    /// Asks the peers what they remember. Returns false if this node must take no part. Meanwhile it may be given up by whoever wanted it.
    pub(crate) async fn recall(node: &Weak<Self>, opened: &Opened) -> bool {
        if broken(Rule::Recall) {
            return true;
        }
        let Some((me, timing)) = node.upgrade().map(|shared| (shared.identity.node, shared.settings.timing)) else {
            return false;
        };
        let mut others: BTreeSet<NodeId> =
            opened.membership.voters.iter().flatten().copied().filter(|id| *id != me).collect();
        let last_index = opened.log.last().map_or(0, |last| last.index);
        let mut answered = BTreeSet::from([me]);
        let is_voter = opened.membership.voters.iter().flatten().any(|id| *id == me);
        let is_only_voter = is_voter && others.is_empty();
        if is_only_voter {
            others.extend(opened.membership.nodes.keys().filter(|id| **id != me));
        }
        // Somebody does not know yet whether another process is this node: its word is waited for.
        let mut unclear: BTreeMap<NodeId, Instant> = BTreeMap::new();
        let (begun, mut said, mut asked) = (Instant::now(), false, false);
        // Nodes that are busy with everybody who comes back at once answer late: each time they have twice as long.
        // The only voter has one try.
        let mut within = if is_only_voter { RECALLED_WITHIN_MAX.max(timing.election_max) } else { RECALLED_WITHIN };
        loop {
            let enough = if is_only_voter {
                asked || others.is_empty()
            } else if is_voter {
                is_quorum(&opened.membership, &answered)
            } else {
                others.is_empty() || answered.len() > 1
            };
            unclear.retain(|_, said| said.elapsed() < SILENT_MAX);
            if enough && unclear.is_empty() {
                return true;
            }
            if begun.elapsed() >= RECALL_MISSED_AFTER && !std::mem::replace(&mut said, true) {
                let missed: Vec<_> = others.difference(&answered).collect();
                warn!(
                    ?missed,
                    "waits for voters that it knows: it votes once a majority of them has said what they remember of it. \
                     If they were replaced for good meanwhile, start it with an empty data directory and `cluster.replace = true`"
                );
            }
            let is_again = std::mem::replace(&mut asked, true);
            if is_again {
                sleep(Duration::from_millis(50)).await;
            }
            let Some(this) = node.upgrade() else { return false };
            if is_again && !is_voter {
                // Its voters may be gone, and those who came after them need a vote that it does not know it has.
                others.extend(this.voting_since(&opened.membership, &others, within).await);
            }
            let (links, ask) = (&this.links, &Ask::Recall { node: me, last_index });
            let calls = others.difference(&answered).filter_map(|&id| {
                let address = &opened.membership.nodes.get(&id)?.peer_address;
                Some(async move { (id, links.call(id, address, Purpose::Control, ask, within).await) })
            });
            for (id, answer) in join_all(calls).await {
                match answer {
                    Ok(Answer::Recalled { acknowledged }) => {
                        if let Some(acknowledged) = acknowledged.filter(|index| *index > last_index) {
                            let advice = if is_only_voter { NOBODY_TO_JOIN } else { "" };
                            this.quarantine(format!(
                                "node {me} acknowledged entry {acknowledged}, and its log ends at {last_index}: this \
                                 data directory was restored from a backup, copied, or lost writes{advice}"
                            ));
                            return false;
                        }
                        answered.insert(id);
                        unclear.remove(&id);
                    }
                    Err(CallError::Refused { code, why }) if code == "LW0603" || this.is_over(&code, &why) => {
                        this.quarantine(why);
                        return false;
                    }
                    Err(CallError::Refused { code, .. }) if code == "LW0613" => {
                        unclear.insert(id, Instant::now());
                    }
                    Ok(_) | Err(_) => {}
                }
            }
            within = (within * 2).min(RECALLED_WITHIN_MAX);
        }
    }

    /// Returns the other nodes, beside those that are `known` to, that say that they vote.
    async fn voting_since(&self, members: &Membership, known: &BTreeSet<NodeId>, within: Duration) -> Vec<NodeId> {
        let rest = members.nodes.iter().filter(|(id, _)| **id != self.identity.node && !known.contains(id));
        let calls = rest.map(|(&id, node)| async move {
            match self.links.call(id, &node.peer_address, Purpose::Control, &Ask::Status, within).await {
                Ok(Answer::Status(status)) => {
                    status.membership.voters.iter().any(|voters| voters.contains(&id)).then_some(id)
                }
                _ => None,
            }
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Returns whether a node said that this cluster was restored meanwhile, and lives on as another one. Who only has the address of a
    /// node of ours says nothing of the others: its disk may be gone, and it began a cluster of its own.
    fn is_over(&self, code: &str, why: &str) -> bool {
        let other = cluster_in(why).filter(|_| code == "LW0602").map(Life::of);
        other.is_some_and(|other| Life::of(self.identity.cluster).meets(other) == Meeting::Later)
    }

    fn quarantine(&self, why: String) {
        error!(
            why,
            "LW0603: this node takes no part. Move its data directory away and start it again with \
             `cluster.replace = true`: it joins under a new id and copies everything from the others"
        );
        self.keep_out(Some(why));
        // Whoever waits for the core learns that there will be none.
        self.core_started.send_modify(|_| ());
    }

    /// Says why this node takes no part, or that it does.
    pub(crate) fn keep_out(&self, why: Option<String>) {
        *self.quarantined.lock().expect("no holder of this lock panics") = why;
    }

    /// Returns why this node is kept out of its cluster, if it is.
    pub(crate) fn quarantined(&self) -> Option<String> {
        self.quarantined.lock().expect("no holder of this lock panics").clone()
    }
}
