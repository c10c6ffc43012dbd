//! Arguments of `leaseward remote`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum RemoteCommand {
    /// Connect machines to the cluster over SSH, until interrupted.
    ///
    /// Run this on a host that can reach the voters.
    #[command(after_help = "Examples:\n  \
            leaseward remote run --join 10.0.0.11:7421 --plain --machine pay --to root@10.0.0.21 --check\n  \
            leaseward remote run --join 10.0.0.11:7421 --plain --machine old --to ops@10.0.0.22 \
            --control /usr/local/sbin/control --check")]
    Run(RemoteRun),
    /// Run the agent on the remote side of an SSH connection.
    ///
    /// The agent reaches the cluster through standard input and output. Use it as the command in authorized_keys.
    #[command(after_help = "Examples:\n  \
            leaseward remote agent --check\n  \
            leaseward remote agent --check --config leaseward.toml")]
    Agent(RemoteAgent),
}

#[derive(Debug, Args)]
pub(crate) struct RemoteRun {
    /// Settings file that describes one or more machines, in place of the flags. See docs/how-to/ssh.md.
    #[arg(long, env = "LEASEWARD_REMOTE_CONFIG", conflicts_with_all = ["join", "machine", "to", "control"])]
    #[arg(value_parser = crate::value::path_flag())]
    pub(crate) config: Option<PathBuf>,
    /// Validate the settings and exit.
    #[arg(long)]
    pub(crate) check: bool,
    /// Peer addresses of voters, separated by commas.
    #[arg(long, env = "LEASEWARD_JOIN", value_delimiter = ',')]
    pub(crate) join: Vec<String>,
    /// Allow unencrypted connections to other hosts. Use only on a trusted network.
    #[arg(long, env = "LEASEWARD_PLAIN", value_parser = FalseyValueParser::new())]
    pub(crate) plain: bool,
    /// File with a join token for the remote machine, in a cluster with TLS. It is used while the machine has no valid
    /// certificate.
    #[arg(long, value_name = "FILE", conflicts_with = "config", value_parser = crate::value::path_flag())]
    pub(crate) join_token_file: Option<PathBuf>,
    /// Name of the remote machine in the cluster.
    #[arg(long, env = "LEASEWARD_MACHINE")]
    pub(crate) machine: Option<String>,
    /// SSH destination of the machine, such as leaseward@10.0.0.21.
    #[arg(long, env = "LEASEWARD_TO", value_name = "DESTINATION")]
    pub(crate) to: Option<String>,
    /// Extra argument for ssh, such as -i; repeat for several.
    #[arg(long, env = "LEASEWARD_SSH_OPTION", allow_hyphen_values = true)]
    pub(crate) ssh_option: Vec<String>,
    /// Path to a control script on a remote machine that does not have Leaseward installed. Gives fence level F0; see
    /// docs/how-to/ssh.md.
    #[arg(long, env = "LEASEWARD_CONTROL", value_name = "PATH")]
    pub(crate) control: Option<String>,
    /// With --control: time to live of the machine's session.
    #[arg(long, env = "LEASEWARD_TTL", default_value = "3s", value_parser = crate::value::duration)]
    pub(crate) ttl: Duration,
    /// With --control: interval between server status checks.
    #[arg(long, env = "LEASEWARD_POLL", default_value = "1s", value_parser = crate::value::duration)]
    pub(crate) poll: Duration,
    /// Local directory that stores the machine's certificate and, with --control, its state.
    #[arg(long, env = "LEASEWARD_REMOTE_DATA", default_value = "/var/lib/leaseward/remote")]
    #[arg(value_parser = crate::value::path_flag())]
    pub(crate) data: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct RemoteAgent {
    /// Settings file, read if it exists. The node, timing, machine and log sections apply; `remote run` supplies the
    /// machine name and the voters.
    #[arg(long, env = "LEASEWARD_CONFIG", default_value = "/etc/leaseward/leaseward.toml")]
    #[arg(value_parser = crate::value::path_flag())]
    pub(crate) config: PathBuf,
    /// Validate the settings and exit.
    #[arg(long)]
    pub(crate) check: bool,
}
