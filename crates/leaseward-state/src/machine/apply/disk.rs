//! Records agents' disk reports.

use crate::command::{Outcome, Reply};
use crate::limits::META_BYTES_MAX;
use crate::machine::disk::{DiskStatus, ReportDisks};
use crate::name::MachineName;
use crate::record::stored::DocRow;
use crate::refusal::Refusal;
use crate::state::State;

impl DocRow for DiskStatus {
    const TABLE: &str = "machine_disks";
    type Key = MachineName;
}

pub(crate) fn report_disks(state: &mut State, report: &ReportDisks) -> Outcome {
    let ReportDisks { machine, session, sequence, faults } = report;
    if faults.keys().map(String::len).sum::<usize>() > META_BYTES_MAX {
        return Err(Refusal::Invalid(format!("the paths in a disk report must total at most {META_BYTES_MAX} bytes")));
    }
    if state.machine(machine).and_then(|machine| machine.session) != Some(*session) {
        return Err(Refusal::NoSession { session: *session });
    }
    if state.machines.disks.get(machine).is_some_and(|latest| *sequence < latest.sequence) {
        return Err(Refusal::Outdated(format!("machine/{machine} has made a later disk report")));
    }
    state.machines.disks.set(machine, DiskStatus { sequence: *sequence, faults: faults.clone() });
    Ok(Reply::Done)
}
