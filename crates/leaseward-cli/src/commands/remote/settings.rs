//! Settings of `leaseward remote run`, from a TOML file or, for one machine, from flags.
//!
//! Invariants: unknown keys are rejected, ssh can never parse a destination as an option, and machine names are unique.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward::MachineName;
use leaseward_core::internal::remote::control::ControlConfig;
use leaseward_core::internal::remote::local_end::SshTunnel;
use leaseward_core::internal::remote::ssh::Ssh;
use leaseward_raft::tls::TlsFiles;
use leaseward_state::{Code, value};
use serde::Deserialize;

use crate::args::RemoteRun;
use crate::output::diagnostic::Diagnostic;
use crate::settings::{DurationSetting, Log, file};

/// The command that starts the agent on a remote machine.
const COMMAND: &str = "leaseward remote agent";

/// The file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RemoteSettings {
    /// Peer addresses of voters.
    #[serde(deserialize_with = "crate::value::peers")]
    pub(super) join: Vec<String>,
    /// The machines' certificates, and the state of those with a control script. Default: `/var/lib/leaseward/remote`.
    #[serde(default = "data")]
    #[serde(deserialize_with = "crate::value::path")]
    pub(super) data: PathBuf,
    #[serde(default)]
    pub(super) tls: Tls,
    #[serde(default)]
    pub(super) log: Log,
    /// The machines.
    pub(super) remote: Vec<Remote>,
}

/// Encryption. Each machine's credentials are in its own directory below `data`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Tls {
    /// Allow unencrypted connections beyond loopback. Default: `false`.
    pub(super) plain: bool,
}

/// A machine.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Remote {
    /// The machine's name in the cluster.
    machine: String,
    /// SSH destination, which must always lead to the same host.
    destination: String,
    /// Join token, used while the machine has no valid certificate.
    #[serde(default, deserialize_with = "crate::value::optional_path")]
    join_token_file: Option<PathBuf>,
    /// Arguments for `ssh`, which also reads its own configuration.
    #[serde(default)]
    options: Vec<String>,
    /// Starts the remote agent. A forced command overrides it. Default: `leaseward remote agent`.
    #[serde(default = "command")]
    command: String,
    /// Path of a control script to use instead of an agent. The keys below apply only with it.
    control: Option<String>,
    /// TTL of the machine's session; at least 400 ms. Default: `3s`.
    #[serde(default = "ttl")]
    lease_ttl: DurationSetting,
    /// Time between status checks; raised to 100 ms if lower. Default: `1s`.
    #[serde(default = "poll")]
    poll: DurationSetting,
    /// Labels for placement.
    #[serde(default)]
    labels: BTreeMap<String, String>,
    /// Total weight of the machine's servers. Default: unlimited.
    capacity: Option<u32>,
    /// Servers that may start at once; 0 is unlimited. Default: `0`.
    #[serde(default)]
    start_slots: u32,
}

fn data() -> PathBuf {
    "/var/lib/leaseward/remote".into()
}

fn command() -> String {
    COMMAND.to_owned()
}

fn ttl() -> DurationSetting {
    DurationSetting(Duration::from_secs(3))
}

fn poll() -> DurationSetting {
    DurationSetting(Duration::from_secs(1))
}

/// One machine, ready to be managed.
#[derive(Debug, Clone)]
pub(crate) enum ManagedMachine {
    /// The machine runs a Leaseward agent, which connects through SSH.
    SshTunnel(SshTunnel),
    /// With a control script.
    Control(Box<ControlConfig>),
}

impl RemoteSettings {
    /// Builds the settings from the arguments.
    pub(super) fn from_arguments(arguments: &RemoteRun) -> Result<Self, Diagnostic> {
        if let Some(path) = &arguments.config {
            let text = leaseward_os::read_text(path).map_err(|error| {
                Diagnostic::new(Code::LocalFile, format!("cannot read {}: {error}", path.display()))
            })?;
            let settings = Self::parse(&text, path)?;
            settings.machines().map_err(|error| file::locate(&text, path.display(), error))?;
            return Ok(settings);
        }

        let (Some(machine), Some(destination)) = (&arguments.machine, &arguments.to) else {
            return Err(Diagnostic::new(Code::BadValue, "no machine specified")
                .hint("use --machine and --to, or a settings file with --config"));
        };
        let remote = Remote {
            machine: machine.clone(),
            destination: destination.clone(),
            join_token_file: arguments.join_token_file.clone(),
            options: arguments.ssh_option.clone(),
            command: command(),
            control: arguments.control.clone(),
            lease_ttl: DurationSetting(arguments.ttl),
            poll: DurationSetting(arguments.poll),
            labels: BTreeMap::new(),
            capacity: None,
            start_slots: 0,
        };

        let join = arguments
            .join
            .iter()
            .filter(|address| !address.is_empty())
            .map(|address| value::address(address, value::PEER_PORT));
        Ok(Self {
            join: join
                .collect::<Result<_, _>>()
                .map_err(|error| Diagnostic::new(Code::BadValue, format!("--join: {error}")))?,
            data: arguments.data.clone(),
            tls: Tls { plain: arguments.plain },
            log: Log::default(),
            remote: vec![remote],
        })
    }

    fn parse(text: &str, path: &Path) -> Result<Self, Diagnostic> {
        file::parse(text, path.display(), "see docs/how-to/ssh.md for the file format")
    }

    /// Returns where a machine's credentials and its join token are.
    pub(super) fn credentials_of(&self, machine: &MachineName) -> (TlsFiles, Option<PathBuf>) {
        let remote = self.remote.iter().find(|remote| remote.machine == machine.as_str());
        (
            TlsFiles::in_dir(self.data.join(machine.as_str()).join("tls")),
            remote.and_then(|remote| remote.join_token_file.clone()),
        )
    }

    /// Validates the settings, and returns the machines.
    pub(crate) fn machines(&self) -> Result<Vec<ManagedMachine>, Diagnostic> {
        let bad = |key: &str, reason: String| Err(Diagnostic::new(Code::BadValue, format!("{key}: {reason}")));
        if self.join.is_empty() {
            return bad("join", "at least one voter address is required".into());
        }

        let mut names = BTreeSet::new();
        let mut machines = Vec::new();
        for remote in &self.remote {
            let machine = MachineName::new(remote.machine.clone())
                .map_err(|error| Diagnostic::new(Code::Invalid, format!("remote.machine: {error}")))?;
            if !names.insert(machine.clone()) {
                return bad("remote.machine", format!("{machine} is listed twice"));
            }
            if remote.destination.is_empty() || remote.destination.starts_with('-') {
                return bad("remote.destination", format!("{:?} is not a valid SSH destination", remote.destination));
            }
            let ttl = remote.lease_ttl.0;
            if ttl < Duration::from_millis(leaseward_state::limits::TTL_MS_MIN * 2) {
                let reason = format!("remote.lease_ttl: {ttl:?} is below the minimum of 400 ms");
                return Err(Diagnostic::new(Code::TtlOutOfRange, reason));
            }

            let mut ssh = Ssh::new(remote.destination.clone());
            ssh.options.clone_from(&remote.options);
            machines.push(match &remote.control {
                None => ManagedMachine::SshTunnel(SshTunnel { machine, ssh, command: remote.command.clone() }),
                Some(control) => ManagedMachine::Control(Box::new(ControlConfig {
                    data: self.data.join(machine.as_str()),
                    machine,
                    ssh,
                    control: control.clone(),
                    ttl,
                    poll: remote.poll.0.max(Duration::from_millis(100)),
                    labels: remote.labels.clone(),
                    capacity: remote.capacity,
                    start_slots: remote.start_slots,
                })),
            });
        }
        Ok(machines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machines(remotes: &str) -> Result<usize, String> {
        let text = format!("join = [\"127.0.0.1:1\"]\n{remotes}");
        let settings = RemoteSettings::parse(&text, Path::new("remote.toml"));
        settings.and_then(|settings| settings.machines()).map(|all| all.len()).map_err(|error| error.code)
    }

    #[test]
    fn how_to_example_is_valid() {
        let page = include_str!("../../../../../docs/how-to/ssh.md");
        let text = page.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next()).expect("a file");
        let settings = RemoteSettings::parse(text, Path::new("remote.toml")).expect("it parses");
        assert_eq!(settings.machines().expect("good").len(), 2);
    }

    #[test]
    fn invalid_settings_are_refused() {
        let remote_table = "[[remote]]\nmachine = \"pay\"\ndestination = \"pay.example\"\n";
        assert_eq!(machines(remote_table), Ok(1));
        assert_eq!(machines(&format!("{remote_table}{remote_table}")), Err("LW0104".into()), "twice");
        assert_eq!(machines(&remote_table.replace("pay.example", "-oProxyCommand=reboot")), Err("LW0104".into()));
        assert_eq!(machines(&format!("{remote_table}contrl = \"x\"\n")), Err("LW0103".into()));
        assert_eq!(machines(&format!("{remote_table}control = \"x\"\nlease_ttl = \"200ms\"\n")), Err("LW0102".into()));
    }
}
