//! Reads the files that are on a member's disk now, so that an operator can review its local edits.
//!
//! Invariants:
//! - Nothing is stored on the voters.
//! - Decrypted files never leave a member.

use std::path::Path as FilePath;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use leaseward_raft::net::wire::{AgentQueryKind, AgentQueryResult};
use leaseward_state::config::spec::Layout;
use leaseward_state::config::{Manifest, ManifestNode, check_path};
use leaseward_state::state::ConfigSet;
use leaseward_state::{Code, MachineName, SetName, State as ClusterState};
use leaseward_sync::format::{frame, manifest as encoding};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::manifest;
use crate::api::Api;
use crate::config::model::{FileEntry, entries};
use crate::extract::{Freshness, NoParams, Params, name, not_found};
use crate::limits::BLOB_BYTES_MAX;
use crate::problem;
use crate::response::{AtRevision, Fault};

/// The files in a set's directory on a member, apart from ignored ones.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MemberFiles {
    /// The version that the member last reported as live, or 0 if none.
    pub applied: u64,
    /// The paths, ascending.
    pub entries: Vec<FileEntry>,
}

pub(super) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(member_files)).routes(routes!(member_file))
}

/// Lists the files of a set that are on a member's disk now.
#[utoipa::path(
    get, path = "/v1/configs/{set}/members/{machine}/files",
    params(("set" = String, Path), ("machine" = String, Path)), responses((status = 200, body = MemberFiles))
)]
async fn member_files(
    State(api): State<Api>,
    fresh: Freshness,
    Path((set, machine)): Path<(String, String)>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Json<MemberFiles>>, Fault> {
    let state = api.read(&fresh).await?;
    let member = Member::find(&api, &state, &set, &machine)?;
    let applied = state.sync(&member.name, &member.machine).map_or(0, |sync| sync.applied);

    // The files layout shares its directory with unrelated files.
    let version = member.set.versions.get(&applied).map(|version| &**version).or(member.set.newest());
    let only = match version.filter(|_| member.set.spec.layout == Layout::Files) {
        Some(version) => Some(installed_paths(&*manifest(&api, version.manifest).await?)),
        None => None,
    };
    Ok(AtRevision(state.revision(), Json(MemberFiles { applied, entries: entries(&member.scan(only).await?) })))
}

/// Returns the content that a file of a set has on a member's disk now.
#[utoipa::path(
    get, path = "/v1/configs/{set}/members/{machine}/files/{*path}",
    params(
        ("set" = String, Path), ("machine" = String, Path), ("path" = String, Path, description = "May contain slashes")
    ),
    responses((status = 200, body = Vec<u8>, content_type = "application/octet-stream"))
)]
async fn member_file(
    State(api): State<Api>,
    fresh: Freshness,
    Path((set, machine, path)): Path<(String, String, String)>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Response>, Fault> {
    check_path(&path).map_err(|bad| problem::of(Code::PathEscapes, bad.to_string()))?;
    let state = api.read(&fresh).await?;
    let member = Member::find(&api, &state, &set, &machine)?;

    let with_parents = FilePath::new(&path).ancestors().map(|path| path.to_string_lossy().into_owned());
    let tree = member.scan(Some(with_parents.collect())).await?;
    let Some(ManifestNode::File { size, chunks, .. }) = tree.entry(&path).map(|entry| &entry.node) else {
        return Err(not_found("config", format!("{set} on {machine}: {path}")));
    };
    if *size > BLOB_BYTES_MAX as u64 {
        let detail = format!("{path} has {size} bytes on {machine}; the limit is {BLOB_BYTES_MAX}: read it there");
        return Err(problem::of(Code::BodyTooLarge, detail).into());
    }

    let mut bytes = Vec::new();
    for chunk in chunks {
        let request = AgentQueryKind::Pieces { set: member.name.clone(), digests: vec![chunk.digest] };
        let received =
            if let AgentQueryResult::Pieces(frames) = member.query(request).await? { frames } else { vec![] };
        let (_, packed) = received.first().ok_or_else(|| member.unreachable("its agent did not send the file"))?;
        bytes.extend(frame::unpack(chunk.digest, packed.as_slice(), FilePath::new(&path)).map_err(refused)?);
    }
    Ok(AtRevision(state.revision(), ([(header::CONTENT_TYPE, "application/octet-stream")], bytes).into_response()))
}

/// Returns every path at which a member may install an entry of this version, with or without overlays and templates.
fn installed_paths(version: &Manifest) -> Vec<String> {
    let paths = version.entries.iter().map(|entry| entry.path.as_str());
    let overlaid = paths.clone().filter_map(|path| Some(path.strip_prefix('@')?.split_once('/')?.1));
    let all = paths.chain(overlaid).flat_map(|path| [Some(path), path.strip_suffix(".tmpl")]);
    all.flatten().map(str::to_owned).collect()
}

fn refused(error: leaseward_sync::Error) -> Fault {
    problem::with_code(error.code(), error.to_string()).into()
}

/// A connected member of a set.
struct Member<'a> {
    api: &'a Api,
    name: SetName,
    set: &'a ConfigSet,
    machine: MachineName,
}

impl<'a> Member<'a> {
    fn find(api: &'a Api, state: &'a ClusterState, set: &str, machine: &str) -> Result<Self, Fault> {
        let (name, machine): (SetName, MachineName) = (name(set)?, name(machine)?);
        let set = state.set(&name).ok_or_else(|| not_found("config", &name))?;
        let is_connected = state.machine(&machine).ok_or_else(|| not_found("machine", &machine))?.session.is_some();
        let member = Self { api, name, set, machine };
        if set.spec.key.is_some() {
            let detail = format!(
                "config/{} is encrypted, so its files stay on {}: run `leaseward config verify --key` there",
                member.name, member.machine
            );
            return Err(problem::of(Code::Invalid, detail).into());
        }
        if is_connected { Ok(member) } else { Err(member.unreachable("its agent is not connected")) }
    }

    fn unreachable(&self, why: &str) -> Fault {
        problem::of(Code::AgentUnreachable, format!("cannot read config/{} on {}: {why}", self.name, self.machine))
            .into()
    }

    async fn query(&self, kind: AgentQueryKind) -> Result<AgentQueryResult, Fault> {
        match self.api.replica.query_agent(self.machine.clone(), kind).await {
            Some(AgentQueryResult::Failed { code, why }) => {
                Err(problem::with_code(&code, format!("{}: {why}", self.machine)).into())
            }
            result => result.ok_or_else(|| self.unreachable("timed out waiting for its agent")),
        }
    }

    async fn scan(&self, only: Option<Vec<String>>) -> Result<Manifest, Fault> {
        let (set, spec) = (self.name.clone(), &self.set.spec);
        match self.query(AgentQueryKind::Tree { set, ignore: spec.stored_ignore(), only, xattrs: spec.xattrs }).await? {
            AgentQueryResult::Tree(encoded) => encoding::decode(encoded.as_slice()).map_err(refused),
            _ => Err(not_found("config", format!("{} on {}", self.name, self.machine))),
        }
    }
}
