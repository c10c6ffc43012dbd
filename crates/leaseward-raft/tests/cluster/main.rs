//! Three nodes in one process, with real disks and real sockets.

mod nodes;

/// A stall of half a second starts an election, and most of these tests rely on knowing the leader.
#[path = "."]
mod timed {
    mod agree;
    mod disks;
    mod restored;
    mod upgrade;
}
