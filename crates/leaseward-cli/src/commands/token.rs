//! `leaseward token`: manages API access tokens.
//!
//! Invariants:
//! - The secret is generated locally and written to standard output or an owner-only file. The cluster gets its hash.
//! - The file holds the only copy, so it is deleted only if the cluster definitely did not store the hash.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use leaseward_http::access::{hash, spell};
use leaseward_http::model::{CreateToken, RevokeToken, Token};
use leaseward_state::{Code, TokenName};
use reqwest::Method;
use serde_json::Value;

use crate::api::route::Route;
use crate::args::TokenCommand;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, column, field, line, note};
use crate::session::{Session, person};

pub(crate) async fn run(session: &Session, command: TokenCommand) -> Result<(), Diagnostic> {
    match command {
        TokenCommand::Ls => {
            let columns = [
                column("TOKEN", |token| field(token, "name")),
                column("ROLES", |token| field(token, "roles")),
                column("UNTIL", |token| match token["over"].as_bool() {
                    Some(true) => format!("expired {}", field(token, "until")),
                    _ => field(token, "until"),
                }),
                column("BY", |token| field(token, "by")),
            ];
            session
                .show(|| async {
                    let tokens: Value = session.api.list("/v1/tokens").await?;
                    if tokens["on"] == false {
                        note!("no tokens exist: clients that can reach the API may have full access");
                    }
                    printer::list(&session.output, &tokens, &columns)
                })
                .await
        }
        TokenCommand::Create { name, role, ttl, to } => create(session, &name, role, ttl, to.as_deref()).await,
        TokenCommand::Revoke { name } => {
            let route = Route::token(&name)?;
            let tokens: Value = session.api.list("/v1/tokens").await?;
            let is_last = tokens["items"].as_array().is_some_and(|all| all.iter().all(|token| token["name"] == *name));
            session.confirm(&match is_last {
                true => {
                    format!("{name} is the last token: without it, clients that can reach the API may get full access.")
                }
                false => format!("This revokes token {name}. Requests that use it will be rejected."),
            })?;
            let ask = RevokeToken { by: person() };
            session.api.call::<Value>(Method::DELETE, route, Some(&ask)).await?;
            note!("✓ token {name} is revoked");
            Ok(())
        }
    }
}

async fn create(
    session: &Session,
    name: &str,
    roles: Vec<String>,
    ttl: Option<std::time::Duration>,
    to: Option<&Path>,
) -> Result<(), Diagnostic> {
    let named = TokenName::new(name).map_err(|bad| Diagnostic::new(Code::Invalid, bad.to_string()))?;
    let secret =
        format!("{:032x}{:032x}", leaseward_raft::runtime::random::unique(), leaseward_raft::runtime::random::unique());
    let token = spell(&named, &secret);
    let failed = |path: &Path, error: std::io::Error| {
        Diagnostic::new(Code::LocalFile, format!("cannot write {}: {error}", path.display()))
    };
    // The file first: a token that nobody has is of no use, and the first one closes the door.
    let file = match to.filter(|_| !session.api.is_dry_run()) {
        Some(path) => {
            let open = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
            let mut file = open.map_err(|error| failed(path, error))?;
            let written = file.write_all(format!("{token}\n").as_bytes()).and_then(|()| file.sync_all());
            written.map_err(|error| failed(path, error))?;
            Some(path)
        }
        None => None,
    };
    let ask = CreateToken { secret_hash: hash(&secret).to_string(), roles, ttl: ttl.map(Into::into), by: person() };
    let made = session.api.call::<Token>(Method::PUT, Route::token(name)?, Some(&ask)).await;
    let made = match (made, file) {
        (Ok(made), _) => made,
        (Err(error), file) => {
            let Some(path) = file else { return Err(error) };
            if was_not_made(&error.code) {
                std::fs::remove_file(path).ok();
                return Err(error);
            }
            return Err(error.hint(format!(
                "leaseward token ls      check whether {name} was created: the token is in {} and may be valid",
                path.display()
            )));
        }
    };
    note!("✓ token {} created with roles: {}", made.name, made.roles.join(", "));
    match file {
        Some(path) => note!("  saved to {}; use it with --token-file or LEASEWARD_TOKEN_FILE", path.display()),
        None => {
            note!("  save the token now; it cannot be shown again:");
            line(&token);
        }
    }
    Ok(())
}

/// Returns whether a refusal with this code says that nothing came into the log.
fn was_not_made(code: &str) -> bool {
    let never_came_there = matches!(
        Code::parse(code),
        Some(Code::Unavailable | Code::Overloaded | Code::TooStale | Code::Quarantined | Code::ForeignCluster)
    );
    never_came_there || code.starts_with("LW01") || code.starts_with("LW04")
}
