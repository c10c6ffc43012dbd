//! Claims a server's addresses before it starts and releases them after it exits.
//!
//! Invariants:
//! - Both operations are idempotent.
//! - An unconfirmed release is a failure, and the server's exit is not reported until the release succeeds.

use futures_util::future::join_all;
use leaseward_state::Failure;
use leaseward_state::name::ServerName;
use leaseward_state::server::{FenceLevel, FloatingAddress, HookStep};

use super::{DeadlineWatch, ServerResources, StepFailure};
use crate::address::AddressError;
use crate::hook::outcome::HookOutcome;
use crate::limits::{ADDRESS_CONFLICT_TIMEOUT, ADDRESSES_PROBED_MAX};
use crate::os::clock::BootInstant;

impl ServerResources {
    /// Claims the server's addresses, with the `address_add` hook or the built-in step.
    pub(super) async fn claim_addresses(&self, until: &DeadlineWatch) -> Result<(), StepFailure> {
        if self.hook_if_any(HookStep::AddressAdd, Some(until)).await? {
            return Ok(());
        }
        let Some(server) = self.server() else { return Ok(()) };
        let initial_deadline = *until.borrow();
        for batch in self.spec.addresses.chunks(ADDRESSES_PROBED_MAX) {
            // A failure cancels no other claim, which could then add its address after the teardown.
            let claims = join_all(batch.iter().map(|address| self.claim_address(&server, address, until))).await;
            claims.into_iter().collect::<Result<(), _>>()?;
        }
        let deadline = *until.borrow();
        if deadline == initial_deadline {
            return Ok(());
        }
        // The deadline was extended meanwhile, and some of the addresses still have the old one.
        self.addresses
            .extend(&server, deadline)
            .await
            .map_err(|error| StepFailure::new(HookStep::AddressAdd, HookOutcome::Transient, error.to_string()))
    }

    /// Claims one address. If the deadline passes during the wait for a former owner, but has been extended meanwhile,
    /// the claim is retried within [`ADDRESS_CONFLICT_TIMEOUT`].
    async fn claim_address(
        &self,
        server: &ServerName,
        address: &FloatingAddress,
        until: &DeadlineWatch,
    ) -> Result<(), StepFailure> {
        let address = fenced(address, self.spec.requires_fence);
        let retry_until = BootInstant::now() + ADDRESS_CONFLICT_TIMEOUT;
        loop {
            let deadline = *until.borrow();
            let time_limit = retry_until.saturating_since(BootInstant::now());
            let claim = self.addresses.claim(server, self.order.token, &address, deadline, time_limit);
            let mut until = until.clone();
            let cancelled = until.wait_for(|at| *at == BootInstant(0));
            let claimed = tokio::select! {
                claimed = claim => claimed,
                _ = cancelled => return Err(StepFailure::new(HookStep::AddressAdd, HookOutcome::TryLater, "cancelled")),
            };
            let Err(error) = claimed else { return Ok(()) };
            let may_retry = deadline < *until.borrow() && BootInstant::now() < retry_until;
            if may_retry && matches!(error, AddressError::Conflict { .. } | AddressError::Late { .. }) {
                continue;
            }
            let outcome = if error.is_retryable() { HookOutcome::Transient } else { HookOutcome::WrongHere };
            return Err(StepFailure::new(HookStep::AddressAdd, outcome, Failure::coded(error.code(), &error)));
        }
    }

    /// Releases the server's addresses, with the `address_del` hook or the built-in step.
    pub(super) async fn release_addresses(&self) -> Result<(), StepFailure> {
        if self.hook_if_any(HookStep::AddressDel, None).await? {
            return Ok(());
        }
        let Some(server) = self.server() else { return Ok(()) };
        let to_failure = |error: AddressError| {
            StepFailure::new(HookStep::AddressDel, HookOutcome::Transient, Failure::coded(error.code(), &error))
        };
        self.addresses.release(&server).await.map_err(to_failure)?;
        self.addresses.check_released(&server, &self.spec.addresses).map_err(to_failure)
    }

    fn server(&self) -> Option<ServerName> {
        ServerName::new(self.order.server.clone()).ok()
    }
}

/// Returns an address with the network fence enabled if the address or the required fence level asks for it.
fn fenced(address: &FloatingAddress, required: FenceLevel) -> FloatingAddress {
    // Above F3, the address has long expired when the leader's wait ends, so a machine does not need nftables.
    let is_implied = required == FenceLevel::F3 || required > FenceLevel::F3 && crate::address::inspect::has_nft();
    FloatingAddress { network_fence: address.network_fence || is_implied, ..address.clone() }
}

#[cfg(test)]
mod tests {
    use leaseward_state::server::Announce;

    use super::*;

    #[test]
    fn required_fence_level_enables_the_network_fence() {
        let address = |network_fence| FloatingAddress {
            ip: "10.0.0.1".into(),
            interface: None,
            announce: Announce::BeforeStart,
            tickle: false,
            network_fence,
        };
        for level in FenceLevel::ALL {
            assert!(fenced(&address(true), level).network_fence);
            let highest = if crate::address::inspect::has_nft() { FenceLevel::F5 } else { FenceLevel::F3 };
            let is_implied = (FenceLevel::F3..=highest).contains(&level);
            assert_eq!(fenced(&address(false), level).network_fence, is_implied, "{level}");
        }
    }
}
