//! Applies one log entry: advances the clocks, deduplicates a retry, runs the command and records its events.

use std::sync::Arc;

use super::{Applied, State, replies};
use crate::apply::execute;
use crate::command::Entry;
use crate::record::{RecordKey, StoredReply};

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
        self.touched.objects.insert(RecordKey::Meta);
        self.replies.prune(self.elapsed, self.feature_level, &mut self.touched.queued);

        // A retry gets the original reply and revision, and changes nothing else.
        if let Some(key) = entry.request.key
            && let Some(stored) = self.answer(key)
        {
            return Applied { revision: stored.revision, reply: stored.reply.clone(), events: Vec::new() };
        }

        // The reply is stored by the same entry as the command's effects, so no snapshot has one without the other.
        let mut events = Vec::new();
        let reply = execute(self, entry, &mut events);
        if let Some(key) = entry.request.key {
            let until = replies::reply_expiry(self, entry.request.named, &reply);
            self.replies.insert(key, Arc::new(StoredReply { reply: reply.clone(), revision: self.revision, until }));
            self.touched.queued.push(RecordKey::Answer(key));
        }

        self.record_events(&events);
        Applied { revision: entry.revision, reply, events }
    }
}
