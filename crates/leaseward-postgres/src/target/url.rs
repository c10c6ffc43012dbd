//! Parses libpq's two forms of connection strings. The parser of tokio-postgres refuses the TLS options, and its errors
//! can quote a password.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{IpAddr, Ipv6Addr};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tokio_postgres::Config;

use crate::error::DatabaseError;

/// Options that are printed in the URL's main part, or not at all.
const MAIN: [&str; 6] = ["host", "port", "user", "dbname", "password", "target_session_attrs"];

/// Options that this crate interprets.
const CRATE_OPTIONS: [&str; 10] = [
    "fallback_application_name",
    "hostaddr",
    "passfile",
    "sslmode",
    "sslrootcert",
    "sslcert",
    "sslkey",
    "sslsni",
    "ssl_min_protocol_version",
    "ssl_max_protocol_version",
];

/// Options that tokio-postgres interprets.
const DRIVER_OPTIONS: [&str; 9] = [
    "application_name",
    "channel_binding",
    "connect_timeout",
    "keepalives",
    "keepalives_count",
    "keepalives_idle",
    "keepalives_interval",
    "options",
    "tcp_user_timeout",
];

/// Options of libpq that work only with the listed values, and why.
const LIMITED: &[(&str, &[&str], &str)] = &[
    ("client_encoding", &["auto", "utf8", "utf-8", "unicode"], "the connection always uses UTF-8"),
    ("gssdelegation", &["0"], NO_GSSAPI),
    ("gssencmode", &["disable", "prefer"], NO_GSSAPI),
    ("gsslib", &[], NO_GSSAPI),
    ("krbsrvname", &[], NO_GSSAPI),
    ("load_balance_hosts", &["disable"], "leasing needs the primary"),
    ("replication", &["0", "false", "no", "off"], "leasing needs an ordinary connection"),
    ("require_auth", &[], "use channel_binding=require to insist on SCRAM"),
    ("requirepeer", &[], "use a socket directory that only the database's user can write"),
    ("service", &[], "service files are not read, so put the service's options in the URL"),
    ("sslcertmode", &["allow"], "a client certificate is sent if sslcert is set and the server asks for it"),
    ("sslcompression", &["0"], "TLS compression is not implemented"),
    ("sslcrl", &[], NO_CRL),
    ("sslcrldir", &[], NO_CRL),
    ("sslnegotiation", &["postgres"], "direct TLS is not implemented"),
    ("sslpassword", &[], "decrypt the key with `openssl pkey`, and give it mode 600"),
    ("target_session_attrs", &["any", "primary", "read-write"], "leasing needs the primary"),
];

const NO_GSSAPI: &str = "GSSAPI is not implemented, so use TLS with a password or a client certificate";
const NO_CRL: &str = "revocation lists are not checked; sslrootcert can name the server's own certificate instead";

/// Firewalls drop a connection after a few idle minutes, and the system's first probe comes after two hours.
const KEEPALIVES: [(&str, &str); 3] =
    [("keepalives_idle", "30"), ("keepalives_interval", "5"), ("keepalives_count", "6")];

const DEFAULT_PORT: u16 = 5432;

const SCHEMES: [&str; 3] = ["postgres://", "postgresql://", "jdbc:postgresql://"];

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

const EXPECTED: &str = "expected postgres://USER@HOST/DATABASE, or key=value pairs";

pub(super) fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

pub(super) fn invalid(reason: impl Display) -> DatabaseError {
    DatabaseError::Setup(format!("invalid database URL: {reason}"))
}

/// Returns why an option of libpq cannot have this value.
pub(super) fn unsupported(option: &str, value: &str) -> Option<String> {
    let (_, values, reason) = LIMITED.iter().find(|(name, ..)| *name == option)?;
    let rule =
        if values.is_empty() { "is not supported".to_owned() } else { format!("must be {}", values.join(" or ")) };
    (!values.iter().any(|supported| supported.eq_ignore_ascii_case(value)))
        .then(|| format!("{option} {rule}: {reason}"))
}

/// Adds an option to a connection string of either form.
pub(super) fn with_option(text: &str, key: &str, value: &str) -> String {
    let text = text.trim();
    if SCHEMES.iter().any(|scheme| text.starts_with(scheme)) {
        return format!("{text}{}{key}={}", if text.contains('?') { '&' } else { '?' }, encode(value));
    }
    // In front, because the last pair may lack its value.
    format!("{key}='{}' {text}", value.replace('\\', r"\\").replace('\'', r"\'"))
}

/// One of the servers in a URL.
#[derive(Clone)]
pub(super) struct Host {
    /// A host name, an address or a socket directory.
    pub(super) name: String,
    pub(super) port: u16,
    /// The address, if it needs no lookup.
    pub(super) address: Option<IpAddr>,
}

impl Host {
    pub(super) fn is_socket(&self) -> bool {
        self.name.starts_with('/')
    }
}

/// The options of a connection, by libpq's names. Empty ones are left out.
#[derive(Clone)]
pub(super) struct Options(BTreeMap<String, String>);

impl Options {
    pub(super) fn parse(text: &str) -> Result<Self, DatabaseError> {
        let text = text.trim();
        let pairs = SCHEMES.iter().find_map(|scheme| text.strip_prefix(scheme)).map_or_else(|| keywords(text), url)?;
        let mut options = Self(pairs.into_iter().filter(|(_, value)| !value.is_empty()).collect());
        if options.get("ssl") == Some("true") {
            options.0.remove("ssl");
            let mode = if text.starts_with("jdbc:") { "verify-full" } else { "require" };
            options.set_default("sslmode", mode);
        }
        if let Some(value) = options.0.remove("requiressl") {
            options.set_default("sslmode", if value.starts_with('1') { "require" } else { "prefer" });
        }

        let supported = [&MAIN[..], &CRATE_OPTIONS, &DRIVER_OPTIONS].concat();
        let is_known = |key: &str| supported.contains(&key) || LIMITED.iter().any(|(name, ..)| *name == key);
        if let Some(key) = options.0.keys().find(|key| !is_known(key)) {
            // It may be the rest of a password that was not quoted.
            let key = if text.contains("password") { String::new() } else { format!(" {key:?}") };
            return Err(invalid(format_args!("unsupported option{key}; the options are {}", supported.join(", "))));
        }
        if let Some(reason) = options.0.iter().find_map(|(key, value)| unsupported(key, value)) {
            return Err(invalid(reason));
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

    pub(super) fn set(&mut self, key: &str, value: &str) {
        self.0.insert(key.to_owned(), value.to_owned());
    }

    /// Sets an option unless it has a value. Returns whether it did.
    pub(super) fn set_default(&mut self, key: &str, value: &str) -> bool {
        !self.0.contains_key(key) && self.0.insert(key.to_owned(), value.to_owned()).is_none()
    }

    pub(super) fn user(&self) -> &str {
        self.get("user").unwrap_or_default()
    }

    pub(super) fn database(&self) -> &str {
        self.get("dbname").unwrap_or(self.user())
    }

    pub(super) fn hosts(&self) -> Result<Vec<Host>, DatabaseError> {
        let [names, addresses, ports] =
            [self.get("host").or(self.get("hostaddr")), self.get("hostaddr"), self.get("port")]
                .map(|list| list.unwrap_or_default().split(',').collect::<Vec<_>>());
        if ports.len() != 1 && ports.len() != names.len() {
            return Err(invalid("give one port, or one for each host"));
        }
        if addresses != [""] && addresses.len() != names.len() {
            return Err(invalid("give one hostaddr for each host"));
        }

        let host = |((name, address), port): ((&str, &str), &str)| {
            let name = if !address.is_empty() && (name.is_empty() || name.starts_with('/')) { address } else { name };
            if name.is_empty() || name.contains(':') && name.parse::<Ipv6Addr>().is_err() {
                return Err(invalid(format_args!("a host or socket directory is missing or invalid; {EXPECTED}")));
            }
            if name.starts_with('@') {
                return Err(invalid("abstract sockets are not supported; name a socket directory as the host"));
            }

            let address = match address {
                "" => name.parse().ok(),
                literal => Some(literal.parse().map_err(|_| invalid("a hostaddr is not an IP address"))?),
            };
            let port = if port.is_empty() { Ok(DEFAULT_PORT) } else { port.parse() };
            Ok(Host {
                name: name.to_owned(),
                address,
                port: port.map_err(|_| invalid("a port is not a number up to 65535"))?,
            })
        };

        // A single port applies to every host, and so does the absence of `hostaddr`.
        names.into_iter().zip(addresses.into_iter().cycle()).zip(ports.into_iter().cycle()).map(host).collect()
    }

    /// Returns the settings of tokio-postgres, without host, password and TLS.
    pub(super) fn config(&self) -> Result<Config, DatabaseError> {
        if self.user().is_empty() {
            return Err(invalid(format_args!("it names no user; {EXPECTED}")));
        }
        let name = encode(self.get("fallback_application_name").unwrap_or("leaseward"));
        let (mut url, mut config) = (format!("postgres://?application_name={name}"), Config::new());
        let driver_options = DRIVER_OPTIONS.into_iter().filter_map(|key| Some((key, self.get(key)?)));
        for (key, value) in KEEPALIVES.into_iter().filter(|(key, _)| self.get(key).is_none()).chain(driver_options) {
            let name = match key {
                // The system's default.
                "keepalives_count" if value.parse::<u32>() == Ok(0) => continue,
                "keepalives_count" => "keepalives_retries",
                same => same,
            };
            url = format!("{url}&{name}={}", encode(value));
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
        Ok((percent_decode_str(key).decode_utf8_lossy().into_owned(), value.into_owned()))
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
