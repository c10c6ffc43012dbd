//! `leaseward init`: creates a cluster, or secures a restored one.
//!
//! It runs the node briefly in this process, on loopback, so the agent requires TLS and tokens from its first moment.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use leaseward_core::internal::{Administrator, finish_init, numbered, retire_certificate};
use leaseward_os::spawn_blocking;
use leaseward_raft::replica::restore::RESTORED_CA;
use leaseward_raft::replica::survivor::Survivor;
use leaseward_raft::storage::sled_store::SledStore;
use leaseward_raft::tls::tokens::Invitation;
use leaseward_raft::tls::{Signer, Tls};
use leaseward_raft::{AWAITS_INIT, Database, Replica, Start, StartOptions};
use leaseward_state::limits::CERTIFICATE_LIFETIME_MS;
use leaseward_state::text::counted;
use leaseward_state::tls::Trust;
use leaseward_state::{Code, State, TokenName};

use super::settings_file::{SettingsFile, stored_cluster_id};
use super::{START_TIMEOUT, confirm, database, preflight, save_context, start};
use crate::api::target::Contexts;
use crate::args::{Global, InitArguments};
use crate::commands::agent::founding;
use crate::commands::cert::{own_ca, short_id};
use crate::commands::token::write_secret;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{line, note};
use crate::sealed_ca::unseal;
use crate::session::current_user;
use crate::settings::Settings;

pub(crate) async fn run(global: &Global, arguments: InitArguments) -> Result<(), Diagnostic> {
    let mut file = SettingsFile::open(&arguments.machine)?;
    let draft = file.draft()?;
    let has_data = stored_cluster_id(&draft)?.is_some();
    let awaits_init = draft.node.data.join(AWAITS_INIT);
    if awaits_init.exists() && draft.tls.cert.is_none() {
        retire_certificate(&draft.tls_files()).map_err(|error| cannot_remove(&draft.tls_files().cert, &error))?;
    }

    let tls = Tls::open(draft.tls_files(), false)?;
    let was_set_up = draft.expects_certificate() || tls.credentials().is_some() || !draft.cluster.join.is_empty();
    if was_set_up && !has_data {
        return Err(Diagnostic::new(
            Code::AlreadyExists,
            "this machine is set up for a cluster, but has none of its data",
        )
        .cause("`init` would create a second cluster")
        .hint("leaseward join ADDRESS --token TOKEN      return to the existing cluster")
        .hint(format!(
            "to start over, delete {} and {}",
            arguments.machine.config.display(),
            draft.node.data.display()
        )));
    }

    if let Some(credentials) = tls.credentials() {
        file.require("node", "name", credentials.certificate.subject.name.as_str())?;
    }
    let database = database::configure(&mut file, &arguments.machine)?;
    file.complete(None)?;
    let settings = file.settings()?;

    if let Some(database) = database.as_ref().filter(|_| !file.is_in_use || tls.credentials().is_none()) {
        let checked = database::check(database, stored_cluster_id(&settings)?).await;
        match checked {
            // The last run ended before it filled the tables.
            Err(_) if is_beginning(&settings) => database::check(database, None).await?,
            other => other?,
        }
    }

    let invitations = match tls.credentials() {
        Some(credentials) => {
            if let Some((supplied_ca, _)) =
                own_ca(&arguments.ca)?.filter(|(supplied_ca, _)| !trusts(&credentials.trust, supplied_ca))
            {
                let message = format!("{} already belongs to a cluster that does not use this CA", settings.node.name);
                return Err(Diagnostic::new(Code::BadCertificate, message)
                    .cause(format!("the file has the CA {}", short_id(supplied_ca.authority().id)))
                    .hint("leaseward cert rotate-ca --ca-cert FILE      change the CA of the running cluster"));
            }
            note!("✓ {} already belongs to {}", settings.node.name, credentials.certificate.cluster);
            Vec::new()
        }
        None => create(global, &arguments, &settings, tls, database.as_ref(), has_data).await?,
    };

    file.save()?;
    finish_init(&draft.node.data).map_err(|error| cannot_remove(&awaits_init, &error))?;
    note!("✓ settings are in {}", arguments.machine.config.display());
    start(&arguments.machine, &settings).await?;

    if !invitations.is_empty() {
        if invitations.len() == 1 {
            note!("Run this on the next machine within an hour. It works once:");
        } else {
            note!("Run one of these on each other machine within an hour. Each works once:");
        }
        let pg =
            database.as_ref().map(|at| database::join_flags(&at.to_string(), at.schema_name())).unwrap_or_default();
        for invitation in invitations {
            line(&format!("leaseward join {} --token {}{pg}", settings.replica().0.advertise, invitation.reveal()));
        }
        if database.is_some() {
            note!("If the database needs a password, add --pg-password-file FILE or set PGPASSWORD.");
        }
    }
    note!("For each further machine: leaseward token create NAME --join");
    Ok(())
}

fn cannot_remove(path: &Path, error: &std::io::Error) -> Diagnostic {
    Diagnostic::new(Code::LocalFile, format!("cannot remove {}: {error}", path.display()))
}

async fn create(
    global: &Global,
    arguments: &InitArguments,
    settings: &Settings,
    tls: Tls,
    database: Option<&Database>,
    has_data: bool,
) -> Result<Vec<Invitation>, Diagnostic> {
    let ca = match &arguments.ca_unlock {
        Some(secret) => restored_ca(settings, secret)?,
        None => {
            let supplied_ca = own_ca(&arguments.ca)?.map(|(signer, _)| signer);
            supplied_ca
                .or_else(|| retained_ca(settings).filter(|_| !arguments.replace_ca))
                .map_or_else(Signer::generate, Ok)?
        }
    };

    let lifetime_ms = u64::try_from(arguments.cert_ttl.as_millis()).unwrap_or(u64::MAX);
    if !CERTIFICATE_LIFETIME_MS.contains(&lifetime_ms) {
        return Err(Diagnostic::new(Code::BadValue, "--cert-ttl must be between 10s and 365d"));
    }

    let is_restored = match has_data && database.is_none() {
        true => check_existing(settings, &ca, arguments).await?,
        false => has_data,
    };

    // Fail on an unreadable contexts file before the cluster is created.
    Contexts::load()?;
    preflight(settings).await?;
    if !has_data
        && database.is_none()
        && let Ok(port) = std::net::TcpListener::bind(settings.peer_listen())
    {
        founding::check(settings, &port).await?;
    }

    let (mut node, _) = settings.replica();
    let effect = if is_restored { "starts the restored cluster" } else { "creates a new, empty cluster" };
    confirm(global, &format!("This {effect} with the voter {} at {}.", node.name, node.advertise))?;

    (node.listen, node.propose_within) = (SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), START_TIMEOUT);
    let options = StartOptions { tls: Some(tls), database: database.cloned(), ..StartOptions::default() };
    if let Some(database) = database {
        database::prepare(database).await?;
    }
    let replica = Replica::start(node, Start::Bootstrap, options).await;
    let replica = replica.map_err(|error| Diagnostic::new(error.code(), error.to_string()))?;

    let secured = async {
        if database.is_none() {
            replica.ready_or_kept_out().await.map_err(|why| Diagnostic::new(Code::Quarantined, why))?;
        }
        if has_data && database.is_some() {
            // The data directory may lag behind the database, so only the running node knows the state.
            let now = replica.read().await.map_err(|error| in_use(settings).cause(error.to_string()))?;
            check_unused(settings, &now.state, now.applied.membership.membership.nodes.len() > 1, &ca, arguments)?;
        }
        secure(&replica, settings, ca, lifetime_ms, arguments.machines).await
    }
    .await;
    replica.stop().await;
    drop(replica);
    // The agent is about to open the store.
    let store = settings.node.data.join("state");
    spawn_blocking(move || SledStore::close_unused(&store)).await.ok();
    secured
}

/// Unlocks the CA that a restore has left in the data directory.
fn restored_ca(settings: &Settings, secret: &Path) -> Result<Signer, Diagnostic> {
    let file = settings.node.data.join(RESTORED_CA);
    let sealed = std::fs::read(&file).map_err(|error| {
        Diagnostic::new(Code::NotFound, format!("no restored backup with a CA is in {}", settings.node.data.display()))
            .cause(format!("cannot read {}: {error}", file.display()))
            .hint("leaseward backup restore FILE --to DIR      restore first, into the data directory")
            .hint("--ca-cert FILE      if the backup does not include the CA, pass its export instead")
    })?;
    unseal(&sealed, secret)
}

/// Returns the CA whose key this machine has kept through a restore in place.
fn retained_ca(settings: &Settings) -> Option<Signer> {
    let files = settings.node.data.join(AWAITS_INIT).exists().then(|| settings.tls_files())?;
    leaseward_core::internal::kept_ca(&files)
}

fn is_beginning(settings: &Settings) -> bool {
    settings.node.data.join("beginning").exists()
}

fn in_use(settings: &Settings) -> Diagnostic {
    Diagnostic::new(Code::AlreadyExists, format!("{} holds the data of a cluster", settings.node.data.display()))
        .hint("leaseward cert init      move a running plaintext cluster to TLS")
        .hint("leaseward join ADDRESS --token TOKEN      get this machine a new certificate")
}

/// Checks the data directory of a Raft node, and returns whether it holds a restored cluster.
async fn check_existing(settings: &Settings, ca: &Signer, arguments: &InitArguments) -> Result<bool, Diagnostic> {
    match Survivor::open(&settings.node.data).await {
        Ok(Survivor { state, others, .. }) => check_unused(settings, &state, !others.is_empty(), ca, arguments),
        Err(error) if error.code() != Code::DataDirLocked && is_beginning(settings) => Ok(false),
        Err(error) => Err(in_use(settings).cause(error.to_string())),
    }
}

/// Accepts the state of a restore or of an interrupted `init`, and refuses that of a cluster in use. Returns whether it
/// is that of a restore.
fn check_unused(
    settings: &Settings,
    state: &State,
    has_other_nodes: bool,
    ca: &Signer,
    arguments: &InitArguments,
) -> Result<bool, Diagnostic> {
    let trust = &state.tls().trust;
    if has_other_nodes || trust.current.is_none() && state.sessions().next().is_some() {
        return Err(in_use(settings));
    }
    let (generation, is_restored) = (state.generation().0, state.generation().0 > 0);
    if is_restored {
        let (servers, sets) = (counted(state.servers().count(), "server"), counted(state.sets().count(), "config set"));
        note!("✓ found restored generation {generation}, with {servers} and {sets}");
    }

    let Some(used) = trust.current.as_ref().filter(|_| !trusts(trust, ca)) else { return Ok(is_restored) };
    if is_restored && !arguments.replace_ca {
        let supplied_ca = match arguments.ca.ca_cert {
            Some(_) => format!("the file has the CA {}, which may have been rotated out", short_id(ca.authority().id)),
            None => "no --ca-cert was given".to_owned(),
        };
        let fix = match settings.node.data.join(RESTORED_CA).exists() {
            true => "--ca-unlock FILE      the backup includes it; pass a file with its passphrase or age identity",
            false => "--ca-cert FILE      pass the export from `leaseward cert export-ca` after the last rotation",
        };
        return Err(Diagnostic::new(
            Code::BadCertificate,
            "the restored cluster needs the CA that it had at the backup",
        )
        .cause(format!("it uses the CA {}, but {supplied_ca}; nothing was changed", short_id(used.id)))
        .hint(fix)
        .hint("--replace-ca      if that is lost; every machine must then join again"));
    }
    note!("warning: this replaces the cluster's CA, so every machine must join again");
    Ok(is_restored)
}

fn trusts(trust: &Trust, ca: &Signer) -> bool {
    trust.authorities().any(|known| known.id == ca.authority().id)
}

/// The certificate comes after the admin token, because it marks `init` as done.
async fn secure(
    replica: &Replica,
    settings: &Settings,
    ca: Signer,
    lifetime_ms: u64,
    machines: u32,
) -> Result<Vec<Invitation>, Diagnostic> {
    let (admin, cluster) = (Administrator::new(replica.clone(), current_user()), replica.cluster_name());
    let dir = Contexts::path().with_file_name(&cluster);
    let file = (1..).map(|n| dir.join(numbered("admin", n) + ".token")).find(|file| !file.exists()).unwrap_or_default();
    // A failure shows when the file is written.
    std::fs::create_dir_all(&dir).ok();
    admin.create_admin_token(|token| write_secret(&file, token)).await?;
    save_context(&cluster, settings, vec![settings.replica().0.api_address], Some(file.clone()))?;

    admin.require_tls(ca, lifetime_ms).await?;
    let mut invitations = Vec::new();
    for n in 1..machines {
        let name = TokenName::new(numbered("init", n)).expect("a valid name");
        invitations.push(admin.create_join_token(name, None, false).await?);
    }
    note!("✓ CA and certificate of {} are in {}", settings.node.name, settings.tls_files().dir.display());
    note!("✓ context {cluster} uses the admin token in {}", file.display());
    Ok(invitations)
}
