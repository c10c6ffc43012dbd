//! The kernel timer that kills the shim at the deadline.
//!
//! Invariant: the stored deadline is armed and never moves backwards. It is absolute on `CLOCK_BOOTTIME`, so a deadline
//! that passes during suspend fires on resume.

use nix::errno::Errno;
use nix::sys::signal::{SigEvent, SigevNotify, Signal};
use nix::sys::time::{TimeSpec, TimeValLike};
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;

use crate::os::clock::BootInstant;

/// Kills this process at the deadline.
pub(super) struct KillTimer {
    /// `None` only in the test mutant.
    timer: Option<Timer>,
    deadline: BootInstant,
}

impl KillTimer {
    /// Arms the timer. A deadline that has passed kills the process at once.
    pub(super) fn arm(deadline: BootInstant, kernel_timer: bool) -> Result<Self, Errno> {
        let event = SigEvent::new(SigevNotify::SigevSignal { signal: Signal::SIGKILL, si_value: 0 });
        let timer = kernel_timer.then(|| Timer::new(ClockId::CLOCK_BOOTTIME, event)).transpose()?;
        let mut armed = Self { timer, deadline };
        armed.set(deadline)?;
        Ok(armed)
    }

    /// Moves the deadline forward, and ignores an earlier one. Returns the armed deadline.
    pub(super) fn extend(&mut self, deadline: BootInstant) -> Result<BootInstant, Errno> {
        if deadline > self.deadline {
            self.set(deadline)?;
        }
        Ok(self.deadline)
    }

    fn set(&mut self, deadline: BootInstant) -> Result<(), Errno> {
        debug_assert!(deadline >= self.deadline, "a deadline never moves backwards");
        if let Some(timer) = &mut self.timer {
            // Zero would disarm it.
            let at = TimeSpec::nanoseconds(i64::try_from(deadline.0.max(1)).map_err(|_| Errno::EINVAL)?);
            timer.set(Expiration::OneShot(at), TimerSetTimeFlags::TFD_TIMER_ABSTIME)?;
        }
        self.deadline = deadline;
        Ok(())
    }

    pub(super) fn deadline(&self) -> BootInstant {
        self.deadline
    }

    /// Returns the deadline if the shim's own loop must enforce it, because there is no kernel timer.
    pub(super) fn unarmed_deadline(&self) -> Option<BootInstant> {
        self.timer.is_none().then_some(self.deadline)
    }
}
