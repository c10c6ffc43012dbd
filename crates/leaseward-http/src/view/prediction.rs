//! Renders the planner's predictions for dry runs and what-if queries.

use leaseward_failover::predict::Foreseen;
use leaseward_state::State;

use crate::model::{Duration, Predicted, Prediction};

/// Returns a prediction as the API shows it.
pub(crate) fn prediction(state: &State, event: String, foreseen: &[Foreseen]) -> Prediction {
    let servers: Vec<Predicted> = foreseen.iter().map(predicted).collect();
    let out = foreseen.iter().filter(|one| one.to.is_none() && one.why_not.is_some()).count();
    let moved = foreseen.iter().filter(|one| one.from.is_some() && one.to.is_some() && one.from != one.to).count();
    let longest = foreseen.iter().filter(|one| one.to.is_some()).filter_map(Foreseen::gap_ms).max();
    let kept = foreseen.iter().filter(|one| is_kept(one)).count();
    let sentence = match (servers.len() - kept, longest) {
        (0, _) => "no server would change".to_owned(),
        (all, longest) => {
            let gap =
                longest.map_or_else(String::new, |ms| format!("; longest downtime {}", Duration::from_millis(ms)));
            let noun = if all == 1 { "server" } else { "servers" };
            format!("{all} {noun} would change: {moved} would move, {out} would be unplaced{gap}")
        }
    };
    let sentence = if kept == 0 { sentence } else { format!("{sentence}; {kept} could not move") };
    Prediction { revision: state.revision().into(), event, sentence, servers }
}

/// Whether a server would stay on a machine that it should leave.
fn is_kept(foreseen: &Foreseen) -> bool {
    foreseen.to.is_some() && foreseen.why_not.is_some()
}

fn predicted(foreseen: &Foreseen) -> Predicted {
    let Foreseen { server, from, to, wait_ms, start_ms, why_not } = foreseen;
    let (wait, start) = (wait_ms.map(Duration::from_millis), start_ms.map(Duration::from_millis));
    let way = match (from, to) {
        (_, Some(to)) if is_kept(foreseen) => format!("{server} stays on {to}"),
        (Some(from), Some(to)) if from == to => format!("{server} restarts on {to}"),
        (Some(from), Some(to)) => format!("{server} moves from {from} to {to}"),
        (None, Some(to)) => format!("{server} starts on {to}"),
        (Some(from), None) => format!("{server} stops on {from}"),
        (None, None) => format!("{server} does not start"),
    };
    let time = match (to, wait, start) {
        _ if is_kept(foreseen) => String::new(),
        (None, ..) => String::new(),
        (Some(_), None, _) => ", once an operator confirms that its machine is dead".to_owned(),
        (Some(_), Some(wait), start) if wait.millis() == 0 => {
            start.map_or_else(String::new, |start| format!(", and needs about {start} to start"))
        }
        (Some(_), Some(wait), Some(start)) => format!(", out of service for about {wait}, plus {start} to start"),
        (Some(_), Some(wait), None) => format!(", out of service for about {wait}, plus an unknown start time"),
    };
    let why = match why_not {
        Some(why) if is_kept(foreseen) => format!(": {why}"),
        Some(why) => format!(" and stays unplaced: {why}"),
        None => String::new(),
    };
    Predicted {
        server: server.to_string(),
        from: from.as_ref().map(ToString::to_string),
        to: to.as_ref().map(ToString::to_string),
        wait,
        start,
        why_not: why_not.clone(),
        sentence: format!("{way}{time}{why}"),
    }
}
