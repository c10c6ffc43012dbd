//! Formats the output of `leaseward service`.

use leaseward_http::model::Service;
use serde_json::json;

use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Column, Output, column, field, wide};

/// Prints one service. As a table, it is followed by a table of its replicas.
pub(super) fn print_service(output: &Output, service: &Service) -> Result<(), Diagnostic> {
    printer::object(output, service, &columns())?;
    if service.replicas.is_empty() || !matches!(output, Output::Table | Output::Wide) {
        return Ok(());
    }
    let columns = [
        column("REPLICA", |replica| field(replica, "server")),
        column("STATE", |replica| field(replica, "phase")),
        column("LAG", |replica| field(replica, "lag")),
        column("STATUS", |replica| field(replica, "status")),
    ];
    printer::line("");
    printer::list(output, &json!({ "items": service.replicas }), &columns)
}

pub(super) fn columns() -> Vec<Column> {
    vec![
        column("SERVICE", |service| field(service, "name")),
        column("STATE", |service| field(service, "phase")),
        column("SERVER", |service| field(service, "server")),
        column("MACHINE", |service| field(service, "machine")),
        column("TOKEN", |service| field(service, "token")),
        column("POLICY", |service| field(service, "spec.policy")),
        wide("SINCE", |service| field(service, "since")),
        wide("CANDIDATES", |service| field(service, "spec.candidates")),
        column("STATUS", |service| field(service, "status")),
    ]
}
