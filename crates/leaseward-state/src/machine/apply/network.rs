//! Records agents' network reports.

use std::sync::Arc;

use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::limits::{NETWORK_ENTRIES_MAX, NETWORK_TEXT_BYTES_MAX};
use crate::name::MachineName;
use crate::network::{NetworkReport, Severity};
use crate::refusal::Refusal;
use crate::state::State;
use crate::token::SessionId;

pub(crate) fn report_network(
    state: &mut State,
    machine: &MachineName,
    session: SessionId,
    sequence: u64,
    report: &NetworkReport,
    events: &mut Vec<Event>,
) -> Outcome {
    check_size(report)?;
    if state.machine(machine).and_then(|machine| machine.session) != Some(session) {
        return Err(Refusal::NoSession { session });
    }
    let (latest, before) = state.machines.networks.get(machine).cloned().unwrap_or_default();
    if sequence < latest {
        return Err(Refusal::Outdated(format!("machine/{machine} has made a later network report")));
    }

    // Each report is complete, so only its differences from the previous one become events.
    let mut emit = |text, outage| events.push(Event::NetworkChanged { machine: machine.clone(), text, outage });
    let (old, new) = (state.service_faults(machine, &before), state.service_faults(machine, report));
    for link in new.values().filter(|link| old.get(link.interface) != Some(link)) {
        emit(link.to_string(), link.fault.severity() > Severity::Unproven);
    }
    for interface in old.keys().filter(|interface| !new.contains_key(*interface)) {
        emit(format!("the fault of {interface} is cleared"), false);
    }
    for alert in report.alerts.iter().filter(|alert| !before.alerts.contains(alert)) {
        emit(alert.clone(), false);
    }

    state.machines.networks.insert(machine.clone(), (sequence, Arc::new(report.clone())));
    Ok(Reply::Done)
}

fn check_size(report: &NetworkReport) -> Result<(), Refusal> {
    let NetworkReport { faults, routes, alerts } = report;
    let mut texts = faults.keys().chain(routes.iter().map(|route| &route.interface)).chain(alerts);
    if faults.len().max(routes.len()).max(alerts.len()) > NETWORK_ENTRIES_MAX
        || texts.any(|text| text.len() > NETWORK_TEXT_BYTES_MAX)
    {
        return Err(Refusal::Invalid(format!(
            "each list in a network report takes at most {NETWORK_ENTRIES_MAX} entries of {NETWORK_TEXT_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}
