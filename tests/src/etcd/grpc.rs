//! A small gRPC client for the etcd API.
//!
//! It never retries, reconnects or times out, so a caller sees exactly what the server did. It shares no framing code
//! with Leaseward's server.

use std::fmt::{
    Display, {self},
};
use std::marker::PhantomData;
use std::net::SocketAddr;

use h2::client::{Builder, ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use hyper::body::Bytes;
use hyper::{HeaderMap, Request};
use leaseward_etcd::messages::{
    Message, {self as pb},
};
use percent_encoding::percent_decode;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// The bytes before each message: a compression flag and the length.
const PREFIX: usize = 5;

/// Far above a stream's window of 64 KiB, so that unread streams do not block the others.
const CONNECTION_WINDOW: u32 = 1 << 30;

/// How a call ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The gRPC code, or [`Status::BROKEN`].
    pub code: u32,
    /// The server's text, or the cause of the failure.
    pub message: String,
}

impl Status {
    /// The code of a call that ended without a status from the server. Its outcome is unknown.
    pub const BROKEN: u32 = u32::MAX;

    fn broken(cause: impl Display) -> Self {
        Self { code: Self::BROKEN, message: cause.to_string() }
    }

    fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let code = headers.get("grpc-status")?.to_str().ok()?.parse().ok()?;
        let message = headers.get("grpc-message").map(|text| percent_decode(text.as_bytes()).decode_utf8_lossy());
        Some(Self { code, message: message.unwrap_or_default().into_owned() })
    }
}

impl Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.code {
            Self::BROKEN => write!(f, "the gRPC connection failed: {}", self.message),
            code => write!(f, "gRPC code {code}: {}", self.message),
        }
    }
}

impl std::error::Error for Status {}

/// One HTTP/2 connection, which clones share.
#[derive(Debug, Clone)]
pub struct Client {
    connection: SendRequest<Bytes>,
    authority: String,
    metadata: Vec<(String, String)>,
}

impl Client {
    /// Connects without TLS.
    pub async fn connect(address: SocketAddr) -> Result<Self, Status> {
        let socket = TcpStream::connect(address).await.map_err(Status::broken)?;
        socket.set_nodelay(true).map_err(Status::broken)?;
        Self::over(socket, &address.to_string()).await
    }

    /// Uses an open connection. `authority` is the `HOST:PORT` that requests name.
    pub async fn over(
        socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        authority: &str,
    ) -> Result<Self, Status> {
        let handshake = Builder::new().initial_connection_window_size(CONNECTION_WINDOW).handshake(socket);
        let (connection, driver) = handshake.await.map_err(Status::broken)?;
        tokio::spawn(driver);
        Ok(Self { connection, authority: authority.to_owned(), metadata: Vec::new() })
    }

    /// Returns a client on the same connection that adds this metadata to each call.
    #[must_use]
    pub fn with(&self, name: &str, value: &str) -> Self {
        let mut client = self.clone();
        client.metadata.push((name.to_owned(), value.to_owned()));
        client
    }

    /// Calls a unary method, such as `KV/Range`.
    pub async fn call<Q: Message, R: Message + Default>(&self, method: &str, request: &Q) -> Result<R, Status> {
        let mut stream = self.stream::<Q, R>(method).await?;
        // A server may refuse a call before it reads the request. The response then has the cause.
        stream.requests.send_data(framed(request), true).ok();
        let response = stream.next().await?;
        match stream.next().await {
            Err(Status { code: 0, .. }) => Ok(response),
            Err(status) => Err(status),
            Ok(_) => Err(Status::broken("a unary call returned two messages")),
        }
    }

    /// Opens a stream, such as `Watch/Watch`. A method outside the package `etcdserverpb` is given by its whole path.
    ///
    /// This does not wait for the server, so a refusal comes from [`Stream::next`].
    pub async fn stream<Q, R>(&self, method: &str) -> Result<Stream<Q, R>, Status> {
        let package = if method.starts_with('/') { "" } else { "/etcdserverpb." };
        let mut request = Request::post(format!("http://{}{package}{method}", self.authority))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        for (name, value) in &self.metadata {
            request = request.header(name, value);
        }
        let request = request.body(()).map_err(Status::broken)?;
        let mut connection = self.connection.clone().ready().await.map_err(Status::broken)?;
        let (head, requests) = connection.send_request(request, false).map_err(Status::broken)?;
        Ok(Stream { requests, phase: Phase::Head(head), received: Vec::new(), types: PhantomData })
    }

    /// Puts a key without a lease.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<pb::PutResponse, Status> {
        let request = pb::PutRequest { key: key.as_ref().into(), value: value.as_ref().into(), ..Default::default() };
        self.call("KV/Put", &request).await
    }

    /// Reads one key linearizably.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<pb::RangeResponse, Status> {
        self.range(&pb::RangeRequest { key: key.as_ref().into(), ..Default::default() }).await
    }

    /// Reads a range.
    pub async fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        self.call("KV/Range", request).await
    }

    /// Runs a transaction.
    pub async fn txn(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        self.call("KV/Txn", request).await
    }

    /// Grants a lease of `ttl` seconds.
    pub async fn grant(&self, ttl: i64) -> Result<pb::LeaseGrantResponse, Status> {
        self.call("Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl, id: 0 }).await
    }

    /// Returns the member's status.
    pub async fn status(&self) -> Result<pb::StatusResponse, Status> {
        self.call("Maintenance/Status", &()).await
    }

    /// Opens a stream with one watch. Its first response reports the creation.
    pub async fn watch(
        &self,
        request: pb::WatchCreateRequest,
    ) -> Result<Stream<pb::WatchRequest, pb::WatchResponse>, Status> {
        let mut stream = self.stream("Watch/Watch").await?;
        // As in `call`, the response has the cause of a failure.
        stream.send(&pb::WatchRequest { create_request: Some(request), ..Default::default() }).ok();
        Ok(stream)
    }
}

/// A call with requests of type `Q` and responses of type `R`. Dropping it cancels the call.
#[derive(Debug)]
pub struct Stream<Q, R> {
    requests: SendStream<Bytes>,
    phase: Phase,
    received: Vec<u8>,
    types: PhantomData<fn(Q) -> R>,
}

/// The part of the response that comes next.
#[derive(Debug)]
enum Phase {
    Head(ResponseFuture),
    Body(RecvStream),
    Ended(Status),
}

impl<Q: Message, R: Message + Default> Stream<Q, R> {
    /// Queues a request. The queue has no limit.
    pub fn send(&mut self, request: &Q) -> Result<(), Status> {
        self.requests.send_data(framed(request), false).map_err(Status::broken)
    }

    /// Ends the requests. Responses still arrive.
    pub fn close(&mut self) {
        self.requests.send_data(Bytes::new(), true).ok();
    }

    /// Returns the next response, or how the call ended: code 0 is a clean end. This is cancel safe.
    pub async fn next(&mut self) -> Result<R, Status> {
        loop {
            if let [_, a, b, c, d, ref rest @ ..] = self.received[..]
                && let Some(message) = rest.get(..u32::from_be_bytes([a, b, c, d]) as usize)
            {
                let (response, length) = (R::decode(message), message.len());
                self.received.drain(..PREFIX + length);
                return response.map_err(Status::broken);
            }
            if let Err(status) = self.receive().await {
                self.phase = Phase::Ended(status.clone());
                return Err(status);
            }
        }
    }

    async fn receive(&mut self) -> Result<(), Status> {
        match &mut self.phase {
            Phase::Head(head) => {
                let response = head.await.map_err(Status::broken)?;
                if let Some(status) = Status::from_headers(response.headers()) {
                    return Err(status);
                }
                if !response.status().is_success() {
                    return Err(Status::broken(format!("HTTP status {}", response.status())));
                }
                self.phase = Phase::Body(response.into_body());
                Ok(())
            }
            Phase::Body(body) => {
                let Some(data) = body.data().await.transpose().map_err(Status::broken)? else {
                    let trailers = body.trailers().await.map_err(Status::broken)?.unwrap_or_default();
                    return Err(Status::from_headers(&trailers).unwrap_or_else(|| Status::broken("no grpc-status")));
                };
                self.received.extend_from_slice(&data);
                body.flow_control().release_capacity(data.len()).map_err(Status::broken)
            }
            Phase::Ended(status) => Err(status.clone()),
        }
    }
}

fn framed(message: &impl Message) -> Bytes {
    let message = message.encode_to_vec();
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into()
}
