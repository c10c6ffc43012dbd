//! The released layout of a server spec, which is encoded by position. [`ServerSpec`] is serialized in this form.
//!
//! The layout has no room for the settings in `server_extension.rs`, so each place that serializes a spec carries
//! them beside it, or does not need them:
//!
//! | Place | The extension |
//! |---|---|
//! | A command | Wraps the put (`server_put.rs`) |
//! | A record, and so a snapshot, a backup or a digest | Is a record of its own (`server_record.rs`) |
//! | An order | Travels beside the orders, or the spec is withheld (`orders.rs`) |
//! | The replaced spec of a primary's host | Is not kept: its orders carry the current one |
//! | A shim's order, and the run directory | Is not sent: the agent resolves the unit and the addresses itself |
//! | The spec for a stuck teardown | Is not sent: the agent takes only a hook and the directory from it |

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::options_spelling::OptionsSpelling;
use super::server_extension::ServerExtension;
use super::server_options::{self, ServerOptions};
use crate::name::{MachineName, ServerName};
use crate::server::spec::{
    Failback, FloatingAddress, HealthCheck, HookStep, ManagerKind, Mount, ResourceLimits, RestartPolicy, ServerSpec,
};
use crate::server::{FenceLevel, Hook};

/// Defines the layout from the fields that are stored as they are, before and after the environment.
macro_rules! layout {
    ({ $($head:ident: $head_type:ty,)* } environment { $($tail:ident: $tail_type:ty,)* }) => {
        /// It borrows from the live spec, because a digest encodes a spec at each change of its server.
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        pub(super) struct StoredSpec<'a> {
            $($head: Cow<'a, $head_type>,)*
            pub(super) environment: Cow<'a, BTreeMap<String, String>>,
            $($tail: Cow<'a, $tail_type>,)*
        }

        impl<'a> StoredSpec<'a> {
            pub(super) fn lower(spec: &'a ServerSpec) -> Self {
                Self {
                    $($head: Cow::Borrowed(&spec.$head),)*
                    environment: server_options::lower(spec),
                    $($tail: Cow::Borrowed(&spec.$tail),)*
                }
            }

            /// It names every field, so a new setting does not compile until it has a stored form.
            pub(super) fn lift(self, extension: ServerExtension) -> ServerSpec {
                let mut environment = self.environment.into_owned();
                let (options, spelling) = server_options::lift(&mut environment);
                let ServerOptions { kind, stop_signal, env_file, reload, after, with } = options;
                ServerSpec {
                    $($head: self.$head.into_owned(),)*
                    $($tail: self.$tail.into_owned(),)*
                    environment, kind, stop_signal, env_file, reload, after, with,
                    spelling: OptionsSpelling(spelling),
                    unprobed: extension.unprobed,
                    per_machine: extension.per_machine,
                    standby_check: extension.standby_check,
                    with_service: extension.with_service,
                    preemptible: extension.preemptible,
                    unit: extension.unit,
                    inherited_timeouts: extension.inherited_timeouts,
                    prefixes: extension.prefixes,
                    preference_check: extension.preference_check,
                    routes: extension.routes,
                }
            }
        }
    };
}

layout! {
    {
        command: [String],
        stop_command: [String],
    }
    environment
    {
        directory: Option<String>,
        user: Option<String>,
        candidates: [MachineName],
        labels: BTreeMap<String, String>,
        apart_from: [ServerName],
        weight: u32,
        migrates: bool,
        failback: Failback,
        requires_fence: FenceLevel,
        grace_ms: Option<u64>,
        check: Option<HealthCheck>,
        start_timeout_ms: u64,
        stop_grace_ms: u64,
        restart: RestartPolicy,
        priority: i32,
        addresses: [FloatingAddress],
        mounts: [Mount],
        hooks: BTreeMap<HookStep, Hook>,
        limits: ResourceLimits,
        state_file: Option<String>,
        manager: ManagerKind,
        needs_sets: [String],
    }
}

impl Serialize for ServerSpec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        StoredSpec::lower(self).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ServerSpec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        StoredSpec::deserialize(deserializer).map(|stored| stored.lift(ServerExtension::default()))
    }
}

impl ServerSpec {
    /// Returns the spec that a node gets when it decodes this one, and finds `extension` beside it.
    pub(crate) fn with_extension(&self, extension: ServerExtension) -> Self {
        StoredSpec::lower(self).lift(extension)
    }

    /// Returns the spec that a node gets when it decodes this one alone.
    pub(crate) fn without_extension(&self) -> Self {
        self.with_extension(ServerExtension::default())
    }

    /// Returns whether two specs differ at most in their extensions.
    pub(crate) fn is_same_but_for_extension(&self, other: &Self) -> bool {
        StoredSpec::lower(self) == StoredSpec::lower(other)
    }
}
