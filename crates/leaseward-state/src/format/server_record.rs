//! The two records of a server: the server itself, and the extension of its spec, unless that has the defaults.

use std::sync::Arc;

use super::server_extension::ServerExtension;
use crate::name::ServerName;
use crate::record::stored::{DocRow, Row};
use crate::record::{Record, RecordKey};
use crate::server::spec::ServerSpec;
use crate::server::{Server, Servers};

impl DocRow for ServerExtension {
    const TABLE: &str = "server_extensions";
    type Key = ServerName;
}

impl Row for Arc<Server> {
    type Key = ServerName;

    fn to_key(key: ServerName) -> RecordKey {
        RecordKey::Server(key)
    }

    fn from_key(key: &RecordKey) -> Option<ServerName> {
        if let RecordKey::Server(name) = key { Some(name.clone()) } else { None }
    }

    /// The record equals the one that is decoded from its bytes.
    fn to_record(mut self) -> Record {
        if self.spec.has_extension() {
            let spec = self.spec.without_extension();
            Self::make_mut(&mut self).spec = spec;
        }
        Record::Server(self)
    }

    fn from_record(record: Record) -> Option<Self> {
        if let Record::Server(server) = record { Some(server) } else { None }
    }
}

impl Servers {
    /// Writes the record of the extension. Call it whenever a server gets another spec, or is removed.
    pub(crate) fn lower_extension(&mut self, name: &ServerName, spec: Option<&ServerSpec>) {
        self.extensions.set(name, spec.map(ServerExtension::of).unwrap_or_default());
    }

    /// Completes the specs after all records are loaded.
    pub(crate) fn lift_extensions(&mut self) {
        for (name, extension) in self.extensions.iter() {
            if let Some(server) = self.all.loading().get_mut(name).map(Arc::make_mut) {
                server.spec = server.spec.with_extension(ServerExtension::clone(extension));
            }
        }
    }

    /// Checks that the records hold every setting of the specs.
    pub(crate) fn check_extensions(&self) -> Result<(), String> {
        let is_stored = |name: &ServerName, spec: &ServerSpec| match self.extensions.get(name) {
            Some(stored) => **stored == ServerExtension::of(spec),
            None => !spec.has_extension(),
        };
        match self.all.iter().find(|(name, server)| !is_stored(name, &server.spec)) {
            Some((name, _)) => Err(format!("the spec of server/{name} differs from its stored extension")),
            None => Ok(()),
        }
    }
}
