//! Applies one log entry: advances the clocks, deduplicates a retry, runs the command and records its events.

use std::sync::Arc;

use super::{Applied, State, replies};
use crate::apply::execute;
use crate::command::Entry;
use crate::event::{Event, RecordedEvent};
use crate::limits::LEDGER_MAX;
use crate::record::{RecordKey, StoredReply};
use crate::token::Revision;

impl State {
    /// Applies one entry. A refusal is a reply; there is no failure.
    ///
    /// # Panics
    /// If the entry is not the next one. This node's history then has a gap, and continuing would make it diverge.
    pub fn apply(&mut self, entry: &Entry) -> Applied {
        assert_eq!(entry.revision, self.revision.next(), "entries are applied in order, each once");

        // A retry and a refused command also take a revision and advance the clocks. Replies expire by the entry's
        // time, so every node agrees on which requests count as retries.
        self.revision = entry.revision;
        self.advance_clocks(entry.at, entry.elapsed);
        self.touched.insert(RecordKey::Meta);
        self.replies.prune(self.elapsed, self.feature_level);

        // A retry gets the original reply and revision, and changes nothing else.
        if let Some(key) = entry.request.key
            && let Some(answer) = self.answer(key)
        {
            return Applied { revision: answer.revision, reply: answer.reply.clone(), events: Vec::new() };
        }

        // The reply is stored by the same entry as the command's effects, so no snapshot has one without the other.
        let mut events = Vec::new();
        let reply = execute(self, entry, &mut events);
        if let Some(key) = entry.request.key {
            let until = replies::kept_until(self, entry.request.named, &reply);
            self.replies.insert(key, StoredReply { reply: reply.clone(), revision: self.revision, until });
        }

        self.record_events(&events);
        self.touched = self.take_touched();
        Applied { revision: entry.revision, reply, events }
    }

    pub(super) fn record_events(&mut self, events: &[Event]) {
        for (part, event) in (0..).zip(events) {
            let key = (self.revision, part);
            let recorded = RecordedEvent { revision: self.revision, part, at: self.now, event: event.clone() };
            self.events.insert(key, Arc::new(recorded));
        }
        while self.events.len() > LEDGER_MAX {
            let Some((revision, part)) = self.events.get_min().map(|(place, _)| *place) else { break };
            self.events.remove(&(revision, part));
            self.compacted = self.compacted.max(revision);
        }
    }

    /// Returns the number of entries in the event history.
    #[must_use]
    pub fn events_kept(&self) -> usize {
        self.events.len()
    }

    /// Returns the kept events after `revision`, oldest first, or `None` if some of them are no longer kept.
    #[must_use]
    pub fn events_after(&self, revision: Revision) -> Option<impl Iterator<Item = &RecordedEvent>> {
        if revision < self.compacted {
            return None;
        }
        Some(self.events.range((revision.next(), 0)..).map(|(_, recorded)| &**recorded))
    }

    /// Returns all kept events, oldest first.
    pub fn ledger(&self) -> impl DoubleEndedIterator<Item = &RecordedEvent> {
        self.events.iter().map(|(_, recorded)| &**recorded)
    }
}
