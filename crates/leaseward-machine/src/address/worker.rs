//! The thread that makes all netlink requests for floating addresses.
//!
//! Invariants:
//! - It waits for nothing but the kernel, so no other work of the agent can delay a renewal.
//! - Requests run in order, even if their callers are cancelled. A late one cannot overtake the release that follows.

use std::io;
use std::sync::{Arc, Mutex, mpsc};

use leaseward_os::netlink::Netlink;
use tokio::sync::oneshot;

use super::link::Links;
use crate::os::clock::BootInstant;

/// The highest ordinary priority. An agent that may not take it keeps its own.
const NICENESS: i32 = -20;

type Job = Box<dyn FnOnce() + Send>;

/// The thread starts with the first request, in that caller's network namespace, and ends when this is dropped.
#[derive(Debug, Default)]
pub(super) struct Worker {
    jobs: Mutex<Option<mpsc::Sender<Job>>>,
    /// The last reading of the interfaces, and when it began.
    latest: Arc<Mutex<(BootInstant, Links)>>,
}

impl Worker {
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Netlink) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (reply, result) = oneshot::channel();
        self.submit(Box::new(move || drop(reply.send(Netlink::open(None).and_then(|mut it| work(&mut it))))))?;
        result.await.map_err(io::Error::other)?
    }

    /// Returns a reading of the interfaces that began after this call. All callers that wait share one.
    pub(super) async fn links(&self) -> io::Result<Links> {
        let (asked_at, latest) = (BootInstant::now(), Arc::clone(&self.latest));
        let read = move |netlink: &mut Netlink| {
            let mut latest = latest.lock().expect("lock is not poisoned");
            if latest.0 <= asked_at {
                *latest = (BootInstant::now(), Links::read(netlink)?);
            }
            Ok(latest.1.clone())
        };
        self.run(read).await
    }

    fn submit(&self, job: Job) -> io::Result<()> {
        let mut jobs = self.jobs.lock().expect("lock is not poisoned");
        let sender = match &mut *jobs {
            Some(sender) => sender,
            None => {
                let (sender, queue) = mpsc::channel::<Job>();
                let work = move || {
                    // Each request wakes a kernel thread. On a busy host, this one would then wait for its turn again,
                    // and a pass over many addresses would outlast their lifetime.
                    rustix::process::setpriority_process(None, NICENESS).ok();
                    queue.into_iter().for_each(|job| job());
                };
                std::thread::Builder::new().name("addresses".into()).spawn(work)?;
                jobs.insert(sender)
            }
        };
        sender.send(job).map_err(|_| io::Error::other("the thread for addresses has ended"))
    }
}
