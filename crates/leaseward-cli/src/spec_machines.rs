//! Warns about misspelled machines in a spec of any kind.
//!
//! The cluster refuses a spec only if none of its candidates could run it, because the others may join later.

use leaseward_http::desired::Spec;
use leaseward_http::model::MachineList;

use crate::output::printer::note;
use crate::session::Session;

/// Returns the machines that a spec names.
pub(crate) fn named_by(spec: &Spec) -> &[String] {
    match spec {
        Spec::Policy(file) => &file.candidates,
        Spec::Server(file) => &file.candidates,
        Spec::Timer(file) if !file.command.is_empty() => &file.candidates,
        // These name programs or servers, or select machines by their labels.
        Spec::Timer(_) | Spec::Service(_) | Spec::Set(_) | Spec::Receiver(_) => &[],
    }
}

/// Warns about each list of candidates that has both known and unknown machines. Each list follows its origin.
pub(crate) async fn warn_about_unknown(session: &Session, lists: &[(&str, &[String])]) {
    if lists.iter().all(|(_, candidates)| candidates.len() < 2) {
        return;
    }
    let Ok(machines) = session.api.list::<MachineList>("/v1/machines").await else { return };
    for (origin, candidates) in lists {
        let unknown = candidates.iter().filter(|name| machines.items.iter().all(|machine| machine.name != **name));
        let unknown: Vec<_> = unknown.map(|name| format!("{name}: unknown machine")).collect();
        if (1..candidates.len()).contains(&unknown.len()) {
            note!("warning: {origin}: `candidates`: {}", unknown.join("; "));
        }
    }
}
