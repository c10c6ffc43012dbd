//! The stream interface that TCP, TLS and the simulated network share.

use tokio::io::{AsyncRead, AsyncWrite};

/// A stream in both directions.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}
