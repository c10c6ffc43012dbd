//! `leaseward init`: creates a cluster, or secures a restored one.
//!
//! It runs the node briefly in this process, on loopback, so the agent requires TLS and tokens from its first moment.

use std::net::{Ipv4Addr, SocketAddr};

use leaseward::voter::security::{Administrator, numbered};
use leaseward_raft::replica::survivor::Survivor;
use leaseward_raft::tls::tokens::Invitation;
use leaseward_raft::tls::{Signer, Tls};
use leaseward_raft::{Replica, Start, StartOptions};
use leaseward_state::limits::CERTIFICATE_LIFETIME_MS;
use leaseward_state::{Code, TokenName};

use super::settings_file::{SettingsFile, cluster_of};
use super::{STARTED_WITHIN, confirm, preflight, save_context, start};
use crate::api::target::Contexts;
use crate::args::{Global, InitArguments};
use crate::commands::cert::own_ca;
use crate::commands::token::write_secret;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{line, note};
use crate::session::person;
use crate::settings::Settings;

pub(crate) async fn run(global: &Global, arguments: InitArguments) -> Result<(), Diagnostic> {
    let mut file = SettingsFile::open(&arguments.machine)?;
    let draft = file.draft()?;
    let tls = Tls::open(draft.tls_files(), false)?;
    let has_data = cluster_of(&draft)?.is_some();
    let was_set_up = draft.expects_certificate() || tls.credentials().is_some() || !draft.cluster.join.is_empty();
    if was_set_up && !has_data {
        return Err(Diagnostic::new(
            Code::AlreadyExists,
            "this machine is set up for a cluster, but has none of its data",
        )
        .why("`init` would create a second cluster")
        .hint("leaseward join ADDRESS --token TOKEN      return to the existing cluster")
        .hint(format!(
            "to start over, delete {} and {}",
            arguments.machine.config.display(),
            draft.node.data.display()
        )));
    }
    if let Some(own) = tls.credentials() {
        file.require("node", "name", own.certificate.subject.name.as_str())?;
    }
    file.complete(None)?;
    let settings = file.settings()?;
    let invitation = match tls.credentials() {
        Some(own) => {
            note!("✓ {} already belongs to {}", settings.node.name, own.certificate.cluster);
            None
        }
        None => Some(create(global, &arguments, &settings, tls, has_data).await?),
    };
    file.save()?;
    note!("✓ settings are in {}", arguments.machine.config.display());
    start(&arguments.machine, &settings).await?;
    if let Some(invitation) = invitation {
        note!("Run this on the next machine within an hour. It works once:");
        line(&format!("leaseward join {} --token {}", settings.replica().0.advertise, invitation.reveal()));
    }
    note!("For each further machine: leaseward token create NAME --join");
    Ok(())
}

async fn create(
    global: &Global,
    arguments: &InitArguments,
    settings: &Settings,
    tls: Tls,
    has_data: bool,
) -> Result<Invitation, Diagnostic> {
    let ca = own_ca(&arguments.ca)?.map_or_else(Signer::generate, |(signer, _)| Ok(signer))?;
    let lifetime_ms = u64::try_from(arguments.cert_ttl.as_millis()).unwrap_or(u64::MAX);
    if !CERTIFICATE_LIFETIME_MS.contains(&lifetime_ms) {
        return Err(Diagnostic::new(Code::BadValue, "--cert-ttl must be between 10s and 365d"));
    }
    if has_data {
        check_existing(settings, &ca).await?;
    }
    Contexts::load()?;
    preflight(settings).await?;
    let (mut node, _) = settings.replica();
    confirm(global, &format!("This creates a cluster with the voter {} at {}.", node.name, node.advertise))?;
    (node.listen, node.propose_within) = (SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), STARTED_WITHIN);
    let mut options = StartOptions::default();
    options.tls = Some(tls);
    let replica = Replica::start_with(node, Start::Bootstrap, options).await;
    let replica = replica.map_err(|error| Diagnostic::new(error.code(), error.to_string()))?;
    let secured = secure(&replica, settings, ca, lifetime_ms).await;
    replica.stop().await;
    secured
}

/// Accepts the data of a restore or of an interrupted `init`, and refuses that of a cluster in use.
async fn check_existing(settings: &Settings, ca: &Signer) -> Result<(), Diagnostic> {
    let in_use = || {
        Diagnostic::new(Code::AlreadyExists, format!("{} holds the data of a cluster", settings.node.data.display()))
            .hint("leaseward cert init      move a running plaintext cluster to TLS")
            .hint("leaseward join ADDRESS --token TOKEN      get this machine a new certificate")
    };
    let Survivor { state, others, .. } = match Survivor::open(&settings.node.data).await {
        Ok(found) => found,
        Err(error) if error.code() != Code::DataDirLocked && settings.node.data.join("beginning").exists() => {
            return Ok(());
        }
        Err(error) => return Err(in_use().why(error.to_string())),
    };
    let trust = &state.tls().trust;
    if !others.is_empty() || trust.current.is_none() && state.sessions().next().is_some() {
        return Err(in_use());
    }
    if trust.current.is_some() && trust.authorities().all(|old| old.id != ca.authority().id) {
        note!("warning: this replaces the cluster's CA, so every machine must join again; --ca-cert keeps the CA");
    }
    Ok(())
}

/// The certificate comes after the admin token, because it marks `init` as done.
async fn secure(
    replica: &Replica,
    settings: &Settings,
    ca: Signer,
    lifetime_ms: u64,
) -> Result<Invitation, Diagnostic> {
    let (admin, cluster) = (Administrator::new(replica.clone(), person()), replica.cluster_name());
    let dir = Contexts::path().with_file_name(&cluster);
    let file = (1..).map(|n| dir.join(numbered("admin", n) + ".token")).find(|file| !file.exists()).unwrap_or_default();
    // A failure shows when the file is written.
    std::fs::create_dir_all(&dir).ok();
    admin.create_admin_token(|token| write_secret(&file, token)).await?;
    save_context(&cluster, settings, vec![settings.replica().0.api_address], Some(file.clone()))?;

    admin.require_tls(ca, lifetime_ms).await?;
    let invitation = admin.create_join_token(TokenName::new("init").expect("a valid name"), None, false).await?;
    note!("✓ CA and certificate of {} are in {}", settings.node.name, settings.tls_files().dir.display());
    note!("✓ context {cluster} uses the admin token in {}", file.display());
    Ok(invitation)
}
