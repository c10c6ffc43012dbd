//! Serves events as a stream or by long poll.
//!
//! Invariants:
//! - A stream resumed at its last ID misses nothing. It may repeat part of one entry, because only an entry's last
//!   event carries the ID.
//! - A client that has fallen behind compaction is notified.
//! - A slow client uses no extra memory: events are read from the state only when they can be sent.
//! - A revision stream covers every entry, with or without events. It needs no resuming: a client that reads the state
//!   again after each message misses nothing.
//! - Silence means that nothing happened. A node that cannot be sure of that ends its streams, and fails long polls
//!   instead of returning an empty list.

use std::collections::VecDeque;
use std::convert::Infallible;

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::sse::{Event as Line, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures_util::{Stream, StreamExt as _, stream};
use leaseward_raft::Published;
use leaseward_state::event::RecordedEvent;
use leaseward_state::text::escape_json;
use leaseward_state::{Code, Revision, State as ClusterState, UnixMillis};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Consistency, Freshness, Params, wait};
use crate::limits::{
    PAGE_DEFAULT, PAGE_MAX, REVISION_INTERVAL_MIN, STREAM_BEHIND_MAX, STREAM_CHECK_INTERVAL, STREAM_COMMENT,
    STREAM_EVENTS_AT_ONCE,
};
use crate::model::{Compacted, Duration, EventList, Snapshot, StringU64, Time};
use crate::response::{AtRevision, Fault};
use crate::view::describe::describe_without_output;
use crate::{problem, suggest};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(events))
}

/// A buffering proxy would hold back every event.
const UNBUFFERED: [(&str, &str); 1] = [("x-accel-buffering", "no")];

const KINDS: [&str; 9] = ["session", "lease", "machine", "server", "service", "timer", "config", "token", "cluster"];

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct EventParams {
    /// Comma-separated: `session`, `lease`, `machine`, `server`, `service`, `timer`, `config`, `token`, `cluster`.
    #[serde(default)]
    kinds: Option<String>,
    /// Return only events of objects whose name has this prefix.
    #[serde(default)]
    prefix: String,
    /// Return only events after this revision. By default a stream starts at the current revision, and a list has the
    /// newest events.
    #[serde(default)]
    after: Option<StringU64>,
    /// Return the newest events before this revision, to page backwards. Lists only.
    #[serde(default)]
    before: Option<StringU64>,
    /// Return only events at or after this time, by the proposer's clock: RFC 3339, a date with an optional time in UTC,
    /// or an age such as `10m`. Lists only.
    #[serde(default)]
    since: Option<String>,
    /// Return only events before this time, in the forms of `since`. Lists only.
    #[serde(default)]
    until: Option<String>,
    /// How long to wait if no event matches yet. Lists only.
    #[serde(default)]
    wait: Option<Duration>,
    /// Events per response, exceeded only to complete the last log entry. Default: 200. Maximum: 1000. Lists only.
    #[serde(default)]
    limit: Option<u32>,
    /// Send the current revision instead of events: immediately, then on each change, at most once per this interval.
    /// Member reports can advance the revision without an event. Streams only.
    #[serde(default)]
    revisions: Option<Duration>,
}

/// Selects events.
#[derive(Debug, Clone, Default)]
pub(crate) struct Filter {
    kinds: Vec<String>,
    prefix: String,
    since: Option<UnixMillis>,
    until: Option<UnixMillis>,
}

impl Filter {
    pub(crate) fn from_params(params: &EventParams) -> Result<Self, Fault> {
        let kinds =
            params.kinds.as_deref().unwrap_or_default().split(',').map(str::trim).filter(|kind| !kind.is_empty());
        let kinds: Vec<String> = kinds.map(ToOwned::to_owned).collect();
        if let Some(unknown) = kinds.iter().find(|kind| !KINDS.contains(&kind.as_str())) {
            return Err(suggest::unknown_word("event kind", unknown, &KINDS).into());
        }
        let time = |name: &str, text: Option<&str>| {
            let parsed = text.map(Time::parse_input).transpose();
            parsed
                .map(|time| time.map(UnixMillis::from))
                .map_err(|why| Fault::from(problem::invalid(format!("{name}: {why}"))))
        };
        let (since, until) = (time("since", params.since.as_deref())?, time("until", params.until.as_deref())?);
        Ok(Self { kinds, prefix: params.prefix.clone(), since, until })
    }

    fn matches_all(&self) -> bool {
        self.kinds.is_empty() && self.prefix.is_empty()
    }

    fn matches(&self, recorded: &RecordedEvent) -> bool {
        let kind = recorded.event.kind();
        (self.kinds.is_empty() || self.kinds.iter().any(|selected| selected == kind))
            && self.since.is_none_or(|since| recorded.at >= since)
            && self.until.is_none_or(|until| recorded.at < until)
            && (self.prefix.is_empty() || recorded.event.subject().starts_with(&self.prefix))
    }
}

/// Lists or streams events.
///
/// By default the response is a list, and `wait` makes the request a long poll. With `Accept: text/event-stream` the
/// response is a stream of these messages:
///
/// - `event: snapshot` gives the revision after which changes follow.
/// - `event: change` is one event. Its `id` is the revision to resume at.
/// - `event: compacted` means that events were discarded, or that the revision to resume at predates a restore.
/// - `event: revision` is the only message when `revisions` is set.
///
/// The stream ends when this node is partitioned or its state is older than `max_staleness`, unless the request allows
/// unbounded `stale` reads. Resume at another node.
#[utoipa::path(
    get, path = "/v1/events",
    params(EventParams, ("Last-Event-ID" = Option<String>, Header, description = "Resumes a stream")),
    responses((status = 200, content((EventList = "application/json"), (String = "text/event-stream"))))
)]
async fn events(
    State(api): State<Api>,
    fresh: Freshness,
    headers: HeaderMap,
    Params(params): Params<EventParams>,
) -> Result<Response, Fault> {
    let filter = Filter::from_params(&params)?;
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let state = api.read(&fresh).await?;

    if !header(header::ACCEPT).is_some_and(|accept| accept.contains("text/event-stream")) {
        if params.revisions.is_some() {
            return Err(
                problem::of(Code::Invalid, "`revisions` requires a stream: send Accept: text/event-stream").into()
            );
        }
        return Ok(list(&api, &fresh, &filter, &params).await?.into_response());
    }

    let is_list = params.wait.is_some() || params.limit.is_some() || params.before.is_some();
    if is_list || params.since.is_some() || params.until.is_some() {
        let reason = "`wait`, `limit`, `before`, `since` and `until` cannot be used with a stream";
        return Err(problem::of(Code::Invalid, reason).into());
    }
    let keep_alive = KeepAlive::new().interval(STREAM_COMMENT).text("");
    let published = api.replica.published();
    let is_behind = falls_behind(api.clone(), fresh.clone());

    if let Some(interval) = params.revisions {
        if !filter.matches_all() || params.after.is_some() {
            return Err(
                problem::of(Code::Invalid, "`revisions` cannot be combined with `kinds`, `prefix` or `after`").into()
            );
        }
        let ticker =
            RevisionStream { published, interval: wait(interval)?.max(REVISION_INTERVAL_MIN), last_sent: None };
        return Ok(
            (UNBUFFERED, Sse::new(revisions(ticker).take_until(is_behind)).keep_alive(keep_alive)).into_response()
        );
    }

    // A client that reconnects repeats its original query, so the header takes precedence over `after`.
    let resumed = match headers.get("last-event-id").map(|id| id.to_str().ok().and_then(|id| id.parse().ok())) {
        Some(None) => return Err(problem::of(Code::Invalid, "Last-Event-ID must be a revision").into()),
        Some(Some(id)) => Some(Revision(id)),
        None => params.after.map(Into::into),
    };

    let mut follow = EventStream {
        published,
        filter,
        after: resumed.unwrap_or_else(|| state.revision()),
        waiting: match resumed {
            Some(_) => VecDeque::new(),
            None => VecDeque::from([snapshot(&state)]),
        },
    };
    if is_from_before_restore(&fresh, follow.after, state.revision()) {
        follow.restart_from_snapshot(&state);
    }
    Ok((UNBUFFERED, Sse::new(lines(follow).take_until(is_behind)).keep_alive(keep_alive)).into_response())
}

async fn list(
    api: &Api,
    fresh: &Freshness,
    filter: &Filter,
    params: &EventParams,
) -> Result<AtRevision<Json<EventList>>, Fault> {
    let limit = params.limit.map_or(PAGE_DEFAULT, |limit| limit as usize);
    if limit == 0 || limit > PAGE_MAX {
        return Err(problem::of(Code::Invalid, format!("`limit` must be between 1 and {PAGE_MAX}")).into());
    }
    if params.before.is_some() && params.after.is_some() {
        return Err(problem::of(Code::Invalid, "`after` and `before` cannot be combined").into());
    }

    let deadline = Instant::now() + params.wait.map(wait).transpose()?.unwrap_or_default();
    let mut published = api.replica.published();
    if let Some(after) = params.after.map(Revision::from)
        && is_from_before_restore(fresh, after, published.borrow().state.revision())
    {
        return Err(compacted(&published.borrow().state, after));
    }

    let mut is_late = Instant::now() >= deadline;
    let mut is_behind = std::pin::pin!(falls_behind(api.clone(), fresh.clone()));
    loop {
        let state = std::sync::Arc::clone(&published.borrow_and_update().state);
        let (items, revision) = match params.after {
            Some(after) => after_revision(&state, filter, after.into(), limit)?,
            None => (newest(&state, filter, params.before.map(Into::into), limit), state.revision()),
        };
        if !items.is_empty() || is_late {
            let compacted = state.compacted().into();
            let list = EventList {
                revision: revision.into(),
                compacted,
                items: items.into_iter().map(|event| describe_without_output(&state, event)).collect(),
            };
            return Ok(AtRevision(state.revision(), Json(list)));
        }

        is_late = tokio::select! {
            changed = published.changed() => changed.is_err() || Instant::now() >= deadline,
            () = sleep_until(deadline) => true,
            fault = &mut is_behind => return Err(fault),
        };
        if is_late {
            // Confirm that the state is current before reporting that nothing happened.
            api.read(fresh).await?;
        } else {
            api.read_local(fresh)?;
        }
    }
}

/// Completes, with the reason, once this node is too stale to report events. An election is too short to cause that.
/// Cancel safe.
pub(super) async fn falls_behind(api: Api, fresh: Freshness) -> Fault {
    loop {
        sleep(STREAM_CHECK_INTERVAL).await;
        let is_recent = api.replica.state_age().is_some_and(|age| age < STREAM_BEHIND_MAX);
        if (fresh.consistency() == Consistency::Stale || !is_recent)
            && let Err(fault) = api.read(&fresh).await
        {
            return fault;
        }
    }
}

/// Returns whether a reader resumes at a revision that this cluster has not reached, because it was restored.
pub(super) fn is_from_before_restore(fresh: &Freshness, after: Revision, newest: Revision) -> bool {
    // With a stale read, this node may merely be lagging.
    fresh.consistency() != Consistency::Stale && after > newest
}

/// Returns only complete entries, so that a client can resume at the returned revision.
fn after_revision<'a>(
    state: &'a ClusterState,
    filter: &Filter,
    after: Revision,
    limit: usize,
) -> Result<(Vec<&'a RecordedEvent>, Revision), Fault> {
    let retained = state.events_after(after).ok_or_else(|| compacted(state, after))?;
    let mut items: Vec<&RecordedEvent> = Vec::new();
    for recorded in retained.filter(|recorded| filter.matches(recorded)) {
        let last = items.last().map(|last| last.revision);
        if items.len() >= limit && last != Some(recorded.revision) {
            return Ok((items, last.unwrap_or(after)));
        }
        items.push(recorded);
    }
    Ok((items, state.revision().max(after)))
}

/// Returns only complete entries, so that a client can page backwards from the oldest.
fn newest<'a>(
    state: &'a ClusterState,
    filter: &Filter,
    before: Option<Revision>,
    limit: usize,
) -> Vec<&'a RecordedEvent> {
    let mut items: Vec<&RecordedEvent> = Vec::new();
    let older =
        state.event_history().rev().skip_while(|recorded| before.is_some_and(|before| recorded.revision >= before));
    for recorded in older.filter(|recorded| filter.matches(recorded)) {
        if items.len() >= limit && items.last().map(|last| last.revision) != Some(recorded.revision) {
            break;
        }
        items.push(recorded);
    }
    items.reverse();
    items
}

pub(super) fn compacted(state: &ClusterState, after: Revision) -> Fault {
    let detail = match state.revision() {
        newest if after > newest => {
            format!(
                "this cluster is at revision {newest}: revision {after} is from before a restore, or from another \
                 cluster"
            )
        }
        _ => format!(
            "cannot list events after revision {after}: history is compacted up to revision {}",
            state.compacted()
        ),
    };
    problem::of(Code::Compacted, detail).into()
}

/// The state of an event stream.
struct EventStream {
    published: watch::Receiver<Published>,
    filter: Filter,
    after: Revision,
    waiting: VecDeque<Line>,
}

fn line(name: &str, data: &impl Serialize) -> Line {
    let json = serde_json::to_string(data).expect("event data always serializes to JSON");
    // Some clients also split lines at U+0085 and U+2028.
    Line::default().event(name).data(escape_json(&json, false))
}

fn snapshot(state: &ClusterState) -> Line {
    line("snapshot", &Snapshot { revision: state.revision().into() }).id(state.revision().to_string())
}

fn lines(follow: EventStream) -> impl Stream<Item = Result<Line, Infallible>> {
    stream::unfold(follow, |mut follow| async move {
        loop {
            if let Some(next) = follow.waiting.pop_front() {
                return Some((Ok(next), follow));
            }
            let state = std::sync::Arc::clone(&follow.published.borrow_and_update().state);
            follow.queue_events(&state);
            if follow.waiting.is_empty() && follow.published.changed().await.is_err() {
                return None;
            }
        }
    })
}

impl EventStream {
    fn queue_events(&mut self, state: &ClusterState) {
        match after_revision(state, &self.filter, self.after, STREAM_EVENTS_AT_ONCE) {
            Ok((items, revision)) => {
                for (i, recorded) in items.iter().enumerate() {
                    let is_last = items.get(i + 1).is_none_or(|next| next.revision != recorded.revision);
                    let line = line("change", &describe_without_output(state, recorded));
                    // Only a revision's last event has an ID, so a client never resumes in the middle of a revision.
                    self.waiting.push_back(if is_last { line.id(recorded.revision.to_string()) } else { line });
                }
                self.after = revision;
            }
            Err(_) => self.restart_from_snapshot(state),
        }
    }

    /// Tells the reader that it cannot resume, and starts again from a snapshot. Either events were compacted, or the
    /// cluster was restored since the reader's revision.
    fn restart_from_snapshot(&mut self, state: &ClusterState) {
        let notice = Compacted { after: self.after.into(), compacted: state.compacted().into() };
        self.waiting.extend([line("compacted", &notice), snapshot(state)]);
        self.after = state.revision();
    }
}

/// The state of a revision stream.
struct RevisionStream {
    published: watch::Receiver<Published>,
    interval: std::time::Duration,
    /// The revision that was sent last, and when.
    last_sent: Option<(Revision, Instant)>,
}

fn revisions(ticker: RevisionStream) -> impl Stream<Item = Result<Line, Infallible>> {
    stream::unfold(ticker, |mut ticker| async move {
        if let Some((_, at)) = ticker.last_sent {
            sleep_until(at + ticker.interval).await;
        }
        loop {
            let revision = ticker.published.borrow_and_update().state.revision();
            if ticker.last_sent.is_none_or(|(last_sent, _)| last_sent != revision) {
                ticker.last_sent = Some((revision, Instant::now()));
                let last_sent = line("revision", &Snapshot { revision: revision.into() });
                return Some((Ok(last_sent.id(revision.to_string())), ticker));
            }
            ticker.published.changed().await.ok()?;
        }
    })
}

#[cfg(test)]
#[path = "events_tests.rs"]
mod tests;
