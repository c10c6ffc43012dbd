//! Starts a node: opens its data directory, listens, and spawns its tasks.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use leaseward_state::{Code, Term};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::consensus::cluster_time::ClusterTime;
use crate::consensus::leader_contact::{Ballots, LastLeaderAck};
use crate::consensus::outgoing_snapshots::Outgoing;
use crate::consensus::peer_acks::PeerTracker;
use crate::consensus::proposer::Batcher;
use crate::consensus::sessions::Sessions;
use crate::net::connector::Connector;
use crate::net::links::Links;
use crate::net::listener;
use crate::net::transport::{Listener, Transport};
use crate::replica::agent_queries::AgentQueries;
use crate::replica::divergence::marker::Divergence;
use crate::replica::error::StartError;
use crate::replica::log::attach;
use crate::replica::membership::{addresses, autopilot, formation, join, removal};
use crate::replica::open::{self, Opened};
use crate::replica::rpc::Server;
use crate::replica::shared::{Core, Shared};
use crate::replica::{Replica, Start, StartOptions, certificates, divergence, housekeeping, stop};
use crate::runtime::clock::{GrantClock, KernelClock};
use crate::runtime::{BoxedFuture, random};
use crate::settings::Settings;
use crate::storage::cluster_id::ClusterId;
use crate::storage::identity::{DataDir, Identity};
use crate::storage::snapshot::Snapshots;
use crate::tls::Tls;
use crate::types::VotingEligibility;

impl Replica {
    /// Starts a node. Returns once it listens; it takes part when its peers have said that it may
    /// ([`Replica::ready`]).
    ///
    /// # Errors
    /// [`StartError`], with a stable code.
    pub async fn start(settings: Settings, start: Start) -> Result<Self, StartError> {
        Self::start_with_clock(settings, start, Box::new(KernelClock)).await
    }

    /// As [`Replica::start`], with a clock of the caller's for the sessions' deadlines.
    ///
    /// # Errors
    /// [`StartError`], with a stable code.
    pub fn start_with_clock(
        settings: Settings,
        start: Start,
        clock: Box<dyn GrantClock>,
    ) -> BoxedFuture<'static, Result<Self, StartError>> {
        Self::launch(settings, start, StartOptions::default(), clock)
    }

    /// As [`Replica::start`], with TLS or cluster formation.
    ///
    /// # Errors
    /// [`StartError`], with a stable code.
    pub async fn start_with(settings: Settings, start: Start, options: StartOptions) -> Result<Self, StartError> {
        Self::launch(settings, start, options, Box::new(KernelClock)).await
    }

    fn launch(
        mut settings: Settings,
        start: Start,
        options: StartOptions,
        clock: Box<dyn GrantClock>,
    ) -> BoxedFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let mut data = DataDir::open(&settings.data)?;
            attach::check_backend(&data, options.database.as_ref())?;
            let failure = stop::record_failure(&mut settings);
            let connector = match (&options.connector, &options.tls) {
                (Some(connector), _) => connector.clone(),
                (None, Some(tls)) => Connector::Migrating(settings.transport, tls.clone()),
                (None, None) => settings.transport.into(),
            };
            let instance = random::unique();
            let is_new = data.identity().is_none();
            let mut identity = match data.identity() {
                Some(identity) => identity.clone(),
                None => claim(&mut data, &settings, &start, &options, &connector, instance).await?,
            };
            if let Some(database) = &options.database {
                identity = attach::attach(&mut data, identity, database, &settings).await?;
            }
            let bootstrap = data.is_beginning();
            if !data.is_in_place() {
                warn!(dir = %settings.data.display(), "this data directory was copied or moved; checking with the peers that it is current");
            }
            let listener = listen(&settings, &options).await?;
            let snapshots = Snapshots::open(&data.join("snapshots"), identity.cluster)
                .map_err(|error| StartError::Io { what: "cannot open the snapshots".into(), error })?;
            let clock: Arc<dyn GrantClock> = Arc::from(clock);
            let word = LastLeaderAck::on(Arc::clone(&clock));
            let (opened, published, keeper) = open::stores(&settings, &data, &identity, &snapshots, word).await?;

            let memory = PeerTracker::open(data.path(), identity.cluster);
            let links = Links::with(connector, identity.cluster, identity.node, instance);
            let (core_started, _) = watch::channel(false);
            let shared = Arc::new(Shared {
                settings,
                identity,
                instance,
                links,
                tls: options.tls,
                database: options.database,
                plaintext: Mutex::default(),
                memory: Arc::new(memory),
                heard: Arc::default(),
                fresh: Arc::default(),
                snapshots,
                outgoing: Outgoing::default(),
                blobs: OnceLock::new(),
                content_complete: std::sync::atomic::AtomicU64::new(0),
                core: OnceLock::new(),
                quarantined: Mutex::new(None),
                divergence: watch::Sender::new(Divergence::recorded(data.path())),
                digests: opened.machine.digests(),
                wakeups: opened.machine.wakeups(),
                log: opened.log.clone(),
                trusts_local_users: OnceLock::new(),
                publish_check: OnceLock::new(),
                disk_full: AtomicBool::new(false),
                bulk_heard: Mutex::default(),
                sequence: std::sync::atomic::AtomicU64::new(1),
                questions: AgentQueries::default(),
                published,
                core_started,
                tasks: Mutex::new(JoinSet::new()),
                keeper: Mutex::new(keeper),
                failure: failure.clone(),
                stopping: tokio::sync::Mutex::default(),
                data: Mutex::new(Some(data)),
            });
            stop::stop_on_failure(Arc::downgrade(&shared), failure);
            let server = Arc::new(Server(Arc::downgrade(&shared)));
            shared.spawn(listener::run(listener, server));
            let replica = Self { shared: Arc::clone(&shared) };
            let weak = Arc::downgrade(&shared);
            let join = if let Start::Join { addresses, .. } = start { addresses } else { Vec::new() };
            if let Some(tls) = &shared.tls {
                shared.spawn(certificates::upkeep::run(weak.clone(), tls.clone()));
            }
            shared.spawn(addresses::run(weak.clone(), opened.membership.clone(), join.clone()));
            shared.spawn(async move {
                // Nobody remembers anything of a node that has never been.
                let has_no_past = is_new || bootstrap && opened.membership.voters.is_empty();
                let takes_part = has_no_past || Shared::recall(&weak, &opened, &join).await;
                let Some(shared) = weak.upgrade() else { return };
                if takes_part {
                    shared.start_core(opened, clock, bootstrap).await;
                } else {
                    // Where it came first, its peers would take it for the node, and not the one that it is a copy of.
                    shared.links.close().await;
                }
            });
            Ok(replica)
        })
    }
}

async fn listen(settings: &Settings, options: &StartOptions) -> Result<Listener, StartError> {
    // An enrolled node refuses plaintext for each connection instead.
    let is_enrolled = options.tls.as_ref().and_then(Tls::credentials).is_some();
    let transport = if is_enrolled { Transport::PlainAnywhere } else { settings.transport };
    let listening = match &options.listener {
        Some(bound) => transport.adopt(bound),
        None => transport.listen(settings.listen).await,
    };
    listening.map_err(|error| StartError::Io { what: format!("cannot listen on {}", settings.listen), error })
}

/// Gives a new data directory its identity, in a new cluster or an existing one.
async fn claim(
    data: &mut DataDir,
    settings: &Settings,
    start: &Start,
    options: &StartOptions,
    connector: &Connector,
    instance: u128,
) -> Result<Identity, StartError> {
    // A certificate from a cluster's own CA proves that the cluster exists.
    let enrolled = options.tls.as_ref().and_then(Tls::credentials).filter(|own| own.trust.current.is_some());
    match (start, enrolled) {
        (Start::Bootstrap, None) => {}
        (Start::Bootstrap, Some(own)) => {
            let why = format!(
                "this node is enrolled in cluster {}, but has lost its data, and will not create a second cluster: \
                 run `leaseward join`",
                own.trust.cluster
            );
            return Err(StartError::Refused { code: Code::Quarantined.into(), why });
        }
        (Start::Join { addresses, replace }, enrolled) => {
            let founds = options.form_cluster && enrolled.is_none() && {
                let (listener, is_voter) =
                    (listen(settings, options).await?, settings.standing == VotingEligibility::Voter);
                formation::is_founder(listener, (connector, options.tls.clone()), addresses, is_voter, instance).await
            };
            if !founds {
                let cluster = match &options.database {
                    Some(database) => Some(attach::cluster_in(database, settings).await?),
                    None => None,
                };
                let joined = join::ask(settings, connector, addresses, *replace, cluster, instance).await?;
                return Ok(data.claim(joined.cluster, joined.node, ClusterId::of(joined.cluster).generation().0)?);
            }
        }
    }
    if let Some(database) = &options.database {
        attach::prepare(database).await?;
    }
    Ok(data.begin(ClusterId::first(random::unique()).id(), 1)?)
}

impl Shared {
    async fn start_core(self: Arc<Self>, opened: Opened, clock: Arc<dyn GrantClock>, bootstrap: bool) {
        let (ballots, (reign_sender, reign)) = (Ballots::of(opened.log.word().clone()), watch::channel(None));
        let (log, confirmer) = match self.start_log(opened, bootstrap, &ballots, reign_sender).await {
            Ok(started) => started,
            Err(why) => return (self.settings.fatal)(&why),
        };
        let batcher = Batcher::start(log.clone(), ClusterTime::new(self.published.clone()));
        // Nothing here may keep the node alive once nobody wants it any more.
        let internal = Replica { shared: Arc::clone(&self) }.internal();
        let (published, reigns) = (self.published.clone(), reign.clone());
        let sessions = Sessions::start(Box::new(clock), confirmer.clone(), ballots, published, reigns, internal);
        if self.database.is_some() {
            sessions.resume_after_own_term(crate::database::patience(self.settings.timing));
        }
        if bootstrap {
            self.spawn(Self::begins(Arc::downgrade(&self), reign.clone()));
        }
        self.spawn_until_halted(autopilot::run(Arc::downgrade(&self)));
        self.spawn_until_halted(removal::run(Arc::downgrade(&self)));
        self.spawn(divergence::run(Arc::downgrade(&self)));
        let renewals = self.start_renewal_batches();
        let core = Core { log, confirmer, batcher, sessions, renewals, reign, changing: tokio::sync::Mutex::new(()) };
        if self.core.set(core).is_err() {
            return;
        }
        self.core_started.send_replace(true);
        info!(node = self.identity.node, "consensus started");
        let weak = Arc::downgrade(&self);
        drop(self);
        housekeeping::run(weak).await;
    }

    /// Waits until this node leads the cluster that begins with it: its first entries are durable.
    async fn begins(shared: Weak<Self>, mut reign: watch::Receiver<Option<Term>>) {
        if reign.wait_for(Option::is_some).await.is_err() {
            return;
        }
        let Some(shared) = shared.upgrade() else { return };
        let said = shared.data.lock().expect("lock is not poisoned").as_ref().map_or(Ok(()), DataDir::has_begun);
        if let Err(error) = said {
            warn!(%error, "cannot record the completed bootstrap in the data directory");
        }
    }
}
