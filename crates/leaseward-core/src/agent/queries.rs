//! Answers agent queries for this machine's logs, config files and units, and passes on actions.
//!
//! Invariants:
//! - Large results have their own connection, and never delay renewals, orders or content.
//! - Results are bounded in size.
//! - A node that does not support queries costs only a retry.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use leaseward_machine::{inspect_setup, inspect_unit, logs, timer_logs};
use leaseward_os::{TaskSet, spawn_blocking};
use leaseward_raft::limits::{AGENT_QUERY_POLL, SERVER_LOG_BYTES_MAX};
use leaseward_raft::net::connection::Connection;
use leaseward_raft::net::wire::{AgentQuery, AgentQueryKind, AgentQueryResult};
use leaseward_raft::runtime::random;
use leaseward_state::config::Digest;
use leaseward_state::config::delta::SharedBytes;
use leaseward_state::feature::FEATURE_LEVEL;
use leaseward_state::format::StoredIgnore;
use leaseward_state::unit::check_unit_name;
use leaseward_state::{Code, MachineName, SetName};
use leaseward_sync::format::frame;
use leaseward_sync::limits::FRAMES_BYTES_MAX;
use leaseward_sync::member::MemberConfig;
use leaseward_sync::patterns::Patterns;
use leaseward_sync::{ScanRules, Scanned, private_mode};
use tokio::time::sleep;
use tracing::debug;

use crate::client::Client;
use crate::server::agent::actions::Actions;

/// A node counts as unreachable once its response is this much overdue.
const RESPONSE_GRACE: Duration = Duration::from_millis(500);

/// The base delay before the next node is tried. Queries are not urgent, because no lease depends on them.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Polls until there is a query. Returns it with the connection that delivered it.
pub(super) async fn next(client: &Client, machine: &MachineName) -> (AgentQuery, Connection) {
    loop {
        // On the shared connection renewals detect a lost node, and a busy one must not get more connections.
        let grace = if client.owner().is_some() { AGENT_QUERY_POLL } else { RESPONSE_GRACE };
        match client.poll_query(machine, AGENT_QUERY_POLL + grace).await {
            Ok(Some(query)) => return query,
            Ok(None) => {}
            Err(error) => {
                debug!(%error, "failed to poll for agent queries");
                // The members of a lost voter must not all reconnect at once.
                sleep(random::between(RETRY_AFTER, RETRY_AFTER * 4)).await;
            }
        }
    }
}

/// Answers a machine's agent queries one at a time, until it is cancelled.
pub(crate) async fn serve(
    client: Client,
    machine: MachineName,
    log_dir: PathBuf,
    sets: MemberConfig,
    mut actions: Actions,
) {
    let mut polls = TaskSet::new();
    let mut handler = QueryHandler { agent: actions.agent().to_owned(), log_dir, sets, scanned: BTreeMap::new() };

    loop {
        let (query, from) = next(&client, &machine).await;

        // An action can take long, so its result is awaited in the background.
        if let AgentQueryKind::Act(request) = &query.about {
            while polls.try_join_next().is_some() {}
            let (client, id, result) = (client.clone(), query.id, actions.poll(request));
            polls.spawn(async move { client.send_query_result(&from, id, result.await).await });
            continue;
        }

        if let AgentQueryKind::Unit(_) | AgentQueryKind::UnitSetup { .. } = query.about {
            // A stuck systemd or file system must not delay the other queries.
            while polls.try_join_next().is_some() {}
            let client = client.clone();
            let result = spawn_blocking(move || inspect(&query.about));
            polls.spawn(async move {
                client.send_query_result(&from, query.id, result.await.unwrap_or(AgentQueryResult::NotHere)).await
            });
            continue;
        }

        // The other queries share the handler's scans, so they run one at a time.
        let task = spawn_blocking(move || {
            let query_result = handler.handle(query.about);
            (handler, query_result)
        });
        // The task fails only if it panics, which loses the handler's state.
        let Ok((returned, query_result)) = task.await else { return };
        handler = returned;

        // A node that did not receive the result repeats the query.
        if let Err(error) = client.send_query_result(&from, query.id, query_result).await {
            debug!(%error, "failed to send an agent query result");
            sleep(RETRY_AFTER).await;
        }
    }
}

/// Answers queries from this machine's log and config directories.
struct QueryHandler {
    /// The ID of this agent process.
    agent: String,
    log_dir: PathBuf,
    sets: MemberConfig,
    /// The latest scan of each set, kept because its chunks are requested next.
    scanned: BTreeMap<SetName, Scanned>,
}

impl QueryHandler {
    fn handle(&mut self, kind: AgentQueryKind) -> AgentQueryResult {
        match kind {
            _ if kind == AgentQueryKind::identify() => AgentQueryResult::Lines(vec![self.agent.clone()]),
            _ if kind == AgentQueryKind::level() => AgentQueryResult::Lines(vec![FEATURE_LEVEL.to_string()]),
            AgentQueryKind::Act(_) | AgentQueryKind::Unit(_) | AgentQueryKind::UnitSetup { .. } => {
                failed(Code::Internal, "this query is answered in the background".to_owned())
            }
            // A node of release 0.1.1 asks before a move, and refuses the move only for a line.
            AgentQueryKind::BusyMounts(_) => AgentQueryResult::Lines(Vec::new()),
            AgentQueryKind::Printed { server, lines } => logged(logs(&self.log_dir, &server, lines as usize)),
            AgentQueryKind::TimerLogs { timer, lines } => logged(timer_logs(&self.log_dir, &timer, lines as usize)),
            AgentQueryKind::Tree { set, ignore, only, xattrs } => self.tree(set, &ignore, only.as_deref(), xattrs),
            AgentQueryKind::Directory(set) => {
                let target = self.sets.dirs(&set).target;
                AgentQueryResult::Lines(vec![std::path::absolute(&target).unwrap_or(target).display().to_string()])
            }
            AgentQueryKind::PrivateMode(set) => {
                let mode = private_mode(&self.sets.dirs(&set).target);
                AgentQueryResult::Lines(mode.iter().map(|mode| format!("{mode:o}")).collect())
            }
            AgentQueryKind::Pieces { set, digests } => self.chunks(&set, &digests),
        }
    }

    fn tree(&mut self, set: SetName, ignore: &StoredIgnore, only: Option<&[String]>, xattrs: bool) -> AgentQueryResult {
        if let Some(marker) = self.sets.secrets_marker(&set) {
            let reason = "are decrypted and would be readable on every voter: publish them from a directory";
            let marker = marker.display();
            return failed(
                Code::Invalid,
                format!("the files of config/{set} {reason}, or remove {marker} on the machine if no secret is left"),
            );
        }

        let target = self.sets.dirs(&set).target;
        let (ignore, links) = ignore.read();
        let rules = ScanRules::new(xattrs, links);
        let scanned = Patterns::new(&ignore).and_then(|ignore| {
            rules.scan(&target, None, &|path| {
                !ignore.ignores(path) && only.is_none_or(|only| only.iter().any(|listed| listed == path))
            })
        });

        match scanned {
            Ok(scanned) => {
                let text = scanned.encoded_manifest().text().to_vec();
                self.scanned.insert(set, scanned);
                AgentQueryResult::Tree(text.into())
            }
            Err(error) if !target.exists() => {
                debug!(%set, %error, "the queried config set is not on this machine");
                AgentQueryResult::NotHere
            }
            Err(error) => failed(error.code(), error.to_string()),
        }
    }

    fn chunks(&self, set: &SetName, digests: &[Digest]) -> AgentQueryResult {
        let Some(scanned) = self.scanned.get(set) else { return AgentQueryResult::NotHere };
        let mut chunks: Vec<(Digest, SharedBytes)> = Vec::new();
        let mut bytes_left = FRAMES_BYTES_MAX;
        for digest in digests {
            let packed = scanned.read(*digest).and_then(|plain| frame::pack(&plain));
            let packed = match packed {
                Ok(packed) => packed,
                Err(error) => return failed(error.code(), error.to_string()),
            };
            if !chunks.is_empty() && packed.len() > bytes_left {
                break;
            }
            bytes_left = bytes_left.saturating_sub(packed.len());
            chunks.push((*digest, packed.into()));
        }
        AgentQueryResult::Pieces(chunks)
    }
}

fn failed(code: impl Into<String>, why: String) -> AgentQueryResult {
    AgentQueryResult::Failed { code: code.into(), why }
}

fn inspect(kind: &AgentQueryKind) -> AgentQueryResult {
    let (AgentQueryKind::Unit(unit) | AgentQueryKind::UnitSetup { unit, .. }) = kind else {
        return AgentQueryResult::NotHere;
    };
    if let Err(reason) = check_unit_name(unit) {
        return failed(Code::Invalid, reason);
    }

    if let AgentQueryKind::UnitSetup { mounts, .. } = kind {
        return inspect_setup(unit, mounts).map_or(AgentQueryResult::NotHere, |setup| AgentQueryResult::UnitSetup {
            timeouts_ms: setup.timeouts.map(|timeouts| (timeouts.start_ms, timeouts.stop_ms)),
            hazards: setup.hazards,
            warnings: setup.warnings,
        });
    }

    let status = inspect_unit(unit);
    AgentQueryResult::Unit {
        fault: status.fault,
        is_stray: status.is_stray,
        delegate: status.delegate.map(str::to_owned),
    }
}

fn logged(read: leaseward_machine::Result<Vec<String>>) -> AgentQueryResult {
    match read {
        Ok(lines) => AgentQueryResult::Lines(tail(lines, SERVER_LOG_BYTES_MAX)),
        Err(leaseward_machine::Error::NotHere { .. }) => AgentQueryResult::NotHere,
        Err(error) => failed(error.code(), error.to_string()),
    }
}

/// Returns the last lines that fit in `bytes_max` bytes. A single line that is too long loses its beginning.
fn tail(mut lines: Vec<String>, bytes_max: usize) -> Vec<String> {
    let mut bytes_left = bytes_max;
    let mut count = 0;
    for line in lines.iter().rev() {
        match bytes_left.checked_sub(line.len() + 1) {
            Some(rest) => (bytes_left, count) = (rest, count + 1),
            None => break,
        }
    }
    if count == 0
        && let Some(last) = lines.pop()
    {
        let from = (last.len().saturating_sub(bytes_max)..).find(|at| last.is_char_boundary(*at)).unwrap_or(last.len());
        return vec![last[from..].to_owned()];
    }
    lines.split_off(lines.len() - count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_tail_keeps_the_last_bytes() {
        let lines = || ["first", "second", "third"].map(str::to_owned).to_vec();
        assert_eq!(tail(lines(), 100), lines());
        assert_eq!(tail(lines(), 13), ["second", "third"]);
        assert_eq!(tail(lines(), 12), ["third"]);
        assert_eq!(tail(lines(), 3), ["ird"]);
        assert_eq!(tail(vec!["aéé".into()], 3), ["é"]);
        assert_eq!(tail(Vec::new(), 3), Vec::<String>::new());
    }
}
