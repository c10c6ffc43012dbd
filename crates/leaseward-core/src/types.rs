//! The types of other crates that appear in this crate's signatures, so that a program needs no other dependency than
//! Tokio and serde.
//!
//! [`Command`] and [`Reply`] are the vocabulary of the replicated log. Of the commands, only `PutServer` and `PutSet`
//! are stable; [`state`] has their specs. The others, and any type in a field that this module does not export, can
//! change in any release.

pub use leaseward_raft_proto::runtime::BoxedFuture;
pub use leaseward_state::{BadName, Generation, Refusal, Revision, SessionId, UnixMillis};
#[cfg(feature = "config")]
pub use leaseward_sync::format::secret::{Key, Keys};
#[cfg(feature = "server")]
pub use leaseward_sync::member::template::Filler;

// Only low-level calls need these, so the docs link to their own crates.
#[doc(no_inline)]
pub use {
    leaseward_raft_proto::net::{connector::Connector, transport::Transport},
    leaseward_raft_proto::tls::{ClientTls, TlsError, tokens::Secret},
    leaseward_state::{Command, Reply, propose::Committed},
};

#[cfg(feature = "server")]
#[doc(no_inline)]
pub use {
    leaseward_machine::Adopted,
    leaseward_raft::tls::{Tls, TlsFiles},
    leaseward_raft::{Backend, Settings},
};

pub mod state {
    //! The specs that a program sends with [`Client::write`](crate::client::Client::write).

    pub mod config {
        //! Config sets.

        pub mod spec {
            //! The policy of a config set, for `Command::PutSet`. Start from [`SetSpec::default`].

            pub use leaseward_state::config::spec::SetSpec;
        }
    }

    pub mod server {
        //! The definition of a server, for `Command::PutServer`. Start from [`ServerSpec::new`].

        pub use leaseward_state::server::{FenceLevel, ServerSpec};
    }
}
