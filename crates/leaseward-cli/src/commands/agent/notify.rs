//! The `sd_notify(3)` protocol: state messages to systemd. Does nothing without `NOTIFY_SOCKET`.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;
use std::{env, io};

use leaseward_os::spawn_blocking;
use tracing::warn;

/// A busy systemd delays the sender by at most this.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether a service manager expects messages.
pub(super) fn is_expected() -> bool {
    env::var_os("NOTIFY_SOCKET").is_some()
}

/// Sends newline-separated assignments, such as `READY=1`.
pub(super) async fn send(state: impl Into<String>) {
    let state = state.into();
    let Some(path) = env::var_os("NOTIFY_SOCKET") else { return };
    let send = move || -> io::Result<usize> {
        let address = match path.as_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(&path)?,
        };
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        socket.send_to_addr(state.as_bytes(), &address)
    };
    if let Ok(Err(error)) = spawn_blocking(send).await {
        warn!(%error, "cannot notify systemd");
    }
}

/// Returns the unit's `WatchdogSec`, if it applies to this process.
pub(super) fn watchdog_timeout() -> Option<Duration> {
    if env::var("WATCHDOG_PID").is_ok_and(|pid| pid.parse() != Ok(std::process::id())) {
        return None;
    }
    env::var("WATCHDOG_USEC").ok()?.parse().ok().filter(|micros| *micros > 0).map(Duration::from_micros)
}
