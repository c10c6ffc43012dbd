//! Secures a cluster from inside one of its nodes: the CA, access tokens and join tokens. `leaseward init` and the
//! builder share it.
//!
//! Invariant: the admin token is saved before it is committed, so a cluster never requires a token that was lost.

use std::fs::{
    File, {self},
};
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use leaseward_raft::limits::CERTIFICATE_LIFETIME;
use leaseward_raft::replica::survivor::Survivor;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::runtime::disk::sync_names;
use leaseward_raft::storage::identity::Identity;
use leaseward_raft::tls::tokens::{Invitation, Secret, hash, spell};
use leaseward_raft::tls::{Signer, Tls, TlsFiles};
use leaseward_raft::{AWAITS_INIT, Database, Replica, Settings, Start, StartOptions};
use leaseward_state::access::{AccessToken, Role};
use leaseward_state::audit::Principal;
use leaseward_state::command::create_key_token;
use leaseward_state::propose::Propose;
use leaseward_state::tls::{JoinToken, MachineRole, TlsChange, TlsMode, Trust};
use leaseward_state::{Code, Command, MachineName, Reply, TokenName, UnixMillis};
use tracing::warn;

use super::{file_error, start_error};
use crate::error::{Error, Result};
use crate::limits::WRITE_WITHIN;

/// The default lifetime of a join token.
pub const JOIN_TOKEN_TTL: Duration = Duration::from_secs(3_600);

/// Makes administrative changes as the user that runs the node.
pub struct Administrator {
    replica: Replica,
    by: String,
}

impl Administrator {
    /// `by` is recorded as the creator of tokens.
    #[must_use]
    pub fn new(replica: Replica, by: String) -> Self {
        Self { replica, by }
    }

    fn principal(&self) -> Principal {
        Principal::Local { user: rustix::process::geteuid().as_raw(), node: self.replica.status().name }
    }

    async fn commit(&self, command: Command) -> Result<()> {
        match self.replica.propose(command.by(self.principal()).into()).await?.reply {
            Reply::Refused(refusal) => Err(refusal.into()),
            _ => Ok(()),
        }
    }

    /// Creates an admin token under an unused name. `save` must store it.
    ///
    /// # Errors
    /// That of `save`, or why the cluster did not commit the token.
    pub async fn create_admin_token<E: From<Error>>(&self, save: impl FnOnce(&str) -> Result<(), E>) -> Result<(), E> {
        let state = self.replica.read().await.map_err(Error::from)?.state;
        let name = (1..)
            .filter_map(|n| TokenName::new(numbered("admin", n)).ok())
            .find(|name| !state.access().tokens.contains_key(name))
            .expect("the number of tokens is limited");
        let secret = Secret::generate();
        save(&spell(&name, &secret.0))?;
        Ok(self.add_token(name, &secret, vec![Role::Admin], Default::default()).await?)
    }

    pub(crate) async fn add_token(
        &self,
        name: TokenName,
        secret: &Secret,
        roles: Vec<Role>,
        (writable, read_only): (Vec<String>, Vec<String>),
    ) -> Result<()> {
        let token = AccessToken { hash: hash(&secret.0), roles, until: None, by: self.by.clone(), made: UnixMillis(0) };
        self.commit(create_key_token(name, token, writable, read_only)).await
    }

    pub(crate) async fn revoke_token(&self, name: TokenName) -> Result<()> {
        self.commit(Command::ChangeToken { name, token: None, by: self.by.clone() }).await
    }

    /// Makes `ca` the cluster's CA, enrols this node, and requires TLS from then on.
    ///
    /// # Errors
    /// As [`Replica::init_ca`].
    pub async fn require_tls(&self, mut ca: Signer, lifetime_ms: u64) -> Result<()> {
        let mut trust = Trust { mode: TlsMode::Require, restricts_reads: true, lifetime_ms, ..Trust::default() };

        // Only a restored state has the chain to the earlier CAs, whose files clients may still use. During a rotation,
        // some members also still have certificates from the CA before.
        let restored = std::sync::Arc::clone(&self.replica.read().await?.state.tls().trust);
        if let Some(authority) =
            restored.authorities().find(|authority| authority.certificate == ca.authority().certificate)
        {
            ca = Signer::new(authority.clone(), ca.key.to_pem().as_bytes())?;
            trust.previous = match Some(authority) {
                authority if authority == restored.current.as_ref() => restored.previous.clone(),
                authority if authority == restored.next.as_ref() => restored.current.clone(),
                _ => None,
            };
        }
        Ok(self.replica.init_ca(ca, trust, true, self.principal(), None).await?)
    }

    /// Creates a join token for one voter: `machine`, or any if that is `None`.
    ///
    /// # Errors
    /// [`Error::Refused`] if the cluster has no CA, or why it did not commit the token.
    pub async fn create_join_token(
        &self,
        name: TokenName,
        machine: Option<MachineName>,
        replace: bool,
    ) -> Result<Invitation> {
        let invitation = Invitation::generate(name.clone(), self.replica.read().await?.state.authority()?.id);
        let token = JoinToken {
            hash: hash(&invitation.secret.0),
            role: MachineRole::Voter,
            machine,
            replace,
            gateway: false,
            until: UnixMillis(wall_millis() + JOIN_TOKEN_TTL.as_secs() * 1_000),
            used_by: None,
        };
        self.commit(Command::Tls(Box::new(TlsChange::JoinToken(name, Some(token))))).await?;
        Ok(invitation)
    }
}

/// Returns `prefix`, `word-2`, `word-3` and so on.
#[must_use]
pub fn numbered(prefix: &str, n: u32) -> String {
    if n == 1 { prefix.to_owned() } else { format!("{prefix}-{n}") }
}

/// Sets a node's certificate aside after a restore in place. The restored cluster may not know it, or have another CA.
///
/// # Errors
/// If the file cannot be renamed.
pub fn retire_certificate(files: &TlsFiles) -> std::io::Result<()> {
    change_durably(&files.cert, |cert| fs::rename(cert, cert.with_extension("pem.old")))
}

/// Records that a restored node has its new certificate.
///
/// # Errors
/// If the marker of the restore cannot be removed.
pub fn finish_init(data: &Path) -> std::io::Result<()> {
    change_durably(&data.join(AWAITS_INIT), |marker| fs::remove_file(marker))
}

/// Moves or removes a file, if it exists.
fn change_durably(path: &Path, change: fn(&Path) -> std::io::Result<()>) -> std::io::Result<()> {
    if path.exists() { change(path).and_then(|()| sync_names(&path.with_file_name(""))) } else { Ok(()) }
}

/// Returns the CA whose key a machine has kept through a restore.
#[must_use]
pub fn kept_ca(files: &TlsFiles) -> Option<Signer> {
    files.signer(&files.trust().ok()?.current?).ok()?
}

/// Returns the CA for a new or a restored cluster, and refuses the data of any other.
async fn choose_ca(data: &Path, files: &TlsFiles) -> Result<Signer> {
    let Some(identity) = Identity::read(data).map_err(|error| start_error(&error.into()))? else {
        return Ok(Signer::generate()?);
    };
    // The pending key marks the data of an interrupted attempt.
    if identity.generation == 0 && files.has_pending_key() {
        return Ok(Signer::generate()?);
    }

    let restored = match identity.generation {
        0 => None,
        _ => Some(Survivor::open(data).await.map_err(|error| start_error(&error))?),
    };
    let Some(Survivor { state, .. }) = restored.filter(|survivor| survivor.others.is_empty()) else {
        let why = format!(
            "init_tls() creates a new cluster, but {} holds one and has no certificate: use an empty directory",
            data.display()
        );
        return Err(Error::Start { code: Code::AlreadyExists.into(), why });
    };

    let ca = kept_ca(files).map_or_else(Signer::generate, Ok)?;
    if state.tls().trust.authorities().all(|authority| authority.id != ca.authority().id) {
        warn!(ca = %files.ca.display(), "the restored cluster has another CA than its backup; give clients the new file");
    }
    Ok(ca)
}

/// Makes a new or a restored cluster require TLS and tokens. The node runs briefly on loopback, so its port is never
/// unprotected.
pub(super) async fn create_cluster(mut settings: Settings, tls: Tls, database: Option<Database>) -> Result<()> {
    let files = tls.with_files(|files| Ok(files.clone())).await?;
    let data = settings.data.clone();
    let ca = choose_ca(&data, &files).await?;
    files.pending_key()?;

    (settings.listen, settings.propose_within) = (SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), WRITE_WITHIN);
    let (name, mut options) = (settings.name.clone(), StartOptions::default());
    (options.tls, options.database) = (Some(tls), database);
    let replica = Replica::start(settings, Start::Bootstrap, options).await.map_err(|error| start_error(&error))?;
    let (admin, path) = (Administrator::new(replica.clone(), name), files.dir.join("admin.token"));
    let secure = async {
        admin.create_admin_token(|token| save_token(&path, token).map_err(|error| file_error(&path, &error))).await?;
        admin.require_tls(ca, CERTIFICATE_LIFETIME.as_secs() * 1_000).await
    };
    let secured = secure.await;
    replica.stop().await;
    secured.and_then(|()| finish_init(&data).map_err(|error| file_error(&data, &error)))
}

fn save_token(path: &Path, token: &str) -> std::io::Result<()> {
    // An existing file would keep its mode.
    fs::remove_file(path).ok();
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    writeln!(file, "{token}")?;
    file.sync_all()
}
