//! Polls the voters for what a set's templates read, for an agent or a program.

use leaseward_state::config::{InputReads, InputsPoll};
use leaseward_state::feature::TEMPLATE_INPUTS;
use leaseward_state::{Code, MachineName, SetName};
use leaseward_sync::member::{InputSource, InputsError, Polling};

use crate::client::Client;
use crate::client::negotiate::Negotiator;

/// Reads template inputs from any voter that supports them.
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
            let negotiator = Negotiator::requiring_level(TEMPLATE_INPUTS);
            let mut untried = self.client.addresses().len();
            loop {
                let turn = self.client.turn();
                let error = match self.client.poll_negotiated(negotiator, poll.clone()).await {
                    Ok(view) => {
                        // The order that says so is on its way.
                        return view.ok_or_else(|| InputsError::Unavailable("the set's policy has changed".into()));
                    }
                    Err(error) => error,
                };

                let is_too_old = error.code() == Code::Unsupported;
                if is_too_old && untried > 0 {
                    untried -= 1;
                    self.client.rotate(turn).await;
                } else if error.code() == Code::PermissionDenied || is_too_old && seen.is_none() {
                    return Err(InputsError::Refused(error.to_string()));
                } else {
                    return Err(InputsError::Unavailable(error.to_string()));
                }
            }
        })
    }
}
