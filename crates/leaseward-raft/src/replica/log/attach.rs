//! Ties a data directory to its backend, before the node starts.
//!
//! Invariants:
//! - A directory with an identity starts only with its own backend.
//! - A start fills the tables only for a cluster that has never run, and only if they are empty.

use std::collections::{BTreeMap, BTreeSet};

use leaseward_postgres::{BULK_WITHIN, Database, DatabaseError, Head, Tables, keep_addresses_in};
use leaseward_state::{Code, Generation, State};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::database::offline::{
    Image, {self},
};
use crate::database::{exemption, query_timeout};
use crate::hosting::Hosting;
use crate::replica::aside::set_aside;
use crate::replica::error::StartError;
use crate::replica::membership::join::WARN_AFTER;
use crate::settings::Settings;
use crate::storage::cluster_id::{ClusterId, ClusterRelation};
use crate::storage::identity::{Backend, DataDir, Identity};
use crate::stored::Membership;

/// The file that marks an unfinished conversion.
pub(crate) const CONVERTING: &str = "converting";

/// The file with the last known addresses of the database's hosts.
const ADDRESSES: &str = "database-addresses";

pub(crate) fn refused(code: Code, why: String) -> StartError {
    StartError::Refused { code: code.into(), why }
}

/// Records the backend in a new directory, and compares it with that of any other.
pub(crate) fn check_backend(data: &DataDir, database: Option<&Database>) -> Result<(), StartError> {
    if data.join(CONVERTING).exists() {
        let reason =
            format!("the conversion of {} was interrupted: repeat `leaseward leasing convert`", data.path().display());
        return Err(refused(Code::BackendMismatch, reason));
    }

    let configured = database.map_or(Backend::Raft, |_| Backend::Postgres);
    let stored = Backend::of(data.path())?;
    if data.identity().is_some() && configured != stored {
        let reason = format!(
            "the leasing backend is set to {configured}, but {} belongs to a {stored} cluster: correct [leasing], or \
             run `leaseward leasing convert`",
            data.path().display()
        );
        return Err(refused(Code::BackendMismatch, reason));
    }
    database.map_or(Ok(()), |database| settle_exemption(data, database))?;
    Ok(data.set_backend(configured)?)
}

/// Decides whether the node must authenticate the database. Call it before the directory becomes that of a PostgreSQL
/// cluster.
pub(crate) fn settle_exemption(data: &DataDir, database: &Database) -> Result<(), StartError> {
    exemption::settle(data.path(), database)
        .map_err(|error| StartError::Io { what: format!("cannot update {}", data.path().display()), error })
}

fn occupied(database: &Database) -> StartError {
    let reason = format!(
        "{database} already holds a cluster: join it, use another schema, or run `leaseward leasing recover` if all \
         of its nodes are lost"
    );
    refused(Code::AlreadyExists, reason)
}

/// Creates the schema for a new cluster, unless the database holds one.
pub(crate) async fn prepare(database: &Database) -> Result<(), StartError> {
    let mut tables = Tables::new(database.clone(), BULK_WITHIN);
    tables.create_schema().await?;
    tables.head().await?.map_or(Ok(()), |_| Err(occupied(database)))
}

/// Waits until the database holds a cluster, and returns its ID. The first node may be starting too.
pub(crate) async fn cluster_in(database: &Database, settings: &Settings) -> Result<u128, StartError> {
    let (mut tables, mut began) = (Tables::new(database.clone(), query_timeout(settings.timing)), Some(Instant::now()));
    loop {
        let why = match tables.head().await {
            Ok(Some(head)) => return Ok(head.leadership.cluster),
            Ok(None) => "it holds no cluster".to_owned(),
            Err(DatabaseError::Unavailable(why)) => why,
            Err(error) => return Err(error.into()),
        };
        if began.take_if(|began| began.elapsed() >= WARN_AFTER).is_some() {
            warn!(%database, why, "cannot find the cluster in the database; retrying");
        }
        sleep(settings.timing.heartbeat).await;
    }
}

/// Completes the creation of a cluster, or follows its recovery. Returns the identity with which the node starts.
pub(crate) async fn attach(
    data: &mut DataDir,
    own: Identity,
    database: &Database,
    settings: &Settings,
) -> Result<Identity, StartError> {
    let mut tables = Tables::new(database.clone(), BULK_WITHIN);
    keep_addresses_in(database, data.join(ADDRESSES));
    if data.is_beginning() {
        tables.create_schema().await?;
        let nodes = BTreeMap::from([(own.node, settings.node_info())]);
        let membership = Membership { voters: vec![BTreeSet::from([own.node])], nodes };
        let image = Image { cluster: own.cluster, index: 1, state: State::empty(Generation(0)), membership };
        let is_ours = match tables.head().await? {
            Some(head) => head.leadership.cluster == own.cluster,
            None => offline::store(&mut tables, image, None, data.path()).await?,
        };
        if !is_ours {
            return Err(occupied(database));
        }
        data.has_begun().map_err(|error| StartError::Io { what: "cannot record the new cluster".into(), error })?;
        return Ok(own);
    }

    // The node also starts during an outage: its agent has servers to adopt.
    let mut temporary_tables = Tables::new(database.clone(), BULK_WITHIN);
    temporary_tables.set_attempt_timeout(query_timeout(settings.timing));
    let head = temporary_tables.head().await.ok().flatten();
    let is_later = |head: &Head| {
        ClusterId::of(own.cluster).meets(ClusterId::of(head.leadership.cluster)) == ClusterRelation::Later
    };
    match head.filter(|head| is_later(head) && head.halted.is_none() && !head.is_copy && !head.lacks_rows) {
        Some(head) => adopt(data, &own, &settings.name, &mut tables, &head).await,
        None => Ok(own),
    }
}

/// Moves a node to the later generation in the tables, if that lists it.
async fn adopt(
    data: &mut DataDir,
    identity: &Identity,
    name: &str,
    tables: &mut Tables,
    head: &Head,
) -> Result<Identity, StartError> {
    let image = offline::load(tables, head, data.path()).await?;
    let image =
        image.ok_or_else(|| DatabaseError::Unavailable("the snapshot was replaced while it was read".into()))?;
    if image.membership.nodes.get(&identity.node).is_none_or(|node| node.name != name) {
        let reason =
            format!("the recovered cluster has no node {name}: stop it, and {}", Hosting::of(data.path()).rejoin());
        return Err(refused(Code::Quarantined, reason));
    }

    set_aside(data.path(), Some(identity.generation), &[])
        .map_err(|error| StartError::Io { what: "cannot move the old state aside".into(), error })?;
    let generation = ClusterId::of(image.cluster).generation().0;
    info!(generation, "the cluster was recovered; joining its new generation");
    Ok(data.claim(image.cluster, identity.node, generation)?)
}
