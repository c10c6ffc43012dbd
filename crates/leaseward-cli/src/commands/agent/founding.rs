//! Keeps a node that has lost its data from creating a second cluster.
//!
//! Such a node looks new, but the machines of its cluster still call its peer address. They stop once an operator
//! removes the node, while its settings still say that it is the first. So the finding is recorded in a file.

use std::net::TcpListener;

use leaseward_raft::check_no_cluster;
use leaseward_state::Code;

use crate::output::diagnostic::Diagnostic;
use crate::settings::Settings;

/// The file in the data directory that records the finding.
const CLUSTER_EXISTS: &str = "cluster-exists";

/// Listens on `port` for two seconds, and fails if a machine of a cluster calls, or has called in an earlier run.
pub(crate) async fn check(settings: &Settings, port: &TcpListener) -> Result<(), Diagnostic> {
    let record = settings.node.data.join(CLUSTER_EXISTS);
    let reason = match std::fs::read_to_string(&record) {
        Ok(reason) => reason,
        Err(_) => match check_no_cluster(&settings.replica().0, Some(port), &[]).await {
            Ok(()) => return Ok(()),
            Err(error) if error.code() != Code::AlreadyExists => {
                return Err(Diagnostic::new(error.code(), error.to_string()));
            }
            Err(found) => {
                // Without the record, the next start only listens again.
                std::fs::create_dir_all(&settings.node.data)
                    .and_then(|()| std::fs::write(&record, found.to_string()))
                    .ok();
                found.to_string()
            }
        },
    };

    Err(Diagnostic::new(Code::AlreadyExists, reason)
        .hint("leaseward join ADDRESS --token TOKEN      return to a cluster with TLS; create the token with --replace")
        .hint("leaseward join ADDRESS --replace          return to a cluster in plaintext")
        .hint(format!("to start over, stop the other machines and delete {}", record.display())))
}
