//! Loads the daemon's TLS credentials.

use leaseward_raft::AWAITS_INIT;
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
