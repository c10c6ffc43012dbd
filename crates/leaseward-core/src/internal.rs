//! Unstable: items that only Leaseward's other crates and its simulation need. They may change in any release.

#[cfg(feature = "fuzzing")]
pub mod fuzzing;

use std::time::Duration;

use leaseward_state::SessionId;

pub use crate::agent::address_book::AddressBook;
pub use crate::agent::identity::saved_machine_name;
pub use crate::agent::own_node::OwnNode;
pub use crate::agent::reports::send_reports;
pub use crate::authorities::{Authorities, certificate_expiries, expiring_certificates};
pub use crate::background::Background;
use crate::client::Client;
use crate::client::clock::Moment;
pub use crate::client::cluster_id::{pin_conflict, read_id};
use crate::client::keepalive::{Keeper, KeeperOptions};
pub use crate::client::lockout::{Admission, lockout_repair, try_certificate};
use crate::cluster::{self, Cluster};
pub use crate::config::leader::adopt::member_private_mode;
pub use crate::config::leader::rollouts::run_rollouts;
pub use crate::content::shared::{download_all, upload_all};
pub use crate::content::{PreparedVersion, QuorumContent};
pub use crate::notify::leader::{LostVersions, run_notifications};
pub use crate::notify::term::Sender;
pub use crate::problems::links::watch_links;
pub use crate::problems::quorum::watch_quorum;
pub use crate::server::agent::grants::sweep;
pub use crate::server::agent::kills::Kills;
pub use crate::server::agent::server_loop::{LoopContext, ServerLoop, Wakeup};
pub use crate::server::agent::supervise::Supervise;
pub use crate::server::leader::fence_hook::{HookRunner, LostInstance, run_fence_hooks};
pub use crate::server::outage;
pub use crate::service::agent::run_services;
pub use crate::service::hosts::{HostCommand, HostPhase, ServiceHost, ServiceHosts};
pub use crate::singleton::RestartBackoff;
pub use crate::timer::dialect::{check_zone, make_portable, schedule_warnings};
pub use crate::timer::leader::run_timers;
pub use crate::voter::Voter;
pub use crate::voter::security::{Administrator, JOIN_TOKEN_TTL, finish_init, kept_ca, numbered, retire_certificate};
pub use crate::webhook::{DeliveryError, check_webhook, webhook_origin};

/// Backups, and the restore and recovery of a data directory.
pub mod backup {
    pub use crate::voter::backup::check::{VerifiedBackup, examine};
    pub use crate::voter::backup::format::append_ca;
    pub use crate::voter::backup::recover::{back_up, recover, recover_in_place};
    pub use crate::voter::backup::restore::{Progress, rehearse, restore, restore_with};
    pub use crate::voter::backup::schedule::{BackupSchedule, SealCa};
    pub use crate::voter::backup::{Backup, Contents, Recovered, Restored, verify};
}

/// Spreads the agents' connections over the voters.
pub mod balance {
    pub use crate::client::balance::{Balancer, rank};
}

/// Gets and renews a machine's certificate.
pub mod enrolment {
    pub use crate::client::enrolment::{Applicant, keep_current};
}

/// The defaults that other crates share.
pub mod limits {
    pub use crate::limits::{BLOB_PIN_DURATION, COMPARE_CLUSTERS_WITHIN, TTL, WRITE_WITHIN};
}

/// The list of problems, and the descriptions that it shares with the API's views.
pub mod problems {
    pub use crate::problems::advice::{
        check_timeout_warning, database_risks, open_access_warning, reload_warning, reload_warning_among,
    };
    pub use crate::problems::fencing::fencing_problems;
    pub use crate::problems::kinds::{KINDS, Kind};
    pub use crate::problems::objects::{OVERDUE_MS, overdue_ms, restore_wait};
    pub use crate::problems::servers::{
        fit_counts, halt, is_reported_failed, is_unreachable, link_outage, status_text,
    };
    pub use crate::problems::services::{ServiceStage, force_command, replica_failure, service_status};
    pub use crate::problems::specs::timer_obstacles;
    pub use crate::problems::text::duration_text;
    pub use crate::problems::{Sources, list};
    pub use crate::survey::{NodeResponse, Survey, SurveyedNode};
}

/// Machines that are reached by ssh.
pub mod remote {
    pub use crate::remote::{MANAGER_LABEL, control, local_end, remote_end, ssh};
}

/// The network side of an agent, for benchmarks.
pub mod simulated {
    pub use crate::agent::simulated::{Polls, content, keepalive};
}

/// Like [`Cluster::with_client`], with a name that does not depend on the process ID.
#[must_use]
pub fn named_cluster(client: Client, name: &str) -> Cluster {
    cluster::named(client, name.to_owned())
}

/// Returns how long before its session's deadline a machine begins to stop its servers.
#[must_use]
pub fn agent_stop_budget(ttl: Duration, has_control_script: bool) -> Duration {
    crate::server::outage::stop_budget(ttl, has_control_script)
}

/// Returns how long before its deadline a lease is reported as lost, unless its program chooses.
#[must_use]
pub fn default_stop_budget(ttl: Duration) -> Duration {
    crate::client::acquire::default_stop_budget(ttl)
}

/// Like [`Keeper::start`], and renews as the manager of a machine with a control script does.
#[must_use]
pub fn control_script_keepalive(client: Client, session: SessionId, ttl: Duration, sent: Moment) -> Keeper {
    Keeper::start_with(KeeperOptions::control_script(), client, session, ttl, sent)
}
