//! `leaseward join`: enrols this machine in a cluster.

use std::net::IpAddr;
use std::time::Duration;

use leaseward::MachineName;
use leaseward_core::internal::enrolment::Applicant;
use leaseward_raft::net::connection::{CallError, Connection};
use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::wire::{Hello, Issued, PROTOCOL, Purpose, RpcRequest, RpcResponse};
use leaseward_raft::replica::restore::check_finished;
use leaseward_raft::storage::identity::Identity;
use leaseward_raft::tls::tokens::Invitation;
use leaseward_raft::tls::{ClientTls, Tls, TlsFiles};
use leaseward_raft::{Backend, Database};
use leaseward_state::tls::{MachineRole, TlsMode};
use leaseward_state::{Code, value};

use super::settings_file::SettingsFile;
use super::{confirm, database, has_unit, preflight, replace, save_context, start, stop_unit};
use crate::args::{Global, JoinArguments, SetupArguments};
use crate::commands::token::read_invitation;
use crate::output::diagnostic::Diagnostic;
use crate::output::password;
use crate::output::printer::note;
use crate::settings::{Role, Settings, with_port};

pub(crate) async fn run(global: &Global, arguments: JoinArguments) -> Result<(), Diagnostic> {
    if arguments.replace {
        return replace::run(global, &arguments.machine, peer_address(&arguments.address)?).await;
    }
    let token = invitation(global, &arguments)?;
    let mut file = SettingsFile::open(&arguments.machine)?;
    arguments.role.map_or(Ok(()), |role| file.require("node", "role", &role.to_string()))?;
    let draft = file.draft()?;
    if draft.tls.cert.is_some() {
        return Err(Diagnostic::new(Code::BadValue, "tls.cert is set, so this machine's certificate comes from you")
            .hint("list the nodes in cluster.join and start the agent, or remove tls.ca, tls.cert and tls.key"));
    }
    let files = draft.tls_files();
    let name = MachineName::new(draft.node.name.clone()).map_err(leaseward::Error::from)?;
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
    let replaces = replaces_data(&draft, &arguments.machine, cluster, &offer, is_enrolled)?;
    if replaces && !has_unit(&arguments.machine) {
        replace::lock(&draft)?;
    }
    // A member's settings lack the addresses on which a node listens.
    let was_member = enrolled_role(&files) == Some(MachineRole::Member) && offer.role.is_node();
    configure(&mut file, &applicant, &offer, replaces)?;
    if was_member {
        file.add_addresses(Some(&applicant.addresses[0]))?;
    }
    let database = configure_leasing(&mut file, &arguments.machine, fetch_backend(&applicant).await?)?;
    let settings = file.settings()?;
    let name = applicant.name.clone();
    let role = offer.role;
    if let Some(database) = &database {
        database::check(database, Some(cluster)).await?;
        database::prepare(database).await?;
    }
    if !is_enrolled {
        if !file.is_in_use && !replaces {
            preflight(&settings).await?;
        }
        confirm(global, &format!("This enrols {name} as a {role} of the cluster at {}.", applicant.addresses[0]))?;
    }
    // The enrolment comes last, because a repeated run takes it as the sign that the data is the new node's.
    if replaces {
        file.save()?;
        stop_unit(&arguments.machine);
        let old = replace::lock(&settings)?;
        if !is_enrolled {
            // Only now does a response prove that the cluster works without this node.
            check(&mut applicant, &files).await.map_err(|error| error.hint("its data is intact: start this agent"))?;
        }
        replace::set_aside(old)?;
    }
    if !is_enrolled {
        applicant.enrol(&files).await?;
    }
    if !file.is_in_use {
        super::timing::adopt(&mut file, &applicant.addresses[0], &files).await?;
    }
    file.save()?;

    let trust = files.trust()?;
    note!("✓ {name} is {}enrolled in {} as a {role}", if is_enrolled { "already " } else { "" }, trust.cluster);
    note!("✓ settings are in {}", arguments.machine.config.display());
    if role == MachineRole::Member && file.is_in_use && !is_enrolled {
        note!("  it stays a member whatever the token allows, until you change node.role there");
    }
    if trust.mode != TlsMode::Require && file.is_in_use && !replaces {
        note!("  a running agent loads the certificate by itself");
        return Ok(());
    }
    let api_address = role.is_node().then(|| settings.replica().0.api_address);
    let api = api_address.into_iter().chain(offer.nodes.iter().map(|node| node.api_address.clone())).collect();
    save_context(&trust.cluster, &settings, api, None)?;
    start(&arguments.machine, &settings).await?;
    if role.is_node() && offer.nodes.len() == 1 && !is_enrolled && database.is_none() {
        note!("A cluster needs three running nodes to survive the loss of one. The third may be a witness.");
    }
    Ok(())
}

fn enrolled_role(files: &TlsFiles) -> Option<MachineRole> {
    Some(Tls::open(files.clone(), false).ok()?.credentials()?.certificate.subject.role)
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
    // A machine that is to change its role needs a new certificate.
    if applicant.role.is_some_and(|wanted| wanted != role) {
        return None;
    }
    let hello = Hello { protocol: PROTOCOL, cluster: None, node: None, instance: 0, purpose: Purpose::Client };
    let node = Connection::open_with(&Connector::Machine(tls), &applicant.addresses[0], &hello).await.ok()?;
    let response = node.call(&RpcRequest::Status, Duration::from_secs(10)).await.ok()?;
    let RpcResponse::Status(status) = response else { return None };
    let nodes = status.membership.nodes.into_values().collect();
    Some((node.cluster(), Issued { role, trust: None, certificate: None, nodes }))
}

/// Refuses data that cannot join. Returns whether the machine has a node's data that must be set aside.
fn replaces_data(
    settings: &Settings,
    arguments: &SetupArguments,
    cluster: u128,
    offer: &Issued,
    is_enrolled: bool,
) -> Result<bool, Diagnostic> {
    let (data, enrolled) = (&settings.node.data, settings.tls_files().trust().unwrap_or_default().cluster);
    check_finished(data).map_err(|error| Diagnostic::new(error.code(), error.to_string()))?;
    replace::check_can_follow(settings, cluster)?;
    if offer.trust.as_ref().is_some_and(|trust| !enrolled.is_empty() && trust.cluster != enrolled) {
        return Err(replace::foreign(settings));
    }

    let is_listed = offer.nodes.iter().any(|node| node.name == settings.node.name);
    let requires_tls = offer.trust.as_ref().is_some_and(|trust| trust.mode == TlsMode::Require);
    let has_files = |part| data.join(part).read_dir().is_ok_and(|mut files| files.next().is_some());
    Ok(match Identity::read(data) {
        Ok(Some(node)) if node.cluster != cluster => true,
        _ if is_enrolled => false,
        // The cluster enrols such a node only while it is out of service, and nothing here shows a rolled-back disk. A
        // running agent that cannot be restarted, and a node that moves from plaintext to TLS, only get a certificate.
        Ok(Some(_)) if is_listed => {
            requires_tls && offer.nodes.len() > 1 && (has_unit(arguments) || replace::lock(settings).is_ok())
        }
        Ok(None) => ["wal", "state", "snapshots"].into_iter().any(has_files),
        Ok(Some(_)) | Err(_) => true,
    })
}

fn configure(file: &mut SettingsFile, applicant: &Applicant, offer: &Issued, replaces: bool) -> Result<(), Diagnostic> {
    file.require("node", "role", &offer.role.to_string())?;
    let draft = file.draft()?;
    let join_address = &applicant.addresses[0];
    let has_log = !replaces && Identity::read(&draft.node.data).is_ok_and(|node| node.is_some());
    let (same_name, others): (Vec<_>, Vec<_>) = offer.nodes.iter().partition(|node| node.name == draft.node.name);
    if !has_log && !draft.cluster.join.contains(join_address) && (offer.role.is_node() || !file.is_in_use) {
        let mut join = draft.cluster.join.clone();
        for address in [join_address].into_iter().chain(others.iter().map(|node| &node.peer_address)) {
            if !join.contains(address) && draft.cluster.bootstrap_expect.is_none() {
                join.push(address.clone());
            }
        }
        file.set("cluster", "join", toml_edit::Array::from_iter(join));
    }
    if !has_log && offer.role.is_node() && !same_name.is_empty() {
        file.set("cluster", "replace", true);
    }
    file.complete(Some(join_address))
}

/// Asks for the cluster's backend. A release that has only Raft closes the connection, every time.
async fn fetch_backend(applicant: &Applicant) -> Result<Backend, Diagnostic> {
    let (connector, address) =
        (Connector::Program(ClientTls::pinned(applicant.token.pin), None), &applicant.addresses[0]);
    let hello = Hello { protocol: PROTOCOL, cluster: None, node: None, instance: 0, purpose: Purpose::Client };
    let failed = |reason: String| {
        Diagnostic::new(Code::Unavailable, format!("cannot ask {address} for its leasing backend: {reason}"))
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
    let mismatch = |message: &str, fix: &str| Err(Diagnostic::new(Code::BackendMismatch, message).hint(fix));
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
