//! Runs the same values through flags, settings, specs, policies, contexts and API bodies.

use std::path::Path;
use std::time::Duration;

use clap::{CommandFactory, Parser};
use leaseward_http::model::{self, LimitsFile, Rollback, ServerFile, SetPolicy, TimerFile};
use leaseward_state::value;
use serde_json::{from_value, json};

use crate::api::target::{Context, endpoints};
use crate::args::Arguments;
use crate::settings::Settings;

fn setting(key: &str, text: &str) -> Option<Settings> {
    Settings::decode(&format!("{key} = '{text}'"), "x.toml").ok()
}

fn cases<T: Copy>(good: &[(&'static str, T)], bad: &[&'static str]) -> Vec<(&'static str, Option<T>)> {
    good.iter().map(|(text, value)| (*text, Some(*value))).chain(bad.iter().map(|text| (*text, None))).collect()
}

#[test]
fn durations_agree() {
    let good = [("1.5s", 1_500), (".5s", 500), ("1m30s", 90_000), ("5 s", 5_000), ("1h 2 min", 3_720_000), ("0", 0)];
    for (text, millis) in cases(&good, &["", "5", "s", "1M", "1m30", "1,5s", "1.2.3s", "-1s", "99999999999999999999w"])
    {
        let spec = format!("command = ['a']\nstop_grace = '{text}'");
        let found = [
            Arguments::try_parse_from(["leaseward", "--timeout", text, "status"])
                .ok()
                .map(|matches| matches.global.timeout),
            setting("timing.lease_ttl", text).map(|matches| matches.timing.lease_ttl.0),
            ServerFile::from_toml(&spec).ok().and_then(|file| file.stop_grace).map(Into::into),
            TimerFile::from_toml(&format!("{spec}\nevery = '1d'"))
                .ok()
                .and_then(|file| file.stop_grace)
                .map(Into::into),
            SetPolicy::from_toml(&format!("drain_wait = '{text}'")).ok().map(|file| file.drain_wait.into()),
            from_value::<model::Duration>(json!(text)).ok().map(Into::into),
        ];
        assert_eq!(found, [millis.map(Duration::from_millis); 6], "{text}");
    }
}

#[test]
fn sizes_agree() {
    let good = [("100MB", 100_000_000_u64), ("1GiB", 1 << 30), ("1.5 gib", 3 << 29)];
    for (text, bytes) in cases(&good, &["", "100M", "1.5", "1,000", "-1", "99999999999TB"]) {
        assert_eq!(
            setting("storage.log_bytes_kept", text).map(|matches| matches.storage.log_bytes_kept),
            bytes,
            "{text}"
        );
        assert_eq!(
            SetPolicy::from_toml(&format!("quota = '{text}'")).ok().and_then(|file| file.quota),
            bytes,
            "{text}"
        );
        let limits = from_value::<LimitsFile>(json!({ "memory_mib": text })).ok();
        assert_eq!(limits.and_then(|matches| matches.memory_mib), bytes.map(|bytes| bytes.div_ceil(1 << 20)), "{text}");
    }
}

#[test]
fn versions_agree() {
    for (text, number) in cases(&[("3", 3), ("v3", 3), ("V3", 3)], &["v", "3.0", "vv3"]) {
        let matches = Arguments::command().try_get_matches_from(["leaseward", "config", "rollback", "a", "--to", text]);
        let flag =
            matches.ok().and_then(|matches| matches.subcommand()?.1.subcommand()?.1.get_one::<u64>("to").copied());
        let body = from_value::<Rollback>(json!({ "to": text })).ok().map(|body| body.to);
        assert_eq!([flag, body], [number; 2], "{text}");
    }
}

#[test]
fn addresses_agree() {
    let good = [
        ("n1", "n1:PORT"),
        ("n1:9/", "n1:9"),
        (" http://n1:9", "n1:9"),
        ("::1", "[::1]:PORT"),
        ("[::1]", "[::1]:PORT"),
        ("[::1]:9", "[::1]:9"),
    ];
    for (text, address) in cases(&good, &["", "7421", "n1:", "n1:99999", "n 1", "ftp://n1"]) {
        let with_port = |port| address.map(|address| address.replace("PORT", port));
        let settings = Settings::decode(&format!("cluster.join = ['{text}']"), "x.toml").ok();
        assert_eq!(settings.map(|matches| matches.cluster.join.concat()), with_port("7421"), "{text}");
        assert_eq!(endpoints(&[text.into()]).ok().map(|matches| matches[0].clone()), with_port("7420"), "{text}");
    }
    assert!(["https://a", " https://a", "HTTPS://a"].into_iter().all(crate::api::target::is_https));
    let proxies = ["a", "https://b", "http://c/api/", "unix:/d"].map(String::from);
    assert_eq!(endpoints(&proxies).unwrap(), ["a:7420", "a", "b", "c/api", "unix:/d"]);
    assert_eq!(setting("node.listen", "localhost").unwrap().node.listen.to_string(), "127.0.0.1:7420");
}

#[test]
fn paths_agree() {
    for (text, expanded) in [("~/a", "/home/u/a"), ("~a", "~a"), ("a/~", "a/~")] {
        assert_eq!(value::path(text.as_ref(), Some("/home/u".as_ref())).unwrap(), Path::new(expanded));
        let found = [
            Arguments::try_parse_from(["leaseward", "--ca-file", text, "status"])
                .ok()
                .and_then(|matches| matches.global.ca_file),
            setting("node.data", text).map(|matches| matches.node.data),
            toml::from_str::<Context>(&format!("ca_file = '{text}'")).ok().and_then(|context| context.ca_file),
        ];
        assert_eq!(
            found.to_vec(),
            vec![value::path(text.as_ref(), std::env::var_os("HOME").as_deref().map(Path::new)).ok(); 3]
        );
    }
}

#[test]
fn a_misspelled_log_level_is_refused() {
    let good =
        [("WARNING", "warn"), ("info, sled=err", "info,sled=error"), ("leaseward_raft", "leaseward_raft"), ("", "")];
    for (text, level) in cases(&good, &["inof", "info,sled=loud"]) {
        assert_eq!(setting("log.level", text).map(|matches| matches.log.level).as_deref(), level, "{text}");
    }
}

#[test]
fn errors_name_the_line_and_the_key() {
    for (text, expected) in [
        ("# a\r\n[timing]\r\nlease_ttl = 5", "line 3: `timing.lease_ttl`: `5` is not a duration"),
        ("[timing]\nlease_ttl = 5s", "line 2: `timing.lease_ttl`"),
        ("[timing]\n\nlease_ttl = '1ms'", "line 3: timing.lease_ttl"),
        ("[cluster]\njoin = [\n'a',\n'b:x']", "line 4: `cluster.join`"),
        ("cluster.join = ['postgres://u:hunter2@h']", "line 1: `cluster.join`"),
        ("\nnode = { advertise = 'a:1' }", "line 2: node.advertise"),
        ("[node]\nname = 'a'\nname = 'b'", "line 3: `name`"),
    ] {
        let error = Settings::parse(text, "x.toml").unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn only_the_kind_of_an_object_is_an_alias() {
    let names = [("set/app=synced", "config/app=synced"), ("set", "config"), ("notify/set", "receiver/set")];
    for (input, expected) in names.into_iter().chain([("lease/set/x", "lease/set/x"), ("settle", "settle")]) {
        assert_eq!(crate::value::object(input).as_deref(), Ok(expected));
    }
}
