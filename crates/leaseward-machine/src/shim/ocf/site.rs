//! Where an OCF agent runs, and which of its processes end with the server.
//!
//! Agents are written for the host: they mount, call `systemctl` and look for other programs' processes. In a server's
//! namespaces, such an agent can report success for a mount that nothing else sees. So only the agents that are known
//! to do no more than run a daemon get namespaces.
//!
//! Invariant: on the host, no `stop` action begins while a process of an interrupted action is found. That process could
//! otherwise activate the resource again.

use std::time::Duration;

use leaseward_state::server::{OcfResource, ServerKind};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgid, getpgrp};
use serde::{Deserialize, Serialize};

use crate::limits::TREE_KILL_WAIT;
use crate::os::clock::BootInstant;
use crate::os::process::processes;
use crate::shim::protocol::{Order, Work};

/// The agents of the provider `heartbeat` that only run a daemon.
const DAEMONS: &str = "anything apache asterisk azure-lb dovecot garbd gcp-ilb jboss jira kamailio minio mysql \
    mysql-proxy nagios named nginx pgagent pgsql postfix pound proftpd Pure-FTPd redis rsyncd rsyslog slapd \
    SphinxSearchDaemon Squid syslog-ng varnish vsftpd zabbixserver";

/// Where the actions of an OCF resource run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::shim) enum Site {
    /// In the server's namespaces, like a command.
    Fence,
    /// On the host. Init and the shim kill the daemons as at fence level F0.
    Host,
    /// On the host. The daemons, such as `iscsid`, may serve other resources, and `stop` may need them, so they stay.
    Storage,
}

impl Site {
    /// Returns where a new run takes place. That is the fence for anything but an OCF resource.
    pub(in crate::shim) fn of(order: &Order) -> Self {
        let Work::Server { spec, .. } = &order.work else { return Self::Fence };
        let ServerKind::Ocf(resource) = &spec.kind else { return Self::Fence };
        Self::of_agent(&resource.agent)
    }

    fn of_agent(agent: &str) -> Self {
        match agent.split_once(':').unwrap_or_default() {
            (_, kind) if OcfResource::is_storage_or_guest(kind) => Self::Storage,
            ("heartbeat", kind) if DAEMONS.split(' ').any(|daemon| daemon == kind) => Self::Fence,
            _ => Self::Host,
        }
    }
}

/// A variable by which processes on the host are found, even after init and the shim have died.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::shim) enum Mark {
    /// The `start` action, and the daemons that it leaves.
    Start,
    /// Every other process of the run.
    Run,
}

impl Mark {
    /// Returns the variable's name and value.
    pub(in crate::shim) fn variable(self, order: &Order) -> (String, String) {
        let Order { server, token, deadline, .. } = order;
        ("LEASEWARD_OCF_RUN".to_owned(), format!("{server}:{token}:{}:{self:?}", deadline.0))
    }
}

/// Kills the processes that have one of these marks, with their process groups, and waits until they have exited.
pub(super) fn kill_marked(order: &Order, marks: &[Mark]) -> Result<(), String> {
    let marks: Vec<_> =
        marks.iter().map(|mark| mark.variable(order)).map(|(name, id)| format!("{name}={id}")).collect();
    let is_marked = |pid: &u32| {
        let variables = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        variables.split(|byte| *byte == 0).any(|variable| marks.iter().any(|mark| mark.as_bytes() == variable))
    };
    let (until, mut was_empty) = (BootInstant::now() + TREE_KILL_WAIT, false);
    loop {
        let all = processes().map_err(|e| format!("list the processes: {e}"))?;
        let marked: Vec<_> = all.into_iter().filter(is_marked).collect();
        for pid in marked.iter().map(|pid| Pid::from_raw(pid.cast_signed())) {
            let group = getpgid(Some(pid)).ok().filter(|group| group.as_raw() > 1 && *group != getpgrp());
            let _ = (group.map(|group| killpg(group, Signal::SIGKILL)), kill(pid, Signal::SIGKILL));
        }

        // A process shows no variables during an `exec`, so an empty result is confirmed.
        if std::mem::replace(&mut was_empty, marked.is_empty()) && marked.is_empty() {
            return Ok(());
        }
        if !marked.is_empty() && BootInstant::now() > until {
            return Err(format!("the OCF agent's processes {marked:?} have not exited after SIGKILL"));
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_daemons_get_namespaces() {
        for (site, agents) in [
            (Site::Fence, "heartbeat:anything heartbeat:mysql-proxy heartbeat:SphinxSearchDaemon"),
            (Site::Host, "acme:pool acme:nginx heartbeat:pool heartbeat:portblock"),
            (Site::Storage, "heartbeat:LVM-activate heartbeat:Filesystem heartbeat:nfsserver lustre:ZFS linbit:drbd"),
        ] {
            for agent in agents.split(' ') {
                assert_eq!(Site::of_agent(agent), site, "{agent}");
            }
        }
    }
}
