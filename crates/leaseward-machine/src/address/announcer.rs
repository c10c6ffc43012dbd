//! The ARP/NA announcer: sends a burst when an address moves to this machine, then one announcement a minute.
//!
//! Invariant: nothing is sent after the address's deadline or once its release has begun. These frames bypass the
//! network fence, and an announcement by a former owner would take traffic from the new one.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};

use leaseward_os::spawn;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::link::Links;
use super::{Inner, blocking, wire};
use crate::limits::{ADDRESS_BURST, ADDRESS_REFRESH};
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
    fn pass(&self, send: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let until = self.0.lock().expect("lock is not poisoned");
        if BootInstant::now() < *until { send() } else { Ok(()) }
    }
}

/// Starts a task that announces `ip` until it is aborted or `owner` is dropped. Must be called within the runtime.
pub(super) fn start(owner: &Arc<Inner>, ip: IpAddr, gate: Arc<AnnounceGate>) -> AbortHandle {
    let owner = Arc::downgrade(owner);
    spawn(async move {
        let start = Instant::now();
        for after in ADDRESS_BURST {
            sleep_until(start + after).await;
            announce(&owner, ip, &gate, true).await;
        }
        while owner.strong_count() > 0 {
            sleep(ADDRESS_REFRESH).await;
            announce(&owner, ip, &gate, false).await;
        }
    })
    .abort_handle()
}

async fn announce(owner: &Weak<Inner>, ip: IpAddr, gate: &Arc<AnnounceGate>, should_tickle: bool) {
    let Some(owner) = owner.upgrade() else { return };
    let gate = Arc::clone(gate);
    let announce = move || {
        let links = Links::read()?;
        for link in links.with_host_prefix(ip) {
            wire::announce(link, ip)?;
            if should_tickle {
                wire::tickle(&owner.connections_to_tickle(ip))?;
            }
        }
        Ok(())
    };
    if let Err(error) = blocking(move || gate.pass(announce)).await {
        tracing::warn!(%ip, %error, "failed to announce the address");
    }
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
