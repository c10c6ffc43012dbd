//! Polls the voters for what a set's templates read, for an agent or a program.

use leaseward_state::config::{InputReads, InputsPoll};
use leaseward_state::{Code, MachineName, SetName};
use leaseward_sync::member::{InputSource, InputsError, Polling};

use crate::client::Client;

/// Reads template inputs from any voter.
pub(crate) struct ClusterInputs {
    client: Client,
    /// `None` for a program, which reads with its own rights.
    machine: Option<MachineName>,
}

impl ClusterInputs {
    pub(crate) fn new(client: Client, machine: Option<MachineName>) -> Self {
        Self { client, machine }
    }
}

impl InputSource for ClusterInputs {
    fn poll<'a>(&'a self, set: &'a SetName, version: u64, reads: &'a InputReads, seen: Option<u64>) -> Polling<'a> {
        let poll = InputsPoll { set: set.clone(), machine: self.machine.clone(), version, reads: reads.clone(), seen };
        Box::pin(async move {
            match self.client.poll_orders(poll).await {
                // Without a view, the order that says so is on its way.
                Ok(view) => view.ok_or_else(|| InputsError::Unavailable("the set's policy has changed".into())),
                Err(error) if error.code() == Code::PermissionDenied => Err(InputsError::Refused(error.to_string())),
                Err(error) => Err(InputsError::Unavailable(error.to_string())),
            }
        })
    }
}
