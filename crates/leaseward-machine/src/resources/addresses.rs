//! Claims a server's addresses before it starts, keeps them while it runs, and releases them after it exits.
//!
//! Invariants:
//! - All operations are idempotent.
//! - An unconfirmed release is a failure, and the server's exit is not reported until the release succeeds.
//! - Work for a running server holds its hook lock, and begins only before the deadline. So the release follows it.

use std::time::Duration;

use futures_util::future::join_all;
use leaseward_state::Failure;
use leaseward_state::name::ServerName;
use leaseward_state::server::{Announce, FenceLevel, FloatingAddress, HookStep};
use tokio::sync::Mutex;
use tracing::warn;

use super::{DeadlineWatch, ServerResources, StepFailure};
use crate::address::AddressError;
use crate::hook::outcome::HookOutcome;
use crate::limits::{ADDRESS_CONFLICT_TIMEOUT, ADDRESSES_PROBED_MAX};
use crate::os::clock::BootInstant;

/// The result of work on a running server's addresses.
#[derive(Default)]
pub(crate) struct Kept {
    /// The addresses of the spec that the server lacks. `None` if it may hold others too, or if a hook has them.
    pub(crate) unclaimed: Option<Vec<FloatingAddress>>,
    /// What has failed, as the rest of a sentence about the server.
    pub(crate) problem: Option<String>,
}

impl ServerResources {
    /// Claims the server's addresses, with the `address_add` hook or the built-in step.
    pub(super) async fn claim_addresses(&self, until: &DeadlineWatch) -> Result<(), StepFailure> {
        match self.hook_if_any(HookStep::AddressAdd, Some(until)).await {
            Ok(false) => {}
            // If the API has failed the move, the address still leads here. The repeats report the failure.
            Err(failure) if self.is_rolled_back && !failure.outcome.is_permanent_here() => {
                warn!(
                    server = self.order.server,
                    why = failure.why.public(),
                    "address_add failed in a rollback; starting anyway"
                );
                return Ok(());
            }
            result => return result.map(drop),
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

    /// Runs `address_add` again, which undoes a late request of another machine.
    pub(crate) async fn repeat_address_add(&self, until: &DeadlineWatch) -> Kept {
        let Some(mut program) = self.hook_program(HookStep::AddressAdd, Some(until)) else { return Kept::default() };
        // An API that takes the ID as an idempotency key must not drop the request.
        let id = format!("{}:{}", self.operation(HookStep::AddressAdd), BootInstant::now().0);
        program.environment.insert("LEASEWARD_OPERATION_ID".to_owned(), id);
        let failure = self.run(program, Some(until)).await.err();
        let problem = failure.map(|it| format!("may be unreachable, because address_add fails: {}", it.why.public()));
        Kept { unclaimed: None, problem }
    }

    /// Gives a running server the addresses of the spec. `claimed` has the settings with which it got its present ones.
    pub(crate) async fn change_addresses(
        &self,
        claimed: &Mutex<Vec<FloatingAddress>>,
        is_ready: bool,
        until: &DeadlineWatch,
    ) -> Kept {
        let _guard = self.hook_lock.lock().await;
        let is_valid = || BootInstant::now() < *until.borrow();
        let Some(server) = self.server().filter(|_| is_valid()) else { return Kept::default() };
        let (wanted, mut claimed) = (&self.spec.addresses, claimed.lock().await);
        let describe = |error: AddressError| Failure::coded(error.code(), &error);

        // The release comes first, because an address may be moving to another interface.
        claimed.retain(|address| wanted.contains(address));
        let released = self.addresses.release_except(&server, wanted).await;

        // A held address is claimed again only for new settings, and alone, because its renewal waits meanwhile.
        let is_held = |it: &FloatingAddress| self.addresses.check_released(&server, std::slice::from_ref(it)).is_err();
        claimed.retain(is_held);
        let (held, new): (Vec<_>, Vec<_>) =
            wanted.iter().filter(|it| !claimed.contains(it)).partition(|it| is_held(it));
        let mut failure = None;
        for batch in new.chunks(ADDRESSES_PROBED_MAX).chain(held.chunks(1)) {
            if !is_valid() {
                return Kept::default();
            }
            // No claim is cancelled, because it could then add its address after the teardown.
            let results = join_all(batch.iter().map(|it| self.add_address(&server, it, is_ready, until))).await;
            for (address, result) in batch.iter().zip(results) {
                match result {
                    Ok(()) => claimed.push((*address).clone()),
                    Err(error) => failure = failure.or(Some(error)),
                }
            }
        }

        let unclaimed = released.is_ok().then(|| new.into_iter().filter(|it| !claimed.contains(it)).cloned().collect());
        let unreleased = released.err().map(|error| format!("cannot release a removed address: {}", describe(error)));
        let lacking =
            failure.map(|error| format!("lacks an address, and cannot start without it: {}", describe(error)));
        Kept { unclaimed, problem: unreleased.or(lacking) }
    }

    /// Makes one attempt to claim an address for a running server.
    async fn add_address(
        &self,
        server: &ServerName,
        address: &FloatingAddress,
        is_ready: bool,
        until: &DeadlineWatch,
    ) -> Result<(), AddressError> {
        let announce = if is_ready { Announce::BeforeStart } else { address.announce };
        let address = FloatingAddress { announce, ..fenced(address, self.spec.requires_fence) };
        let deadline = *until.borrow();
        self.addresses.claim(server, self.order.token, &address, deadline, Duration::ZERO).await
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
        drop(self.hook_lock.lock().await);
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
