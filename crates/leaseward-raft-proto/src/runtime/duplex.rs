//! The stream interfaces that TCP, TLS and the simulated network share.

use leaseward_os::SendState;
use tokio::io::{AsyncRead, AsyncWrite};

/// A stream in both directions.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// A stream that may know how its sending goes.
pub trait Socket: Duplex {
    /// Returns the state of the sending side, if the stream is connected and has one.
    fn send_state(&self) -> Option<SendState> {
        None
    }

    /// Makes writes wait while this many bytes have not left the machine.
    fn limit_unsent(&mut self, _bytes: u32) {}
}

impl Socket for Box<dyn Duplex> {}

impl Socket for Box<dyn Socket> {
    fn send_state(&self) -> Option<SendState> {
        (**self).send_state()
    }

    fn limit_unsent(&mut self, bytes: u32) {
        (**self).limit_unsent(bytes);
    }
}
