//! How a server is started and reloaded. The names of the variants and fields are stored (`format/server_options.rs`).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::SignalName;

/// How a server is started and supervised.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ServerKind {
    /// The command stays in the foreground.
    #[default]
    Simple,
    /// The command starts a daemon and exits.
    Forking {
        /// Names the daemon's main process. Without it, the server lives as long as any of its processes.
        pid_file: Option<String>,
    },
    /// An OCF resource agent starts, monitors and stops the server. There is no command.
    Ocf(OcfResource),
    /// There is no command, only addresses or mounts.
    ResourcesOnly,
}

/// An OCF resource agent and its parameters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OcfResource {
    /// `provider:type`, such as `heartbeat:anything`.
    pub agent: String,
    /// The instance parameters, without the `OCF_RESKEY_` prefix.
    pub params: BTreeMap<String, String>,
    /// Time between `monitor` actions, in milliseconds.
    pub monitor_interval_ms: u64,
    /// Timeout of one `monitor` action, in milliseconds.
    pub monitor_timeout_ms: u64,
}

impl OcfResource {
    /// Returns whether the agents of this type, such as `ZFS`, manage storage.
    #[must_use]
    pub fn is_storage(kind: &str) -> bool {
        const TYPES: &str = "LVM* clvm* lvmlockd Raid1 mdraid ManageRAID ServeRAID Evms* ZFS drbd* iscsi iSCSI* nvmet-* \
            AoEtarget LinuxSCSI crypt vdo-vol scsi2reservation sg_persist mpathpersist sfex oraasm datadisk Filesystem \
            Lustre nfsserver nfsnotify exportfs gcp-pd-move azure-disk openstack-cinder-volume";
        is_listed(kind, TYPES)
    }

    /// Returns whether the agents of this type manage storage, a virtual machine or a container.
    #[must_use]
    pub fn is_storage_or_guest(kind: &str) -> bool {
        Self::is_storage(kind) || is_listed(kind, "Xen VirtualDomain vmware ManageVE lxc docker* podman* rkt")
    }
}

/// Looks for a name in a list with spaces, in which a final `*` matches any end.
fn is_listed(kind: &str, list: &str) -> bool {
    list.split(' ').any(|name| name.strip_suffix('*').map_or(name == kind, |start| kind.starts_with(start)))
}

/// How a running server reloads its configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reload {
    /// Run a command in the server's context.
    Command(Vec<String>),
    /// Send a signal to the main process.
    Signal(SignalName),
}

impl ServerKind {
    /// Returns whether a process started as `self` is also the right one for `other`.
    pub(super) fn runs_alike(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Ocf(ours), Self::Ocf(theirs)) => ours.agent == theirs.agent && ours.params == theirs.params,
            (ours, theirs) => ours == theirs,
        }
    }

    /// Returns whether a server of this kind needs a command.
    #[must_use]
    pub fn has_command(&self) -> bool {
        matches!(self, Self::Simple | Self::Forking { .. })
    }
}

/// Where a command check runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckContext {
    /// In the server's namespaces, where its PID file is valid.
    Server,
    /// In the agent's namespaces, where the machine's other processes are visible.
    Host,
}
