//! The Watch service. A watcher is a cursor into this node's history, so a slow client makes nothing queue up.
//!
//! Invariants:
//! - `created` comes first. Events follow in revision order, and a cursor moves only past whole revisions.
//! - A cursor moves only once its events have memory, so a wait loses none.
//! - Progress is reported only up to a revision whose events were all sent, because clients resume after it.

use std::collections::BTreeMap;

use leaseward_state::kv::{KeyEvent, KeyRange, KvError, KvStore};
use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::body::Outbox;
use crate::call::{Call, Draft};
use crate::convert::{event, event_bytes, key_range};
use crate::hub::{Marks, Subscriber};
use crate::inbox::Inbox;
use crate::limits::{BATCH_BYTES, BATCH_TIME_MAX, FRAGMENT_BYTES, PROGRESS_INTERVAL, WATCHER_BYTES};
use crate::messages::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::share::Share;
use crate::status::{Result, Status};

/// The ID in a response that concerns no single watcher.
const NO_WATCHER: i64 = -1;

/// The memory of a response without events.
const RESPONSE_BYTES: usize = 128;

struct Watcher {
    range: KeyRange,
    start: i64,
    /// The store's revision when the watcher was created.
    created: i64,
    prev_kv: bool,
    puts: bool,
    deletes: bool,
    fragments: bool,
    reports_progress: bool,
    _share: Share,
}

/// What one pass over the history found.
#[derive(Default)]
struct Batch {
    responses: Vec<(WatchResponse, Vec<KeyEvent>)>,
    bytes: usize,
    cursors: Vec<(i64, Cursor)>,
}

enum Cursor {
    At(i64),
    CaughtUp,
    Compacted,
}

struct Stream<'a> {
    call: &'a Call,
    outbox: Outbox,
    subscriber: Subscriber<'a>,
    watchers: BTreeMap<i64, Watcher>,
    /// The next revision of each watcher that may have events. The others have had all up to `revision`.
    behind: Marks,
    revision: i64,
    /// The watcher with which the next batch starts, so that a busy one starves no other.
    next_watcher: i64,
    next_id: i64,
    /// The progress requests that wait for all watchers to catch up.
    progress_requests: usize,
}

/// Serves a stream. It continues after the client has closed its side.
pub(crate) async fn serve(call: &Call, mut inbox: Inbox, outbox: Outbox) -> Result<()> {
    let subscriber = call.node.hub.subscribe();
    let watchers = BTreeMap::new();
    let behind = Marks::new();
    let mut stream = Stream {
        call,
        outbox,
        subscriber,
        watchers,
        behind,
        revision: 0,
        next_watcher: 0,
        next_id: 0,
        progress_requests: 0,
    };
    let mut conditions = call.node.conditions.subscribe();
    let mut is_open = true;
    let mut progress = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
    progress.set_missed_tick_behavior(MissedTickBehavior::Delay);

    while is_open || !stream.watchers.is_empty() {
        let (mut request, mut is_progress_due) = (None, false);
        tokio::select! {
            biased;
            _ = progress.tick() => is_progress_due = true,
            received = inbox.next::<WatchRequest>(), if is_open => {
                request = received?;
                is_open = request.is_some();
            }
            () = stream.subscriber.marked(), if stream.behind.is_empty() => {}
            () = async {}, if !stream.behind.is_empty() => {}
            _ = conditions.changed() => {}
        }

        stream.deliver().await?;
        if let Some(request) = request {
            stream.handle(request).await?;
        }
        stream.report_progress(is_progress_due).await?;

        if stream.behind.is_empty() {
            tokio::task::consume_budget().await;
        } else {
            // A stream that is behind is always ready, so it must let other tasks run.
            yield_now().await;
        }
    }
    Ok(())
}

impl Stream<'_> {
    fn response(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse { header: self.call.node.header(revision), watch_id, ..Default::default() }
    }

    async fn send(&self, response: WatchResponse) -> Result<()> {
        self.outbox.send(self.call.reply(response).await?).await;
        Ok(())
    }

    async fn handle(&mut self, request: WatchRequest) -> Result<()> {
        if let Some(request) = request.create_request {
            let response = self.create(request).unwrap_or_else(|cancel_reason| WatchResponse {
                canceled: true,
                cancel_reason,
                ..self.response(NO_WATCHER, self.revision)
            });
            self.send(WatchResponse { created: true, ..response }).await?;
        } else if let Some(request) = request.cancel_request {
            if self.remove(request.watch_id) {
                self.send(WatchResponse { canceled: true, ..self.response(request.watch_id, self.revision) }).await?;
            }
        } else if request.progress_request.is_some() {
            // A client that resumed on a lagging node must not be sent back to events that it already has.
            if self.watchers.values().any(|watcher| watcher.start > self.revision + 1) {
                self.call.node.catch_up().await?;
                self.deliver().await?;
            }
            self.progress_requests += 1;
        }
        Ok(())
    }

    /// Returns the first response, or why the watcher is refused.
    fn create(&mut self, request: WatchCreateRequest) -> std::result::Result<WatchResponse, String> {
        let (node, key) = (&self.call.node, if request.key.is_empty() { vec![0] } else { request.key });
        let range = key_range(key, request.range_end);
        self.call
            .caller
            .check(node, &node.state(), |access| access.may_read(&range))
            .map_err(|it| it.cancel_reason())?;

        if !matches!(&range.end[..], [] | [0]) && range.end[..] <= range.key[..] {
            return Err("mvcc: watcher range is empty".into());
        }
        if request.start_revision < 0 {
            return Err(Status::from(KvError::Compacted(0)).message.into_owned());
        }
        let mut id = request.watch_id;
        if id != 0 && self.watchers.contains_key(&id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".into());
        }

        let amount = 1 + (range.key.len() + range.end.len()) / WATCHER_BYTES;
        let share = node.shares.watchers.take(self.call.caller.holder(node), amount).map_err(|busy| busy.message)?;
        // An ID of 0 leaves the choice to the server.
        if id == 0 {
            id = self.next_id;
            while self.watchers.contains_key(&id) {
                id += 1;
            }
            self.next_id = id + 1;
        }

        let revision = self.subscriber.add(id, &range);
        let start = if request.start_revision == 0 { revision + 1 } else { request.start_revision };
        // Progress also waits for a new watcher, which may start after `self.revision`.
        if start <= revision || revision > self.revision {
            self.behind.insert(id, start);
        }

        let watcher = Watcher {
            range,
            start,
            created: revision,
            prev_kv: request.prev_kv,
            puts: !request.filters.contains(&WatchCreateRequest::NOPUT),
            deletes: !request.filters.contains(&WatchCreateRequest::NODELETE),
            fragments: request.fragment,
            reports_progress: request.progress_notify,
            _share: share,
        };
        self.watchers.insert(id, watcher);
        Ok(self.response(id, revision))
    }

    fn remove(&mut self, id: i64) -> bool {
        self.subscriber.remove(id);
        self.behind.remove(&id);
        self.watchers.remove(&id).is_some()
    }

    async fn report_progress(&mut self, is_due: bool) -> Result<()> {
        while self.progress_requests > 0 && self.behind.is_empty() {
            self.progress_requests -= 1;
            // The report counts for every watcher, and one that starts later would resume too early.
            if self.watchers.values().all(|watcher| watcher.start <= self.revision + 1) {
                self.send(self.response(NO_WATCHER, self.revision)).await?;
            }
        }
        if is_due {
            for (id, watcher) in &self.watchers {
                if watcher.reports_progress && watcher.start <= self.revision + 1 && !self.behind.contains_key(id) {
                    self.send(self.response(*id, self.revision)).await?;
                }
            }
        }
        Ok(())
    }

    /// Sends one batch of events, if there are any.
    async fn deliver(&mut self) -> Result<()> {
        let (call, mut reserved) = (self.call, None);
        let cursors = loop {
            let Batch { responses, bytes, cursors } = self.collect()?;
            if responses.is_empty() {
                break cursors;
            }
            let draft = draft(call, responses, bytes);
            let bytes = draft.bytes;
            if let Some(charge) = call.node.pools.responses.claim(reserved, bytes) {
                self.outbox.send(call.encode(draft, charge).await?).await;
                break cursors;
            }
            // Free the batch while waiting for memory. The next pass collects it again.
            drop(draft);
            reserved = Some(call.node.pools.responses.reserve(bytes).await);
        };

        for (id, cursor) in cursors {
            self.next_watcher = id.wrapping_add(1);
            match cursor {
                Cursor::At(next) => _ = self.behind.insert(id, next),
                Cursor::CaughtUp => _ = self.behind.remove(&id),
                Cursor::Compacted => _ = self.remove(id),
            }
        }
        Ok(())
    }

    /// Reads the next events from the newest state, without moving a cursor.
    fn collect(&mut self) -> Result<Batch> {
        let ((state, marks), mut batch) = (self.subscriber.poll(), Batch::default());
        self.revision = state.kv().revision();
        if self.watchers.is_empty() {
            return Ok(batch);
        }

        let access = self.call.caller.access(&self.call.node, &state)?;
        let began = Instant::now();
        for (id, revision) in marks {
            self.behind.entry(id).or_insert(revision.max(self.watchers[&id].start));
        }

        // Resume after the watcher that was served last, so that a busy watcher cannot starve the others.
        for (id, from) in self.behind.range(self.next_watcher..).chain(self.behind.range(..self.next_watcher)) {
            if access.as_ref().is_some_and(|access| !access.may_read(&self.watchers[id].range)) {
                return Err(Status::DENIED);
            }
            let cursor = self.read(state.kv(), *id, *from, &mut batch)?;
            batch.cursors.push((*id, cursor));
            if batch.bytes >= BATCH_BYTES || began.elapsed() >= BATCH_TIME_MAX {
                break;
            }
        }
        Ok(batch)
    }

    fn read(&self, store: &KvStore, id: i64, from: i64, batch: &mut Batch) -> Result<Cursor> {
        let watcher = &self.watchers[&id];
        let read = if from > watcher.created { KvStore::live_changes } else { KvStore::changes };
        let changes = match read(store, &watcher.range, from, watcher.prev_kv, BATCH_BYTES) {
            Err(KvError::Compacted(compact_revision)) => {
                let response = WatchResponse { canceled: true, compact_revision, ..self.response(id, self.revision) };
                batch.push(response, Vec::new(), 0);
                return Ok(Cursor::Compacted);
            }
            changes => changes?,
        };

        // Some clients resume after the header's revision, so it does not run ahead of the events.
        let response = self.response(id, self.revision.min(changes.next - 1));
        let (mut events, mut bytes) = (Vec::new(), 0);
        let is_wanted = |event: &KeyEvent| if event.kv.is_deleted() { watcher.deletes } else { watcher.puts };
        for event in changes.events.into_iter().filter(is_wanted) {
            if watcher.fragments && bytes > 0 && bytes + event_bytes(&event) > FRAGMENT_BYTES {
                let fragment = WatchResponse { fragment: true, ..response.clone() };
                batch.push(fragment, std::mem::take(&mut events), std::mem::take(&mut bytes));
            }
            bytes += event_bytes(&event);
            events.push(event);
        }
        if !events.is_empty() {
            batch.push(response, events, bytes);
        }
        Ok(if changes.next > self.revision { Cursor::CaughtUp } else { Cursor::At(changes.next) })
    }
}

impl Batch {
    fn push(&mut self, response: WatchResponse, events: Vec<KeyEvent>, bytes: usize) {
        self.bytes += RESPONSE_BYTES + bytes;
        self.responses.push((response, events));
    }
}

fn draft(call: &Call, responses: Vec<(WatchResponse, Vec<KeyEvent>)>, bytes: usize) -> Draft {
    call.draft(bytes, || {
        responses
            .into_iter()
            .map(|(it, events)| WatchResponse { events: events.into_iter().map(event).collect(), ..it })
    })
}
