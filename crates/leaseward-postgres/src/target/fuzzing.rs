//! Fuzzing entry points. They read no file or environment variable, and open no connection.

use super::Target;
use super::environment::Environment;
use super::password::look_up;
use super::url::with_option;

/// Returns whether `text` is a connection string. Panics if printing or extending it changes its meaning.
pub fn fuzz_connection_string(text: &str) -> bool {
    const AWKWARD: &str = r"a '\&?@%";
    let parse = |text: &str| Target::parse_in(text, &Environment::default());
    let Ok(target) = parse(text) else { return false };
    let printed = parse(&target.to_string()).expect("a printed URL is valid");
    assert_eq!(printed.to_string(), target.to_string());
    assert_eq!(printed.option("password"), None, "the password is printed");
    let extended = parse(&with_option(text, "application_name", AWKWARD)).expect("an extended URL is valid");
    assert!(target.option("application_name").is_some() || extended.option("application_name") == Some(AWKWARD));
    for key in ["host", "port", "user", "dbname", "password", "sslmode"] {
        assert_eq!(extended.option(key), target.option(key), "adding an option changes {key}");
    }
    true
}

/// Returns whether `text`, as a `.pgpass` file, has a password for `u@h:5432/d`.
pub fn fuzz_pgpass(text: &str) -> bool {
    look_up(text, ["h", "5432", "d", "u"]).is_some()
}
