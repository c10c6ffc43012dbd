//! Parses libpq's two forms of connection strings. The parser of tokio-postgres refuses the TLS options, and its errors
//! can quote a password.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::Ipv6Addr;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tokio_postgres::Config;

use crate::error::DatabaseError;

/// Options that are printed in the URL's main part, or not at all.
const MAIN: [&str; 6] = ["host", "port", "user", "dbname", "password", "target_session_attrs"];

/// Options that this crate interprets.
const OWN: [&str; 5] = ["passfile", "sslmode", "sslrootcert", "sslcert", "sslkey"];

/// Options that tokio-postgres interprets.
const PASSED_ON: [&str; 7] = [
    "application_name",
    "channel_binding",
    "connect_timeout",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "options",
];

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

const EXPECTED: &str = "expected postgres://USER@HOST/DATABASE, or key=value pairs";

pub(super) fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

pub(super) fn invalid(why: impl Display) -> DatabaseError {
    DatabaseError::Setup(format!("invalid database URL: {why}"))
}

/// The options of a connection, by libpq's names. Empty ones are left out.
#[derive(Clone)]
pub(super) struct Options(BTreeMap<String, String>);

impl Options {
    pub(super) fn parse(text: &str) -> Result<Self, DatabaseError> {
        let text = text.trim_start_matches('\u{feff}').trim();
        let schemes = ["postgres://", "postgresql://", "jdbc:postgresql://"];
        let pairs = schemes.iter().find_map(|scheme| text.strip_prefix(scheme)).map_or_else(|| keywords(text), url)?;
        let mut options = Self(pairs.into_iter().filter(|(_, value)| !value.is_empty()).collect());
        if options.get("ssl") == Some("true") {
            options.0.remove("ssl");
            let mode = if text.starts_with("jdbc:") { "verify-full" } else { "require" };
            options.0.entry("sslmode".to_owned()).or_insert(mode.to_owned());
        }
        let known = [&MAIN[..], &OWN, &PASSED_ON].concat();
        if let Some(key) = options.0.keys().find(|key| !known.contains(&key.as_str())) {
            // It may be the rest of a password that was not quoted.
            let key = if text.contains("password") { String::new() } else { format!(" {key:?}") };
            return Err(invalid(format_args!("unsupported option{key}; the options are {}", known.join(", "))));
        }
        if !matches!(options.get("target_session_attrs"), None | Some("any" | "primary" | "read-write")) {
            return Err(invalid("leasing needs the primary: remove target_session_attrs"));
        }
        if options.user().is_empty() {
            return Err(invalid(format_args!("it names no user; {EXPECTED}")));
        }
        // A mistyped separator moves the password into another value, which would be printed.
        if options.0.iter().any(|(key, value)| key != "password" && value.contains("password=")) {
            return Err(invalid(
                "start the options with ?, and separate them with &, or with spaces between key=value pairs",
            ));
        }
        Ok(options)
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    pub(super) fn user(&self) -> &str {
        self.get("user").unwrap_or_default()
    }

    pub(super) fn database(&self) -> &str {
        self.get("dbname").unwrap_or(self.user())
    }

    pub(super) fn hosts(&self) -> Result<Vec<(String, u16)>, DatabaseError> {
        let [hosts, ports] =
            ["host", "port"].map(|key| self.get(key).unwrap_or_default().split(',').collect::<Vec<_>>());
        if ports.len() != 1 && ports.len() != hosts.len() {
            return Err(invalid("give one port, or one for each host"));
        }
        let pair = |(host, port): (&str, &str)| {
            if host.is_empty() || host.contains(':') && host.parse::<Ipv6Addr>().is_err() {
                return Err(invalid(format_args!("a host is missing or invalid; {EXPECTED}")));
            }
            let port = if port.is_empty() { Ok(5432) } else { port.parse() };
            Ok((host.to_owned(), port.map_err(|_| invalid("a port is not a number up to 65535"))?))
        };
        hosts.into_iter().zip(ports.into_iter().cycle()).map(pair).collect()
    }

    /// Returns the settings of tokio-postgres, without host, password and TLS.
    pub(super) fn config(&self) -> Result<Config, DatabaseError> {
        let (mut url, mut config) = ("postgres://?application_name=leaseward".to_owned(), Config::new());
        config.application_name("leaseward");
        for (key, value) in self.0.iter().filter(|(key, _)| PASSED_ON.contains(&key.as_str())) {
            url = format!("{url}&{key}={}", encode(value));
            config = url.parse().map_err(|_| invalid(format_args!("the value of {key} is invalid")))?;
        }
        config.user(self.user()).dbname(self.database());
        Ok(config)
    }

    /// Returns the end of the URL, from its `?` on.
    pub(super) fn query(&self) -> String {
        let others = self.0.iter().filter(|(key, _)| !MAIN.contains(&key.as_str()));
        let pairs: Vec<_> = others.map(|(key, value)| format!("{key}={}", encode(value).replace("%2F", "/"))).collect();
        if pairs.is_empty() { String::new() } else { format!("?{}", pairs.join("&")) }
    }
}

/// Parses what follows the scheme.
fn url(text: &str) -> Result<Vec<(String, String)>, DatabaseError> {
    let (authority, rest) = text.split_at(text.find(['/', '?']).unwrap_or(text.len()));
    if rest.contains('@') {
        return Err(invalid("percent-encode /, ? and @ in the password and the options, or use a password file"));
    }
    let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (hosts, ports): (Vec<_>, Vec<_>) = hosts
        .split(',')
        .map(|host| host.rsplit_once(':').filter(|_| !host.ends_with(']')).unwrap_or((host, "")))
        .map(|(host, port)| (host.trim_matches(['[', ']']), port))
        .unzip();
    let (hosts, ports, name) = (hosts.join(","), ports.join(","), path.trim_matches('/'));
    let mut pairs = vec![("user", user), ("password", password), ("host", &hosts), ("port", &ports), ("dbname", name)];
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        pairs.push(pair.split_once('=').ok_or_else(|| invalid("an option has no value"))?);
    }
    let decode = |(key, value): (&str, &str)| {
        let value = percent_decode_str(value).decode_utf8().map_err(|_| invalid("write a literal % as %25"))?;
        Ok((key.to_owned(), value.into_owned()))
    };
    pairs.into_iter().map(decode).collect()
}

/// Parses `key=value` pairs. A value may be in single quotes, and a backslash escapes the next character.
fn keywords(mut text: &str) -> Result<Vec<(String, String)>, DatabaseError> {
    let mut pairs = Vec::new();
    while !text.is_empty() {
        let is_key = |key: &str| key.trim().bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_');
        let (key, rest) = text.split_once('=').filter(|(key, _)| is_key(key)).ok_or_else(|| invalid(EXPECTED))?;
        let quoted = rest.trim_start().strip_prefix('\'');
        let (mut characters, mut value) = (quoted.unwrap_or(rest.trim_start()).chars(), String::new());
        loop {
            match (characters.next(), quoted) {
                (None, Some(_)) => return Err(invalid("a quote is not closed")),
                (None | Some(' ' | '\t' | '\r' | '\n'), None) | (Some('\''), Some(_)) => break,
                (Some('\\'), _) => value.extend(characters.next()),
                (Some(other), _) => value.push(other),
            }
        }
        pairs.push((key.trim().to_owned(), value));
        text = characters.as_str().trim_start();
    }
    Ok(pairs)
}
