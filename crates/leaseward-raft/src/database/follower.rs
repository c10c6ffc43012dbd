//! Polls the tables, and takes over when the leader's beat has not advanced for an election timeout, or when the
//! leader can call this node but cannot be called.
//!
//! The timeout runs on this node's clock, and only decides when to try. A takeover is safe at any time, because the
//! old leader's statements fail from then on. A locked row shows that a commit is in progress, which is awaited.

use std::sync::Arc;
use std::time::Duration;

use leaseward_postgres::{DatabaseError, Leadership, SCHEMA_VERSION, Tables, is_head_locked};
use leaseward_state::Code;
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use super::catch_up::{Fault, catch_up};
use super::verify::VerifyError;
use super::{DatabaseLog, beat, leader, query_timeout};
use crate::runtime::random;
use crate::types::NodeId;

/// How often a node retries after an error that a person must fix.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(log: &Arc<DatabaseLog>) {
    let timing = log.node.settings.timing;
    let (mut resumes, mut is_starting) = (None, true);
    loop {
        // A new connection, which may lead to another host.
        let mut tables = Tables::new(log.node.database.clone(), query_timeout(timing));
        let outcome = match follow(log, &mut tables, resumes, std::mem::take(&mut is_starting)).await {
            Ok((leadership, last_index)) => {
                let began = Instant::now();
                let outcome = leader::lead(log, &mut tables, leadership, last_index).await;
                // A leader that keeps failing must not keep the others from taking over.
                resumes =
                    (began.elapsed() > 2 * query_timeout(timing) + log.statement_timeout(2)).then_some(leadership);
                outcome
            }
            Err(fault) => Err(fault),
        };

        let pause = match outcome {
            Ok(()) => continue,
            Err(Fault::Database(error)) => {
                log.health.failed(&error);
                if matches!(error, DatabaseError::Setup(_)) { RETRY_INTERVAL } else { beat(timing) }
            }
            Err(Fault::Verify(verify_error)) => {
                handle_verify_error(log, &mut tables, verify_error).await;
                RETRY_INTERVAL
            }
        };
        if log.node.leader_contact.ago().is_none_or(|ago| ago > timing.election_min) {
            log.metrics.send_if_modified(|metrics| metrics.current_leader.take().is_some());
        }
        sleep(pause).await;
    }
}

async fn handle_verify_error(log: &DatabaseLog, tables: &mut Tables, verify_error: VerifyError) {
    let stop = |reason: &str| {
        log.health
            .stop(Code::DatabaseLostCommits, format!("{reason}; `leaseward leasing recover` restarts the cluster"));
    };
    match verify_error {
        VerifyError::VisibleToAll(reason) => stop(&reason),
        VerifyError::VisibleLocally(head, reason) => {
            stop(&reason);
            // After a failure, the next poll finds the same.
            tables.halt_as_seen(&head, &reason).await.ok();
        }
        VerifyError::Behind(head, reason) => match tables.halt_as_seen(&head, &reason).await {
            // After a timeout, the next connection prefers another host.
            Err(error @ DatabaseError::Unavailable(_)) => log.health.failed(&error),
            _ => stop(&reason),
        },
        VerifyError::Recovered => {
            (log.node.settings.fatal)("the cluster was recovered; restart this node to rejoin it");
        }
        VerifyError::Newer(version) => log.health.stop(
            Code::NewerFormat,
            format!("the database has schema version {version}, but this release supports only {SCHEMA_VERSION}"),
        ),
    }
}

/// Follows until this node has won a term. Returns it with the index at which the log ends. The node takes over at
/// once from its own term `resumes`, and as the only voter when it starts.
async fn follow(
    log: &DatabaseLog,
    tables: &mut Tables,
    resumes: Option<Leadership>,
    is_starting: bool,
) -> Result<(Leadership, u64), Fault> {
    let (own_id, timing, mut invited) = (log.node.identity.node, log.node.settings.timing, log.invited.subscribe());
    let spread = timing.election_max.saturating_sub(timing.election_min);
    let election = timing.election_min + spread * (random::unique() % 100) as u32 / 100;
    let mut observed: Option<(Leadership, u64, Instant)> = None;
    let mut one_way_since = None;

    loop {
        tables.set_attempt_timeout(log.statement_timeout(1));
        let polled_at = Instant::now();
        let head = catch_up(log, tables, 0).await?;
        let since = match observed {
            Some((leadership, beat, since)) if leadership == head.leadership && beat == head.beat => since,
            before => {
                if before.is_some_and(|(leadership, ..)| leadership == head.leadership) {
                    log.health.record_success();
                }
                let now = Instant::now();
                observed = Some((head.leadership, head.beat, now));
                now
            }
        };

        log.metrics.send_if_modified(|metrics| {
            let before = (metrics.current_term, metrics.current_leader);
            metrics.current_term = head.leadership.term;
            metrics.current_leader = Some(head.leadership.leader).filter(|leader| ![0, own_id].contains(leader));
            before != (metrics.current_term, metrics.current_leader)
        });
        if log.applier.index() < head.confirmed_index {
            continue;
        }

        let voters: Vec<_> = log.metrics.borrow().membership_config.membership().voter_ids().collect();
        one_way_since = is_one_way(log, head.leadership.leader).then(|| one_way_since.unwrap_or(polled_at));
        let replaces_live_leader = *invited.borrow_and_update() == Some(head.leadership.term)
            || one_way_since.is_some_and(|since| polled_at >= since + election);
        let is_due =
            polled_at >= since + election || resumes == Some(head.leadership) || is_starting && voters == [own_id];
        let is_overdue = polled_at >= since + beat(timing) + log.statement_timeout(1);
        if voters.contains(&own_id) && (replaces_live_leader || is_due && !is_head_locked(tables, is_overdue).await?) {
            // The takeover waits behind a live leader's commit.
            tables.set_attempt_timeout(log.statement_timeout(1 + u32::from(replaces_live_leader)));
            log.invited.send_if_modified(|term| term.take().is_some());
            if let Some(leadership) = tables.take_over(&head, own_id, replaces_live_leader).await? {
                if head.is_promoted {
                    info!(timeline = head.timeline, "continuing on the promoted standby");
                }
                // Requests must not spend their time on the old leader while this term's first entry commits.
                log.metrics
                    .send_modify(|metrics| (metrics.current_term, metrics.current_leader) = (leadership.term, None));
                return Ok((leadership, head.last_index));
            }
        }

        log.health.survey(tables).await?;
        timeout(beat(timing), invited.changed()).await.ok();
    }
}

/// Returns whether the leader's messages arrive, although it cannot be called. It can then renew through this node
/// after a takeover. Two nodes that are cut off in both directions would only take the leadership from each other in
/// turn.
fn is_one_way(log: &DatabaseLog, leader: NodeId) -> bool {
    let contact = &log.node.leader_contact;
    contact.unreachable() == Some(leader)
        && contact.ago().is_some_and(|ago| ago < log.node.settings.timing.election_min)
}
