//! Renders the planner's predictions for dry runs and what-if queries.

use leaseward_failover::predict::{Estimate, Prediction as ServerPrediction, last_stop_ms};
use leaseward_state::State;
use leaseward_state::unit::timed_spec;

use crate::model::{Duration, Predicted, Prediction};

/// Returns a prediction as the API shows it.
pub(crate) fn prediction(state: &State, event: String, predictions: &[ServerPrediction]) -> Prediction {
    let servers: Vec<Predicted> = predictions.iter().map(|change| predicted(state, change)).collect();
    let unplaced = predictions.iter().filter(|change| change.to.is_none() && change.why_not.is_some()).count();
    let moved = predictions
        .iter()
        .filter(|change| change.from.is_some() && change.to.is_some() && change.from != change.to)
        .count();
    let longest = predictions
        .iter()
        .filter(|change| change.to.is_some())
        .filter_map(|change| Some((change.gap_ms()?, change)))
        .max_by_key(|(ms, _)| *ms);
    let stuck = predictions.iter().filter(|change| is_stuck(change)).count();

    let sentence = match (servers.len() - stuck, longest) {
        (0, _) => "no server would change".to_owned(),
        (changed, longest) => {
            let gap = longest.map_or_else(String::new, |(ms, change)| {
                let bound = if is_stop_unknown(state, change) || is_limit(change) { "unknown, up to " } else { "" };
                format!("; longest downtime {bound}{}", Duration::from_millis(ms))
            });
            let noun = if changed == 1 { "server" } else { "servers" };
            format!("{changed} {noun} would change: {moved} would move, {unplaced} would be unplaced{gap}")
        }
    };
    let needs_hook = predictions.iter().any(|change| change.to.is_some() && change.fence_hook.is_some());
    let sentence = if needs_hook { format!("{sentence} if the fence hook succeeds") } else { sentence };
    let sentence = if stuck == 0 { sentence } else { format!("{sentence}; {stuck} could not move") };
    Prediction { revision: state.revision().into(), event, sentence, servers }
}

/// Whether a server would stay on a machine that it should leave.
fn is_stuck(change: &ServerPrediction) -> bool {
    change.to.is_some() && change.why_not.is_some()
}

/// Returns whether the wait is only the time limit of a stop, because the server's history has none.
fn is_stop_unknown(state: &State, change: &ServerPrediction) -> bool {
    let name = &change.server;
    let limit = state.server(name).map(|server| timed_spec(state, name, server).stop_grace_ms).filter(|ms| *ms > 0);
    limit.is_some() && change.wait_ms == limit && last_stop_ms(state, name).is_none()
}

/// Returns whether the wait includes a timeout in place of a measured time.
fn is_limit(change: &ServerPrediction) -> bool {
    change.fence_hook.iter().chain(&change.queue).any(|part| part.is_limit)
}

/// Returns the parts of the wait that an operator can shorten, as the end of a sentence.
fn wait_parts(change: &ServerPrediction) -> String {
    let part = |estimate: Option<Estimate>, what: &str| {
        let Estimate { ms, is_limit } = estimate?;
        Some(format!("{}{} {what}", if is_limit { "up to " } else { "" }, Duration::from_millis(ms)))
    };
    let parts = [
        part(change.queue, "behind other starts"),
        part(change.fence_hook, "for the fence hook, which is assumed to succeed"),
    ];
    let parts: Vec<_> = parts.into_iter().flatten().collect();
    if parts.is_empty() { String::new() } else { format!("; the wait includes {}", parts.join(" and ")) }
}

fn predicted(state: &State, change: &ServerPrediction) -> Predicted {
    let ServerPrediction { server, from, to, wait_ms, start_ms, why_not, .. } = change;
    let (wait, start) = (wait_ms.map(Duration::from_millis), start_ms.map(Duration::from_millis));
    let transition = match (from, to) {
        (_, Some(to)) if is_stuck(change) => format!("{server} stays on {to}"),
        (Some(from), Some(to)) if from == to => format!("{server} restarts on {to}"),
        (Some(from), Some(to)) => format!("{server} moves from {from} to {to}"),
        (None, Some(to)) => format!("{server} starts on {to}"),
        (Some(from), None) => format!("{server} stops on {from}"),
        (None, None) => format!("{server} does not start"),
    };
    let time = match (to, wait, start) {
        _ if is_stuck(change) => String::new(),
        (None, ..) => String::new(),
        (Some(_), None, _) => ", once an operator confirms that its machine is dead".to_owned(),
        (Some(_), Some(wait), start) if wait.millis() == 0 => {
            start.map_or_else(String::new, |start| format!(", and needs about {start} to start"))
        }
        (Some(_), Some(wait), start) if is_stop_unknown(state, change) => {
            let start = start.map_or("an unknown start time".to_owned(), |start| format!("{start} to start"));
            format!(", out of service for an unknown stop time of at most {wait}, plus {start}")
        }
        (Some(_), Some(wait), start) => {
            let bound = if is_limit(change) { "up to" } else { "about" };
            let start = start.map_or("an unknown start time".to_owned(), |start| format!("{start} to start"));
            format!(", out of service for {bound} {wait}, plus {start}{}", wait_parts(change))
        }
    };
    let reason = match why_not {
        Some(reason) if is_stuck(change) => format!(": {reason}"),
        Some(reason) => format!(" and stays unplaced: {reason}"),
        None => String::new(),
    };
    Predicted {
        server: server.to_string(),
        from: from.as_ref().map(ToString::to_string),
        to: to.as_ref().map(ToString::to_string),
        wait,
        start,
        why_not: why_not.clone(),
        sentence: format!("{transition}{time}{reason}"),
    }
}
