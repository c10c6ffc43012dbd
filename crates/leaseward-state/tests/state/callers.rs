//! Tests that a command is authorized when it is applied, and that a session belongs to its token.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::assert_matches;

use leaseward_state::access::{AccessToken, Credential, Role, SignInCommand, SignInSecret, SignInStep, signed_in};
use leaseward_state::audit::Principal;
use leaseward_state::config::Digest;
use leaseward_state::{Command, Refusal, Reply, UnixMillis};

use crate::driver::{Driver, acquire, open};

fn change(name: &str, token: Option<AccessToken>) -> Command {
    Command::ChangeToken { name: name.parse().unwrap(), token: token.map(Box::new), by: "test".into() }
}

fn token(secret: u8, role: Role) -> AccessToken {
    AccessToken { hash: Digest([secret; 32]), roles: vec![role], until: None, by: "test".into(), made: UnixMillis(0) }
}

fn by(name: &str, secret: u8, command: Command) -> Command {
    command.authorized(Principal::Token(name.parse().unwrap()), Credential::Token(Digest([secret; 32])))
}

fn is_denied(reply: &Reply) -> bool {
    matches!(reply, Reply::Refused(Refusal::Denied(_)))
}

/// The admin `root`, and the holders `ann` and `bob`, with the secrets 0, 1 and 2.
fn cluster() -> Driver {
    let mut cluster = Driver::new();
    let holder = || Role::Holder("job".into());
    for (name, secret, role) in [("root", 0, Role::Admin), ("ann", 1, holder()), ("bob", 2, holder())] {
        assert_eq!(cluster.apply(change(name, Some(token(secret, role)))), Reply::Done);
    }
    cluster
}

#[test]
fn write_in_flight_is_refused_once_its_token_is_revoked_replaced_or_expired() {
    let mut cluster = cluster();
    let escalate = |name, secret| by(name, secret, change("backdoor", Some(token(9, Role::Admin))));
    cluster.apply(change("old", Some(token(3, Role::Admin))));
    cluster.apply(change("old", None));
    assert!(is_denied(&cluster.apply(escalate("old", 3))));
    cluster.apply(change("old", Some(AccessToken { until: Some(UnixMillis(100)), ..token(4, Role::Admin) })));
    assert!(is_denied(&cluster.apply(escalate("old", 3))), "a new token of the same name");
    assert!(is_denied(&cluster.apply(escalate("ann", 1))));
    assert!(is_denied(&cluster.apply(open(1_000).authorized(Principal::Anonymous("a".into()), Credential::Absent))));
    cluster.opened(by("old", 4, open(1_000)));
    cluster.now_ms = 101;
    assert!(is_denied(&cluster.apply(escalate("old", 4))));
    assert_eq!(cluster.apply(escalate("root", 0)), Reply::Done);
}

#[test]
fn another_holder_cannot_act_on_a_session() {
    let mut cluster = cluster();
    let session = cluster.opened(by("ann", 1, open(1_000)));
    let Reply::Granted { lease, grant } = cluster.apply(by("ann", 1, acquire("job", session, false))) else { panic!() };
    let (token, end) = (grant.token, Command::EndSession { session });
    for command in [acquire("job2", session, false), Command::Release { lease, token }, end.clone()] {
        let atomic = Command::Atomic { conditions: Vec::new(), commands: vec![command.clone()] };
        assert!(is_denied(&cluster.apply(by("bob", 2, command))) && is_denied(&cluster.apply(by("bob", 2, atomic))));
    }
    assert_eq!(cluster.holder("job"), Some(session));
    assert_eq!(cluster.apply(by("root", 0, end)), Reply::Done);
}

#[test]
fn revocation_withdraws_waiters_and_lets_leases_expire() {
    let mut cluster = cluster();
    let [ann, bob] = [("ann", 1), ("bob", 2)].map(|(name, secret)| cluster.opened(by(name, secret, open(1_000))));
    cluster.apply(by("ann", 1, acquire("job", ann, false)));
    cluster.apply(by("bob", 2, acquire("job-of-bob", bob, false)));
    assert_matches!(cluster.apply(by("bob", 2, acquire("job", bob, true))), Reply::Queued { .. });
    cluster.apply(change("bob", None));
    cluster.apply(by("ann", 1, Command::EndSession { session: ann }));
    assert_eq!(cluster.holder("job"), None);
    assert_eq!(cluster.holder("job-of-bob"), Some(bob), "its holder may not know of the revocation");
    assert!(cluster.state.is_session_revoked(bob));

    cluster.apply(change("bob", Some(token(5, Role::Holder("job".into())))));
    assert!(is_denied(&cluster.apply(by("bob", 5, acquire("job", bob, false)))));
}

const LINK: Digest = Digest([10; 32]);
const BROWSER: Digest = Digest([11; 32]);
const MINUTE: u64 = 60_000;

fn sign_in(name: &str, step: SignInStep) -> Command {
    SignInCommand { token: name.parse().unwrap(), step }.into()
}

fn is_signed_in(cluster: &Driver, secret: Digest, wall_ms: u64) -> bool {
    signed_in(&cluster.state, &"ann".parse().unwrap(), SignInSecret::Browser(secret), UnixMillis(wall_ms)).is_some()
}

#[test]
fn console_link_works_once_for_its_own_token_and_ends_with_it() {
    let mut cluster = cluster();
    for other in [sign_in("root", SignInStep::Link(LINK)), sign_in("new", SignInStep::LocalLink(LINK))] {
        assert!(is_denied(&cluster.apply(by("ann", 1, other))));
    }
    assert_eq!(cluster.apply(by("ann", 1, sign_in("ann", SignInStep::Link(LINK)))), Reply::Done);
    assert!(!is_signed_in(&cluster, LINK, 0));
    assert!(is_denied(&cluster.apply(sign_in("root", SignInStep::Redeem(LINK, BROWSER)))));
    assert_eq!(cluster.apply(sign_in("ann", SignInStep::Redeem(LINK, BROWSER))), Reply::Done);
    for used in [LINK, BROWSER] {
        assert!(is_denied(&cluster.apply(sign_in("ann", SignInStep::Redeem(used, LINK)))));
    }
    assert!(is_signed_in(&cluster, BROWSER, 0));
    cluster.apply(change("ann", None));
    cluster.apply(change("ann", Some(token(1, Role::Admin))));
    assert!(!is_signed_in(&cluster, BROWSER, 0));
}

#[test]
fn sign_ins_expire_by_either_clock_and_are_rate_limited() {
    let mut cluster = cluster();
    let link = |secret| sign_in("ann", SignInStep::Link(Digest([secret; 32])));
    (0..32).for_each(|secret| assert_eq!(cluster.apply(link(secret)), Reply::Done));
    assert_matches!(cluster.apply(link(32)), Reply::Refused(Refusal::TooMany { .. }));
    cluster.apply(sign_in("ann", SignInStep::Redeem(LINK, BROWSER)));
    cluster.now_ms = 5 * MINUTE;
    assert!(is_denied(&cluster.apply(sign_in("ann", SignInStep::Redeem(Digest([1; 32]), LINK)))));
    assert_eq!(cluster.apply(link(32)), Reply::Done);
    assert!(is_signed_in(&cluster, BROWSER, 479 * MINUTE) && !is_signed_in(&cluster, BROWSER, 480 * MINUTE));
    cluster.now_ms = 480 * MINUTE;
    cluster.apply(open(1_000));
    assert!(!is_signed_in(&cluster, BROWSER, 0), "the wall clock was set back");
}

#[test]
fn only_an_admin_defines_a_receiver_and_no_log_shows_its_spec() {
    let (mut cluster, put) = (cluster(), crate::notifications::put("ops", "hunter2", None));
    cluster.apply(change("op", Some(token(3, Role::Operator))));
    assert!(is_denied(&cluster.apply(by("op", 3, put.clone()))));
    let before = cluster.state.revision();
    assert_eq!(cluster.apply(by("root", 0, put.clone())), Reply::Version(1));
    assert_eq!(cluster.state.audit_after(before).next().unwrap().actions[0].object, "receiver/ops");
    assert!(!format!("{put:?} {:?}", cluster.state).contains("hunter2"));
}
