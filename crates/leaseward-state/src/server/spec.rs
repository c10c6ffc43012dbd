//! The server spec: how an operator wants a server to run.
//!
//! Invariants:
//! - Variants are stored by position, so enums grow only at the end.
//! - Agents implement each field as it is documented here.
//!
//! The format that operators write, with its defaults and validation, is in `leaseward-http`. The stored form is in
//! `format/server_spec.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::FenceLevel;
use super::hook::Hook;
use super::kind::{CheckContext, Reload, ServerKind};
use super::signal::SignalName;
use crate::format::options_spelling::OptionsSpelling;
use crate::limits::{START_TIMEOUT_MS, STOP_GRACE_MS};
use crate::name::{MachineName, ServerName, ServiceName};
use crate::standby::spec::StandbyCheck;

/// An operator's definition of a server. A new version replaces the entire spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerSpec {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Run instead of SIGTERM to ask the server to stop, if not empty.
    pub stop_command: Vec<String>,
    /// The environment variables.
    pub environment: BTreeMap<String, String>,
    /// The working directory; `/` if none.
    pub directory: Option<String>,
    /// The user it runs as; the agent's own if none.
    pub user: Option<String>,
    /// Machines that may run it, best first. Empty: every machine, by name.
    pub candidates: Vec<MachineName>,
    /// Labels that a machine must have, each with this value.
    pub labels: BTreeMap<String, String>,
    /// Servers that must not be on the same machine.
    pub apart_from: Vec<ServerName>,
    /// How much of a machine's capacity it takes.
    pub weight: u32,
    /// Whether it is placed elsewhere when its machine is lost. If not, it waits for its machine.
    pub migrates: bool,
    /// Whether and when it returns to the first of its candidates by itself.
    pub failback: Failback,
    /// Machines below this level are not used.
    pub requires_fence: FenceLevel,
    /// Replaces the grace of the machine's fence level, in milliseconds. Required where the level has none. It
    /// never stands in for the proof that a disk, an OCF resource or a fence hook needs.
    pub grace_ms: Option<u64>,
    /// The health check. Without one, a live process counts as healthy.
    pub check: Option<HealthCheck>,
    /// The time limit for passing the first health check, in milliseconds.
    pub start_timeout_ms: u64,
    /// The time from the stop signal until the server is killed, in milliseconds.
    pub stop_grace_ms: u64,
    /// The restart policy after a crash.
    pub restart: RestartPolicy,
    /// Higher is placed first, and displaces lower.
    pub priority: i32,
    /// Addresses that follow it.
    pub addresses: Vec<FloatingAddress>,
    /// File systems that follow it.
    pub mounts: Vec<Mount>,
    /// Lifecycle hooks, by step.
    pub hooks: BTreeMap<HookStep, Hook>,
    /// Resource limits.
    pub limits: ResourceLimits,
    /// A status file, in the format of WebLogic's node manager.
    pub state_file: Option<String>,
    /// The node manager that executes orders on the machine.
    pub manager: ManagerKind,
    /// Config sets that must be on the machine's disk before it starts.
    pub needs_sets: Vec<String>,
    /// How the server is started and supervised.
    pub kind: ServerKind,
    /// The signal that stops the server; SIGTERM if none.
    pub stop_signal: Option<SignalName>,
    /// A file of variables on the server's machine. With a leading `-`, the file may be missing.
    pub env_file: Option<String>,
    /// How the server reloads its configuration.
    pub reload: Option<Reload>,
    /// Servers that start before this one and stop after it.
    pub after: Vec<ServerName>,
    /// The server whose machine this one shares.
    pub with: Option<ServerName>,
    /// The service on whose machine the server runs, and only while that service is active.
    pub with_service: Option<ServiceName>,
    /// Whether one instance runs on each matching machine.
    pub per_machine: bool,
    /// Whether a server of higher priority may stop it although no other machine can take it.
    pub preemptible: bool,
    /// The check that an idle machine must pass before it gets the server.
    pub standby_check: Option<StandbyCheck>,
    /// The check that makes a machine a better place for the server, whether or not the server runs there.
    pub preference_check: Option<StandbyCheck>,
    /// The systemd unit to run. The spec then has no command.
    pub unit: Option<String>,
    /// The timeouts that are left to that unit. The spec has the defaults for them, which still limit its hooks.
    pub inherited_timeouts: InheritedTimeouts,
    /// The floating addresses that are added without a duplicate-address probe.
    pub unprobed: BTreeSet<IpAddr>,
    /// The prefix lengths of the floating addresses that belong to a subnet.
    pub prefixes: BTreeMap<IpAddr, u8>,
    /// Routes that follow its addresses.
    pub routes: Vec<FloatingRoute>,
    /// No setting: it lets a stored spec keep its bytes. It is public for `..ServerSpec::new(command)`.
    #[doc(hidden)]
    pub spelling: OptionsSpelling,
}

impl ServerSpec {
    /// Returns a spec that runs `command` on any machine with fence level F1 or higher, as a spec file does.
    ///
    /// To allow a machine at F0, set [`requires_fence`](Self::requires_fence) and [`grace_ms`](Self::grace_ms). Nothing
    /// there guarantees that the server stops with its lease, so two instances can run.
    #[must_use]
    pub fn new<T: Into<String>>(command: impl IntoIterator<Item = T>) -> Self {
        Self {
            command: command.into_iter().map(Into::into).collect(),
            stop_command: Vec::new(),
            environment: BTreeMap::new(),
            directory: None,
            user: None,
            candidates: Vec::new(),
            labels: BTreeMap::new(),
            apart_from: Vec::new(),
            weight: 1,
            migrates: true,
            failback: Failback::Manual,
            requires_fence: FenceLevel::F1,
            grace_ms: None,
            check: None,
            start_timeout_ms: START_TIMEOUT_MS,
            stop_grace_ms: STOP_GRACE_MS,
            restart: RestartPolicy::default(),
            priority: 0,
            addresses: Vec::new(),
            mounts: Vec::new(),
            hooks: BTreeMap::new(),
            limits: ResourceLimits::default(),
            state_file: None,
            manager: ManagerKind::Agent,
            needs_sets: Vec::new(),
            kind: ServerKind::Simple,
            stop_signal: None,
            env_file: None,
            reload: None,
            after: Vec::new(),
            with: None,
            with_service: None,
            per_machine: false,
            preemptible: false,
            standby_check: None,
            preference_check: None,
            unit: None,
            inherited_timeouts: InheritedTimeouts::default(),
            unprobed: BTreeSet::new(),
            prefixes: BTreeMap::new(),
            routes: Vec::new(),
            spelling: OptionsSpelling::default(),
        }
    }

    /// Returns the spec with the default success codes in each hook that lists none, unless `stored` has that hook.
    pub(crate) fn with_listed_codes(&self, stored: Option<&Self>) -> Self {
        let mut spec = self.clone();
        for (step, hook) in &mut spec.hooks {
            if hook.success_codes.is_none() && stored.and_then(|stored| stored.hooks.get(step)) != Some(hook) {
                hook.success_codes = Some(Hook::DEFAULT_SUCCESS_CODES.to_vec());
            }
        }
        spec
    }

    /// Returns whether a process started for `self` is also the right one for `other`.
    #[must_use]
    pub fn runs_alike(&self, other: &Self) -> bool {
        self.addresses == other.addresses && self.runs_alike_but_for_addresses(other)
    }

    /// Returns whether an agent can turn an instance of `self` into one of `other` by adding and removing addresses.
    /// A hook handles all addresses together, and the first and the last address change the instance's setup.
    #[must_use]
    pub fn changes_only_addresses(&self, other: &Self) -> bool {
        let is_built_in = |spec: &Self| !spec.addresses.is_empty() && !spec.has_address_hook();
        let are_built_in = is_built_in(self) && is_built_in(other);
        are_built_in && self.addresses != other.addresses && self.runs_alike_but_for_addresses(other)
    }

    /// Returns whether a hook adds or removes the addresses.
    #[must_use]
    pub fn has_address_hook(&self) -> bool {
        self.hooks.contains_key(&HookStep::AddressAdd) || self.hooks.contains_key(&HookStep::AddressDel)
    }

    fn runs_alike_but_for_addresses(&self, other: &Self) -> bool {
        self.command == other.command
            && self.stop_command == other.stop_command
            && self.environment == other.environment
            && self.kind.runs_alike(&other.kind)
            && self.stop_signal == other.stop_signal
            && self.env_file == other.env_file
            && self.directory == other.directory
            && self.user == other.user
            && self.mounts == other.mounts
            && self.limits == other.limits
    }
}

/// The node manager that executes orders on a machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ManagerKind {
    /// The Leaseward agent.
    #[default]
    Agent,
    /// The system's ssh and a control script.
    Ssh,
}

/// An address that exists only where the server runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingAddress {
    /// IPv4 or IPv6, as text, without a prefix.
    pub ip: String,
    /// The interface; by subnet if none.
    pub interface: Option<String>,
    /// When the address is announced to the network.
    pub announce: Announce,
    /// Whether connections of the former owner are woken, so that their clients notice at once.
    pub tickle: bool,
    /// Whether the kernel also drops the address's packets after the server's lease deadline (fence level F3).
    pub network_fence: bool,
}

impl FloatingAddress {
    /// Returns whether only one of the two can exist. A link-local address may be on several named interfaces.
    #[must_use]
    pub fn collides_with(&self, other: &Self) -> bool {
        // A program's command may spell an IPv6 address in any way.
        let (Ok(ip), Ok(other_ip)) = (self.ip.parse(), other.ip.parse::<IpAddr>()) else { return self.ip == other.ip };
        let is_elsewhere = self.interface.is_some() && other.interface.is_some() && self.interface != other.interface;
        ip == other_ip && !(is_link_local(ip) && is_elsewhere)
    }
}

/// Returns whether an address has a meaning only together with an interface.
#[must_use]
pub fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

/// A route that exists only where the server runs. It is stored in a document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingRoute {
    /// The first address of the destination.
    pub to: IpAddr,
    /// The destination's prefix length; 0 for a default route.
    pub prefix: u8,
    /// The gateway. Without one, the destination is on the interface's link.
    pub via: Option<IpAddr>,
    /// The interface; by the gateway's subnet if none.
    pub interface: Option<String>,
    /// The floating address from which the machine's own packets come.
    pub source: Option<IpAddr>,
    /// The routing table; `main` if none.
    pub table: Option<u32>,
    /// The metric; the best if none.
    pub metric: Option<u32>,
}

/// When an address is announced to its neighbours.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Announce {
    /// Before the program is executed.
    #[default]
    BeforeStart,
    /// After its first good check.
    AfterReady,
}

/// A file system that is mounted only where the server runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// The device or remote path.
    pub device: String,
    /// Where it is mounted.
    pub at: String,
    /// Its type, as `mount -t` takes it.
    pub fs_type: String,
    /// Its options, as `mount -o` takes them.
    pub options: Vec<String>,
}

/// A step in a server's lifecycle at which a hook runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum HookStep {
    /// On the failover target, before it holds the lease. The hook must only probe.
    Prepare,
    /// Instead of `mount`.
    Mount,
    /// Instead of adding its addresses.
    AddressAdd,
    /// Before the program is executed.
    PreStart,
    /// After its first good check.
    PostStart,
    /// Before it is asked to stop.
    PreStop,
    /// After every process of it is gone.
    PostStop,
    /// Instead of removing its addresses.
    AddressDel,
    /// Instead of `umount`.
    Unmount,
    /// Proves that an instance elsewhere is dead, such as by switching a machine's power off.
    Fence,
}

impl HookStep {
    /// All steps, in lifecycle order.
    pub const ALL: [Self; 10] = [
        Self::Prepare,
        Self::Mount,
        Self::AddressAdd,
        Self::PreStart,
        Self::PostStart,
        Self::PreStop,
        Self::PostStop,
        Self::AddressDel,
        Self::Unmount,
        Self::Fence,
    ];

    /// Returns its name, as operators write it and as hooks get it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Prepare => "prepare",
            Self::Mount => "mount",
            Self::AddressAdd => "address_add",
            Self::PreStart => "pre_start",
            Self::PostStart => "post_start",
            Self::PreStop => "pre_stop",
            Self::PostStop => "post_stop",
            Self::AddressDel => "address_del",
            Self::Unmount => "unmount",
            Self::Fence => "fence",
        }
    }

    /// Returns the default timeout, in milliseconds.
    #[must_use]
    pub fn timeout_ms(self) -> u64 {
        match self {
            Self::AddressAdd | Self::AddressDel => 5_000,
            Self::Fence => 60_000,
            _ => 30_000,
        }
    }

    /// Returns the success codes of a stored hook that lists none. Such a hook predates feature level 31, when 4 meant
    /// "already done". That proves no death, because wget and others use 4 for a failure.
    #[must_use]
    pub fn unlisted_success_codes(self) -> &'static [u8] {
        if self == Self::Fence { &Hook::DEFAULT_SUCCESS_CODES } else { &[0, 4] }
    }

    /// Returns whether the step is part of stopping. Its failure must never lead to a start elsewhere without proof
    /// that the local instance is dead.
    #[must_use]
    pub fn is_stop_side(self) -> bool {
        matches!(self, Self::PreStop | Self::PostStop | Self::AddressDel | Self::Unmount)
    }
}

/// A server's resource limits, enforced by its own cgroup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceLimits {
    /// Memory, in bytes.
    pub memory_bytes: Option<u64>,
    /// Processor time, in hundredths of one processor.
    pub cpu_percent: Option<u32>,
    /// Processes and threads.
    pub processes: Option<u32>,
}

/// Whether and when a server returns to the first of its candidates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failback {
    /// Only when an operator moves the server.
    #[default]
    Manual,
    /// When that machine could have taken it for this long without a break, in milliseconds.
    AutoAfter(u64),
}

/// A periodic health check of a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    /// The probe to run.
    pub probe: Probe,
    /// The interval between probes, in milliseconds.
    pub interval_ms: u64,
    /// The timeout of one probe, in milliseconds.
    pub timeout_ms: u64,
    /// The number of consecutive failures after which the server counts as hung.
    pub misses: u32,
}

/// The condition that a health check tests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Probe {
    /// The process is alive.
    Process,
    /// A TCP connection to `host:port` opens.
    Tcp(String),
    /// An HTTP GET of this URL answers 2xx or 3xx.
    Http(String),
    /// A command exits with 0.
    Command {
        /// The program and its arguments.
        command: Vec<String>,
        /// Where it runs. The agent chooses if there is none.
        context: Option<CheckContext>,
    },
}

/// How a server is restarted after a crash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartPolicy {
    /// Restarts on the same machine within `per_ms`; after them it moves.
    pub in_place: u32,
    /// The window of `in_place`, in milliseconds.
    pub per_ms: u64,
    /// Waits before the restarts, in milliseconds; the last one repeats.
    pub backoff_ms: Vec<u64>,
    /// Failures in the whole cluster within `cluster_per_ms`; after them it goes only to untried machines, and is then
    /// given up. With 0, it is never given up.
    pub cluster: u32,
    /// The window of `cluster`, in milliseconds.
    pub cluster_per_ms: u64,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self {
            in_place: 3,
            per_ms: 10 * 60_000,
            backoff_ms: vec![0, 1_000, 2_000, 5_000, 10_000, 30_000],
            cluster: 0,
            cluster_per_ms: 60 * 60_000,
        }
    }
}

/// The timeouts that a spec leaves to its unit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InheritedTimeouts {
    /// Whether it has no `start_timeout`.
    pub start: bool,
    /// Whether it has no `stop_grace`.
    pub stop: bool,
}
