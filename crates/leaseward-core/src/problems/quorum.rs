//! Measures and logs a loss of the quorum.
//!
//! 1. Each node sends an empty renewal every second, and keeps its latest gap between two that succeeded. It saves the
//!    time of the last one, so that the gap also covers a power loss of every node.
//! 2. One node's gap may be its own fault. The next leader takes the period that the gaps of all voters share.
//! 3. The leader commits that period: see `notify/leader.rs`.

use std::fs::{
    File, {self},
};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use leaseward_raft::Replica;
use leaseward_raft::runtime::background::blocking;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::runtime::disk::sync_names;
use leaseward_state::notify::{Notification, QuorumLoss, RenewalGap, is_new_loss};
use leaseward_state::{Revision, State, UnixMillis};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use super::kinds;
use super::text::{duration_text, time};
use crate::limits::TTL;
use crate::survey::Survey;

/// The file in the data directory with the time and the revision of the last renewal.
const FILE: &str = "last-quorum";

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// No election is reported as an outage, however short the TTLs are.
const GAP_MIN: Duration = Duration::from_secs(3);

/// An older gap is not reported, because the voters may have changed since.
const REPORTED_WITHIN_MS: u64 = 300_000;

/// Returns the gap between two renewals from which a machine with this TTL may stop its servers.
pub(crate) fn outage_after(ttl: Duration) -> Duration {
    (ttl * 2 / 3).max(GAP_MIN)
}

fn shortest_outage(state: &State) -> Duration {
    let ttls = state.machines().filter_map(|(_, machine)| Some(state.session(machine.session?)?.ttl_ms));
    outage_after(ttls.min().map_or(TTL, Duration::from_millis))
}

/// Waits for a renewal. If that takes longer than `limit`, logs the start and the end of the outage. `limit` is asked
/// only once the renewal is late, and returns `None` if another part of the process logs the cause.
pub(crate) async fn log_outage<T>(renewal: impl Future<Output = T>, limit: impl Fn() -> Option<Duration>) -> T {
    let (began, mut renewal) = (Instant::now(), pin!(renewal));
    let mut pause = GAP_MIN;
    loop {
        if let Ok(result) = timeout(pause, &mut renewal).await {
            return result;
        }
        if limit().is_some_and(|limit| began.elapsed() >= limit) {
            break;
        }
        pause = PROBE_INTERVAL;
    }

    warn!("no leader: the cluster has lost its quorum or its database, or this machine is cut off");
    let result = renewal.await;
    info!(after = duration_text(began.elapsed().as_millis() as u64), "the cluster has a leader and a quorum again");
    result
}

/// Keeps the node's [`RenewalGap`] current, until it is dropped. Cancel safe.
pub async fn watch_quorum(replica: Replica, data: PathBuf) {
    let (path, (renewed, mut unsaved)) = (data.join(FILE), watch::channel((0, Revision(0))));
    let saved = blocking(move || load(&data.join(FILE))).await.ok().flatten();
    // A stalled disk must not delay the probes.
    let saving = async {
        while unsaved.changed().await.is_ok() {
            let (path, last) = (path.clone(), *unsaved.borrow_and_update());
            if let Ok(Err(error)) = blocking(move || save(&path, last)).await {
                debug!(%error, "cannot save the time of the last quorum");
            }
        }
    };
    tokio::join!(probe(&replica, saved, &renewed), saving);
}

async fn probe(replica: &Replica, saved: Option<(u64, Revision)>, renewed: &watch::Sender<(u64, Revision)>) {
    // Times count from the saved renewal. Only the time before this start depends on the wall clock.
    let (started, down_ms) = (Instant::now(), saved.map_or(0, |(at, _)| wall_millis().saturating_sub(at)));
    let now = || down_ms + started.elapsed().as_millis() as u64;
    let state = || std::sync::Arc::clone(&replica.published().borrow().state);
    let (mut last, mut latest) = (saved.map(|(_, revision)| (0, revision)), None);
    loop {
        let renewal = async {
            while replica.renew(Vec::new()).await.is_none() {
                if let Some((began, after)) = last {
                    replica.set_renewal_gap(RenewalGap { began_ago_ms: now() - began, after, ..RenewalGap::default() });
                }
                sleep(RETRY_AFTER).await;
            }
        };
        // A new node has had no quorum to lose.
        let is_in_service = || last.is_some() && replica.status().quarantined.is_none();
        log_outage(renewal, || is_in_service().then(|| shortest_outage(&state()))).await;

        let (at, revision) = (now(), state().revision());
        if let Some((began, after)) = last.filter(|(began, _)| Duration::from_millis(at - began) >= GAP_MIN) {
            latest = Some((began, at, after, replica.leader().is_some_and(|(id, _)| id == replica.node())));
        }
        let (began, ended, after, ended_as_leader) = latest.unwrap_or((at, at, revision, false));
        let gap = RenewalGap { began_ago_ms: at - began, ended_ago_ms: Some(at - ended), after, ended_as_leader };
        replica.set_renewal_gap(gap);

        last = Some((at, revision));
        renewed.send_replace((wall_millis(), revision));
        sleep(PROBE_INTERVAL).await;
    }
}

fn load(path: &Path) -> Option<(u64, Revision)> {
    let text = fs::read_to_string(path).ok()?;
    let (at, revision) = text.trim().split_once(' ')?;
    Some((at.parse().ok()?, Revision(revision.parse().ok()?)))
}

/// Overwrites the file without a sync, so that it costs the log nothing. After a power loss it may be half a minute
/// old.
fn save(path: &Path, (at, revision): (u64, Revision)) -> std::io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    let is_new = file.metadata()?.len() == 0;
    file.write_all(format!("{at:020} {:020}\n", revision.0).as_bytes())?;
    // Without the file, the node would count as new, and report no gap.
    if is_new { file.sync_all().and_then(|()| path.parent().map_or(Ok(()), sync_names)) } else { Ok(()) }
}

/// Returns a loss that has ended and is not recorded yet, with its notification.
pub(crate) fn find_loss(
    survey: &Survey,
    state: &State,
    has_database: bool,
    now: UnixMillis,
) -> Option<(QuorumLoss, Notification)> {
    let voters = survey.nodes.iter().filter(|node| node.votes);
    let gaps: Vec<_> = voters.map(|node| node.response.health.renewal_gap).collect();
    let loss = shared_gap(&gaps, has_database, now)
        .filter(|loss| is_new_loss(state, loss) && Duration::from_millis(loss.length_ms) >= shortest_outage(state))?;

    let cause = if has_database { "no node could use the leasing database" } else { "it had lost its quorum" };
    let text = format!(
        "the cluster had no leader for {} from {}, because {cause}; it works again, but servers and leases that needed \
         a renewal in that time were stopped",
        duration_text(loss.length_ms),
        time(loss.began)
    );
    // It is one message: an end right behind it would resolve the alert before it is seen.
    let mut notification = kinds::NO_LEADER.of_cluster("voters", text, "").notification(loss.began);
    notification.since = None;
    Some((loss, notification))
}

/// Returns the period that all gaps share, if the voters that did not report cannot have continued by themselves.
fn shared_gap(voters: &[Option<RenewalGap>], has_database: bool, now: UnixMillis) -> Option<QuorumLoss> {
    let gaps = || voters.iter().flatten();
    // With a database, one node is enough to lead. A node that had to take over shows that no other did.
    let is_conclusive = match has_database {
        true => gaps().count() == voters.len() || gaps().any(|gap| gap.ended_as_leader),
        false => gaps().count() * 2 > voters.len(),
    };
    let began_ago = gaps().map(|gap| gap.began_ago_ms).min().filter(|_| is_conclusive)?;
    let ended_ago = gaps().filter_map(|gap| gap.ended_ago_ms).max().filter(|ago| *ago < REPORTED_WITHIN_MS)?;
    let length_ms = began_ago.checked_sub(ended_ago).filter(|length| *length > 0)?;
    Some(QuorumLoss::new(UnixMillis(now.0.saturating_sub(began_ago)), length_ms, gaps().map(|gap| gap.after).max()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gap(began_ago_ms: u64, ended_ago_ms: u64) -> Option<RenewalGap> {
        Some(RenewalGap { began_ago_ms, ended_ago_ms: Some(ended_ago_ms), ..RenewalGap::default() })
    }

    fn length(voters: &[Option<RenewalGap>], has_database: bool) -> Option<u64> {
        shared_gap(voters, has_database, UnixMillis(1_000)).map(|loss| loss.length_ms)
    }

    #[test]
    fn loss_is_the_period_that_a_majority_shares() {
        assert_eq!(length(&[gap(900, 10), gap(50, 20), None], false), Some(30));
        assert_eq!(length(&[gap(900, 10), gap(0, 0), gap(900, 10)], false), None, "one voter kept renewing");
        assert_eq!(length(&[gap(90, 70), gap(60, 40), gap(30, 10)], false), None, "a rolling restart");
        assert_eq!(length(&[gap(900, 10), None, None], false), None, "the others may have continued");
    }

    #[test]
    fn with_a_database_a_silent_node_may_have_led() {
        let took_over = gap(90, 10).map(|gap| RenewalGap { ended_as_leader: true, ..gap });
        assert_eq!(length(&[gap(90, 10), gap(90, 10), None], true), None);
        assert_eq!(length(&[took_over, None], true), Some(80));
    }
}
