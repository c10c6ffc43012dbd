//! Answers agent queries for this machine's server logs, config files and units, and passes on actions.
//!
//! Invariants:
//! - Large results have their own connection, and never delay renewals, orders or content.
//! - Results are bounded in size.
//! - A node that does not support queries costs only a retry.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_node::internal::{inspect_setup, inspect_unit};
use leaseward_os::internal::{TaskSet, spawn_blocking};
use leaseward_raft::limits::{ASKED_ABOUT_WITHIN, PRINTED_BYTES_MAX};
use leaseward_raft::net::connection::Connection;
use leaseward_raft::net::wire::{AgentQuery, AgentQueryKind, AgentQueryResult};
use leaseward_raft::runtime::random;
use leaseward_state::config::Digest;
use leaseward_state::config::delta::SharedBytes;
use leaseward_state::feature::FEATURE_LEVEL;
use leaseward_state::internal::check_unit_name;
use leaseward_state::{Code, MachineName, ServerName, SetName};
use leaseward_sync::format::frame;
use leaseward_sync::limits::FRAMES_BYTES_MAX;
use leaseward_sync::member::MemberConfig;
use leaseward_sync::patterns::Patterns;
use leaseward_sync::{ScanRules, Scanned};
use tokio::time::sleep;
use tracing::debug;

use crate::client::Client;
use crate::server::agent::actions::Actions;

/// A node counts as unreachable once its response is this much overdue.
const LATE: Duration = Duration::from_millis(500);

/// The base delay before the next node is tried. Queries are not urgent, because no lease depends on them.
const AGAIN: Duration = Duration::from_millis(250);

/// Polls until there is a query. Returns it with the connection that delivered it.
pub(super) async fn next(client: &Client, machine: &MachineName) -> (AgentQuery, Connection) {
    loop {
        // On the shared connection renewals detect a lost node, and a busy one must not get more connections.
        let late = if client.owner().is_some() { ASKED_ABOUT_WITHIN } else { LATE };
        match client.question(machine, ASKED_ABOUT_WITHIN + late).await {
            Ok(Some(query)) => return query,
            Ok(None) => {}
            Err(error) => {
                debug!(%error, "failed to poll for agent queries");
                // The members of a lost voter must not all reconnect at once.
                sleep(random::between(AGAIN, AGAIN * 4)).await;
            }
        }
    }
}

/// Answers a machine's agent queries one at a time, until it is cancelled.
pub(crate) async fn answer(
    client: Client,
    machine: MachineName,
    (log_dir, run_dir): (PathBuf, PathBuf),
    sets: MemberConfig,
    mut actions: Actions,
) {
    let mut polls = TaskSet::new();
    let mut here = QueryHandler { agent: actions.agent().to_owned(), log_dir, sets, scanned: BTreeMap::new() };
    loop {
        let (question, from) = next(&client, &machine).await;
        if let AgentQueryKind::Act(request) = &question.about {
            while polls.try_join_next().is_some() {}
            let (client, id, result) = (client.clone(), question.id, actions.poll(request));
            polls.spawn(async move { client.answered(&from, id, result.await).await });
            continue;
        }
        if let AgentQueryKind::Unit(_) | AgentQueryKind::UnitSetup { .. } | AgentQueryKind::BusyMounts(_) =
            question.about
        {
            // A stuck systemd or file system must not delay the other queries.
            while polls.try_join_next().is_some() {}
            let (client, run_dir) = (client.clone(), run_dir.clone());
            let result = spawn_blocking(move || inspected(&question.about, &run_dir));
            polls.spawn(async move {
                client.answered(&from, question.id, result.await.unwrap_or(AgentQueryResult::NotHere)).await
            });
            continue;
        }
        let look = spawn_blocking(move || {
            let told = here.look(question.about);
            (here, told)
        });
        // The task fails only if it panics, which loses the handler's state.
        let Ok((back, told)) = look.await else { return };
        here = back;
        // A node that did not receive the result repeats the query.
        if let Err(error) = client.answered(&from, question.id, told).await {
            debug!(%error, "failed to send an agent query result");
            sleep(AGAIN).await;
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
    fn look(&mut self, about: AgentQueryKind) -> AgentQueryResult {
        match about {
            _ if about == AgentQueryKind::identify() => AgentQueryResult::Lines(vec![self.agent.clone()]),
            _ if about == AgentQueryKind::level() => AgentQueryResult::Lines(vec![FEATURE_LEVEL.to_string()]),
            AgentQueryKind::Act(_)
            | AgentQueryKind::Unit(_)
            | AgentQueryKind::UnitSetup { .. }
            | AgentQueryKind::BusyMounts(_) => {
                failed(Code::Internal, "this query is answered in the background".to_owned())
            }
            AgentQueryKind::Printed { server, lines } => printed(&self.log_dir, &server, lines),
            AgentQueryKind::Tree { set, ignore, only, xattrs } => self.tree(set, &ignore, only.as_deref(), xattrs),
            AgentQueryKind::Directory(set) => {
                let target = self.sets.dirs(&set).target;
                AgentQueryResult::Lines(vec![std::path::absolute(&target).unwrap_or(target).display().to_string()])
            }
            AgentQueryKind::Pieces { set, digests } => self.pieces(&set, &digests),
        }
    }

    fn tree(&mut self, set: SetName, ignore: &[String], only: Option<&[String]>, xattrs: bool) -> AgentQueryResult {
        if let Some(note) = self.sets.note_of_secrets(&set) {
            let why = "are decrypted and would be readable on every voter: publish them from a directory";
            let note = note.display();
            return failed(
                Code::Invalid,
                format!("the files of config/{set} {why}, or remove {note} on the machine if no secret is left"),
            );
        }
        let target = self.sets.dirs(&set).target;
        let rules = ScanRules::new(xattrs, ignore);
        let scanned = Patterns::new(ignore).and_then(|ignore| {
            rules.scan(&target, None, &|path| {
                !ignore.ignores(path) && only.is_none_or(|only| only.iter().any(|known| known == path))
            })
        });
        match scanned {
            Ok(scanned) => {
                let text = scanned.spelled().text().to_vec();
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

    fn pieces(&self, set: &SetName, digests: &[Digest]) -> AgentQueryResult {
        let Some(scanned) = self.scanned.get(set) else { return AgentQueryResult::NotHere };
        let mut pieces: Vec<(Digest, SharedBytes)> = Vec::new();
        let mut room = FRAMES_BYTES_MAX;
        for digest in digests {
            let packed = scanned.read(*digest).and_then(|plain| frame::pack(&plain));
            let packed = match packed {
                Ok(packed) => packed,
                Err(error) => return failed(error.code(), error.to_string()),
            };
            if !pieces.is_empty() && packed.len() > room {
                break;
            }
            room = room.saturating_sub(packed.len());
            pieces.push((*digest, packed.into()));
        }
        AgentQueryResult::Pieces(pieces)
    }
}

fn failed(code: impl Into<String>, why: String) -> AgentQueryResult {
    AgentQueryResult::Failed { code: code.into(), why }
}

fn inspected(about: &AgentQueryKind, run_dir: &Path) -> AgentQueryResult {
    if let AgentQueryKind::BusyMounts(points) = about {
        return AgentQueryResult::Lines(leaseward_node::internal::busy_mounts(run_dir, points));
    }
    let (AgentQueryKind::Unit(unit) | AgentQueryKind::UnitSetup { unit, .. }) = about else {
        return AgentQueryResult::NotHere;
    };
    if let Err(why) = check_unit_name(unit) {
        return failed(Code::Invalid, why);
    }
    if let AgentQueryKind::UnitSetup { mounts, .. } = about {
        return inspect_setup(unit, mounts).map_or(AgentQueryResult::NotHere, |setup| AgentQueryResult::UnitSetup {
            timeouts_ms: setup.timeouts.map(|own| (own.start_ms, own.stop_ms)),
            hazards: setup.hazards,
            warnings: setup.warnings,
        });
    }
    let found = inspect_unit(unit);
    AgentQueryResult::Unit { fault: found.fault, is_stray: found.is_stray, delegate: found.delegate.map(str::to_owned) }
}

fn printed(log_dir: &Path, server: &ServerName, lines: u32) -> AgentQueryResult {
    let lines = usize::try_from(lines).unwrap_or(usize::MAX);
    match leaseward_node::logs(log_dir, server, lines) {
        Ok(lines) => AgentQueryResult::Lines(tail(lines, PRINTED_BYTES_MAX)),
        Err(leaseward_node::Error::NotHere { .. }) => AgentQueryResult::NotHere,
        Err(error) => failed(error.code(), error.to_string()),
    }
}

/// Returns the last lines that fit in `most` bytes. A single line that is too long loses its beginning.
fn tail(mut lines: Vec<String>, most: usize) -> Vec<String> {
    let mut room = most;
    let mut kept = 0;
    for line in lines.iter().rev() {
        match room.checked_sub(line.len() + 1) {
            Some(rest) => (room, kept) = (rest, kept + 1),
            None => break,
        }
    }
    if kept == 0
        && let Some(last) = lines.pop()
    {
        let from = (last.len().saturating_sub(most)..).find(|at| last.is_char_boundary(*at)).unwrap_or(last.len());
        return vec![last[from..].to_owned()];
    }
    lines.split_off(lines.len() - kept)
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
