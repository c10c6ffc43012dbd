//! Fits the timing of a machine that joins to its cluster and to its distance.

use std::time::Duration;

use leaseward_raft::Timing;
use leaseward_raft::net::connection::Connection;
use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::wire::{Hello, PROTOCOL, Purpose, RpcRequest, RpcResponse};
use leaseward_raft::tls::{Tls, TlsFiles};
use leaseward_state::internal::{NodeHealthPoll, Respond as _};

use super::settings_file::SettingsFile;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::note;

/// The round trips that a TTL should cover: the tolerated delay is a fiftieth of it in each direction.
const ROUND_TRIPS_PER_TTL: u32 = 25;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes the `wan` profile from the cluster, because the default TTL does not outlast its elections. Warns if the TTL is
/// too short for the distance to the node.
pub(super) async fn adopt(file: &mut SettingsFile, address: &str, files: &TlsFiles) -> Result<(), Diagnostic> {
    let Some((round_trip, election)) = measure(address, files).await else { return Ok(()) };
    if !file.has("timing", "profile") && election >= Some(Timing::wan().election_max) {
        file.set("timing", "profile", "wan");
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

/// Returns the round trip to a node, and how long its elections take. An earlier release does not tell that.
async fn measure(address: &str, files: &TlsFiles) -> Option<(Duration, Option<Duration>)> {
    let connector = Connector::Machine(Tls::open(files.clone(), false).ok()?);
    let hello = Hello { protocol: PROTOCOL, cluster: None, node: None, instance: 0, purpose: Purpose::Client };
    let node = Connection::open_with(&connector, address, &hello).await.ok()?;
    let health = match node.call(&RpcRequest::Poll(NodeHealthPoll.into()), RESPONSE_TIMEOUT).await {
        Ok(RpcResponse::Polled(bytes)) => NodeHealthPoll::decode(bytes.as_slice()),
        _ => None,
    };
    Some((node.path().round_trip(), health.and_then(|health| health.election_ms).map(Duration::from_millis)))
}
