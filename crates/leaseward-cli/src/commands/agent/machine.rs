//! The daemon's machine part, which keeps the servers alive through any node of the cluster.

use std::sync::Arc;

use leaseward::agent::Agent;
use leaseward::client::balance::Balancer;
use leaseward::client::{Client, enrolment};
use leaseward::internal::{AddressBook, OwnNode};
use leaseward_node::Adopted;
use leaseward_os::internal::TaskSet;
use leaseward_raft::net::connector::Connector;
use leaseward_raft::storage::identity::Identity;
use leaseward_raft::tls::Tls;
use leaseward_state::Code;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tracing::info;

use super::voter::{LocalVoter, Phase};
use super::{credentials, ports};
use crate::output::diagnostic::Diagnostic;
use crate::settings::Settings;
use crate::settings::agent::agent_config;

/// An agent that has adopted its servers, and is ready to run.
pub(super) struct Machine {
    pub(super) agent: Agent,
    pub(super) adopted: Vec<Adopted>,
    /// Whether it knows a node other than its own.
    pub(super) has_peers: bool,
    /// The tasks that run for as long as the agent does.
    pub(super) upkeep: TaskSet<()>,
}

pub(super) async fn open(
    settings: &Settings,
    tls: &Tls,
    voter: Option<&LocalVoter>,
    own_node: OwnNode,
) -> Result<Machine, Diagnostic> {
    let (config, mut upkeep) = (agent_config(settings)?, TaskSet::new());
    if let Some(address) = settings.machine.readiness {
        let listener = TcpListener::from_std(ports::listen(address, "machine.readiness").await?);
        let listener = listener.map_err(|error| Diagnostic::new(Code::Io, format!("cannot use {address}: {error}")))?;
        info!(%address, "readiness endpoint listening");
        upkeep.spawn(Arc::clone(&config.readiness).serve(listener));
    }

    // A voter that is still opening accepts connections without responding, so it comes last. The balancer moves the
    // agent to it later.
    let book = AddressBook::open(&config.data, &settings.cluster.join);
    let (mut addresses, own_address) = (book.addresses(&config.machine), settings.peer_listen().to_string());
    let mut has_peers = true;
    if let Some(voter) = voter {
        let advertised = settings.replica().0.advertise;
        addresses.retain(|address| *address != own_address && *address != advertised);
        has_peers = !addresses.is_empty();
        let is_running = matches!(*voter.phase.borrow(), Phase::Running(_));
        addresses.insert(if is_running { 0 } else { addresses.len() }, own_address.clone());
    }
    let client = Client::with_connector(addresses, Connector::Migrating(settings.transport(), tls.clone()));
    let own = voter.and_then(|_| Identity::read(&settings.node.data).ok()?).map(|own| (own.node, own_address));
    let balancer = Balancer::new(&client, config.machine.clone(), own);

    let (agent, adopted) = Agent::open(config, client.clone()).await?;
    let agent = agent.with_gateways(settings.machine.gateways.clone()).with_own_node(own_node.clone());
    upkeep.spawn(book.keep(client.clone(), balancer, own_node));
    match voter {
        Some(voter) => upkeep.spawn(renew_certificate_while_down(voter.phase.clone(), client, tls.clone())),
        None => {
            let (settings, own) = (settings.clone(), tls.clone());
            upkeep.spawn_blocking(move || credentials::protect_if_enrolled(&settings, &own));
            upkeep.spawn(enrolment::keep_current(client, tls.clone()))
        }
    };
    Ok(Machine { agent, adopted, has_peers, upkeep })
}

/// A running voter renews the machine's certificate. One that stays down must not let it expire.
async fn renew_certificate_while_down(mut phase: watch::Receiver<Phase>, client: Client, tls: Tls) {
    while phase.wait_for(|phase| matches!(phase, Phase::Down(_))).await.is_ok() {
        tokio::select! {
            () = enrolment::keep_current(client.clone(), tls.clone()) => {}
            _ = phase.wait_for(|phase| matches!(phase, Phase::Running(_))) => {}
        }
    }
}
