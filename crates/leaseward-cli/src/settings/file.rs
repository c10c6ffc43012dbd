//! Reports errors in local TOML files with the file's name, the line and the key.

use std::fmt::Display;

use leaseward_http::model::{Problem, toml_file};
use leaseward_state::{Code, value};
use serde::de::DeserializeOwned;

use super::Settings;
use crate::output::diagnostic::Diagnostic;

/// Adds the file's name to a problem.
pub(crate) fn error(origin: impl Display, problem: Problem) -> Diagnostic {
    let diagnostic = Diagnostic::new(&problem.code, format!("{origin}: {}", problem.detail));
    if problem.hint.is_empty() { diagnostic } else { diagnostic.hint(problem.hint) }
}

/// Parses a settings or contexts file.
pub(crate) fn parse<T: DeserializeOwned>(text: &str, origin: impl Display, hint: &str) -> Result<T, Diagnostic> {
    toml_file::read(text, Code::BadValue)
        .map_err(|problem| Diagnostic::new(&problem.code, format!("{origin}: {}", problem.detail)).hint(hint))
}

/// Adds the file's name and the line to an error that starts with a key.
pub(crate) fn locate(text: &str, origin: impl Display, mut error: Diagnostic) -> Diagnostic {
    if let Some(line) = toml_file::line_of(text, &error.message) {
        error.message = format!("{origin}: line {line}: {}", error.message);
    }
    error
}

/// Returns the settings if only `log.level` or entries of `cluster.join` are malformed. An upgrade must not stop an
/// agent that ran with them.
pub(crate) fn tolerate(text: &str) -> Option<Settings> {
    let mut table: toml::Table = text.parse().ok()?;
    let mut take = |section: &str, key: &str| table.get_mut(section)?.as_table_mut()?.remove(key);
    let (level, join) = (take("log", "level"), take("cluster", "join"));
    level.as_ref().or(join.as_ref())?;
    let mut settings = Settings::decode(&toml::to_string(&table).ok()?, "").ok()?;
    if let Some(level) = level.and_then(|level| crate::value::log_level(level).ok()) {
        settings.log.level = level;
    }
    // A malformed entry stays: with an empty list, a new voter would create a cluster.
    for entry in join.map_or(Ok(Vec::<String>::new()), toml::Value::try_into).ok()? {
        if crate::output::password::may_be_in(&entry) {
            return None;
        }
        settings.cluster.join.extend(value::peers(&entry).unwrap_or(vec![entry]));
    }
    super::validate::validate(&settings).ok().map(|()| settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mistakes_that_the_baseline_accepted_are_tolerated() {
        let settings = tolerate("log.level = 'verbose'\ncluster.join = ['a', 'b:x']").unwrap();
        assert_eq!((&*settings.log.level, &*settings.cluster.join.join(" ")), ("info", "a:7421 b:x"));
        assert_eq!((tolerate(""), tolerate("log.level = 'verbose'\nnode.lsten = 1")), (None, None));
    }
}
