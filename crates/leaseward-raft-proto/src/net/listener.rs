//! Incoming connections: performs the handshake, reads requests within the budget and handles them concurrently.

mod admission;

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use leaseward_os::TaskSet;
use leaseward_state::Code;
use tokio::io::{BufReader, split};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Duration, Instant, sleep, timeout};
use tracing::{debug, warn};

use self::admission::{Admission, refuse_oversized};
use crate::codec::{
    Kind, {self},
};
use crate::limits::{
    CLIENTS_MAX, CONNECTIONS_MAX, CONTENT_REQUESTS_MAX, HELLO_TIMEOUT, IDLE_TIMEOUT, REQUESTS_PER_CONNECTION_MAX,
};
use crate::net::caller::{
    Caller, Credential, {self},
};
use crate::net::executor::{Executor, Executors};
use crate::net::frame::{
    FrameError, {self},
};
use crate::net::inbox::{ClientBudget, Inbox};
use crate::net::origin::Origin;
use crate::net::outbox::outbox;
use crate::net::path::Path;
use crate::net::progress::{BytesReceived, CountingReader};
use crate::net::slots::{Slot, Slots};
use crate::net::transport::{Accepted, Duplex, Listener};
use crate::net::wire::{Hello, Purpose, RpcRequest, RpcResponse, Welcome};
use crate::runtime::duplex::Socket;
use crate::tls::tokens::Bearer;
use crate::tls::{Tls, TlsError};

/// The handler of a listener's connections and requests.
pub trait Serve: Send + Sync + 'static {
    /// Decides whether to accept a connection with this hello.
    fn welcome(&self, hello: &Hello) -> Welcome;

    /// Returns the response to a request. The future is dropped when the connection closes.
    fn answer(self: Arc<Self>, from: Arc<Hello>, request: RpcRequest) -> impl Future<Output = RpcResponse> + Send;

    /// Returns why a connection from `origin` may not send this hello, or this request.
    fn forbids(&self, origin: &Origin, hello: &Hello, request: Option<&RpcRequest>) -> Option<String> {
        let _ = (origin, hello, request);
        None
    }

    /// Records that a frame has arrived. Returns whether its sender is still accepted.
    fn hears(&self, hello: &Hello) -> bool;

    /// Returns the counter for the bytes that a connection receives.
    fn counter(&self, hello: &Hello) -> BytesReceived {
        let _ = hello;
        BytesReceived::default()
    }

    /// Returns the node's runtimes.
    fn executors(&self) -> Executors {
        Executors::default()
    }

    /// Called when a connection has ended.
    fn gone(&self, hello: &Hello);

    /// Returns the credentials with which TLS is accepted. An implementation that has some must also implement
    /// [`Serve::admit`] and [`Serve::answer_to`].
    fn tls(&self) -> Option<Tls> {
        None
    }

    /// Decides whether to accept a caller: after its hello, and again after it presents an access token.
    fn admit(&self, caller: &Caller, hello: &Hello) -> impl Future<Output = Result<(), TlsError>> + Send {
        let refusal = self.forbids(&caller.origin, hello, None);
        async { refusal.map_or(Ok(()), |reason| Err(TlsError::new(Code::PermissionDenied, reason))) }
    }

    /// Returns whether an admitted caller's credentials are still accepted. If not, its connection is closed.
    fn still_admits(&self, caller: &Caller) -> bool {
        let _ = caller;
        true
    }

    /// Authorizes a request, and returns the response.
    fn answer_to(
        self: Arc<Self>,
        caller: Arc<Caller>,
        from: Arc<Hello>,
        request: RpcRequest,
    ) -> impl Future<Output = RpcResponse> + Send {
        async move {
            match self.forbids(&caller.origin, &from, Some(&request)) {
                Some(why) => RpcResponse::Failed { code: Code::PermissionDenied.into(), why },
                None => self.answer(from, request).await,
            }
        }
    }
}

impl From<TlsError> for RpcResponse {
    fn from(error: TlsError) -> Self {
        Self::Failed { code: error.code.into(), why: error.why }
    }
}

/// Serves connections until dropped.
pub async fn run<S: Serve>(listener: impl Into<Listener>, serve: Arc<S>) {
    let mut listener = listener.into();
    let slots = Slots::new(CONNECTIONS_MAX);
    // The rest is reserved for nodes.
    let common = ClientBudget::new(slots.capacity() * CLIENTS_MAX / CONNECTIONS_MAX);
    let mut connections = TaskSet::new();
    let mut failed_at: Option<Instant> = None;
    loop {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // Most likely the process is out of file descriptors, so wait for connections to close.
                if failed_at.replace(Instant::now()).is_none_or(|at| at.elapsed() > IDLE_TIMEOUT) {
                    warn!(%error, "cannot accept a connection");
                }
                sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        while connections.try_join_next().is_some() {}
        let Some(slot) = slots.admit().await.map(Arc::new) else { continue };

        let (serve, common) = (Arc::clone(&serve), common.clone());
        connections.spawn(async move {
            if let Some(Err(error)) = slot.run(Box::pin(connection(stream, serve, common, &slot))).await {
                match error {
                    FrameError::Io(error) => debug!(%peer, %error, "connection ended"),
                    FrameError::Codec(_) | FrameError::Http => {
                        warn!(%peer, code = error.code(), %error, "closed a connection after an invalid frame");
                    }
                }
            }
        });
    }
}

async fn connection<S: Serve>(
    accepted: Accepted,
    serve: Arc<S>,
    common: ClientBudget,
    slot: &Arc<Slot>,
) -> Result<(), FrameError> {
    let path = Path::assuming(accepted.tcp().and_then(Socket::send_state).map_or(Duration::ZERO, |it| it.round_trip));
    let time_limit = HELLO_TIMEOUT + path.allowance();
    let greeted = async {
        let (mut stream, caller) = caller::accept(accepted, slot, serve.tls(), path.clone()).await?;
        frame::read::<Hello>(&mut stream, frame::HELLO).await.map(|hello| (stream, caller, hello))
    };
    // Boxed, so that an open connection does not keep the memory of its handshake.
    let (mut stream, mut caller, hello) =
        timeout(time_limit, Box::pin(greeted)).await.map_err(std::io::Error::from)??;

    // Only clients need a permit, so that they cannot use up the connections that are reserved for nodes.
    let client_permit = if hello.node.is_none() { admit_client(&common, slot).await } else { None };
    if hello.node.is_none() && client_permit.is_none() {
        return Ok(());
    }

    let welcome = match serve.admit(&caller, &hello).await {
        Ok(()) => serve.welcome(&hello),
        Err(TlsError { code, why }) => Welcome::Refused { code: code.into(), why },
    };
    let hello = Arc::new(hello);
    // `welcome` has counted the connection, so create the guard before anything can fail.
    let _guard =
        matches!(welcome, Welcome::Welcome { .. }).then(|| ConnectionGuard(Arc::clone(&serve), Arc::clone(&hello)));
    frame::write(&mut stream, frame::HELLO, &welcome).await?;
    if let Welcome::Refused { .. } = welcome {
        return Ok(());
    }

    if matches!(caller.credential, Credential::Anonymous) {
        let Some(identified) = Box::pin(first_request(&mut stream, &serve, caller, &hello, time_limit)).await? else {
            return Ok(());
        };
        caller = identified;
    }

    if hello.node.is_some() {
        slot.protect();
    }
    let Executors { consensus, general } =
        if hello.purpose == Purpose::Control { serve.executors() } else { Executors::default() };
    consensus
        .run(Box::pin(exchange((stream, path), serve, hello, common, Arc::clone(slot), Arc::new(caller), general)))
        .await
}

/// Serves the one small request that an anonymous TLS caller may send. Returns the caller if it authenticated.
async fn first_request<S: Serve>(
    stream: &mut Box<dyn Duplex>,
    serve: &Arc<S>,
    mut caller: Caller,
    hello: &Arc<Hello>,
    time_limit: Duration,
) -> Result<Option<Caller>, FrameError> {
    let kind = frame::message(hello.purpose);
    let request = timeout(time_limit, frame::read(stream, Kind { max: frame::HELLO.max, ..kind })).await;
    let (id, request): (u64, RpcRequest) = request.map_err(std::io::Error::from)??;
    let (response, caller) = match request {
        RpcRequest::Authenticate(token) => {
            let malformed = TlsError::new(Code::Unauthenticated, "expected a token from `leaseward token create`");
            caller.credential = Bearer::parse(&token.0).map_or(Credential::Invalid(malformed), Credential::Program);
            match serve.admit(&caller, hello).await {
                Ok(()) => (RpcResponse::Done, Some(caller)),
                Err(error) => (error.into(), None),
            }
        }
        other => (Arc::clone(serve).answer_to(Arc::new(caller), Arc::clone(hello), other).await, None),
    };
    frame::write(stream, kind, &(id, response)).await.map(|()| caller)
}

/// Returns a free client slot, or that of an idle client.
async fn admit_client(common: &ClientBudget, slot: &Slot) -> Option<OwnedSemaphorePermit> {
    match common.try_client_permit() {
        None if slot.evict_another() => timeout(HELLO_TIMEOUT / 2, common.acquire_client_permit()).await.ok()?,
        client_permit => client_permit,
    }
}

/// Reports the end of an accepted connection when dropped.
struct ConnectionGuard<S: Serve>(Arc<S>, Arc<Hello>);

impl<S: Serve> Drop for ConnectionGuard<S> {
    fn drop(&mut self) {
        let Self(serve, hello) = self;
        serve.gone(hello);
    }
}

async fn exchange<S: Serve>(
    (stream, path): (Box<dyn Duplex>, Path),
    serve: Arc<S>,
    hello: Arc<Hello>,
    common: ClientBudget,
    slot: Arc<Slot>,
    caller: Arc<Caller>,
    general: Executor,
) -> Result<(), FrameError> {
    let kind = frame::message(hello.purpose);
    let admission = Arc::new(Admission::new(hello.node.is_some(), common.requests.clone(), common.reads.clone()));
    let inbox = if hello.node.is_some() { Inbox::for_node() } else { Inbox::for_client(common) };
    let (read, write) = split(stream);
    // There may be thousands of clients, whose requests are mostly small. A larger one bypasses the buffer.
    let capacity = if hello.node.is_some() { 64 << 10 } else { 2 << 10 };
    let mut read = BufReader::with_capacity(capacity, CountingReader::to(read, serve.counter(&hello)));

    let (responses, queue) = outbox();
    let mut tasks = TaskSet::new();
    let writer = Arc::clone(&admission);
    tasks.spawn(async move { writer.write(pin!(queue.write_to(write))).await });

    let request_slots = Arc::new(Semaphore::new(REQUESTS_PER_CONNECTION_MAX));
    let content = Arc::new(Semaphore::new(CONTENT_REQUESTS_MAX));
    loop {
        // Backpressure: a caller that sends faster than this node responds waits in its own socket.
        let permit = Arc::clone(&request_slots).acquire_owned().await.expect("the semaphore is never closed");
        let head = frame::head(&mut read, kind).await?;
        let in_progress = slot.request();
        let reservation = inbox.reserve(head.size).await;
        let payload = frame::payload(&mut read, kind, head, inbox.stall_timeout()).await?;
        if let Some((id, refusal)) = refuse_oversized(&payload).filter(|_| hello.node.is_none()) {
            responses.send(encode(kind, id, &refusal)).await.ok();
            continue;
        }
        let (id, request): (u64, RpcRequest) = codec::decode(kind.name, &payload)?;
        drop(payload);

        if !serve.still_admits(&caller) {
            // A node that forwarded its own removal still waits for the result.
            drop(responses);
            let stall_timeout = if hello.node.is_some() { HELLO_TIMEOUT } else { Duration::ZERO };
            timeout(stall_timeout, async { while tasks.join_next().await.is_some() {} }).await.ok();
            return Ok(());
        }
        if !serve.hears(&hello) {
            return Ok(());
        }

        path.record_request(&request);
        while tasks.try_join_next().is_some() {}
        let (serve, hello, responses) = (Arc::clone(&serve), Arc::clone(&hello), responses.clone());
        let verdict = admission.classify(&slot, &request);
        let (admission, caller) = (Arc::clone(&admission), Arc::clone(&caller));
        let content = request.is_for_content().then(|| Arc::clone(&content));
        let on_consensus_runtime = is_consensus(&request);

        // Boxed, because spawning would copy this large future several times.
        let mut respond = Box::pin(async move {
            if !on_consensus_runtime {
                Executor::scheduled().await;
            }
            // Held until the response is in the send queue. A request that has not started uses no memory for content.
            let _content = match content {
                Some(content) => Some(content.acquire_owned().await.expect("the semaphore is never closed")),
                None => None,
            };
            let handler = pin!(async move { encode(kind, id, &serve.answer_to(caller, hello, request).await) });
            let bytes = admission.run(verdict, handler).await.unwrap_or_else(|refusal| encode(kind, id, &refusal));
            responses.send(bytes).await.ok();
            drop((permit, reservation, in_progress));
        });
        // The first poll hands an append to the core, so appends reach it in their order. Most other consensus requests
        // finish in that poll, and need no task.
        if !on_consensus_runtime {
            general.enter(|| tasks.spawn(respond));
        } else if respond.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            tasks.spawn(respond);
        }
    }
}

/// Returns whether a request may be handled on the consensus thread.
fn is_consensus(request: &RpcRequest) -> bool {
    use RpcRequest::{Append, Confirm, Ping, PreVote, Vote};
    matches!(request, Append { .. } | Confirm { .. } | Vote { .. } | PreVote { .. } | Ping)
}

fn encode(kind: Kind, id: u64, response: &RpcResponse) -> Vec<u8> {
    frame::bytes(kind, &(id, response)).unwrap_or_else(|error| {
        let failed = RpcResponse::Failed { code: Code::OversizedMessage.into(), why: error.to_string() };
        frame::bytes(kind, &(id, failed)).expect("an error response fits in a frame")
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::io::AsyncWriteExt;

    use leaseward_state::config::Digest;
    use tokio::io::{DuplexStream, duplex};
    use tokio::task::JoinHandle;

    use super::*;
    use crate::limits::{FRAMES_WAITING_BYTES_MAX, REQUEST_STALL_TIMEOUT, REQUESTS_BYTES_MAX};
    use crate::net::wire::{PROTOCOL, Purpose};

    const BLOB: usize = 4 << 20;

    const REQUESTS: u64 = 40;

    /// More requests than one connection's budget admits.
    const PUT: u64 = 12;

    /// Responds to every request with a blob, and counts the requests.
    #[derive(Default)]
    struct Blobs {
        started: AtomicUsize,
        gone: AtomicUsize,
    }

    impl Serve for Blobs {
        fn welcome(&self, _: &Hello) -> Welcome {
            Welcome::Welcome { cluster: 1, node: 1, instance: 1 }
        }

        async fn answer(self: Arc<Self>, _: Arc<Hello>, request: RpcRequest) -> RpcResponse {
            if !request.is_for_content() {
                return RpcResponse::Done;
            }
            self.started.fetch_add(1, Ordering::Relaxed);
            RpcResponse::Delta(Some(vec![7; BLOB].into()))
        }

        fn hears(&self, _: &Hello) -> bool {
            true
        }

        fn gone(&self, _: &Hello) {
            self.gone.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Starts every request, and finishes none until the test allows it.
    struct Slow {
        started: AtomicUsize,
        gate: Semaphore,
    }

    impl Serve for Slow {
        fn welcome(&self, _: &Hello) -> Welcome {
            Welcome::Welcome { cluster: 1, node: 1, instance: 1 }
        }

        async fn answer(self: Arc<Self>, _: Arc<Hello>, request: RpcRequest) -> RpcResponse {
            if let RpcRequest::PutBlobs(_) = request {
                self.started.fetch_add(1, Ordering::Relaxed);
                self.gate.acquire().await.expect("never closed").forget();
            }
            RpcResponse::Done
        }

        fn hears(&self, _: &Hello) -> bool {
            true
        }

        fn gone(&self, _: &Hello) {}
    }

    const HELLO: Hello = Hello { protocol: PROTOCOL, cluster: None, node: None, instance: 9, purpose: Purpose::Client };

    /// Connects a client. Returns its stream, and the task that serves the other end.
    async fn client<S: Serve>(
        serve: &Arc<S>,
        common: &ClientBudget,
    ) -> (DuplexStream, JoinHandle<Result<(), FrameError>>) {
        let (mut client_end, server_end) = duplex(64 << 10);
        let served = tokio::spawn(connection(Box::new(server_end), Arc::clone(serve), common.clone()));
        frame::write(&mut client_end, frame::HELLO, &HELLO).await.expect("sent");
        frame::read::<Welcome>(&mut client_end, frame::HELLO).await.expect("welcome");
        (client_end, served)
    }

    #[tokio::test(start_paused = true)]
    async fn clients_leave_connections_for_nodes() {
        let (serve, common) = (Arc::new(Blobs::default()), ClientBudget::new(1));
        let (_first, served) = client(&serve, &common).await;
        let connect = async |hello: &Hello| {
            let (mut client_end, server_end) = duplex(64 << 10);
            let served = tokio::spawn(connection(Box::new(server_end), Arc::clone(&serve), common.clone()));
            frame::write(&mut client_end, frame::HELLO, hello).await.expect("sent");
            let welcome = frame::read::<Welcome>(&mut client_end, frame::HELLO).await;
            drop(client_end);
            served.await.expect("it does not panic").ok();
            welcome
        };
        connect(&HELLO).await.expect_err("one too many");
        connect(&Hello { node: Some(2), ..HELLO }).await.expect("a node is always admitted");
        served.abort();
        served.await.expect_err("ended");
        connect(&HELLO).await.expect("a slot is free again");
    }

    #[tokio::test(start_paused = true)]
    async fn disconnect_during_handshake_is_reported() {
        let serve = Arc::new(Blobs::default());
        // The hello gets through, but the welcome does not fit: the client disconnects instead of reading it.
        let (mut client_end, server_end) = duplex(1);
        let served = tokio::spawn(connection(Box::new(server_end), Arc::clone(&serve), ClientBudget::default()));
        frame::write(&mut client_end, frame::HELLO, &HELLO).await.expect("sent");
        drop(client_end);
        served.await.expect("it does not panic").expect_err("the client has disconnected");
        assert_eq!(serve.gone.load(Ordering::Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn backpressure_slows_only_the_client_that_causes_it() {
        let serve = Arc::new(Slow { started: AtomicUsize::new(0), gate: Semaphore::new(0) });
        let (kind, common) = (frame::message(HELLO.purpose), ClientBudget::default());
        let (stream, _served) = client(&serve, &common).await;
        let (mut responses, mut requests) = split(stream);
        let sender = tokio::spawn(async move {
            for id in 0..PUT {
                frame::write(&mut requests, kind, &(id, RpcRequest::PutBlobs(vec![(Digest([1; 32]), vec![7; BLOB])])))
                    .await
                    .expect("sent");
            }
        });
        sleep(Duration::from_secs(1)).await;
        let started = serve.started.load(Ordering::Relaxed);
        assert!((1..=REQUESTS_BYTES_MAX / BLOB).contains(&started), "{started} requests of {BLOB} bytes are held");
        let (mut other, _also) = client(&serve, &common).await;
        frame::write(&mut other, kind, &(1_u64, RpcRequest::Ping)).await.expect("sent");
        assert_eq!(
            frame::read::<(u64, RpcResponse)>(&mut other, kind).await.expect("a response"),
            (1, RpcResponse::Done)
        );
        serve.gate.add_permits(PUT as usize);
        for _ in 0..PUT {
            frame::read::<(u64, RpcResponse)>(&mut responses, kind).await.expect("a response once the budget is free");
        }
        sender.await.expect("all requests were sent");
    }

    #[tokio::test(start_paused = true)]
    async fn only_content_and_flat_lists_may_be_large() {
        let kind = frame::message(HELLO.purpose);
        let (mut stream, _served) = client(&Arc::new(Blobs::default()), &ClientBudget::default()).await;
        let (digest, digests) = (Digest([1; 32]), vec![Digest([1; 32]); BLOB / 32]);
        let command = leaseward_state::Command::OpenSession { name: "a".repeat(BLOB), ttl_ms: 1 };
        let renewal = crate::net::wire::Renewal { session: leaseward_state::SessionId(1), known: Default::default() };
        let told = crate::net::wire::AgentQueryResult::Tree(vec![0; BLOB].into());
        for (request, is_refused) in [
            (RpcRequest::Propose(command.into()), true),
            (RpcRequest::SnapshotPiece { transfer: String::new(), offset: 0, bytes: vec![0; BLOB] }, true),
            (RpcRequest::Renew(vec![renewal; BLOB / 16]), false),
            (RpcRequest::MissingBlobs(digests.clone()), false),
            (RpcRequest::GetFrames(digests), false),
            (RpcRequest::PutBlobs(vec![(digest, vec![0; BLOB])]), false),
            (RpcRequest::PutFrames(vec![(digest, vec![0; BLOB].into())]), false),
            (RpcRequest::PutDelta(vec![0; BLOB].into()), false),
            (RpcRequest::Answered { id: 1, told }, false),
        ] {
            frame::write(&mut stream, kind, &(7_u64, request)).await.expect("sent");
            let (id, response): (u64, RpcResponse) = frame::read(&mut stream, kind).await.expect("a response");
            assert_eq!((id, matches!(response, RpcResponse::Failed { .. })), (7, is_refused));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_request_is_disconnected_and_a_slow_one_is_not() {
        let serve = Arc::new(Slow { started: AtomicUsize::new(0), gate: Semaphore::new(1) });
        let (kind, common) = (frame::message(HELLO.purpose), ClientBudget::default());
        let request =
            frame::bytes(kind, &(1_u64, RpcRequest::PutBlobs(vec![(Digest([1; 32]), vec![7; 100])]))).expect("small");
        let (mut slow, _served) = client(&serve, &common).await;
        for byte in &request {
            sleep(REQUEST_STALL_TIMEOUT / 2).await;
            slow.write_all(&[*byte]).await.expect("read");
        }
        assert_eq!(
            frame::read::<(u64, RpcResponse)>(&mut slow, kind).await.expect("a response"),
            (1, RpcResponse::Done)
        );
        let (mut silent, cut_off) = client(&serve, &common).await;
        // Before it starts a request, a client may be silent for any length of time.
        sleep(REQUEST_STALL_TIMEOUT * 3).await;
        silent.write_all(&request[..request.len() - 1]).await.expect("read");
        sleep(REQUEST_STALL_TIMEOUT * 2).await;
        assert!(cut_off.is_finished(), "the stalled request still holds its budget");
        cut_off.await.expect("it does not panic").expect_err("in the middle of a request");
    }

    /// The paused clock advances only when every task is idle.
    #[tokio::test(start_paused = true)]
    async fn unread_responses_are_bounded_in_bytes() {
        let serve = Arc::new(Blobs::default());
        let kind = frame::message(HELLO.purpose);
        let (mut client_end, served) = client(&serve, &ClientBudget::default()).await;
        for id in 0..REQUESTS {
            frame::write(&mut client_end, kind, &(id, RpcRequest::GetBlob(Digest([1; 32])))).await.expect("sent");
        }
        sleep(Duration::from_secs(1)).await;
        let started = serve.started.load(Ordering::Relaxed);
        let bound = FRAMES_WAITING_BYTES_MAX / BLOB + CONTENT_REQUESTS_MAX;
        assert!(
            (1..=bound).contains(&started),
            "{started} responses of {BLOB} bytes are held for a client that does not read"
        );
        // Once the client reads, it gets every response. A small request does not wait for content that was not
        // started.
        frame::write(&mut client_end, kind, &(REQUESTS, RpcRequest::Ping)).await.expect("sent");
        let mut blobs = 0;
        let mut blobs_before_ping = None;
        while blobs < REQUESTS {
            match frame::read(&mut client_end, kind).await.expect("a response") {
                (_, RpcResponse::Delta(Some(blob))) if blob.as_slice().len() == BLOB => blobs += 1,
                (REQUESTS, RpcResponse::Done) => blobs_before_ping = Some(blobs),
                (id, response) => panic!("{id}: {response:?}"),
            }
        }
        assert!(blobs_before_ping.is_some_and(|blobs| blobs <= 2 * bound as u64), "{blobs_before_ping:?}");
        drop(client_end);
        served.await.expect("it does not panic").expect_err("the connection ended");
    }

    #[tokio::test(start_paused = true)]
    async fn excess_reads_are_refused_unless_the_connection_renews() {
        let (serve, common) = (Arc::new(Blobs::default()), ClientBudget::default());
        let (kind, read) = (frame::message(HELLO.purpose), RpcRequest::GetBlob(Digest([1; 32])));
        common.reads.forget_permits(usize::MAX);
        let (mut client_end, _served) = client(&serve, &common).await;
        let mut call = async |request: &RpcRequest| {
            frame::write(&mut client_end, kind, &(1_u64, request)).await.expect("sent");
            let response =
                timeout(Duration::from_secs(60), frame::read::<(u64, RpcResponse)>(&mut client_end, kind)).await;
            response.ok().map(|response| response.expect("a frame").1)
        };
        let renewal = RpcRequest::Renew(Vec::new());
        assert_eq!(call(&read).await, Some(RpcResponse::Busy(1_000)));
        assert_eq!(call(&renewal).await, Some(RpcResponse::Done));
        assert_eq!(call(&read).await, None, "an earlier release would close the connection of its renewals");
        assert_eq!(call(&renewal).await, Some(RpcResponse::Done));
    }

    async fn connection<S: Serve>(
        stream: Box<dyn Duplex>,
        serve: Arc<S>,
        common: ClientBudget,
    ) -> Result<(), FrameError> {
        let slot = Slots::new(1).admit().await.expect("a free slot");
        super::connection(Accepted::Simulated(stream), serve, common, &Arc::new(slot)).await
    }
}
