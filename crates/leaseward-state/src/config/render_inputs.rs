//! Render inputs: everything besides the version that determines a member's files.
//!
//! Invariant: a member's report satisfies a wait only if it was made with the current inputs, by the agent whose
//! session is open. A report without inputs, as agents of earlier releases send, is accepted as is.
//!
//! Rollouts use version numbers only, because a policy change reaches all members at once.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::spec::{Layout, SetSpec};
use crate::format::StoredIgnore;
use crate::token::SessionId;

/// The inputs with which a member rendered and scanned its files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenderInputs {
    /// [`super::rollout::WantedSet::attempt`].
    pub attempt: u64,
    /// [`SetSpec::layout`].
    pub layout: Layout,
    /// [`SetSpec::overlays`].
    pub overlays: bool,
    /// [`SetSpec::templates`].
    pub templates: bool,
    /// [`SetSpec::owner`].
    pub owner: Option<String>,
    /// [`SetSpec::ignore`] and [`SetSpec::links`].
    pub ignore: StoredIgnore,
    /// The labels of the machine; none where no file is made from them.
    pub labels: BTreeMap<String, String>,
}

impl RenderInputs {
    /// Returns the render inputs of a machine with these labels.
    #[must_use]
    pub fn of(attempt: u64, spec: &SetSpec, labels: &BTreeMap<String, String>) -> Self {
        Self {
            attempt,
            layout: spec.layout,
            overlays: spec.overlays,
            templates: spec.templates,
            owner: spec.owner.clone(),
            ignore: spec.stored_ignore(),
            labels: if spec.overlays || spec.templates { labels.clone() } else { BTreeMap::new() },
        }
    }
}

/// The render inputs and the session under which a member reported its status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportContext {
    /// The reported render inputs.
    pub terms: RenderInputs,
    /// The session that its machine had then.
    pub session: Option<SessionId>,
}

/// Why a member's last report no longer describes its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StaleReason {
    /// An operator has since requested a resync.
    Resync,
    /// The policy or the member's labels have since changed how a version is rendered.
    Terms,
    /// The machine has since been disconnected.
    Session,
}
