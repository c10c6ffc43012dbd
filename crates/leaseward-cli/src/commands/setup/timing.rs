//! Fits the timing of a machine that joins to its cluster and to its distance.

use std::time::Duration;

use leaseward_raft::net::connection::Connection;
use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::wire::{Hello, PROTOCOL, Purpose, RpcRequest, RpcResponse};
use leaseward_raft::tls::{Tls, TlsFiles};
use leaseward_raft::{Backend, Timing};
use leaseward_state::machine::{NodeHealth, NodeHealthPoll};
use leaseward_state::poll::Respond as _;

use super::settings_file::SettingsFile;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::note;

/// The round trips that a TTL should cover: the tolerated delay is a fiftieth of it in each direction.
const ROUND_TRIPS_PER_TTL: u32 = 25;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes the `wan` profile from the cluster, because the default TTL does not outlast its elections. Takes a longer TTL
/// too, if every machine has one. Warns if the TTL is too short for the distance to the node.
pub(super) async fn adopt(file: &mut SettingsFile, address: &str, files: &TlsFiles) -> Result<(), Diagnostic> {
    let Some((round_trip, timing)) = measure(address, files).await else { return Ok(()) };
    if !file.has("timing", "profile")
        && timing.election_ms.map(Duration::from_millis) >= Some(Timing::wan().election_max)
    {
        file.set("timing", "profile", "wan");
    }

    // With a database, the default is long already, and `leasing.max_ttl` limits it.
    let draft = file.draft()?;
    let has_default = draft.is_machine() && !file.has("timing", "lease_ttl") && draft.leasing.backend == Backend::Raft;
    let longer = timing.machine_ttl_ms.map(Duration::from_millis).filter(|ttl| *ttl > draft.timing.lease_ttl.0);
    if let Some(ttl) = longer.filter(|_| has_default).map(leaseward_http::model::Duration::from) {
        file.set("timing", "lease_ttl", ttl.to_string());
        note!("  timing.lease_ttl is {ttl}, the shortest of the other machines; --lease-ttl sets another");
    }

    let (settings, needed) = (file.draft()?, round_trip * ROUND_TRIPS_PER_TTL);
    if settings.is_machine() && settings.timing.lease_ttl.0 < Duration::from_secs(needed.as_secs()) {
        note!(
            "warning: the round trip to {address} is {} ms, so delays may stop this machine's servers; unless a voter \
             is nearer, set `timing.lease_ttl` to {}s or more and restart the agent",
            round_trip.as_millis(),
            needed.as_secs()
        );
    }
    Ok(())
}

/// Returns the round trip to a node, and its cluster's timing. An earlier release does not tell that.
async fn measure(address: &str, files: &TlsFiles) -> Option<(Duration, NodeHealth)> {
    let connector = Connector::Machine(Tls::open(files.clone(), false).ok()?);
    let hello = Hello { protocol: PROTOCOL, cluster: None, node: None, instance: 0, purpose: Purpose::Client };
    let node = Connection::open_with(&connector, address, &hello).await.ok()?;
    let health = match node.call(&RpcRequest::Poll(NodeHealthPoll.into()), RESPONSE_TIMEOUT).await {
        Ok(RpcResponse::Polled(bytes)) => NodeHealthPoll::decode(bytes.as_slice()),
        _ => None,
    };
    Some((node.path().round_trip(), health.unwrap_or_default()))
}
