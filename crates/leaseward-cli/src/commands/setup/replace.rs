//! Replaces a node's data in place, for `leaseward join`. The node then copies the state from its peers.
//!
//! Invariants:
//! - The data moves aside only if its cluster has a leader without this node, and so has every committed write.
//! - The settings name the cluster before that, so the emptied node cannot create one of its own.

use leaseward_core::internal::{Admission, pin_conflict, read_id, try_certificate};
use leaseward_raft::net::connector::Connector;
use leaseward_raft::storage::cluster_id::ClusterId;
use leaseward_raft::storage::identity::Identity;
use leaseward_raft::tls::Tls;
use leaseward_raft::{AWAITS_INIT, OldNode, Peers, successor_in};
use leaseward_state::Code;

use super::settings_file::SettingsFile;
use super::{confirm, start, stop_unit};
use crate::args::{Global, SetupArguments};
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::note;
use crate::settings::{Role, Settings};

/// `join --replace`: keeps the machine's credentials, so it needs no token.
pub(super) async fn run(global: &Global, arguments: &SetupArguments, address: String) -> Result<(), Diagnostic> {
    let mut file = SettingsFile::open(arguments)?;
    let draft = file.draft()?;
    if draft.node.role == Role::Member || !arguments.config.exists() {
        let message = format!("{} does not hold the settings of a node", arguments.config.display());
        return Err(Diagnostic::new(Code::BadValue, message).hint("leave out --replace, or pass --config"));
    }
    let old = lock(&draft)?;

    let connector = Connector::Migrating(draft.transport(), Tls::open(draft.tls_files(), draft.tls.plain)?);
    let unusable = |reason: &str| {
        Diagnostic::new(Code::Unavailable, format!("{address} {reason}; nothing was changed"))
            .hint("give the peer address of a working node; a cluster with its own CA needs --token instead")
    };
    let Admission::Accepted(_, cluster) = try_certificate(&connector, std::slice::from_ref(&address)).await else {
        return Err(unusable("does not respond, or refuses this machine"));
    };
    check_can_follow(&draft, cluster)?;
    let peers = Peers { cluster, connectors: vec![connector], names: [(address.clone(), String::new())].into() };
    if !peers.has_leader().await {
        return Err(unusable("has no leader, so this node's data may still be needed"));
    }

    confirm(global, &format!("This sets the data of {} aside, and copies it from {address}.", draft.node.name))?;
    if draft.cluster.bootstrap_expect.is_none() {
        let others = draft.cluster.join.iter().filter(|local_ids| **local_ids != address);
        file.set("cluster", "join", toml_edit::Array::from_iter([&address].into_iter().chain(others)));
        file.set("cluster", "replace", true);
    }
    let settings = file.settings()?;
    file.save()?;
    // A failed voter does not hold the lock, but its agent must read the new settings.
    stop_unit(arguments);
    set_aside(old)?;
    start(arguments, &settings).await
}

/// Refuses a cluster that this machine must not use: another one, or a generation that would repeat its fencing tokens.
pub(super) fn check_can_follow(settings: &Settings, cluster: u128) -> Result<(), Diagnostic> {
    let data = &settings.node.data;
    // A restore that was never started has issued no token. Of a node that has given way, only its agent's tokens count.
    let is_unused = |local_id: u128| {
        data.join(AWAITS_INIT).exists() && ClusterId::of(local_id).lineage() == ClusterId::of(cluster).lineage()
    };
    let node = Identity::read(data).ok().flatten().map(|node| node.cluster);
    let node = node.filter(|local_id| !is_unused(*local_id) && successor_in(data) != Some(cluster));
    let mut local_ids = read_id(&settings.agent_dir().join("cluster")).into_iter().chain(node);
    local_ids
        .find_map(|local_id| pin_conflict(local_id, cluster))
        .map_or(Ok(()), |reason| Err(foreign(settings).cause(reason)))
}

pub(super) fn foreign(settings: &Settings) -> Diagnostic {
    let message = format!("the data in {} belongs to another cluster or generation", settings.node.data.display());
    Diagnostic::new(Code::ForeignCluster, message).hint("check the address, or give this machine a new data directory")
}

pub(super) fn lock(settings: &Settings) -> Result<OldNode, Diagnostic> {
    let locked = OldNode::open(&settings.node.data);
    locked.map_err(|error| Diagnostic::new(error.code(), error.to_string()).hint("stop the agent first"))
}

pub(super) fn set_aside(old: OldNode) -> Result<(), Diagnostic> {
    let moved = old.set_aside();
    let moved =
        moved.map_err(|error| Diagnostic::new(error.code(), error.to_string()).hint("run this command again"))?;
    if let Some(dir) = moved {
        note!("✓ the node's old data moved to {}", dir.display());
    }
    Ok(())
}
