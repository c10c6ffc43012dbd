//! Reads and watches the holder of a lease.
//!
//! Invariant: a watch never goes back to an earlier holder, whichever node serves it.

use std::collections::BTreeMap;

use leaseward_os::spawn;
use leaseward_raft_proto::net::wire::{LeaseView, RpcRequest, RpcResponse};
use leaseward_state::lease::Grant;
use leaseward_state::{FencingToken, LeaseName, SessionId, UnixMillis};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::client::Client;
use crate::client::negotiate::{is_temporary, unexpected};
use crate::error::{Error, Result};
use crate::limits::{QUEUE_RETRY, VIEW_WITHIN, WRITE_WITHIN};

/// The holder of a lease. It can change at any time, so use it to find the holder, never to act as the holder.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The name from [`LeaseRequest::owner`](crate::LeaseRequest::owner).
    pub owner: String,
    /// The fencing token of the grant.
    pub token: FencingToken,
    /// The session that holds the lease.
    pub session: SessionId,
    /// When the lease was granted, by the leader's wall clock.
    pub since: UnixMillis,
    /// The entries from [`LeaseRequest::meta`](crate::LeaseRequest::meta), such as the holder's address.
    pub meta: BTreeMap<String, String>,
}

impl Holder {
    fn from_view(view: &LeaseView) -> Option<Self> {
        let Grant { session, holder, token, at, meta, .. } = view.grant.clone()?;
        // The library appends a random ID to the name.
        let is_id = |id: &str| id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let owner = holder.rsplit_once('#').filter(|(_, id)| is_id(id)).map_or(&*holder, |(owner, _)| owner);
        Some(Self { owner: owner.to_owned(), token, session, since: at, meta })
    }

    pub(crate) async fn read(client: &Client, lease: LeaseName) -> Result<Option<Self>> {
        Ok(Self::from_view(&Reader::new(client.clone(), lease).read(None).await?))
    }
}

/// A watch of a lease's holder, from [`Cluster::watch_holder`](crate::Cluster::watch_holder).
#[derive(Debug)]
pub struct HolderWatch {
    current: Option<Holder>,
    latest: watch::Receiver<Result<Option<Holder>>>,
    _task: AbortOnDropHandle<()>,
}

impl HolderWatch {
    pub(crate) async fn start(client: &Client, lease: LeaseName) -> Result<Self> {
        // A connection of its own ends the long poll on the node when the watch is dropped.
        let mut reader = Reader::new(client.another(), lease);
        let view = reader.read(None).await?;
        let current = Holder::from_view(&view);
        let (publish, latest) = watch::channel(Ok(current.clone()));
        let closing = client.closing();
        let task = spawn(async move {
            closing.run_until_cancelled(reader.follow(view, publish)).await;
        });
        Ok(Self { current, latest, _task: AbortOnDropHandle::new(task) })
    }

    /// Returns the holder at the start of the watch, or the one that [`HolderWatch::changed`] returned last.
    #[must_use]
    pub fn current(&self) -> Option<&Holder> {
        self.current.as_ref()
    }

    /// Waits until the holder differs from [`HolderWatch::current`], and returns the newest one. `None` means that the
    /// lease is free or in its lock delay. The wait continues through outages. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Failed`] once the access token is revoked or the cluster handle is shut down. The watch has ended then.
    pub async fn changed(&mut self) -> Result<Option<Holder>> {
        let latest = self.latest.wait_for(|latest| latest.as_ref().ok() != Some(&self.current)).await;
        self.current = latest.map_err(|_| Error::shut_down())?.clone()?;
        Ok(self.current.clone())
    }
}

struct Reader {
    client: Client,
    lease: LeaseName,
}

impl Reader {
    fn new(client: Client, lease: LeaseName) -> Self {
        Self { client, lease }
    }

    async fn read(&mut self, after: Option<&LeaseView>) -> Result<LeaseView> {
        let known = after.map(|view| (view.revision, view.grant.as_ref().map(|grant| grant.token)));
        let request = RpcRequest::Lease { lease: self.lease.clone(), known };
        let timeout = if known.is_some() { VIEW_WITHIN } else { WRITE_WITHIN };
        match self.client.request_any(&request, timeout).await? {
            RpcResponse::Lease(view) => Ok(view),
            other => Err(unexpected(&other)),
        }
    }

    async fn follow(mut self, mut view: LeaseView, publish: watch::Sender<Result<Option<Holder>>>) {
        loop {
            match self.read(Some(&view)).await {
                Ok(next) => {
                    view = next;
                    publish.send_modify(|latest| *latest = Ok(Holder::from_view(&view)));
                }
                Err(error) if is_temporary(&error) => sleep(QUEUE_RETRY).await,
                Err(error) => return publish.send_modify(|latest| *latest = Err(error)),
            }
        }
    }
}
