//! The leader's task that expires what is due. Each pass updates the table under its lock, and then proposes without
//! the lock. The parent states the rules.

use std::sync::Arc;
use std::time::Duration;

use leaseward_os::spawn;
use leaseward_state::machine::MachineCommand;
use leaseward_state::propose::Propose;
use leaseward_state::{Command, Request, SessionId, Term};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info};

use super::Shared;
use super::table::InheritedRenewals;
use super::table::suspicion::Suspicion;
use crate::limits::LEADER_STALL_THRESHOLD;
use crate::rules::{Rule, broken};

/// The interval of the timekeeper's tick: short enough to detect a stall, and long enough to be cheap.
const TICK_INTERVAL: Duration = Duration::from_millis(25);

/// After a failed proposal to close sessions, the next attempt waits this long.
pub(super) const CLOSE_RETRY: Duration = Duration::from_millis(50);

pub(super) async fn run_timekeeper(shared: Arc<Shared>, propose: impl Propose) {
    let mut published = shared.published.clone();
    let mut leadership = shared.leadership.clone();
    let mut last_tick = shared.clock.now();
    // The table of the last term that this node led, and when it last ran.
    let (mut ended, mut led_at) = (None, last_tick);

    loop {
        // Read the term first, so that the state includes the log that this leadership inherited. Read the clock last,
        // so that no timer starts before its entry was applied.
        let term = *leadership.borrow_and_update();
        let (state, began) = {
            let published = published.borrow_and_update();
            (Arc::clone(&published.state), published.began)
        };

        let (wait, sessions, delays, suspicions, rivals) = {
            let mut table = shared.lock();
            let now = shared.clock.now();

            // R4: a change of leadership discards the timers, because another leader may have renewed the sessions.
            if table.term != term {
                let earlier = term.and_then(|term| {
                    let acks = shared.ballots.take(term)?;
                    let (_, upto) = began.filter(|(began_term, _)| *began_term == term)?;
                    Some(InheritedRenewals { acks, upto })
                });
                let last_ack_age = earlier.as_ref().map(|earlier| now.since(earlier.acks.newest()));
                if let Some(slack) = shared.resume_slack.get().filter(|_| table.term.is_some()) {
                    ended = Some((std::mem::take(&mut *table), *slack));
                }
                table.begin_leadership(term, earlier, now);
                if let Some((before, slack)) = ended.take_if(|_| term.is_some()) {
                    table.resume(before, now.since(led_at) + slack);
                }
                // The time before the takeover is not a stall.
                last_tick = now;
                if let Some(term) = term {
                    let age_ms = last_ack_age.map(|age| age.as_millis() as u64);
                    info!(%term, sessions = state.sessions().count(), heard_ms = ?age_ms, "tracking session deadlines");
                }
            }

            // R6: extend the deadlines before anything expires. Do it before `follow` too, because the timers that
            // start now have not run during the stall.
            let gap = now.since(last_tick);
            if term.is_some() {
                if gap > LEADER_STALL_THRESHOLD {
                    table.log_stall(gap, now);
                    table.shift(gap);
                    table.outage.confirm(now);
                }
                table.follow(&state, now);
                // A database's outage ends the term instead.
                if shared.resume_slack.get().is_none() && table.allow_for_outage(&state, now) {
                    spawn(probe_quorum(Arc::clone(&shared)));
                }
                if table.due.first().is_some_and(|(raw, _)| *raw <= now.raw) {
                    table.backlog.unconfirmed = shared.unconfirmed.backlog();
                }
                led_at = now;
            }
            last_tick = now;

            // R5: renewals take the same lock. So each one either has moved its deadline by now, or will find its
            // session marked as closing.
            let (sessions, delays) = if term.is_some() { table.take_due(now) } else { Default::default() };
            debug_assert_eq!(table.term, term, "an expiry carries the term of the timers that caused it");
            debug_assert!(
                broken(Rule::R5) || sessions.iter().all(|id| table.closing.contains(id)),
                "a session is marked as closing before its end is proposed"
            );
            let suspicions = if term.is_some() { table.update_suspicions(now) } else { Vec::new() };
            let rivals = std::mem::take(&mut table.rivals.due);
            // A delayed expiry is checked again at the next tick.
            (table.next(now).filter(|wait| !wait.is_zero()), sessions, delays, suspicions, rivals)
        };
        // A follower would keep this state in memory while it waits.
        drop(state);

        // Each proposal runs in its own task, so that a slow commit is not mistaken for a stall of this loop.
        if let Some(term) = term {
            close(&shared, &propose, term, sessions);
            let delays = delays.into_iter().map(|(lease, token)| Command::EndDelay { lease, token, term });
            let rivals =
                rivals.into_iter().map(|(machine, upto)| MachineCommand::ConfirmRivals { machine, upto, term });
            propose_each(&shared, &propose, term, delays.chain(rivals.map(Command::from)));
            suspect(&shared, &propose, term, suspicions);
        }

        // Wake at the next deadline. A leader also wakes at every tick, to detect stalls.
        let next = match (term, wait) {
            (Some(_), Some(wait)) => Instant::now() + wait.min(TICK_INTERVAL),
            (Some(_), None) => Instant::now() + TICK_INTERVAL,
            (None, _) => Instant::now() + Duration::from_secs(3600),
        };
        tokio::select! {
            // A follower has no timers, and learns of the node's end from `leadership`.
            changed = published.changed(), if term.is_some() => if changed.is_err() { return },
            changed = leadership.changed() => {
                if changed.is_err() {
                    return;
                }
                last_tick = shared.clock.now();
            }
            () = sleep_until(next) => {}
            () = shared.changed.notified() => {}
        }
    }
}

async fn probe_quorum(shared: Arc<Shared>) {
    let confirmed = shared.confirmer.confirm().await;
    shared.lock().outage.probe_ended(confirmed.map(|_| shared.clock.now()));
}

/// Proposes the end of sessions that are marked closing, all in one entry.
fn close(shared: &Arc<Shared>, propose: &impl Propose, term: Term, sessions: Vec<SessionId>) {
    if sessions.is_empty() {
        return;
    }
    let state = shared.state();
    let missed: Vec<_> = sessions.iter().filter(|id| !state.is_session_idle(**id)).collect();
    if let Some(first) = missed.first() {
        info!(count = missed.len(), %first, "expiring sessions that were not renewed in time");
    }
    let (shared, propose) = (Arc::clone(shared), propose.clone());
    spawn(async move {
        let command = Command::CloseSessions { sessions, term };
        propose_until_committed(&shared, &propose, term, command).await;
    });
}

fn propose_each(shared: &Arc<Shared>, propose: &impl Propose, term: Term, commands: impl Iterator<Item = Command>) {
    for command in commands {
        let (shared, propose) = (Arc::clone(shared), propose.clone());
        spawn(async move { propose_until_committed(&shared, &propose, term, command).await });
    }
}

fn suspect(shared: &Arc<Shared>, propose: &impl Propose, term: Term, suspicions: Vec<Suspicion>) {
    for Suspicion { machine, session, suspected } in suspicions {
        let (shared, propose) = (Arc::clone(shared), propose.clone());
        spawn(async move {
            propose_until_committed(&shared, &propose, term, Command::Suspect { machine, session, suspected, term })
                .await;
            shared.lock().pending_suspicions.remove(&session);
        });
    }
}

/// Retries until the command is committed or the leadership ends. A duplicate is harmless, because the command names
/// the session, token or claim that it applies to.
async fn propose_until_committed(shared: &Shared, propose: &impl Propose, term: Term, command: Command) {
    while *shared.leadership.borrow() == Some(term) {
        match propose.propose_internal(Request::from(command.clone())).await {
            Ok(_) => {
                shared.changed.notify_one();
                return;
            }
            Err(error) => {
                // The causes, a lost quorum and a full or stalled disk, are each logged once elsewhere.
                debug!(%error, command = command.name(), "cannot commit an internal command; retrying");
                sleep(CLOSE_RETRY).await;
            }
        }
    }
}
