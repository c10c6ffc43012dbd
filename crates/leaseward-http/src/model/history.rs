//! Types for past server incidents and predicted moves.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Duration, StringU64, Time};

/// A server's incidents, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct History {
    /// The server.
    pub server: String,
    /// The revision that the response reflects.
    pub revision: StringU64,
    /// The incidents that are still in the event history.
    pub items: Vec<Incident>,
}

/// One interruption of a server. A crash loop is one incident, on however many machines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Incident {
    /// The revision at which the incident began.
    pub revision: StringU64,
    /// The cause: `start_failed`, `no_quorum`, or as named in events, such as `machine_lost` or `crashed`.
    pub cause: String,
    /// How often the server crashed or failed to start during the incident.
    #[serde(default)]
    pub failures: u32,
    /// The reason for the latest of those failures.
    #[serde(default)]
    pub last_failure: Option<String>,
    /// The server's machine before the incident.
    pub from: Option<String>,
    /// The server's machine after the incident.
    pub to: Option<String>,
    /// The latest possible time of a lost machine's last renewal, or else the time at which the first report was
    /// recorded. The outage may have begun earlier if the leader changed, stalled or had no quorum.
    pub began: Time,
    /// Time at which the server was back in service.
    pub ended: Option<Time>,
    /// Duration of the outage, as far as the event history shows it.
    pub out_of_service: Option<Duration>,
    /// The computed maximum time from the last renewal until another machine may start the server.
    pub bound: Option<Duration>,
    /// The actual time from the last renewal until the server was reassigned.
    pub took: Option<Duration>,
    /// How far `took` exceeds `bound`. Null unless that is more than one second, which is allowed for the commits.
    #[serde(default)]
    pub late: Option<Duration>,
    /// A one-sentence summary.
    pub sentence: String,
    /// The incident's phases, in order. In a long crash loop, one phase stands for those in the middle.
    pub phases: Vec<Phase>,
}

/// An incident with its server, and where each phase happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Timeline {
    /// The server.
    pub server: String,
    /// How the incident ended.
    pub outcome: IncidentOutcome,
    /// The incident.
    pub incident: Incident,
    /// For each of the incident's phases, the machine that it concerns.
    pub machines: Vec<Option<String>>,
}

/// How an incident ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum IncidentOutcome {
    /// A move was requested, and the server still runs.
    Pending,
    /// The server is out of service, or has crashed repeatedly and not stayed up since.
    Ongoing,
    /// The server passed its health check again.
    Recovered,
    /// The leader gave up.
    Failed,
    /// An operator stopped or removed the server before it recovered.
    Abandoned,
}

/// A page of incidents, newest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TimelineList {
    /// The revision that the list reflects.
    pub revision: StringU64,
    /// The incidents.
    pub items: Vec<Timeline>,
    /// The `page` value for the next page, if there is one.
    pub next_page: Option<String>,
}

/// One phase of an incident.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Phase {
    /// `no_quorum`, `last_renewal`, `suspect`, `asked`, `crashed`, `unhealthy`, `suspended`,
    /// `stopping`, `stopped`, `expired`, `fenced`, `decided`,
    /// a step of preparation such as `mount` or `address`, `exec`, `ready`, `failed`, `repeated`.
    pub name: String,
    /// Start time of the phase.
    pub at: Time,
    /// Time since the incident began.
    pub after: Duration,
    /// A human-readable description.
    pub text: String,
}

/// The predicted result of a dry run or a what-if query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Prediction {
    /// The revision that the prediction is based on.
    pub revision: StringU64,
    /// The simulated command or failure.
    pub event: String,
    /// A one-sentence summary.
    pub sentence: String,
    /// The affected servers.
    pub servers: Vec<Predicted>,
}

/// The predicted effect on one server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Predicted {
    /// The server.
    pub server: String,
    /// The current machine.
    pub from: Option<String>,
    /// The predicted machine.
    pub to: Option<String>,
    /// Maximum time from the start of the outage until the next instance may start. Null if only an operator could end
    /// the wait.
    pub wait: Option<Duration>,
    /// Expected startup time, taken from the last start. Null if the server never started.
    pub start: Option<Duration>,
    /// The reason that the server would be unplaced, or would stay on a draining machine.
    pub why_not: Option<String>,
    /// A one-sentence summary.
    pub sentence: String,
}
