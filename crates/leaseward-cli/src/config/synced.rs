//! The condition `config/SET=synced[@VERSION]` of `leaseward wait`.
//!
//! Invariant: the condition never holds for a version that was rolled back.

use leaseward_http::model::{ConfigDiff, ConfigSet, ConfigVersionList, MemberSyncList, SyncPhase};
use leaseward_http::outcome::rollback;
use leaseward_state::Code;

use crate::api::not_found_as_none;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::session::Session;

/// Parses `synced[@VERSION]`. `Some(None)` means the newest version, and `None` an invalid condition.
pub(crate) fn parse_condition(state: &str) -> Option<Option<u64>> {
    match state.strip_prefix("synced")? {
        "" => Some(None),
        version => {
            let version = version.strip_prefix('@')?;
            crate::value::version(version).ok().map(Some)
        }
    }
}

pub(crate) async fn is_synced(session: &Session, name: &str, requested: Option<u64>) -> Result<bool, Diagnostic> {
    let api = &session.api;
    // The members are read first, so that a rollback after their reports is noticed.
    let members = not_found_as_none(api.list::<MemberSyncList>(Route::set(name)?.then("members")).await)?;
    let (Some(members), Some(set)) = (members, not_found_as_none(api.get::<ConfigSet>(Route::set(name)?).await)?)
    else {
        return Ok(false);
    };
    if let Some((version, reason)) = find_rollback(session, &set, requested).await? {
        let newest = set.version;
        return Err(Diagnostic::new(Code::RolledBack, format!("{name} v{version} was rolled back"))
            .cause(reason)
            .hint(format!("leaseward config history {name}            show the current version and its reason"))
            .hint(format!("leaseward wait config/{name}=synced@{newest}      wait for the restored content")));
    }
    Ok(is_live(&members, requested))
}

/// Adds the set's status to a timeout error.
pub(crate) async fn with_reason(session: &Session, name: &str, timeout: Diagnostic) -> Diagnostic {
    let request = async { not_found_as_none(session.api.get::<ConfigSet>(Route::set(name)?).await) };
    let reason = match request.await {
        Ok(Some(set)) if set.members == 0 => "the set has no members".to_owned(),
        Ok(Some(set)) if set.pins.iter().any(|pin| pin.machine.is_none()) => {
            format!("every member is pinned; to unpin them: leaseward config unpin {name}")
        }
        Ok(Some(set)) => format!("{} of its {} members are in sync with v{}", set.in_sync, set.members, set.version),
        Ok(None) => return timeout.cause("the set does not exist"),
        Err(_) => return timeout,
    };
    timeout.cause(reason).hint(format!("leaseward explain config/{name}      show which members are behind, and why"))
}

/// Returns the awaited version and the reason, if it was rolled back.
pub(crate) async fn find_rollback(
    session: &Session,
    set: &ConfigSet,
    requested: Option<u64>,
) -> Result<Option<(u64, String)>, Diagnostic> {
    let versions = match requested.is_some_and(|requested| requested < set.version) {
        true => session.api.list::<ConfigVersionList>(Route::set(&set.name)?.then("versions")).await?.items,
        false => Vec::new(),
    };
    let route = Route::set(&set.name)?.then("diff");
    let diff = |from: u64, to: u64| {
        let request = session.api.get::<ConfigDiff>(route.clone().with("from", from).with("to", to));
        async move { request.await.map(|diff| diff.files) }
    };
    rollback::find(set, &versions, requested, diff).await
}

/// Returns whether every connected, unpinned member has the version. The others catch up when they reconnect or are
/// unpinned.
fn is_live(members: &MemberSyncList, requested: Option<u64>) -> bool {
    let mut live = members.items.iter().filter(|member| member.connected && !member.pinned).peekable();
    live.peek().is_some()
        && live.all(|member| {
            member.phase == SyncPhase::Applied
                && requested.map_or(member.applied == members.version, |requested| member.applied >= requested)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_prefix_is_optional() {
        assert_eq!(parse_condition("synced"), Some(None));
        assert_eq!([parse_condition("synced@7"), parse_condition("synced@v7")], [Some(Some(7)); 2]);
        for bad in ["live", "synced@", "synced7", "synced@x", "synced@-1"] {
            assert_eq!(parse_condition(bad), None, "{bad}");
        }
    }
}
