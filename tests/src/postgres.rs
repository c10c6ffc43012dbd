//! A real PostgreSQL server in a temporary directory, on loopback. Under root it runs as `nobody`.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use leaseward_test_support::left_out;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use crate::{WAIT_MAX, free_port, is_root, profile_dir, signal};

/// The password of the role `app`, which owns the database `postgres` and is no superuser.
pub const PASSWORD: &str = "tr0ub4dor-secret";

const NOBODY: u32 = 65_534;

const INITDB_ARGUMENTS: &[&str] = &["-D", "data", "-U", "postgres", "--no-sync", "--no-locale", "--wal-segsize=1"];

/// Returns the directory of PostgreSQL's programs: `TEST_PGBIN`, or else that of the newest Debian package.
pub fn programs() -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let installed = versions.map(|version| version.path().join("bin")).filter(|bin| bin.join("initdb").exists());
    std::env::var_os("TEST_PGBIN").map(PathBuf::from).or_else(|| installed.max())
}

/// Copies a directory with its owners and modes. Returns whether that worked.
fn copy_tree(from: &Path, to: &Path) -> bool {
    Command::new("cp").arg("-a").arg(from).arg(to).output().is_ok_and(|output| output.status.success())
}

/// A server. Dropping it stops it.
#[derive(Debug)]
pub struct Postgres {
    bin: PathBuf,
    dir: tempfile::TempDir,
    /// The port on which the server listens from its next start.
    pub port: u16,
    server: Option<Child>,
}

impl Postgres {
    /// Creates and starts a server. Reports a skip if PostgreSQL cannot run here.
    pub async fn new() -> Option<Self> {
        let Some(mut postgres) = programs().and_then(Self::empty) else {
            left_out!("PostgreSQL is not installed, or has no ordinary user to run as");
            return None;
        };
        postgres.create_data();
        let access = "local all postgres trust\nlocal replication postgres trust\nhost all app all scram-sha-256\n\
                      local all app scram-sha-256\n";
        fs::write(postgres.path("data/pg_hba.conf"), access).expect("written");
        // With these types, a killed server leaves little shared memory behind.
        postgres.configure("listen_addresses = '127.0.0.1'\nshared_buffers = 16MB\ndynamic_shared_memory_type = mmap");
        postgres.start().await;
        postgres
            .sql(&format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'; ALTER DATABASE postgres OWNER TO app"))
            .await;
        Some(postgres)
    }

    fn empty(bin: PathBuf) -> Option<Self> {
        let dir = tempfile::Builder::new().prefix("lwpg").tempdir().expect("a directory");
        if is_root() {
            std::os::unix::fs::chown(dir.path(), Some(NOBODY), Some(NOBODY)).ok()?;
        }
        Some(Self { bin, dir, port: free_port(), server: None })
    }

    /// Creates `data`. A copy takes a tenth of the CPU time of `initdb`, so the first test leaves a template in the
    /// build directory. The template is only a cache: a test that cannot use it runs `initdb`.
    fn create_data(&self) {
        let owner = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.uid());
        let program = fs::metadata(self.bin.join("initdb")).expect("initdb is installed");
        let mut key = DefaultHasher::new();
        (&self.bin, program.mtime(), INITDB_ARGUMENTS, owner(self.dir.path())).hash(&mut key);
        let (template, data) = (profile_dir().join(format!("initdb-{:016x}", key.finish())), self.path("data"));
        if owner(&template) == owner(self.dir.path()) && copy_tree(&template, &data) {
            return;
        }

        fs::remove_dir_all(&data).ok();
        self.run("initdb", INITDB_ARGUMENTS);

        // Tests run concurrently, so the template must appear complete or not at all.
        let Ok(staging) = tempfile::tempdir_in(profile_dir()) else { return };
        let staged = staging.path().join("data");
        if copy_tree(&data, &staged) {
            fs::rename(staged, template).ok();
        }
    }

    /// Returns a stopped physical copy. With `is_standby` it follows this server once it is started.
    #[must_use]
    pub fn copy(&self, is_standby: bool) -> Self {
        let copy = Self::empty(self.bin.clone()).expect("as for the original");
        let data = copy.path("data").display().to_string();
        let standby: &[_] = if is_standby { &["-R"] } else { &[] };
        self.run("pg_basebackup", &[&["-D", &data, "--checkpoint=fast", "--no-sync"], standby].concat());
        copy
    }

    /// Returns a path in the directory that holds `data`, `log` and the socket.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the URL for the role `app`, with its password.
    #[must_use]
    pub fn url(&self) -> String {
        format!("postgres://app:{PASSWORD}@127.0.0.1:{}/postgres", self.port)
    }

    /// Returns a node's `[leasing]` section.
    #[must_use]
    pub fn leasing(&self) -> String {
        format!("[leasing]\nbackend = \"postgres\"\nurl = {:?}\n", self.url())
    }

    /// Adds lines to the server's settings, for its next start.
    pub fn configure(&self, lines: &str) {
        let mut file = File::options().append(true).open(self.path("data/postgresql.conf")).expect("the settings");
        writeln!(file, "{lines}").expect("written");
    }

    /// Returns a command of the server's user, whose clients connect as the superuser. `program` is one of
    /// PostgreSQL's, or an absolute path.
    #[must_use]
    pub fn command(&self, program: impl AsRef<Path>) -> Command {
        let mut command = Command::new(self.bin.join(program));
        command.env_clear().current_dir(self.dir.path()).stdin(Stdio::null());
        command.env("PGHOST", self.dir.path()).env("PGPORT", self.port.to_string()).env("PGUSER", "postgres");
        if is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    /// Runs a [`Postgres::command`] that must succeed.
    pub fn run(&self, program: &str, arguments: &[&str]) {
        let output = self.command(program).args(arguments).output().expect("it starts");
        assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Starts the server, and waits until it accepts connections.
    pub async fn start(&mut self) {
        let deadline = Instant::now() + WAIT_MAX;
        while self.server.is_none() || self.connect().await.is_none() {
            assert!(Instant::now() < deadline, "PostgreSQL does not start");
            // It exits while processes of a killed server are left.
            if self.server.as_mut().is_none_or(|server| server.try_wait().is_ok_and(|status| status.is_some())) {
                let log = File::options().create(true).append(true).open(self.path("log")).expect("a log");
                let server =
                    self.command("postgres").args(["-D", "data", "-k"]).arg(self.dir.path()).stderr(log).spawn();
                self.server = Some(server.expect("it starts"));
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Promotes a standby. A query of `pg_promote()` could be cancelled by a conflict with recovery.
    pub fn promote(&self) {
        self.run("pg_ctl", &["promote", "--wait", "-D", "data"]);
    }

    /// Stops the server cleanly.
    pub fn stop(&mut self) {
        self.end(Signal::INT);
    }

    /// Kills all of the server's processes.
    pub fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.end(Signal::KILL);
    }

    fn end(&mut self, stop_signal: Signal) {
        self.signal(Signal::CONT);
        if let Some(mut server) = self.server.take() {
            signal(server.id(), stop_signal);
            server.wait().ok();
        }
    }

    /// Sends `STOP`, `CONT` or `KILL` to all of the server's processes.
    pub fn signal(&self, sig: Signal) {
        let Some(pid) = self.server.as_ref().map(Child::id) else { return };
        signal(pid, Signal::STOP);
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
        children.split_whitespace().flat_map(str::parse).chain([pid]).for_each(|pid| signal(pid, sig));
    }

    /// Connects as the superuser.
    pub async fn connect(&self) -> Option<Client> {
        let mut config = tokio_postgres::Config::new();
        let (client, connection) =
            config.host_path(self.dir.path()).port(self.port).user("postgres").connect(NoTls).await.ok()?;
        tokio::spawn(connection);
        Some(client)
    }

    /// Runs statements as the superuser, and returns the first column of the last row.
    pub async fn sql(&self, sql: &str) -> String {
        let messages = self.connect().await.expect("the server runs").simple_query(sql).await.expect(sql);
        let value = messages
            .iter()
            .rev()
            .find_map(|message| if let SimpleQueryMessage::Row(row) = message { row.get(0) } else { None });
        value.unwrap_or_default().to_owned()
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.end(Signal::QUIT);
        if std::thread::panicking() {
            let log = fs::read_to_string(self.path("log")).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            eprintln!("--- PostgreSQL\n{}", lines[lines.len().saturating_sub(30)..].join("\n"));
        }
    }
}
