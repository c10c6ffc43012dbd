//! Starts a node: opens its data directory, listens, and spawns its tasks.

mod log;
mod recovered;

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use leaseward_state::{Code, Term};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::consensus::cluster_time::ClusterTime;
use crate::consensus::leader_contact::{Ballots, LastLeaderAck};
use crate::consensus::peer_acks::PeerTracker;
use crate::consensus::proposer::Batcher;
use crate::consensus::sessions::Sessions;
use crate::net::connector::Connector;
use crate::net::transport::{Listener, Transport};
use crate::net::wire::{Hello, PROTOCOL, Purpose};
use crate::net::{Executors, listener};
use crate::replica::blobs::Content;
use crate::replica::certificates::{Certificates, upkeep};
use crate::replica::error::StartError;
use crate::replica::forward::Forwarder;
use crate::replica::health::marker::Divergence;
use crate::replica::health::rivals::Rivals;
use crate::replica::health::{Health, divergence, superseded};
use crate::replica::local::LocalNode;
use crate::replica::log::attach;
use crate::replica::membership::upgrade::FINISH_MARKER;
use crate::replica::membership::{Members, addresses, autopilot, formation, join, older_peers, raise, removal};
use crate::replica::open::{
    OpenedStores, {self},
};
use crate::replica::restore::check_finished;
use crate::replica::rpc::{PeerServer, Server};
use crate::replica::start::log::LogStarter;
use crate::replica::view::{Core, NodeView};
use crate::replica::{Parts, Replica, Start, StartOptions, housekeeping, stop};
use crate::runtime::clock::{GrantClock, KernelClock};
use crate::runtime::{BoxedFuture, background, random};
use crate::settings::Settings;
use crate::storage::cluster_id::ClusterId;
use crate::storage::identity::{DataDir, Identity};
use crate::storage::snapshot::Snapshots;
use crate::tls::Tls;
use crate::types::VotingEligibility;

impl Replica {
    /// Starts a node, and returns once it listens. It serves after its startup check ([`Replica::ready`]).
    ///
    /// # Errors
    /// [`StartError`], with a stable code.
    pub fn start(
        mut settings: Settings,
        start: Start,
        options: StartOptions,
    ) -> BoxedFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            check_finished(&settings.data)?;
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
            let clock: Arc<dyn GrantClock> = Arc::new(KernelClock);
            let last_ack = LastLeaderAck::on(Arc::clone(&clock));
            let (opened, published, writer) =
                open::stores(&settings, &data, &identity, &snapshots, last_ack, options.database.is_none()).await?;

            // A cluster at a later level has no node that is too old.
            if settings.awaits_raise(&published.borrow().state) {
                let (cluster, purpose) = (Some(identity.cluster), Purpose::Client);
                let hello = Hello { protocol: PROTOCOL, cluster, node: None, instance, purpose };
                if let Err(error) = older_peers::check_all(&connector, &hello, &opened.membership, identity.node).await
                {
                    opened.close(writer).await;
                    return Err(error);
                }
            }

            let peer_acks = Arc::new(PeerTracker::open(data.path(), identity.cluster));
            let digests = opened.machine.digests();
            let diverged = Divergence::recorded(data.path());
            let consensus = options.consensus_runtime.filter(|_| options.database.is_none());
            let network = (connector.clone(), consensus.map(Executors::new).unwrap_or_default());
            let node = Arc::new(LocalNode::new(settings, identity, instance, network, options.database, writer, data));
            let view = Arc::new(NodeView::new(node.clone(), &opened, published, peer_acks));
            let content = Arc::new(Content::default());
            let health = Arc::new(Health::new(
                node.clone(),
                view.clone(),
                content.clone(),
                digests,
                diverged,
                opened.cache.clone(),
            ));
            let forwarder = Arc::new(Forwarder::new(node.clone(), view.clone(), content.clone(), health.clone()));
            let certificates = Arc::new(Certificates::new(node.clone(), view.clone(), forwarder.clone(), options.tls));
            certificates.add_hosts(options.certified_hosts);
            let members =
                Members::new(node.clone(), view.clone(), health.clone(), forwarder.clone(), certificates.clone());
            let members = Arc::new(members);
            let server = Arc::new(PeerServer::new(
                node.clone(),
                view.clone(),
                content.clone(),
                health.clone(),
                forwarder.clone(),
                certificates.clone(),
                members.clone(),
                snapshots.clone(),
            ));

            // Set before the first caller is accepted.
            let rivals =
                Rivals::of(&node, &view.state(), &opened.membership, connector).filter(|_| !health.is_halted());
            health.is_deciding.store(rivals.is_some(), Ordering::SeqCst);

            stop::stop_on_failure(Arc::downgrade(&node), Arc::downgrade(&view), failure.clone());
            node.spawn(listener::run(listener, Arc::new(Server(Arc::downgrade(&server)))));
            let join = if let Start::Join { addresses, .. } = start { addresses } else { Vec::new() };
            if let Some(tls) = certificates.tls() {
                node.spawn(upkeep::run(Arc::downgrade(&certificates), tls.clone()));
            }
            // The nodes of a leasing database learn of a recovery from the database, and follow it.
            if node.database().is_none() {
                node.spawn(superseded::run(Arc::downgrade(&health), opened.membership.clone()));
            }
            node.spawn(addresses::run(Arc::downgrade(&members), opened.membership.clone(), join.clone()));

            let parts = Parts {
                failure,
                registry: prometheus::Registry::new(),
                server,
                members,
                certificates,
                forwarder,
                health,
                content,
                view,
                node,
            };
            let parts = Arc::new(parts);

            let (weak, members) = (Arc::downgrade(&parts), Arc::downgrade(&parts.members));
            let health = Arc::downgrade(&parts.health);
            parts.node.spawn(async move {
                if let Some(rivals) = &rivals {
                    // The snapshot of a restore has the term 0.
                    rivals.decide(&health, opened.log.last().is_none_or(|last| last.term == 0)).await;
                }

                // A node that has never run has acknowledged no entry.
                let has_no_history = is_new || bootstrap && opened.membership.voters.is_empty();
                let is_admitted = has_no_history || Members::check_rollback(&members, &opened, &join).await;
                let Some(parts) = weak.upgrade() else { return };
                if is_admitted && !parts.health.is_halted() {
                    if let Some(rivals) = rivals {
                        parts.node.spawn(rivals.watch(health));
                    }
                    start_core(parts, opened, snapshots, clock, bootstrap).await;
                } else {
                    // A peer that this copy reached first would otherwise keep refusing the original node.
                    parts.node.links().close().await;
                }
            });
            Ok(Self { parts })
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
    let enrolled =
        options.tls.as_ref().and_then(Tls::credentials).filter(|credentials| credentials.trust.current.is_some());
    match (start, enrolled) {
        (Start::Bootstrap, None) => {}
        (Start::Bootstrap, Some(credentials)) => {
            let why = format!(
                "this node is enrolled in cluster {}, but has lost its data, and will not create a second cluster: {}",
                credentials.trust.cluster,
                settings.hosting().pick("run `leaseward join`", "use `Builder::peers` and `Builder::replace`")
            );
            return Err(StartError::Refused { code: Code::Quarantined.into(), why });
        }
        (Start::Join { addresses, replace }, enrolled) => {
            let founds = options.form_cluster && enrolled.is_none() && {
                let listener = listen(settings, options).await?;
                let is_voter = settings.standing == VotingEligibility::Voter;
                formation::is_founder(listener, (connector, options.tls.clone()), addresses, is_voter, instance).await
            };
            if !founds {
                let cluster = match &options.database {
                    Some(database) => Some(attach::cluster_in(database, settings).await?),
                    None => None,
                };
                let joined = join::request_join(settings, connector, addresses, *replace, cluster, instance).await?;
                return Ok(data.claim(joined.cluster, joined.node, ClusterId::of(joined.cluster).generation().0)?);
            }
        }
    }

    if let Some(database) = &options.database {
        attach::prepare(database).await?;
    }
    Ok(data.begin(ClusterId::first(random::unique()).id(), 1)?)
}

/// Starts the consensus core and the loops that need it, then does the housekeeping.
async fn start_core(
    parts: Arc<Parts>,
    opened: OpenedStores,
    snapshots: Snapshots,
    clock: Arc<dyn GrantClock>,
    bootstrap: bool,
) {
    let Parts { node, view, health, forwarder, members, server, .. } = &*parts;
    let ballots = Ballots::of(opened.log.last_ack().clone());
    let ((elect, elected), (announce, leadership)) = (watch::channel(None), watch::channel(None));
    let outgoing = health.outgoing.clone();
    let starter =
        LogStarter { node, view, health, snapshots: &snapshots, outgoing: &outgoing, ballots: &ballots, bootstrap };
    let (log, confirmer) = match starter.start(opened, elect).await {
        Ok(started) => started,
        Err(reason) => return (node.settings().fatal)(&reason),
    };

    let announcing = raise::announce(node.settings().clone(), view.published(), elected.clone(), announce);
    node.executors().consensus.enter(|| node.spawn(announcing));

    let time = ClusterTime::new(view.published());
    node.spawn(time.clone().follow(leadership.clone()));
    let batcher = node.executors().consensus.enter(|| Batcher::start(log.clone(), time.clone()));
    // The loops get weak references, so that the node ends with its last handle.
    let internal = Replica { parts: Arc::clone(&parts) }.internal();
    let sessions =
        Sessions::start(Box::new(clock), confirmer.clone(), ballots, view.published(), leadership.clone(), internal);
    if node.database().is_some() {
        sessions.resume_after_own_term(crate::database::query_timeout(node.settings().timing));
    }

    if bootstrap {
        node.spawn(finish_bootstrap(Arc::downgrade(node), leadership.clone()));
    }
    health.spawn_until_halted(autopilot::run(Arc::downgrade(members)));
    health.spawn_until_halted(removal::run(Arc::downgrade(members)));
    node.spawn(divergence::run(Arc::downgrade(health)));
    forwarder.renewer().start_batches();

    if !view.set_core(Core { log, confirmer, batcher, time, sessions, leadership }) {
        return;
    }
    let weak_server = Arc::downgrade(server);
    let may_lock_out = move || weak_server.upgrade().is_none_or(|server| server.upgrade_may_lock_out());
    health.spawn_until_halted(raise::run(Arc::downgrade(members), view.published(), elected, may_lock_out));
    let marker = node.settings().data.join(FINISH_MARKER);
    if marker.exists() {
        health.spawn_until_halted(recovered::finish_upgrade(Arc::downgrade(server), node.client_hello(), marker));
    }
    health.mark_started();
    info!(node = node.id(), "consensus started");

    let (node, view) = (Arc::downgrade(node), Arc::downgrade(view));
    let (health, members) = (Arc::downgrade(health), Arc::downgrade(members));
    let forwarder = Arc::downgrade(&parts.forwarder);
    drop(parts);
    housekeeping::run(node, view, health, members, forwarder, snapshots, outgoing).await;
}

/// Records the bootstrap once this node leads its new cluster, because the first entries are durable by then.
async fn finish_bootstrap(node: Weak<LocalNode>, mut leadership: watch::Receiver<Option<Term>>) {
    let leads = leadership.wait_for(Option::is_some).await.is_ok();
    if leads && let Some(node) = node.upgrade() {
        background::blocking(move || node.record_bootstrap()).await.ok();
    }
}
