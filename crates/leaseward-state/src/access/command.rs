//! The command that creates a token with `keys:PREFIX` roles, which the released `Role` cannot hold.

use serde::{Deserialize, Serialize};

use super::AccessToken;
use crate::command::info::{CommandInfo, Proposer};
use crate::doc::Document;
use crate::feature::{KEY_OWNERS, KEYS};
use crate::name::TokenName;

/// Precedes the prefix in the text of such a role.
pub const KEYS_ROLE: &str = "keys:";

/// The same for a role that only reads.
pub const KEYS_READ_ROLE: &str = "keys-read:";

/// Creates an access token that reaches keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateKeyToken {
    /// The token's name.
    pub name: TokenName,
    /// The token, with its other roles.
    pub token: AccessToken,
    /// The prefixes of its keys.
    pub prefixes: Vec<String>,
    /// The prefixes of the keys that it may only read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub read_only: Vec<String>,
}

impl Document for CreateKeyToken {
    fn level(&self) -> u32 {
        if self.read_only.is_empty() { KEYS } else { KEY_OWNERS }
    }
}

impl CreateKeyToken {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        Proposer::Operator.command("create_token").on("token", self.name.as_str())
    }
}
