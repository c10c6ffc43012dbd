//! Command-line syntax. The doc comments here are the help text, and every command's help ends with examples.
//!
//! Tests compile this module without the rest of the binary, so it includes the `args.rs` of each capability by path.

#[path = "args/agent.rs"]
mod agent;
#[path = "args/apply.rs"]
pub(crate) mod apply;
#[path = "args/backup.rs"]
mod backup;
#[path = "args/cert.rs"]
mod cert;
#[path = "config/args.rs"]
mod config;
#[path = "args/import.rs"]
mod import;
#[path = "kv/args.rs"]
mod kv;
#[path = "args/lease.rs"]
mod lease;
#[path = "args/leasing.rs"]
mod leasing;
#[path = "args/local.rs"]
mod local;
#[path = "args/logs.rs"]
pub(crate) mod logs;
#[path = "args/machine.rs"]
mod machine;
#[path = "notify/args.rs"]
mod notify;
#[path = "args/output.rs"]
mod output;
#[path = "args/remote.rs"]
mod remote;
#[path = "server/args.rs"]
mod server;
#[path = "service/args.rs"]
mod service;
#[path = "args/setup.rs"]
mod setup;
#[path = "args/steady.rs"]
pub(crate) mod steady;
#[path = "timer/args.rs"]
mod timer;
#[path = "args/token.rs"]
mod token;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{FalseyValueParser, PossibleValue};
use clap::{Args, Parser, Subcommand, ValueEnum};
use leaseward_http::model::Time;

pub(crate) use self::agent::AgentArguments;
pub(crate) use self::backup::{BackupCommand, SealCaArguments};
pub(crate) use self::cert::{CertCommand, OwnCaArguments};
pub(crate) use self::config::{ConfigCommand, PublishArguments, PutArguments, RolloutAction};
pub(crate) use self::import::ImportCommand;
pub(crate) use self::kv::{ImportArguments, KvCommand};
pub(crate) use self::lease::LeaseCommand;
pub(crate) use self::leasing::{LeasingBackend, LeasingCommand};
pub(crate) use self::local::{DevArguments, DoctorArguments, RunArguments};
pub(crate) use self::machine::{CordonArguments, MachineCommand, MaintenanceCommand, PolicyCommand};
pub(crate) use self::notify::NotifyCommand;
pub(crate) use self::output::OutputFlags;
pub(crate) use self::remote::{RemoteAgent, RemoteCommand, RemoteRun};
pub(crate) use self::server::ServerCommand;
pub(crate) use self::service::ServiceCommand;
pub(crate) use self::setup::{InitArguments, JoinArguments, SetupArguments};
pub(crate) use self::timer::TimerCommand;
pub(crate) use self::token::{TokenArguments, TokenCommand};

/// Leases with fencing tokens, server failover and versioned config for a cluster of machines.
#[derive(Debug, Parser)]
#[command(
    name = "leaseward",
    version,
    max_term_width = 110,
    after_help = "Examples:\n  leaseward dev --exit-after-demo\n  leaseward status"
)]
pub(crate) struct Arguments {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Flags of every command.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// Comma-separated API addresses, each host:port or unix:/path. Default: the context's addresses, or else the local
    /// agent.
    #[arg(long, global = true, env = "LEASEWARD_ADDR")]
    pub(crate) addr: Option<String>,
    /// Context (saved cluster connection) to use. Default: the one selected with `context use`.
    #[arg(long, global = true, env = "LEASEWARD_CONTEXT")]
    pub(crate) context: Option<String>,
    /// File that contains the access token. Default: the context's token file.
    #[arg(long, global = true, value_name = "FILE", env = "LEASEWARD_TOKEN_FILE")]
    #[arg(value_parser = crate::value::path_flag())]
    pub(crate) token_file: Option<PathBuf>,
    /// File with the cluster's CA certificate, which turns on TLS. Default: the context's, unless --addr starts with
    /// http://
    #[arg(long, global = true, value_name = "FILE", env = "LEASEWARD_CA_FILE")]
    #[arg(value_parser = crate::value::path_flag())]
    pub(crate) ca_file: Option<PathBuf>,
    /// Output format: table, wide, json, jsonl, yaml, name, field=.path.to.field, or toml for the spec that a `get` shows
    #[arg(short = 'o', long, global = true, env = "LEASEWARD_OUTPUT", default_value = "table")]
    pub(crate) output: String,
    /// Print the output again after every change, until interrupted.
    #[arg(short, long, global = true)]
    pub(crate) watch: bool,
    /// Time limit for a request, and for waiting on its result. If it is not set, waits are extended by the timeouts
    /// of the servers and hooks involved.
    #[arg(long, global = true, env = "LEASEWARD_TIMEOUT", default_value = "10s", value_parser = crate::value::duration)]
    pub(crate) timeout: Duration,
    /// Whether `timeout` comes from the command line or the environment.
    #[arg(skip)]
    pub(crate) is_timeout_given: bool,
    /// Read consistency: linearizable, leader (same as linearizable) or stale (the responding node's local state).
    #[arg(long, global = true, env = "LEASEWARD_CONSISTENCY", default_value = "linearizable")]
    pub(crate) consistency: String,
    /// Skip confirmation prompts.
    #[arg(long, global = true, env = "LEASEWARD_YES", value_parser = FalseyValueParser::new())]
    pub(crate) yes: bool,
    /// Show what would be done without changing anything. Rejected by dev, init, join, agent, doctor, machine check, run,
    /// remote, man --dir, backup restore, node recover, leasing recover/convert, cert export-ca, context add/use/rm,
    /// config pull and config key --create.
    #[arg(long, global = true)]
    pub(crate) dry_run: bool,
    /// Return once a change is accepted, without waiting for the operation to finish or for members to apply the config
    /// version.
    #[arg(long, global = true, env = "LEASEWARD_NO_WAIT", value_parser = FalseyValueParser::new())]
    pub(crate) no_wait: bool,
    #[command(flatten)]
    pub(crate) output_flags: OutputFlags,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Start a local development cluster and demonstrate a failover.
    #[command(after_help = "Examples:\n  leaseward dev\n  leaseward dev --exit-after-demo")]
    Dev(DevArguments),
    /// Create a secure cluster, with this machine as its first voter.
    ///
    /// Creates the CA, this node's certificate, the settings file and an admin context, starts the systemd unit, and
    /// prints the commands for the next machines. Running it again changes nothing.
    #[command(
        after_help = "Examples:\n  leaseward init --machines 3\n  leaseward init --name n1 --listen 10.0.0.11:7420 --no-start"
    )]
    Init(InitArguments),
    /// Add this machine to a secure cluster, as a voter, witness or member.
    ///
    /// Checks the machine, exchanges the join token for a certificate, writes the settings file and starts the systemd
    /// unit. A machine that is already in the cluster only gets the certificate. Running it again changes nothing.
    #[command(after_help = "Examples:\n  \
            leaseward join 10.0.0.11 --token $(cat n2.token)\n  \
            leaseward join 10.0.0.11 --token-file m1.token --name m1 --role member")]
    Join(JoinArguments),
    /// Run the Leaseward daemon.
    #[command(after_help = "Examples:\n  leaseward agent\n  leaseward agent --check --config leaseward.toml")]
    Agent(AgentArguments),
    /// Show a summary of cluster health.
    ///
    /// Exits with 1 if the cluster is degraded, and with 6 if it is down.
    #[command(after_help = "Examples:\n  leaseward status\n  leaseward status -o field=.leader")]
    Status,
    /// Open the web console, signed in.
    ///
    /// Prints a link that works once, within 5 minutes, and opens it with $BROWSER or the desktop's browser. The browser
    /// then has the rights of your token for up to 8 hours. On a node's local socket, it gets the operator role.
    #[command(alias = "ui", after_help = "Examples:\n  leaseward console\n  leaseward console --no-open")]
    Console {
        /// Only print the link.
        #[arg(long, aliases = ["no-browser", "print"])]
        no_open: bool,
    },
    /// Check this machine's clocks, disk and privileges.
    ///
    /// With --fence, test instead that servers are killed at their lease deadlines and, when run as root, that packets
    /// from their addresses are blocked. Exits with 1 if a check fails.
    #[command(after_help = "Examples:\n  leaseward doctor\n  leaseward doctor --fence --trials 1 --budget 5m")]
    Doctor(DoctorArguments),
    /// Check spec files without a cluster, or print their JSON Schema.
    ///
    /// Reports every error with its file and line, and exits with 2 if there is one. A folder must define every server
    /// and service that its specs refer to.
    #[command(after_help = "Examples:\n  leaseward validate -f pay-1.toml\n  leaseward validate --schema server")]
    Validate {
        /// Spec folder or file; - is standard input. Each path is checked separately.
        #[arg(short, long, value_name = "PATH", num_args = 1.., required_unless_present = "schema")]
        #[arg(value_parser = crate::value::path_flag())]
        file: Vec<PathBuf>,
        /// Print the JSON Schema of this kind of spec, for an editor.
        #[arg(long, value_name = "KIND", conflicts_with = "file")]
        #[arg(value_parser = [
            PossibleValue::new("server"),
            PossibleValue::new("service"),
            PossibleValue::new("timer"),
            PossibleValue::new("config").alias("set"),
            PossibleValue::new("receiver").alias("notify"),
            PossibleValue::new("policy"),
        ])]
        schema: Option<String>,
    },
    /// Show the cluster's event history.
    #[command(after_help = "Examples:\n  leaseward events --since 10m\n  leaseward events -f --for server/pay-1")]
    Events(EventsArguments),
    /// Explain an error code, or the state of an object and its cause.
    #[command(after_help = "Examples:\n  leaseward explain LW0412\n  leaseward explain server/pay-1")]
    Explain {
        /// Error code (such as LW0412) or object: server/NAME, service/NAME, timer/NAME, machine/NAME, lease/NAME,
        /// node/NAME, receiver/NAME or config/SET
        #[arg(value_parser = crate::value::object)]
        what: String,
    },
    /// Predict where servers would move, and how long it would take, if machines or nodes failed.
    #[command(
        after_help = "Examples:\n  leaseward whatif machine m1 down\n  leaseward whatif machine m1,m2 down -o json"
    )]
    Whatif {
        /// Failure to predict, in the form: machine NAME[,NAME…] down
        #[arg(required = true)]
        event: Vec<String>,
    },
    /// Wait until a condition is met.
    ///
    /// Exits with 7 if --timeout expires first.
    ///
    /// config/SET=synced waits until every connected, unpinned member has applied the latest version.
    /// config/SET=synced@N waits for version N, or a later version based on it.
    ///
    /// Both fail with LW0816 (exit 1) as soon as the version is rolled back, automatically or by an operator, because
    /// members then have older content. @N also fails if a later version restores the content from before N. Plain
    /// `synced` keeps failing until the next publish; to wait for the restored content, specify its version.
    #[command(after_help = "Examples:\n  \
            leaseward wait server/pay-1=running\n  \
            leaseward wait config/app=synced@1 --timeout 1m")]
    Wait {
        /// Condition to wait for: server/NAME=PHASE (such as running or stopped), config/SET=synced[@VERSION],
        /// service/NAME=PHASE (such as active), timer/NAME=STATE (scheduled, running, stopping, retrying, waiting or
        /// paused), lease/NAME=free, lease/NAME=held, cluster=healthy, or op/ID for the end of an operation.
        #[arg(value_parser = crate::value::object)]
        condition: String,
    },
    /// Run a command while holding a lease, and stop it if the lease is lost.
    ///
    /// Exits with the command's exit code, with 75 if the lease was lost, with 76 if it was not acquired, or with 125
    /// if Leaseward itself failed.
    ///
    /// The command inherits the environment and open descriptors. Without root it runs in a user namespace, where sudo
    /// and other set-user-ID programs gain no privileges: use `sudo leaseward run` instead. Root's files seem to belong to
    /// `nobody` there, so ssh refuses those in /etc/ssh/ssh_config.d: use `ssh -F FILE`.
    ///
    /// This host must reach the nodes' peer ports (7421 by default) as well as their API.
    #[command(after_help = "Examples:\n  \
            leaseward run --lease batch/nightly -- ./nightly.sh\n  \
            leaseward run --lease x --ttl 10s --wait 5m -- sleep 1")]
    Run(RunArguments),
    /// Acquire, renew, release and inspect leases.
    #[command(subcommand, after_help = "Examples:\n  leaseward lease ls\n  leaseward lease get batch/nightly -o yaml")]
    Lease(LeaseCommand),
    /// Read and write the keys that etcd clients use, or import them from etcd.
    #[command(subcommand, after_help = "Examples:\n  leaseward kv ls\n  leaseward kv put /app/mode blue")]
    Kv(KvCommand),
    /// Run commands on a schedule, on one machine at a time.
    #[command(subcommand, after_help = "Examples:\n  leaseward timer ls\n  leaseward timer history report")]
    Timer(TimerCommand),
    /// Define and control servers: the processes that the cluster keeps running.
    #[command(subcommand, after_help = "Examples:\n  leaseward server ls -o wide\n  leaseward server stop pay-1")]
    Server(ServerCommand),
    /// Define and move services: work that is active in one running server at a time.
    #[command(subcommand, after_help = "Examples:\n  leaseward service ls\n  leaseward service history queue")]
    Service(ServiceCommand),
    /// Define receivers, which get failovers and failures by webhook, Slack, Alertmanager or a command.
    #[command(
        subcommand,
        alias = "receiver",
        after_help = "Examples:\n  leaseward notify apply -f alerts.toml\n  leaseward notify test alerts"
    )]
    Notify(NotifyCommand),
    /// Manage the machines that run servers.
    #[command(
        subcommand,
        after_help = "Examples:\n  leaseward machine ls -o wide\n  leaseward machine cordon m2 -m \"new disk\""
    )]
    Machine(MachineCommand),
    /// Suspend or resume automatic server moves and restarts across the cluster.
    #[command(
        subcommand,
        after_help = "Examples:\n  leaseward maintenance on -m \"new switches\" --for 2h\n  leaseward maintenance off"
    )]
    Maintenance(MaintenanceCommand),
    /// Show or change the cluster's failover policy and limits.
    #[command(subcommand, after_help = "Examples:\n  leaseward policy get\n  leaseward policy set concurrent_starts=4")]
    Policy(PolicyCommand),
    /// Write the cluster's specs to a folder, in the form that `apply` reads.
    ///
    /// Writes policy.toml, servers/, services/, timers/, sets/ and notify/, without defaults. Values that may be
    /// secrets, such as variables and the arguments of commands, become `(hidden)`, which `apply` replaces with the
    /// cluster's value. Deletes the files of objects that the cluster lacks, after a confirmation.
    #[command(after_help = "Examples:\n  leaseward export --to exported\n  leaseward export --to exported --dry-run")]
    Export {
        /// Folder to create or update.
        #[arg(long, value_name = "DIR", value_parser = crate::value::path_flag())]
        to: PathBuf,
        /// Write the real values, to copy the specs to another cluster. Do not commit the files.
        #[arg(long)]
        with_secrets: bool,
    },
    /// Translate a keepalived or Pacemaker configuration into a spec folder.
    ///
    /// Needs no cluster, runs nothing and replaces no file. Prints what needs work; -o wide prints every directive.
    /// Exits with 1 if the folder is written but needs work, and with 2 if nothing is written.
    #[command(
        subcommand,
        after_help = "Examples:\n  \
            leaseward import keepalived m1.conf m2.conf --to front\n  \
            leaseward import pacemaker cib.xml --to imported"
    )]
    Import(ImportCommand),
    /// Show how the cluster differs from a spec folder. Exits with 1 if it does.
    ///
    /// A read-only token is enough. The values of variables and receivers' secrets are compared, but never printed.
    #[command(after_help = "Examples:\n  leaseward diff -f cluster\n  leaseward diff -f pay-1.toml -o json")]
    Diff(apply::FolderArguments),
    /// Make the cluster match a spec folder.
    ///
    /// Validates every file, shows which servers restart or move, and applies the changes together. It succeeds
    /// only if every server and service of the folder that should run then stays up, even if nothing changed. It is safe
    /// to repeat after an interruption. Exits with 5 if another client changes one of the objects meanwhile.
    #[command(after_help = "Examples:\n  leaseward apply -f cluster\n  leaseward apply -f cluster --prune --dry-run")]
    Apply(apply::ApplyArguments),
    /// Manage the nodes that store the Raft log.
    #[command(subcommand, after_help = "Examples:\n  leaseward node ls\n  leaseward node transfer-leader --to n2")]
    Node(NodeCommand),
    /// Manage machines over SSH.
    #[command(
        subcommand,
        after_help = "Examples:\n  \
            leaseward remote run --join 10.0.0.11:7421 --plain --machine pay --to root@10.0.0.21 --check\n  \
            leaseward remote agent --check"
    )]
    Remote(RemoteCommand),
    /// Publish, inspect and roll back config sets.
    #[command(subcommand, after_help = "Examples:\n  leaseward config ls\n  leaseward config monitor app")]
    Config(ConfigCommand),
    /// List, create, verify and restore cluster backups.
    #[command(
        subcommand,
        after_help = "Examples:\n  leaseward backup create wednesday.lwb\n  leaseward backup verify app.lwb"
    )]
    Backup(BackupCommand),
    /// Set up and recover a PostgreSQL leasing database, or convert between backends.
    #[command(subcommand, after_help = "Examples:\n  leaseward leasing ddl\n  leaseward leasing recover")]
    Leasing(LeasingCommand),
    /// Manage the CA and the machines' TLS certificates.
    #[command(subcommand, after_help = "Examples:\n  leaseward cert ls\n  leaseward cert rotate-ca")]
    Cert(CertCommand),
    /// Manage access tokens and join tokens.
    ///
    /// In a cluster without TLS, token authentication is off until the first access token is created, so clients that
    /// can reach the API may have full access.
    #[command(
        subcommand,
        after_help = "Examples:\n  leaseward token ls\n  leaseward token create ops --role admin --dry-run"
    )]
    Token(TokenCommand),
    /// Manage contexts: this user's saved cluster connections.
    #[command(subcommand, after_help = "Examples:\n  leaseward context ls\n  leaseward context use prod")]
    Context(ContextCommand),
    /// Send a raw request to the HTTP API.
    #[command(after_help = "Examples:\n  leaseward api GET /v1/leases\n  leaseward api POST /v1/servers/pay-1/stop")]
    Api {
        /// HTTP method: GET, PUT, POST or DELETE.
        method: String,
        /// Request path, such as /v1/leases.
        path: String,
        /// Request body, as JSON.
        body: Option<String>,
    },
    /// Print a shell completion script.
    #[command(after_help = "Examples:\n  leaseward completion bash > leaseward.bash\n  leaseward completion fish")]
    Completion {
        /// Shell to generate the script for.
        shell: Shell,
    },
    /// Print a command's man page, or write all man pages to a directory.
    #[command(after_help = "Examples:\n  leaseward man server move\n  leaseward man --dir man1")]
    Man {
        /// Command whose page to print, such as `server move`. Default: the top-level page.
        command: Vec<String>,
        /// Write one man page per command to this directory.
        #[arg(long, value_name = "DIR", conflicts_with = "command", value_parser = crate::value::path_flag())]
        dir: Option<PathBuf>,
    },
    /// Print the version of this program.
    #[command(after_help = "Examples:\n  leaseward version\n  leaseward version --check-cluster")]
    Version {
        /// Also print every node's version. Exits with 1 if a node is unreachable or runs a different version.
        #[arg(long)]
        check_cluster: bool,
    },
    /// Supervise one server process (internal).
    #[command(hide = true)]
    Shim {
        /// Arguments for the shim.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        rest: Vec<OsString>,
    },
}

/// A shell that completions are made for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Shell {
    /// bash
    Bash,
    /// zsh
    Zsh,
    /// fish
    Fish,
}

#[derive(Debug, Args)]
pub(crate) struct EventsArguments {
    /// Keep printing new events until interrupted.
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Show only events for this object (server/pay-1, lease/x, config/app) or this kind of object (server).
    #[arg(long = "for", value_name = "OBJECT", value_parser = crate::value::object)]
    pub(crate) object: Option<String>,
    /// Show only events after this revision.
    #[arg(long)]
    pub(crate) after: Option<u64>,
    /// Show only events since this time: an age such as 10m, or a UTC date or time such as 2026-11-21T14:02:00Z
    #[arg(long, value_name = "TIME", value_parser = Time::parse_input)]
    pub(crate) since: Option<Time>,
    /// Show only events before this time: an age such as 10m, or a UTC date or time such as 2026-11-21T14:02:00Z
    #[arg(long, value_name = "TIME", value_parser = Time::parse_input, conflicts_with = "follow")]
    pub(crate) until: Option<Time>,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum NodeCommand {
    /// List nodes.
    #[command(after_help = "Examples:\n  leaseward node ls\n  leaseward node ls -o wide")]
    #[command(alias = "list")]
    Ls,
    /// Show one node.
    #[command(after_help = "Examples:\n  leaseward node get n1\n  leaseward node get n1 -o field=.role")]
    Get {
        /// ID or name of the node.
        node: String,
    },
    /// Promote a learner to a voter.
    #[command(after_help = "Examples:\n  leaseward node promote n3\n  leaseward node promote n3 --dry-run")]
    Promote {
        /// ID or name of the node.
        node: String,
    },
    /// Demote a voter to a learner.
    #[command(after_help = "Examples:\n  leaseward node demote n3\n  leaseward node demote n3 --yes")]
    Demote {
        /// ID or name of the node.
        node: String,
    },
    /// Replace a node with a non-voting node, and remove it from the cluster.
    #[command(after_help = "Examples:\n  \
            leaseward node replace n3 --with n2 --dry-run\n  \
            leaseward node replace n3 --with n2 --no-wait --dry-run")]
    Replace {
        /// ID or name of the node to remove, such as a failed one.
        node: String,
        /// ID or name of the replacement node, which must have joined the cluster.
        #[arg(long)]
        with: String,
        /// Proceed even if servers run on the machine. With TLS, they are killed without a clean stop.
        #[arg(long)]
        force: bool,
    },
    /// Remove a node from the cluster.
    #[command(after_help = "Examples:\n  leaseward node rm n3 --dry-run\n  leaseward node rm n3")]
    #[command(aliases = ["del", "delete", "remove"])]
    Rm {
        /// ID or name of the node.
        node: String,
        /// Proceed even if servers run on the machine. With TLS, they are killed without a clean stop.
        #[arg(long)]
        force: bool,
    },
    /// Recover from a permanent loss of quorum, using a surviving node's data.
    ///
    /// Creates a new cluster generation from the survivor's data directory. Stop every node of the old cluster first.
    /// It refuses while another node may have a leader. Writes that the survivor did not receive are lost.
    /// If the command is interrupted, repeat it.
    #[command(after_help = "Examples:\n  \
            leaseward node recover survivor --to recovered\n  \
            leaseward node recover survivor --wait 6s")]
    Recover {
        /// Data directory (`node.data`) of the stopped surviving node. Its data is kept.
        #[arg(value_name = "DIR", value_parser = crate::value::path_flag())]
        from: PathBuf,
        /// Create the new generation in this empty directory. Default: in DIR, whose old log moves to a subdirectory.
        #[arg(long, value_name = "DIR", value_parser = crate::value::path_flag())]
        to: Option<PathBuf>,
        /// Minimum time to wait for the old cluster's servers to stop. Set it if the survivor may have missed a change
        /// to a longer TTL or grace period.
        #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = crate::value::duration)]
        wait: std::time::Duration,
        /// Number of the new generation. Required if the cluster was previously restored or recovered from another
        /// directory.
        #[arg(long, value_name = "N")]
        generation: Option<u16>,
    },
    /// Transfer leadership to another voter. The only voter hands its vote to a standby.
    #[command(after_help = "Examples:\n  leaseward node transfer-leader\n  leaseward node transfer-leader --to n2")]
    TransferLeader {
        /// ID or name of the new leader. Default: the most up-to-date voter.
        #[arg(long)]
        to: Option<String>,
    },
    /// Show the order in which to upgrade nodes, or finish an upgrade.
    #[command(after_help = "Examples:\n  leaseward node upgrade\n  leaseward node upgrade --finish")]
    Upgrade {
        /// Enable the new release's features once every node runs it. Nodes cannot be downgraded afterwards.
        #[arg(long)]
        finish: bool,
    },
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum ContextCommand {
    /// List contexts.
    #[command(after_help = "Examples:\n  leaseward context ls\n  leaseward context ls -o json")]
    #[command(alias = "list")]
    Ls,
    /// Show the connection settings in effect, without contacting the cluster or reading the token.
    ///
    /// A flag takes precedence over the environment, then the context, then the default.
    #[command(after_help = "Examples:\n  leaseward context show\n  leaseward context show --origin")]
    Show {
        /// Also show where each value comes from.
        #[arg(long)]
        origin: bool,
    },
    /// Select the default context.
    #[command(after_help = "Examples:\n  leaseward context use prod\n  leaseward context use dev")]
    Use {
        /// Name of the context.
        name: String,
    },
    /// Add or replace a context.
    ///
    /// The paths given with --token-file and --ca-file are saved in the context.
    #[command(after_help = "Examples:\n  \
            leaseward context add prod 10.0.0.11:7420\n  \
            leaseward context add prod 10.0.0.11:7420 10.0.0.12:7420 10.0.0.13:7420")]
    Add {
        /// Name of the context.
        name: String,
        /// API addresses of the cluster's nodes, each host:port.
        #[arg(required = true)]
        api: Vec<String>,
    },
    /// Delete a context.
    #[command(after_help = "Examples:\n  leaseward context rm prod\n  leaseward context rm dev")]
    #[command(aliases = ["del", "delete", "remove"])]
    Rm {
        /// Name of the context.
        name: String,
    },
}
