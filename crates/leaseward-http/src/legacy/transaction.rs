//! The released transaction types, which contain the released server spec.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::schema_from;
use super::server::ServerFile;
use crate::model::{Condition, Duration, Wanted, Wide, transaction};

schema_from!(transaction: Transaction, Change);

/// Operations that are applied atomically, if every condition holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transaction {
    #[serde(default)]
    pub conditions: Vec<Condition>,
    pub operations: Vec<Change>,
}

/// An operation in a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case", deny_unknown_fields)]
pub enum Change {
    PutServer {
        server: String,
        spec: Box<ServerFile>,
        #[serde(default)]
        if_version: Option<u64>,
    },
    RemoveServer {
        server: String,
    },
    SetWanted {
        server: String,
        wanted: Wanted,
    },
    Acquire {
        lease: String,
        session: Wide,
        holder: String,
        #[serde(default)]
        lock_delay: Option<Duration>,
        #[serde(default)]
        meta: BTreeMap<String, String>,
    },
    Release {
        lease: String,
        token: Wide,
    },
    Publish {
        set: String,
        #[serde(default)]
        parent: Option<u64>,
        manifest: String,
        #[serde(default)]
        author: String,
        #[serde(default)]
        message: String,
    },
}
