//! Small values: names, roles, quantities, addresses, and the settings that are stored in a hook's command.

use std::fmt::{Debug, Display};
use std::path::{Component, Path};
use std::str::FromStr;

use leaseward_raft::codec;
use leaseward_state::Failure;
use leaseward_state::access::Role;
use leaseward_state::config::Digest;
use leaseward_state::server::{Hook, SignalName};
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

/// Reads each line as one word of a stored hook, and writes the hook again.
fn hooks(text: &str) -> bool {
    let stored = (text.lines().map(str::to_owned).collect::<Vec<_>>(), 1_u64);
    let bytes = codec::encode(&stored);
    let hook: Hook = codec::decode("hook", &bytes).expect("any words are a hook");
    assert!(stored.0.ends_with(&hook.command));
    assert_eq!(codec::encode(&hook), bytes);
    hook.command.len() < stored.0.len()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let hook = Hook { user: Some("app".into()), success_codes: Some(vec![0, 7]), ..Hook::new(vec!["true".into()], 1) };
    let (words, _): (Vec<String>, u64) = codec::decode("hook", &codec::encode(&hook)).expect("a stored hook");
    let built =
        [words.join("\n"), Failure::coded(Code::Unavailable, "no leader").to_string(), Digest([0xab; 32]).to_string()];
    SEEDS.iter().copied().map(Vec::from).chain(built.map(String::into_bytes)).collect()
}
