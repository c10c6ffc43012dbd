//! Posts a body to a receiver's URL, on a connection of its own.
//!
//! Invariants: no redirect is followed, so secrets reach only the spec's host. No response body is read.

use std::fs::File;
use std::io::{self, Read};
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HOST, USER_AGENT};
use hyper::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use leaseward_state::internal::notify::{Format, ReceiverSpec};
use percent_encoding::percent_decode_str;
use ring::hmac;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::tls;
use crate::limits::{WEBHOOK_ADDRESS_WITHIN, WEBHOOK_FILE_BYTES_MAX, WEBHOOK_THREADS_MAX};

struct Url {
    is_tls: bool,
    /// `user:password`, decoded.
    login: Option<Vec<u8>>,
    /// The host and the port, as written.
    authority: String,
    host: ServerName<'static>,
    port: u16,
    path: String,
}

impl Url {
    fn parse(text: &str) -> Result<Self, String> {
        const FORM: &str = "`url` must look like https://host:port/path, with special characters percent-encoded";
        let uri: Uri = text.parse().ok().filter(|_| text.is_ascii() && !text.contains('#')).ok_or(FORM)?;
        let (is_tls, default_port) = match uri.scheme_str() {
            Some("http") => (false, 80),
            Some("https") => (true, 443),
            _ => return Err("`url` must start with http:// or https://".into()),
        };
        let (whole, host) = (uri.authority().ok_or(FORM)?.as_str(), uri.host().ok_or(FORM)?);
        let (login, authority) = whole.rsplit_once('@').map_or((None, whole), |(login, rest)| (Some(login), rest));
        let login = login.map(|login| if login.contains(':') { login.to_owned() } else { format!("{login}:") });
        let port = if authority == host { Some(default_port) } else { uri.port_u16().filter(|port| *port > 0) };
        Ok(Self {
            is_tls,
            login: login.map(|login| percent_decode_str(&login).collect()),
            authority: authority.to_owned(),
            host: ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(|_| FORM)?,
            port: port.ok_or("the port of `url` must be from 1 to 65535")?,
            path: uri.query().map_or_else(|| uri.path().to_owned(), |query| format!("{}?{query}", uri.path())),
        })
    }
}

/// Returns the scheme, the host and the port of a valid URL, which are not secret.
#[must_use]
pub fn webhook_origin(url: &str) -> Option<String> {
    Url::parse(url).ok().map(|url| format!("{}://{}", if url.is_tls { "https" } else { "http" }, url.authority))
}

/// Checks a spec's URL, secrets and certificates, except for those in files.
///
/// # Errors
/// The first rule that the spec breaks. It quotes no value.
pub fn check_webhook(spec: &ReceiverSpec) -> Result<(), String> {
    if let Some(url) = spec.url.as_deref().map(Url::parse).transpose()? {
        if url.login.is_some() && (spec.bearer_token.is_some() || spec.bearer_token_file.is_some()) {
            return Err("`url` has a user name, which excludes a bearer token: remove one of them".into());
        }
        if !url.is_tls && (spec.ca.is_some() || spec.ca_file.is_some()) {
            return Err("`url` must start with https:// if the spec names a CA".into());
        }
    }
    if spec.bearer_token.as_ref().is_some_and(|it| it.is_empty() || !it.bytes().all(|byte| byte.is_ascii_graphic())) {
        return Err("`bearer_token` must be the token alone: printable ASCII without spaces".into());
    }
    if spec.secret.as_deref() == Some("") {
        return Err("`secret` must not be empty".into());
    }
    spec.ca.as_deref().map(tls::certificates).transpose().map(drop)
}

/// Returns the spec with the content of its files. They are read for each attempt, so that a secret can be rotated.
fn read_files(spec: &ReceiverSpec) -> Result<ReceiverSpec, String> {
    let mut filled = spec.clone();
    for (value, path) in [
        (&mut filled.url, &spec.url_file),
        (&mut filled.secret, &spec.secret_file),
        (&mut filled.bearer_token, &spec.bearer_token_file),
        (&mut filled.ca, &spec.ca_file),
    ] {
        let Some(path) = path else { continue };
        let text = std::fs::metadata(path).and_then(|found| {
            if !found.is_file() || found.len() > WEBHOOK_FILE_BYTES_MAX {
                return Err(io::Error::other("expected a regular file of at most 1 MiB"));
            }
            io::read_to_string(File::open(path)?.take(WEBHOOK_FILE_BYTES_MAX))
        });
        *value = Some(text.map_err(|error| format!("cannot read {path}: {error}"))?.trim().to_owned());
    }
    check_webhook(&filled).map_err(|why| format!("a file of the spec has an invalid value: {why}"))?;
    Ok(filled)
}

struct Prepared {
    request: Request<String>,
    addresses: Vec<SocketAddr>,
    tls: Option<(TlsConnector, ServerName<'static>)>,
}

/// Blocks on files and DNS.
fn prepare(spec: &ReceiverSpec, id: &str, body: String) -> Result<Prepared, String> {
    let spec = read_files(spec)?;
    let url = Url::parse(spec.url.as_deref().unwrap_or_default())?;
    let path = if spec.format == Format::Alertmanager && url.path == "/" { "/api/v2/alerts" } else { &url.path };
    let mut request = Request::post(path)
        .header(HOST, &url.authority)
        .header(CONNECTION, "close")
        .header(CONTENT_TYPE, "application/json")
        .header(USER_AGENT, concat!("leaseward/", env!("CARGO_PKG_VERSION")))
        .header("leaseward-event-id", id);
    if let Some(login) = &url.login {
        request = request.header(AUTHORIZATION, format!("Basic {}", BASE64_STANDARD.encode(login)));
    }
    if let Some(token) = &spec.bearer_token {
        request = request.header(AUTHORIZATION, format!("Bearer {token}"));
    }
    if let Some(secret) = &spec.secret {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), body.as_bytes());
        let digits: Vec<_> = tag.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        request = request.header("leaseward-signature", format!("sha256={}", digits.concat()));
    }
    let trusted = spec.ca.as_deref().map(tls::certificates).transpose()?;
    let addresses = (&*url.host.to_str(), url.port).to_socket_addrs();
    Ok(Prepared {
        request: request.body(body).map_err(|error| format!("cannot build the request: {error}"))?,
        addresses: addresses.map_err(|error| format!("cannot resolve the host name: {error}"))?.collect(),
        tls: url.is_tls.then(|| (tls::connector(trusted), url.host)),
    })
}

/// Succeeds if the response's status is 2xx. Cancel safe.
pub(super) async fn post(spec: &Arc<ReceiverSpec>, id: &str, body: String) -> Result<(), String> {
    // A hung disk or DNS server must neither fill the runtime's blocking pool nor delay its shutdown.
    static THREADS: Semaphore = Semaphore::const_new(WEBHOOK_THREADS_MAX);
    let permit = THREADS.try_acquire().map_err(|_| "earlier attempts are still blocked on a file or on DNS")?;
    let ((done, prepared), spec, id) = (oneshot::channel(), Arc::clone(spec), id.to_owned());
    let thread = std::thread::Builder::new().name("webhook".into()).spawn(move || {
        done.send(prepare(&spec, &id, body)).ok();
        drop(permit);
    });
    thread.map_err(|error| format!("cannot start a thread: {error}"))?;
    let Prepared { request, addresses, tls } = prepared.await.map_err(|_| "cannot prepare the request")??;

    let stream = connect(&addresses).await.map_err(|error| format!("cannot connect: {error}"))?;
    let status = match tls {
        None => exchange(stream, request).await,
        Some((connector, name)) => {
            let failed = |error| format!("the TLS handshake failed: {error}; check `url` and `ca_file`");
            exchange(connector.connect(name, stream).await.map_err(failed)?, request).await
        }
    };
    match status.map_err(|error| format!("the request failed: {error}"))? {
        status if status.is_success() => Ok(()),
        status if status.is_redirection() => Err(format!("the response was {status}; set `url` to the new location")),
        status => Err(format!("the response was {status}")),
    }
}

async fn connect(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let (last, others) = addresses.split_last().ok_or(io::ErrorKind::AddrNotAvailable)?;
    for address in others {
        if let Ok(Ok(stream)) = timeout(WEBHOOK_ADDRESS_WITHIN, TcpStream::connect(*address)).await {
            return Ok(stream);
        }
    }
    TcpStream::connect(*last).await
}

async fn exchange<S: AsyncRead + AsyncWrite + Unpin>(stream: S, request: Request<String>) -> hyper::Result<StatusCode> {
    let (mut sender, connection) =
        hyper::client::conn::http1::Builder::new().title_case_headers(true).handshake(TokioIo::new(stream)).await?;
    let mut response = std::pin::pin!(sender.send_request(request));
    let response = tokio::select! {
        response = &mut response => response,
        // The response has the connection's error, unless it arrived first.
        _ = connection => response.await,
    };
    Ok(response?.status())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_split_or_refused() {
        for (text, expected) in [
            ("http://host", ("host", 80, "/")),
            ("HTTPS://my_host?a=b", ("my_host", 443, "/?a=b")),
            ("https://user:1@[::1]:8443/a@b", ("::1", 8443, "/a@b")),
        ] {
            let url = Url::parse(text).unwrap();
            assert_eq!((&*url.host.to_str(), url.port, url.path.as_str()), expected);
        }
        for bad in ["", "host:80", "ftp://host", "http://", "http://:1", "http://h:65536", "http://h/a b", "http://h/#"]
        {
            assert!(Url::parse(bad).is_err(), "{bad}");
        }
        assert_eq!(webhook_origin("https://user:secret@host:1/secret").unwrap(), "https://host:1");
    }
}
