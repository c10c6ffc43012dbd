//! A plaintext stream that fails once its machine prefers TLS.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use leaseward_state::tls::TlsMode;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::net::transport::Duplex;
use crate::tls::Tls;

pub(super) fn prefers_tls(tls: &Tls) -> bool {
    tls.mode() >= Some(TlsMode::Prefer)
}

pub(super) struct UntilTls {
    pub(super) stream: Box<dyn Duplex>,
    pub(super) tls: Tls,
}

impl AsyncRead for UntilTls {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for UntilTls {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if prefers_tls(&self.tls) {
            return Poll::Ready(Err(io::Error::other("reconnecting with TLS")));
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
