//! Pure tests of the failover planner.

mod backoff;
mod brakes;
mod care;
mod clock_steps;
mod drains;
mod groups;
mod network;
mod random_groups;
mod run;
mod sane;
mod services;
mod slots;
mod standby;
mod stories;
mod world;
