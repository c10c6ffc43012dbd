//! Arguments of `leaseward init` and `leaseward join`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use leaseward_raft::tls::tokens::Secret;
use leaseward_state::tls::MachineRole;
use leaseward_state::value;

use super::OwnCaArguments;

#[derive(Debug, Args)]
pub(crate) struct SetupArguments {
    /// Name of this machine. Default: the host name.
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Listen address of the API, as IP or IP:PORT. Peers use the next port. Default: 0.0.0.0:7420
    #[arg(long, value_name = "ADDRESS", value_parser = listen)]
    pub(crate) listen: Option<SocketAddr>,
    /// Host name or IP address at which other machines reach this one. Default: detected.
    #[arg(long, value_name = "HOST", value_parser = host)]
    pub(crate) advertise: Option<String>,
    /// Data directory. Default: /var/lib/leaseward
    #[arg(long, value_name = "DIR", value_parser = crate::value::path_flag())]
    pub(crate) data: Option<PathBuf>,
    /// Settings file to write. The contents of an existing file are kept.
    #[arg(long, value_name = "FILE", env = "LEASEWARD_CONFIG", default_value = "/etc/leaseward/leaseward.toml")]
    #[arg(value_parser = crate::value::path_flag())]
    pub(crate) config: PathBuf,
    /// Time to live of this machine's session, after which its servers fail over. Default: 3s, 20s with the
    /// `wan` profile, or 30s with PostgreSQL. With Raft, `join` takes a longer TTL if every other machine has one
    #[arg(long, value_name = "DURATION", value_parser = crate::value::duration)]
    pub(crate) lease_ttl: Option<Duration>,
    /// Keep the log in this PostgreSQL database instead of Raft, so two machines are enough. Members ignore it.
    #[arg(long, value_name = "URL", env = "LEASEWARD_PG", hide_env_values = true, value_parser = secret)]
    pub(crate) pg: Option<Secret>,
    /// File with the database password, which keeps it out of the process list. The agent reads it for each connection.
    #[arg(long, value_name = "FILE", requires = "pg", value_parser = crate::value::path_flag())]
    pub(crate) pg_password_file: Option<PathBuf>,
    /// Schema of the cluster's tables. Default: leaseward
    #[arg(long, value_name = "NAME", requires = "pg")]
    pub(crate) pg_schema: Option<String>,
    /// Do not start the systemd unit.
    #[arg(long)]
    pub(crate) no_start: bool,
}

#[derive(Debug, Args)]
pub(crate) struct InitArguments {
    #[command(flatten)]
    pub(crate) machine: SetupArguments,
    #[command(flatten)]
    pub(crate) ca: OwnCaArguments,
    /// Use the CA from the restored backup, which the passphrase or age identity in this file unlocks.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["ca_cert", "replace_ca"])]
    #[arg(value_parser = crate::value::path_flag())]
    pub(crate) ca_unlock: Option<PathBuf>,
    /// Give a restored cluster another CA than the one in its backup. Every machine must then join again.
    #[arg(long)]
    pub(crate) replace_ca: bool,
    /// Lifetime of machine certificates, from 10s to 365d. Machines renew them when a third is left.
    #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = crate::value::duration)]
    pub(crate) cert_ttl: Duration,
    /// Number of machines to start with, including this one. Prints a join command for each of the others.
    #[arg(long, value_name = "COUNT", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=32))]
    pub(crate) machines: u32,
}

#[derive(Debug, Args)]
pub(crate) struct JoinArguments {
    /// Address of a node, as HOST or HOST:PORT.
    pub(crate) address: String,
    /// Join token. To keep it out of the process list, pass a file with --token-file instead.
    #[arg(long)]
    pub(crate) token: Option<String>,
    /// Replace this node's data with a copy from the cluster. Only for a cluster without join tokens, which uses
    /// plaintext or certificates that you issue.
    #[arg(long, conflicts_with_all = ["token", "role"])]
    pub(crate) replace: bool,
    /// Role of this machine: voter, witness or member. Default: the token's.
    #[arg(long)]
    pub(crate) role: Option<MachineRole>,
    #[command(flatten)]
    pub(crate) machine: SetupArguments,
}

/// Never fails, because clap would quote the value.
fn secret(text: &str) -> Result<Secret, std::convert::Infallible> {
    Ok(Secret(text.to_owned()))
}

fn listen(text: &str) -> Result<SocketAddr, &'static str> {
    let address = value::listen(text, value::API_PORT);
    let usable = address.ok().filter(|address| (1..u16::MAX).contains(&address.port()));
    usable.ok_or("expected an IP address, with an optional port from 1 to 65534; a host name goes in --advertise")
}

fn host(text: &str) -> Result<String, &'static str> {
    let host =
        value::host(text).ok().filter(|host| !host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_unspecified()));
    host.map(str::to_owned).ok_or("expected this machine's host name or IP address, without a port")
}
