//! Lets the command of a timer or of `leaseward run` call `systemctl` from its PID namespace.
//!
//! As root, `systemctl` uses systemd's private socket, and refuses a peer whose PID it cannot see. So init covers that
//! socket with its own, in the command's mount namespace, and relays each connection. That needs no D-Bus, and also
//! works behind `sudo`, which drops variables.
//!
//! Invariants:
//! - Only root's connections are relayed.
//! - A server gets no relay, because a unit that it started would escape its fence.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use nix::mount::{MsFlags, mount};
use nix::sys::socket::{getsockopt, sockopt};
use rustix::fs::{Mode, OFlags};

const PRIVATE_SOCKET: &str = "/run/systemd/private";

/// Returns the variable that makes `systemctl` use D-Bus, if that runs. When systemd executes itself again, as in an
/// upgrade, it replaces its socket, and the relay is gone.
pub(super) fn variable() -> Option<(&'static str, &'static str)> {
    let paths = [PRIVATE_SOCKET, "/run/dbus/system_bus_socket"];
    paths.iter().all(|path| Path::new(path).exists()).then_some(("SYSTEMCTL_FORCE_BUS", "1"))
}

/// The socket that stands in for systemd's.
pub(super) struct Relay {
    pub(super) listener: UnixListener,
    /// systemd's socket, which has no other path any more.
    covered: OwnedFd,
}

impl Relay {
    /// Covers systemd's socket, if there is one and that is permitted. The caller's mounts must not propagate to the
    /// host. `id` is unique on the host.
    pub(super) fn install(id: u32) -> Option<Self> {
        let covered = rustix::fs::open(PRIVATE_SOCKET, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
        let path = format!("/run/leaseward-systemctl.{id}");
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path).ok()?;
        let mounted = mount(Some(path.as_str()), PRIVATE_SOCKET, None::<&str>, MsFlags::MS_BIND, None::<&str>);
        let _ = std::fs::remove_file(&path);
        mounted.ok().map(|()| Self { listener, covered })
    }

    /// Copies data in both directions until either side closes its connection.
    pub(super) fn serve(&self, client: &UnixStream) {
        if !getsockopt(client, sockopt::PeerCredentials).is_ok_and(|peer| peer.uid() == 0) {
            return;
        }
        let Ok(systemd) = UnixStream::connect(format!("/proc/self/fd/{}", self.covered.as_raw_fd())) else { return };
        std::thread::scope(|scope| {
            scope.spawn(|| copy(client, &systemd));
            copy(&systemd, client);
        });
    }
}

fn copy(mut from: &UnixStream, mut to: &UnixStream) {
    let mut buffer = [0; 8192];
    while let Ok(length @ 1..) = from.read(&mut buffer)
        && to.write_all(&buffer[..length]).is_ok()
    {}
    let _ = to.shutdown(Shutdown::Both);
}
