//! The event history: the newest events, ordered by revision and then by their number within it.
//!
//! A server in a crash loop fills the history within hours. So the events of a failover, from the expiry until the
//! next instance runs, move to a second queue when they leave it. Only incidents are derived from that queue.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::State;
use crate::event::{Event, RecordedEvent};
use crate::feature::CRASH_LOOPS;
use crate::limits::{EVENT_HISTORY_MAX, FAILOVER_EVENTS_MAX};
use crate::queue::Queue;
use crate::record::stored::{Keys, Stored};
use crate::record::{Record, RecordKey};
use crate::state::capability::{Capability, Hooks};
use crate::token::Revision;

type Item = ((Revision, u32), Arc<RecordedEvent>);

#[derive(Debug, Clone, Default)]
pub(crate) struct Events {
    queue: Queue<Item>,
    /// Older than all of `queue`, which is full if there are any.
    failovers: Queue<Item>,
    /// The stored events, until all of them are loaded.
    loading: Vec<Item>,
}

impl Events {
    /// Returns whether an event that leaves the history begins or continues a failover.
    fn is_of_failover(&self, event: &Event) -> bool {
        let Some(server) = event.server() else { return false };
        let mut kept = self.failovers.iter().rev().map(|(_, recorded)| &recorded.event);
        matches!(event, Event::ServerExpired { .. })
            || kept.find(|kept| kept.server() == Some(server)).is_some_and(|last| !last.ends_failover())
    }
}

impl Stored for Events {
    fn record(&self, key: &RecordKey) -> Option<Record> {
        let &RecordKey::Ledger(revision, part) = key else { return None };
        let is_before = |(position, _): &Item| *position < (revision, part);
        let (position, event) =
            self.failovers.after(is_before).next().or_else(|| self.queue.after(is_before).next())?;
        (*position == (revision, part)).then(|| Record::Ledger(Arc::clone(event)))
    }

    fn keys<'a>(&'a self, kinds: &mut Vec<Keys<'a>>) {
        let all = self.failovers.iter().chain(self.queue.iter());
        kinds.push(Box::new(all.map(|&((revision, part), _)| RecordKey::Ledger(revision, part))));
    }

    fn load(&mut self, key: &RecordKey, record: &Record) -> Option<()> {
        let (&RecordKey::Ledger(revision, part), Record::Ledger(event)) = (key, record) else { return None };
        self.loading.push(((revision, part), Arc::clone(event)));
        Some(())
    }

    /// [`State::record_events`] records the changes itself.
    fn flush(&mut self, _: &mut BTreeSet<RecordKey>) {}
}

impl Capability for Events {
    const HOOKS: Hooks = Hooks {
        loaded: |state| {
            let mut loaded = std::mem::take(&mut state.events.loading);
            loaded.sort_unstable_by_key(|(at, _)| *at);
            let newest = loaded.split_off(loaded.len().saturating_sub(EVENT_HISTORY_MAX));
            loaded.into_iter().for_each(|item| state.events.failovers.push_back(item));
            newest.into_iter().for_each(|item| state.events.queue.push_back(item));
        },
        ..Hooks::NONE
    };
}

impl State {
    pub(super) fn record_events(&mut self, events: &[Event]) {
        let (queue, revision) = (&mut self.events.queue, self.revision);
        for (part, event) in (0..).zip(events) {
            let recorded = RecordedEvent { revision, part, at: self.now, event: event.clone() };
            queue.push_back(((revision, part), Arc::new(recorded)));
            self.touched.queued.push(RecordKey::Ledger(revision, part));
        }

        while self.events.queue.len() > EVENT_HISTORY_MAX
            && let Some((position, oldest)) = self.events.queue.front().cloned()
        {
            self.events.queue.pop_front();
            self.compacted = self.compacted.max(position.0);
            if self.feature_level() >= CRASH_LOOPS && self.events.is_of_failover(&oldest.event) {
                self.events.failovers.push_back((position, oldest));
            } else {
                self.touched.queued.push(RecordKey::Ledger(position.0, position.1));
            }
        }

        while self.events.failovers.len() > FAILOVER_EVENTS_MAX
            && let Some(&((oldest, part), _)) = self.events.failovers.front()
        {
            self.events.failovers.pop_front();
            self.touched.queued.push(RecordKey::Ledger(oldest, part));
        }
    }

    /// Returns the events of the failovers that have left the event history, oldest first. Other events lay between
    /// them.
    pub fn earlier_failovers(&self) -> impl Iterator<Item = &RecordedEvent> {
        self.events.failovers.iter().map(|(_, recorded)| &**recorded)
    }

    /// Returns the number of entries in the event history.
    #[must_use]
    pub fn events_kept(&self) -> usize {
        self.events.queue.len()
    }

    /// Returns the kept events after `revision`, oldest first, or `None` if some of them are no longer kept.
    #[must_use]
    pub fn events_after(&self, revision: Revision) -> Option<impl Iterator<Item = &RecordedEvent>> {
        if revision < self.compacted {
            return None;
        }
        Some(self.events.queue.after(move |((at, _), _)| *at <= revision).map(|(_, recorded)| &**recorded))
    }

    /// Returns all kept events, oldest first.
    pub fn event_history(&self) -> impl DoubleEndedIterator<Item = &RecordedEvent> {
        self.events.queue.iter().map(|(_, recorded)| &**recorded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::feature::FEATURE_LEVEL;
    use crate::server::ServerStatus;
    use crate::{ClusterMillis, Command, Entry, FencingToken, MachineName, ServerName, Term, UnixMillis};

    fn record(state: &mut State, event: &Event) {
        state.revision = state.revision.next();
        state.record_events(std::slice::from_ref(event));
    }

    #[test]
    fn crash_loop_does_not_evict_a_failover_of_the_same_server() {
        let (server, machine) = (ServerName::new("pay").unwrap(), MachineName::new("m1").unwrap());
        let token = FencingToken(1);
        let report = |status| Event::ServerReported { server: server.clone(), machine: machine.clone(), token, status };
        let failover = [
            Event::ServerExpired { server: server.clone(), machine: machine.clone(), token, silent_ms: 3_000 },
            report(ServerStatus::Starting { pid: 1 }),
            report(ServerStatus::Running { pid: 1 }),
        ];
        let crash = report(ServerStatus::Restarting { why: "exit 7".into() });
        let (mut state, term) = (State::default(), Term(1));
        let request = Command::RaiseFeatureLevel { to: FEATURE_LEVEL, term }.into();
        state.apply(&Entry { revision: Revision(1), term, at: UnixMillis(1), elapsed: ClusterMillis(0), request });
        failover.iter().for_each(|event| record(&mut state, event));
        (0..EVENT_HISTORY_MAX + 9).for_each(|_| record(&mut state, &crash));
        assert!(state.earlier_failovers().map(|kept| &kept.event).eq(&failover));
        assert!(state.event_history().all(|kept| kept.event == crash));

        // A node that loads its state must divide the events alike, or it would later keep other ones.
        let (mut loaded, mut kinds) = (State::default(), Vec::new());
        state.events.keys(&mut kinds);
        for key in kinds.into_iter().flatten() {
            loaded.events.load(&key, &state.events.record(&key).unwrap()).unwrap();
        }
        (Events::HOOKS.loaded)(&mut loaded);
        assert!(loaded.earlier_failovers().eq(state.earlier_failovers()));
        assert!(loaded.event_history().eq(state.event_history()));

        failover.iter().cycle().take(2 * EVENT_HISTORY_MAX).for_each(|event| record(&mut state, event));
        assert_eq!(state.earlier_failovers().count(), FAILOVER_EVENTS_MAX);
    }
}
