//! `leaseward cert`: manages the CA and the machines' certificates.
//!
//! Invariant: a CA's private key is never printed, and never sent in plaintext to another machine.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use leaseward_http::model::{
    CertificateRecord, InitCa, OwnCa, RenewCertificates, RequireTls, RevokeCertificate, RotateCa, TlsStatus,
};
use leaseward_os::{Durability, Replacement};
use leaseward_raft::tls::{Signer, lacks_root};
use leaseward_state::Code;
use reqwest::Method;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::api::route::Route;
use crate::args::{CertCommand, OwnCaArguments};
use crate::commands::token::write_secret;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{
    column, field, note, wide, {self},
};
use crate::session::{RetryState, Session};
use crate::settings::Settings;
use crate::unfinished::TempPath;

/// How long healthy machines may need to follow a change. It is added to `--timeout`.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn run(session: &Session, command: CertCommand) -> Result<(), Diagnostic> {
    let status = async || session.api.get::<TlsStatus>("/v1/tls").await;
    match command {
        CertCommand::Ls => session.show(|| async { list(session, &status().await?) }).await,
        CertCommand::Ca { to } => {
            let none = || Diagnostic::new(Code::NotFound, "this cluster does not use TLS").hint("leaseward cert init");
            let pem = status().await?.ca.ok_or_else(none)?;
            match to {
                Some(file) => save_ca(&file, &pem)?,
                None => printer::content(pem.as_bytes()),
            }

            if lacks_root(&pem) {
                note!(
                    "note: this is an intermediate CA, so OpenSSL needs -partial_chain, and Python \
                     VERIFY_X509_PARTIAL_CHAIN; a client that is given the root also trusts the root's other CAs"
                );
            }
            Ok(())
        }
        CertCommand::Renew { name } => {
            post(session, "/v1/tls/renew", &RenewCertificates { name: name.clone() }).await?;

            let is_pending = |record: &CertificateRecord| {
                ["renewing", "expired"].contains(&record.state.as_str())
                    && name.as_ref().is_none_or(|name| *name == record.name)
            };
            let pending = async || Ok(Some(names(&status().await?, is_pending)).filter(|names| !names.is_empty()));
            wait(session, "certificates renewed", "each machine renews once its agent connects", pending).await
        }
        CertCommand::Revoke { name, force } => {
            session.confirm(&format!("This disconnects {name} from the cluster until it enrols again."))?;
            post(session, Route::from("/v1/tls/revoke").forced(force), &RevokeCertificate { name: name.clone() })
                .await?;
            note!("✓ certificate of {name} is revoked");
            Ok(())
        }
        CertCommand::RotateCa { ca, restart, force } => {
            let ca = ca_to_upload(session, &ca)?;
            if restart || ca.is_some() || status().await?.rotation.is_none() {
                post(session, "/v1/tls/rotate", &RotateCa { ca, force }).await?;
            }

            let pending =
                async || status().await.map(|now| now.rotation.is_some().then(|| names(&now, |record| record.awaited)));
            let hint = "the rotation continues: start those machines, or drop them with `cert revoke` or `node rm`";
            wait(
                session,
                "CA rotated; update each client's CA file with `leaseward cert ca --to FILE`, then run `leaseward cert \
                 export-ca FILE` and take a new backup",
                hint,
                pending,
            )
            .await
        }
        CertCommand::Init { ca, cert_ttl } => {
            let body = InitCa { ca: ca_to_upload(session, &ca)?, cert_ttl: Some(cert_ttl.into()) };
            note!("✓ CA created; enrolled: {}", names(&post(session, "/v1/tls/init", &body).await?, |_| true));
            note!("  next, for each other machine: leaseward token create NAME --join");
            Ok(())
        }
        CertCommand::Require { force, restrict_reads } => require(session, RequireTls { force, restrict_reads }).await,
        CertCommand::ExportCa { file, config } => export(&file, &config),
    }
}

/// Replaces a CA file atomically, and keeps its owner, its mode and a symbolic link to it.
fn save_ca(file: &Path, pem: &str) -> Result<(), Diagnostic> {
    let target = file.canonicalize().unwrap_or_else(|_| file.to_owned());
    let temporary = TempPath::sibling_of(&target)?;
    let old = target.metadata().ok();
    let write = || {
        if old.as_ref().is_some_and(|old| !old.is_file()) {
            return Err(io::Error::other("it is not a regular file"));
        }
        let mut new = Replacement::new(&target, Durability::Atomic).temporary_path(temporary.path());
        if let Some(old) = &old {
            new = new.owner(old.uid(), old.gid()).mode(old.mode());
        }
        new.write(pem.as_bytes())
    };
    write().map_err(|error| {
        Diagnostic::new(Code::LocalFile, format!("cannot write {}: {error}", file.display()))
            .hint("name a file of your own, in a directory that you can write to")
    })?;
    note!("✓ CA certificate saved to {}", file.display());
    Ok(())
}

async fn post(
    session: &Session,
    route: impl Into<Route>,
    body: &(impl Serialize + Sync),
) -> Result<TlsStatus, Diagnostic> {
    session.api.call(Method::POST, route, Some(body)).await
}

fn names(status: &TlsStatus, filter: impl Fn(&CertificateRecord) -> bool) -> String {
    status
        .items
        .iter()
        .filter(|record| filter(record))
        .map(|record| record.name.as_str())
        .collect::<Vec<_>>()
        .join(", ")
}

fn list(session: &Session, status: &TlsStatus) -> Result<(), Diagnostic> {
    let columns = [
        column("MACHINE", |row| field(row, "name")),
        column("ROLE", |row| field(row, "role")),
        column("STATE", |row| field(row, "state")),
        column("EXPIRES", |row| field(row, "expires")),
        column("CA", |row| format!("{:.8}", field(row, "issuer"))),
        wide("FINGERPRINT", |row| field(row, "fingerprint")),
    ];
    printer::list(&session.output, status, &columns)?;
    for ca in &status.authorities {
        note!("CA {}: expires {}", ca.subject, ca.expires);
    }
    if status.mode != "require" {
        note!("TLS mode: {}", status.mode);
    }
    if let Some(phase) = &status.rotation {
        note!("CA rotation ({phase}) waits for: {}", names(status, |record| record.awaited));
    }
    for caller in &status.plaintext_callers {
        note!("plaintext caller: {caller}");
    }
    Ok(())
}

async fn require(session: &Session, body: RequireTls) -> Result<(), Diagnostic> {
    if body.force {
        session.confirm("Callers that still use plaintext lose their leases, and their servers stop.")?;
    }
    let pending = async || {
        let now = post(session, "/v1/tls/require", &body).await?;
        Ok(match now.mode.as_str() {
            "require" => None,
            "prefer" => Some(format!("plaintext callers: {}", now.plaintext_callers.join(", "))),
            _ => Some(format!("agents to load their certificates: {}", names(&now, |record| record.state == "unused"))),
        })
    };
    let hint = "plaintext is still accepted: move these callers to TLS, and run the command again";
    wait(session, "the cluster requires TLS", hint, pending).await
}

/// Polls until `pending` names nothing more to wait for.
async fn wait(
    session: &Session,
    done: &str,
    hint: &str,
    pending: impl AsyncFn() -> Result<Option<String>, Diagnostic>,
) -> Result<(), Diagnostic> {
    let (deadline, mut retry) = (Instant::now() + PROPAGATION_TIMEOUT + session.global.timeout, RetryState::default());
    if session.global.no_wait {
        match pending().await? {
            Some(awaited) => note!("not waiting for {awaited}; {hint}"),
            None => note!("✓ {done}"),
        }
        return Ok(());
    }
    while let Some(awaited) = retry.handle(pending().await).await?.unwrap_or_else(|| Some("the cluster".to_owned())) {
        if Instant::now() >= deadline {
            return Err(Diagnostic::new(Code::TimedOut, format!("timed out waiting for {awaited}")).hint(hint));
        }
        sleep(Duration::from_millis(200)).await;
    }
    note!("✓ {done}");
    Ok(())
}

/// Reads and checks the operator's own CA, if one is given.
pub(crate) fn own_ca(arguments: &OwnCaArguments) -> Result<Option<(Signer, OwnCa)>, Diagnostic> {
    let Some(file) = &arguments.ca_cert else { return Ok(None) };
    let read = |path: &Path| {
        leaseward_os::read_text(path)
            .map_err(|error| Diagnostic::new(Code::LocalFile, format!("cannot read {}: {error}", path.display())))
    };
    let certificate = read(file)?;
    let key = read(arguments.ca_key.as_ref().unwrap_or(file))?;
    if !key.contains("PRIVATE KEY") {
        return Err(Diagnostic::new(Code::BadCertificate, "the CA's private key is missing").hint("--ca-key FILE"));
    }
    let signer = Signer::import(certificate.as_bytes(), key.as_bytes()).map_err(|error| error.about(file.display()))?;
    Ok(Some((signer, OwnCa { certificate, key })))
}

fn ca_to_upload(session: &Session, arguments: &OwnCaArguments) -> Result<Option<OwnCa>, Diagnostic> {
    match own_ca(arguments)? {
        Some(_) if !session.api.is_confidential() => {
            Err(Diagnostic::new(Code::TlsRequired, "refusing to send the CA key over an unencrypted connection")
                .hint("run this command on a node, with only that node's address"))
        }
        Some(_) if session.api.is_dry_run() => {
            Ok(Some(OwnCa { certificate: "(hidden)".into(), key: "(hidden)".into() }))
        }
        own => Ok(own.map(|(_, text)| text)),
    }
}

fn export(file: &Path, config: &Path) -> Result<(), Diagnostic> {
    let files = Settings::read(config)?.tls_files();
    let signer = files.trust()?.current.map(|ca| files.signer(&ca)).transpose()?.flatten().ok_or_else(|| {
        Diagnostic::new(Code::NotFound, format!("there is no CA key in {}", files.dir.display()))
            .hint("run this command on a voter or witness")
    })?;
    write_secret(file, &signer.export())?;
    let id = short_id(signer.authority().id);
    note!("✓ CA {id} and its private key saved to {}; protect it like a root password", file.display());
    Ok(())
}

/// Returns enough of a CA's ID for a person to tell two exports apart.
pub(crate) fn short_id(id: leaseward_state::config::Digest) -> String {
    id.to_string().chars().take(12).collect()
}
