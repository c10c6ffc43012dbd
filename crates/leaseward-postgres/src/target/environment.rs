//! libpq's defaults for options that a URL leaves out: the `PG*` variables and the files in `~/.postgresql`.
//!
//! Invariant: `init` and `join` take all of them. A running node whose URL names a host and a user takes only those
//! that require protection. Its environment may be meant for another database, and must not redirect it.

use std::collections::BTreeMap;
use std::env;
use std::path::PathBuf;

use super::url::{Options, unsupported};
use crate::error::DatabaseError;

/// Each variable with its option. `password.rs` reads the two for passwords.
const VARIABLES: &[(&str, &str)] = &[
    ("PGSERVICE", "service"),
    ("PGHOST", "host"),
    ("PGHOSTADDR", "hostaddr"),
    ("PGPORT", "port"),
    ("PGUSER", "user"),
    ("PGDATABASE", "dbname"),
    ("PGAPPNAME", "application_name"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGCONNECT_TIMEOUT", "connect_timeout"),
    ("PGGSSENCMODE", "gssencmode"),
    ("PGOPTIONS", "options"),
    ("PGREQUIREAUTH", "require_auth"),
    ("PGREQUIREPEER", "requirepeer"),
    ("PGSSLMODE", "sslmode"),
    ("PGSSLCERT", "sslcert"),
    ("PGSSLCERTMODE", "sslcertmode"),
    ("PGSSLCRL", "sslcrl"),
    ("PGSSLCRLDIR", "sslcrldir"),
    ("PGSSLKEY", "sslkey"),
    ("PGSSLMAXPROTOCOLVERSION", "ssl_max_protocol_version"),
    ("PGSSLMINPROTOCOLVERSION", "ssl_min_protocol_version"),
    ("PGSSLNEGOTIATION", "sslnegotiation"),
    ("PGSSLROOTCERT", "sslrootcert"),
    ("PGSSLSNI", "sslsni"),
    ("PGTARGETSESSIONATTRS", "target_session_attrs"),
];

const FILES: [(&str, &str); 4] =
    [("root.crt", "sslrootcert"), ("root.crl", "sslcrl"), ("postgresql.crt", "sslcert"), ("postgresql.key", "sslkey")];

#[derive(Default)]
pub(super) struct Environment {
    variables: BTreeMap<String, String>,
    home: Option<PathBuf>,
}

/// An option that libpq would take from the environment.
#[derive(Clone)]
pub(crate) struct DefaultOption {
    /// The variable or the file.
    pub(crate) source: String,
    pub(crate) option: &'static str,
    pub(super) value: String,
    pub(crate) applies: bool,
}

impl Environment {
    pub(super) fn from_process() -> Self {
        let names = VARIABLES.iter().map(|(name, _)| *name).chain(["PGREQUIRESSL"]);
        let variables = names.filter_map(|name| Some((name.to_owned(), env::var(name).ok()?))).collect();
        Self { variables, home: env::home_dir() }
    }

    /// Adds the defaults that apply to `options`, and returns all defaults.
    pub(super) fn complete(&self, options: &mut Options, takes_all: bool) -> Result<Vec<DefaultOption>, DatabaseError> {
        let takes_all = takes_all || options.get("host").is_none() || options.get("user").is_none();
        let (mut defaults, effective) = self.defaults(options);
        // Without a file, `require` and `verify-full` in a URL have a meaning of their own.
        let needs_root = matches!(options.get("sslmode"), None | Some("verify-ca"));
        for DefaultOption { source, option, value, applies } in &mut defaults {
            *applies = takes_all
                || match *option {
                    "sslmode" => requires_tls(&effective),
                    "sslrootcert" => {
                        requires_tls(&effective) && (needs_root || self.variables.contains_key(source.as_str()))
                    }
                    "channel_binding" | "gssencmode" => value == "require",
                    "ssl_min_protocol_version" => true,
                    _ => false,
                };
            if *applies {
                if let Some(reason) = unsupported(option, value) {
                    return Err(DatabaseError::Setup(format!("cannot use {source} for the database: {reason}")));
                }
                options.set_default(option, value);
            }
        }
        Ok(defaults)
    }

    /// Returns the defaults for what `explicit` leaves out, and the complete options that libpq would use.
    fn defaults(&self, explicit: &Options) -> (Vec<DefaultOption>, Options) {
        let (mut defaults, mut effective) = (Vec::new(), explicit.clone());
        let mut add = |effective: &mut Options, source: &str, option: &'static str, value: &str| {
            let is_usual =
                [("port", "5432"), ("sslmode", "prefer"), ("dbname", effective.user())].contains(&(option, value));
            if !value.is_empty() && effective.set_default(option, value) && !is_usual {
                defaults.push(DefaultOption {
                    source: source.to_owned(),
                    option,
                    value: value.to_owned(),
                    applies: false,
                });
            }
        };

        for &(name, option) in VARIABLES {
            add(&mut effective, name, option, self.variables.get(name).map_or("", String::as_str));
        }
        if self.variables.get("PGREQUIRESSL").is_some_and(|value| value.starts_with('1')) {
            add(&mut effective, "PGREQUIRESSL", "sslmode", "require");
        }

        for (name, option) in FILES {
            let is_relevant = match option {
                "sslrootcert" => requires_tls(&effective),
                "sslcrl" => requires_tls(&effective) && effective.get("sslrootcert").is_some(),
                "sslcert" => effective.get("sslmode") != Some("disable"),
                _ => effective.get("sslcert").is_some(),
            };
            let file = self.home.as_ref().map(|home| home.join(".postgresql").join(name));
            if let Some(file) = file.as_ref().filter(|file| is_relevant && file.exists()).and_then(|file| file.to_str())
            {
                add(&mut effective, file, option, file);
            }
        }
        (defaults, effective)
    }
}

/// A misspelled mode counts, so that it is refused.
fn requires_tls(options: &Options) -> bool {
    let mode = options.get("sslmode");
    mode.map_or(options.get("sslrootcert") == Some("system"), |mode| !["disable", "allow", "prefer"].contains(&mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setup_takes_every_default_and_a_node_only_those_that_protect() {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join(".postgresql")).unwrap();
        std::fs::write(home.path().join(".postgresql/root.crt"), "").unwrap();
        for (url, variables, by_setup, by_node) in [
            ("u@h", "PGHOST=x PGPORT=5432 PGUSER=x PGDATABASE=u PGSSLMODE=", "", ""),
            ("u@h", "PGPORT=6 PGDATABASE=d PGSSLMODE=disable", "port dbname sslmode", ""),
            ("", "PGHOST=h PGPORT=6 PGUSER=u", "host port user", "host port user"),
            ("u@h", "PGSSLMODE=verify-full", "sslmode sslrootcert", "sslmode sslrootcert"),
            ("u@h", "PGREQUIRESSL=1", "sslmode sslrootcert", "sslmode sslrootcert"),
            ("u@h", "PGREQUIRESSL=1 PGSSLMODE=prefer", "", ""),
            ("u@h?sslmode=disable", "PGSSLMODE=require", "", ""),
            ("u@h?sslmode=require", "", "sslrootcert", ""),
            ("u@h?sslmode=require", "PGSSLROOTCERT=/a", "sslrootcert", "sslrootcert"),
            ("u@h?sslmode=verify-ca", "", "sslrootcert", "sslrootcert"),
            ("u@h", "PGSERVICE=s", "refused", ""),
            ("u@h", "PGGSSENCMODE=require", "refused", "refused"),
        ] {
            let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
            let environment = Environment {
                variables: pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
                home: Some(home.path().to_owned()),
            };
            let applied = [true, false].map(|takes_all| {
                let mut options = Options::parse(&format!("postgres://{url}")).unwrap();
                let Ok(effective) = environment.complete(&mut options, takes_all) else { return "refused".to_owned() };
                effective.iter().filter(|it| it.applies).map(|it| it.option).collect::<Vec<_>>().join(" ")
            });
            assert_eq!(applied, [by_setup, by_node], "{url} {variables}");
        }
    }
}
