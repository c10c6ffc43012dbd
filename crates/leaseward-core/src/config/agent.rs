//! Connects the member loop of `leaseward-sync` to this machine's voters, load balancers and servers.

mod drain_slots;
mod paced_inputs;
mod reload;

use std::path::Path;
use std::sync::Arc;

use leaseward_machine::Supervisor;
use leaseward_raft::net::wire::{MachineView, VersionOrder};
use leaseward_state::config::{ReportPlaces, SetPlaces};
use leaseward_state::{Command, MachineName, SessionId};
use leaseward_sync::member::template::Facts;
use leaseward_sync::member::{Member, MemberConfig, Report, Wanted, WantedSet, WantedVersion};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use self::drain_slots::DrainSlots;
use self::paced_inputs::PacedInputs;
use self::reload::Reloader;
use crate::client::Client;
use crate::config::inputs::ClusterInputs;
use crate::content::Arrivals;
use crate::fetch::VoterSource;
use crate::machine::AgentConfig;
use crate::machine::reporter::Problems;

/// Returns member settings that only locate the sets, without keys or render inputs.
pub(crate) fn locations(config: &AgentConfig) -> MemberConfig {
    let mut member = MemberConfig::new(&config.config_dir, config.data.join("sync"));
    member.targets = config.targets.clone();
    member.reserved =
        [&config.data, &config.run_dir, &config.log_dir].into_iter().chain(&config.reserved_dirs).cloned().collect();
    member
}

/// Returns where this machine keeps its sets, for the cluster.
pub(crate) fn places(config: &AgentConfig) -> SetPlaces {
    let text = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).display().to_string();
    let mut places = SetPlaces::default();
    places.config_dir = text(&config.config_dir);
    places.is_chosen = config.config_dir != config.data.join("config");
    places.targets = config.targets.iter().map(|(set, target)| (set.clone(), text(target))).collect();
    places
}

impl Problems for SetPlaces {
    fn command(self, machine: MachineName, session: SessionId, _: u64) -> Command {
        ReportPlaces { machine, session, places: self }.into()
    }
}

/// Starts the member loop, and returns it with its input and output. `stop` only ends the waits of a reload.
pub(crate) fn start(
    config: &AgentConfig,
    client: &Client,
    supervisor: &Supervisor,
    own_blobs: impl Fn() -> Option<Arrivals> + Send + Sync + 'static,
    stop: &CancellationToken,
) -> (Member, watch::Sender<Wanted>, mpsc::Receiver<Report>) {
    let (want, wanted) = watch::channel(Wanted::new());
    let (report, reports) = mpsc::channel(64);
    let mut member = locations(config);
    member.facts = Facts { machine: config.machine.to_string(), labels: config.labels.clone() };
    member.keys = config.keys.clone();
    member.renderer = config.filler.clone();
    let gate = Arc::new(DrainSlots::new(client.another(), config.machine.clone(), Arc::clone(&config.readiness)));
    let source = Arc::new(VoterSource::new(client).spread().with_local_voter(own_blobs));
    let inputs = ClusterInputs::new(client.sharing(), Some(config.machine.clone()));
    let inputs = Arc::new(PacedInputs { inputs, slots: Arc::clone(&gate), supervisor: supervisor.clone() });
    let (client, machine) = (client.sharing(), config.machine.clone());
    let servers = Arc::new(Reloader { client, machine, supervisor: supervisor.clone(), stop: stop.clone() });
    (Member::spawn(member, wanted, source, gate, Some(servers), Some(inputs), report), want, reports)
}

/// Returns the versions that a view orders this machine to have.
pub(crate) fn wanted_sets(view: &MachineView) -> Wanted {
    let version = |order: VersionOrder| WantedVersion { number: order.number, manifest: order.manifest };
    let restores = view.revision.restores();
    let sets = view.sets.iter().map(|(set, order)| {
        let (live, staged) = (order.live.map(version), order.staged.map(version));
        (
            set.clone(),
            WantedSet {
                live,
                staged,
                attempt: order.attempt,
                restores,
                spec: Arc::clone(&order.spec),
                labels: order.labels.clone(),
                watch: view.watches.get(set).copied().unwrap_or_default(),
                directory: order.directory.as_ref().map(Into::into),
            },
        )
    });
    sets.collect()
}
