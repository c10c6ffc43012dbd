//! A TCP stream that follows its task to another runtime. Only the handshake tells where a connection belongs.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use leaseward_os::SendState;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::{Handle, Id};

use crate::runtime::duplex::Socket;

/// Registers with the runtime that polls it. Its reader and its writer must be on the same runtime.
pub(crate) struct Movable {
    stream: Option<TcpStream>,
    runtime: Id,
}

impl Movable {
    pub(crate) fn new(stream: TcpStream) -> Self {
        Self { stream: Some(stream), runtime: Handle::current().id() }
    }

    fn on_current_runtime(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        let current = Handle::current().id();
        if let Some(stream) = self.stream.take_if(|_| self.runtime != current) {
            *self = Self::new(TcpStream::from_std(stream.into_std()?)?);
        }
        self.stream.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl Socket for Movable {
    fn send_state(&self) -> Option<SendState> {
        self.stream.as_ref()?.send_state()
    }

    fn limit_unsent(&mut self, bytes: u32) {
        self.stream.iter_mut().for_each(|stream| stream.limit_unsent(bytes));
    }
}

impl AsyncRead for Movable {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.on_current_runtime()?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for Movable {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.on_current_runtime()?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.on_current_runtime()?.poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.on_current_runtime()?.poll_shutdown(cx)
    }
}
