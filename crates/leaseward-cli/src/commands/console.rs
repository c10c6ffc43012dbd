//! `leaseward console`: opens the web console with a single-use sign-in link.
//!
//! Invariant: the link holds no access token. Its secret is in the fragment, which proxies and logs never see.

use std::env;
use std::io::{IsTerminal, stdout};
use std::process::{Command, Stdio};

use leaseward_http::access::hash;
use leaseward_http::model::{ConsoleLink, CreateConsoleLink};
use leaseward_raft::tls::tokens::Secret;
use leaseward_state::Code;
use reqwest::Method;
use serde_json::json;

use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, note, progress};
use crate::session::Session;

pub(crate) async fn run(session: &Session, no_open: bool) -> Result<(), Diagnostic> {
    let Secret(secret) = Secret::generate();
    let body = CreateConsoleLink { secret_hash: hash(&secret).to_string() };
    let created = session.api.call(Method::POST, "/v1/console/links", Some(&body)).await;
    let link: ConsoleLink = created.map_err(|error| match Code::parse(&error.code) {
        Some(Code::Unauthenticated | Code::PermissionDenied) | None => error,
        Some(_) => error.hint("open a voter's API address in a browser, and paste an access token there"),
    })?;

    // The address that worked for this command may be a tunnel, so it comes before the one that the node advertises.
    let (address, is_https) = match (session.api.last_tcp_address(), link.api_address.as_deref()) {
        (Some(address), _) => (address, session.api.is_encrypted()),
        (None, Some(address)) if !address.is_empty() => (address, link.fingerprint.is_some()),
        (None, _) => {
            return Err(Diagnostic::new(Code::WrongState, "cannot open the console: this node has no API address")
                .hint("--addr HOST:PORT      use another voter"));
        }
    };

    let fragment = link.token.as_ref().map(|token| format!("#/sign-in/{secret}.{token}")).unwrap_or_default();
    let url = format!("{}://{address}/console/{fragment}", if is_https { "https" } else { "http" });
    let fingerprint = link.fingerprint.as_ref().filter(|_| is_https);
    if !matches!(session.output, Output::Table | Output::Wide | Output::Name) {
        let document = json!({ "url": url, "token": link.token, "fingerprint": fingerprint });
        return printer::object(&session.output, &document, &[]);
    }

    match &link.token {
        Some(token) => progress!("✓ this link signs in as token {token}; it works once, within 5 minutes"),
        None => progress!("this cluster has no access tokens, so the console needs no sign-in"),
    }
    if let Some(fingerprint) = fingerprint {
        progress!("  if the browser warns about the certificate, check that its SHA-256 fingerprint is");
        progress!("  {fingerprint}");
    }

    printer::line(&url);
    if !no_open {
        open(&url);
    }
    Ok(())
}

/// Starts a browser, without waiting for it.
fn open(url: &str) {
    let variable = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
    let is_desktop = stdout().is_terminal() && (variable("DISPLAY").is_some() || variable("WAYLAND_DISPLAY").is_some());
    let Some(browsers) = variable("BROWSER").or_else(|| is_desktop.then(|| "xdg-open".to_owned())) else { return };
    for browser in browsers.split(':') {
        let mut words = browser.split_whitespace();
        let Some(program) = words.next() else { continue };
        let mut command = Command::new(program);
        command.args(words.map(|word| word.replace("%s", url))).args((!browser.contains("%s")).then_some(url));
        match command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
            Ok(_) => return,
            Err(error) => note!("cannot start {program}: {error}; copy the link into a browser"),
        }
    }
}
