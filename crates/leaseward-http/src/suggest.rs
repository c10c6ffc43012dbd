//! Converts deserialization errors to problems with "did you mean" suggestions.
//!
//! Invariant: an unknown key is LW0103, and the message names the closest valid key if one is similar.

use leaseward_state::Code;
use leaseward_state::internal::plain_type_error;

use crate::model::Problem;
use crate::problem;

/// Returns the problem for a serde error message about JSON or TOML. `otherwise` is the code for every error other than
/// an unknown key.
#[must_use]
pub fn problem(message: &str, otherwise: impl Into<Code>) -> Problem {
    let (message, place) = match message.rsplit_once(" at line ") {
        Some((message, place)) => (message, format!(" at line {place}")),
        None => (message, String::new()),
    };
    if let Some((key, known)) = unknown(message, "unknown field ") {
        return problem::of(Code::UnknownKey, format!("unknown key `{key}`{}{place}", meant(key, &known)));
    }
    if let Some((word, known)) = unknown(message, "unknown variant ") {
        let all = known.iter().map(|known| format!("`{known}`")).collect::<Vec<_>>().join(", ");
        return problem::of(otherwise, format!("`{word}` is not one of {all}{}{place}", meant(word, &known)));
    }
    problem::of(otherwise, format!("{}{place}", plain_type_error(message.trim())))
}

/// Returns the problem for a value that is not in `known`.
#[must_use]
pub fn unknown_word(what: &str, word: &str, known: &[&str]) -> Problem {
    let word: String = word.chars().take(64).collect();
    let near = nearest(&word, known).map_or_else(String::new, |near| format!(": did you mean `{near}`?"));
    problem::of(Code::Invalid, format!("unknown {what} `{word}`; expected one of {}{near}", known.join(", ")))
}

/// Parses the message ``unknown field `x`, expected one of `a`, `b` ``.
fn unknown<'a>(message: &'a str, start: &str) -> Option<(&'a str, Vec<&'a str>)> {
    let rest = message.trim().strip_prefix(start)?.strip_prefix('`')?;
    let (word, rest) = rest.split_once('`')?;
    Some((word, rest.split('`').skip(1).step_by(2).collect()))
}

fn meant(word: &str, known: &[&str]) -> String {
    match nearest(word, known) {
        Some(near) => format!(": did you mean `{near}`?"),
        None if known.is_empty() => String::new(),
        None => format!(": expected one of {}", known.join(", ")),
    }
}

/// Returns the known word that differs least, if it differs in at most a third of its letters.
#[must_use]
pub fn nearest<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    let limit = (word.chars().count() / 3).max(1);
    known
        .iter()
        .map(|known| (distance(word, known), *known))
        .filter(|(distance, _)| *distance <= limit)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, known)| known)
}

/// Returns how many letters must be added, dropped, replaced or swapped with their neighbour.
fn distance(a: &str, b: &str) -> usize {
    let bounded = |word: &str| word.chars().take(64).collect::<String>();
    strsim::osa_distance(&bounded(a), &bounded(b))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_key_is_suggested_and_a_far_one_is_not() {
        let known = ["holder", "session", "ttl", "wait", "lock_delay"];
        assert_eq!(nearest("hodler", &known), Some("holder"));
        assert_eq!(nearest("tl", &known), Some("ttl"));
        assert_eq!(nearest("lockdelay", &known), Some("lock_delay"));
        assert_eq!(nearest("colour", &known), None);
        let problem = problem("unknown field `xyzzy`, expected `ttl` or `wait` at line 3 column 2", Code::Invalid);
        assert_eq!(problem.detail, "unknown key `xyzzy`: expected one of ttl, wait at line 3 column 2");
    }
}
