//! Prints the predicted effect of a dry run or of `whatif`.

use leaseward_http::model::Prediction;

use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, column, field, line};

/// Prints a prediction.
pub(crate) fn show(output: &Output, prediction: &Prediction) -> Result<(), Diagnostic> {
    match output {
        Output::Table | Output::Wide => {
            text(prediction).iter().for_each(|text| line(text));
            Ok(())
        }
        _ => printer::object(output, prediction, &[column("WOULD", |row| field(row, "sentence"))]),
    }
}

/// Formats a prediction as lines of text.
pub(crate) fn text(prediction: &Prediction) -> Vec<String> {
    let mut lines = vec![prediction.sentence.clone()];
    lines.extend(prediction.servers.iter().map(|server| format!("  {}", server.sentence)));
    lines
}
