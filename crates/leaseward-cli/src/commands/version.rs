//! `leaseward version --check-cluster`: compares every node's version with this program's.

use leaseward_http::model::NodeList;

use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, column, field};
use crate::session::Session;

/// Shows the version of every node. Exits with 1 if one does not respond or has another version.
pub(crate) async fn run(session: &Session) -> Result<u8, Diagnostic> {
    let cli_version = env!("CARGO_PKG_VERSION");
    let nodes: NodeList = session.api.list("/v1/nodes").await?;
    let all_match = nodes.items.iter().all(|node| node.version.as_deref() == Some(cli_version));
    if matches!(session.output, Output::Table | Output::Wide) {
        printer::line(&format!("leaseward {cli_version}"));
    }
    let columns = [column("NODE", |node| field(node, "name")), column("VERSION", |node| field(node, "version"))];
    printer::list(&session.output, &nodes, &columns)?;
    Ok(u8::from(!all_match))
}
