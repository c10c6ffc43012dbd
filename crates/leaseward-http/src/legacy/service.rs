//! The released service types.

use std::collections::BTreeMap;

use leaseward_state::service::ServiceSpec;
use serde::{Deserialize, Serialize};

use super::{copy, schema_from};
use crate::model::toml_file::read_spec;
use crate::model::{Duration, Problem, ServiceCheckFile, ServiceFailure, ServicePhase, ServicePolicy, Time, Wide};
use crate::service::{model, spec};

schema_from!(model: Service, ServiceList);
schema_from!(spec: ServiceFile);

/// A service: work that is active in one running server at a time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub name: String,
    pub version: u64,
    pub phase: ServicePhase,
    pub status: String,
    pub server: Option<String>,
    pub machine: Option<String>,
    pub token: Option<Wide>,
    pub since: Option<Time>,
    pub removing: bool,
    pub failures: Vec<ServiceFailure>,
    pub spec: ServiceFile,
}

/// Services, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceList {
    pub revision: Wide,
    pub items: Vec<Service>,
    pub next_page: Option<String>,
}

/// A service's spec, as written in TOML or JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceFile {
    pub name: Option<String>,
    pub candidates: Vec<String>,
    #[serde(default)]
    pub policy: ServicePolicy,
    pub activate: Vec<String>,
    pub activate_timeout: Option<Duration>,
    pub deactivate: Vec<String>,
    pub deactivate_timeout: Option<Duration>,
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    pub check: Option<ServiceCheckFile>,
}

impl ServiceFile {
    /// Reads and validates the TOML form. An error names the line.
    pub fn from_toml(text: &str) -> Result<Self, Box<Problem>> {
        read_spec(text, Self::to_spec)
    }

    /// Returns the stored form, with every default filled in. An error names the key.
    pub fn to_spec(&self) -> Result<ServiceSpec, Box<Problem>> {
        spec::ServiceFile::from(self.clone()).to_spec()
    }

    /// Returns the written form of a stored spec.
    #[must_use]
    pub fn from_spec(name: &str, stored: &ServiceSpec) -> Self {
        spec::ServiceFile::from_stored(name, stored, None).into()
    }
}

impl From<spec::ServiceFile> for ServiceFile {
    fn from(file: spec::ServiceFile) -> Self {
        copy! { file => Self {
            name candidates policy activate activate_timeout deactivate deactivate_timeout env check;
        } }
    }
}

impl From<ServiceFile> for spec::ServiceFile {
    fn from(file: ServiceFile) -> Self {
        copy! { file => Self {
            name candidates policy activate activate_timeout deactivate deactivate_timeout env check;
            ..Self::default()
        } }
    }
}
