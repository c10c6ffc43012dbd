//! The replicated state: one value that is cheap to clone, so that each reader keeps a consistent snapshot.
//!
//! The maps (`imbl`) and queues are persistent and their values are reference-counted, so a clone or a change copies
//! only pointers. The state holds no deadlines, connections or file contents.
//!
//! [`State`] itself has only the clocks. Each capability keeps its tables in a struct whose
//! fields are private to its folder. There, `query.rs` has the read-only methods of `State`, and `apply.rs` the rules.
//!
//! Invariant: only [`State::apply`] changes it.

pub(crate) mod capability;
mod clock;
mod entry;
mod events;
pub(crate) mod records;
pub(crate) mod replies;
mod restore;

use self::capability::{Capability, Hooks};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::record::stored::stored;
use crate::table::Single;
use crate::token::{ClusterMillis, Generation, Revision, UnixMillis};

pub use crate::config::set::{ConfigSet, ForgottenSet};
pub use records::{ChangedKeys, estimated_records};
pub use replies::expires_more_replies;

/// What an entry did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// The entry that produced the reply: this one, or the original of a retry.
    pub revision: Revision,
    /// The reply to the proposer.
    pub reply: Reply,
    /// What happened, for logs and watchers.
    pub events: Vec<Event>,
}

macro_rules! capabilities {
    ($($name:ident: $type:ty,)*) => {
        /// Everything the cluster agreed on.
        #[derive(Debug, Clone)]
        pub struct State {
            revision: Revision,
            now: UnixMillis,
            elapsed: ClusterMillis,
            clock: Single<clock::ClockSteps>,
            generation: Generation,
            feature_level: u32,
            compacted: Revision,
            touched: records::ChangedKeys,
            $(pub(crate) $name: $type,)*
        }

        impl State {
            /// Returns the state from which a log is replayed, in a cluster that was restored `generation` times. It
            /// has no feature level: the log's first entry sets that.
            #[must_use]
            pub fn empty(generation: Generation) -> Self {
                Self {
                    revision: Revision(0),
                    now: UnixMillis(0),
                    elapsed: ClusterMillis(0),
                    clock: Single::default(),
                    generation,
                    feature_level: 0,
                    compacted: Revision(0),
                    touched: records::ChangedKeys::default(),
                    $($name: <$type>::default(),)*
                }
            }
        }

        stored!(State: clock, $($name),*; revision, now, elapsed, generation, feature_level, compacted, touched);

        pub(crate) static CAPABILITIES: &[Hooks] = &[$(<$type as Capability>::HOOKS),*];
    };
}

capabilities! {
    events: events::Events,
    replies: replies::Replies,
    leases: crate::lease::Leases,
    sessions: crate::session::Sessions,
    servers: crate::server::Servers,
    services: crate::service::Services,
    machines: crate::machine::Machines,
    standbys: crate::standby::Standbys,
    units: crate::unit::Units,
    timers: crate::timer::Timers,
    config: crate::config::Config,
    kv: crate::kv::KvStore,
    policy: crate::policy::ClusterPolicy,
    access: crate::access::AccessTokens,
    tls: crate::tls::Certificates,
    receivers: crate::notify::Receivers,
    audit: crate::audit::AuditLog,
}

impl State {
    /// Makes a change, and rolls it back if it is refused halfway.
    pub(crate) fn atomically(
        &mut self,
        events: &mut Vec<Event>,
        change: impl FnOnce(&mut Self, &mut Vec<Event>) -> Outcome,
    ) -> Outcome {
        // A clone shares everything but these keys, which grow through a batch.
        let touched = records::ChangedKeys::take(self);
        let before = self.clone();
        let mut new_events = Vec::new();

        let outcome = change(self, &mut new_events);
        if outcome.is_ok() {
            events.append(&mut new_events);
        } else {
            *self = before;
        }

        let nested = std::mem::replace(&mut self.touched, touched);
        debug_assert!(nested.queued.is_empty(), "replies and events are stored after the command");
        self.touched.objects.extend(nested.objects);
        outcome
    }

    pub(crate) fn raise_level(&mut self, to: u32) {
        self.feature_level = self.feature_level.max(to);
    }

    /// Returns the revision of the last applied entry.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the leader's wall clock as of the last applied entry. Below feature level 23, the greatest such stamp.
    #[must_use]
    pub fn now(&self) -> UnixMillis {
        self.now
    }

    /// Returns the newest cluster time of any applied entry.
    #[must_use]
    pub fn elapsed(&self) -> ClusterMillis {
        self.elapsed
    }

    /// Returns how often this cluster was restored from a backup.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// Returns the feature level that every voter can read.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// Returns the newest revision whose events are no longer all kept; 0 if all are.
    #[must_use]
    pub fn compacted(&self) -> Revision {
        self.compacted
    }
}
