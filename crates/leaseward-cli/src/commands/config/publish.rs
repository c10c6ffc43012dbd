//! `leaseward config publish`.

use std::path::{Path, PathBuf};

use leaseward_http::model::{AdoptFiles, ConfigVersion};
use leaseward_state::Code;
use reqwest::Method;

use crate::api::route::Route;
use crate::args::PublishArguments;
use crate::commands::config::archive;
use crate::commands::config::files::published;
use crate::commands::config::multi_publish::{self, Part};
use crate::commands::config::prepare::{confirm_empty, prepared};
use crate::commands::config::query::policy;
use crate::output::diagnostic::Diagnostic;
use crate::session::{Session, person};
use crate::unfinished::TempPath;

pub(super) async fn publish(session: &Session, arguments: PublishArguments) -> Result<(), Diagnostic> {
    let PublishArguments { set, from, tar, from_member, also, key, message, if_version } = arguments;
    let version = match (from, tar, from_member) {
        (Some(from), _, _) if !also.is_empty() => {
            return multi_publish::publish(session, Part { set, from, if_version }, &also, key, message).await;
        }
        (Some(from), _, _) => publish_dir(session, &set, &from, key, message, if_version).await?,
        (None, Some(tar), _) => {
            let temp = TempPath::temporary()?;
            let (unpacked, tar) = (temp.path().join("tree"), archive::spooled(tar, temp.path())?);
            archive::unpack(&tar, &unpacked, policy(session, &set).await?.xattrs)?;
            publish_dir(session, &set, &unpacked, key, message, if_version).await?
        }
        (None, None, Some(machine)) => {
            let ask = AdoptFiles { machine, parent: if_version, author: person(), message, may_be_empty: false };
            adopt(session, &set, ask).await?
        }
        (None, None, None) => return Err(Diagnostic::new(Code::BadValue, "specify --from, --tar or --from-member")),
    };
    published(session, &set, &version).await
}

async fn adopt(session: &Session, set: &str, mut ask: AdoptFiles) -> Result<ConfigVersion, Diagnostic> {
    let route = || Route::set(set).map(|route| route.then("adopt"));
    let mut adopted = session.api.call(Method::POST, route()?, Some(&ask)).await;
    if adopted.as_ref().is_err_and(|error| error.to_string().contains(AdoptFiles::UNLESS_MEANT)) {
        confirm_empty(session, set).await?;
        ask.may_be_empty = true;
        adopted = session.api.call(Method::POST, route()?, Some(&ask)).await;
    }
    let hint = format!("leaseward config publish {set} --from-member {} --if-version N", ask.machine);
    adopted.map_err(|error| match error.code == Code::VersionConflict {
        true => error.hint(format!("{hint}      replace vN with the member's files")),
        false => error,
    })
}

async fn publish_dir(
    session: &Session,
    set: &str,
    from: &Path,
    key: Option<PathBuf>,
    message: String,
    if_version: Option<u64>,
) -> Result<ConfigVersion, Diagnostic> {
    let (mut prepared, sealed) = prepared(session, set, from, key).await?;
    prepared.send(&session.api).await?;
    let version = prepared.commit(&session.api, if_version, person(), message).await?;
    if sealed.is_none() && !session.api.is_dry_run() {
        prepared.remember().await;
    }
    Ok(version)
}
