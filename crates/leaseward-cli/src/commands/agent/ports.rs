//! The sockets of the daemon's voter. They outlive each of its starts, so that a voter that is down can say why.

use std::io;
use std::net::{SocketAddr, TcpListener as StdListener};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener as StdUnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;

use leaseward_http::{serve_unopened, serve_unopened_local};
use leaseward_os::{SocketPath, TaskSet, spawn_blocking};
use leaseward_raft::net::transport::Transport;
use leaseward_raft::refuse_peers;
use leaseward_raft::tls::Tls;
use leaseward_state::Code;
use tokio::net::{TcpListener, UnixListener};
use tracing::{info, warn};

use crate::output::diagnostic::Diagnostic;
use crate::settings::Settings;

pub(super) struct Ports {
    pub(super) peer: Arc<StdListener>,
    /// Whether `dev` has just chosen the peer port, so that no cluster knows it.
    pub(super) is_inherited: bool,
    api: StdListener,
    etcd: Option<StdListener>,
    local: Option<StdUnixListener>,
}

/// Handles of the same sockets on the current runtime.
pub(super) struct Listeners {
    pub(super) api: TcpListener,
    pub(super) etcd: Option<TcpListener>,
    pub(super) local: Option<UnixListener>,
}

impl Ports {
    /// Binds the addresses in `settings`, except those for which it takes a listener from `inherited`.
    pub(super) async fn bind(
        settings: &Settings,
        tls: &Tls,
        inherited: &mut Vec<StdListener>,
    ) -> Result<Self, Diagnostic> {
        let is_inherited = !inherited.is_empty();
        let mut inherit_or_bind = async |address: SocketAddr, key: &str| match inherited
            .iter()
            .position(|listener| listener.local_addr().is_ok_and(|bound| bound == address))
        {
            Some(index) => Ok(inherited.swap_remove(index)),
            None => listen(address, key).await,
        };
        let api = inherit_or_bind(settings.node.listen, "node.listen").await?;
        let etcd = match settings.etcd.listen {
            Some(address) => Some(inherit_or_bind(address, "etcd.listen").await?),
            None => None,
        };
        let peer = inherit_or_bind(settings.peer_listen(), "node.peer_listen").await?;
        if let Err(error) = peer_transport(settings, tls).adopt(&peer) {
            return Err(Diagnostic::new(Code::Io, format!("cannot listen on {}: {error}", settings.peer_listen())));
        }

        // The socket's file may be on a disk that does not respond.
        let path = settings.socket();
        let local = spawn_blocking(move || path.as_deref().and_then(bind_api_socket)).await.ok().flatten();
        Ok(Self { peer: Arc::new(peer), is_inherited, api, etcd, local })
    }

    pub(super) fn listeners(&self) -> io::Result<Listeners> {
        let tcp = |bound: &StdListener| TcpListener::from_std(bound.try_clone()?);
        let local = self.local.as_ref().map(|bound| UnixListener::from_std(bound.try_clone()?)).transpose()?;
        Ok(Listeners { api: tcp(&self.api)?, etcd: self.etcd.as_ref().map(tcp).transpose()?, local })
    }

    /// Refuses every caller with `reason`, until the returned tasks are dropped.
    pub(super) fn refuse(&self, settings: &Settings, tls: &Tls, code: Code, reason: &str) -> io::Result<TaskSet<()>> {
        let Listeners { api, etcd, local } = self.listeners()?;
        let mut tasks = TaskSet::new();
        tasks.spawn(refuse_peers(
            peer_transport(settings, tls).adopt(&self.peer)?,
            tls.clone(),
            code,
            reason.to_owned(),
        ));
        tasks.spawn(serve_unopened(api, tls.clone(), reason.to_owned()));
        if let Some(local) = local {
            tasks.spawn(serve_unopened_local(local, rustix::process::geteuid().as_raw(), reason.to_owned()));
        }
        if let Some(mut etcd) = etcd {
            // An etcd client moves to its next endpoint when the connection closes.
            tasks.spawn(async move {
                loop {
                    drop(axum::serve::Listener::accept(&mut etcd).await);
                }
            });
        }
        Ok(tasks)
    }
}

/// An enrolled node refuses plaintext for each connection instead.
fn peer_transport(settings: &Settings, tls: &Tls) -> Transport {
    if tls.credentials().is_some() { Transport::PlainAnywhere } else { settings.transport() }
}

/// Binds the address of the setting `key`. The listener does not block.
pub(super) async fn listen(address: SocketAddr, key: &str) -> Result<StdListener, Diagnostic> {
    TcpListener::bind(address).await.and_then(TcpListener::into_std).map_err(|error| {
        Diagnostic::new(Code::Io, format!("cannot listen on {address}: {error}"))
            .hint(format!("the port may be in use; change {key}"))
    })
}

/// Nothing else depends on this socket, so a failure is only logged.
fn bind_api_socket(path: &Path) -> Option<StdUnixListener> {
    let (bound, socket) = (bind_socket(path), path.display());
    match &bound {
        Ok(Some(_)) => info!(%socket, "API listening on the local socket"),
        Ok(None) => warn!(%socket, "local socket is in use by another agent; continuing without it"),
        Err(error) => warn!(%socket, %error, "cannot bind the local socket; continuing without it"),
    }
    bound.ok().flatten()
}

/// Returns a non-blocking listener, or `None` if another process listens. A dead agent's socket is replaced.
pub(super) fn bind_socket(path: &Path) -> io::Result<Option<StdUnixListener>> {
    if SocketPath::new(path).and_then(|path| UnixStream::connect(path.address())).is_ok() {
        return Ok(None);
    }
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir)?;
    }
    if std::fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket()) {
        std::fs::remove_file(path)?;
    }
    let listener = SocketPath::new(path).and_then(|path| StdUnixListener::bind(path.address()))?;
    listener.set_nonblocking(true)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(Some(listener))
}
