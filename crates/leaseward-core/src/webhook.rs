//! Posts a body to a receiver's URL, on a connection of its own.
//!
//! Invariants:
//! - No redirect is followed, so secrets reach only the spec's host. No response body is read.
//! - A proxy gets only the host and the port of an HTTPS URL. TLS ends at the receiver.

mod tls;
mod url;

use std::fs::File;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HOST, PROXY_AUTHORIZATION, RETRY_AFTER, USER_AGENT};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::notify::{Format, ReceiverSpec};
use leaseward_state::plain_errors::plain_tls_error;
use ring::hmac;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

pub(crate) use self::tls::first_expiry;
use self::url::Url;
use crate::limits::{RETRY_AFTER_MAX, WEBHOOK_ADDRESS_TIMEOUT, WEBHOOK_FILE_BYTES_MAX, WEBHOOK_THREADS_MAX};

/// Why an attempt at a delivery failed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeliveryError {
    /// The cause. Every role can read it, so it quotes no secret, URL, argument or response body.
    pub why: String,
    /// Whether the receiver looked at the message, so that it might accept another.
    pub is_refusal: bool,
    /// How long the receiver asked to wait before the next request.
    pub retry_after: Duration,
}

impl From<String> for DeliveryError {
    fn from(why: String) -> Self {
        Self { why, ..Self::default() }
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
    if spec
        .bearer_token
        .as_ref()
        .is_some_and(|token| token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()))
    {
        return Err("`bearer_token` must be the token alone: printable ASCII without spaces".into());
    }
    if spec.secret.as_deref() == Some("") {
        return Err("`secret` must not be empty".into());
    }
    spec.proxy.as_deref().map(Url::parse_proxy).transpose()?;
    spec.ca.as_deref().map(tls::certificates).transpose().map(drop)
}

/// Returns the spec with the content of its files. They are read for each attempt, so that a secret can be rotated.
pub(crate) fn read_files(spec: &ReceiverSpec) -> Result<ReceiverSpec, String> {
    let mut filled = spec.clone();
    for (value, path) in [
        (&mut filled.url, &spec.url_file),
        (&mut filled.secret, &spec.secret_file),
        (&mut filled.bearer_token, &spec.bearer_token_file),
        (&mut filled.ca, &spec.ca_file),
        (&mut filled.proxy, &spec.proxy_file),
    ] {
        let Some(path) = path else { continue };
        let text = std::fs::metadata(path).and_then(|metadata| {
            if !metadata.is_file() {
                return Err(io::Error::other("expected a regular file"));
            }
            leaseward_os::read_text_from(File::open(path)?, WEBHOOK_FILE_BYTES_MAX)
        });
        *value = Some(text.map_err(|error| format!("cannot read {path}: {error}"))?.trim().to_owned());
    }

    check_webhook(&filled).map_err(|reason| format!("a file of the spec has an invalid value: {reason}"))?;
    Ok(filled)
}

/// Runs work that may block on files or DNS. A hung one neither fills the runtime's blocking pool nor delays its
/// shutdown.
pub(crate) async fn on_own_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, String> {
    static THREADS: Semaphore = Semaphore::const_new(WEBHOOK_THREADS_MAX);
    let permit = THREADS.try_acquire().map_err(|_| "earlier attempts are still blocked on a file or on DNS")?;
    let (done, outcome) = oneshot::channel();
    let thread = std::thread::Builder::new().name("webhook".into()).spawn(move || {
        done.send(work()).ok();
        drop(permit);
    });
    thread.map_err(|error| format!("cannot start a thread: {error}"))?;
    outcome.await.map_err(|_| "cannot prepare the request".to_owned())
}

struct Prepared {
    request: Request<String>,
    /// The addresses to connect to: the proxy's if there is one, or else the receiver's.
    addresses: Vec<SocketAddr>,
    /// Names the proxy in errors.
    hop: &'static str,
    /// The request that opens a tunnel through the proxy.
    tunnel: Option<Request<String>>,
    tls: Option<(TlsConnector, ServerName<'static>)>,
}

/// Blocks on files and DNS.
fn prepare(spec: &ReceiverSpec, id: &str, body: String) -> Result<Prepared, String> {
    let spec = read_files(spec)?;
    let url = Url::parse(spec.url.as_deref().unwrap_or_default())?;
    let proxy = spec.proxy.as_deref().map(Url::parse_proxy).transpose()?;
    let for_proxy = |request: hyper::http::request::Builder| match proxy.as_ref().and_then(|proxy| proxy.login.as_ref())
    {
        Some(login) => request.header(PROXY_AUTHORIZATION, login),
        None => request,
    };
    let build_error = |error| format!("cannot build the request: {error}");

    // A proxy forwards plain HTTP itself, and relays HTTPS through a tunnel.
    let path = if spec.format == Format::Alertmanager && url.path == "/" { "/api/v2/alerts" } else { &url.path };
    let (request, tunnel) = match (&proxy, url.is_tls) {
        (None, _) => (Request::post(path), None),
        (Some(_), false) => (for_proxy(Request::post(format!("http://{}{path}", url.authority))), None),
        (Some(_), true) => {
            let tunnel = for_proxy(Request::connect(url.host_and_port()).header(HOST, url.host_and_port()));
            (Request::post(path), Some(tunnel.body(String::new()).map_err(build_error)?))
        }
    };

    let mut request = request
        .header(HOST, &url.authority)
        .header(CONNECTION, "close")
        .header(CONTENT_TYPE, "application/json")
        .header(USER_AGENT, concat!("leaseward/", env!("CARGO_PKG_VERSION")))
        .header("leaseward-event-id", id);
    if let Some(login) = &url.login {
        request = request.header(AUTHORIZATION, login);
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
    let (next, hop) = proxy.as_ref().map_or((&url, ""), |proxy| (proxy, " (proxy)"));
    let addresses = (&*next.host.to_str(), next.port).to_socket_addrs();
    Ok(Prepared {
        request: request.body(body).map_err(build_error)?,
        addresses: addresses.map_err(|error| format!("cannot resolve the host name{hop}: {error}"))?.collect(),
        hop,
        tunnel,
        tls: url.is_tls.then(|| (tls::connector(trusted), url.host)),
    })
}

/// Succeeds if the response's status is 2xx. Cancel safe.
pub(crate) async fn post(spec: &Arc<ReceiverSpec>, id: &str, body: String) -> Result<(), DeliveryError> {
    let (spec, id) = (Arc::clone(spec), id.to_owned());
    let Prepared { request, addresses, hop, tunnel, tls } = on_own_thread(move || prepare(&spec, &id, body)).await??;
    let stream = connect(&addresses).await.map_err(|error| format!("cannot connect{hop}: {error}"))?;
    let response = match tunnel {
        None => send(stream, tls, request).await?,
        Some(tunnel) => {
            let opened = exchange(stream, tunnel).await?;
            if !opened.status().is_success() {
                return Err(format!("the proxy refused the tunnel with {}", opened.status()).into());
            }
            let stream = hyper::upgrade::on(opened).await.map_err(|error| format!("the tunnel failed: {error}"))?;
            send(TokioIo::new(stream), tls, request).await?
        }
    };

    let retry_after = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
    classify_status(response.status(), retry_after, wall_millis())
}

fn classify_status(status: StatusCode, retry_after: Option<&str>, now_ms: u64) -> Result<(), DeliveryError> {
    if status.is_success() {
        return Ok(());
    }

    // The header holds a number of seconds or a date.
    let retry_after = retry_after.map(str::trim).and_then(|text| {
        let until_date = || {
            let at = jiff::fmt::rfc2822::parse(text).ok()?.timestamp().as_millisecond();
            Some(Duration::from_millis(u64::try_from(at).ok()?.saturating_sub(now_ms)))
        };
        text.parse().map(Duration::from_secs).ok().or_else(until_date)
    });

    let advice = if status.is_redirection() { "; set `url` to the new location" } else { "" };
    let concerns_every_message =
        status.is_redirection() || matches!(status.as_u16(), 401 | 407 | 408 | 429 | 502..=504);
    Err(DeliveryError {
        why: format!("the response was {status}{advice}"),
        is_refusal: !concerns_every_message && retry_after.is_none(),
        retry_after: retry_after.unwrap_or_default().min(RETRY_AFTER_MAX),
    })
}

async fn connect(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let (last, others) = addresses.split_last().ok_or(io::ErrorKind::AddrNotAvailable)?;
    for address in others {
        if let Ok(Ok(stream)) = timeout(WEBHOOK_ADDRESS_TIMEOUT, TcpStream::connect(*address)).await {
            return Ok(stream);
        }
    }
    TcpStream::connect(*last).await
}

async fn send<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    stream: S,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    request: Request<String>,
) -> Result<Response<Incoming>, String> {
    let Some((connector, name)) = tls else { return exchange(stream, request).await };
    let failed = |error: io::Error| {
        format!("the TLS handshake failed: {}; check `url` and `ca_file`", plain_tls_error(&error.to_string()))
    };
    exchange(connector.connect(name, stream).await.map_err(failed)?, request).await
}

async fn exchange<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    stream: S,
    request: Request<String>,
) -> Result<Response<Incoming>, String> {
    let failed = |error| format!("the request failed: {error}");
    let builder = hyper::client::conn::http1::Builder::new().title_case_headers(true).clone();
    let (mut sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(failed)?;

    let is_tunnel = request.method() == hyper::Method::CONNECT;
    let (mut response, mut connection) =
        (std::pin::pin!(sender.send_request(request)), Box::pin(connection.with_upgrades()));
    let response = tokio::select! {
        response = &mut response => response.map_err(failed)?,
        // The response has the connection's error, unless it arrived first.
        _ = &mut connection => return response.await.map_err(failed),
    };
    if is_tunnel && response.status().is_success() {
        // The connection hands over its stream when it ends.
        connection.await.map_err(failed)?;
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_a_number_or_a_date_up_to_a_limit() {
        let now_ms = 784_111_777_000;
        for (header, seconds) in [
            ("10", 10),
            ("Sun, 06 Nov 1994 08:50:07 GMT", 30),
            ("Sun, 06 Nov 1994 08:00:00 GMT", 0),
            ("99999999", RETRY_AFTER_MAX.as_secs()),
            ("soon", 0),
        ] {
            let failure = classify_status(StatusCode::TOO_MANY_REQUESTS, Some(header), now_ms).unwrap_err();
            assert_eq!((failure.retry_after.as_secs(), failure.is_refusal), (seconds, false), "{header}");
        }
    }

    #[test]
    fn only_a_status_that_may_concern_the_message_is_a_refusal() {
        let is_refusal = |code| classify_status(StatusCode::from_u16(code).unwrap(), None, 0).unwrap_err().is_refusal;
        assert_eq!([400, 403, 413, 422, 500].map(is_refusal), [true; 5]);
        assert_eq!([301, 401, 429, 502, 503].map(is_refusal), [false; 5]);
    }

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
