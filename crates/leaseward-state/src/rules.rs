//! Lets a test disable rule R7, to show that it detects the violation. The rule refuses a fenced write whose token
//! is not the current one.
//!
//! Invariant: the rule can be disabled only in a test build, and only on the calling thread.

/// Returns whether a test has switched the rule off.
#[cfg(not(feature = "mutants"))]
pub(crate) const fn forgets_tokens() -> bool {
    false
}

#[cfg(feature = "mutants")]
pub use switch::forget_tokens;
#[cfg(feature = "mutants")]
pub(crate) use switch::forgets_tokens;

#[cfg(feature = "mutants")]
mod switch {
    use std::cell::Cell;

    thread_local! {
        static FORGETS: Cell<bool> = const { Cell::new(false) };
    }

    pub(crate) fn forgets_tokens() -> bool {
        FORGETS.get()
    }

    /// Switches the rule off on this thread, or on again.
    pub fn forget_tokens(forget: bool) {
        FORGETS.set(forget);
    }
}
