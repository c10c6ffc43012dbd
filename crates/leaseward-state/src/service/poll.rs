//! The poll with which an agent reads the order of a service whose lease it holds.

use serde::{Deserialize, Serialize};

use super::ServiceOrder;
use crate::audit::Principal;
use crate::format::orders::{Extended, Orders};
use crate::format::withheld::OrderedSpec;
use crate::name::{MachineName, ServiceName};
use crate::poll::{Poll, Respond};
use crate::state::State;

/// Reads a service's order, if the service is granted on the machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServicePoll(pub MachineName, pub ServiceName);

impl Poll for ServicePoll {
    fn permits(&self, _: &State, principal: &Principal) -> bool {
        matches!(principal, Principal::Member(own) if *own == self.0)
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
        let Self(machine, service) = self;
        Extended::new(state, (service.clone(), state.service_order(machine, service).map(Box::new)))
    }
}

impl Orders for (ServiceName, Option<Box<ServiceOrder>>) {
    fn specs(&mut self) -> Vec<OrderedSpec<'_>> {
        let (service, order) = self;
        order.iter_mut().map(|order| OrderedSpec::Service(service, &mut order.activation.spec)).collect()
    }
}
