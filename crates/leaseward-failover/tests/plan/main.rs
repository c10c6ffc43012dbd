//! Pure tests of the failover planner.

mod brakes;
mod care;
mod sane;
mod slots;
mod stories;
mod world;
