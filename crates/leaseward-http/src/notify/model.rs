//! The responses of the receivers' routes.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::spec::ReceiverFile;
use crate::model::{StringU64, Time};

/// A receiver of notifications.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Receiver {
    /// The receiver's name.
    pub name: String,
    /// The version of its spec.
    pub version: u64,
    /// Its spec, with the secrets. Only an administrator gets it.
    pub spec: Option<ReceiverFile>,
    /// The events that it is sent.
    pub events: Vec<String>,
    /// `failing` from a failed attempt until a delivery or a new spec, and otherwise `ok`.
    pub state: String,
    /// Notifications in its backlog.
    pub pending: u64,
    /// Notifications that it has confirmed.
    pub delivered: u64,
    /// Notifications that were dropped from its full backlog, or because it always refused them.
    pub dropped: u64,
    /// The time of the last delivery.
    pub delivered_at: Option<Time>,
    /// The time of the first failed attempt since then.
    pub failing_since: Option<Time>,
    /// Why a recent attempt failed.
    pub error: Option<String>,
}

/// A page of receivers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReceiverList {
    /// The revision that the list reflects.
    pub revision: StringU64,
    /// The receivers, by name.
    pub items: Vec<Receiver>,
    /// The `page` parameter for the next page.
    pub next_page: Option<String>,
}

/// The result of sending a sample notification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReceiverTest {
    /// The node that sent it.
    pub node: String,
    /// Why the attempt failed. Null if the receiver confirmed it.
    pub error: Option<String>,
}
