//! Samples of the commands about a machine's host and TTL, and about the history of keys.

use leaseward_state::machine::MachineCommand;
use leaseward_state::policy::{KeyHistory, SetKeyHistory};
use leaseward_state::session::Incarnation;
use leaseward_state::{Command, Revision, SessionId, Term};

use super::machine;

pub(super) fn commands() -> Vec<Command> {
    let incarnation = Incarnation { boot_id: "b".into(), instance: 7 };
    let history = KeyHistory::new(Some(2_000), Some(8 << 20)).expect("limits in range");
    vec![
        MachineCommand::Identify { machine: machine(), incarnation, host: "h".into() }.into(),
        MachineCommand::ConfirmRivals { machine: machine(), upto: Revision(3), term: Term(2) }.into(),
        MachineCommand::SetTtl { machine: machine(), session: SessionId(1), sequence: 4, ttl_ms: 5_000, waited_ms: 6 }
            .into(),
        SetKeyHistory(history).into(),
    ]
}
