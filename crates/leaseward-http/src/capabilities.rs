//! Connects the capabilities to the router and to `explain`. `problems.rs` in `leaseward-core` finds their problems.
//!
//! Each capability is a folder with these files, of which a small one needs only `model.rs` and `routes.rs`:
//!
//! | File | Content |
//! |---|---|
//! | `spec.rs` | What operators write, and its conversion to and from the stored form |
//! | `model.rs` | The other request and response types |
//! | `view.rs` | Pure functions that build those types from the state |
//! | `events.rs` | The text and data of its events, called from `view/describe.rs` |
//! | `explain.rs` | Why an object has its status |
//! | `routes.rs` | The handlers, and their OpenAPI descriptions |
//!
//! To add a key to a spec, add an optional field with `skip_serializing_if` in `spec.rs`, and convert it in both
//! directions. The CLI uses the same struct. Older nodes then refuse only the specs that set the key.
//!
//! By default any role may read a route, and a write needs `operator`. `access::need` lists the exceptions.

use utoipa_axum::router::OpenApiRouter;

use crate::api::Api;
use crate::extract::{Freshness, name, not_found};
use crate::model::Explanation;
use crate::response::Fault;
use crate::{config, kv, notify, server, service, suggest, timer};

/// Every kind of object that has an explanation.
const KINDS: &[&str] = &["server", "service", "timer", "machine", "lease", "node", "config", "receiver"];

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .merge(timer::routes::routes())
        .merge(server::routes::routes())
        .merge(service::routes::routes())
        .merge(config::routes::routes())
        .merge(kv::routes::routes())
        .merge(kv::import::routes())
        .merge(notify::routes::routes())
}

/// Explains an object. Its name is validated before the state is read.
pub(crate) async fn explain(
    api: &Api,
    fresh: &Freshness,
    kind: &str,
    object: &str,
    leader: Option<&str>,
) -> Result<Explanation, Fault> {
    let state = api.read(fresh);
    let found = match kind {
        "timer" => timer::explain::explain(&name(object)?, &*state.await?),
        "service" => service::explain::explain(&name(object)?, &*state.await?),
        "server" => server::explain::explain(&name(object)?, &*state.await?, leader),
        "config" => config::explain::explain(&name(object)?, &*state.await?),
        "receiver" => notify::explain::explain(&name(object)?, &*state.await?),
        other => return Err(suggest::unknown_word("object kind", other, KINDS).into()),
    };
    found.ok_or_else(|| not_found(kind, object))
}
