//! Formats the output of `leaseward kv`.

use std::io::{IsTerminal, stdout};

use leaseward_http::model::{KvKey, KvStatus, KvWritten};
use serde_json::Value;

use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Column, Output, column, field, note, wide};

pub(super) fn columns() -> Vec<Column> {
    vec![
        column("KEY", |key| field(key, "name")),
        column("BYTES", |key| field(key, "size")),
        column("MOD REVISION", |key| field(key, "mod_revision")),
        wide("CREATE REVISION", |key| field(key, "create_revision")),
        wide("VERSION", |key| field(key, "version")),
        column("LEASE", |key| field(key, "lease")),
    ]
}

/// Prints a key. `repeats` says that more output follows it.
pub(super) fn key(output: &Output, key: KvKey, repeats: bool) -> Result<(), Diagnostic> {
    if *output != Output::Table {
        return printer::object(output, &key, &columns());
    }
    let mut value = key.value.map_or(key.value_base64.unwrap_or_default().0, String::into_bytes);
    if (repeats || stdout().is_terminal()) && !value.ends_with(b"\n") {
        value.push(b'\n');
    }
    printer::content(&value);
    Ok(())
}

pub(super) fn written(output: &Output, written: &KvWritten, description: &str) -> Result<(), Diagnostic> {
    if !matches!(output, Output::Table | Output::Wide) {
        return printer::object(output, written, &[]);
    }
    note!("✓ {description} at revision {}", written.revision);
    Ok(())
}

pub(super) fn status(output: &Output, status: &KvStatus) -> Result<(), Diagnostic> {
    let columns = [
        column("STATE", |status| if status["importing"] == true { "importing" } else { "ready" }.to_owned()),
        column("KEYS", |status| field(status, "keys")),
        column("LEASES", |status| field(status, "leases")),
        column("SIZE", |status| size(&status["bytes"])),
        column("QUOTA", |status| size(&status["quota_bytes"])),
        column("REVISION", |status| field(status, "revision")),
        wide("COMPACTED", |status| field(status, "compact_revision")),
        wide("HISTORY", |status| size(&status["history_bytes"])),
    ];
    printer::object(output, status, &columns)
}

pub(crate) fn size(bytes: &Value) -> String {
    match bytes.as_f64().unwrap_or_default() / 1024.0 {
        kib if kib < 1024.0 => format!("{kib:.1} KiB"),
        kib => format!("{:.1} MiB", kib / 1024.0),
    }
}
