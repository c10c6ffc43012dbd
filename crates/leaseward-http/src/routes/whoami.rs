//! Tells a caller its own roles.

use axum::Json;
use axum::extract::State;
use axum::http::Extensions;
use leaseward_state::access::Role;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::access::caller::Caller;
use crate::access::is_trusted;
use crate::access::reader::Reader;
use crate::access::source::Source;
use crate::api::Api;
use crate::extract::{Consistency, Freshness, NoParams, Params};
use crate::model::Identity;
use crate::response::{At, Fault};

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
) -> Result<At<Json<Identity>>, Fault> {
    let state = api.read(&fresh.or(Consistency::Stale)).await?;
    let caller = request.get::<Caller>();
    let roles = match (caller, Source::from_extensions(&request).origin()) {
        (Some(caller), _) => caller.role_names(&state),
        (None, Some(origin)) if !is_trusted(&api, origin) => vec![Role::Holder(String::new()).to_string()],
        (None, _) => vec![Role::Admin.to_string()],
    };
    let identity = Identity {
        token: caller.map(|caller| caller.name().to_owned()),
        roles,
        may_read_logs: reader.check_logs().is_ok(),
    };
    Ok(At(state.revision(), Json(identity)))
}
