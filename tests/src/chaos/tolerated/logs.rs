//! Checks that routine events log no error, and no warning twice.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The fields that make two warnings with one message different.
const SUBJECTS: [&str; 3] = ["server=", "name=", "machine="];

/// The agents' logs, each with the number of lines that were checked.
pub(super) struct Logs(Vec<(PathBuf, usize)>);

impl Logs {
    pub(super) fn in_dir(dir: &Path) -> Self {
        Self(fs::read_dir(dir).expect("the logs exist").flatten().map(|entry| (entry.path(), 0)).collect())
    }

    /// Checks the lines since the last call, which belong to `event`.
    pub(super) fn check(&mut self, event: &str) -> Result<(), String> {
        for (path, checked) in &mut self.0 {
            let log = fs::read_to_string(&*path).unwrap_or_default();
            let lines: Vec<_> = log.split_inclusive('\n').filter(|line| line.ends_with('\n')).skip(*checked).collect();
            *checked += lines.len();
            if let Some(line) = first_noise(&lines) {
                return Err(format!("{event} logged an error or repeated a warning in {}: {line}", path.display()));
            }
        }
        Ok(())
    }
}

fn first_noise<'a>(lines: &[&'a str]) -> Option<&'a str> {
    let mut warned = BTreeSet::new();
    lines.iter().copied().find(|line| {
        let Some((_, warning)) = line.split_once(" WARN ") else { return line.contains(" ERROR ") };
        let message = warning.split_whitespace().take_while(|word| !word.contains('='));
        let subjects = warning.split_whitespace().filter(|word| SUBJECTS.iter().any(|field| word.starts_with(field)));
        !warned.insert(message.chain(subjects).collect::<Vec<_>>())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_and_repeated_warnings_are_noise() {
        assert_eq!(first_noise(&["1 WARN lost name=a", "2 WARN lost name=b", "3 INFO up", "4 INFO up"]), None);
        assert_eq!(first_noise(&["1 WARN slow ms=1", "2 WARN slow ms=2"]), Some("2 WARN slow ms=2"));
        assert_eq!(first_noise(&["1 ERROR vote"]), Some("1 ERROR vote"));
    }
}
