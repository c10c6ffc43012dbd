//! Chooses what a primitive's agent becomes: an address, a mount, a unit, an OCF resource or nothing.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use leaseward_state::server::{OcfResource, is_link_local};
use leaseward_state::unit::check_unit_name;

use super::cib::{Cib, Pairs};
use super::gaps;
use super::plan::Draft;
use crate::limits::TEXT_BYTES_MAX;
use crate::report::Gap;
use crate::spec::{Cidr, Millis, Mount, Ocf, Vip, floating_ip, is_interface};

/// The `class`, `provider` and `type` of a primitive.
#[derive(Clone, Copy)]
pub(super) struct Agent<'a> {
    pub(super) class: &'a str,
    pub(super) provider: &'a str,
    pub(super) kind: &'a str,
}

/// Each entry has agents, separated by spaces. A final `*` matches any end.
type Table = &'static [(&'static str, Gap)];

/// Agents that get no spec.
const WITHOUT_SPEC: Table = &[
    ("ping pingd ethmonitor ovsmonitor ifspeed Health* SysInfo storage-mon azure-events*", gaps::HEALTH),
    ("remote", gaps::REMOTE_NODE),
    ("NodeUtilization", gaps::CAPACITY),
    ("ClusterMon", gaps::ALERTS),
    (
        "controld o2cb clvm clvmd lvmlockd attribute corosync-qnetd lxd-info machine-info openstack-info",
        gaps::PART_OF_PACEMAKER,
    ),
];

/// Agents whose spec is unsafe, besides those for storage and guests.
const UNSAFE: Table = &[
    (
        "aws-vpc-* awseip awsvip gcp-vpc-* aliyun-vpc-* ocivip openstack-floating-ip openstack-virtual-ip powervs-*",
        gaps::CLOUD_ADDRESS,
    ),
    (
        "Stateful galera mariadb SAPInstance rabbitmq-cluster rabbitmq-server-ha redis pgsqlms SAPHana* conntrackd",
        gaps::NEEDS_PACEMAKER,
    ),
];

/// A server of these file systems arbitrates between its clients, so two mounts do not corrupt them.
const NETWORK_FILE_SYSTEMS: [&str; 9] =
    ["nfs", "nfs4", "cifs", "smb3", "smbfs", "glusterfs", "ceph", "lustre", "tmpfs"];

/// How long a lost machine gets to finish its writes to such a file system.
const NETWORK_GRACE: Millis = Millis(30_000);

impl Agent<'_> {
    fn find(&self, table: Table) -> Option<Gap> {
        let matches =
            |name: &str| name.strip_suffix('*').map_or(name == self.kind, |start| self.kind.starts_with(start));
        table.iter().find(|(names, _)| self.class == "ocf" && names.split(' ').any(matches)).map(|(_, gap)| *gap)
    }

    /// Returns why the resource gets no spec, if it gets none.
    pub(super) fn without_spec(&self) -> Option<Gap> {
        if self.class == "stonith" { Some(gaps::STONITH) } else { self.find(WITHOUT_SPEC) }
    }
}

/// The addresses and units that servers already have.
pub(super) type ClaimedResources = BTreeSet<String>;

pub(super) fn translate(
    cib: &mut Cib<'_>,
    agent: Agent<'_>,
    parameters: &Pairs<'_>,
    draft: &mut Draft,
    claimed: &mut ClaimedResources,
) {
    // Which disk or address a conditional parameter names is unknown.
    parameters.conditional.iter().for_each(|id| cib.directives.mark_unsafe(*id, gaps::CONDITIONAL, &mut draft.server));
    if parameters.by_name.iter().map(|(name, pair)| name.len() + pair.value.len() + 8).sum::<usize>() > TEXT_BYTES_MAX {
        cib.directives.cover(draft.id);
        return draft.placeholder(cib, gaps::TOO_LONG);
    }

    let translated = match (agent.class, agent.provider, agent.kind) {
        ("ocf", "heartbeat", "IPaddr" | "IPaddr2" | "IPv6addr") => address(cib, parameters, draft, claimed),
        ("ocf", "heartbeat", "Filesystem") => mount(cib, parameters, draft),
        ("ocf", ..) => ocf(cib, agent, parameters, draft),
        ("systemd" | "service" | "lsb", ..) => unit(cib, agent, parameters, draft, claimed),
        _ => Err(gaps::CLASS),
    };
    if let Err(gap) = translated {
        parameters
            .by_name
            .values()
            .for_each(|pair| cib.directives.not_needed(pair.id, "the spec is only a placeholder"));
        draft.placeholder(cib, gap);
    }
}

/// Classifies each parameter by the lists of its name, which are separated by spaces.
fn classify(
    cib: &mut Cib<'_>,
    parameters: &Pairs<'_>,
    (used, key): (&str, &'static str),
    (unused, reason): (&str, &'static str),
) {
    for (name, pair) in &parameters.by_name {
        let is_in = |list: &str| list.split(' ').any(|known| known == name);
        if is_in(used) {
            cib.directives.translated(pair.id, key);
        } else if is_in(unused) {
            cib.directives.not_needed(pair.id, reason);
        } else {
            cib.directives.needs_work(pair.id, gaps::PARAMETER);
        }
    }
}

fn address(
    cib: &mut Cib<'_>,
    parameters: &Pairs<'_>,
    draft: &mut Draft,
    claimed: &mut ClaimedResources,
) -> Result<(), Gap> {
    let text = parameters.value("ip").or(parameters.value("ipv6addr")).unwrap_or_default();
    let ip = text.trim().split('/').next().and_then(floating_ip).ok_or(gaps::INCOMPLETE)?;
    // `eth0:1` is an interface with a label.
    let interface = parameters.value("nic").and_then(|nic| nic.split(':').next()).filter(|nic| !nic.is_empty());
    if !interface.map_or(!is_link_local(ip), is_interface) {
        return Err(gaps::INCOMPLETE);
    }
    let masks = [parameters.value("cidr_netmask"), parameters.value("netmask"), text.split('/').nth(1)];
    let mask = masks.into_iter().flatten().map(str::trim).find(|mask| !mask.is_empty());
    let prefix = mask.map(|mask| prefix_length(ip, mask).ok_or(gaps::INCOMPLETE)).transpose()?;
    if draft.server.per_machine {
        return Err(gaps::CLONED_ADDRESS);
    }
    let zone = interface.filter(|_| is_link_local(ip)).unwrap_or_default();
    if !claimed.insert(format!("{ip}%{zone}")) {
        return Err(gaps::DUPLICATE_RESOURCE);
    }

    let prefix = prefix.filter(|_| parameters.flag("noprefixroute") != Some(true));
    draft.server.vips.push(Vip { ip: Cidr { ip, prefix }, interface: interface.map(str::to_owned) });
    let unused = "broadcast iflabel arp_interval arp_count arp_count_refresh arp_bg arp_mac arp_sender \
                  send_arp_opts flush_routes run_arping nodad preferred_lft monitor_retries";
    let reason = "the agent adds the address without a label, and announces it";
    classify(cib, parameters, ("ip ipv6addr nic cidr_netmask netmask noprefixroute", "`vips`"), (unused, reason));

    // These are needless only with their default values.
    for (name, default, gap) in [
        ("arp_count_refresh", "0", gaps::ANNOUNCEMENT),
        ("arp_sender", "send_arp", gaps::ANNOUNCEMENT),
        ("send_arp_opts", "", gaps::ANNOUNCEMENT),
        ("arp_mac", "ffffffffffff", gaps::ANNOUNCEMENT),
        ("preferred_lft", "forever", gaps::PARAMETER),
    ] {
        if let Some(pair) = parameters.by_name.get(name).filter(|pair| !["", default].contains(&pair.value)) {
            cib.directives.needs_work(pair.id, gap);
        }
    }
    Ok(())
}

/// Reads `24` or `255.255.255.0`.
fn prefix_length(ip: IpAddr, mask: &str) -> Option<u8> {
    let length = match mask.parse().map(Ipv4Addr::to_bits) {
        Ok(bits) if bits.leading_ones() == bits.count_ones() => u8::try_from(bits.count_ones()).ok()?,
        _ => mask.parse().ok()?,
    };
    (1..=if ip.is_ipv4() { 32 } else { 128 }).contains(&length).then_some(length)
}

fn mount(cib: &mut Cib<'_>, parameters: &Pairs<'_>, draft: &mut Draft) -> Result<(), Gap> {
    let value = |name| parameters.value(name).map(str::trim).filter(|value| !value.is_empty()).ok_or(gaps::INCOMPLETE);
    let device = value("device")?;
    let at = value("directory")?.trim_end_matches('/');
    let kind = value("fstype")?;
    if !at.starts_with('/') || at.split('/').any(|part| part == "..") {
        return Err(gaps::INCOMPLETE);
    }
    // The agent passes these as options of `mount`.
    let device = match device.split_at_checked(2) {
        Some(("-U", uuid)) => format!("UUID={}", uuid.trim()),
        Some(("-L", label)) => format!("LABEL={}", label.trim()),
        _ => device.to_owned(),
    };
    let options = value("options").unwrap_or_default().split(',').filter(|option| !option.is_empty());
    let mount =
        Mount { device, at: at.to_owned(), kind: kind.to_owned(), options: options.map(str::to_owned).collect() };

    // A Lustre server mounts a block device, and its clients mount a remote path.
    let is_remote =
        NETWORK_FILE_SYSTEMS.contains(&kind) && !mount.device.starts_with("/dev/") && !mount.device.contains('=');
    if is_remote || mount.options.iter().any(|option| option == "bind") {
        draft.server.grace = Some(NETWORK_GRACE);
    } else {
        // F4 keeps the spec safe even if the user only deletes its `todo`.
        draft.server.requires_fence = Some("F4");
        let gap = if draft.server.per_machine { gaps::CLUSTER_FILE_SYSTEM } else { gaps::SHARED_DISK };
        cib.directives.mark_unsafe(draft.id, gap, &mut draft.server);
    }

    draft.server.mounts.push(mount);
    let unused = "force_unmount fast_stop signal_delay term_signals kill_signals statusfile_prefix";
    let reason = "the agent ends the server's processes, unmounts, and verifies that";
    classify(cib, parameters, ("device directory fstype options", "`mounts`"), (unused, reason));
    if parameters.flag("force_unmount") != Some(false) {
        cib.directives.needs_work(draft.id, gaps::BUSY_MOUNT);
    }
    Ok(())
}

fn unit(
    cib: &mut Cib<'_>,
    agent: Agent<'_>,
    parameters: &Pairs<'_>,
    draft: &mut Draft,
    claimed: &mut ClaimedResources,
) -> Result<(), Gap> {
    let has_type = [".service", ".socket", ".target", ".mount", ".timer", ".path"]
        .iter()
        .any(|suffix| agent.kind.ends_with(suffix));
    let unit = if has_type { agent.kind.to_owned() } else { format!("{}.service", agent.kind) };
    check_unit_name(&unit).map_err(|_| gaps::CLASS)?;
    if !claimed.insert(unit.clone()) {
        return Err(gaps::DUPLICATE_RESOURCE);
    }

    if agent.class == "lsb" {
        cib.directives.needs_work(draft.id, gaps::INIT_SCRIPT);
    }
    // The work of these units is done by the kernel or by another daemon, so killing their processes stops nothing.
    let outlives =
        ["nfs-server", "nfs-kernel-server", "nfsserver", "nfs", "drbd", "target", "iscsi", "libvirtd", "docker"];
    if unit.strip_suffix(".service").is_some_and(|name| outlives.contains(&name)) && !draft.server.per_machine {
        draft.server.requires_fence = Some("F4");
        cib.directives.mark_unsafe(draft.id, gaps::OUTLIVES, &mut draft.server);
    }
    draft.server.unit = Some(unit);
    parameters.by_name.values().for_each(|pair| cib.directives.needs_work(pair.id, gaps::PARAMETER));
    Ok(())
}

fn ocf(cib: &mut Cib<'_>, agent: Agent<'_>, parameters: &Pairs<'_>, draft: &mut Draft) -> Result<(), Gap> {
    let is_word = |text: &str| {
        text.len() < 256
            && text.starts_with(|c| c != '.')
            && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
    };
    if !is_word(agent.provider) || !is_word(agent.kind) {
        return Err(gaps::CLASS);
    }

    let mut ocf = Ocf { agent: format!("{}:{}", agent.provider, agent.kind), ..Ocf::default() };
    for (name, pair) in &parameters.by_name {
        if is_word(name) {
            ocf.params.insert(name.clone(), pair.value.to_owned());
            cib.directives.translated(pair.id, "`ocf.params`");
        }
        // `lrm://` stands for a secret that Pacemaker keeps outside the CIB.
        if !is_word(name) || pair.value == "lrm://" {
            cib.directives.mark_unsafe(pair.id, gaps::BAD_VALUE, &mut draft.server);
        }
    }
    draft.server.ocf = Some(ocf);

    // An agent of another provider, such as Lustre's, shows by its parameters that it manages a disk.
    let has_disk = parameters.by_name.values().any(|pair| pair.value.starts_with("/dev/") && pair.value != "/dev/null");
    let outlives = has_disk || OcfResource::is_storage_or_guest(agent.kind);
    if let Some(gap) = agent.find(UNSAFE).or(outlives.then_some(gaps::OUTLIVES)) {
        draft.server.requires_fence = (gap == gaps::OUTLIVES).then_some("F4");
        cib.directives.mark_unsafe(draft.id, gap, &mut draft.server);
    }
    Ok(())
}
