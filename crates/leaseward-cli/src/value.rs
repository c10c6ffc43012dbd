//! Connects the parsers of `leaseward_state::value` to flags and to the fields of local files.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser};
use leaseward_http::model::number::text;
use leaseward_state::value::{self, API_PORT, BadValue, PEER_PORT};
pub(crate) use leaseward_state::value::{duration, version};
use serde::de::Error;
use serde::{Deserialize, Deserializer};

/// Returns the directory that a variable names, or else one in the home directory. An empty variable counts as unset,
/// because the directory would otherwise be the working directory.
pub(crate) fn user_directory(variable: &str, in_home: &str) -> Option<PathBuf> {
    let named = |variable| std::env::var_os(variable).filter(|path| !path.is_empty()).map(PathBuf::from);
    named(variable).or_else(|| Some(named("HOME")?.join(in_home)))
}

fn expand(path: PathBuf) -> Result<PathBuf, BadValue> {
    // A path that already leads through a directory named `~` keeps its data.
    if path.starts_with("~") && path.exists() {
        return Ok(path);
    }
    value::path(&path, std::env::var_os("HOME").as_deref().map(Path::new))
}

/// The shell does not expand `~` in `--flag=~/file`.
pub(crate) fn path_flag() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(expand)
}

#[derive(Deserialize)]
struct LocalPath(#[serde(deserialize_with = "path")] PathBuf);

pub(crate) fn path<'de, D: Deserializer<'de>>(from: D) -> Result<PathBuf, D::Error> {
    expand(PathBuf::deserialize(from)?).map_err(Error::custom)
}

pub(crate) fn optional_path<'de, D: Deserializer<'de>>(from: D) -> Result<Option<PathBuf>, D::Error> {
    path(from).map(Some)
}

pub(crate) fn paths<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<PathBuf>, D::Error> {
    Ok(Vec::<LocalPath>::deserialize(from)?.into_iter().map(|path| path.0).collect())
}

pub(crate) fn named_paths<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<String, PathBuf>, D::Error> {
    Ok(BTreeMap::<String, LocalPath>::deserialize(from)?.into_iter().map(|(name, path)| (name, path.0)).collect())
}

pub(crate) fn peers<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    struct Entry(#[serde(deserialize_with = "entry")] Vec<String>);

    fn entry<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
        value::peers(&String::deserialize(from)?).map_err(Error::custom)
    }

    Ok(Vec::<Entry>::deserialize(from)?.into_iter().flat_map(|entry| entry.0).collect())
}

pub(crate) fn hosts<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    let host = |text: &String| value::host(text).map(str::to_owned).map_err(D::Error::custom);
    Vec::<String>::deserialize(from)?.iter().map(host).collect()
}

pub(crate) fn api_listen<'de, D: Deserializer<'de>>(from: D) -> Result<SocketAddr, D::Error> {
    value::listen(&text(from)?, API_PORT).map_err(Error::custom)
}

pub(crate) fn peer_listen<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SocketAddr>, D::Error> {
    value::listen(&text(from)?, PEER_PORT).map(Some).map_err(Error::custom)
}

pub(crate) fn listen_with_port<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SocketAddr>, D::Error> {
    value::listen(&text(from)?, 0).map(Some).map_err(Error::custom)
}

pub(crate) fn log_level<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    let level = value::log_level(&String::deserialize(from)?).map_err(Error::custom)?;
    tracing_subscriber::EnvFilter::try_new(&level).map_err(Error::custom)?;
    Ok(level)
}

/// Reads `KIND/NAME`, or a kind alone. It replaces the kinds that a spec folder's directories suggest with those that
/// the cluster uses.
pub(crate) fn object(text: &str) -> Result<String, std::convert::Infallible> {
    let (kind, rest) = text.split_at(text.find('/').unwrap_or(text.len()));
    Ok(match kind {
        "set" => format!("config{rest}"),
        "notify" => format!("receiver{rest}"),
        _ => text.to_owned(),
    })
}
