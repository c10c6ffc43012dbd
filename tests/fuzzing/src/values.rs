//! Small values: names, roles, quantities, addresses, and the settings that are stored in a hook's command.

use std::fmt::{Debug, Display};
use std::path::{Component, Path};
use std::str::FromStr;

use leaseward_state::Failure;
use leaseward_state::access::Role;
use leaseward_state::config::Digest;
use leaseward_state::config::hook::HookAction;
use leaseward_state::server::{CheckContext, Hook, SignalName};
use leaseward_state::service::Position;
use leaseward_state::tls::MachineRole;
use leaseward_state::{Code, LeaseName, MachineName, ServiceName, TimerName, value};

const SEEDS: &[&str] = &[
    "jobs/a.b_c-1",
    "publisher:app*",
    "holder:jobs",
    "witness",
    "sigusr1",
    "1w 2d 1.5h 250ms",
    "18446744073709551615s",
    "1.5 GiB",
    "v3",
    "3 1024",
    "https://localhost:7420/",
    "[::1]:7421",
    "a, fe80::1%lo, 10.0.0.1:1",
    "info,leaseward_raft=debug",
];

pub(crate) fn run(bytes: &[u8]) -> bool {
    let text = &*String::from_utf8_lossy(bytes);
    let error = Failure::from(text);
    assert_eq!(error.to_string(), text);
    names(text)
        | quantities(text)
        | addresses(text)
        | hooks(text)
        | (error.code().is_some())
        | value::log_level(text).is_ok()
}

/// Returns whether the text parses, and checks that the printed value parses to the same.
fn round_trip<T: PartialEq + Debug>(text: &str, parse: fn(&str) -> Option<T>, print: fn(&T) -> String) -> bool {
    let Some(parsed) = parse(text) else { return false };
    assert_eq!(parse(&print(&parsed)).as_ref(), Some(&parsed));
    true
}

fn displayed<T: FromStr + Display + PartialEq + Debug>(text: &str) -> bool {
    round_trip::<T>(text, |text| text.parse().ok(), T::to_string)
}

fn names(text: &str) -> bool {
    let is_name = displayed::<LeaseName>(text) | displayed::<MachineName>(text) | displayed::<ServiceName>(text);
    let stays_inside = Path::new(text).components().all(|part| matches!(part, Component::Normal(_)));
    assert!(!is_name || stays_inside, "a name escapes its directory");
    if let Ok(timer) = TimerName::new(text) {
        assert!(LeaseName::new(timer.lease().as_str()).is_ok(), "a timer's lease has an invalid name");
    }
    is_name
        | displayed::<Role>(text)
        | displayed::<MachineRole>(text)
        | displayed::<SignalName>(text)
        | round_trip(text, Digest::parse, Digest::to_string)
}

fn quantities(text: &str) -> bool {
    let seconds = |time: &std::time::Duration| format!("{}.{:09}s", time.as_secs(), time.subsec_nanos());
    round_trip(text, |text| value::duration(text).ok(), seconds)
        | round_trip(text, |text| value::size(text).ok(), u64::to_string)
        | round_trip(text, |text| value::version(text).ok(), u64::to_string)
        | round_trip::<Position>(text, Position::parse, |position| format!("{} {}", position.0, position.1))
}

fn addresses(text: &str) -> bool {
    let peers = value::peers(text).unwrap_or_default();
    for peer in &peers {
        let port = peer.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        assert!(port.is_some_and(|port| port > 0), "{peer} has no port");
    }
    round_trip(text, |text| value::listen(text, value::API_PORT).ok(), ToString::to_string) || !peers.is_empty()
}

/// Reads each line as one word of a stored command.
fn hooks(text: &str) -> bool {
    let hook = Hook { command: text.lines().map(str::to_owned).collect(), timeout_ms: 1 };
    let action = HookAction::read(&hook.command);
    let programs = [hook.argv(), action.argv.as_slice(), CheckContext::split(&hook.command).1];
    assert!(programs.iter().all(|argv| hook.command.ends_with(argv)));
    let changed = hook.clone().with_user("app").with_success_codes(&[7]);
    assert_eq!((changed.user(), changed.success_codes(), changed.argv()), (Some("app"), Some(vec![7]), hook.argv()));
    programs.iter().any(|argv| argv.len() < hook.command.len())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let argv = vec!["true".to_owned()];
    let mut action = HookAction::read(&argv);
    (action.server, action.signal, action.restart) = ("web".parse().ok(), "HUP".parse().ok(), true);
    let built = [
        action.stored().join("\n"),
        CheckContext::Host.prefix(&argv).join("\n"),
        Hook { command: argv, timeout_ms: 1 }.with_user("app").with_success_codes(&[0, 7]).command.join("\n"),
        Failure::coded(Code::Unavailable, "no leader").to_string(),
        Digest([0xab; 32]).to_string(),
    ];
    SEEDS.iter().copied().map(Vec::from).chain(built.map(String::into_bytes)).collect()
}
