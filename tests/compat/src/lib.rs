//! Compiles the Rust examples and samples of the latest release's user docs against the current crates.
//!
//! If this crate does not compile, a program that follows those docs breaks too. Change the library, not the copies.
#![allow(warnings, clippy::all, reason = "the copies are compiled, not run, and never edited")]

#[rustfmt::skip]
#[path = "../3936adf4/rust/mod.rs"]
mod released;
