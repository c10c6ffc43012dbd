//! What config sync is measured against, and whether a line of figures meets that.
//!
//! Must stay true: a goal is not moved for an edit that cannot meet it; its floor stands beside it.

use serde_json::{Value, json};

/// Returns the most that each figure of a change may be.
fn of(change: &str) -> &'static [(&'static str, f64)] {
    match change {
        "first" => &[("wall_ratio", 0.6)],
        "key" => &[("floor_ratio", 1.5)],
        "rename" => &[("wall_ratio", 0.25), ("bytes_ratio", 0.01)],
        _ => &[("wall_ratio", 0.25), ("bytes_ratio", 0.1)],
    }
}

/// Returns the figures of a change with its goals, and whether each is met.
pub(super) fn judged(change: &str, mut figures: Value) -> Value {
    for (name, most) in of(change) {
        let figure = figures[name].as_f64().expect("what has a goal is measured");
        figures["goal"][name] = json!(most);
        figures["met"][name] = json!(figure <= *most);
    }
    figures
}
