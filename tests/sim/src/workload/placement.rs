//! Three servers that compete for three machines, and a model of the agent's standby checks.
//!
//! `s0` has the highest priority and a standby check. It displaces `s1`, which has a disk and can only be moved,
//! and `s2`, which is a preemptible unit and cannot run on `m0`.

use std::sync::Arc;
use std::time::Duration;

use leaseward::client::Client;
use leaseward::{MachineName, ServerName};
use leaseward_raft::net::wire::{MachineView, RpcRequest, RpcResponse};
use leaseward_state::doc::Doc;
use leaseward_state::named_polls::NamedPoll;
use leaseward_state::poll::Respond;
use leaseward_state::server::{Mount, ServerKind, ServerSpec};
use leaseward_state::standby::{CheckKind, ReportStandby, StandbyCheck, StandbyPoll};
use leaseward_state::{Command, Revision, SessionId};
use tokio::sync::watch;

use super::{name, pause};
use crate::checker::{ADDRESS, Checker};
use crate::host::Host;

/// The server that has a standby check.
pub(crate) const CHECKED: &str = "s0";

/// Each server, and the one in its `anti_affinity`.
pub(crate) const APART: &[(&str, &str)] = &[("s1", "s0"), ("s2", "s0"), (ADDRESS, "s1")];

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn apart_from(server: &str) -> Vec<ServerName> {
    APART.iter().filter(|(own, _)| *own == server).map(|(_, other)| name(other)).collect()
}

pub(crate) fn define(server: ServerName) -> Command {
    let mut spec = Box::new(ServerSpec::new(["true"]));
    let machines: &[&str] = match server.as_str() {
        CHECKED => {
            let command = vec!["/check".into()];
            spec.standby_check =
                Some(StandbyCheck { command, user: None, interval_ms: 100, timeout_ms: 100, rise: 1, fall: 1 });
            spec.priority = 10;
            &["m0", "m1", "m2"]
        }
        "s1" => {
            spec.mounts =
                vec![Mount { device: "/dev/s1".into(), at: "/s1".into(), fs_type: "ext4".into(), options: Vec::new() }];
            &["m1", "m2", "m0"]
        }
        _ => {
            (spec.preemptible, spec.unit) = (true, Some("s2.service".into()));
            (spec.kind, spec.command) = (ServerKind::ResourcesOnly, Vec::new());
            &["m2", "m1"]
        }
    };
    (spec.candidates, spec.apart_from) = (machines.iter().map(|it| name(it)).collect(), apart_from(server.as_str()));
    Command::PutServer { server, spec, if_version: None }
}

/// Reports the standby check for one session. Like the real agent, it reads the order only after its view has changed.
pub(crate) async fn check_standby(
    host: Arc<Host>,
    checker: Checker,
    client: Client,
    session: SessionId,
    views: watch::Receiver<MachineView>,
) {
    let machine: MachineName = name(host.name());
    let (mut needed, mut fetched, mut orders, mut failures) = (Revision(0), Revision(0), Vec::new(), 0);
    loop {
        pause(50, 100).await;
        needed = needed.max(views.borrow().revision);
        if fetched < needed {
            (fetched, orders) = read_orders(&client, StandbyPoll(machine.clone()), needed).await;
        }
        let Some(order) = orders.first() else { continue };
        let is_fit = checker.is_fit(host.id());
        if is_fit || order.passed != Some(false) {
            failures = 0;
        }
        // A failure is reported once more after it was recorded. What the leader had planned before is in the log by
        // then.
        if order.passed != Some(is_fit) || !is_fit && failures == 0 {
            let (server, failure) = (order.server.clone(), (!is_fit).then(|| "it is unfit".into()));
            let report = ReportStandby {
                machine: machine.clone(),
                session,
                server,
                epoch: order.epoch,
                failure,
                kind: CheckKind::Standby,
            };
            if let Ok(committed) = client.write_within(report.into(), REQUEST_TIMEOUT).await {
                (needed, failures) = (committed.revision, u8::from(order.passed == Some(false) && !is_fit));
            }
        } else if failures == 1 {
            failures += 1;
            checker.record_unfit(host.id(), fetched);
        }
    }
}

/// Repeats a poll until the response is at least as new as `needed`.
pub(super) async fn read_orders<P, T>(client: &Client, poll: P, needed: Revision) -> (Revision, T)
where
    P: Respond<Response = (Revision, T)> + Into<Doc<NamedPoll>> + Clone,
{
    loop {
        let (turn, request) = (client.turn(), RpcRequest::Poll(poll.clone().into()));
        if let Ok(RpcResponse::Polled(bytes)) = client.ask_once(&request, REQUEST_TIMEOUT).await
            && let Some(response) = P::decode(bytes.as_slice()).filter(|(revision, _)| *revision >= needed)
        {
            return response;
        }
        client.rotate(turn).await;
        pause(50, 100).await;
    }
}
