//! How the kernel calls the capabilities without naming them.

use super::State;
use crate::clock_step::ClockStep;
use crate::event::Event;
use crate::lease::GrantEnd;
use crate::name::{LeaseName, MachineName};
use crate::session::{Session, SessionEnd};

/// A part of the state with its own tables and rules.
pub(crate) trait Capability {
    const HOOKS: Hooks;
}

/// A capability's reactions to changes outside it. They run in the order of the list in `state.rs`.
#[derive(Clone, Copy)]
pub(crate) struct Hooks {
    /// Rebuilds what is not stored, after all records are loaded.
    pub(crate) loaded: fn(&mut State),
    /// Returns the first invariant that does not hold.
    pub(crate) check_invariants: fn(&State) -> Result<(), String>,
    /// A session was removed. Its leases end next.
    pub(crate) session_ended: fn(&mut State, &Session, SessionEnd),
    /// A lease has lost its session. Returns true if the lease is the capability's, which then ends the grant itself.
    pub(crate) lease_orphaned: fn(&mut State, &Orphan<'_>, &mut Vec<Event>) -> bool,
    /// A grant has ended. Returns true if work under it may still run, which delays the next grant.
    pub(crate) grant_ended: fn(&mut State, &LeaseName, &mut Vec<Event>) -> bool,
    /// A machine is about to be removed.
    pub(crate) machine_removed: fn(&mut State, &MachineName, &mut Vec<Event>),
    /// The wall clock was stepped. Deadlines, and times that count in a window, must move with it.
    pub(crate) clock_stepped: fn(&mut State, ClockStep),
    /// A command was applied, with these events.
    pub(crate) applied: fn(&mut State, &mut Vec<Event>),
    /// A new generation begins from the second state, that of a backup. Only the sessions of key leases remain.
    pub(crate) restored: fn(&mut State, &State, &mut Vec<Event>),
}

impl Hooks {
    pub(crate) const NONE: Self = Self {
        loaded: |_| (),
        check_invariants: |_| Ok(()),
        session_ended: |_, _, _| (),
        lease_orphaned: |_, _, _| false,
        grant_ended: |_, _, _| false,
        machine_removed: |_, _, _| (),
        clock_stepped: |_, _| (),
        applied: |_, _| (),
        restored: |_, _, _| (),
    };
}

/// A lease whose session has ended.
pub(crate) struct Orphan<'a> {
    pub(crate) lease: &'a LeaseName,
    pub(crate) why: GrantEnd,
    /// The session's TTL.
    pub(crate) ttl_ms: u64,
}
