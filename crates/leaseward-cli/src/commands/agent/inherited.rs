//! Passes listening sockets from `leaseward dev` to the agents that it starts.
//!
//! `dev` must know every port before it writes the settings. If it released a port for the agent to bind, another
//! program could take it in between. So the socket stays open, and goes to the agent over its standard input.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::TcpListener;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::Stdio;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};

/// Buffer space for a voter's three listeners: the API, the peers and the etcd API.
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(3));

/// Returns a standard input from which an agent can [`receive`] these listeners. It keeps them open until then.
pub(crate) fn send(listeners: &[TcpListener]) -> io::Result<Stdio> {
    let (parent_end, child_end) = UnixStream::pair()?;
    let descriptors: Vec<_> = listeners.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut space);
    assert!(control.push(SendAncillaryMessage::ScmRights(&descriptors)), "a voter has at most three listeners");

    // Descriptors travel only with data.
    sendmsg(parent_end, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    Ok(OwnedFd::from(child_end).into())
}

/// Takes the listeners from standard input. They do not block.
pub(super) fn receive() -> io::Result<Vec<TcpListener>> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(io::stdin(), &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;

    let mut listeners = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(descriptors) = message {
            listeners.extend(descriptors.map(TcpListener::from));
        }
    }
    listeners.iter().try_for_each(|listener| listener.set_nonblocking(true))?;
    Ok(listeners)
}
