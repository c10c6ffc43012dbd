//! The settings of a replica, with working defaults.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use leaseward_state::feature::{FEATURE_LEVEL, PREVIOUS_LEVEL};
use leaseward_state::{Code, State};

use crate::hosting::Hosting;
use crate::limits::{FREE_BYTES_MIN, LOG_BYTES_KEPT, SEGMENT_BYTES, SNAPSHOT_AFTER_BYTES};
use crate::net::transport::Transport;
use crate::types::{NodeInfo, VotingEligibility};

/// The heartbeat interval and election timeouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// The longest interval between two messages from the leader.
    pub heartbeat: Duration,
    /// How long the leader must be silent before an election may start. A shorter time replaces a silent leader
    /// sooner, but causes more elections on a busy machine.
    pub election_min: Duration,
    /// Each node waits a random time between `election_min` and this, so that they do not all campaign at once.
    pub election_max: Duration,
}

impl Default for Timing {
    /// For most networks. A node adds the round trips that it measures.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(500),
            election_max: Duration::from_millis(1000),
        }
    }
}

impl Timing {
    /// For adjacent machines that never stall, whose sessions have a TTL of 300 ms.
    #[must_use]
    pub fn fastest() -> Self {
        Self {
            heartbeat: Duration::from_millis(15),
            election_min: Duration::from_millis(60),
            election_max: Duration::from_millis(120),
        }
    }

    /// For adjacent machines with fast disks.
    #[must_use]
    pub fn fast() -> Self {
        Self {
            heartbeat: Duration::from_millis(50),
            election_min: Duration::from_millis(200),
            election_max: Duration::from_millis(400),
        }
    }

    /// For links that often stall for seconds. Sessions need a TTL of 20 s to outlast its elections.
    #[must_use]
    pub fn wan() -> Self {
        Self {
            heartbeat: Duration::from_millis(500),
            election_min: Duration::from_millis(2500),
            election_max: Duration::from_millis(5000),
        }
    }
}

/// Called once if this node's data can no longer be trusted, or its core has failed.
pub type Fatal = Arc<dyn Fn(&str) + Send + Sync>;

/// The settings of a replica.
#[derive(Clone)]
pub struct Settings {
    /// The node's name.
    pub name: String,
    /// The node's data directory.
    pub data: PathBuf,
    /// Where it listens for peers and clients.
    pub listen: SocketAddr,
    /// Where others reach it, as `host:port`.
    pub advertise: String,
    /// The advertised address of its HTTP API.
    pub api_address: String,
    /// The voting eligibility that it requests when it joins.
    pub standing: VotingEligibility,
    /// The heartbeat interval and election timeouts.
    pub timing: Timing,
    /// Whether connections may leave the machine.
    pub transport: Transport,
    /// The timeout of a proposal or a linearizable read, including retries.
    pub propose_within: Duration,
    /// Size of a log segment, in bytes.
    pub segment_bytes: u64,
    /// Log bytes that trigger a snapshot. Half the size of the last snapshot applies if that is more.
    pub snapshot_after_bytes: u64,
    /// Log bytes kept behind a snapshot, for followers that were away briefly. Those further behind need a snapshot.
    pub log_bytes_kept: u64,
    /// Free space below which proposals are refused, in bytes.
    pub free_bytes_min: u64,
    /// The feature level that this node advertises. A value below the build's own keeps the cluster at that level,
    /// so that a downgrade stays possible.
    pub feature_level: u32,
    /// Called on a fatal error, before the node stops itself. The default logs the error. See also
    /// [`Replica::failed`](crate::Replica::failed).
    pub fatal: Fatal,
}

impl Settings {
    pub(crate) fn hosting(&self) -> Hosting {
        Hosting::of(&self.data)
    }

    /// Returns whether this node refuses peers and raises data below [`PREVIOUS_LEVEL`]. One that advertises an earlier
    /// release's level does neither, like that release.
    pub(crate) fn needs_previous_level(&self) -> bool {
        self.feature_level > PREVIOUS_LEVEL
    }

    /// Returns whether a state's feature level must be raised before this node serves it. An empty state has none yet.
    pub(crate) fn awaits_raise(&self, state: &State) -> bool {
        state.feature_level() < PREVIOUS_LEVEL && state.revision().0 > 0 && self.needs_previous_level()
    }

    /// Returns the node's membership record.
    pub(crate) fn node_info(&self) -> NodeInfo {
        NodeInfo {
            name: self.name.clone(),
            peer_address: self.advertise.clone(),
            api_address: self.api_address.clone(),
            standing: self.standing,
            replaces: None,
        }
    }

    /// Returns the settings of a node with everything at its default.
    #[must_use]
    pub fn new(name: impl Into<String>, data: impl Into<PathBuf>, listen: SocketAddr) -> Self {
        Self {
            name: name.into(),
            data: data.into(),
            listen,
            advertise: listen.to_string(),
            api_address: String::new(),
            standing: VotingEligibility::default(),
            timing: Timing::default(),
            transport: Transport::default(),
            propose_within: Duration::from_secs(5),
            segment_bytes: SEGMENT_BYTES,
            snapshot_after_bytes: SNAPSHOT_AFTER_BYTES,
            log_bytes_kept: LOG_BYTES_KEPT,
            free_bytes_min: FREE_BYTES_MIN,
            feature_level: FEATURE_LEVEL,
            fatal: Arc::new(|why| tracing::error!(why, "{}: fatal error; stopping the node", Code::NodeFailed)),
        }
    }
}
