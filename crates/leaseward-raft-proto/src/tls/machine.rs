//! The current credentials of one machine, reloaded when its files change.

use std::sync::{Arc, RwLock};

use leaseward_state::Code;
use leaseward_state::tls::{CertificateStatus, TlsMode, Trust};

use super::{Credentials, TlsError, TlsFiles};
use crate::runtime::background;

/// The credentials of one machine, which may not be enrolled yet. Clones share them.
#[derive(Clone)]
pub struct Tls(Arc<Shared>);

struct Shared {
    files: TlsFiles,
    allows_plaintext: bool,
    loaded: RwLock<Option<Arc<Credentials>>>,
}

impl Tls {
    /// Loads the files, if there is a certificate.
    ///
    /// A certificate that the operator issued requires TLS at once, unless `allows_plaintext` leaves that decision to
    /// the cluster.
    ///
    /// # Errors
    /// [`TlsError`] if there is a certificate, but the files cannot be used.
    pub fn open(files: TlsFiles, allows_plaintext: bool) -> Result<Self, TlsError> {
        let tls = Self(Arc::new(Shared { files, allows_plaintext, loaded: RwLock::default() }));
        tls.load().map(|()| tls)
    }

    fn load(&self) -> Result<(), TlsError> {
        let Some(source) = self.0.files.read()? else { return Ok(()) };
        if self.credentials().is_none_or(|old| old.source != source) {
            let new = Credentials::new(source).map_err(|error| error.about(self.0.files.cert.display()))?;
            *self.0.loaded.write().expect("lock is not poisoned") = Some(Arc::new(new));
        }
        Ok(())
    }

    /// Runs `work` on a thread that may block, and then loads the files if they have changed.
    ///
    /// # Errors
    /// The error of `work`, or why the files cannot be used. The credentials in use are kept then.
    pub async fn with_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&TlsFiles) -> Result<T, TlsError> + Send + 'static,
    ) -> Result<T, TlsError> {
        let this = self.clone();
        let done = background::blocking(move || work(&this.0.files).and_then(|value| this.load().map(|()| value)));
        done.await.map_err(|error| TlsError::new(Code::Internal, error))?
    }

    /// Loads the files if they have changed, and returns the credentials.
    ///
    /// # Errors
    /// As [`Tls::with_files`].
    pub async fn reload(&self) -> Result<Option<Arc<Credentials>>, TlsError> {
        self.with_files(|_| Ok(())).await.map(|()| self.credentials())
    }

    /// Saves the cluster's policy, if it is newer than this machine's.
    ///
    /// # Errors
    /// As [`Tls::with_files`].
    pub async fn adopt(&self, trust: Arc<Trust>) -> Result<(), TlsError> {
        let Some(current) = self.credentials().filter(|current| current.trust.revision < trust.revision) else {
            return Ok(());
        };
        self.with_files(move |files| {
            files.save_trust(&trust)?;
            let mut dropped = current.trust.authorities().filter(|old| trust.authorities().all(|new| new.id != old.id));
            dropped.try_for_each(|old| files.remove_signer(old))
        })
        .await
    }

    /// Returns the credentials in use, or `None` if the machine is not enrolled.
    #[must_use]
    pub fn credentials(&self) -> Option<Arc<Credentials>> {
        self.0.loaded.read().expect("lock is not poisoned").clone()
    }

    /// As [`Tls::credentials`], for a machine that must be enrolled.
    ///
    /// # Errors
    /// [`TlsError`] if there is no certificate.
    pub fn enrolled(&self) -> Result<Arc<Credentials>, TlsError> {
        self.credentials().ok_or_else(|| {
            let path = self.0.files.cert.display();
            TlsError::unusable(format!(
                "there is no certificate at {path}: run `leaseward join`, or after a restore `leaseward init --ca-cert`"
            ))
        })
    }

    /// Returns the mode that this machine follows, or `None` if it is not enrolled.
    #[must_use]
    pub fn mode(&self) -> Option<TlsMode> {
        let trust = &self.credentials()?.trust;
        Some(if trust.current.is_none() && !self.0.allows_plaintext { TlsMode::Require } else { trust.mode })
    }
}

/// Returns whether a certificate is from an earlier CA, or in the last third of its lifetime.
pub fn is_due(trust: &Trust, status: &CertificateStatus, now_ms: u64) -> bool {
    let left = status.expires.0.saturating_sub(now_ms);
    trust.current.as_ref().is_some_and(|current| status.issuer != Some(current.id) || left < trust.lifetime_ms / 3)
}
