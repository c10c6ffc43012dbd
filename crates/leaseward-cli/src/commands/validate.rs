//! `leaseward validate`: checks specs without a cluster, or prints their JSON Schema.

use std::path::{Path, PathBuf};

use leaseward_http::desired::{Kind, json_schema};
use leaseward_state::Code;

use crate::desired::load::load_offline;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, note};
use crate::spec_file;

pub(crate) fn run(paths: &[PathBuf], schema: Option<&str>) -> Result<(), Diagnostic> {
    if let Some(kind_name) = schema {
        let kind = match kind_name {
            "server" => Kind::Server,
            "service" => Kind::Service,
            "timer" => Kind::Timer,
            "config" | "set" => Kind::Set,
            "receiver" | "notify" => Kind::Receiver,
            _ => Kind::Policy,
        };
        printer::document_line(&format!("{:#}", json_schema(kind)));
    }
    let mut errors: Vec<_> = paths.iter().filter_map(|path| check(path).err()).collect();
    let last = errors.pop();
    errors.iter().for_each(printer::error);
    last.map_or(Ok(()), Err)
}

fn check(path: &Path) -> Result<(), Diagnostic> {
    let origin = spec_file::origin(path);
    match load_offline(path)?.as_slice() {
        [] => {
            return Err(Diagnostic::new(Code::Invalid, format!("{origin} contains no specs"))
                .hint("check the path, or add a file such as servers/NAME.toml"));
        }
        [only] => note!("✓ {origin}: 1 valid {} spec", only.spec.kind()),
        specs => note!("✓ {origin}: {} valid specs", specs.len()),
    }
    Ok(())
}
