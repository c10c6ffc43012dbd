//! A file that stands in for a watchdog device, and records what it is sent.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use leaseward_machine::{BootInstant, Supervisor};
use leaseward_test_support::wait::Wait;

use super::{Fixture, WAIT_MAX};

/// The shortest timeout that a device accepts.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Device(pub(crate) PathBuf);

impl Device {
    pub(crate) fn new(fixture: &Fixture) -> Self {
        let path = fixture.path().join("watchdog");
        fs::write(&path, "").unwrap();
        Self(path)
    }

    pub(crate) async fn guard(&self, supervisor: &Supervisor) {
        let promised = supervisor.guard(Some((self.0.clone(), TIMEOUT))).await.unwrap();
        assert_eq!(promised, None, "a file earns no fence level");
    }

    pub(crate) fn sent(&self) -> Vec<u8> {
        fs::read(&self.0).unwrap()
    }

    pub(crate) fn is_disarmed(&self) -> bool {
        self.sent().last() == Some(&b'V')
    }

    /// Returns whether the device is sent anything within its timeout.
    pub(crate) async fn is_fed(&self) -> bool {
        let (before, until) = (self.sent().len(), BootInstant::now() + TIMEOUT);
        while self.sent().len() == before && BootInstant::now() < until {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        self.sent().len() > before
    }

    pub(crate) async fn until_disarmed(&self) {
        let mut wait = Wait::within(WAIT_MAX);
        while !self.is_disarmed() {
            assert!(wait.again().await, "the watchdog was not disarmed");
        }
    }

    /// Waits until a real device would have reset the machine, which must be after `deadline`.
    pub(crate) async fn until_starved(&self, deadline: BootInstant) {
        while self.is_fed().await {
            assert!(BootInstant::now() < deadline + WAIT_MAX, "the keepalives did not stop");
        }
        assert!(deadline < BootInstant::now(), "the keepalives stopped while the lease was held");
        assert!(!self.is_disarmed(), "the watchdog was disarmed");
    }
}
