//! Arguments of the commands that start processes on this machine: `dev`, `doctor` and `run`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct DevArguments {
    /// Exit after the demo instead of waiting for Ctrl-C.
    #[arg(long)]
    pub(crate) exit_after_demo: bool,
    /// Start the cluster without running the demo.
    #[arg(long)]
    pub(crate) no_demo: bool,
    /// Store the cluster's state in this directory and keep it on exit. Default: a temporary directory.
    #[arg(long, value_name = "DIR", value_parser = crate::value::path_flag())]
    pub(crate) keep: Option<PathBuf>,
    /// Number of nodes, and also of machines, to start (1 to 9). One, three or five nodes vote, and the rest are
    /// standbys. The demo needs two machines to show a failover.
    #[arg(long, default_value_t = 3)]
    pub(crate) nodes: usize,
    /// First of the consecutive ports to listen on; 0 picks free ports.
    #[arg(long, default_value_t = 0)]
    pub(crate) port: u16,
    /// Also serve the etcd v3 API: the first node on this loopback address, and the others on the next ports. Without a
    /// value, the address is 127.0.0.1:2379. Port 0 picks free ports.
    #[arg(
        long,
        value_name = "HOST:PORT",
        num_args = 0..=1,
        default_missing_value = "127.0.0.1",
        value_parser = |text: &str| leaseward_state::value::listen(text, 2379)
    )]
    pub(crate) etcd: Option<std::net::SocketAddr>,
}

#[derive(Debug, Args)]
pub(crate) struct DoctorArguments {
    /// Directory whose disk to check. Default: `node.data` from the settings, or else the temporary directory.
    #[arg(long, value_name = "DIR", value_parser = crate::value::path_flag())]
    pub(crate) data: Option<PathBuf>,
    /// Agent settings file whose directories, interfaces and watchdog device to check. Default, without --data and
    /// --fence: /etc/leaseward/leaseward.toml, if it exists.
    #[arg(long, value_name = "FILE", value_parser = crate::value::path_flag())]
    pub(crate) config: Option<PathBuf>,
    /// Watchdog device to inspect. The device is never opened, because that could reset the machine.
    #[arg(long, value_name = "DEVICE", value_parser = crate::value::path_flag())]
    pub(crate) watchdog: Option<PathBuf>,
    /// Also check this machine against the cluster's servers and config sets.
    #[arg(long)]
    pub(crate) cluster: bool,
    #[command(flatten)]
    pub(crate) inputs: CheckInputs,
    /// Test fencing: start test servers that resist being killed, inject faults ("attacks"), and count survivors.
    #[arg(long, conflicts_with_all = ["cluster", "file", "policy", "ssh"])]
    pub(crate) fence: bool,
    /// Number of trials per attack, with --fence.
    #[arg(
        long,
        value_name = "N",
        requires = "fence",
        default_value_t = 5,
        value_parser = clap::value_parser!(u32).range(1..=10_000)
    )]
    pub(crate) trials: u32,
    /// Time limit for --fence. Exits with 1 if the trials have not finished by then.
    #[arg(long, value_name = "DURATION", requires = "fence", value_parser = crate::value::duration)]
    pub(crate) budget: Option<Duration>,
    /// With --fence, also suspend this machine for a few seconds, if supported, while lease deadlines pass.
    #[arg(long, requires = "fence")]
    pub(crate) suspend: bool,
}

// No doc comment: it would replace the help of `doctor` and `machine check`.
#[derive(Debug, Args)]
pub(crate) struct CheckInputs {
    /// Server spec to check against this machine, or `-` for standard input; repeat for several.
    #[arg(short, long, value_name = "FILE", value_parser = crate::value::path_flag())]
    pub(crate) file: Vec<PathBuf>,
    /// Config policy to check, in a file named after its set, such as app.toml; repeat for several.
    #[arg(long, value_name = "FILE", value_parser = crate::value::path_flag())]
    pub(crate) policy: Vec<PathBuf>,
    /// SSH destination that must accept a login without a prompt; repeat for several.
    #[arg(long, value_name = "DESTINATION")]
    pub(crate) ssh: Vec<String>,
    /// Extra argument for ssh, as for `remote run`; repeat for several.
    #[arg(long, requires = "ssh", allow_hyphen_values = true)]
    pub(crate) ssh_option: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct RunArguments {
    /// Name of the lease to hold while the command runs.
    #[arg(long)]
    pub(crate) lease: String,
    /// Time to live of the lease: how long other clients wait for it if this machine crashes.
    #[arg(long, default_value = "3s", value_parser = crate::value::duration)]
    pub(crate) ttl: Duration,
    /// How long to wait if another client holds the lease.
    #[arg(long, default_value = "0s", value_parser = crate::value::duration)]
    pub(crate) wait: Duration,
    /// Wait for the lease without a limit. When the command exits or the lease is lost, hand over and queue again,
    /// until a signal arrives.
    #[arg(long, conflicts_with = "wait")]
    pub(crate) restart: bool,
    /// Time between SIGTERM and SIGKILL when the lease is being lost, or for processes that outlive the command; at most
    /// half of --ttl. Default: a quarter of --ttl.
    #[arg(long, value_parser = crate::value::duration)]
    pub(crate) grace: Option<Duration>,
    /// Where namespaces are forbidden, run at fence level F0 instead of failing. The command can then outlive its
    /// lease.
    #[arg(long)]
    pub(crate) allow_unfenced: bool,
    /// Command to run, with its arguments. SIGTERM, SIGINT, SIGQUIT and SIGHUP are forwarded to it as SIGTERM, and it
    /// may take any time to exit. Ctrl-C reaches it as SIGINT only.
    #[arg(required = true, trailing_var_arg = true)]
    pub(crate) command: Vec<OsString>,
}
