//! Parses the URL of a receiver or of its proxy. No error quotes it, because it may hold a secret.

use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::Uri;
use percent_encoding::percent_decode_str;
use rustls::pki_types::ServerName;

pub(super) struct Url {
    pub(super) is_tls: bool,
    /// The value of an authorization header for `user:password@`.
    pub(super) login: Option<String>,
    /// The host and the port, as written.
    pub(super) authority: String,
    pub(super) host: ServerName<'static>,
    pub(super) port: u16,
    pub(super) path: String,
}

impl Url {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        const FORM: &str = "`url` must look like https://host:port/path, with special characters percent-encoded";
        let uri: Uri = text.parse().ok().filter(|_| text.is_ascii() && !text.contains('#')).ok_or(FORM)?;
        let (is_tls, default_port) = match uri.scheme_str() {
            Some("http") => (false, 80),
            Some("https") => (true, 443),
            _ => return Err("`url` must start with http:// or https://".into()),
        };

        let full_authority = uri.authority().ok_or(FORM)?.as_str();
        let host = uri.host().ok_or(FORM)?;
        let (login, authority) =
            full_authority.rsplit_once('@').map_or((None, full_authority), |(login, rest)| (Some(login), rest));
        let login = login.map(|login| if login.contains(':') { login.to_owned() } else { format!("{login}:") });
        let port = if authority == host { Some(default_port) } else { uri.port_u16().filter(|port| *port > 0) };

        Ok(Self {
            is_tls,
            login: login
                .map(|login| format!("Basic {}", BASE64_STANDARD.encode(Vec::from_iter(percent_decode_str(&login))))),
            authority: authority.to_owned(),
            host: ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(|_| FORM)?,
            port: port.ok_or("the port of `url` must be from 1 to 65535")?,
            path: uri.query().map_or_else(|| uri.path().to_owned(), |query| format!("{}?{query}", uri.path())),
        })
    }

    pub(super) fn parse_proxy(text: &str) -> Result<Self, String> {
        let is_plain = |url: &Self| !url.is_tls && url.path == "/";
        Self::parse(text).ok().filter(is_plain).ok_or_else(|| "`proxy` must look like http://host:port".into())
    }

    /// Returns the host and the port, which may be a default.
    pub(super) fn host_and_port(&self) -> String {
        let host = self.host.to_str();
        if host.contains(':') { format!("[{host}]:{}", self.port) } else { format!("{host}:{}", self.port) }
    }
}
