//! A client of etcd's JSON gateway.
//!
//! Invariant: it connects only to the given URL, without proxies or redirects, and never sends Leaseward's credentials.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use leaseward::BoxError;
use leaseward_os::{Trust, client_builder, read_certificates, spawn};
use leaseward_state::Code;
use reqwest::{Body, Url};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;

use crate::args::ImportArguments;
use crate::output::diagnostic::Diagnostic;

pub(super) struct Gateway {
    url: Url,
    tls: Option<TlsConnector>,
    /// The body of the request for a token.
    login: Option<Value>,
    token: Option<String>,
    timeout: Duration,
    connection: Option<SendRequest<Body>>,
}

#[derive(Deserialize)]
struct Authenticated {
    token: String,
}

#[derive(Deserialize)]
struct Failure {
    code: u32,
    message: String,
}

impl Gateway {
    /// Validates the arguments and reads their files, without connecting.
    pub(super) fn new(from: &str, arguments: &ImportArguments, timeout: Duration) -> Result<Self, Diagnostic> {
        let url = parse_url(from)?;
        let tls = (url.scheme() == "https").then(|| connector(arguments)).transpose()?;
        if tls.is_none() && (arguments.from_ca.is_some() || arguments.from_cert.is_some()) {
            let unused = Diagnostic::new(Code::BadValue, "--from-ca and --from-cert need an https URL");
            return Err(unused.hint("--from https://HOST:2379      connect with TLS"));
        }
        let read = |file: &Path| leaseward_os::read_text(file).map_err(|error| unusable(file, error));
        let password = arguments.from_password_file.as_deref().map(read).transpose()?;
        let login = password
            .map(|text| json!({ "name": arguments.from_user, "password": text.trim_end_matches(['\r', '\n']) }));
        Ok(Self { url, tls, login, token: None, timeout, connection: None })
    }

    /// Starts over with a new connection and token. Both can expire while they are idle.
    pub(super) async fn sign_in(&mut self) -> Result<(), Diagnostic> {
        (self.connection, self.token) = (None, None);
        if let Some(login) = self.login.clone() {
            self.token = Some(self.call::<Authenticated>("auth/authenticate", &login).await?.token);
        }
        Ok(())
    }

    /// Calls a method, such as `kv/range`.
    pub(super) async fn call<T: DeserializeOwned>(&mut self, method: &str, body: &Value) -> Result<T, Diagnostic> {
        let response = timeout(self.timeout, self.post(method, body)).await.unwrap_or_else(|_| Err("timed out".into()));
        let failed = |code: Code, reason: String| {
            Diagnostic::new(code, format!("cannot read etcd at {}: {reason}", self.url.origin().ascii_serialization()))
        };
        let (status, bytes) = response.map_err(|error| {
            let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
            failed(Code::Unavailable, format!("{error}{cause}"))
                .hint("check the URL and --timeout; for https, also --from-ca, --from-cert and --from-key")
        })?;
        let foreign = |reason: String| {
            failed(Code::MalformedMessage, format!("unexpected response to /v3/{method}: {reason}"))
                .hint("name the client port of etcd 3.4 or later, with `enable-grpc-gateway` on")
        };
        if status.is_success() {
            return serde_json::from_slice(&bytes).map_err(|error| foreign(error.to_string()));
        }
        // These are gRPC's codes. etcd reports a missing user and a wrong password as an invalid argument.
        Err(match serde_json::from_slice(&bytes) {
            Ok(Failure { code: 3 | 7 | 9 | 16, message }) => failed(Code::PermissionDenied, message)
                .hint("give --from-user and --from-password-file exactly if etcd has authentication on"),
            Ok(Failure { message, .. }) => {
                failed(Code::Unavailable, message).hint("check etcd's health, stop its clients, and import again")
            }
            Err(_) => foreign(format!("{status}: {:.200}", String::from_utf8_lossy(&bytes).trim())),
        })
    }

    async fn post(&mut self, method: &str, body: &Value) -> Result<(StatusCode, Bytes), BoxError> {
        let mut request = Request::post(format!("/v3/{method}"))
            .header(header::HOST, self.url.authority())
            .header(header::CONTENT_TYPE, "application/json");
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, token);
        }
        let mut connection = self.connect().await?;
        let response = connection.send_request(request.body(Body::from(body.to_string()))?).await?;
        self.connection = Some(connection);
        Ok((response.status(), reqwest::Response::from(response.map(Body::wrap)).bytes().await?))
    }

    /// Takes the last connection if it is still open, or opens one.
    async fn connect(&mut self) -> Result<SendRequest<Body>, BoxError> {
        if let Some(mut connection) = self.connection.take()
            && connection.ready().await.is_ok()
        {
            return Ok(connection);
        }
        let host = self.url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let stream = TcpStream::connect((host, self.url.port_or_known_default().unwrap_or_default())).await?;
        stream.set_nodelay(true)?;
        let stream = match &self.tls {
            Some(tls) => Either::Left(tls.connect(ServerName::try_from(host.to_owned())?, stream).await?),
            None => Either::Right(stream),
        };
        let (connection, driver) = handshake(TokioIo::new(stream)).await?;
        spawn(driver);
        Ok(connection)
    }
}

/// Reads the first endpoint of a list in etcdctl's form. The error omits the text, which may hold a password.
pub(crate) fn parse_url(from: &str) -> Result<Url, Diagnostic> {
    let first = from.split(',').next().unwrap_or_default().trim();
    let url = if first.contains("://") { Url::parse(first) } else { Url::parse(&format!("http://{first}")) };
    let is_plain = |url: &Url| matches!(url.scheme(), "http" | "https") && url.path() == "/" && url.query().is_none();
    url.ok().filter(|url| is_plain(url) && !from.contains('@')).ok_or_else(|| {
        Diagnostic::new(Code::BadValue, "--from must be an http or https URL without a user, a path or a query")
            .hint("--from http://HOST:2379      give credentials with --from-user and --from-password-file")
    })
}

fn unusable(file: &Path, reason: impl Display) -> Diagnostic {
    Diagnostic::new(Code::LocalFile, format!("cannot use {}: {reason}", file.display()))
        .hint("name a readable file; certificates and keys must be unencrypted PEM")
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Diagnostic> {
    read_certificates(file).map_err(|reason| unusable(file, reason))
}

fn connector(arguments: &ImportArguments) -> Result<TlsConnector, Diagnostic> {
    let builder = client_builder(Trust::new(arguments.from_ca.as_deref().map(certificates).transpose()?));
    let config = match (&arguments.from_cert, &arguments.from_key) {
        (Some(chain), Some(key)) => {
            let pem = leaseward_os::read_text(key).map_err(|error| unusable(key, error))?;
            let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|reason| unusable(key, reason))?;
            builder.with_client_auth_cert(certificates(chain)?, key).map_err(|reason| unusable(chain, reason))?
        }
        _ => builder.with_no_client_auth(),
    };
    Ok(Arc::new(config).into())
}
