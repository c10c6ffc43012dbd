//! Prints the outcome of an action, which [`leaseward_http::outcome`] has decided.

use leaseward_http::model::{ActionOutcome, OperationPhase};
use leaseward_state::Code;

use super::diagnostic::Diagnostic;
use super::printer::note;

/// Prints an outcome with its warnings. Returns an error unless the action is done.
pub(crate) fn report(outcome: ActionOutcome) -> Result<(), Diagnostic> {
    let ActionOutcome { phase, sentence, code, because, warnings, hints } = outcome;
    warnings.iter().for_each(|warning| note!("warning: {warning}"));
    if phase == OperationPhase::Done {
        note!("✓ {sentence}");
        return Ok(());
    }

    let error = Diagnostic::new(code.unwrap_or_else(|| Code::OutcomeUnknown.into()), sentence);
    let error = if because.is_empty() { error } else { error.cause(because.join("; ")) };
    let width = hints.iter().map(|hint| hint.command.len()).max().unwrap_or(0);
    Err(hints.iter().fold(error, |error, hint| error.hint(format!("{:width$}      {}", hint.command, hint.why))))
}
