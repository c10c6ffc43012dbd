//! Path patterns: a policy's `ignore` and `owner`, and `.leasewardignore`. The first line is a path to match.

use leaseward_sync::Owners;
use leaseward_sync::patterns::{Excludes, Patterns};

const SEEDS: &[&str] = &[
    "cache/a\ncache/**\n*.pid\n/run/\n./tmp",
    "a/b.log\n# comment\n**/*.{log,tmp}\n!keep.log\n[a-c]?\n\\!x",
    "keys/a\nroot, keys=root:ssl-cert, *.db=app",
];

pub(crate) fn run(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let Some((path, rules)) = text.split_once('\n') else { return false };
    let (lines, below) = (rules.lines().map(str::to_owned).collect::<Vec<_>>(), format!("{path}/child"));
    let policy = Patterns::for_policy(&lines, &[]).inspect(|stored| {
        assert!(stored.iter().all(|pattern| !pattern.starts_with('/')), "the state machine refuses a leading slash");
    });
    // Earlier releases stored lists that `for_policy` refuses.
    if let Ok(patterns) = Patterns::new(policy.as_ref().unwrap_or(&lines)) {
        assert!(!patterns.ignores(path) || patterns.ignores(&below), "a directory is ignored without its content");
    }
    let excludes = Excludes::new(rules.as_bytes(), &[]).inspect(|excludes| {
        assert!(!excludes.matches(path, true) || excludes.matches(&below, false), "excluded content is published");
    });
    Owners::check(rules).is_ok() || policy.is_ok() || excludes.is_ok()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    SEEDS.iter().copied().map(Vec::from).collect()
}
