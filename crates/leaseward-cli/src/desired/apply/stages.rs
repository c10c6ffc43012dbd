//! Splits the changes of `apply --one-at-a-time` into stages, each of which the cluster accepts after those before it.
//!
//! Invariant: a server or a service is never created before one is removed, because it may be a renamed copy.

use leaseward_http::desired::Kind;
use leaseward_http::model::{ApplyPlan, Predicted, ServerList, ServerPhase};
use leaseward_state::Code;

use crate::desired::diff::Difference;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::note;

/// Returns the stages in order. `check` plans some changes against the cluster as it is now.
pub(super) async fn stages<'a>(
    changes: &[&'a Difference],
    full_plan: &ApplyPlan,
    live: &ServerList,
    check: impl AsyncFn(&[&'a Difference]) -> Result<(), Diagnostic>,
) -> Result<Vec<Vec<&'a Difference>>, Diagnostic> {
    let (mut open, mut stages) = (preferred_order(changes, full_plan, live), Vec::new());
    while open.len() > 1 {
        // A change may need a later one, such as the server that it starts after.
        let mut accepted = None;
        for (index, stage) in open.iter().enumerate() {
            match check(&[stages.concat(), stage.clone()].concat()).await {
                Ok(()) => {
                    accepted = Some(index);
                    break;
                }
                Err(error) if matches!(error.exit_code(), 4 | 6 | 7) || error.code == Code::VersionConflict => {
                    return Err(error);
                }
                Err(_) => {}
            }
        }
        let Some(index) = accepted else {
            note!("warning: the last step has several restarts, because each needs another");
            break;
        };
        stages.push(open.remove(index));
    }
    stages.push(open.concat());
    Ok(stages)
}

/// Returns what interrupts no server, then each changed server, and then what cannot be undone.
fn preferred_order<'a>(
    changes: &[&'a Difference],
    full_plan: &ApplyPlan,
    live: &ServerList,
) -> Vec<Vec<&'a Difference>> {
    let server = |name: &str| live.items.iter().chain(&live.per_machine).find(|server| server.name == name);
    let is_affected = |change: &Difference| {
        let instances = server(&change.name).map_or(&[][..], |stored| &stored.instances);
        full_plan.servers.iter().any(|Predicted { server, .. }| *server == change.name || instances.contains(server))
    };
    let runs = |change: &Difference| matches!(change.kind, Kind::Server | Kind::Service);
    let removes_a_running_kind = changes.iter().any(|change| change.file.is_none() && runs(change));

    let (mut first, mut restarts, mut last) = (Vec::new(), Vec::new(), Vec::new());
    for &change in changes {
        match (&change.live, &change.file) {
            (_, None) => last.push(change),
            (None, _) if runs(change) && removes_a_running_kind => last.push(change),
            (Some(_), _) if change.kind == Kind::Server && is_affected(change) => restarts.push(change),
            _ => first.push(change),
        }
    }
    // A server that is down has nothing to lose, and shows whether the fix works.
    restarts.sort_by_key(|change| server(&change.name).is_some_and(|stored| stored.phase == ServerPhase::Running));
    let stages = [first].into_iter().chain(restarts.into_iter().map(|change| vec![change])).chain([last]);
    stages.filter(|stage| !stage.is_empty()).collect()
}
