//! The replies of the key-value store. They are stored for retries, so they hold only numbers.

use super::error::KvError;
use crate::command::Reply;
use crate::refusal::Refusal;

/// What a committed transaction did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TxnOutcome {
    /// The store's revision afterwards.
    pub revision: i64,
    /// Whether its conditions held.
    pub succeeded: bool,
    /// Whether it changed a key, and so made `revision`.
    pub wrote: bool,
}

impl TxnOutcome {
    /// Reads the reply to a transaction.
    ///
    /// # Errors
    /// [`KvError`] if it was refused.
    pub fn of(reply: &Reply) -> Result<Self, KvError> {
        if let Reply::Atomic(parts) = reply
            && let [revision, Reply::Version(succeeded), Reply::Version(wrote)] = &parts[..]
        {
            return Ok(Self { revision: number_of(revision)?, succeeded: *succeeded != 0, wrote: *wrote != 0 });
        }
        Ok(Self { revision: number_of(reply)?, succeeded: true, wrote: true })
    }

    /// The usual outcome needs no allocation.
    pub(super) fn reply(self) -> Reply {
        if self.succeeded && self.wrote {
            return number(self.revision);
        }
        Reply::Atomic(vec![number(self.revision), number(self.succeeded.into()), number(self.wrote.into())])
    }
}

pub(super) fn number(number: i64) -> Reply {
    Reply::Version(number.cast_unsigned())
}

/// Reads the reply to a command other than a transaction.
///
/// # Errors
/// [`KvError`] if it was refused.
pub fn number_of(reply: &Reply) -> Result<i64, KvError> {
    match reply {
        Reply::Version(number) => Ok(number.cast_signed()),
        Reply::Refused(refusal) => Err(refusal.clone().into()),
        other => Err(Refusal::Invalid(format!("unexpected reply from the key-value store: {other:?}")).into()),
    }
}
