//! The `[etcd]` section, which turns on the etcd v3 API.

use std::net::SocketAddr;

use leaseward_etcd::Endpoint;
use leaseward_http::model::number;
use leaseward_state::{Code, value};
use serde::de::Error;
use serde::{Deserialize, Deserializer};

use super::{Role, Settings};
use crate::output::diagnostic::Diagnostic;

/// etcd's client port.
const PORT: u16 = 2379;

/// The etcd v3 API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Etcd {
    /// Serve the etcd v3 API on this voter or witness. Beyond loopback, it needs a certificate or `tls.plain`. Default:
    /// off.
    #[serde(deserialize_with = "listen")]
    pub(crate) listen: Option<SocketAddr>,
    /// This node's client URL in etcd's member list. Default: from `listen` and `node.advertise`.
    #[serde(deserialize_with = "url")]
    pub(crate) advertise: Option<String>,
    /// Also accept TLS 1.2 on this port, for clients without TLS 1.3.
    pub(crate) allow_tls12: bool,
}

fn listen<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SocketAddr>, D::Error> {
    value::listen(&number::text(from)?, PORT).map(Some).map_err(Error::custom)
}

fn url<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    let text = String::deserialize(from)?;
    let Some((scheme @ ("http" | "https"), _)) = text.trim().split_once("://") else {
        return Err(Error::custom("expected a URL such as https://db1:2379"));
    };
    value::address(&text, PORT).map(|address| Some(format!("{scheme}://{address}"))).map_err(Error::custom)
}

impl Settings {
    pub(crate) fn etcd_endpoint(&self) -> Option<Endpoint> {
        let Etcd { listen, advertise, allow_tls12 } = self.etcd.clone();
        Some(Endpoint { listen: listen?, advertise, allows_tls12: allow_tls12 })
    }

    /// Returns the hosts that the node's certificate covers beside its name and its advertised address.
    pub(crate) fn certified_hosts(&self) -> Vec<String> {
        [self.tls.names.clone(), self.etcd_endpoint().map(|etcd| etcd.hosts()).unwrap_or_default()].concat()
    }

    /// `allows_remote` says whether this node has a certificate, or may use plaintext between machines.
    pub(super) fn validate_etcd(&self, allows_remote: bool) -> Result<(), Diagnostic> {
        let bad = |reason: &str, fix: &str| Err(Diagnostic::new(Code::BadValue, reason).hint(fix));
        let overlaps = |a: SocketAddr, b: SocketAddr| {
            a.port() == b.port() && a.port() != 0 && (a == b || a.ip().is_unspecified() || b.ip().is_unspecified())
        };
        match self.etcd.listen {
            None if self.etcd.advertise.is_some() => bad("etcd.advertise: the etcd API is off", "set etcd.listen too"),
            Some(_) if self.node.role == Role::Member => {
                bad("etcd.listen: a member stores no keys", "set it on the voters instead")
            }
            Some(listen) if overlaps(listen, self.node.listen) || overlaps(listen, self.peer_listen()) => {
                bad("etcd.listen: the HTTP API or the peers use this port", "use another port, such as 2379")
            }
            Some(listen) if !listen.ip().is_loopback() && !allows_remote => bad(
                "etcd.listen: other machines would connect without TLS",
                "use 127.0.0.1, enrol with `leaseward init` or `leaseward join`, or set tls.plain on a network that you trust",
            ),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_settings_get_the_default_port_and_must_fit_the_node() {
        let parse = |text: &str| Settings::parse(&format!("node.data = '/nonexistent'\n{text}"), "x.toml");
        let Etcd { listen, advertise, .. } =
            parse("etcd = { listen = 'localhost', advertise = 'https://a/' }").unwrap().etcd;
        assert_eq!((listen, advertise.as_deref()), ("127.0.0.1:2379".parse().ok(), Some("https://a:2379")));
        parse("etcd.listen = '0.0.0.0'\ntls.plain = true").unwrap();
        for (text, cause) in [
            ("etcd.listen = '0.0.0.0'", "without TLS"),
            ("etcd.listen = '127.0.0.1:7421'", "use this port"),
            ("etcd.advertise = 'http://a'", "is off"),
            ("etcd.advertise = 'a'", "expected a URL"),
            ("etcd.listen = 'localhost'\nnode.role = 'member'\ncluster.join = ['127.0.0.1']", "stores no keys"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
