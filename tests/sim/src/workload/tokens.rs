//! Callers with access tokens. They enter a voter's replica where its HTTP API does.
//!
//! The API's own check of a token is left out. That is the worst case: a node whose state lags, or a request that was
//! admitted just before the revocation.

use std::sync::Arc;
use std::time::Duration;

use leaseward_raft::Replica;
use leaseward_raft::net::wire::{MemberChange, Renewal, Renewed};
use leaseward_raft::tls::tokens::{Secret, hash};
use leaseward_state::access::{AccessToken, Credential, Role};
use leaseward_state::audit::Principal;
use leaseward_state::config::Digest;
use leaseward_state::propose::{Committed, Propose};
use leaseward_state::{Command, Refusal, Reply, Revision, SessionId, UnixMillis};
use tokio::time::timeout;

use super::{name, pause};
use crate::checker::Checker;
use crate::host::Host;

/// The operator's token.
const ADMIN: &str = "admin";

/// The name of every token that is revoked. Only their secrets differ.
const APP: &str = "app";

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

fn change(token: &str, to: Option<(Digest, Role)>) -> Command {
    let new = to.map(|(hash, role)| AccessToken {
        hash,
        roles: vec![role],
        until: None,
        by: ADMIN.into(),
        made: UnixMillis(0),
    });
    Command::ChangeToken { name: name(token), token: new.map(Box::new), by: ADMIN.into() }
}

/// Returns the command that turns access control on.
pub(crate) fn create_admin() -> Command {
    change(ADMIN, Some((hash(ADMIN), Role::Admin)))
}

async fn write(replica: &Replica, token: &str, secret: Digest, command: Command) -> Option<Committed> {
    let command = replica.authorized(command, Some(Credential::Token(secret)), || Principal::Token(name(token)));
    timeout(RESPONSE_TIMEOUT, replica.propose(command.into())).await.ok()?.ok()
}

/// Returns the command's revision, if it is known to have taken effect.
pub(crate) async fn write_as_admin(replica: &Replica, command: Command) -> Option<Revision> {
    let committed = write(replica, ADMIN, hash(ADMIN), command).await?;
    (!matches!(committed.reply, Reply::Refused(_))).then_some(committed.revision)
}

pub(crate) async fn change_members_as_admin(replica: &Replica, change: MemberChange) {
    let (principal, credential) = (Principal::Token(name(ADMIN)), Some(Credential::Token(hash(ADMIN))));
    timeout(RESPONSE_TIMEOUT, replica.change_members(change, principal, credential)).await.ok();
}

/// Replaces the token again and again, while this voter leads.
pub(crate) async fn rotate(host: Arc<Host>, checker: Checker, replica: Replica) {
    while !checker.is_stopped() {
        pause(50, 100).await;
        if replica.leading().is_none() || !replica.published().borrow().state.access().is_on() {
            continue;
        }
        let secret = hash(&Secret::generate().0);
        if let Some(revision) = write_as_admin(&replica, change(APP, Some((secret, Role::Holder("app/".into()))))).await
        {
            checker.token_created(secret, revision);
        }
        pause(1_000, 2_000).await;
        if let Some(revision) = write_as_admin(&replica, change(APP, None)).await {
            host.log(&format!("revoked the access token at {revision}"));
            checker.token_revoked(host.now(), revision);
        }
    }
}

/// Uses the newest token until the cluster refuses it, and then the next one.
pub(crate) async fn call(host: Arc<Host>, checker: Checker, replica: Replica) {
    while !checker.is_stopped() {
        pause(50, 150).await;
        // A new node's API catches up before it admits a write. Until then, the node does not know the feature level.
        if !replica.published().borrow().state.access().is_on() {
            continue;
        }
        let Some(secret) = checker.newest_token() else { continue };
        let mut session = None;
        while !checker.is_stopped() {
            let open = Command::OpenSession { name: host.name().into(), ttl_ms: 1_000 };
            match write(&replica, APP, secret, open).await {
                Some(Committed { reply: Reply::Session(id), revision }) => {
                    checker.token_accepted(host.now(), secret, revision);
                    if session.replace(id).is_none() {
                        exceed_role(&host, &checker, &replica, secret).await;
                    }
                }
                Some(Committed { reply: Reply::Refused(Refusal::Denied(_)), .. }) => {
                    checker.count("writes of revoked tokens refused");
                    break;
                }
                _ => {}
            }
            pause(400, 700).await;
            if let Some(session) = session {
                renew(&host, &checker, &replica, session).await;
            }
        }
    }
}

async fn exceed_role(host: &Host, checker: &Checker, replica: &Replica, secret: Digest) {
    let promote = change("intruder", Some((secret, Role::Admin)));
    match write(replica, APP, secret, promote).await.map(|committed| committed.reply) {
        Some(Reply::Refused(Refusal::Denied(_))) => checker.count("writes beyond a role refused"),
        Some(_) => checker.violated(host.now(), "a token with the holder role was allowed to create an admin token"),
        None => {}
    }
}

async fn renew(host: &Host, checker: &Checker, replica: &Replica, session: SessionId) {
    let was_revoked = checker.is_revoked_after(session.opened());
    let renewed = timeout(RESPONSE_TIMEOUT, replica.renew(vec![Renewal { session, known: Revision(0) }])).await;
    match (renewed.ok().flatten().as_deref(), was_revoked) {
        (Some([Renewed::Alive { .. }]), true) => {
            checker.violated(host.now(), &format!("session {session} was renewed after its access token was revoked"));
        }
        (Some([Renewed::Alive { .. }]), false) => checker.count("sessions of tokens renewed"),
        (Some(_), true) => checker.count("renewals of revoked tokens refused"),
        _ => {}
    }
}
