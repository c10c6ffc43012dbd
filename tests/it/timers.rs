//! Timers with real agents and library workers.

mod commands;
mod faults;
mod handlers;
