//! Names the clocks that the kernel or a simulated host provides.

/// The system clocks that Leaseward reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockKind {
    /// Not steered by anybody; stops while the machine sleeps.
    Raw,
    /// Steered by time synchronisation; stops while the machine sleeps.
    Monotonic,
    /// As [`ClockKind::Monotonic`], and goes on while the machine sleeps.
    Boot,
    /// Since 1970, and stepped at will.
    Wall,
}
