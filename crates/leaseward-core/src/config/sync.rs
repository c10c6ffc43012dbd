//! Keeps a config set in a local directory, for a program that is not a member.
//!
//! Invariant: the cluster cannot make the program run a command. The policy's hooks, directory, owner and drain rule apply
//! to members only.

use std::path::PathBuf;
use std::sync::Arc;

use leaseward_raft::net::wire::SetView;
use leaseward_state::config::SyncState;
use leaseward_state::config::program::{ProgramReport, RejectedVersion};
use leaseward_state::config::spec::{DrainRule, DriftRule, SetSpec};
use leaseward_state::{Code, SetName};
use leaseward_sync::format::secret::{Key, Keys};
use leaseward_sync::member::template::Filler;
use leaseward_sync::member::{Member, MemberConfig, NoGate, Report, Wanted, WantedSet, WantedVersion};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::background::Background;
use crate::client::Client;
use crate::config::inputs::ClusterInputs;
use crate::config::watch::follow::FileFollower;
use crate::config::watch::reporter::Reporter;
use crate::config::watch::{first, truncate_reason};
use crate::error::{Error, Result};
use crate::fetch::VoterSource;
use crate::limits::ATTEMPT;

/// The file name under which the monitor shows a sync of a whole set.
const ALL_FILES: &str = "*";

fn absolute(path: PathBuf) -> Result<PathBuf> {
    let unusable =
        |error| Error::Config { code: Code::BadValue.as_str(), why: format!("cannot use {path:?}: {error}") };
    std::path::absolute(&path).map_err(unusable)
}

/// The options for syncing a set, from [`Cluster::sync`](crate::Cluster::sync).
#[must_use = "nothing is synced until `start` is awaited"]
pub struct SyncRequest {
    client: Client,
    set: SetName,
    config: MemberConfig,
}

impl SyncRequest {
    pub(crate) fn new(
        client: &Client,
        set: &str,
        target: PathBuf,
        state_dir: PathBuf,
        renderer: Option<Filler>,
    ) -> Result<Self> {
        let set = SetName::new(set)?;
        let state_dir = absolute(state_dir)?;
        let mut config = MemberConfig::new(&state_dir, &state_dir);
        config.targets.insert(set.clone(), absolute(target)?);
        config.renderer = renderer;
        Ok(Self { client: client.another(), set, config })
    }

    /// Sets the keys that decrypt the set.
    pub fn keys(mut self, keys: impl IntoIterator<Item = Key>) -> Self {
        self.config.keys = Keys::new(keys);
        self
    }

    /// Sets the name in the monitor, which is also the machine name for overlays and templates. Default: as for
    /// [`LeaseRequest::owner`](crate::LeaseRequest::owner).
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.config.facts.machine = name.into();
        self
    }

    /// Adds a label for overlays and templates.
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.config.facts.labels.insert(key.into(), value.into());
        self
    }

    /// Starts the sync, and returns once the current version is in the directory. Cancel safe.
    ///
    /// # Errors
    /// - `LW0404` if the set does not exist, or no version has finished rolling out.
    /// - `LW0814` if the set uses templates and the program has not called [`crate::host::run_helper`].
    /// - Otherwise as [`SetSync::changed`], or as [`Cluster::nodes`](crate::Cluster::nodes) if the cluster does not respond.
    pub async fn start(self) -> Result<SetSync> {
        let follower = FileFollower::new(self.client.clone(), self.set.clone(), ALL_FILES.into());
        let (view, _) = first(&follower, &self.set).await?;
        let (publish, latest) = watch::channel(None);
        let task = Background::spawn(&self.client.clone(), |stop| self.run(follower, view, publish, stop));
        let mut sync = SetSync { version: 0, latest, task };
        sync.changed().await?;
        Ok(sync)
    }

    async fn run(
        self,
        follower: FileFollower,
        view: SetView,
        publish: watch::Sender<Option<Outcome>>,
        stop: CancellationToken,
    ) -> Result<()> {
        let (want, wanted) = watch::channel(Wanted::new());
        let (report, mut reports) = mpsc::channel(16);
        let source = Arc::new(VoterSource::new(&self.client));
        let inputs = Arc::new(ClusterInputs::new(self.client.another(), None));
        let member = Member::spawn(self.config.clone(), wanted, source, Arc::new(NoGate), None, Some(inputs), report);
        let reporter = Reporter::start(self.client.clone(), self.config.facts.machine.clone(), self.report(0, None));

        let forward = async {
            while let Some(report) = reports.recv().await {
                let (applied, live) = (report.applied, want.borrow().get(&self.set).and_then(|set| set.live));
                let Some(outcome) = outcome(report, live) else { continue };
                reporter.submit(self.report(applied, outcome.clone().err()), false);
                publish.send_if_modified(|latest| latest.replace(outcome.clone()) != Some(outcome));
            }
        };
        let ended = tokio::select! {
            () = stop.cancelled() => Ok(()),
            () = forward => Ok(()),
            failed = self.follow(follower, view, &want) => failed,
        };

        drop(reports);
        member.stop().await;
        self.client.within(ATTEMPT, reporter.close()).await;
        ended
    }

    /// Passes each new state of the set to the member loop. Returns only with an error.
    async fn follow(&self, mut follower: FileFollower, mut view: SetView, want: &watch::Sender<Wanted>) -> Result<()> {
        loop {
            if view.spec.templates && self.config.renderer.is_none() {
                let why = format!(
                    "config/{} uses templates, which are rendered in a child process: call \
                     `leaseward::host::run_helper` at the start of `main`",
                    self.set
                );
                return Err(Error::Failed { code: Code::SetNotWatchable.into(), why });
            }
            want.send_replace(wanted(&view).map(|wanted| (self.set.clone(), wanted)).into_iter().collect());
            follower.done(&view);
            view = follower.next_view().await?;
        }
    }

    fn report(&self, applied: u64, rejected: Option<RejectedVersion>) -> ProgramReport {
        ProgramReport { set: self.set.clone(), file: ALL_FILES.into(), applied, rejected }
    }
}

/// What became of the wanted version.
type Outcome = Result<WantedVersion, RejectedVersion>;

fn outcome(report: Report, wanted: Option<WantedVersion>) -> Option<Outcome> {
    match report.state {
        SyncState::Rejected { version, why } => Some(Err(RejectedVersion { version, why: truncate_reason(&why) })),
        SyncState::Applied | SyncState::Drifted { .. } => wanted.filter(|live| live.number == report.applied).map(Ok),
        _ => None,
    }
}

fn wanted(view: &SetView) -> Option<WantedSet> {
    let version = view.version?;
    let drift = if view.spec.drift == DriftRule::Adopt { DriftRule::Report } else { view.spec.drift };
    let spec = SetSpec {
        check: None,
        reload: None,
        owner: None,
        drain: DrainRule::Never,
        drift,
        ..SetSpec::clone(&view.spec)
    };
    let live = Some(WantedVersion { number: version.number, manifest: version.manifest });
    Some(WantedSet {
        live,
        staged: None,
        attempt: 0,
        restores: view.revision.restores(),
        spec: Arc::new(spec),
        labels: None,
        watch: leaseward_state::config::rollout::Watch::Never,
        directory: None,
    })
}

/// A running sync of a set. It installs new versions in the background, and appears in `leaseward config monitor`.
#[must_use = "a sync stops when it is dropped"]
#[derive(Debug)]
pub struct SetSync {
    version: u64,
    latest: watch::Receiver<Option<Outcome>>,
    task: Background,
}

impl SetSync {
    /// Returns the initial version, or the one that [`SetSync::changed`] returned last.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Waits until another version is in the directory, and returns its number. The wait continues through outages.
    /// Cancel safe.
    ///
    /// # Errors
    /// - [`Error::Config`] if a version cannot be installed. The old one stays, and the sync continues.
    /// - [`Error::Failed`] if the sync has ended: access is denied, the set began to use templates that the program
    ///   cannot render, or the cluster handle is shut down.
    pub async fn changed(&mut self) -> Result<u64> {
        let outcome = self.latest.changed().await.ok().and_then(|()| self.latest.borrow_and_update().clone());
        match outcome {
            Some(Ok(live)) => {
                self.version = live.number;
                Ok(live.number)
            }
            Some(Err(RejectedVersion { version, why })) => {
                let code = why.code().and_then(Code::parse).unwrap_or(Code::UnusableEntry);
                let why = why.without_code();
                Err(Error::Config { code: code.as_str(), why: format!("cannot install v{version}: {why}") })
            }
            None => self.task.ended().await.and(Err(Error::shut_down())),
        }
    }

    /// Stops the sync, after any switch that is in progress. The files stay. Cancel safe.
    ///
    /// # Errors
    /// The error that ended the sync earlier, if any.
    pub async fn stop(self) -> Result<()> {
        self.task.stop().await
    }
}
