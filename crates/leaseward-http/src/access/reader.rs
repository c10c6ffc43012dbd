//! Hides secrets from roles below `operator`, and from other local users.
//!
//! Invariant: any role can fetch a blob by its digest, so a restricted reader never learns the digest of a private file
//! or of a manifest. It gets a substitute that is equal for equal content.

use std::convert::Infallible;
use std::sync::LazyLock;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use leaseward_raft::tls::tokens::{Secret, hash};
use leaseward_state::access::{Permission, Role};
use leaseward_state::config::Manifest;
use leaseward_state::{Code, SetName, State};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::access::caller::Caller;
use crate::api::Api;
use crate::config::model::ConfigSet;
use crate::desired::secrets;
use crate::model::{ConfigVersion, FileEntry};
use crate::problem;
use crate::response::Fault;

/// The key for substitute digests while the cluster has no tokens.
static TOKENLESS_KEY: LazyLock<[u8; 32]> = LazyLock::new(|| hash(&Secret::generate().0).0);

pub(super) fn is_restricted(state: &State, caller: &Caller) -> bool {
    state.restricts_reads() && !caller.token.may(&Permission::Operate)
}

/// The caller, if it is restricted, with the key for substitute digests.
pub(crate) struct Reader(Option<(Caller, [u8; 32])>);

impl FromRequestParts<Api> for Reader {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, Infallible> {
        let state = api.local_state();
        // Every node has the same one, and no restricted reader can learn it to guess a file's content.
        let admin = || state.access().tokens.values().find(|token| token.roles.contains(&Role::Admin));
        let with_key = |caller: &Caller| (caller.clone(), admin().map_or(*TOKENLESS_KEY, |token| token.hash.0));
        Ok(Self(parts.extensions.get().filter(|caller| is_restricted(&state, caller)).map(with_key)))
    }
}

impl Reader {
    pub(crate) fn check_logs(&self) -> Result<(), Fault> {
        self.0.as_ref().map_or(Ok(()), |(caller, _)| caller.authorize(&Permission::Operate))
    }

    pub(crate) fn is_restricted(&self) -> bool {
        self.0.is_some()
    }

    /// Replaces the secrets in a spec with placeholders, if the reader is restricted.
    pub(crate) fn hide_spec<T: Serialize + DeserializeOwned + Default>(&self, spec: &mut T) {
        if self.is_restricted() {
            secrets::hide(spec);
        }
    }

    /// A set's publisher could change the modes of its files, so none of them is hidden from that role.
    fn key_for(&self, set: &SetName) -> Option<&[u8; 32]> {
        self.0.as_ref().filter(|(caller, _)| !caller.token.may(&Permission::Publish(set.clone()))).map(|(_, key)| key)
    }

    fn substitute(&self, set: &SetName, digest: &mut String) {
        if let Some(key) = self.key_for(set) {
            *digest = blake3::keyed_hash(key, digest.as_bytes()).to_string();
        }
    }

    pub(crate) fn set(&self, name: &SetName, mut set: ConfigSet) -> ConfigSet {
        self.hide_spec(&mut set.policy);
        ConfigSet { newest: set.newest.map(|newest| self.version(name, newest)), ..set }
    }

    pub(crate) fn version(&self, set: &SetName, mut version: ConfigVersion) -> ConfigVersion {
        self.substitute(set, &mut version.manifest);
        version
    }

    pub(crate) fn hide(&self, set: &SetName, manifest: &Manifest, entry: &mut FileEntry) {
        if self.key_for(set).is_some() && manifest.is_private(&entry.path) {
            entry.digest.iter_mut().for_each(|digest| self.substitute(set, digest));
            entry.xattrs = None;
        }
    }

    pub(crate) fn check_file(&self, set: &SetName, manifest: &Manifest, path: &str) -> Result<(), Fault> {
        if self.key_for(set).is_some() && manifest.is_private(path) {
            let reason =
                format!("{path} is not world-readable, so reading it needs publisher:{set}, operator or admin");
            return Err(problem::of(Code::PermissionDenied, reason).into());
        }
        Ok(())
    }
}
