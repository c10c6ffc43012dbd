//! `leaseward backup` and `leaseward node recover`: create, verify and restore copies of the cluster's state.
//!
//! Invariants:
//! - A backup appears under its final name only when it is complete and durable.
//! - Only its owner can read a backup, because config sets may hold secrets.

use std::fs::{
    File, OpenOptions, {self},
};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward::backup::BackupError;
use leaseward_core::internal::backup::{
    self, Contents, Progress, Restored, VerifiedBackup, append_ca, examine, recover_in_place, rehearse, restore_with,
};
use leaseward_http::model::{BackupSurvey, Time};
use leaseward_os::spawn_blocking;
use leaseward_raft::replica::restore::RESTORED_CA;
use leaseward_raft::{AWAITS_INIT, Hosting};
use leaseward_state::{Code, Generation, SetName};
use serde_json::{Value, json};

use crate::api::Api;
use crate::args::{BackupCommand, SealCaArguments};
use crate::commands::cert::short_id;
use crate::output::diagnostic::Diagnostic;
use crate::output::escape::shell_word;
use crate::output::printer::{
    Output, column, field, note, wide, {self},
};
use crate::sealed_ca::{CaLock, unseal};
use crate::session::Session;
use crate::settings::Settings;
use crate::unfinished::TempPath;

const LEASES_WAIT: &str = "then: clients get no leases while an earlier holder may still use one, by default for a day; \
    `leaseward status` shows the wait, and `leaseward lease resume` ends it once all holders have stopped";

const START_PROGRAM: &str = "start the program with this data directory, and its other instances with empty ones; once \
    all earlier lease holders have stopped, call `Cluster::resume_leases` or run `leaseward lease resume`";

/// Lists the scheduled backups, and says why a node has none.
pub(crate) async fn list(session: &Session) -> Result<(), Diagnostic> {
    let list: BackupSurvey = session.api.get("/v1/backups").await?;
    let columns = [
        column("NODE", |row| field(row, "node")),
        column("TAKEN", |row| if row["made_at"].is_null() { "damaged".into() } else { field(row, "made_at") }),
        column("SIZE", |row| crate::kv::output::size(&row["bytes"])),
        column("CA", |row| if row["has_ca"] == true { "yes" } else { "no" }.into()),
        column("COPIED", |row| if row["copied"] == true { "yes" } else { "no" }.into()),
        wide("GENERATION", |row| field(row, "generation")),
        wide("REVISION", |row| field(row, "revision")),
        column("PATH", |row| field(row, "path")),
    ];
    printer::list(&session.output, &list, &columns)?;

    for node in &list.nodes {
        let name = &node.name;
        match (node.up, &node.every, &node.failure) {
            (false, ..) => note!("{name} does not respond, so its backups are not listed"),
            (_, None, _) => note!("scheduled backups are turned off on {name}"),
            (_, _, Some(reason)) => note!("warning: the last backup of {name} failed: {reason}"),
            _ if list.items.iter().all(|backup| backup.node != *name) => {
                note!("{name} has no backup yet; it takes one within a minute of its start, if there is a leader");
            }
            _ => {}
        }
        if let Some(reason) = &node.copy_failure {
            note!("warning: {name} cannot copy its backups: {reason}");
        }
    }
    Ok(())
}

/// Writes a backup of the cluster.
pub(crate) async fn create(
    api: &Api,
    output: &Output,
    file: &Path,
    force: bool,
    ca: &SealCaArguments,
) -> Result<(), Diagnostic> {
    let io = |error: std::io::Error| disk_error(&error, file);
    if !force && fs::symlink_metadata(file).is_ok() {
        return Err(Diagnostic::new(Code::TargetExists, format!("{} already exists", file.display()))
            .hint("--force      replace the file once the new backup is complete"));
    }
    let sealer = match CaLock::from_options(&ca.ca_recipient, ca.ca_passphrase_file.as_deref()) {
        Some(lock) => Some((lock.load()?, Settings::read(&ca.config)?.tls_files())),
        None => None,
    };
    if api.is_dry_run() {
        printer::line(&format!("would write a backup to {}", file.display()));
        return Ok(());
    }
    let unfinished = TempPath::sibling_of(file)?;
    let mut out =
        OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(unfinished.path()).map_err(io)?;
    api.download("/v1/backup", &mut |chunk| out.write_all(chunk).map_err(io)).await?;
    out.sync_all().map_err(io)?;
    // Verify the file on disk, not the bytes that were received.
    let mut checked = check(unfinished.path().to_owned()).await?;

    // The backup's own state names the CA, so neither a rotation nor another context can pair it with the wrong one.
    if let Some((sealer, files)) = sealer {
        let none = |_| {
            Diagnostic::new(Code::NotFound, "this cluster has no CA of its own")
                .hint("leave out --ca-recipient and --ca-passphrase-file")
        };
        append_ca(&out, &sealer.seal(&files, checked.state.authority().map_err(none)?)?).map_err(io)?;
        out.sync_all().map_err(io)?;
        drop(checked);
        checked = check(unfinished.path().to_owned()).await?;
    }

    let mut document = checked_json(&checked);
    let bytes = out.metadata().map_err(io)?.len();
    fs::rename(unfinished.path(), file).map_err(io)?;
    if let Some(dir) = file.parent() {
        let dir = if dir.is_empty() { Path::new(".") } else { dir };
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(io)?;
    }

    document["file"] = json!(file);
    document["file_bytes"] = json!(bytes);
    show(output, &document)?;
    check_complete(&document)
}

/// Runs the subcommands that need no cluster.
pub(crate) async fn offline(output: &Output, command: BackupCommand) -> Result<(), Diagnostic> {
    match command {
        BackupCommand::Create { .. } | BackupCommand::Ls => Ok(()),
        BackupCommand::Verify { file, ca_unlock } => {
            let checked = check(file).await?;
            let document = checked_json(&checked);
            show(output, &document)?;

            if let Some(secret) = ca_unlock {
                let none = || {
                    Diagnostic::new(Code::NotFound, "this backup does not include the CA")
                        .hint("a restore needs the file from `leaseward cert export-ca` instead")
                };
                let ca = unseal(checked.sealed_ca.as_deref().ok_or_else(none)?, &secret)?;
                note!("✓ {} unlocks the CA {}", secret.display(), short_id(ca.authority().id));
            }
            check_complete(&document)
        }
        BackupCommand::Restore { file, to, rehearse: true, .. } => {
            let restored = rehearse(file, to.clone()).await.map_err(backup_error)?;
            show(output, &restored_json(&restored, &to))?;
            note!("this is a separate cluster: its servers are stopped, its timers paused and its receivers removed");
            print_init_hint(&to);
            Ok(())
        }
        BackupCommand::Restore { file, to, wait, generation, .. } => {
            note!("reading {}", file.display());
            let restored = restore_with(file, to.clone(), wait, generation.map(Generation), print_progress)
                .await
                .map_err(backup_error)?;
            show(output, &restored_json(&restored, &to))?;

            let restored_generation = restored.generation.0;
            if generation.is_none() {
                note!(
                    "restored as generation {restored_generation}; if the cluster has had that generation on other machines, \
                     repeat the command with a higher --generation"
                );
            }
            match &restored.mark {
                Ok(mark) => note!(
                    "keep {} with the backups: the next restore uses it to pick a higher generation",
                    mark.display()
                ),
                Err(reason) => note!(
                    "cannot write a generation marker next to the backup ({reason}): give the next restore a \
                     --generation above {restored_generation}"
                ),
            }

            note!("tokens and certificates that were revoked after the backup are valid again: revoke them again");

            if Hosting::of(&to) == Hosting::Embedded {
                note!("next: {START_PROGRAM}");
                return Ok(());
            }
            print_init_hint(&to);
            note!("then: add --machines COUNT to that command, and run the `leaseward join` lines that it prints");
            note!("{LEASES_WAIT}");
            if !to.join("agent").exists() {
                note!("for an embedded node instead: start the program with this directory in `Builder::data_dir`");
            }
            Ok(())
        }
    }
}

fn print_progress(progress: Progress) {
    match progress {
        Progress::Waiting(wait) => note!(
            "waiting {}, the longest TTL plus the longest grace period, so that the old servers have stopped",
            leaseward_http::model::Duration::from(wait)
        ),
        Progress::Upgraded(level) => note!(
            "the data is at feature level {level}, so this also finishes the upgrade: earlier releases cannot join, and \
             this release's defaults apply. They can make a server wait for a proof of death, or refuse another local \
             user; read the changelog, and run `leaseward status` after the start"
        ),
        Progress::SetAside(dir) => note!("✓ the node's old data moved to {}", dir.display()),
    }
}

fn print_init_hint(data: &Path) {
    if data.join(AWAITS_INIT).exists() {
        return note!("next: run `leaseward init`; it asks for the backup's CA if this machine no longer has its key");
    }
    if data.join(RESTORED_CA).exists() {
        return note!(
            "next: with `node.data` at {}, run `leaseward init --ca-unlock FILE` with the passphrase or age identity of \
             the backup's CA",
            data.display()
        );
    }
    note!(
        "next: with `node.data` at {}, run `leaseward init --ca-cert FILE` with the exported CA, or start the agent if \
         the cluster issues no certificates",
        data.display()
    );
}

/// Makes a new generation from the data directory of a stopped node.
pub(crate) async fn recover(
    output: &Output,
    from: &Path,
    to: Option<&Path>,
    wait: Duration,
    generation: Option<u16>,
) -> Result<(), Diagnostic> {
    note!("reading {}, then waiting until the old servers have stopped", from.display());
    let generation = generation.map(Generation);
    let recovered = match to {
        Some(to) => backup::recover(from.to_owned(), to.to_owned(), wait, generation).await,
        None => recover_in_place(from.to_owned(), wait, generation, print_progress).await,
    };
    let recovered = recovered.map_err(backup_error)?;

    let restored = &recovered.restored;
    let last_write = Time::from(recovered.last_write);
    let mut document = restored_json(restored, to.unwrap_or(from));
    document["last_write"] = json!(last_write);
    report_omitted(&mut document, &recovered.omitted);
    show(output, &document)?;

    if let Some(reason) = &recovered.divergence {
        note!("warning: this node had stopped serving: {reason}");
    }
    note!(
        "may be lost: every write after revision {} ({last_write}), which only the other voters received",
        restored.contents.head.revision
    );
    note!(
        "all sessions and leases have ended; a recovery from another directory needs a --generation above {}",
        restored.generation.0
    );
    if !recovered.others.is_empty() {
        note!("never start these nodes with their old data, or two clusters may run: {}", recovered.others.join(", "));
    }

    if Hosting::of(from) == Hosting::Embedded {
        note!("next: {START_PROGRAM}");
        return check_complete(&document);
    }

    // Config sets, the socket and the certificates are found by the path of the data directory, so that must not
    // change.
    if let Some(to) = to {
        note!("next: {}", swap_command(from, to, restored.generation));
        note!("then: systemctl start leaseward");
    } else {
        note!("next: systemctl start leaseward");
    }
    note!("then, for each other node: leaseward token create NAME --join --replace, and `leaseward join` there");
    note!("{LEASES_WAIT}");
    if from.join("tls").exists() {
        for name in &recovered.others {
            note!("then, unless {name} joins with a --replace token: leaseward cert revoke {name}");
        }
    }
    check_complete(&document)
}

/// Returns a shell line that moves the new generation into the survivor's directory, which may be a mount point. It
/// fails if it is repeated.
fn swap_command(from: &Path, to: &Path, generation: Generation) -> String {
    let aside = shell_word(from.join(format!("before-generation-{}", generation.0)).display());
    let (to, from) = (shell_word(to.display()), shell_word(from.display()));
    let exclusions = "! -name agent ! -name backups ! -name lost+found ! -name '*generation-*'";
    format!(
        "mkdir {aside} && find {from}/ -mindepth 1 -maxdepth 1 {exclusions} -exec mv -t {aside} {{}} + && mv {to}/* {from}/"
    )
}

fn restored_json(restored: &Restored, to: &Path) -> Value {
    let mut document = contents_json(&restored.contents);
    document["cluster"] = json!(format!("{:032x}", restored.cluster));
    document["generation"] = json!(restored.generation.0);
    document["revision"] = json!(restored.revision.0.to_string());
    document["data"] = json!(to);
    document
}

fn report_omitted(document: &mut Value, omitted: &[(SetName, u64)]) {
    let versions: Vec<String> = omitted.iter().map(|(set, number)| format!("{set} v{number}")).collect();
    if !versions.is_empty() {
        document["omitted"] = json!(versions);
    }
}

fn check_complete(document: &Value) -> Result<(), Diagnostic> {
    let Some(omitted) = document["omitted"].as_array() else { return Ok(()) };
    let versions = omitted.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(", ");
    let message = format!("config versions were omitted because their content is missing: {versions}");
    Err(Diagnostic::new(Code::ContentMissing, message)
        .hint("everything else is complete and usable; publish those again"))
}

/// Verifies a backup.
async fn check(file: PathBuf) -> Result<VerifiedBackup, Diagnostic> {
    let reading = spawn_blocking(move || examine(&file)).await;
    reading.map_err(|error| Diagnostic::new(Code::Io, error.to_string()))?.map_err(backup_error)
}

fn checked_json(VerifiedBackup { contents, state, sealed_ca }: &VerifiedBackup) -> Value {
    let mut document = contents_json(contents);
    if let Ok(ca) = state.authority() {
        (document["ca"], document["has_ca"]) = (json!(short_id(ca.id)), json!(sealed_ca.is_some()));
    }
    let omitted: Vec<_> = state.omitted_versions().map(|(set, number)| (set.clone(), number)).collect();
    report_omitted(&mut document, &omitted);
    document
}

fn backup_error(error: BackupError) -> Diagnostic {
    let diagnostic = Diagnostic::new(error.code(), error.to_string());
    match error {
        BackupError::NotWhole(_) => diagnostic
            .hint("leaseward backup create FILE      create a new backup; if the cluster is lost, use an older one"),
        _ if error.code() == Code::DataDirLocked => diagnostic.hint("stop the agent first"),
        _ if error.code() == Code::AlreadyExists => {
            diagnostic.hint("to try a backup beside a live cluster, stop nothing, and restore it with --rehearse")
        }
        BackupError::Newer(_) => diagnostic.hint("use the release that wrote the backup, or a later one"),
        BackupError::Directory { .. } | BackupError::Io(_) | BackupError::Unfit(_) => diagnostic,
    }
}

fn disk_error(error: &std::io::Error, file: &Path) -> Diagnostic {
    let full = error.kind() == std::io::ErrorKind::StorageFull;
    Diagnostic::new(if full { Code::DiskFull } else { Code::Io }, format!("{}: {error}", file.display()))
}

fn contents_json(contents: &Contents) -> Value {
    let head = &contents.head;
    json!({
        "cluster": format!("{:032x}", head.cluster),
        "generation": head.generation.0,
        "revision": head.revision.0.to_string(),
        "made_at": Time::from(head.at),
        "made_by": head.version,
        "feature_level": head.feature_level,
        "records": contents.records,
        "servers": contents.servers,
        "leases_held": contents.leases,
        "sets": contents.sets,
        "versions": contents.versions,
        "blobs": contents.blobs,
        "bytes": contents.bytes,
    })
}

pub(super) fn show(output: &Output, object: &Value) -> Result<(), Diagnostic> {
    if !matches!(output, Output::Table | Output::Wide) {
        return printer::object(output, object, &[]);
    }
    for (key, value) in object.as_object().into_iter().flatten() {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        printer::line(&format!("{:<14} {text}", key.replace('_', " ")));
    }
    Ok(())
}
