//! A model of the agent's test of its link.

use std::sync::Arc;
use std::time::Duration;

use leaseward::MachineName;
use leaseward::client::Client;
use leaseward_raft::net::wire::MachineView;
use leaseward_state::network::{LinkFault, NetworkReport};
use leaseward_state::unit::{UnitOrders, UnitsPoll};
use leaseward_state::{Command, Revision, SessionId};
use tokio::sync::watch;

use super::placement::read_orders;
use super::{name, pause};
use crate::checker::Checker;
use crate::host::Host;

/// Reports the link for one session. Like the real agent, it learns of an address only after its view has changed, and
/// notices a change up to a second later than another machine.
pub(crate) async fn test_link(
    host: Arc<Host>,
    checker: Checker,
    client: Client,
    session: SessionId,
    views: watch::Receiver<MachineView>,
) {
    let machine: MachineName = name(host.name());
    let (mut fetched, mut orders, mut reported) = (Revision(0), UnitOrders::default(), None);
    for sequence in 0..u64::MAX {
        pause(500, 1_000).await;
        let needed = views.borrow().revision;
        if fetched < needed {
            (fetched, orders) = read_orders(&client, UnitsPoll(machine.clone()), needed).await;
        }

        let result = if checker.is_port_blocked(host.id()) { LinkFault::Silent } else { LinkFault::Answered };
        let faults = orders.addresses.iter().filter_map(|address| Some((address.interface.clone()?, result)));
        let report = Box::new(NetworkReport { faults: faults.collect(), ..NetworkReport::default() });
        if reported.as_ref() != Some(&report) {
            let command =
                Command::ReportNetwork { machine: machine.clone(), session, sequence, report: report.clone() };
            reported = client.write_within(command, Duration::from_secs(2)).await.ok().map(|_| report);
        }
    }
}
