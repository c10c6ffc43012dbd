//! The PostgreSQL part of `init` and `join`: turns the flags into settings, and checks the database.
//!
//! Invariant: the saved settings depend on neither the shell's variables nor its working directory.

use std::env;
use std::time::Duration;

use leaseward_raft::postgres::{Leadership, Tables, certificate_expiry, complete_url, inherited_options, survey};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::storage::cluster_id::ClusterId;
use leaseward_raft::storage::identity::Identity;
use leaseward_raft::tls::tokens::Secret;
use leaseward_raft::{Backend, Database, inherit_exemption};
use leaseward_state::Code;

use super::settings_file::{SettingsFile, absolute};
use crate::args::SetupArguments;
use crate::output::diagnostic::Diagnostic;
use crate::output::escape::{shell_quoted, shell_word};
use crate::output::printer::note;
use crate::settings::Settings;

const STATEMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Adds the flags to a node's settings. Returns the database, in a form that works before the settings are saved.
pub(super) fn configure(file: &mut SettingsFile, arguments: &SetupArguments) -> Result<Option<Database>, Diagnostic> {
    let draft = file.draft()?;
    let backend = if arguments.pg.is_some() { Backend::Postgres } else { draft.leasing.backend };
    check_data(&draft, backend)?;
    if backend == Backend::Raft {
        return Ok(None);
    }
    file.require("leasing", "backend", "postgres")?;
    if let Some(name) = &arguments.pg_schema {
        file.require("leasing", "schema", name)?;
    }
    if let Some(path) = &arguments.pg_password_file {
        if !path.is_file() || ["/dev/stdin", "/dev/fd", "/proc"].iter().any(|own| path.starts_with(own)) {
            return Err(Diagnostic::new(Code::LocalFile, "--pg-password-file does not name a regular file").hint(
                "put the password in a file with mode 600, and keep it: the agent reads it for each connection",
            ));
        }
        file.require("leasing", "password_file", &absolute(path)?)?;
    }
    let database = match &arguments.pg {
        Some(url) => Some(store_url(file, url)?),
        None => file.draft()?.leasing.database()?,
    };
    if let Some(database) = &database {
        // A repeated `init` or `join` connects as the node does.
        _ = inherit_exemption(&draft.node.data, database);
        if !file.is_in_use {
            detach_from_shell(file, database)?;
        }
    }
    Ok(database)
}

fn check_data(settings: &Settings, requested: Backend) -> Result<(), Diagnostic> {
    let data = &settings.node.data;
    let found = Identity::read(data).ok().flatten().and_then(|_| Backend::of(data).ok());
    let Some(found) = found.filter(|found| *found != requested) else { return Ok(()) };
    Err(Diagnostic::new(Code::BackendMismatch, format!("{} belongs to a {found} cluster", data.display()))
        .hint(if found == Backend::Raft { "leave out --pg" } else { "pass its database with --pg URL" })
        .hint("leaseward leasing convert --help      change a cluster's backend"))
}

fn store_url(file: &mut SettingsFile, url: &Secret) -> Result<Database, Diagnostic> {
    let leasing = file.draft()?.leasing;
    let is_lost = leasing.url_file.as_ref().is_some_and(|path| path.is_absolute() && !path.exists());
    let Some(stored) = (if is_lost { None } else { leasing.url()? }) else {
        let (url, sources) = complete_url(&url.0)?;
        if !sources.is_empty() {
            note!("note: the saved database URL includes options from {}", sources.join(", "));
        }
        Database::new(&url)?;
        file.set_secret("url_file", "pg-url", Secret(url.clone()))?;
        return leasing.database_at(&Secret(url));
    };
    let database = leasing.database_at(&stored)?;
    // The printed join line has no password.
    let is_stored = |url: &str| {
        Database::new(url)
            .map(|given| stored.0 == url.trim() || !given.has_password() && given.to_string() == database.to_string())
    };
    if is_stored(&url.0) == Ok(true) || is_stored(&complete_url(&url.0)?.0)? {
        return Ok(database);
    }
    let location = leasing.url_file.map_or("leasing.url".to_owned(), |path| path.display().to_string());
    Err(Diagnostic::new(Code::AlreadyExists, "this machine is already set up with another database URL or password")
        .hint(format!("leave out --pg, or edit {location}")))
}

/// Saves or refuses whatever a connection takes from this shell.
fn detach_from_shell(file: &mut SettingsFile, database: &Database) -> Result<(), Diagnostic> {
    if let Some((option, source)) = inherited_options(database).next() {
        return Err(Diagnostic::new(
            Code::BadValue,
            format!("{option} comes from {source}, which the agent may not have"),
        )
        .hint(format!("add {option} to the database URL in the settings")));
    }
    if let Some((option, _)) = database.files().find(|(_, path)| path.is_relative()) {
        return Err(Diagnostic::new(Code::BadValue, format!("{option} in the database URL is a relative path"))
            .hint("use an absolute path: the agent runs in another directory"));
    }

    if database.has_password() || file.has("leasing", "password_file") {
        return Ok(());
    }
    if let Some(password) = env::var("PGPASSWORD").ok().filter(|password| !password.is_empty()) {
        return file.set_secret("password_file", "pg-password", Secret(password));
    }

    if database.files().any(|(option, _)| option == "passfile") {
        return Ok(());
    }
    if env::var_os("PGPASSFILE").is_some_and(|path| !path.is_empty()) {
        return Err(Diagnostic::new(Code::BadValue, "PGPASSFILE is set, but the agent will not have that variable")
            .hint("add passfile=PATH to the URL, or use --pg-password-file"));
    }

    if let Some(path) = env::home_dir().map(|home| home.join(".pgpass")).filter(|path| path.exists()) {
        note!(
            "note: the agent reads {} only if it has the same home; otherwise add passfile= to the URL",
            path.display()
        );
    }
    Ok(())
}

/// Checks that the database holds `cluster`, or none if that is `None`. Only reads.
pub(super) async fn check(database: &Database, cluster: Option<u128>) -> Result<(), Diagnostic> {
    let head = Tables::new(database.clone(), STATEMENT_TIMEOUT).head().await.map_err(|error| {
        Diagnostic::from(error)
            .hint("check the URL and its TLS options, the password (--pg-password-file) and the role's grants")
    })?;
    let location = format!("schema {} of {database}", database.schema_name());
    let contents = match (head, cluster.map(ClusterId::of)) {
        (None, None) => return Ok(()),
        (Some(_), None) => {
            return Err(Diagnostic::new(Code::AlreadyExists, format!("{location} already holds a cluster"))
                .hint("leaseward join ADDRESS --token TOKEN --pg URL      add this machine to it")
                .hint("--pg-schema NAME      create another cluster in the same database")
                .hint("leaseward leasing recover --help      if all of its nodes are lost"));
        }
        (None, Some(_)) => "no cluster",
        (Some(head), Some(local_cluster))
            if ClusterId::of(head.leadership.cluster).lineage() != local_cluster.lineage() =>
        {
            "another cluster"
        }
        (Some(head), Some(_)) if head.is_copy => "only a copy of the cluster",
        (Some(_), Some(_)) => return Ok(()),
    };
    Err(Diagnostic::new(Code::BackendMismatch, format!("{location} holds {contents}"))
        .hint("use the cluster's own --pg and --pg-schema; `leaseward status` shows them"))
}

/// Creates what is missing of the schema, and checks that the role may write. Prints the risks of the setup.
pub(super) async fn prepare(database: &Database) -> Result<(), Diagnostic> {
    let mut tables = Tables::new(database.clone(), STATEMENT_TIMEOUT);
    for warning in survey(&mut tables).await? {
        note!("warning: {warning}");
    }
    if certificate_expiry(database).is_some_and(|at| at.0 < wall_millis()) {
        return Err(Diagnostic::new(Code::DatabaseSetup, "a certificate of the database connection has expired")
            .hint("replace it, on the server or in the file that the URL names"));
    }
    tables.create_schema().await?;
    // No cluster has the ID 0, so this update changes nothing.
    tables.confirm(Leadership::default(), 0).await.map(drop).map_err(|error| {
        Diagnostic::from(error).hint("the role needs SELECT, INSERT, UPDATE and DELETE on the schema's tables")
    })
}

/// Returns the end of a `join` command for a database. A printed URL has its quotes percent-encoded.
pub(crate) fn join_flags(url: &str, schema: &str) -> String {
    let schema = if schema == "leaseward" { String::new() } else { format!(" --pg-schema {}", shell_word(schema)) };
    format!(" --pg {}{schema}", shell_quoted(url))
}
