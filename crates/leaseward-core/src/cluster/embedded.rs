//! The methods of [`Cluster`] that need a node in this process.

use std::net::SocketAddr;
use std::sync::Arc;

use leaseward_raft::tls::tokens::{Secret, spell};
use leaseward_state::access::Role;
use leaseward_state::{Code, MachineName, TokenName};

use super::{Builder, Cluster};
use crate::error::{Error, Result};
use crate::voter::Voter;
use crate::voter::embedded::EmbeddedNode;
use crate::voter::security::Administrator;

impl Cluster {
    /// Returns a builder for a node embedded in this process.
    #[must_use]
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Returns the embedded voter, if this handle came from [`Builder::start`]. May return `None` once the node has
    /// stopped.
    ///
    /// After this call, the node's state stays in memory, and its content store open, until the last clone of the
    /// handle is dropped, even after a shutdown.
    #[must_use]
    #[doc(hidden)]
    pub fn voter(&self) -> Option<&Arc<Voter>> {
        self.node.as_ref()?.lend()
    }

    /// Returns the embedded voter without keeping it, or why there is none.
    pub(crate) fn running_voter(&self) -> Result<Arc<Voter>> {
        self.embedded_node()?.running()
    }

    fn embedded_node(&self) -> Result<&EmbeddedNode> {
        let reason = "this call needs an embedded node: use a handle from Cluster::builder(), or the HTTP API";
        self.node.as_deref().ok_or_else(|| Error::Failed { code: Code::Unsupported.into(), why: reason.into() })
    }

    /// Returns the address on which the embedded node listens, or `None` for a remote handle.
    #[must_use]
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.node.as_ref().map(|node| node.address())
    }

    /// Waits until a rolling deploy may stop the next instance: a leader keeps this node current, the node votes or is
    /// not needed as a voter, and the node that it replaces is gone. Cancel safe.
    ///
    /// It returns at once while all that holds, so a readiness route can call it with a short timeout. `/readyz` of the
    /// HTTP API makes the same check.
    ///
    /// # Errors
    /// As [`Cluster::stopped`] once the node stops or a shutdown begins. `LW0107` on a remote handle.
    pub async fn ready(&self) -> Result<()> {
        let ready = self.embedded_node()?.ready();
        self.client.closing().run_until_cancelled(ready).await.unwrap_or_else(|| Err(Error::shut_down()))
    }

    fn administrator(&self) -> Result<Administrator> {
        Ok(Administrator::new(self.running_voter()?.replica().clone(), self.name.clone()))
    }

    /// Creates a secret token with which the new node `node` can [join](Builder::join_token), once and within an hour.
    ///
    /// # Errors
    /// [`Error::Refused`] if the cluster has no CA; [`Error::Failed`] on a remote handle; otherwise as
    /// [`Client::write`](crate::client::Client::write).
    pub async fn create_join_token(&self, node: &str) -> Result<String> {
        self.invite(node, false).await
    }

    /// Like [`Cluster::create_join_token`], for a node that lost its key and is being [replaced](Builder::replace).
    /// Using the token revokes the old certificate.
    ///
    /// # Errors
    /// As [`Cluster::create_join_token`].
    pub async fn create_replacement_token(&self, node: &str) -> Result<String> {
        self.invite(node, true).await
    }

    async fn invite(&self, node: &str, replace: bool) -> Result<String> {
        let name = TokenName::new(node)?;
        let machine = MachineName::new(node)?;
        Ok(self.administrator()?.create_join_token(name, Some(machine), replace).await?.reveal())
    }

    /// Creates an access token for [`Cluster::connect_tls`] and the HTTP API. It is valid until it is revoked. The
    /// cluster stores only a hash, so keep the result.
    ///
    /// # Errors
    /// [`Error::Refused`] if the name is taken, or if this is the cluster's first token and lacks [`Role::Admin`];
    /// [`Error::Failed`] on a remote handle; otherwise as [`Client::write`](crate::client::Client::write).
    pub async fn create_access_token(&self, name: &str, roles: impl Into<Vec<Role>>) -> Result<String> {
        self.create_token(name, roles.into(), Default::default()).await
    }

    /// Creates an access token with the role `keys:PREFIX` for each prefix. It reads and writes the keys under them.
    ///
    /// # Errors
    /// As [`Cluster::create_access_token`].
    pub async fn create_key_token(
        &self,
        name: &str,
        prefixes: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<String> {
        let prefixes = prefixes.into_iter().map(Into::into).collect();
        self.create_token(name, Vec::new(), (prefixes, Vec::new())).await
    }

    /// Creates an access token with the role `keys-read:PREFIX` for each prefix. It only reads the keys under them.
    ///
    /// # Errors
    /// As [`Cluster::create_access_token`].
    pub async fn create_key_reader_token(
        &self,
        name: &str,
        prefixes: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<String> {
        let prefixes = prefixes.into_iter().map(Into::into).collect();
        self.create_token(name, Vec::new(), (Vec::new(), prefixes)).await
    }

    /// `key_prefixes` are those that it may write, and those that it may only read.
    async fn create_token(
        &self,
        name: &str,
        roles: Vec<Role>,
        key_prefixes: (Vec<String>, Vec<String>),
    ) -> Result<String> {
        let name = TokenName::new(name)?;
        let secret = Secret::generate();
        self.administrator()?.add_token(name.clone(), &secret, roles, key_prefixes).await?;
        Ok(spell(&name, &secret.0))
    }

    /// Revokes an access token, also on open connections.
    ///
    /// # Errors
    /// [`Error::Refused`] if there is no such token, or if other tokens would be left without an admin token;
    /// otherwise as [`Cluster::create_access_token`].
    pub async fn revoke_access_token(&self, name: &str) -> Result<()> {
        self.administrator()?.revoke_token(TokenName::new(name)?).await
    }
}
