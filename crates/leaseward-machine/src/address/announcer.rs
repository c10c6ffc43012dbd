//! The ARP/NA announcer: announces an address that moves to this machine, and repeats that ever more rarely.
//!
//! Invariant: nothing is sent after the address's deadline or once its release has begun. These frames bypass the
//! network fence, and an announcement by a former owner would take traffic from the new one.

use std::io;
use std::sync::{Arc, Mutex};

use leaseward_os::spawn;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::record::AddressId;
use super::{Addresses, Inner, frame, wire};
use crate::limits::{ADDRESS_PAUSE_FIRST, ADDRESS_PAUSE_MAX, TICKLE_ROUNDS};
use crate::os::clock::BootInstant;

/// Allows announcements until the address's deadline.
#[derive(Debug)]
pub(super) struct AnnounceGate(Mutex<BootInstant>);

impl AnnounceGate {
    pub(super) fn closed() -> Self {
        Self(Mutex::new(BootInstant(0)))
    }

    pub(super) fn open_until(&self, until: BootInstant) {
        *self.0.lock().expect("lock is not poisoned") = until;
    }

    /// Closes the gate. Blocks until a send in progress has finished.
    pub(super) fn close(&self) {
        self.open_until(BootInstant(0));
    }

    /// Runs `send` unless the deadline has passed. The lock keeps the gate from closing meanwhile.
    pub(super) fn pass(&self, send: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let until = self.0.lock().expect("lock is not poisoned");
        if BootInstant::now() < *until { send() } else { Ok(()) }
    }
}

/// Starts a task that announces an address until it is aborted or `owner` is dropped. Must be called within the runtime.
pub(super) fn start(owner: &Arc<Inner>, id: AddressId) -> AbortHandle {
    let owner = Arc::downgrade(owner);
    spawn(async move {
        let (mut pause, mut round) = (ADDRESS_PAUSE_FIRST, 0_u32);
        while let Some(inner) = owner.upgrade() {
            if let Err(error) = announce(Addresses { inner }, &id, round < TICKLE_ROUNDS).await {
                tracing::warn!(ip = %id, %error, "failed to announce the address");
            }
            sleep(pause).await;
            (pause, round) = (ADDRESS_PAUSE_MAX.min(pause * 2), round.saturating_add(1));
        }
    })
    .abort_handle()
}

async fn announce(owner: Addresses, id: &AddressId, should_tickle: bool) -> io::Result<()> {
    let links = owner.inner.worker.links().await?;
    let (held, clients) = {
        let state = owner.state();
        let Some(held) = state.held.get(id).cloned() else { return Ok(()) };
        let clients = state.connections.get(&held.record.server).filter(|_| should_tickle && held.record.tickle);
        (held, clients.into_iter().flatten().filter(|it| it.local.ip() == id.ip).copied().collect::<Vec<_>>())
    };
    held.gate.pass(|| {
        links.find_floating(id, held.prefix).try_for_each(|(link, _)| {
            let frames = link.mac.into_iter().flat_map(|mac| frame::announcements(mac, id.ip, link.forwards_ipv6));
            frames.into_iter().try_for_each(|frame| owner.inner.sender.send(link, &frame))?;
            wire::tickle(link, &clients)
        })
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use super::*;

    #[test]
    fn nothing_is_announced_after_the_deadline_or_the_release() {
        let (gate, sent) = (AnnounceGate::closed(), Cell::new(0));
        let send = || {
            sent.set(sent.get() + 1);
            Ok(())
        };
        gate.pass(send).unwrap();
        gate.open_until(BootInstant::now() - Duration::from_millis(1));
        gate.pass(send).unwrap();
        assert_eq!(sent.get(), 0);
        gate.open_until(BootInstant::now() + Duration::from_secs(60));
        gate.pass(send).unwrap();
        gate.close();
        gate.pass(send).unwrap();
        assert_eq!(sent.get(), 1);
    }
}
