//! Console sign-ins: temporary secrets with which a browser acts as an access token.
//!
//! Invariants:
//! - A link is redeemed at most once, and its own secret authenticates nothing.
//! - A sign-in has no rights of its own, and ends with its token.
//! - Either the wall clock or cluster time can end a sign-in, so neither a clock step nor an outage extends it.

use serde::{Deserialize, Serialize};

use crate::command::info::{CommandInfo, Proposer};
use crate::config::Digest;
use crate::doc::{Document, document};
use crate::feature::NOTIFICATIONS;
use crate::limits::{SIGN_IN_LINK_MS, SIGN_IN_MS};
use crate::name::TokenName;
use crate::token::{ClusterMillis, UnixMillis};

/// Changes the sign-ins of a token. Secrets are given by their hashes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignInCommand {
    /// The token that the browser acts as.
    pub token: TokenName,
    /// The change.
    pub step: SignInStep,
}

/// A step in the lifecycle of a sign-in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SignInStep {
    /// Creates a link.
    Link(Digest),
    /// Creates a link for a caller on the local socket, and at first use an operator's token without a secret.
    LocalLink(Digest),
    /// Exchanges a link's secret for a browser's.
    Redeem(Digest, Digest),
    /// Signs a browser out.
    End(Digest),
}

impl Document for SignInCommand {
    fn level(&self) -> u32 {
        NOTIFICATIONS
    }
}

impl SignInCommand {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        let name = match self.step {
            SignInStep::Link(_) | SignInStep::LocalLink(_) => "create_console_link",
            SignInStep::Redeem(..) => "console_sign_in",
            SignInStep::End(_) => "console_sign_out",
        };
        Proposer::Node.command(name).on("token", self.token.as_str())
    }
}

/// The secret that a sign-in currently accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SignInSecret {
    /// That of an unused link.
    Link(Digest),
    /// That of a browser.
    Browser(Digest),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SignIn {
    /// `None` after signing out.
    pub(super) secret: Option<SignInSecret>,
    /// When its link was created, by both clocks.
    pub(super) made: (UnixMillis, ClusterMillis),
}

impl SignIn {
    pub(super) fn age_ms(&self, now: UnixMillis, elapsed: ClusterMillis) -> u64 {
        let (wall, cluster) = self.made;
        now.0.saturating_sub(wall.0).max(elapsed.0.saturating_sub(cluster.0))
    }

    /// A sign-in that has ended is kept as long as a link, so that it counts against the rate limit.
    pub(super) fn lifetime_ms(&self) -> u64 {
        if matches!(self.secret, Some(SignInSecret::Browser(_))) { SIGN_IN_MS } else { SIGN_IN_LINK_MS }
    }
}

document! {
    /// The sign-ins of one token, oldest first.
    pub(super) struct SignIns {
        pub(super) all: Vec<SignIn> = since NOTIFICATIONS,
    }
}
