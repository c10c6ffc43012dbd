//! Lets the benchmark of the state machine apply entries.

use crate::consensus::state_machine::StateMachine;
use crate::stored::Entry;
use crate::types::BatchReplies;
use crate::{BoxedFuture, codec};

/// Decodes and applies one log entry on the caller's thread.
///
/// # Panics
/// If the bytes are not an entry.
pub fn apply_encoded<'a>(machine: &'a mut StateMachine, bytes: &[u8]) -> BoxedFuture<'a, BatchReplies> {
    let entry: Entry = codec::decode("entry", bytes).expect("the bytes are an entry");
    machine.applies_inline = true;
    Box::pin(async { machine.apply_all(vec![entry]).await.remove(0) })
}
