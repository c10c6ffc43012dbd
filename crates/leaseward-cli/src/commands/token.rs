//! `leaseward token`: manages access tokens and join tokens.
//!
//! Invariants:
//! - The secret is generated locally and written to standard output or an owner-only file. The cluster gets its hash.
//! - The file holds the only copy, so it is deleted only if the cluster definitely did not store the hash.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use leaseward_http::access::{hash, spell};
use leaseward_http::model::{
    CreateJoinToken, CreateToken, JoinToken, RevokeToken, StatusReport, TlsStatus, Token, TokenDetails,
};
use leaseward_raft::tls::client_certificate;
use leaseward_raft::tls::tokens::{Invitation, Secret};
use leaseward_state::access::{KEYS_READ_ROLE, KEYS_ROLE};
use leaseward_state::config::Digest;
use leaseward_state::{Code, TokenName};
use reqwest::Method;
use serde_json::Value;

use crate::api::route::Route;
use crate::args::{TokenArguments, TokenCommand};
use crate::output::diagnostic::Diagnostic;
use crate::output::escape::shell_word;
use crate::output::printer::{
    column, field, line, note, {self},
};
use crate::session::{Session, current_user};

pub(crate) async fn run(session: &Session, command: TokenCommand) -> Result<(), Diagnostic> {
    match command {
        TokenCommand::Ls { join: true } => {
            let columns = [
                column("TOKEN", |token| field(token, "name")),
                column("ROLE", |token| field(token, "role")),
                column("UNTIL", |token| field(token, "until")),
                column("USED BY", |token| field(token, "used_by")),
                column("BY", |token| field(token, "by")),
            ];
            session
                .show(|| async {
                    printer::list(&session.output, &session.api.list::<Value>("/v1/join-tokens").await?, &columns)
                })
                .await
        }
        TokenCommand::Ls { join: false } => {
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
        TokenCommand::Create(arguments) if arguments.join => create_join(session, arguments).await,
        TokenCommand::Create(arguments) => create(session, arguments).await,
        TokenCommand::Revoke { name, join: true } => {
            session.api.call::<Value>(Method::DELETE, Route::join_token(&name)?, None::<&()>).await?;
            note!("✓ join token {name} is revoked");
            Ok(())
        }
        TokenCommand::Revoke { name, join: false } => revoke(session, &name).await,
    }
}

async fn revoke(session: &Session, name: &str) -> Result<(), Diagnostic> {
    let route = Route::token(name)?;
    let tokens: Value = session.api.list("/v1/tokens").await?;
    let is_last = tokens["items"].as_array().is_some_and(|items| matches!(&items[..], [only] if only["name"] == name));
    // An earlier release has no such route.
    let details: Option<TokenDetails> = session.api.get(Route::token(name)?).await.ok();
    let mut question = match is_last {
        true => format!("{name} is the last token: without it, clients that can reach the API may get full access."),
        false => format!("This revokes token {name}. Requests that use it will be rejected."),
    };
    if let Some(sets) = details.as_ref().map(|details| &details.key_sets).filter(|sets| !sets.is_empty()) {
        question += &format!(" The templates of these config sets lose their keys: {}.", sets.join(", "));
    }
    session.confirm(&question)?;

    let request = RevokeToken { by: current_user() };
    session.api.call::<Value>(Method::DELETE, route, Some(&request)).await?;
    note!("✓ token {name} is revoked");
    details.iter().flat_map(follow_ups).for_each(|text| note!("  {text}"));
    Ok(())
}

/// Lists what a revoked token leaves behind, each with the command that deals with it.
fn follow_ups(details: &TokenDetails) -> Vec<String> {
    let tokens = details.tokens.iter().filter(|token| !token.over).map(|Token { name, roles, .. }| {
        format!("it created token {name} ({}), which still works: leaseward token revoke {name}", roles.join(", "))
    });
    let join_tokens = details.join_tokens.iter().map(|JoinToken { name, role, until, used_by, .. }| match used_by {
        Some(machine) => format!("its join token {name} enrolled the {role} {machine}: leaseward cert ls"),
        None => format!(
            "it created join token {name}, which enrols a {role} until {until}: leaseward token revoke {name} --join"
        ),
    });
    let sets = details.key_sets.iter().map(|set| format!("config/{set} can read no keys until it is published again"));
    tokens.chain(join_tokens).chain(sets).collect()
}

fn token_name(name: &str) -> Result<TokenName, Diagnostic> {
    TokenName::new(name).map_err(|bad| Diagnostic::new(Code::Invalid, bad.to_string()))
}

/// Reads a join token from a file.
pub(crate) fn read_invitation(path: &Path) -> Result<Invitation, Diagnostic> {
    let failed = |error| Diagnostic::new(Code::LocalFile, format!("cannot read {}: {error}", path.display()));
    Ok(leaseward_os::read_text(path).map_err(failed)?.parse()?)
}

/// Writes a secret to a new file that only its owner can read.
pub(crate) fn write_secret(path: &Path, text: &str) -> Result<(), Diagnostic> {
    let write = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        let written = writeln!(file, "{}", text.trim_end()).and_then(|()| file.sync_all());
        // An incomplete file would make the next attempt fail.
        written.inspect_err(|_| drop(std::fs::remove_file(path)))
    };
    write().map_err(|error| {
        Diagnostic::new(Code::LocalFile, format!("cannot write {}: {error}", path.display())).hint(match error.kind() {
            std::io::ErrorKind::AlreadyExists => "the file is unchanged: delete it, or name another",
            _ => "name a new file, in a directory that you can write to",
        })
    })
}

/// Saves a token to the file `to`, and then registers it. In the other order, a failure could lock everyone out.
async fn register<T>(
    session: &Session,
    token: &str,
    arguments: &TokenArguments,
    request: impl Future<Output = Result<T, Diagnostic>>,
) -> Result<T, Diagnostic> {
    let Some(path) = arguments.to.as_ref().filter(|_| !session.api.is_dry_run()) else { return request.await };
    write_secret(path, token)?;
    request.await.map_err(|error| {
        if is_definite_refusal(&error.code) {
            std::fs::remove_file(path).ok();
            return error;
        }
        let (kind, name, path) = (if arguments.join { " --join" } else { "" }, &arguments.name, path.display());
        error.hint(format!(
            "leaseward token ls{kind}      check whether {name} was created: the token is in {path} and may be valid"
        ))
    })
}

async fn create_join(session: &Session, arguments: TokenArguments) -> Result<(), Diagnostic> {
    let TokenArguments { name, replace, gateway, .. } = &arguments;
    let tls: TlsStatus = session.api.get("/v1/tls").await?;
    // A replacement must not gain rights by default.
    let same_name = tls.items.iter().filter(|known| *replace && known.name == *name);
    let replaced = same_name.min_by_key(|known| known.state == "revoked");
    let role = match &arguments.role[..] {
        [] if *gateway => "member".to_owned(),
        [] => replaced.map_or("voter", |known| &known.role).to_owned(),
        [role] => role.clone(),
        _ => return Err(Diagnostic::new(Code::BadValue, "a join token takes one --role")),
    };

    let pin = tls.pin.as_deref().and_then(Digest::parse).ok_or_else(|| {
        Diagnostic::new(Code::WrongState, "the cluster has no CA, so it cannot enrol machines")
            .hint("leaseward cert init      start moving a plaintext cluster to TLS")
    })?;
    let is_enrolled = |name: &str| tls.items.iter().any(|known| known.name == name && known.state != "revoked");
    let node = session.api.nodes().await?.into_iter().find(|node| node.up && is_enrolled(&node.name));
    let address = node.map_or_else(|| "ADDRESS".to_owned(), |node| node.peer_address);
    let status = session.api.get::<StatusReport>("/v1/cluster").await.ok().filter(|_| role != "member");
    let database = status.and_then(|status| status.leasing).and_then(|leasing| leasing.database.zip(leasing.schema));
    let pg = database.map(|(url, schema)| super::setup::database::join_flags(&url, &schema)).unwrap_or_default();
    let token = Invitation::generate(token_name(name)?, pin);
    let body = CreateJoinToken {
        secret_hash: hash(&token.secret.0).to_string(),
        role,
        gateway: *gateway,
        machine: (replace | gateway).then(|| name.clone()),
        replace: *replace,
        ttl: arguments.ttl.map(Into::into),
    };
    let request = session.api.call(Method::PUT, Route::join_token(name)?, Some(&body));
    let created: JoinToken = register(session, &token.reveal(), &arguments, request).await?;
    note!("✓ join token {name} enrols one {}, until {}", created.role, created.until);
    match &arguments.to {
        _ if *gateway => note!("  put it in a file on the gateway, and name that file in `join_token_file`"),
        Some(path) => {
            note!("  copy it there, and run: leaseward join {address} --token-file {}{pg}", shell_word(path.display()));
        }
        None => note!("  run there, with the token below: leaseward join {address} --token TOKEN{pg}"),
    }
    if arguments.to.is_none() {
        line(&token.reveal());
    }
    Ok(())
}

/// Returns the text that the holder gets, and the hash that the cluster stores.
fn new_credential(arguments: &TokenArguments) -> Result<(Secret, Digest), Diagnostic> {
    let name = token_name(&arguments.name)?;
    if !arguments.certificate {
        let Secret(secret) = Secret::generate();
        return Ok((Secret(spell(&name, &secret)), hash(&secret)));
    }
    // An admin that cannot use the HTTP API could become the last one.
    let reaches_keys =
        |role: &&String| *role == "operator" || role.starts_with(KEYS_ROLE) || role.starts_with(KEYS_READ_ROLE);
    match arguments.role.iter().find(|role| !reaches_keys(role)) {
        None => Ok(client_certificate(&name)?),
        Some(role) => Err(Diagnostic::new(Code::BadValue, format!("a client certificate cannot have the role {role}"))
            .cause("it works only on the etcd port")
            .hint("--role keys:PREFIX      or keys-read:PREFIX; `keys:` reaches every key")),
    }
}

async fn create(session: &Session, arguments: TokenArguments) -> Result<(), Diagnostic> {
    let (Secret(token), secret_hash) = new_credential(&arguments)?;
    let (roles, ttl) = (arguments.role.clone(), arguments.ttl.map(Into::into));
    let body = CreateToken { secret_hash: secret_hash.to_string(), roles, ttl, by: current_user() };
    let request = session.api.call(Method::PUT, Route::token(&arguments.name)?, Some(&body));
    let created: Token = register(session, &token, &arguments, request).await?;
    note!("✓ token {} created with roles: {}", created.name, created.roles.join(", "));
    match &arguments.to {
        Some(path) if arguments.certificate => {
            note!("  saved to {}; give it to an etcd client as both its certificate and its key", path.display());
        }
        None if arguments.certificate => printer::content(token.as_bytes()),
        Some(path) => note!("  saved to {}; use it with --token-file or LEASEWARD_TOKEN_FILE", path.display()),
        None => {
            note!("  save the token now; it cannot be shown again:");
            line(&token);
        }
    }
    Ok(())
}

/// Returns whether a refusal with this code proves that the request did not reach the log.
fn is_definite_refusal(code: &str) -> bool {
    let is_before_log = matches!(
        Code::parse(code),
        Some(Code::Unavailable | Code::Overloaded | Code::TooStale | Code::Quarantined | Code::ForeignCluster)
    );
    is_before_log || code.starts_with("LW01") || code.starts_with("LW04")
}
