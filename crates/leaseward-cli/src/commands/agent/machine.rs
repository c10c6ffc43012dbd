//! The daemon's machine part, which keeps the servers alive through any node of the cluster.

use std::sync::Arc;

use leaseward::Agent;
use leaseward::client::Client;
use leaseward_core::internal::balance::Balancer;
use leaseward_core::internal::{AddressBook, OwnNode, enrolment};
use leaseward_machine::Adopted;
use leaseward_os::TaskSet;
use leaseward_raft::net::connector::Connector;
use leaseward_raft::storage::identity::Identity;
use leaseward_raft::tls::Tls;
use leaseward_state::Code;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tracing::info;

use super::ports;
use super::voter::{LocalVoter, Phase};
use crate::output::diagnostic::Diagnostic;
use crate::settings::Settings;
use crate::settings::agent::agent_config;

/// An agent that has adopted its servers, and is ready to run.
pub(super) struct Machine {
    pub(super) agent: Agent,
    pub(super) adopted: Vec<Adopted>,
    /// Whether the agent knows a node other than the local one.
    pub(super) has_peers: bool,
    /// The tasks that run for as long as the agent does.
    pub(super) background_tasks: TaskSet<()>,
}

pub(super) async fn open(
    settings: &Settings,
    tls: &Tls,
    voter: Option<&LocalVoter>,
    own_node: OwnNode,
) -> Result<Machine, Diagnostic> {
    let config = agent_config(settings)?;
    let mut background_tasks = TaskSet::new();
    if let Some(address) = settings.machine.readiness {
        let listener = TcpListener::from_std(ports::listen(address, "machine.readiness").await?);
        let listener = listener.map_err(|error| Diagnostic::new(Code::Io, format!("cannot use {address}: {error}")))?;
        info!(%address, "readiness endpoint listening");
        background_tasks.spawn(Arc::clone(&config.readiness).serve(listener));
    }

    // A voter that is still opening accepts connections without responding, so it comes last. The balancer moves the
    // agent to it later.
    let address_book = AddressBook::open(&config.data, &settings.cluster.join);
    let (mut addresses, own_address) = (address_book.addresses(&config.machine), settings.peer_listen().to_string());
    let mut has_peers = true;
    if let Some(voter) = voter {
        let advertised = settings.replica().0.advertise;
        addresses.retain(|address| *address != own_address && *address != advertised);
        has_peers = !addresses.is_empty();
        let is_running = matches!(*voter.phase.borrow(), Phase::Running(_));
        addresses.insert(if is_running { 0 } else { addresses.len() }, own_address.clone());
    }
    let client = Client::with_connector(addresses, Connector::Migrating(settings.transport(), tls.clone()));
    let local_voter =
        voter.and_then(|_| Identity::read(&settings.node.data).ok()?).map(|identity| (identity.node, own_address));
    let balancer = Balancer::new(&client, config.machine.clone(), local_voter);

    let (agent, adopted) = Agent::open(config, client.clone()).await?;
    let agent = agent.with_gateways(settings.machine.gateways.clone()).with_own_node(own_node.clone());
    background_tasks.spawn(address_book.keep(client.clone(), balancer, own_node));
    match voter {
        Some(voter) => background_tasks.spawn(renew_certificate_while_down(voter.phase.clone(), client, tls.clone())),
        None => background_tasks.spawn(enrolment::keep_current(client, tls.clone())),
    };
    Ok(Machine { agent, adopted, has_peers, background_tasks })
}

/// Renews the machine's certificate while the voter, which normally renews it, is down.
async fn renew_certificate_while_down(mut phase: watch::Receiver<Phase>, client: Client, tls: Tls) {
    while phase.wait_for(|phase| matches!(phase, Phase::Down(_))).await.is_ok() {
        tokio::select! {
            () = enrolment::keep_current(client.clone(), tls.clone()) => {}
            _ = phase.wait_for(|phase| matches!(phase, Phase::Running(_))) => {}
        }
    }
}
