//! The resources in a server spec: floating addresses, mounts, hooks and limits.
//!
//! Invariants: every default is applied here, and is explicit when a spec is shown. An error names the key and the fix.

use std::collections::BTreeMap;
use std::net::IpAddr;

use leaseward_state::server::{Announce, FloatingAddress, Hook, HookStep, Mount, ResourceLimits};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::{Duration, Problem};
use crate::problem::invalid;
use crate::suggest;

const MIB: u64 = 1 << 20;

/// A floating IP address, configured only on the machine where the server runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VipFile {
    /// IPv4 or IPv6. With a prefix, as in `10.9.0.1/24`, the machine also joins that subnet.
    #[schema(example = "10.0.0.51")]
    pub(crate) ip: String,
    /// The network interface. Default: longest match in `machine.interfaces`, then in the interfaces' subnets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) interface: Option<String>,
    /// When to announce the address by ARP or neighbor advertisement. Default: `before_start`.
    #[serde(default)]
    pub(crate) announce: AnnounceFile,
    /// Send tickle ACKs, so that clients notice the move at once. Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) tickle: Option<bool>,
    /// `nft` drops the address's packets when the lease expires. Implied by `requires_fence` of F3, and by a higher one where nftables is installed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fence: Option<String>,
    /// Wait until no other host answers for the address. Turn it off with proxy ARP. Default: `true`.
    #[serde(default, skip_serializing_if = "is_on")]
    pub(crate) probe: Option<bool>,
}

// This default is not written, because older nodes and clients refuse the key.
fn is_on(flag: &Option<bool>) -> bool {
    *flag != Some(false)
}

/// When an address is announced.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AnnounceFile {
    /// Before the program is executed.
    #[default]
    BeforeStart,
    /// After the first successful health check.
    AfterReady,
}

/// A file system that is mounted only where the server runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MountFile {
    /// The device or remote path.
    #[schema(example = "/dev/mapper/pay")]
    pub device: String,
    /// Absolute path of the mount point, created if missing; not `/`, and without `..`.
    #[schema(example = "/srv/pay")]
    pub at: String,
    /// The file system type, as for `mount -t`.
    #[serde(rename = "type")]
    #[schema(example = "xfs")]
    pub fs_type: String,
    /// Mount options, as for `mount -o`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<String>,
}

/// A server lifecycle hook.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, expecting = "a program as { command = [\"/usr/bin/mount-data\"], timeout = \"10s\" }")]
pub struct HookFile {
    /// The program and its arguments.
    pub(crate) command: Vec<String>,
    /// Time after which the hook's process tree is killed. Default: 30s; 5s for address hooks; 60s for `fence`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) timeout: Option<Duration>,
    /// Exit codes that mean success, from 0 to 125. Default: 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<u32>>)]
    pub(crate) success_codes: Option<Vec<u8>>,
    /// The user to run as. Default: the agent's user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) user: Option<String>,
}

/// A server's resource limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LimitsFile {
    /// Memory in MiB, or a size. An out-of-memory kill ends all of the server's processes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::model::number::mebibytes")]
    pub memory_mib: Option<u64>,
    /// CPU time: 150 is one and a half CPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_percent: Option<u32>,
    /// Number of processes and threads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processes: Option<u32>,
}

impl VipFile {
    /// Returns the address, and its prefix length unless that covers only the address itself.
    pub(super) fn parse_ip(&self) -> Result<(IpAddr, Option<u8>), Box<Problem>> {
        let (ip, prefix) = self.ip.split_once('/').map_or((&*self.ip, None), |(ip, prefix)| (ip, Some(prefix)));
        let ip: IpAddr = ip.parse().map_err(|_| {
            invalid(format!("`vips.ip` must be an IP address, such as 10.0.0.51 or 10.0.0.51/24, not \"{}\"", self.ip))
        })?;
        let bits = if ip.is_ipv4() { 32 } else { 128 };
        let prefix = prefix.map_or(Some(bits), |text| text.parse().ok()).filter(|it| (1..=bits).contains(it));
        let prefix = prefix
            .ok_or_else(|| invalid(format!("`vips.ip`: the prefix of \"{}\" must be from 1 to {bits}", self.ip)))?;
        Ok((ip, (prefix < bits).then_some(prefix)))
    }

    pub(super) fn to_address(&self) -> Result<FloatingAddress, Box<Problem>> {
        let (ip, _) = self.parse_ip()?;
        let network_fence = match self.fence.as_deref() {
            None => false,
            Some("nft") => true,
            Some(other) => return Err(Box::new(suggest::unknown_word("address fence", other, &["nft"]))),
        };
        Ok(FloatingAddress {
            ip: ip.to_string(),
            interface: self.interface.clone(),
            announce: match self.announce {
                AnnounceFile::BeforeStart => Announce::BeforeStart,
                AnnounceFile::AfterReady => Announce::AfterReady,
            },
            tickle: self.tickle.unwrap_or(true),
            network_fence,
        })
    }

    pub(super) fn from_address(address: &FloatingAddress) -> Self {
        Self {
            ip: address.ip.clone(),
            interface: address.interface.clone(),
            announce: match address.announce {
                Announce::BeforeStart => AnnounceFile::BeforeStart,
                Announce::AfterReady => AnnounceFile::AfterReady,
            },
            tickle: Some(address.tickle),
            fence: address.network_fence.then(|| "nft".to_owned()),
            ..Self::default()
        }
    }
}

impl MountFile {
    pub(super) fn to_mount(&self) -> Result<Mount, Box<Problem>> {
        if self.at.split('/').any(|part| part == "..") {
            return Err(invalid(format!("`mounts.at` must be an absolute path without `..`, not \"{}\"", self.at)));
        }
        if self.fs_type.is_empty() {
            return Err(invalid("`mounts` needs a `type`"));
        }
        let (device, at, fs_type) = (self.device.clone(), self.at.clone(), self.fs_type.clone());
        Ok(Mount { device, at, fs_type, options: self.options.clone() })
    }

    pub(super) fn from_mount(mount: &Mount) -> Self {
        let Mount { device, at, fs_type, options } = mount.clone();
        Self { device, at, fs_type, options }
    }
}

impl LimitsFile {
    pub(super) fn to_limits(self) -> ResourceLimits {
        ResourceLimits {
            memory_bytes: self.memory_mib.map(|mib| mib.saturating_mul(MIB)),
            cpu_percent: self.cpu_percent,
            processes: self.processes,
        }
    }

    pub(super) fn from_limits(limits: ResourceLimits) -> Option<Self> {
        let shown = Self {
            memory_mib: limits.memory_bytes.map(|bytes| bytes / MIB),
            cpu_percent: limits.cpu_percent,
            processes: limits.processes,
        };
        (shown != Self::default()).then_some(shown)
    }
}

/// `start` and `stop` are the budgets that hooks must keep to: `start_timeout` and `stop_grace`.
pub(super) fn to_hooks(
    files: &BTreeMap<String, HookFile>,
    start: Duration,
    stop: Duration,
) -> Result<BTreeMap<HookStep, Hook>, Box<Problem>> {
    let names: Vec<_> = HookStep::ALL.iter().map(|step| step.name()).collect();
    let mut hooks = BTreeMap::new();
    for (name, file) in files {
        let Some(step) = HookStep::ALL.into_iter().find(|step| step.name() == name) else {
            return Err(Box::new(suggest::unknown_word("hook", name, &names)));
        };

        // A shell exits with 126 or more when the program could not run, or was killed.
        if file.success_codes.as_ref().is_some_and(|codes| codes.is_empty() || codes.iter().any(|code| *code > 125)) {
            return Err(invalid(format!("`hooks.{name}.success_codes` needs exit codes from 0 to 125, such as [0]")));
        }
        if file.command.first().is_none_or(|program| !program.starts_with('/')) {
            return Err(invalid(format!("`hooks.{name}.command` must start with the absolute path of a program")));
        }

        let (budget, key) = match step {
            HookStep::Mount | HookStep::AddressAdd | HookStep::PreStart => (start.millis(), "start_timeout"),
            HookStep::PreStop => (stop.millis(), "stop_grace"),
            _ => (u64::MAX, ""),
        };
        // A default timeout shrinks to fit the budget. An explicit timeout that exceeds it is an error.
        let timeout_ms = file.timeout.map_or(step.timeout_ms().min(budget.max(1)), Duration::millis);
        if timeout_ms > budget {
            let limit = Duration::from_millis(budget);
            return Err(invalid(format!(
                "`hooks.{name}.timeout` is longer than `{key}` ({limit}): raise `{key}` or lower the timeout"
            )));
        }

        // The codes are always stored, because a hook that lists none has those of an earlier release.
        let success_codes = Some(file.success_codes.clone().unwrap_or_else(|| Hook::DEFAULT_SUCCESS_CODES.to_vec()));
        hooks.insert(
            step,
            Hook { user: file.user.clone(), success_codes, ..Hook::new(file.command.clone(), timeout_ms) },
        );
    }
    Ok(hooks)
}

pub(super) fn from_hooks(hooks: &BTreeMap<HookStep, Hook>) -> BTreeMap<String, HookFile> {
    let file = |step: HookStep, hook: &Hook| HookFile {
        command: hook.command.clone(),
        timeout: Some(Duration::from_millis(hook.timeout_ms)),
        success_codes: Some(hook.success_codes.clone().unwrap_or_else(|| step.unlisted_success_codes().to_vec())),
        user: hook.user.clone(),
    };
    hooks.iter().map(|(step, hook)| (step.name().to_owned(), file(*step, hook))).collect()
}
