//! Keeps openraft out of the host's log, unless the host enables it by name at the debug level.
//!
//! openraft warns of every failed attempt to reach a peer, dozens of times a second. The node itself reports an
//! unreachable peer once, and reports the errors that stop the core.

use std::cell::OnceCell;
use std::sync::{Arc, OnceLock};

use tracing::dispatcher::{self, DefaultGuard};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{Interest, NoSubscriber};
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

thread_local! {
    static INSTALLED: OnceCell<DefaultGuard> = const { OnceCell::new() };
}

/// The subscriber of one node's threads.
#[derive(Clone)]
pub(super) struct NodeLog(Arc<OnceLock<Dispatch>>);

impl NodeLog {
    /// Uses the caller's subscriber. If there is none, it uses the global one once that is set.
    pub(super) fn new() -> Self {
        let log = Self(Arc::default());
        log.dispatch();
        log
    }

    fn dispatch(&self) -> Option<&Dispatch> {
        self.0.get().or_else(|| {
            let host = dispatcher::get_default(|host| (!host.is::<NoSubscriber>()).then(|| host.clone()))?;
            // One layer without a filter, such as an error reporter, enables every target.
            let wants_all = tracing::enabled!(target: "openraft", Level::DEBUG)
                && !tracing::enabled!(target: "any_other_crate", Level::DEBUG);
            Some(self.0.get_or_init(|| if wants_all { host } else { Dispatch::new(WithoutOpenraft(host)) }))
        })
    }

    /// Makes it the subscriber of the calling thread, for the rest of that thread's life.
    pub(super) fn install(&self) {
        if let Some(dispatch) = self.dispatch() {
            INSTALLED.with(|installed| {
                installed.get_or_init(|| dispatcher::set_default(dispatch));
            });
        }
    }
}

struct WithoutOpenraft(Dispatch);

fn is_openraft(metadata: &Metadata<'_>) -> bool {
    metadata.target().starts_with("openraft")
}

impl Subscriber for WithoutOpenraft {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if is_openraft(metadata) { Interest::never() } else { self.0.register_callsite(metadata) }
    }

    /// The process uses the highest hint of all subscribers, so this leaves the decision to the host's.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::OFF)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        !is_openraft(metadata) && self.0.enabled(metadata)
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        self.0.new_span(span)
    }

    fn record(&self, span: &Id, values: &Record<'_>) {
        self.0.record(span, values);
    }

    fn record_follows_from(&self, span: &Id, follows: &Id) {
        self.0.record_follows_from(span, follows);
    }

    fn event(&self, event: &Event<'_>) {
        self.0.event(event);
    }

    fn enter(&self, span: &Id) {
        self.0.enter(span);
    }

    fn exit(&self, span: &Id) {
        self.0.exit(span);
    }

    fn clone_span(&self, span: &Id) -> Id {
        self.0.clone_span(span)
    }

    fn try_close(&self, span: Id) -> bool {
        self.0.try_close(span)
    }
}
