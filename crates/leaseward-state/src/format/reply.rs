//! The replies that are stored as a [`Reply::Version`], though they hold no version.
//!
//! A stored reply does not say which kind it is, so a caller reads it with the method that its command names.

use crate::command::Reply;
use crate::kv::error::KvError;
use crate::kv::reply::TxnOutcome;
use crate::refusal::Refusal;
use crate::token::{FencingToken, Revision};

impl Reply {
    pub(crate) fn from_ttl_ms(ttl_ms: u64) -> Self {
        Self::Version(ttl_ms)
    }

    /// Reads the reply to a change of a session's TTL.
    #[must_use]
    pub fn ttl_ms(&self) -> Option<u64> {
        self.number()
    }

    pub(crate) fn from_token(token: FencingToken) -> Self {
        Self::Version(token.0)
    }

    /// Reads the reply to a report of held mounts.
    #[must_use]
    pub fn token(&self) -> Option<FencingToken> {
        self.number().map(FencingToken)
    }

    pub(crate) fn from_run(began: Revision) -> Self {
        Self::Version(began.0)
    }

    /// Reads the reply to a request for a timer's run, or to its stop: the revision that requested or began the run.
    #[must_use]
    pub fn run(&self) -> Option<Revision> {
        self.number().map(Revision)
    }

    pub(crate) fn from_kv_number(number: i64) -> Self {
        Self::Version(number.cast_unsigned())
    }

    /// Reads the revision or ID in the key-value store's reply to a command other than a transaction.
    ///
    /// # Errors
    /// [`KvError`] if it was refused.
    pub fn kv_number(&self) -> Result<i64, KvError> {
        match self {
            Self::Version(number) => Ok(number.cast_signed()),
            Self::Refused(refusal) => Err(refusal.clone().into()),
            other => Err(Refusal::Invalid(format!("unexpected reply from the key-value store: {other:?}")).into()),
        }
    }

    fn number(&self) -> Option<u64> {
        if let Self::Version(number) = self { Some(*number) } else { None }
    }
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
            return Ok(Self { revision: revision.kv_number()?, succeeded: *succeeded != 0, wrote: *wrote != 0 });
        }
        Ok(Self { revision: reply.kv_number()?, succeeded: true, wrote: true })
    }

    /// The usual outcome needs no allocation.
    pub(crate) fn reply(self) -> Reply {
        if self.succeeded && self.wrote {
            return Reply::from_kv_number(self.revision);
        }
        Reply::Atomic([self.revision, self.succeeded.into(), self.wrote.into()].map(Reply::from_kv_number).into())
    }
}
