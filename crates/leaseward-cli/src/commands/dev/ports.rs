//! Reserves the ports of `leaseward dev`. No port is released between its choice and its use.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use leaseward_state::Code;
use tokio::net::TcpSocket;

use crate::output::diagnostic::Diagnostic;

/// Stands for the floating address of the demo's server. All of 127/8 is this machine.
const SERVER_IP: Ipv4Addr = Ipv4Addr::new(127, 0, 77, 1);

/// A bound socket, with the address that it got.
pub(super) struct Port {
    pub(super) address: SocketAddr,
    socket: TcpSocket,
}

impl Port {
    /// Binds `first.port() + offset`, or any free port if `first.port()` is 0.
    fn bind(first: SocketAddr, offset: usize) -> io::Result<Self> {
        let port = if first.port() == 0 { 0 } else { usize::from(first.port()) + offset };
        let port = u16::try_from(port).map_err(|_| io::Error::other("the ports end at 65535"))?;
        let socket = if first.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.bind(SocketAddr::new(first.ip(), port))?;
        Ok(Self { address: socket.local_addr()?, socket })
    }

    /// Listens at once, because until then another socket with `SO_REUSEADDR` could bind the port too.
    fn listen(self) -> io::Result<Listener> {
        Ok(Listener { address: self.address, socket: self.socket.listen(1024)?.into_std()? })
    }
}

/// A listening socket that an agent will inherit.
pub(super) struct Listener {
    pub(super) address: SocketAddr,
    pub(super) socket: TcpListener,
}

/// The listeners of one voter.
pub(super) struct VoterPorts {
    pub(super) api: Listener,
    pub(super) peer: Listener,
    pub(super) etcd: Option<Listener>,
}

/// Returns the listeners of `count` voters, and the port of the demo's server.
///
/// That port is bound without listening. The kernel then gives it to no other program, but each instance of the server
/// can bind it.
pub(super) fn reserve(
    count: usize,
    first_port: u16,
    first_etcd: Option<SocketAddr>,
) -> Result<(Vec<VoterPorts>, Port), Diagnostic> {
    let failed = |first: SocketAddr, offset: usize, error: io::Error, flag: &str, needed: usize| {
        let port = if first.port() == 0 { 0 } else { usize::from(first.port()) + offset };
        Diagnostic::new(Code::Io, format!("cannot listen on {}:{port}: {error}", first.ip()))
            .hint(format!("leaseward dev {flag}      use {needed} free ports starting at N; 0 picks any"))
    };
    let listen = |first, offset, flag, needed| {
        Port::bind(first, offset).and_then(Port::listen).map_err(|error| failed(first, offset, error, flag, needed))
    };

    let (first, needed) = (SocketAddr::from((Ipv4Addr::LOCALHOST, first_port)), count * 2 + 1);
    let voter = |i: usize| {
        Ok(VoterPorts {
            api: listen(first, i * 2, "--port N", needed)?,
            peer: listen(first, i * 2 + 1, "--port N", needed)?,
            etcd: first_etcd.map(|first| listen(first, i, "--etcd 127.0.0.1:N", count)).transpose()?,
        })
    };
    let voters = (0..count).map(voter).collect::<Result<_, Diagnostic>>()?;

    let first = SocketAddr::from((SERVER_IP, first_port));
    let server = Port::bind(first, count * 2).map_err(|error| failed(first, count * 2, error, "--port N", needed))?;
    Ok((voters, server))
}
