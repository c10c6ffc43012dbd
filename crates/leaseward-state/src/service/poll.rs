//! The poll with which an agent reads the order of a service whose lease it holds.

use serde::{Deserialize, Serialize};

use super::ServiceOrder;
use crate::audit::Principal;
use crate::extended::{Extended, Orders};
use crate::legacy::withheld::OrderedSpec;
use crate::name::{MachineName, ServiceName};
use crate::poll::{Poll, Respond};
use crate::state::State;

/// Reads a service's order, if the service is granted on the machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServicePoll(pub MachineName, pub ServiceName);

impl Poll for ServicePoll {
    fn permits(&self, _: &State, who: &Principal) -> bool {
        matches!(who, Principal::Member(own) if *own == self.0)
    }

    fn is_unprivileged(&self) -> bool {
        false
    }

    fn is_linearizable(&self) -> bool {
        true
    }
}

impl Respond for ServicePoll {
    type Response = Extended<(ServiceName, Option<Box<ServiceOrder>>)>;

    fn respond(&self, state: &State) -> Self::Response {
        Extended::new(state, (self.1.clone(), state.service_order(&self.0, &self.1).map(Box::new)))
    }
}

impl Orders for (ServiceName, Option<Box<ServiceOrder>>) {
    fn specs(&mut self) -> Vec<OrderedSpec<'_>> {
        self.1.iter_mut().map(|order| OrderedSpec::Service(&self.0, &mut order.activation.spec)).collect()
    }
}
