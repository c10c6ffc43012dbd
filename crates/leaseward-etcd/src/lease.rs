//! The Lease service.
//!
//! Invariants:
//! - A keepalive reports a TTL only after a quorum has confirmed the renewal (rule R2).
//! - A lease is reported as gone only by a current state, because its holder then gives up.

use std::sync::Arc;

use futures_util::FutureExt;
use hyper::body::Bytes;
use leaseward_raft::net::wire::{Renewal, Renewed};
use leaseward_state::kv::{KvCommand, granted_ttl};
use tokio::time::{Instant, sleep};

use crate::body::Outbox;
use crate::call::Call;
use crate::inbox::Inbox;
use crate::limits::{CALL_TIMEOUT, RENEWALS_MAX, RETRY_INTERVAL};
use crate::messages::*;
use crate::status::{Result, Status};

/// The memory of an entry of a list, apart from its key.
const ENTRY_BYTES: usize = 24;

pub(crate) async fn grant(call: &Call, request: LeaseGrantRequest) -> Result<Bytes> {
    let id = call.commit(KvCommand::Grant { id: request.id, ttl: request.ttl }, 0).await?.kv_number()?;
    let (header, ttl) = (call.node.current_header(), granted_ttl(request.ttl));
    call.reply(LeaseGrantResponse { header, id, ttl, error: String::new() }).await
}

pub(crate) async fn revoke(call: &Call, request: LeaseRevokeRequest) -> Result<Bytes> {
    let reply = call.commit(KvCommand::Revoke { id: request.id }, 0).await?;
    call.reply(LeaseRevokeResponse { header: call.node.header(reply.kv_number()?) }).await
}

pub(crate) async fn list(call: &Arc<Call>, _: LeaseLeasesRequest) -> Result<Bytes> {
    call.node.catch_up().await?;
    let listed = call.query(true, |call, state| {
        let access = call.caller.access(&call.node, state)?;
        state.kv().check_ready()?;
        let ids = state.kv().leases().filter(|id| access.as_ref().is_none_or(|access| access.may_end_lease(*id)));
        let leases: Vec<_> = ids.map(|id| LeaseStatus { id }).collect();
        let header = call.node.header(state.kv().revision());
        Ok(call.draft(leases.len() * ENTRY_BYTES, move || [LeaseLeasesResponse { header, leases }]))
    });
    listed.await
}

pub(crate) async fn time_to_live(call: &Arc<Call>, request: LeaseTimeToLiveRequest) -> Result<Bytes> {
    let (LeaseTimeToLiveRequest { id, keys: wants_keys }, began) = (request, Instant::now());
    let (ttl, granted_ttl) = loop {
        call.node.catch_up().await?;
        call.caller.access(&call.node, &call.node.state())?;
        let lease = call.node.state().kv().lease(id).map(|lease| (lease.session, lease.ttl));
        // etcd reports a TTL of -1 for a lease that does not exist.
        let Some((session, granted)) = lease else { break (-1, 0) };
        if let Some(left) = call.node.remaining(session).await {
            break (left.as_secs() as i64, granted);
        }
        pause(began).await?;
    };

    let response = call.query(wants_keys, move |call, state| {
        call.caller.check(&call.node, state, |access| !wants_keys || access.may_read_lease(id))?;
        state.kv().check_ready()?;
        let keys: Vec<_> = state.kv().lease_keys(id).take_while(|_| wants_keys).cloned().collect();
        let header = call.node.header(state.kv().revision());
        Ok(call.draft(keys.iter().map(|key| ENTRY_BYTES + key.len()).sum(), move || {
            let keys = keys.iter().map(|key| key.to_vec()).collect();
            [LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys }]
        }))
    });
    response.await
}

/// Responds to keepalives in order, until the client closes its side. Those that arrive together share a renewal.
pub(crate) async fn keep_alive(call: &Call, mut inbox: Inbox, outbox: Outbox) -> Result<()> {
    while let Some(LeaseKeepAliveRequest { id }) = inbox.next().await? {
        let mut ids = vec![id];
        while ids.len() < RENEWALS_MAX
            && let Some(LeaseKeepAliveRequest { id }) = inbox.next().now_or_never().transpose()?.flatten()
        {
            ids.push(id);
        }
        // The header comes first, so that a lease is not reported alive at a revision after its end.
        let (header, mut body) = (call.node.current_header(), Vec::new());
        let ttls = renew(call, &ids).await?;
        for (id, ttl) in ids.into_iter().zip(ttls) {
            call.format.encode(&LeaseKeepAliveResponse { header: header.clone(), id, ttl }, true, &mut body);
        }
        outbox.send(call.charge(body).await).await;
    }
    Ok(())
}

/// Returns the TTL of each lease, or 0 if the lease no longer exists.
async fn renew(call: &Call, ids: &[i64]) -> Result<Vec<i64>> {
    let (began, mut is_current) = (Instant::now(), false);
    loop {
        let leases = look_up(call, ids)?;
        let renewals: Vec<_> = leases.iter().flatten().map(|(renewal, _)| renewal.clone()).collect();
        let renewed = if renewals.is_empty() { Some(Vec::new()) } else { call.node.renew(renewals).await };
        let Some(renewed) = renewed else {
            pause(began).await?;
            continue;
        };

        let (mut renewed, mut ttls) = (renewed.into_iter(), Vec::new());
        for lease in leases {
            let alive = lease.filter(|_| matches!(renewed.next(), Some(Renewed::Alive { .. })));
            ttls.push(alive.map_or(0, |(_, ttl)| ttl));
        }
        if is_current || !ttls.contains(&0) {
            return Ok(ttls);
        }

        // This node may not have applied the grant yet, so catch up before reporting a lease as gone.
        call.node.catch_up().await?;
        is_current = true;
    }
}

/// Returns the renewal and the TTL of each lease that this node knows.
fn look_up(call: &Call, ids: &[i64]) -> Result<Vec<Option<(Renewal, i64)>>> {
    let state = call.node.state();
    call.caller.check(&call.node, &state, |access| ids.iter().all(|id| access.may_use_lease(*id)))?;
    state.kv().check_ready()?;
    let leases = ids.iter().map(|id| state.kv().lease(*id));
    Ok(leases.map(|it| it.map(|it| (Renewal { session: it.session, known: it.session.opened() }, it.ttl))).collect())
}

/// Waits before another attempt to reach the leader, or gives up.
async fn pause(began: Instant) -> Result<()> {
    sleep(RETRY_INTERVAL).await;
    if began.elapsed() < CALL_TIMEOUT { Ok(()) } else { Err(Status::NO_LEADER) }
}
