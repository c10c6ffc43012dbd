//! Tells a caller its own roles.

use axum::Json;
use axum::extract::State;
use axum::http::Extensions;
use leaseward_state::access::Role;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::access::caller::Caller;
use crate::access::reader::Reader;
use crate::api::Api;
use crate::extract::{Consistency, Freshness, NoParams, Params};
use crate::model::Identity;
use crate::response::{AtRevision, Fault};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(whoami))
}

/// Returns the caller's token name and roles, as the responding node knows them.
#[utoipa::path(get, path = "/v1/whoami", responses((status = 200, body = Identity)))]
async fn whoami(
    State(api): State<Api>,
    fresh: Freshness,
    reader: Reader,
    request: Extensions,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Json<Identity>>, Fault> {
    let state = api.read(&fresh.or(Consistency::Stale)).await?;
    let caller = request.get::<Caller>();
    let identity = Identity {
        token: caller.map(|caller| caller.name().to_owned()).filter(|name| !name.is_empty()),
        roles: caller.map_or_else(|| vec![Role::Admin.to_string()], |caller| caller.role_names(&state)),
        may_read_logs: reader.check_logs().is_ok(),
    };
    Ok(AtRevision(state.revision(), Json(identity)))
}
