//! Keeps a database URL that was typed in the wrong place out of the error message.

pub(crate) use leaseward_state::value::may_hold_password as may_be_in;

/// Replaces a usage error that may quote a password with one that only names its kind.
pub(crate) fn hide(error: clap::Error) -> clap::Error {
    if !error.use_stderr() || !error.context().any(|(_, value)| may_be_in(&value.to_string())) {
        return error;
    }
    let advice = "It is not shown, because it may hold a password. A database URL goes after --pg, in quotes.";
    clap::Error::raw(error.kind(), format!("{}\n\n{advice}\n", error.kind()))
}
