//! Routes for the CA, the machines' certificates, and the move from plaintext to TLS.

use axum::Json;
use axum::extract::State;
use leaseward_core::internal::Authorities;
use leaseward_raft::limits::CERTIFICATE_LIFETIME;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::tls::{Signer, Tls, TlsError, to_pem};
use leaseward_state::tls::{Enrolment, TlsChange, TlsMode, Trust};
use leaseward_state::{Code, Command, MachineName, Revision, State as ClusterState};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Body, Freshness, NoParams, OptionalBody, Params, Write, name};
use crate::model::{
    CaRecord, CertificateRecord, InitCa, OwnCa, RenewCertificates, RequireTls, RevokeCertificate, RotateCa, TlsStatus,
};
use crate::problem;
use crate::response::{AtRevision, Fault};
use crate::routes::{RemovalParams, needs_force};

type Status = Result<AtRevision<Json<TlsStatus>>, Fault>;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(get))
        .routes(routes!(init))
        .routes(routes!(require))
        .routes(routes!(renew))
        .routes(routes!(revoke))
        .routes(routes!(rotate))
}

impl From<TlsError> for Fault {
    fn from(error: TlsError) -> Self {
        problem::of(error.code, error.why).into()
    }
}

pub(super) async fn commit(api: &Api, write: &Write, change: TlsChange) -> Result<Revision, Fault> {
    write.without_condition()?;
    Ok(api.commit_single(write, Command::Tls(Box::new(change))).await?.0)
}

async fn change(api: &Api, write: &Write, change: TlsChange) -> Status {
    let revision = commit(api, write, change).await?;
    status(api, &*api.state_after(revision, "the TLS change")?).await
}

async fn status(api: &Api, state: &ClusterState) -> Status {
    let (trust, credentials) = (&state.tls().trust, api.replica.tls().and_then(Tls::credentials));
    let is_on = credentials.is_some() || state.enrolments().next().is_some();
    let mode = is_on.then(|| if api.replica.requires_tls() { TlsMode::Require } else { trust.mode });
    let cas = Authorities::of(&api.replica, state);
    let mut items: Vec<_> = state.enrolments().map(|enrolment| record(trust, &cas, enrolment)).collect();
    items.sort_by(|a, b| a.name.cmp(&b.name));
    let issued = trust.current.as_ref().map(|_| to_pem(trust.authorities().map(|ca| &ca.certificate)));

    let status = TlsStatus {
        revision: state.revision().into(),
        mode: mode.map_or_else(|| "off".to_owned(), |mode| mode.to_string()),
        restricts_reads: state.restricts_reads(),
        pin: trust.current.as_ref().map(|ca| ca.id.to_string()),
        ca: issued.or_else(|| credentials.map(|credentials| credentials.ca_pem())),
        rotation: trust.is_rotating().then(|| if trust.next.is_some() { "trusting" } else { "reissuing" }.to_owned()),
        plaintext_callers: match mode {
            Some(TlsMode::Accept | TlsMode::Prefer) => api.replica.plaintext_callers().await.into_iter().collect(),
            _ => Vec::new(),
        },
        items,
        authorities: cas
            .all()
            .into_iter()
            .map(|ca| CaRecord { subject: ca.subject, expires: ca.expires.into() })
            .collect(),
    };
    Ok(AtRevision(state.revision(), Json(status)))
}

fn record(trust: &Trust, cas: &Authorities<'_>, enrolment: &Enrolment) -> CertificateRecord {
    let Enrolment { subject, status, .. } = enrolment;
    let above = cas.expiry_above(enrolment);
    let state = match status {
        _ if enrolment.revoked => "revoked",
        None => "unused",
        Some(status) if status.expires.0 <= wall_millis() => "expired",
        Some(_) if enrolment.renew => "renewing",
        Some(_) if above.is_some_and(|at| at.0 <= wall_millis()) => "ca-expired",
        Some(_) => "valid",
    };
    CertificateRecord {
        name: subject.name.to_string(),
        role: subject.role.to_string(),
        state: state.to_owned(),
        awaited: trust.awaits(enrolment),
        expires: status.map(|status| above.unwrap_or(status.expires).min(status.expires).into()),
        fingerprint: status.map(|status| status.fingerprint.to_string()),
        issuer: status.and_then(|status| status.issuer).map(|issuer| issuer.to_string()),
    }
}

fn signer(own: Option<OwnCa>) -> Result<Signer, TlsError> {
    own.map_or_else(Signer::generate, |own| Signer::import(own.certificate.as_bytes(), own.key.as_bytes()))
}

/// Returns the TLS policy and the certificates.
#[utoipa::path(get, path = "/v1/tls", responses((status = 200, body = TlsStatus)))]
async fn get(State(api): State<Api>, fresh: Freshness, Params(NoParams {}): Params<NoParams>) -> Status {
    status(&api, &*api.read(&fresh).await?).await
}

/// Sets up the CA of a plaintext cluster, and enrols the node that serves the request.
#[utoipa::path(post, path = "/v1/tls/init", request_body = InitCa, responses((status = 200, body = TlsStatus)))]
async fn init(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    OptionalBody(body): OptionalBody<InitCa>,
) -> Status {
    write.without_condition()?;
    let lifetime_ms = body.cert_ttl.unwrap_or(CERTIFICATE_LIFETIME.into()).millis();
    let trust = Trust { lifetime_ms, ..Trust::default() };
    api.replica.init_ca(signer(body.ca)?, trust, false, api.principal(&write), write.credential()).await?;
    status(&api, &api.local_state()).await
}

/// Takes the next step towards refusing plaintext.
///
/// The first request makes enrolled machines use TLS. A later one requires TLS, if no plaintext caller is left. Repeat
/// the request until `mode` is `require`.
#[utoipa::path(post, path = "/v1/tls/require", request_body = RequireTls, responses((status = 200, body = TlsStatus)))]
async fn require(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    OptionalBody(body): OptionalBody<RequireTls>,
) -> Status {
    write.without_condition()?;
    let state = api.read_linearizable().await?;
    let nodes = api.replica.status().membership.nodes;

    let is_unenrolled = |name: &&str| !state.enrolments_of(name).any(|enrolment| enrolment.subject.role.is_node());
    let missing: Vec<_> = nodes.values().map(|node| node.name.as_str()).filter(is_unenrolled).collect();
    if !missing.is_empty() {
        let reason =
            format!("these nodes have no certificate: {}; enrol them with `leaseward join`", missing.join(", "));
        return Err(problem::of(Code::WrongState, reason).into());
    }
    if !state.access().is_on() {
        let reason =
            "clients will need access tokens, and there are none: run `leaseward token create admin --role admin`";
        return Err(problem::of(Code::WrongState, reason).into());
    }

    let are_loaded =
        nodes.values().all(|node| state.enrolments_of(&node.name).any(|enrolment| enrolment.status.is_some()));
    let trust = &state.tls().trust;
    // Each request raises the mode by at most one step.
    let mode = match trust.mode {
        TlsMode::Accept if are_loaded => TlsMode::Prefer,
        TlsMode::Prefer if body.force || api.replica.plaintext_callers().await.is_empty() => TlsMode::Require,
        unchanged => unchanged,
    };

    if mode == trust.mode {
        return status(&api, &state).await;
    }
    change(&api, &write, TlsChange::Raise { mode, restrict_reads: true }).await
}

/// Asks machines to renew their certificates now.
#[utoipa::path(
    post, path = "/v1/tls/renew", request_body = RenewCertificates, responses((status = 200, body = TlsStatus))
)]
async fn renew(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    OptionalBody(body): OptionalBody<RenewCertificates>,
) -> Status {
    change(&api, &write, TlsChange::Renew(body.name.as_deref().map(name).transpose()?)).await
}

/// Revokes a machine's certificate.
///
/// A node's certificate is revoked by removing the node, which protects the quorum.
#[utoipa::path(
    post, path = "/v1/tls/revoke", params(RemovalParams), request_body = RevokeCertificate,
    responses((status = 200, body = TlsStatus))
)]
async fn revoke(
    State(api): State<Api>,
    Params(RemovalParams { force }): Params<RemovalParams>,
    write: Write,
    Body(body): Body<RevokeCertificate>,
) -> Status {
    let machine: MachineName = name(&body.name)?;
    let is_node =
        api.read_linearizable().await?.enrolments_of(&body.name).any(|enrolment| enrolment.subject.role.is_node());
    if is_node && api.replica.status().membership.nodes.values().any(|node| node.name == body.name) {
        let reason =
            format!("{machine} is a node: `leaseward node rm {machine}` removes it and revokes its certificate");
        return Err(problem::of(Code::WrongState, reason).into());
    }
    if !force {
        api.local_state().check_vacant(&body.name).map_err(|refusal| needs_force(&refusal))?;
    }
    change(&api, &write, TlsChange::Revoke(machine)).await
}

/// Starts to replace the CA.
///
/// The cluster finishes the rotation by itself once every machine has followed. During the first phase, another request
/// starts again with another CA.
#[utoipa::path(post, path = "/v1/tls/rotate", request_body = RotateCa, responses((status = 200, body = TlsStatus)))]
async fn rotate(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    OptionalBody(body): OptionalBody<RotateCa>,
) -> Status {
    write.without_condition()?;
    let next = api.replica.prepare_ca(signer(body.ca)?, body.force).await?;
    change(&api, &write, TlsChange::Rotate(next)).await
}
