//! Knows what the versions in use may expose, and refuses changes that would give overlay files to every member.
//!
//! The state has only the digests of manifests, so the state machine can do neither.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use leaseward_state::config::exposure::Exposure;
use leaseward_state::config::rollout::Pin;
use leaseward_state::config::{Digest, Version};
use leaseward_state::state::ConfigSet;
use leaseward_state::{Code, Command, State};

use super::QuorumContent;
use super::lost::VersionKey;
use crate::error::{Error, Result};

/// By manifest, for the versions in use.
#[derive(Default)]
pub(super) struct Exposures(Mutex<BTreeMap<Digest, Exposure>>);

impl Exposures {
    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<Digest, Exposure>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the versions that members have or may get, newest first.
pub(crate) fn versions_in_use(set: &ConfigSet) -> impl Iterator<Item = &Version> {
    set.versions.values().rev().map(|version| &**version).filter(|version| set.is_needed(version.number))
}

impl QuorumContent {
    /// Examines each version in use once its content is `present`, and forgets the others.
    pub(super) async fn examine_versions(&self, state: &State, present: &BTreeSet<VersionKey>) {
        let mut in_use = BTreeSet::new();
        for (name, set) in state.sets() {
            let is_present = |it: &&Version| present.contains(&(name.clone(), it.number, it.manifest));
            in_use.extend(versions_in_use(set).filter(is_present).map(|version| version.manifest));
        }
        for digest in &in_use {
            let is_known = self.exposures.lock().contains_key(digest);
            if !is_known && let Ok(tree) = self.manifest_now(*digest, None).await {
                let exposure = Exposure::of(&tree);
                self.exposures.lock().insert(*digest, exposure);
            }
        }
        self.exposures.lock().retain(|digest, _| in_use.contains(digest));
    }

    /// Refuses a policy or a pin that would make members install overlay files without overlays.
    pub(super) async fn check_overlays_stay(&self, change: &Command) -> Result<()> {
        let state = self.replica.read().await?.state;
        let (name, versions, fix): (_, Vec<&Version>, _) = match change {
            Command::PutSet { set: name, spec, .. } if !spec.overlays => {
                let versions = state.set(name).filter(|set| set.spec.overlays).into_iter().flat_map(versions_in_use);
                (name, versions.collect(), "keep `overlays = true`, or first give all members a version without it")
            }
            Command::PinSet { set: name, pin: Some(Pin { version: Some(number), .. }), .. } => {
                let version = state.set(name).filter(|set| !set.spec.overlays).and_then(|set| set.versions.get(number));
                (name, Vec::from_iter(version.map(|version| &**version)), "set `overlays = true` first")
            }
            _ => return Ok(()),
        };
        for version in versions {
            if let Some(path) = self.manifest(version.manifest).await?.overlay_file() {
                let number = version.number;
                let why = format!("without overlays, any member of config/{name} would get {path} of v{number}: {fix}");
                return Err(Error::Failed { code: Code::Invalid.into(), why });
            }
        }
        Ok(())
    }
}
