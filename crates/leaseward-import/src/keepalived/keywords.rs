//! Classifies the keywords that add nothing to a spec.

use super::gaps;
use super::tree::Directive;
use crate::report::{Directives, Gap};

/// Each entry has keywords, separated by spaces. A final `*` matches any end.
type Table<T> = &'static [(&'static str, T)];

/// These are consulted first, so they are exceptions to the patterns in [`NOT_NEEDED`].
const GAPS: Table<Gap> = &[
    ("virtual_server virtual_server_group lvs_sync_daemon lvs_timeouts SSL", gaps::LOAD_BALANCER),
    ("virtual_rules", gaps::RULES),
    ("static_ipaddress static_routes static_rules track_group", gaps::STATIC),
    ("net_namespace vrf", gaps::NAMESPACE),
    ("use_vmac use_vmac_addr use_ipvlan", gaps::VIRTUAL_MAC),
    ("no_accept", gaps::NO_ACCEPT),
    ("vrrp_strict strict_mode", gaps::STRICT),
    ("down_timer_adverts vrrp_down_timer_adverts", gaps::FAILOVER_TIME),
    ("garp_master_refresh vrrp_garp_master_refresh garp_extra_if vrrp_garp_extra_if", gaps::REFRESH),
    ("interface_up_down_delays", gaps::LINK_DELAY),
    ("enable_snmp_*", gaps::SNMP),
    ("track_src_ip track_file vrrp_track_file track_bfd bfd_instance", gaps::TRACKER),
    (
        "notify_fifo* vrrp_notify_fifo* lvs_notify_fifo* notify_master_rx_lower_pri notify_deleted startup_script \
         shutdown_script enable_traps enable_dbus",
        gaps::EVENTS,
    ),
];

const NOT_NEEDED: Table<&str> = &[
    ("authentication auth_hmac auth_type auth_pass", "the cluster's certificates authenticate the machines"),
    (
        "router_id version vrrp_version native_ipv6 mcast_* unicast_* check_unicast_src old_unicast_checksum \
         v3_checksum_as_v2 skip_check_adv_addr lower_prio_no_advert higher_prio_send_advert \
         owner_ignore_adverts timer_expired_backup thread_timer_expired kernel_rx_buf_size \
         vrrp_mcast_* vrrp_skip_check_adv_addr vrrp_check_unicast_src vrrp_lower_prio_no_advert \
         vrrp_higher_prio_send_advert vrrp_owner_ignore_adverts vrrp_rx_bufs_* \
         log_unknown_vrids disable_local_igmp no_virtual_ipaddress \
         notify_priority_changes vrrp_notify_priority_changes",
        "the cluster's leases replace VRRP",
    ),
    (
        "garp_* gna_interval vrrp_garp_* vrrp_gna_interval vrrp_min_garp vmac_* vrrp_vmac_*",
        "the agent announces each address itself",
    ),
    ("dynamic_interfaces default_interface", "the agent watches the links of the addresses itself"),
    ("linkbeat_*", "the agent also notices a dead link by the silence of its neighbours"),
    ("accept", "the machine that has the address accepts packets for it"),
    ("promote_secondaries", "the agent removes an address without affecting the others"),
    ("init_fail", "a machine counts as healthy only after its check has passed"),
    ("notification_email* smtp_* no_email_faults no_checker_emails", "it matters only with smtp_alert"),
    ("lvs_* checker_* rs_init_notifies nftables_ipvs* net_namespace_ipvs", "it matters only with virtual_server"),
    (
        "enable_script_security set_supplementary_groups debug instance use_pid_dir child_wait_time process_name* \
         vrrp_process_name bfd_* use_symlink_paths max_auto_priority min_auto_priority_delay vrrp_priority vrrp_no_swap \
         vrrp_rt_priority vrrp_cpu_affinity vrrp_rlimit_* vrrp_iptables vrrp_ipsets namespace_with_ipsets nftables* \
         vrrp_netlink_* process_monitor_* snmp_* dbus_* umask random_seed reload_* include_check \
         config_save_dir tmp_config_directory data_use_instance json_* iproute_* state_dump_file stats_dump_file \
         startup_script_timeout shutdown_script_timeout fifo_write_vrrp_states_on_reload",
        "it configures keepalived's own process",
    ),
];

fn find<T: Copy>(table: Table<T>, keyword: &str) -> Option<T> {
    let matches =
        |pattern: &str| pattern.strip_suffix('*').map_or(pattern == keyword, |start| keyword.starts_with(start));
    table.iter().find(|(patterns, _)| patterns.split(' ').any(matches)).map(|(_, value)| *value)
}

/// Classifies a directive and its block. An unknown keyword stays unclassified, so the report lists it.
pub(super) fn classify(directive: &Directive, directives: &mut Directives) {
    let (id, keyword) = (directive.id, directive.keyword());
    if let Some(gap) = find(GAPS, keyword) {
        match harmless_reason(directive, gap) {
            Some(reason) => directives.not_needed(id, reason),
            None => directives.needs_work(id, gap),
        }
    } else if let Some(reason) = find(NOT_NEEDED, keyword) {
        directives.not_needed(id, reason);
    }
    directives.cover(id);
}

/// Returns why a keyword of [`GAPS`] needs no work with this value, if it needs none.
fn harmless_reason(directive: &Directive, gap: Gap) -> Option<&'static str> {
    match (gap, directive.value()) {
        (gaps::RULES | gaps::STATIC, None) if directive.children.is_empty() => Some("the block is empty"),
        (gaps::STRICT, Some("false" | "off" | "no")) | (gaps::FAILOVER_TIME, Some("3")) => Some("this is the default"),
        (gaps::REFRESH, _) => {
            let seconds: u32 = directive.words.last()?.parse().ok()?;
            (seconds == 0 || seconds >= 60).then_some("the agent announces each address itself")
        }
        _ => None,
    }
}
