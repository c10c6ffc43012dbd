//! Names the clocks that the kernel or a simulated host provides.

/// The system clocks that Leaseward reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockKind {
    /// Never adjusted. Stops while the machine is suspended.
    Raw,
    /// Slewed by time synchronisation. Stops while the machine is suspended.
    Monotonic,
    /// Like [`ClockKind::Monotonic`], but keeps running while the machine is suspended.
    Boot,
    /// The time since the Unix epoch. It can be stepped in either direction.
    Wall,
}
