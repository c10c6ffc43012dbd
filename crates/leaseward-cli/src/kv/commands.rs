//! `leaseward kv`: reads and writes keys.

use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, stdin};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use leaseward_http::key_text;
use leaseward_http::model::{Base64, KvKey, KvKeyList, KvPut, KvQuota, KvWritten};
use leaseward_state::Code;
use leaseward_state::kv::REQUEST_BYTES_MAX;
use reqwest::Method;

use super::{import, output};
use crate::api::not_found_as_none;
use crate::api::route::Route;
use crate::args::KvCommand;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{
    note, {self},
};
use crate::session::{RefreshMode, Session};

pub(crate) async fn run(session: &Session, command: KvCommand) -> Result<(), Diagnostic> {
    let (api, format) = (&session.api, &session.output);
    match command {
        KvCommand::Ls { prefix } => {
            let route = prefix_route(&prefix.unwrap_or_default());
            let print = |list: KvKeyList| printer::list(format, &list, &output::columns());
            show(session, async || api.list(&route).await, print).await
        }
        KvCommand::Get { key } if session.global.watch => {
            let print = |entry: Option<KvKey>| match entry {
                Some(entry) => output::key(format, entry, true),
                None => {
                    note!("key `{}` does not exist", key_text(key.as_bytes()));
                    Ok(())
                }
            };
            show(session, async || not_found_as_none(api.get(key_route(&key)).await), print).await
        }
        KvCommand::Get { key } => output::key(format, api.get(key_route(&key)).await?, false),
        KvCommand::Put { key, value, file, if_revision } => {
            let value = file.map_or(Ok(value.unwrap_or_default().into_vec()), |file| read_value(&file))?;
            let name = key_text(key.as_bytes());
            if api.is_dry_run() {
                // The API client would print the value, which may be a secret.
                note!("would write {} bytes to key `{name}`", value.len());
                return Ok(());
            }

            let body = KvPut { value: None, value_base64: Some(Base64(value)) };
            let written = api.send(Method::PUT, key_route(&key), Some(&body), &precondition(if_revision)).await?;
            output::written(format, &written, &format!("key `{name}` written"))
        }
        KvCommand::Rm { key, prefix, if_revision } => {
            let name = key_text(key.as_bytes());
            let (route, description) = if prefix {
                session.confirm(&format!("This deletes every key that starts with `{name}`."))?;
                (prefix_route(&key), format!("keys with prefix `{name}`"))
            } else {
                (key_route(&key), format!("key `{name}`"))
            };

            let written: KvWritten = api.send(Method::DELETE, route, None::<&()>, &precondition(if_revision)).await?;
            if !written.changed {
                let missing = Diagnostic::new(Code::NotFound, format!("found no {description} to delete"));
                return Err(missing.hint("leaseward kv ls      list the keys"));
            }
            output::written(format, &written, &format!("{description} deleted"))
        }
        KvCommand::Status => {
            show(session, async || api.get("/v1/kv").await, |status| output::status(format, &status)).await
        }
        KvCommand::Quota { size } => {
            output::status(format, &api.call(Method::PUT, "/v1/kv/quota", Some(&KvQuota { bytes: size })).await?)
        }
        KvCommand::Import(arguments) => import::run(session, &arguments).await,
    }
}

/// Prints once, or with `--watch` after each change. Keys have no events, so it then reads every second.
async fn show<T: Clone + PartialEq>(
    session: &Session,
    read: impl AsyncFn() -> Result<T, Diagnostic>,
    print: impl Fn(T) -> Result<(), Diagnostic>,
) -> Result<(), Diagnostic> {
    let last = RefCell::new(None);
    let once = || async {
        let now = read().await?;
        if last.replace(Some(now.clone())).as_ref() != Some(&now) || session.repaints() {
            print(now)?;
        }
        Ok::<_, Diagnostic>(RefreshMode::Periodic)
    };
    session.show_with_refresh(once).await
}

fn key_route(key: &OsStr) -> Route {
    Route::from("/v1/kv/key").with_bytes("key", key.as_bytes())
}

fn prefix_route(prefix: &OsStr) -> Route {
    Route::from("/v1/kv/keys").with_bytes("prefix", prefix.as_bytes())
}

fn precondition(revision: Option<u64>) -> Vec<(&'static str, String)> {
    match revision {
        None => Vec::new(),
        Some(0) => vec![("If-None-Match", "*".to_owned())],
        Some(revision) => vec![("If-Match", format!("\"v{revision}\""))],
    }
}

fn read_value(file: &Path) -> Result<Vec<u8>, Diagnostic> {
    let unreadable = |error| {
        Diagnostic::new(Code::LocalFile, format!("cannot read {}: {error}", file.display()))
            .hint("name a readable file, or `-` for standard input")
    };
    let from: Box<dyn Read> =
        if file == Path::new("-") { Box::new(stdin()) } else { Box::new(File::open(file).map_err(unreadable)?) };
    let mut value = Vec::new();
    if from.take(REQUEST_BYTES_MAX as u64).read_to_end(&mut value).map_err(unreadable)? == REQUEST_BYTES_MAX {
        let message = format!("cannot store {}: a key and its value must be under 1.5 MiB", file.display());
        return Err(
            Diagnostic::new(Code::BodyTooLarge, message).hint("leaseward config put      publish a larger file")
        );
    }
    Ok(value)
}
