//! Converts deserialization errors to problems with "did you mean" suggestions.
//!
//! Invariant: an unknown key is LW0103, and the message names the closest valid key if one is similar.

use leaseward_state::Code;
use leaseward_state::plain_errors::plain_type_error;

use crate::model::Problem;
use crate::problem;

/// Returns the problem for a serde error message about JSON or TOML. `otherwise` is the code for every error other than
/// an unknown key.
#[must_use]
pub fn problem(message: &str, otherwise: Code) -> Problem {
    let (message, place) = match message.rsplit_once(" at line ") {
        Some((message, place)) => (message, format!(" at line {place}")),
        None => (message, String::new()),
    };
    if let Some((key, candidates)) = unknown(message, "unknown field ") {
        return problem::of(Code::UnknownKey, format!("unknown key `{key}`{}{place}", did_you_mean(key, &candidates)));
    }
    if let Some((word, candidates)) = unknown(message, "unknown variant ") {
        let all = candidates.iter().map(|candidate| format!("`{candidate}`")).collect::<Vec<_>>().join(", ");
        return problem::of(
            otherwise,
            format!("`{word}` is not one of {all}{}{place}", did_you_mean(word, &candidates)),
        );
    }
    problem::of(otherwise, format!("{}{place}", plain_type_error(message.trim())))
}

/// Returns the problem for a value that is not in `candidates`.
#[must_use]
pub fn unknown_word(kind: &str, word: &str, candidates: &[&str]) -> Problem {
    let word: String = word.chars().take(64).collect();
    let near = nearest(&word, candidates).map_or_else(String::new, |near| format!(": did you mean `{near}`?"));
    problem::of(Code::Invalid, format!("unknown {kind} `{word}`; expected one of {}{near}", candidates.join(", ")))
}

/// Parses the message ``unknown field `x`, expected one of `a`, `b` ``.
fn unknown<'a>(message: &'a str, start: &str) -> Option<(&'a str, Vec<&'a str>)> {
    let rest = message.trim().strip_prefix(start)?.strip_prefix('`')?;
    let (word, rest) = rest.split_once('`')?;
    Some((word, rest.split('`').skip(1).step_by(2).collect()))
}

fn did_you_mean(word: &str, candidates: &[&str]) -> String {
    match nearest(word, candidates) {
        Some(near) => format!(": did you mean `{near}`?"),
        None if candidates.is_empty() => String::new(),
        None => format!(": expected one of {}", candidates.join(", ")),
    }
}

/// Returns the known word that differs least, if it differs in at most a third of its letters.
#[must_use]
pub fn nearest<'a>(word: &str, candidates: &[&'a str]) -> Option<&'a str> {
    let limit = (word.chars().count() / 3).max(1);
    candidates
        .iter()
        .map(|candidate| (distance(word, candidate), *candidate))
        .filter(|(distance, _)| *distance <= limit)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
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
        let candidates = ["holder", "session", "ttl", "wait", "lock_delay"];
        assert_eq!(nearest("hodler", &candidates), Some("holder"));
        assert_eq!(nearest("tl", &candidates), Some("ttl"));
        assert_eq!(nearest("lockdelay", &candidates), Some("lock_delay"));
        assert_eq!(nearest("colour", &candidates), None);
        let problem = problem("unknown field `xyzzy`, expected `ttl` or `wait` at line 3 column 2", Code::Invalid);
        assert_eq!(problem.detail, "unknown key `xyzzy`: expected one of ttl, wait at line 3 column 2");
    }
}
