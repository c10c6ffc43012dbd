//! The stored form of [`Command::PutServer`]: if its spec has an extension, [`Command::Extended`] wraps it.
//!
//! Invariant: a leader that applies the live command and a follower that decodes it take the same path, because the
//! leader lowers it first. The wrapper is lifted only when it is applied, so a decoded command keeps its bytes.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::server_extension::ServerExtension;
use crate::command::Command;
use crate::doc::Doc;
use crate::name::ServerName;
use crate::server::spec::ServerSpec;
use crate::state::State;

impl Command {
    /// Returns the command that replaces every setting of a server.
    ///
    /// A plain [`Command::PutServer`] without an extension is refused if the stored spec has one, because it could
    /// come from a client that does not know those settings.
    #[doc(hidden)]
    #[must_use]
    pub fn replace_server(state: &State, server: ServerName, spec: ServerSpec, if_version: Option<u64>) -> Self {
        let clears = !spec.has_extension() && state.server(&server).is_some_and(|old| old.spec.has_extension());
        let put = Self::PutServer { server, spec: spec.into(), if_version };
        if clears { wrap(put, ServerExtension::default()) } else { put }
    }

    /// Returns the stored form of a put whose spec has an extension. Any other command is stored as it is.
    pub(crate) fn lowered(&self) -> Option<Self> {
        let Self::PutServer { server, spec, if_version } = self else { return None };
        spec.has_extension().then(|| {
            let (server, if_version) = (server.clone(), *if_version);
            let put = Self::PutServer { server, spec: spec.without_extension().into(), if_version };
            wrap(put, ServerExtension::of(spec))
        })
    }
}

fn wrap(put: Command, extension: ServerExtension) -> Command {
    Command::Extended { put: put.into(), extension: Doc::new(&extension.into()) }
}

// `remote = "Self"` derives the inherent functions that these call.
impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self.lowered().as_ref().unwrap_or(self), serializer)
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::deserialize(deserializer)
    }
}
