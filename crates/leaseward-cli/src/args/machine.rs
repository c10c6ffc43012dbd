//! Arguments of `leaseward machine`, `leaseward maintenance` and `leaseward policy`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::local::CheckInputs;
use super::steady::StableFor;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum MachineCommand {
    /// List machines.
    #[command(after_help = "Examples:\n  leaseward machine ls\n  leaseward machine ls -o wide")]
    #[command(alias = "list")]
    Ls,
    /// Show one machine.
    #[command(after_help = "Examples:\n  leaseward machine get m1\n  leaseward machine get m1 -o field=.servers")]
    Get {
        /// Name of the machine.
        name: String,
    },
    /// Check that this machine can run its servers and install its config sets.
    ///
    /// Run it on the machine, as the agent's user. It runs no hook and mounts nothing. Exits with 1 if a check fails.
    #[command(after_help = "Examples:\n  leaseward machine check\n  leaseward machine check --offline -f pay-1.toml")]
    Check {
        /// This machine's settings file. Default: /etc/leaseward/leaseward.toml, if it exists.
        #[arg(long, value_name = "FILE", env = "LEASEWARD_CONFIG", value_parser = crate::value::path_flag())]
        config: Option<PathBuf>,
        /// Do not contact the cluster.
        #[arg(long)]
        offline: bool,
        #[command(flatten)]
        inputs: CheckInputs,
    },
    /// Show, set or remove a machine's labels.
    ///
    /// Changes are stored in the cluster and survive agent restarts. `machine.labels` in the agent's settings gives a
    /// machine its first labels; a later edit there counts only once you accept it with --reset.
    ///
    /// Servers that no longer match move if they can. The machine joins, leaves and renders config sets at once,
    /// without a rollout. Use --dry-run to see the effects first.
    #[command(after_help = "Examples:\n  \
            leaseward machine label m2 zone=east disk=ssd\n  \
            leaseward machine label m2 --remove disk --reset zone --dry-run")]
    Label {
        /// Name of the machine.
        name: String,
        /// Labels to set.
        #[arg(value_name = "KEY=VALUE")]
        set: Vec<String>,
        /// Label to remove, even if the agent's settings have it; repeat for several.
        #[arg(long, value_name = "KEY")]
        remove: Vec<String>,
        /// Label that takes its current value from the agent's settings; repeat for several.
        #[arg(long, value_name = "KEY")]
        reset: Vec<String>,
    },
    /// Stop placing new servers on a machine.
    #[command(after_help = "Examples:\n  \
            leaseward machine cordon m2 -m \"new disk\"\n  \
            leaseward machine cordon m2 -m \"new disk\" --dry-run")]
    Cordon(CordonArguments),
    /// Cordon a machine and move its servers away, one at a time.
    #[command(after_help = "Examples:\n  \
            leaseward machine drain m2 -m firmware --for 2h --yes\n  \
            leaseward machine drain m2 -m firmware --dry-run")]
    Drain {
        #[command(flatten)]
        cordon: CordonArguments,
        /// Fail the drain if it has not finished after this duration. The remaining servers keep running, and the
        /// machine stays cordoned. Default: derived from the timeouts of its servers, services and timer runs.
        #[arg(long, value_name = "DURATION", value_parser = crate::value::duration)]
        deadline: Option<Duration>,
        #[command(flatten)]
        steady: StableFor,
    },
    /// Mark a machine as unreliable, so that it gets new servers only as a last resort.
    #[command(after_help = "Examples:\n  \
            leaseward machine quarantine m2 -m \"flapping\" --for 2h\n  \
            leaseward machine quarantine m2 -m \"flapping\" --dry-run")]
    Quarantine(CordonArguments),
    /// End a machine's cordon, drain or quarantine, so that it accepts servers again.
    #[command(
        alias = "uncordon",
        after_help = "Examples:\n  leaseward machine resume m2\n  leaseward machine resume m2 --dry-run"
    )]
    Resume {
        /// Name of the machine.
        name: String,
    },
    /// Confirm that a lost machine is powered off, so that its servers can start elsewhere.
    ///
    /// If the machine is still running, two instances of each of its servers may run at once.
    #[command(after_help = "Examples:\n  \
            leaseward machine confirm-dead m3 --confirm m3 --dry-run\n  \
            leaseward machine confirm-dead m3 --confirm m3")]
    ConfirmDead {
        /// Name of the machine.
        name: String,
        /// Machine name again, to confirm without a prompt. Required when there is no terminal.
        #[arg(long)]
        confirm: Option<String>,
    },
    /// Remove a disconnected machine from the cluster.
    #[command(after_help = "Examples:\n  leaseward machine rm m3 --dry-run\n  leaseward machine rm m3")]
    #[command(aliases = ["del", "delete", "remove"])]
    Rm {
        /// Name of the machine.
        name: String,
    },
}

// No doc comment: it would take the place of the help of the commands that use it.
#[derive(Debug, Args)]
pub(crate) struct CordonArguments {
    /// Name of the machine.
    pub(crate) name: String,
    /// Reason to record on the machine.
    #[arg(short, long)]
    pub(crate) message: String,
    /// Lift the restriction automatically after this duration, such as 2h.
    #[arg(long = "for", value_name = "DURATION", value_parser = crate::value::duration)]
    pub(crate) lasting: Option<Duration>,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum MaintenanceCommand {
    /// Enter maintenance mode: suspend automatic server moves and restarts.
    ///
    /// Leases and fencing stay in effect.
    #[command(after_help = "Examples:\n  \
            leaseward maintenance on -m \"new switches\" --for 2h\n  \
            leaseward maintenance on -m \"new switches\" --dry-run")]
    On {
        /// Reason for the maintenance.
        #[arg(short, long)]
        message: String,
        /// Leave maintenance mode automatically after this duration, such as 2h.
        #[arg(long = "for", value_name = "DURATION", value_parser = crate::value::duration)]
        lasting: Option<Duration>,
    },
    /// Leave maintenance mode.
    #[command(after_help = "Examples:\n  leaseward maintenance off\n  leaseward maintenance off --dry-run")]
    Off,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum PolicyCommand {
    /// Show the cluster's failover policy and limits.
    #[command(after_help = "Examples:\n  leaseward policy get\n  leaseward policy get -o toml")]
    Get,
    /// Change keys of the cluster's failover policy and limits.
    #[command(after_help = "Examples:\n  \
            leaseward policy set concurrent_starts=4 brake=5s\n  \
            leaseward policy set candidates=m1,m2 --dry-run")]
    Set {
        /// Settings to change, each KEY=VALUE. `policy get` lists the keys.
        #[arg(required = true)]
        values: Vec<String>,
        /// Accept `candidates` that are all unknown machines.
        #[arg(long)]
        force: bool,
    },
}
