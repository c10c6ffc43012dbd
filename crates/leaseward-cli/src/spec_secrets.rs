//! Resolves the placeholders in spec files, and lets the cluster compare the values that the caller may not read.

use std::collections::BTreeMap;

use leaseward_http::desired::{Kind, Spec};
use leaseward_http::model::{CompareSpecs, Identity, SpecComparison};
use leaseward_state::Code;
use reqwest::Method;

use crate::output::diagnostic::Diagnostic;
use crate::session::Session;

/// Returns whether the cluster hides the values of variables from the caller.
pub(crate) async fn are_hidden(session: &Session) -> Result<bool, Diagnostic> {
    // The same rule hides logs and variables.
    Ok(!session.api.get::<Identity>("/v1/whoami").await?.may_read_logs)
}

/// Returns a file's spec with the values of `live` in place of its placeholders.
pub(crate) fn restored(origin: &str, spec: &Spec, live: Option<&Spec>) -> Result<Spec, Diagnostic> {
    spec.restored(live).map_err(|problem| crate::settings::file::error(origin, *problem))
}

/// Returns the hidden keys in which each named spec differs from the cluster's.
pub(crate) async fn changed_keys<'a>(
    session: &Session,
    specs: impl IntoIterator<Item = (&'a str, &'a Spec)>,
) -> Result<BTreeMap<(Kind, String), Vec<String>>, Diagnostic> {
    let mut request = CompareSpecs { specs: BTreeMap::new() };
    for (name, spec) in specs {
        let text = spec.canonical().map_err(|problem| Diagnostic::new(&problem.code, problem.detail))?;
        request.specs.insert(spec.kind().path(name).display().to_string(), text);
    }
    if request.specs.is_empty() {
        return Ok(BTreeMap::new());
    }
    // It changes nothing, so it is also sent in a dry run.
    let compared = session.api.clone().dry_run(None).call(Method::POST, "/v1/apply/compare", Some(&request)).await;
    let SpecComparison { changed } = compared.map_err(|error| {
        let is_too_old = error.code == Code::NoSuchRoute || error.code == Code::PermissionDenied;
        if is_too_old {
            error.replace_hints("upgrade the voters, or use a token that may read the whole specs")
        } else {
            error
        }
    })?;
    Ok(changed.into_iter().filter_map(|(path, keys)| Some((Kind::name_at(path.as_ref())?, keys))).collect())
}
