//! Formats the output of `leaseward service`.

use crate::output::printer::{Column, column, field, wide};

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
