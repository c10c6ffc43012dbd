//! Keeps a database URL that was typed in the wrong place out of the error message.

/// Returns whether the text could contain a connection string with a password.
pub(crate) fn may_be_in(text: &str) -> bool {
    let is_assigned = text.split("password").skip(1).any(|rest| rest.trim_start().starts_with('='));
    is_assigned || text.split_once("://").is_some_and(|(_, rest)| rest.contains('@'))
}

/// Replaces a usage error that may quote a password with one that only names its kind.
pub(crate) fn hide(error: clap::Error) -> clap::Error {
    if !error.use_stderr() || !error.context().any(|(_, value)| may_be_in(&value.to_string())) {
        return error;
    }
    let advice = "It is not shown, because it may hold a password. A database URL goes after --pg, in quotes.";
    clap::Error::raw(error.kind(), format!("{}\n\n{advice}\n", error.kind()))
}
