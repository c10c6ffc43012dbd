//! Loads the daemon's TLS credentials, and keeps a secured cluster's data from other local users.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use leaseward::voter::security::PRIVATE_DIRS;
use leaseward_raft::internal::AWAITS_INIT;
use leaseward_raft::replica::restore::check_finished;
use leaseward_raft::tls::Tls;
use leaseward_state::Code;

use crate::output::diagnostic::Diagnostic;
use crate::settings::{Role, Settings};

/// Returns the credentials. Fails if they are missing though expected, or are those of another machine.
pub(super) fn load(settings: &Settings) -> Result<Tls, Diagnostic> {
    let tls = Tls::open(settings.tls_files(), settings.tls.plain)?;
    // An unfinished restore is why a certificate is missing, and `init` would refuse it.
    if tls.credentials().is_none() {
        check_finished(&settings.node.data).map_err(|error| Diagnostic::new(error.code(), error.to_string()))?;
    }
    if settings.node.data.join(AWAITS_INIT).exists() {
        let message =
            format!("the cluster that was restored in {} has no certificate yet", settings.node.data.display());
        return Err(Diagnostic::new(Code::BadCertificate, message).hint("leaseward init      finish the restore"));
    }
    if settings.expects_certificate() || tls.credentials().is_some() {
        let subject = &tls.enrolled()?.certificate.subject;
        if subject.name.as_str() != settings.node.name || subject.role.is_node() == (settings.node.role == Role::Member)
        {
            let message =
                format!("{} is for the {} {}", settings.tls_files().cert.display(), subject.role, subject.name);
            return Err(Diagnostic::new(Code::BadCertificate, message).hint("correct node.name and node.role"));
        }
    }
    Ok(tls)
}

/// As [`protect_data`], if the machine has a certificate. A failure is only logged.
pub(super) fn protect_if_enrolled(settings: &Settings, tls: &Tls) {
    if tls.credentials().is_some()
        && let Err(error) = protect_data(settings)
    {
        tracing::warn!("{}", error.message());
    }
}

/// Restricts the directories that hold server environments, server logs and config content to the agent's user. The
/// data directory itself stays open, because servers that run as other users read their config sets below it.
pub(crate) fn protect_data(settings: &Settings) -> Result<(), Diagnostic> {
    let node_dirs = PRIVATE_DIRS.into_iter().filter(|_| settings.node.role != Role::Member);
    let machine_dirs = ["agent/log", "agent/sync"].into_iter().filter(|_| settings.is_machine());
    for dir in node_dirs.chain(machine_dirs).map(|part| settings.node.data.join(part)) {
        if fs::metadata(&dir).is_ok_and(|found| found.permissions().mode() & 0o7777 == 0o700) {
            continue;
        }
        fs::create_dir_all(&dir)
            .and_then(|()| fs::set_permissions(&dir, Permissions::from_mode(0o700)))
            .map_err(|error| Diagnostic::new(Code::Io, format!("cannot protect {}: {error}", dir.display())))?;
    }
    Ok(())
}
