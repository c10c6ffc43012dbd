//! `leaseward leasing`: prints the database schema, and recovers or converts a stopped node.

use std::path::Path;

use leaseward::backup::{BackupError, KeptState, OfflineLeasing};
use leaseward_http::model::Time;
use leaseward_raft::tls::Tls;
use leaseward_raft::{Backend, Database};
use leaseward_state::{Code, Generation};
use serde_json::json;

use super::backup::show;
use crate::args::{LeasingBackend, LeasingCommand};
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, note};
use crate::settings::{Role, Settings};

pub(crate) async fn run(output: &Output, command: LeasingCommand) -> Result<(), Diagnostic> {
    match command {
        LeasingCommand::Ddl { schema } => {
            Database::ddl_for(&schema)?.lines().for_each(printer::line);
            Ok(())
        }
        LeasingCommand::Recover { config, generation } => recover(output, &config, generation.map(Generation)).await,
        LeasingCommand::Convert { to: LeasingBackend::Raft, config } => convert(output, &config, Backend::Raft).await,
        LeasingCommand::Convert { to: LeasingBackend::Postgres, config } => {
            convert(output, &config, Backend::Postgres).await
        }
    }
}

async fn recover(output: &Output, config: &Path, generation: Option<Generation>) -> Result<(), Diagnostic> {
    let mut node = open(config)?;
    let was_empty = node.generation().is_none();
    let kept_state = node.recover(generation).await.map_err(diagnostic)?;
    report(output, &node, Backend::Postgres, kept_state.as_ref())?;
    let Some(kept_state) = kept_state else {
        note!("nothing to recover: the database has everything that this node knows of. Start the agent");
        return Ok(());
    };
    note!("may be lost: every write after revision {} ({})", kept_state.revision, Time::from(kept_state.last_write));
    note!("all sessions and leases have ended; timer runs since then may repeat, and revocations may be undone");
    if was_empty {
        note!("next: run `leaseward init --ca-cert FILE` with the exported CA, or start the agent if there is no CA");
        note!("then: stop the agent of each other node, and run `leaseward join` there");
    } else {
        note!("next: start the agent; the other nodes exit, and rejoin at their next start");
    }
    Ok(())
}

async fn convert(output: &Output, config: &Path, to: Backend) -> Result<(), Diagnostic> {
    let mut node = open(config)?;
    let kept_state = node.convert(to).await.map_err(diagnostic)?;
    report(output, &node, to, kept_state.as_ref())?;
    match to {
        Backend::Raft => note!("next: remove [leasing] from {}, and start the agent", config.display()),
        Backend::Postgres => note!("next: start the agent"),
    }
    if let Some(kept_state) = kept_state.filter(|kept_state| !kept_state.others.is_empty()) {
        note!("every other node needs the same steps: {}", kept_state.others.join(", "));
        for name in &kept_state.demoted {
            note!("then, so that it can lead: leaseward node promote {name}");
        }
    }
    Ok(())
}

fn open(config: &Path) -> Result<OfflineLeasing, Diagnostic> {
    let settings = Settings::read(config)?;
    let invalid = |reason| Diagnostic::new(Code::BadValue, format!("{} {reason}", config.display()));
    if settings.node.role == Role::Member {
        return Err(invalid("is for a member, which keeps no cluster state").hint("run this on a voter"));
    }
    let database = settings.leasing.database()?.ok_or_else(|| {
        invalid("does not use a database")
            .hint("set leasing.backend = \"postgres\" and leasing.url; a conversion to Raft needs them too")
    })?;
    let tls = Tls::open(settings.tls_files(), settings.tls.plain)?;
    let node = OfflineLeasing::open(settings.replica().0, database, Some(tls)).map_err(diagnostic)?;
    Ok(node.on_wait(|wait| note!("waiting {wait:?}, until every lease of the old generation has ended")))
}

fn diagnostic(error: BackupError) -> Diagnostic {
    let diagnostic = Diagnostic::new(error.code(), error.to_string());
    if error.code() == Code::DataDirLocked { diagnostic.hint("stop this node's agent first") } else { diagnostic }
}

fn report(
    output: &Output,
    node: &OfflineLeasing,
    backend: Backend,
    kept_state: Option<&KeptState>,
) -> Result<(), Diagnostic> {
    let mut document = json!({ "backend": backend, "generation": node.generation().map(|generation| generation.0) });
    let Some(kept_state) = kept_state else { return show(output, &document) };
    document["kept_from"] = json!(if kept_state.is_from_database { "database" } else { "node" });
    document["kept_revision"] = json!(kept_state.revision.0.to_string());
    document["last_write"] = json!(Time::from(kept_state.last_write));
    (document["servers"], document["sets"], document["timers"]) =
        (json!(kept_state.servers), json!(kept_state.sets), json!(kept_state.timers));
    let missing: Vec<_> = kept_state.missing.iter().map(|(set, number)| format!("{set} v{number}")).collect();
    if !missing.is_empty() {
        note!("warning LW0801: neither this node nor the database has the content of: {}", missing.join(", "));
        document["missing"] = json!(missing);
    }
    if !kept_state.paused.is_empty() {
        document["paused"] = json!(kept_state.paused);
    }
    if backend == Backend::Raft && kept_state.others.len() < 2 {
        note!("warning: Raft needs three nodes to survive the loss of one; the third may be a witness");
    }
    for name in &kept_state.paused {
        note!(
            "warning: {name} is paused: it has no grace period, and may have moved. Check that it runs on no machine, \
             then: leaseward server resume {name}"
        );
    }
    show(output, &document)
}
