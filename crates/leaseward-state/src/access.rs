//! Access control: tokens and their roles.
//!
//! Invariants:
//! - Permissions depend only on a token's roles, not on where the caller is.
//! - Only the hash of a token's secret is stored.
//! - While any token exists, at least one is an admin token that never expires. With no tokens, access control is
//!   off.
//!
//! The receiving node checks a request when it arrives. The state machine checks each command again when it applies it.

pub(crate) mod apply;
pub(crate) mod command;
pub(crate) mod sign_in;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::config::Digest;
use crate::doc::document;
use crate::feature::{KEY_OWNERS, KEYS};
use crate::limits::{ACCESS_TOKENS_MAX, ROLES_MAX, TEXT_BYTES_MAX};
use crate::name::{LeaseName, SetName, TokenName, check};
use crate::refusal::Refusal;
use crate::table::{Single, Table};
use crate::token::UnixMillis;

pub use apply::signed_in;
pub use command::{CreateKeyToken, KEYS_READ_ROLE, KEYS_ROLE};
pub use sign_in::{SignInCommand, SignInSecret, SignInStep};

/// A set of permissions. Stored by position, so new variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// Reads everything except backups.
    Viewer,
    /// Does everything except manage membership and access.
    Operator,
    /// Publishes to config sets, given as a name or as a prefix followed by `*`.
    Publisher(String),
    /// Acquires, renews and releases leases with this name prefix.
    Holder(String),
    /// Everything.
    Admin,
    /// Reads `/metrics` and nothing else.
    Metrics,
}

/// The permission that a request requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Permission {
    /// Any role but `metrics`.
    Look,
    /// To change what a config set contains.
    Publish(SetName),
    /// To upload content that no version references yet.
    PublishSome,
    /// To acquire or release a lease.
    Hold(LeaseName),
    /// To open or renew a session.
    HoldSome,
    /// To change policies, specs and placement.
    Operate,
    /// To manage cluster membership and access control.
    Administer,
}

/// A token as it is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessToken {
    /// The blake3 hash of its secret.
    pub hash: Digest,
    /// The roles that the token grants.
    pub roles: Vec<Role>,
    /// The expiry time, by wall clock; `None`: valid until revoked.
    pub until: Option<UnixMillis>,
    /// The token's creator.
    pub by: String,
    /// When, by the wall clock of the leader.
    pub made: UnixMillis,
}

/// What a caller presented to the receiving node. Stored by position, so new variants go at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Credential {
    /// Nothing, which is enough only while the cluster has no tokens.
    Absent,
    /// An access token, by the hash of its secret. A later token of the same name has another.
    Token(Digest),
    /// A machine's certificate, by the hash of its key.
    Key(Digest),
}

/// All tokens.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// By name.
    pub tokens: BTreeMap<TokenName, AccessToken>,
}

/// The lease under which a set is edited.
pub const EDIT_LEASES: &str = "config-edit/";

impl Role {
    /// Returns whether this role grants the permission.
    #[must_use]
    pub fn may(&self, need: &Permission) -> bool {
        match (self, need) {
            (Self::Metrics, _) => false,
            (Self::Admin, _) | (_, Permission::Look) => true,
            (Self::Operator, need) => *need != Permission::Administer,
            (Self::Publisher(sets), Permission::Publish(set)) => covers(sets, set),
            // A publisher holds a lease while it edits a set.
            (Self::Publisher(sets), Permission::Hold(lease)) => {
                let set = lease.as_str().strip_prefix(EDIT_LEASES).and_then(|set| SetName::new(set).ok());
                set.is_some_and(|set| covers(sets, &set))
            }
            (Self::Publisher(_), need) => matches!(need, Permission::PublishSome | Permission::HoldSome),
            (Self::Holder(prefix), Permission::Hold(lease)) => lease.as_str().starts_with(prefix.as_str()),
            (Self::Holder(_), need) => *need == Permission::HoldSome,
            (Self::Viewer, _) => false,
        }
    }

    fn check(&self) -> Result<(), Refusal> {
        let named = match self {
            Self::Publisher(sets) => {
                SetName::new(sets.strip_suffix('*').map_or(sets.clone(), |most| format!("{most}x"))).err()
            }
            Self::Holder(prefix) => check(&format!("{prefix}x")).err(),
            Self::Viewer | Self::Operator | Self::Admin | Self::Metrics => None,
        };
        named.map_or(Ok(()), |bad| Err(Refusal::Invalid(format!("invalid role {self}: {bad}"))))
    }
}

fn covers(sets: &str, set: &SetName) -> bool {
    match sets.strip_suffix('*') {
        Some(prefix) => set.as_str().starts_with(prefix),
        None => sets == set.as_str(),
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Viewer => f.write_str("viewer"),
            Self::Operator => f.write_str("operator"),
            Self::Publisher(sets) => write!(f, "publisher:{sets}"),
            Self::Holder(prefix) => write!(f, "holder:{prefix}"),
            Self::Admin => f.write_str("admin"),
            Self::Metrics => f.write_str("metrics"),
        }
    }
}

impl FromStr for Role {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let role = match text.split_once(':') {
            None if text == "viewer" => Self::Viewer,
            None if text == "operator" => Self::Operator,
            None if text == "admin" => Self::Admin,
            None if text == "metrics" => Self::Metrics,
            Some(("publisher", sets)) => Self::Publisher(sets.to_owned()),
            Some(("holder", prefix)) => Self::Holder(prefix.to_owned()),
            Some(("keys" | "keys-read", _)) => {
                let fix = "create the token with `leaseward token create` or `Cluster::create_key_token`";
                return Err(Refusal::Invalid(format!("the role `{text}` cannot be given here: {fix}")));
            }
            _ => {
                let roles =
                    "metrics, viewer, operator, publisher:SET, holder:PREFIX, keys:PREFIX, keys-read:PREFIX or admin";
                return Err(Refusal::Invalid(format!("unknown role `{text}`: expected {roles}")));
            }
        };
        role.check().map(|()| role)
    }
}

impl AccessToken {
    /// Returns whether one of the token's roles grants the permission.
    #[must_use]
    pub fn may(&self, need: &Permission) -> bool {
        self.roles.iter().any(|role| role.may(need))
    }

    /// Returns whether the token has expired at `now`.
    #[must_use]
    pub fn is_over(&self, now: UnixMillis) -> bool {
        self.until.is_some_and(|until| until <= now)
    }

    fn is_admin(&self) -> bool {
        self.roles.contains(&Role::Admin)
    }

    fn check(&self) -> Result<(), Refusal> {
        if self.roles.is_empty() || self.roles.len() > ROLES_MAX {
            return Err(Refusal::Invalid(format!("a token must have 1 to {ROLES_MAX} roles")));
        }
        if self.by.len() > TEXT_BYTES_MAX {
            return Err(Refusal::Invalid(format!("`by` must be at most {TEXT_BYTES_MAX} bytes")));
        }
        self.roles.iter().try_for_each(Role::check)
    }
}

impl Access {
    /// Returns whether callers must authenticate.
    #[must_use]
    pub fn is_on(&self) -> bool {
        !self.tokens.is_empty()
    }

    /// Returns a copy with the token added, or removed if `token` is `None`.
    ///
    /// # Errors
    /// [`Refusal`] if the token is invalid, already exists or is missing, or if tokens would remain without an admin.
    pub fn with(&self, name: &TokenName, token: Option<&AccessToken>) -> Result<Self, Refusal> {
        let (kind, mut next) = (|| "token".to_owned(), self.clone());
        match token {
            Some(token) => {
                token.check()?;
                if self.tokens.contains_key(name) {
                    return Err(Refusal::Exists { kind: kind(), name: name.to_string() });
                }
                if self.tokens.len() >= ACCESS_TOKENS_MAX {
                    return Err(Refusal::TooMany { what: "tokens".into(), max: ACCESS_TOKENS_MAX as u64 });
                }
                next.tokens.insert(name.clone(), token.clone());
            }
            None => {
                next.tokens.remove(name).ok_or_else(|| Refusal::NotFound { kind: kind(), name: name.to_string() })?;
            }
        }

        // An expiring admin token would eventually leave no caller that can create another.
        let has_permanent_admin = next.tokens.values().any(|token| token.is_admin() && token.until.is_none());
        match (has_permanent_admin || !next.is_on(), token) {
            (true, _) => Ok(next),
            (false, Some(_)) => {
                let why = "the first token must have the admin role and no expiry, because creating it enables access \
                     control";
                Err(Refusal::Invalid(why.into()))
            }
            (false, None) => {
                let why = "it is the last admin token without an expiry, and other tokens still exist".to_owned();
                Err(Refusal::InUse { kind: kind(), name: name.to_string(), why })
            }
        }
    }
}

document! {
    /// The `keys:PREFIX` and `keys-read:PREFIX` roles of one token.
    struct KeyRoles {
        prefixes: Vec<String> = since KEYS,
        read_only: Vec<String> = since KEY_OWNERS,
    }
}

/// The access tokens' part of the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct AccessTokens {
    current: Single<Access>,
    keys: Table<TokenName, Arc<KeyRoles>>,
    sign_ins: Table<TokenName, Arc<sign_in::SignIns>>,
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn set(name: &str) -> SetName {
        SetName::new(name).unwrap()
    }

    fn lease(name: &str) -> LeaseName {
        LeaseName::new(name).unwrap()
    }

    fn needs() -> Vec<(&'static str, Permission)> {
        vec![
            ("read", Permission::Look),
            ("publish app", Permission::Publish(set("app"))),
            ("publish web", Permission::Publish(set("web"))),
            ("content", Permission::PublishSome),
            ("edit app", Permission::Hold(lease("config-edit/app"))),
            ("edit web", Permission::Hold(lease("config-edit/web"))),
            ("hold batch/a", Permission::Hold(lease("batch/a"))),
            ("sessions", Permission::HoldSome),
            ("operate", Permission::Operate),
            ("administer", Permission::Administer),
        ]
    }

    #[test]
    fn each_role_grants_exactly_its_permissions() {
        let permissions = |role: &str| -> Vec<&str> {
            let role: Role = role.parse().unwrap();
            needs().into_iter().filter(|(_, need)| role.may(need)).map(|(label, _)| label).collect()
        };
        assert_eq!(permissions("viewer"), ["read"]);
        assert_eq!(permissions("publisher:app"), ["read", "publish app", "content", "edit app", "sessions"]);
        assert_eq!(permissions("publisher:a*"), permissions("publisher:app"));
        assert_eq!(permissions("publisher:ap"), ["read", "content", "sessions"], "a name is not a prefix");
        assert_eq!(permissions("holder:batch/"), ["read", "hold batch/a", "sessions"]);
        let all: Vec<&str> = needs().into_iter().map(|(label, _)| label).collect();
        assert_eq!(permissions("operator"), all[..all.len() - 1]);
        assert_eq!(permissions("admin"), all);
    }

    #[test]
    fn roles_round_trip_through_text() {
        for text in
            ["viewer", "operator", "publisher:app", "publisher:a*", "publisher:*", "holder:batch/", "holder:", "admin"]
        {
            assert_eq!(text.parse::<Role>().unwrap().to_string(), text);
        }
        for bad in ["", "root", "publisher", "publisher:", "publisher:a/b", "publisher:a*b", "holder:a b", "admin:x"] {
            assert!(bad.parse::<Role>().is_err(), "{bad:?}");
        }
    }

    fn token(roles: &[&str], until: Option<u64>) -> AccessToken {
        let roles = roles.iter().map(|role| role.parse().unwrap()).collect();
        AccessToken { hash: Digest([1; 32]), roles, until: until.map(UnixMillis), by: "op".into(), made: UnixMillis(1) }
    }

    #[test]
    fn access_control_requires_a_permanent_admin() {
        let name = |text: &str| TokenName::new(text).unwrap();
        let empty = Access::default();
        assert!(!empty.is_on());
        for first in [token(&["operator"], None), token(&["admin"], Some(9))] {
            assert_matches!(empty.with(&name("x"), Some(&first)), Err(Refusal::Invalid(_)));
        }
        let with_admin = empty.with(&name("root"), Some(&token(&["admin"], None))).unwrap();
        let with_both = with_admin.with(&name("ci"), Some(&token(&["publisher:app", "viewer"], Some(9)))).unwrap();
        assert_matches!(with_both.with(&name("ci"), Some(&token(&["viewer"], None))), Err(Refusal::Exists { .. }));
        assert_matches!(with_both.with(&name("root"), None), Err(Refusal::InUse { .. }));
        assert_matches!(with_both.with(&name("nobody"), None), Err(Refusal::NotFound { .. }));
        assert_eq!(with_both.with(&name("ci"), None).unwrap(), with_admin);
        assert_eq!(
            with_admin.with(&name("root"), None).unwrap(),
            empty,
            "revoking the last token disables access control"
        );
        assert!(
            !token(&["viewer"], Some(9)).is_over(UnixMillis(8)) && token(&["viewer"], Some(9)).is_over(UnixMillis(9))
        );
    }
}
