//! Builds API paths from user input.
//!
//! Invariants:
//! - Input is escaped, so it stays within its path segment or query value.
//! - Invalid names are rejected before any request is sent: `..` would address another object even when escaped.
//! - For these reasons only string literals convert implicitly to a route, never strings built at run time.

use std::fmt::{Display, Write};
use std::str::FromStr;

use leaseward_state::config::check_path;
use leaseward_state::notify::ReceiverName;
use leaseward_state::{BadName, Code, LeaseName, MachineName, ServerName, ServiceName, SetName, TimerName, TokenName};

use crate::output::diagnostic::Diagnostic;

/// A path of the API, with its query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Route(String);

impl From<&'static str> for Route {
    fn from(path: &'static str) -> Self {
        Self(path.to_owned())
    }
}

impl From<&Self> for Route {
    fn from(route: &Self) -> Self {
        route.clone()
    }
}

impl Route {
    /// Returns the path of a config set.
    pub(crate) fn set(name: &str) -> Result<Self, Diagnostic> {
        Self::named::<SetName>("/v1/configs", name)
    }

    /// Returns the path of a file of a set's version.
    pub(crate) fn file(set: &str, version: u64, path: &str) -> Result<Self, Diagnostic> {
        let route = Self::set(set)?.then("versions").then(version).then("files");
        check_path(path).map_err(|bad| Diagnostic::new(Code::PathEscapes, bad.to_string()))?;
        Ok(path.split('/').fold(route, Self::then))
    }

    /// Returns the path of a lease.
    pub(crate) fn lease(name: &str) -> Result<Self, Diagnostic> {
        Self::named::<LeaseName>("/v1/leases", name)
    }

    /// Returns the path of a machine.
    pub(crate) fn machine(name: &str) -> Result<Self, Diagnostic> {
        Self::named::<MachineName>("/v1/machines", name)
    }

    /// Returns the path of a server.
    pub(crate) fn server(name: &str) -> Result<Self, Diagnostic> {
        Self::named::<ServerName>("/v1/servers", name)
    }

    /// Returns the path of a service.
    pub(crate) fn service(name: &str) -> Result<Self, Diagnostic> {
        Self::named::<ServiceName>("/v1/services", name)
    }

    /// Returns the path of a receiver of notifications.
    pub(crate) fn receiver(name: &str) -> Result<Self, Diagnostic> {
        Self::named::<ReceiverName>("/v1/receivers", name)
    }

    /// Returns the path of an access token.
    pub(crate) fn token(name: &str) -> Result<Self, Diagnostic> {
        Self::named::<TokenName>("/v1/tokens", name)
    }

    /// Returns the path of a timer, whose name is one segment.
    pub(crate) fn timer(name: &str) -> Result<Self, Diagnostic> {
        Ok(Self::from("/v1/timers").then(TimerName::new(name).map_err(|bad| refused(&bad))?))
    }

    /// Returns the path of a join token.
    pub(crate) fn join_token(name: &str) -> Result<Self, Diagnostic> {
        Self::named::<TokenName>("/v1/join-tokens", name)
    }

    /// Returns the path of the explanation of an object, such as `server/pay-1`.
    pub(crate) fn explanation(object: &str) -> Result<Self, Diagnostic> {
        leaseward_state::name::check(object).map_err(|bad| refused(&bad))?;
        Ok(object.split('/').fold(Self::from("/v1/explain"), Self::then))
    }

    /// Returns a route from a complete path that the user typed.
    pub(crate) fn typed(path: &str) -> Result<Self, Diagnostic> {
        if !path.starts_with('/') {
            return Err(Diagnostic::new(Code::BadValue, format!("invalid API path `{path}`"))
                .hint("use an absolute path such as /v1/leases"));
        }
        Ok(Self(path.to_owned()))
    }

    /// Returns the path of an object in a collection, after validating its name as a `T`.
    pub(crate) fn named<T: FromStr<Err = BadName>>(collection: &'static str, name: &str) -> Result<Self, Diagnostic> {
        name.parse::<T>().map_err(|bad| refused(&bad))?;
        Ok(name.split('/').fold(Self::from(collection), Self::then))
    }

    /// Returns the path with one more segment.
    pub(crate) fn then(mut self, segment: impl Display) -> Self {
        self.0.push('/');
        self.push(segment.to_string().as_bytes());
        self
    }

    /// Adds a query parameter.
    pub(crate) fn with(self, key: &'static str, value: impl Display) -> Self {
        self.with_bytes(key, value.to_string().as_bytes())
    }

    /// Adds a parameter whose value need not be UTF-8.
    pub(crate) fn with_bytes(mut self, key: &'static str, value: &[u8]) -> Self {
        self.0.push(if self.0.contains('?') { '&' } else { '?' });
        self.0.push_str(key);
        self.0.push('=');
        self.push(value);
        self
    }

    /// Adds `force` only if it is set, because earlier releases refuse the parameter.
    pub(crate) fn forced(self, force: bool) -> Self {
        if force { self.with("force", true) } else { self }
    }

    fn push(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            match byte {
                b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => self.0.push(char::from(byte)),
                byte => write!(self.0, "%{byte:02X}").expect("writing to a String cannot fail"),
            }
        }
    }

    /// Returns the path as it is sent.
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

fn refused(bad: &BadName) -> Diagnostic {
    Diagnostic::new(Code::Invalid, bad.to_string())
        .hint("names may contain letters, digits and . _ -; only lease and timer names may contain /")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_input_stays_within_its_segment() {
        let file = |path| Route::file("app", 3, path).map(|route| route.0).map_err(|error| error.code);
        let file_route = |path: &str| Ok(format!("/v1/configs/app/versions/3/files/{path}"));
        assert_eq!(file("conf#1"), file_route("conf%231"));
        assert_eq!(file("a b/x%41?c=d"), file_route("a%20b/x%2541%3Fc%3Dd"));
        assert_eq!(file("ä\n"), file_route("%C3%A4%0A"));
        assert_eq!(Route::lease("batch/nightly").expect("a name").0, "/v1/leases/batch/nightly");
        assert_eq!(Route::from("/v1/leases").with("prefix", "a&b").with("x", 1).0, "/v1/leases?prefix=a%26b&x=1");
        for bad in ["..", "a/../b", "", "/a", "a//b"] {
            assert_eq!(file(bad), Err("LW0106".into()), "{bad:?}");
        }
    }

    #[test]
    fn invalid_name_is_refused() {
        for bad in ["A#x", "../configs/gone", "a/b", "", "..", "a?b", "a%2e", "a b"] {
            for route in [Route::set(bad), Route::machine(bad), Route::server(bad), Route::token(bad)] {
                assert_eq!(route.map_err(|error| error.code), Err("LW0101".into()), "{bad:?}");
            }
        }
        for bad in ["../cluster", "a#b", "a/../../cluster", ""] {
            assert_eq!(Route::lease(bad).map_err(|error| error.code), Err("LW0101".into()), "{bad:?}");
            assert_eq!(Route::explanation(bad).map_err(|error| error.code), Err("LW0101".into()), "{bad:?}");
        }
        assert!(Route::typed("v1/leases").is_err() && Route::typed("@elsewhere/").is_err());
    }
}
