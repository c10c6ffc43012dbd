//! Why a guarded command did not start, with the detail that selects the exit status of `leaseward run`.

use std::io::ErrorKind;

use crate::error::Error;

/// Why a guarded command did not start.
#[derive(Debug)]
pub struct SpawnError {
    /// The code and the message.
    pub error: Error,
    /// Why the kernel did not execute the command. `None` if an earlier step failed.
    pub exec: Option<ErrorKind>,
}

impl From<Error> for SpawnError {
    fn from(error: Error) -> Self {
        Self { error, exec: None }
    }
}
