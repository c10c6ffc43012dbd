//! The event history: the newest events, ordered by revision and then by their number within it.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::State;
use crate::event::{Event, RecordedEvent};
use crate::limits::EVENT_HISTORY_MAX;
use crate::queue::Queue;
use crate::record::stored::{Keys, Stored};
use crate::record::{Record, RecordKey};
use crate::state::capability::{Capability, Hooks};
use crate::token::Revision;

type Item = ((Revision, u32), Arc<RecordedEvent>);

#[derive(Debug, Clone, Default)]
pub(crate) struct Events {
    queue: Queue<Item>,
    /// The stored events, until all of them are loaded.
    loading: Vec<Item>,
}

impl Stored for Events {
    fn record(&self, key: &RecordKey) -> Option<Record> {
        let &RecordKey::Ledger(revision, part) = key else { return None };
        let (position, event) = self.queue.after(|(position, _)| *position < (revision, part)).next()?;
        (*position == (revision, part)).then(|| Record::Ledger(Arc::clone(event)))
    }

    fn keys<'a>(&'a self, kinds: &mut Vec<Keys<'a>>) {
        kinds.push(Box::new(self.queue.iter().map(|&((revision, part), _)| RecordKey::Ledger(revision, part))));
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
            loaded.into_iter().for_each(|item| state.events.queue.push_back(item));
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

        while queue.len() > EVENT_HISTORY_MAX
            && let Some(&((oldest, part), _)) = queue.front()
        {
            queue.pop_front();
            self.touched.queued.push(RecordKey::Ledger(oldest, part));
            self.compacted = self.compacted.max(oldest);
        }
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
