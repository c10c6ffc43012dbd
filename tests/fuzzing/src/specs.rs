//! Spec files of every kind, and timer schedules. The first byte selects the kind, and the rest is TOML.

use std::path::Path;

use leaseward_core::internal::make_portable;
use leaseward_core::timer::{Calendar, Schedule};
use leaseward_http::desired::{Kind, Spec, SpecSource, validate_specs};
use leaseward_state::UnixMillis;

/// 2027-03-28T00:59:00Z, a minute before daylight saving begins in Europe.
const START: UnixMillis = UnixMillis(1_806_195_540_000);

pub(crate) fn run(bytes: &[u8]) -> bool {
    let Some((kind, bytes)) = bytes.split_first() else { return false };
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    let kind = Kind::ALL[usize::from(*kind) % Kind::ALL.len()];
    let _ = (Spec::parse(kind, text), Kind::name_at(Path::new(text)));
    assert_ne!(SpecSource::guess_kind("fuzzed", text), Kind::Policy, "only its name makes a file the policy");
    let source = SpecSource::new(kind, "fuzzed".to_owned(), "fuzzed.toml".to_owned(), text.to_owned());
    let report = validate_specs(&[source], None, &|_, _| true);
    assert_ne!(report.specs.is_empty(), report.errors.is_empty(), "a file is either loaded or reported");
    let Some(loaded) = report.specs.first() else { return false };

    let exported = loaded.spec.to_file(&loaded.name).expect("a valid spec can be exported");
    let reparsed = Spec::parse(kind, &exported).expect("an exported spec parses");
    assert_eq!(reparsed.to_file(&loaded.name).ok(), Some(exported), "an export shows no difference from its source");
    if let Spec::Timer(file) = &loaded.spec {
        check_schedule(file.clone().into_spec().expect("a valid timer converts").schedule);
    }
    true
}

fn check_schedule(mut schedule: Schedule) {
    let calendar = Calendar::new(&schedule).expect("a valid timer has a valid schedule");
    let due: Vec<_> = calendar.after(START).take(3).collect();
    assert!([START].iter().chain(&due).is_sorted_by(|a, b| a < b), "due times ascend");
    assert!(calendar.until(START).take(2).all(|time| time <= START));
    make_portable(&mut schedule);
    let portable = Calendar::new(&schedule).expect("the stored form of a schedule is valid");
    assert!(portable.after(START).take(3).eq(due), "the stored form has the same due times");
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let files = [
        (Kind::Receiver, include_str!("../../../config/examples/alerts.toml")),
        (Kind::Set, include_str!("../../../config/examples/nginx-policy.toml")),
        (Kind::Server, include_str!("../../../config/examples/address.toml")),
        (Kind::Server, include_str!("../../../config/examples/database.toml")),
        (Kind::Server, include_str!("../../../config/examples/nginx.toml")),
        (Kind::Server, include_str!("../../../config/examples/postgresql.toml")),
        (Kind::Server, include_str!("../../../config/examples/redis-address.toml")),
        (Kind::Service, include_str!("../../../config/examples/redis-primary.toml")),
        (Kind::Timer, include_str!("../../../config/examples/report.toml")),
        (Kind::Timer, "cron = '5/20 0,30 1-3 * JAN-JUN MON#2'\ncommand = ['true']\nmisfire = 'skip'"),
        (Kind::Timer, "every = '1h'\nrandom_delay = '1m'\ncommand = ['true']\n[env]\nuser = 'app'"),
        (Kind::Policy, "max_ttl = '1h'\nconcurrent_starts = 2"),
    ];
    let seed = |(kind, text): (Kind, &str)| {
        // Mutations of comments find nothing.
        let lines: String = text.split_inclusive('\n').filter(|line| !line.starts_with('#')).collect();
        [&[kind as u8], lines.as_bytes()].concat()
    };
    files.map(seed).into()
}
