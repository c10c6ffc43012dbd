//! `leaseward join`: enrols this machine in a cluster.

use std::net::IpAddr;
use std::time::Duration;

use leaseward::MachineName;
use leaseward::client::enrolment::Applicant;
use leaseward_raft::net::connection::{CallError, Connection};
use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::wire::{Hello, Issued, PROTOCOL, Purpose, RpcRequest, RpcResponse};
use leaseward_raft::replica::restore::leave_generation;
use leaseward_raft::storage::cluster_id::{ClusterId, ClusterRelation};
use leaseward_raft::storage::identity::{DataDir, Identity};
use leaseward_raft::tls::tokens::Invitation;
use leaseward_raft::tls::{ClientTls, Tls, TlsFiles};
use leaseward_raft::{Backend, Database};
use leaseward_state::tls::{MachineRole, TlsMode};
use leaseward_state::{Code, value};

use super::settings_file::{SettingsFile, cluster_of};
use super::{confirm, database, has_unit, preflight, save_context, start, systemctl};
use crate::args::{Global, JoinArguments, SetupArguments};
use crate::commands::token::read_invitation;
use crate::output::diagnostic::Diagnostic;
use crate::output::password;
use crate::output::printer::note;
use crate::settings::{Role, Settings, with_port};

pub(crate) async fn run(global: &Global, arguments: JoinArguments) -> Result<(), Diagnostic> {
    let token = invitation(global, &arguments)?;
    let mut file = SettingsFile::open(&arguments.machine)?;
    arguments.role.map_or(Ok(()), |role| file.require("node", "role", &role.to_string()))?;
    let draft = file.draft()?;
    if draft.tls.cert.is_some() {
        return Err(Diagnostic::new(Code::BadValue, "tls.cert is set, so this machine's certificate comes from you")
            .hint("list the nodes in cluster.join and start the agent, or remove tls.ca, tls.cert and tls.key"));
    }
    let (files, name) = (draft.tls_files(), MachineName::new(draft.node.name.clone()).map_err(leaseward::Error::from)?);
    let role = (file.is_in_use || file.has("node", "role")).then_some(match draft.node.role {
        Role::Voter => MachineRole::Voter,
        Role::Witness => MachineRole::Witness,
        Role::Member => MachineRole::Member,
    });
    let mut applicant = Applicant { addresses: vec![peer_address(&arguments.address)?], token, name, role };
    let ((cluster, offer), is_enrolled) = match check(&mut applicant, &files).await {
        Ok(accepted) => (accepted, false),
        Err(error) => (existing(&applicant, &files, &error).await.ok_or(error)?, true),
    };
    let outdated = check_same_cluster(&draft, cluster, &offer)?;
    if outdated.is_some() && !has_unit(&arguments.machine) {
        DataDir::open(&draft.node.data)
            .map_err(|error| Diagnostic::new(error.code(), error.to_string()).hint("stop the agent first"))?;
    }
    configure(&mut file, &applicant, &offer, outdated.is_some())?;
    let database = configure_leasing(&mut file, &arguments.machine, backend_of(&applicant).await?)?;
    let (settings, name, role) = (file.settings()?, &applicant.name, offer.role);
    if let Some(database) = &database {
        database::check(database, Some(cluster)).await?;
        database::prepare(database).await?;
    }
    if !is_enrolled {
        if !file.is_in_use {
            preflight(&settings).await?;
        }
        confirm(global, &format!("This enrols {name} as a {role} of the cluster at {}.", applicant.addresses[0]))?;
        applicant.enrol(&files).await?;
    }
    file.save()?;

    // The settings name the cluster by now, so the emptied node cannot create one of its own.
    if let Some(generation) = outdated {
        if has_unit(&arguments.machine) {
            systemctl(&["stop"]).ok();
        }
        let data = &settings.node.data;
        leave_generation(data).map_err(|error| {
            Diagnostic::new(error.code(), error.to_string()).hint("stop the agent, and run this command again")
        })?;
        note!("✓ the data of generation {generation} moved to {}/generation-{generation}", data.display());
    }
    let trust = files.trust()?;
    note!("✓ {name} is {}enrolled in {} as a {role}", if is_enrolled { "already " } else { "" }, trust.cluster);
    note!("✓ settings are in {}", arguments.machine.config.display());
    if trust.mode != TlsMode::Require && file.is_in_use && outdated.is_none() {
        note!("  a running agent loads the certificate by itself");
        return Ok(());
    }
    let own = role.is_node().then(|| settings.replica().0.api_address);
    let api = own.into_iter().chain(offer.nodes.iter().map(|node| node.api_address.clone())).collect();
    save_context(&trust.cluster, &settings, api, None)?;
    start(&arguments.machine, &settings).await?;
    if role.is_node() && offer.nodes.len() == 1 && !is_enrolled && database.is_none() {
        note!("A cluster needs three running nodes to survive the loss of one. The third may be a witness.");
    }
    Ok(())
}

fn invitation(global: &Global, arguments: &JoinArguments) -> Result<Invitation, Diagnostic> {
    match (&arguments.token, &global.token_file) {
        (Some(text), _) => Ok(text.parse()?),
        (None, Some(file)) => read_invitation(file),
        (None, None) => Err(Diagnostic::new(Code::BadValue, "a join token is required: pass --token or --token-file")
            .hint("leaseward token create NAME --join      create one, on a machine of the cluster")),
    }
}

fn peer_address(text: &str) -> Result<String, Diagnostic> {
    if password::may_be_in(text) {
        return Err(Diagnostic::new(Code::BadValue, "the address is not HOST or HOST:PORT")
            .hint("give the address of a node; a database URL goes after --pg"));
    }
    // Here an IPv6 address without brackets never ends in a port.
    let bare = value::without_scheme(text);
    if bare.parse::<IpAddr>().is_ok() {
        return Ok(with_port(bare, value::PEER_PORT));
    }
    value::address(text, value::PEER_PORT).map_err(|error| Diagnostic::new(Code::BadValue, error.to_string()))
}

/// Checks the request with the cluster. If the address is a node's API, tries its usual peer port instead.
async fn check(applicant: &mut Applicant, files: &TlsFiles) -> Result<(u128, Issued), Diagnostic> {
    let mut checked = applicant.check(files).await;
    if checked.as_ref().is_err_and(|error| error.code() == Code::MalformedMessage)
        && let Some((host, port)) = applicant.addresses[0].rsplit_once(':')
        && let Ok(port) = port.parse::<u16>()
    {
        applicant.addresses[0] = format!("{host}:{}", port.saturating_add(1));
        checked = applicant.check(files).await;
    }
    checked.map_err(|error| match Code::parse(error.code()) {
        Some(Code::Unavailable) => {
            Diagnostic::from(error).hint("check that the node runs, and that no firewall blocks it")
        }
        Some(Code::TlsUnavailable) => Diagnostic::from(error).hint("use a node that `leaseward cert ls` lists"),
        _ => error.into(),
    })
}

/// Returns the cluster if it refused the token, but accepts the certificate from an earlier run.
async fn existing(applicant: &Applicant, files: &TlsFiles, refusal: &Diagnostic) -> Option<(u128, Issued)> {
    let is_spent =
        matches!(Code::parse(&refusal.code)?, Code::JoinTokenUsed | Code::JoinTokenInvalid | Code::WrongState);
    let tls = Tls::open(files.clone(), false).ok().filter(|_| is_spent)?;
    let role = tls.credentials().filter(|own| own.certificate.subject.name == applicant.name)?.certificate.subject.role;
    let hello = Hello { protocol: PROTOCOL, cluster: None, node: None, instance: 0, purpose: Purpose::Client };
    let node = Connection::open_with(&Connector::Machine(tls), &applicant.addresses[0], &hello).await.ok()?;
    let response = node.call(&RpcRequest::Status, Duration::from_secs(10)).await.ok()?;
    let RpcResponse::Status(status) = response else { return None };
    let nodes = status.membership.nodes.into_values().collect();
    Some((node.cluster(), Issued { role, trust: None, certificate: None, nodes }))
}

/// Refuses data that cannot join. Returns the generation of a node that the cluster has been recovered without.
fn check_same_cluster(settings: &Settings, cluster: u128, offer: &Issued) -> Result<Option<u16>, Diagnostic> {
    let data = &settings.node.data;
    let enrolled = settings.tls_files().trust().unwrap_or_default().cluster;
    let is_foreign = cluster_of(settings)?
        .is_some_and(|own| ClusterId::of(own).lineage() != ClusterId::of(cluster).lineage())
        || offer.trust.as_ref().is_some_and(|trust| !enrolled.is_empty() && trust.cluster != enrolled);
    let is_listed = offer.nodes.iter().any(|node| node.name == settings.node.name);
    let (code, what) = match Identity::read(data).ok().flatten() {
        _ if is_foreign => (Code::ForeignCluster, "belongs to another cluster"),
        Some(node)
            if ClusterId::of(cluster).meets(ClusterId::of(node.cluster)) == ClusterRelation::Earlier
                && matches!(Backend::of(data), Ok(Backend::Raft)) =>
        {
            return Ok(Some(node.generation));
        }
        Some(node) if node.cluster != cluster || !is_listed => {
            (Code::Quarantined, "is that of a node that was removed")
        }
        _ => return Ok(None),
    };
    Err(Diagnostic::new(code, format!("the data in {} {what}", data.display()))
        .hint("stop the agent and move that directory away, then run this command again"))
}

fn configure(
    file: &mut SettingsFile,
    applicant: &Applicant,
    offer: &Issued,
    is_outdated: bool,
) -> Result<(), Diagnostic> {
    file.require("node", "role", &offer.role.to_string())?;
    let (draft, given) = (file.draft()?, &applicant.addresses[0]);
    let has_log = !is_outdated && Identity::read(&draft.node.data).is_ok_and(|node| node.is_some());
    let (namesakes, others): (Vec<_>, Vec<_>) = offer.nodes.iter().partition(|node| node.name == draft.node.name);
    if !has_log && !draft.cluster.join.contains(given) && (offer.role.is_node() || !file.is_in_use) {
        let mut join = draft.cluster.join.clone();
        for address in [given].into_iter().chain(others.iter().map(|node| &node.peer_address)) {
            if !join.contains(address) && draft.cluster.bootstrap_expect.is_none() {
                join.push(address.clone());
            }
        }
        file.set("cluster", "join", toml_edit::Array::from_iter(join));
    }
    if !has_log && offer.role.is_node() && !namesakes.is_empty() {
        file.set("cluster", "replace", true);
    }
    file.complete(Some(given))
}

/// Asks for the cluster's backend. A release that has only Raft closes the connection, every time.
async fn backend_of(applicant: &Applicant) -> Result<Backend, Diagnostic> {
    let (connector, address) =
        (Connector::Program(ClientTls::pinned(applicant.token.pin), None), &applicant.addresses[0]);
    let hello = Hello { protocol: PROTOCOL, cluster: None, node: None, instance: 0, purpose: Purpose::Client };
    let failed = |why: String| {
        Diagnostic::new(Code::Unavailable, format!("cannot ask {address} for its leasing backend: {why}"))
            .hint("run this command again")
    };
    for _ in 0..2 {
        let node =
            Connection::open_with(&connector, address, &hello).await.map_err(|error| failed(error.to_string()))?;
        match node.call(&RpcRequest::UsesDatabase, Duration::from_secs(10)).await {
            Ok(RpcResponse::Yes(true)) => return Ok(Backend::Postgres),
            Ok(RpcResponse::Yes(false)) => break,
            Err(CallError::Broken(_)) => {}
            Ok(other) => return Err(failed(format!("unexpected response {other:?}"))),
            Err(error) => return Err(failed(error.to_string())),
        }
    }
    Ok(Backend::Raft)
}

/// Gives the settings the cluster's backend. Returns the database, if this machine connects to one.
fn configure_leasing(
    file: &mut SettingsFile,
    arguments: &SetupArguments,
    backend: Backend,
) -> Result<Option<Database>, Diagnostic> {
    let draft = file.draft()?;
    let has_database = arguments.pg.is_some() || draft.leasing.backend == Backend::Postgres;
    let mismatch = |what: &str, fix: &str| Err(Diagnostic::new(Code::BackendMismatch, what).hint(fix));
    match backend {
        Backend::Raft if has_database => mismatch(
            "this cluster uses Raft, and has no database",
            "leave out --pg, LEASEWARD_PG and the [leasing] settings",
        ),
        Backend::Postgres if draft.node.role == Role::Member => {
            if arguments.pg.is_some() {
                note!("  a member does not connect to the database, so the URL is not stored");
            }
            if !file.is_in_use && !file.has("leasing", "backend") {
                file.set("leasing", "backend", "postgres");
            }
            Ok(None)
        }
        Backend::Postgres if !has_database => mismatch(
            "this cluster uses PostgreSQL for leasing, so a node needs its database",
            "add --pg URL; `leaseward status` on a machine of the cluster shows it",
        ),
        _ => database::configure(file, arguments),
    }
}
