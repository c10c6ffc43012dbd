//! The one thread on which a process renews its leases and timer runs, so that blocking code cannot starve them.
//!
//! Invariants:
//! - Its tasks use connections of their own, and never wait for a lock that a task of the program can hold.
//! - It starts on first use, and ends when the last cluster handle that used it shuts down or is dropped.

use std::io;
use std::sync::{Arc, Mutex, Weak, mpsc};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::sync::{CancellationToken, DropGuard};

pub(super) struct RenewalThread {
    pub(super) runtime: Handle,
    stop: DropGuard,
    stopped: CancellationToken,
}

impl RenewalThread {
    /// Returns the thread of this process, and starts it if it does not run.
    pub(super) fn shared() -> io::Result<Arc<Self>> {
        static RUNNING: Mutex<Weak<RenewalThread>> = Mutex::new(Weak::new());
        let mut running = RUNNING.lock().expect("the lock is not poisoned");
        let thread = running.upgrade().map_or_else(|| Self::start().map(Arc::new), Ok)?;
        *running = Arc::downgrade(&thread);
        Ok(thread)
    }

    fn start() -> io::Result<Self> {
        let (stop, stopped) = (CancellationToken::new(), CancellationToken::new());
        let (stop_requested, has_stopped) = (stop.clone().cancelled_owned(), stopped.clone().drop_guard());

        // The thread comes first, because the calling task could not drop the runtime after a failure.
        let (hand_over, received) = mpsc::channel::<Runtime>();
        std::thread::Builder::new().name("leaseward-renew".into()).spawn(move || {
            if let Ok(runtime) = received.recv() {
                runtime.block_on(stop_requested);
            }
            drop(has_stopped);
        })?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        hand_over.send(runtime).expect("the thread waits for it");
        Ok(Self { runtime: handle, stop: stop.drop_guard(), stopped })
    }

    /// Gives up this share. The last one waits until the thread has closed its sockets.
    pub(super) async fn release(self: Arc<Self>) {
        if let Some(Self { stop, stopped, .. }) = Arc::into_inner(self) {
            drop(stop);
            stopped.cancelled().await;
        }
    }
}
