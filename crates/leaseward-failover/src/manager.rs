//! The interface through which the leader sends orders to machines.

use leaseward_state::MachineName;
use leaseward_state::order::Order;

/// Carries orders to machines.
///
/// An order is a hint: the machine acts only under a renewal that a quorum confirmed for exactly the order's token.
/// So an order may be lost, repeated, or arrive late; the machine's agent also finds it in its view of the state.
pub trait NodeManager: Send + Sync + 'static {
    /// Sends a machine the order for one server. Must not block; no response is expected.
    fn order(&self, machine: &MachineName, order: &Order);
}
