//! Fetches and follows what a set's templates read of the cluster.
//!
//! Only a render shows what templates read, and that depends on the values. The member therefore renders, fetches what
//! was missing, and renders again. A task then polls for changes to exactly what the last render read.
//!
//! Invariants:
//! - A render counts only if one response answers all its lookups, so files never mix two states of the cluster.
//! - A version's values change only through [`Inputs::advance`] or [`Inputs::expire`], and only to newer ones. A drift
//!   repair therefore produces the same files, without the cluster.
//! - An unreachable cluster delays a render, and never fails it.
//! - Templates that read nothing of the cluster cause no request.

use std::collections::BTreeMap;
use std::io::PipeWriter;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::config::{Digest, InputReads, InputsView, TemplateInputs};
use leaseward_state::name::SetName;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::backoff::Throttle;
use super::template::{RendererHandle, reads};
use super::{DrainSlotFuture, WantedVersion};
use crate::error::{Error, Result};
use crate::limits::{
    INPUT_EXACT_ROUNDS, INPUT_POLL_INTERVAL, INPUT_RETRY_DELAY_MAX, INPUT_ROUNDS_MAX, SETTLE_WAITS_MAX,
};

/// Why a poll returned no values.
#[derive(Debug)]
pub enum InputsError {
    /// The cluster did not respond.
    Unavailable(String),
    /// An operator must act. The text has the cause and the fix.
    Refused(String),
}

/// A pending poll. Drop it to cancel.
pub type Polling<'a> = Pin<Box<dyn Future<Output = Result<InputsView, InputsError>> + Send + 'a>>;

/// The cluster, for a member whose templates read it.
pub trait InputSource: Send + Sync + 'static {
    /// Reads linearizably. With the fingerprint `seen`, it first waits a bounded time for the values to differ.
    fn poll<'a>(&'a self, set: &'a SetName, version: u64, reads: &'a InputReads, seen: Option<u64>) -> Polling<'a>;

    /// Waits until this machine may run a reload that only some machines may run at once. Cancel safe.
    fn acquire_slot<'a>(&'a self, _spec: &'a SetSpec) -> DrainSlotFuture<'a> {
        Box::pin(async { None })
    }
}

/// The source of a member that has no cluster.
pub(super) struct NoInputs;

impl InputSource for NoInputs {
    fn poll<'a>(&'a self, _: &'a SetName, _: u64, _: &'a InputReads, _: Option<u64>) -> Polling<'a> {
        let reason = "this program cannot read the cluster: install the set with an agent or `Cluster::sync`";
        Box::pin(async move { Err(InputsError::Refused(reason.to_owned())) })
    }
}

/// The values of one response, or the reason for a refusal.
type Values = Result<Arc<TemplateInputs>, String>;

/// What one version's templates read.
struct VersionInputs {
    reads: InputReads,
    /// The values to render with.
    current: Values,
    /// Whether the next render must read the cluster first.
    is_expired: bool,
    latest: watch::Receiver<Values>,
    _task: TaskSet<()>,
}

impl VersionInputs {
    fn has_changed(&self) -> bool {
        *self.latest.borrow() != self.current
    }
}

/// The inputs of one set's versions.
pub(crate) struct Inputs {
    set: SetName,
    pub(crate) source: Arc<dyn InputSource>,
    versions: Mutex<BTreeMap<(u64, Digest), VersionInputs>>,
    changes: Arc<Notify>,
    renderer: Mutex<Option<(RendererHandle, PipeWriter)>>,
}

fn id(version: WantedVersion) -> (u64, Digest) {
    (version.number, version.manifest)
}

impl Inputs {
    pub(crate) fn new(set: SetName, source: Arc<dyn InputSource>) -> Self {
        Self { set, source, versions: Mutex::default(), changes: Arc::default(), renderer: Mutex::default() }
    }

    fn versions(&self) -> MutexGuard<'_, BTreeMap<(u64, Digest), VersionInputs>> {
        self.versions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Swaps the idle renderer process and its pipe. One is kept while templates read the cluster, because a server's
    /// move causes several renders, and starting a process takes longer than all of them.
    pub(crate) fn swap_renderer(
        &self,
        new: Option<(RendererHandle, PipeWriter)>,
    ) -> Option<(RendererHandle, PipeWriter)> {
        std::mem::replace(&mut *self.renderer.lock().unwrap_or_else(PoisonError::into_inner), new)
    }

    /// Returns whether the last render of a version read the cluster.
    pub(crate) fn follows(&self, version: WantedVersion) -> bool {
        self.versions().contains_key(&id(version))
    }

    /// Makes the next render of a version read the cluster first.
    pub(crate) fn expire(&self, version: WantedVersion) {
        if let Some(followed) = self.versions().get_mut(&id(version)) {
            followed.is_expired = true;
        }
    }

    /// Follows only the versions in `retained`, and moves them to their latest values. Returns those that changed.
    pub(crate) fn advance(&self, retained: &[WantedVersion]) -> Vec<WantedVersion> {
        let mut changed = Vec::new();
        self.versions().retain(|&(number, manifest), followed| {
            let version = WantedVersion { number, manifest };
            let is_kept = retained.contains(&version);
            if is_kept && followed.has_changed() {
                followed.current.clone_from(&followed.latest.borrow());
                changed.push(version);
            }
            is_kept
        });
        if self.versions().is_empty() {
            self.swap_renderer(None);
        }
        changed
    }

    /// Waits until [`Inputs::advance`] would return a version. Cancel safe.
    pub(crate) async fn changed(&self) {
        while !self.versions().values().any(VersionInputs::has_changed) {
            self.changes.notified().await;
        }
    }

    /// Calls `render` until it has the values for all that it reads, and follows those, even if it fails. Cancel safe.
    pub(crate) async fn render<T, F>(
        &self,
        version: WantedVersion,
        render: impl Fn(Arc<TemplateInputs>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<(Result<T>, InputReads)>>,
    {
        let cached = self
            .versions()
            .get(&id(version))
            .map(|followed| (followed.reads.clone(), followed.current.clone(), followed.is_expired));
        let (mut fetched, mut values, mut is_new) =
            cached.unwrap_or_else(|| (InputReads::default(), Ok(Arc::default()), false));
        if is_new {
            values = self.read(version, &fetched).await;
        }

        let (mut rounds, mut may_list_keys) = (0, true);
        let mut has_earlier_reads = fetched != InputReads::default();
        let outcome = loop {
            let is_usable = values.as_ref().is_ok_and(|values| values.keys_fault.is_none());
            if !is_usable && std::mem::take(&mut has_earlier_reads) {
                // The cause may be keys that only an earlier render read.
                (fetched, values, is_new) = (InputReads::default(), Ok(Arc::default()), true);
            }
            let inputs = match &mut values {
                Ok(inputs) => inputs,
                Err(reason) => break Err(Error::unusable("cannot read the templates' inputs", reason.clone())),
            };

            let (outcome, read) = render(Arc::clone(inputs)).await?;
            if reads::covers(&fetched, &read) {
                // A failure may depend on more than was recorded, such as the size of all keys.
                if outcome.is_ok() && read != fetched {
                    reads::narrow(Arc::make_mut(inputs), &read);
                    (fetched, is_new) = (read, true);
                }
                break outcome;
            }

            if rounds == INPUT_ROUNDS_MAX {
                let reason = "too many single keys of a large prefix: read them with `keys.under(PREFIX)`";
                break Err(Error::unusable("cannot read the templates' inputs", reason));
            }
            (rounds, is_new) = (rounds + 1, true);
            // A template stops at its first undefined value, so exact requests take one round for each name.
            let is_slow = rounds > INPUT_EXACT_ROUNDS;
            let lists_keys = is_slow && may_list_keys && !reads::covers_keys(&fetched, &read);
            if is_slow {
                reads::widen_tables(&mut fetched, &read);
            }
            reads::add(&mut fetched, &read);
            if lists_keys {
                let with_all_keys = InputReads { prefixes: [String::new()].into(), ..fetched.clone() };
                values = self.read(version, &with_all_keys).await;
                may_list_keys = values.as_ref().is_ok_and(|values| values.keys_fault.is_none());
                if may_list_keys {
                    fetched = with_all_keys;
                    continue;
                }
            }
            values = self.read(version, &fetched).await;
        };

        if is_new {
            self.follow(version, fetched, values);
        }
        outcome
    }

    async fn read(&self, version: WantedVersion, reads: &InputReads) -> Values {
        next(&*self.source, &self.set, version.number, reads, &mut Cursor::default()).await
    }

    /// Replaces the version's task, so that no response to an earlier request can follow `current`.
    fn follow(&self, version: WantedVersion, reads: InputReads, current: Values) {
        if reads == InputReads::default() {
            self.versions().remove(&id(version));
            return;
        }
        let (publish, latest) = watch::channel(current.clone());
        let (source, changes) = (Arc::clone(&self.source), Arc::clone(&self.changes));
        let (set, polled) = (self.set.clone(), reads.clone());
        let mut task = TaskSet::new();
        task.spawn(async move {
            let (mut cursor, mut throttle) = (Cursor::default(), Throttle::default());
            loop {
                let mut values = next(&*source, &set, version.number, &polled, &mut cursor).await;

                // Each further change restarts the wait. Values that never settle are still rendered now and then.
                let latest = Instant::now() + cursor.settle * SETTLE_WAITS_MAX;
                while !cursor.settle.is_zero() && values != *publish.borrow() && Instant::now() < latest {
                    let until = latest.min(Instant::now() + cursor.settle);
                    match timeout_at(until, next(&*source, &set, version.number, &polled, &mut cursor)).await {
                        Ok(newer) => values = newer,
                        Err(_) => break,
                    }
                    sleep(INPUT_POLL_INTERVAL.min(cursor.settle)).await;
                }

                throttle.spend(if values.is_ok() { INPUT_POLL_INTERVAL } else { INPUT_RETRY_DELAY_MAX });
                drop(publish.send_replace(values));
                changes.notify_one();
                if let Some(until) = throttle.closed_until() {
                    sleep_until(until).await;
                }
            }
        });
        self.versions().insert(id(version), VersionInputs { reads, current, is_expired: false, latest, _task: task });
    }
}

/// The metadata of the last response.
#[derive(Default)]
struct Cursor {
    /// The fingerprint of its values.
    seen: Option<u64>,
    /// How long changed values must stay the same.
    settle: Duration,
}

/// Returns the first values that differ from the cursor's, and updates it. Cancel safe. Waits through outages.
async fn next(
    source: &dyn InputSource,
    set: &SetName,
    version: u64,
    reads: &InputReads,
    cursor: &mut Cursor,
) -> Values {
    let mut pause = Duration::ZERO;
    loop {
        match source.poll(set, version, reads, cursor.seen).await {
            Ok(InputsView { inputs: Some(inputs), fingerprint, settle_ms, .. }) => {
                *cursor = Cursor { seen: Some(fingerprint), settle: Duration::from_millis(settle_ms) };
                return Ok(Arc::new(inputs));
            }
            Ok(_) => pause = Duration::ZERO,
            Err(InputsError::Refused(why)) => {
                cursor.seen = None;
                return Err(why);
            }
            Err(InputsError::Unavailable(why)) => {
                tracing::debug!(%set, why, "cannot read template inputs; keeping the files and retrying");
                sleep(pause).await;
                pause = (pause + INPUT_POLL_INTERVAL).min(INPUT_RETRY_DELAY_MAX);
            }
        }
    }
}
