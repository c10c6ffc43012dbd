//! A client that acquires leases, with implementations for Leaseward's public library API and its HTTP API.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use leaseward::{BoxError, Cluster, Lease};
use leaseward_http::model::{AcquireLease, OpenSession, Session, StringU64};
use reqwest::StatusCode;
use tokio::time::Instant;

pub(crate) type Result<T> = std::result::Result<T, BoxError>;

/// The TTL of sessions: none expires during a run.
pub(crate) const TTL: Duration = Duration::from_secs(3_600);

/// One connection to one node.
pub(crate) trait Holder: Sized + Send + 'static {
    /// Connects, and opens the session if the leases share one.
    fn connect(address: SocketAddr) -> impl Future<Output = Result<Self>> + Send;

    /// Acquires a lease and keeps it. Returns `false` if another client holds it.
    fn acquire(&mut self, name: &str) -> impl Future<Output = Result<bool>> + Send;

    /// Releases all of this client's leases.
    fn close(self) -> impl Future<Output = Result<()>> + Send;
}

/// Returns a lease name that this process has not used.
pub(crate) fn new_name() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    format!("lease-{}", NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Acquires a new name and returns the latency.
pub(crate) async fn timed_acquire(holder: &mut impl Holder) -> Result<Duration> {
    let name = new_name();
    let began = Instant::now();
    if holder.acquire(&name).await? {
        Ok(began.elapsed())
    } else {
        Err(format!("{name} is free but was refused").into())
    }
}

/// The library opens a session for each lease, and starts renewing it.
pub(crate) struct Library {
    cluster: Cluster,
    leases: Vec<Lease>,
}

impl Holder for Library {
    async fn connect(address: SocketAddr) -> Result<Self> {
        Ok(Self { cluster: Cluster::connect(&address.to_string()).await?, leases: Vec::new() })
    }

    async fn acquire(&mut self, name: &str) -> Result<bool> {
        let Some(lease) = self.cluster.lease(name)?.ttl(TTL).try_acquire().await? else { return Ok(false) };
        self.leases.push(lease);
        Ok(true)
    }

    async fn close(self) -> Result<()> {
        Ok(stream::iter(self.leases).map(Lease::release).buffer_unordered(8).try_collect().await?)
    }
}

/// An HTTP/1.1 connection whose leases share a session.
pub(crate) struct Http {
    pub(crate) client: reqwest::Client,
    pub(crate) base: String,
    session: StringU64,
}

impl Http {
    pub(crate) async fn open_session(&self) -> Result<Session> {
        let body = OpenSession { name: "bench".into(), ttl: Some(TTL.into()) };
        let response = self.client.post(format!("{}/sessions", self.base)).json(&body).send().await?;
        Ok(response.error_for_status()?.json().await?)
    }
}

impl Holder for Http {
    async fn connect(address: SocketAddr) -> Result<Self> {
        let client = reqwest::Client::builder().no_proxy().build()?;
        let mut http = Self { client, base: format!("http://{address}/v1"), session: StringU64::default() };
        http.session = http.open_session().await?.id;
        Ok(http)
    }

    async fn acquire(&mut self, name: &str) -> Result<bool> {
        let body = AcquireLease { session: Some(self.session), holder: "bench".into(), ..AcquireLease::default() };
        let response = self.client.put(format!("{}/leases/{name}", self.base)).json(&body).send().await?;
        match (response.status(), response.text().await?) {
            (StatusCode::OK, _) => Ok(true),
            (StatusCode::CONFLICT, _) => Ok(false),
            (status, body) => Err(format!("cannot acquire {name}: {status}: {body}").into()),
        }
    }

    async fn close(self) -> Result<()> {
        self.client.delete(format!("{}/sessions/{}", self.base, self.session.0)).send().await?.error_for_status()?;
        Ok(())
    }
}
