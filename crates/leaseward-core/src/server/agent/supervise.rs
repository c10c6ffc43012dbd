//! What the agent needs of its machine. The supervisor provides it, and so does the simulation's model of a machine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use leaseward_machine::supervisor::ServerReport;
use leaseward_machine::{BootInstant, Error, HeldMounts, StartOrder, StopMode, Supervisor};
use leaseward_state::server::{Certificate, Connection, Exit, ServerSpec};
use leaseward_state::{Failure, FencingToken, ServerName};
use tokio::sync::watch;
use tracing::{debug, info, warn};

/// The servers of one machine. Each method does what its namesake of [`Supervisor`] does, and logs the errors that it
/// does not return. Those with a default are for what no invariant depends on.
#[expect(missing_docs, reason = "`Supervisor` documents the methods")]
pub trait Supervise: Clone + Send + Sync + 'static {
    /// Reads the clock of the kernel's timers.
    fn now(&self) -> BootInstant;

    fn start(&self, order: StartOrder) -> impl Future<Output = Result<(), Error>> + Send;

    /// A kill does not wait for a stuck teardown, because a later order may need the agent's response.
    fn stop(
        &self,
        server: &ServerName,
        token: FencingToken,
        mode: StopMode,
    ) -> impl Future<Output = Result<Certificate, Error>> + Send;

    fn extend(
        &self,
        held: BTreeMap<ServerName, FencingToken>,
        deadline: BootInstant,
    ) -> impl Future<Output = ()> + Send;

    fn retire(&self, server: &ServerName, token: FencingToken) -> impl Future<Output = ()> + Send;

    fn retire_if_over(&self, server: &ServerName, token: FencingToken) -> impl Future<Output = bool> + Send;

    fn status(&self) -> impl Future<Output = Result<Vec<ServerReport>, Error>> + Send;

    fn held_mounts(&self) -> watch::Receiver<BTreeMap<ServerName, HeldMounts>>;

    fn pass_mounts(
        &self,
        server: ServerName,
        token: FencingToken,
        successor: Option<FencingToken>,
    ) -> impl Future<Output = ()> + Send;

    fn revise(
        &self,
        server: &ServerName,
        token: FencingToken,
        spec: ServerSpec,
        address_version: Option<u64>,
    ) -> impl Future<Output = ()> + Send;

    fn is_held_volume(&self, _server: &ServerName) -> bool {
        false
    }

    fn stop_before_deadlines(&self, _lead: Duration) -> impl Future<Output = ()> + Send {
        async {}
    }

    fn pause(&self, _servers: BTreeSet<ServerName>) -> impl Future<Output = ()> + Send {
        async {}
    }

    fn prepare(
        &self,
        _server: &ServerName,
        _spec: &ServerSpec,
        _token: FencingToken,
    ) -> impl Future<Output = Result<(), Failure>> + Send {
        async { Ok(()) }
    }

    fn end_preparation(&self, _server: &ServerName) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Probes a server's addresses until cancelled, so that a failover can claim them at once.
    fn watch_addresses(&self, _spec: &ServerSpec) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Returns some of the connections to each group of addresses. Blocks.
    fn connections(&self, _groups: &[&[IpAddr]]) -> Vec<Vec<Connection>> {
        Vec::new()
    }

    fn set_address_settings(&self, _specs: &[(&ServerName, &ServerSpec)]) {}

    fn is_miss_tolerated(&self, _server: &ServerName) -> bool {
        false
    }

    fn ran_out_of_lease(&self, _server: &ServerName, _exit: Exit) -> bool {
        false
    }
}

impl Supervise for Supervisor {
    fn now(&self) -> BootInstant {
        BootInstant::now()
    }

    async fn start(&self, order: StartOrder) -> Result<(), Error> {
        self.start(order).await.map(drop)
    }

    async fn stop(&self, server: &ServerName, token: FencingToken, mode: StopMode) -> Result<Certificate, Error> {
        match mode {
            StopMode::Force => self.end(server, token).await,
            _ => self.stop(server, token, mode).await,
        }
    }

    async fn extend(&self, held: BTreeMap<ServerName, FencingToken>, deadline: BootInstant) {
        match self.extend_all(held, deadline).await {
            Ok(outcomes) => {
                for (server, outcome) in outcomes {
                    if let Err(error) = outcome {
                        debug!(%server, %error, "failed to extend the server's deadline");
                    }
                }
            }
            Err(error) => warn!(%error, "failed to extend server deadlines"),
        }
    }

    async fn retire(&self, server: &ServerName, token: FencingToken) {
        if let Err(error) = self.retire(server, token).await {
            warn!(%server, %token, %error, "failed to persist the token's retirement");
        }
    }

    async fn retire_if_over(&self, server: &ServerName, token: FencingToken) -> bool {
        self.retire_if_over(server, token).await.unwrap_or_else(|error| {
            warn!(%server, %token, %error, "failed to persist the token's retirement");
            true
        })
    }

    async fn status(&self) -> Result<Vec<ServerReport>, Error> {
        self.status().await
    }

    fn held_mounts(&self) -> watch::Receiver<BTreeMap<ServerName, HeldMounts>> {
        self.held_mounts()
    }

    fn is_held_volume(&self, server: &ServerName) -> bool {
        self.is_held_volume(server)
    }

    async fn pass_mounts(&self, server: ServerName, token: FencingToken, successor: Option<FencingToken>) {
        self.pass_mounts(server, token, successor).await;
    }

    async fn revise(&self, server: &ServerName, token: FencingToken, spec: ServerSpec, address_version: Option<u64>) {
        self.revise(server, token, spec, address_version).await.ok();
    }

    async fn stop_before_deadlines(&self, lead: Duration) {
        self.stop_before_deadlines(lead).await.ok();
    }

    async fn pause(&self, servers: BTreeSet<ServerName>) {
        let names: Vec<_> = servers.iter().map(ToString::to_string).collect();
        if self.hold(servers).await.is_ok() && !names.is_empty() {
            info!(servers = names.join(", "), "leaving paused servers unchanged");
        }
    }

    async fn prepare(&self, server: &ServerName, spec: &ServerSpec, token: FencingToken) -> Result<(), Failure> {
        self.prepare(server, spec, token).await
    }

    async fn end_preparation(&self, server: &ServerName) {
        if let Err(why) = self.end_preparation(server).await {
            warn!(%server, why, "failed to cancel the failover preparation");
        }
    }

    async fn watch_addresses(&self, spec: &ServerSpec) {
        self.monitor_for_failover(spec).await;
    }

    fn connections(&self, groups: &[&[IpAddr]]) -> Vec<Vec<Connection>> {
        leaseward_machine::address::connections(groups)
    }

    fn set_address_settings(&self, specs: &[(&ServerName, &ServerSpec)]) {
        self.addresses().set_settings(specs);
    }

    fn is_miss_tolerated(&self, server: &ServerName) -> bool {
        self.is_miss_tolerated(server)
    }

    fn ran_out_of_lease(&self, server: &ServerName, exit: Exit) -> bool {
        self.ran_out_of_lease(server, exit)
    }
}
