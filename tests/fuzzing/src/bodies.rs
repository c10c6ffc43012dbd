//! Every request body type that the API reads, with seed inputs.
//!
//! A test checks that every body in the API document is listed and that each seed parses as its type. The API rejects
//! unknown fields, so an outdated seed would be useless.

use leaseward_http::model;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A type that the API reads.
#[derive(Debug, Clone, Copy)]
pub struct Body {
    /// As the API's document calls it.
    pub name: &'static str,
    /// Returns whether these bytes are one.
    pub parses: fn(&[u8]) -> bool,
    /// Some that are.
    pub like: &'static [&'static str],
}

macro_rules! bodies {
    ($($name:ident $(and $holds:ident)?: $($like:literal),+;)+) => {
        &[$(Body {
            name: stringify!($name),
            parses: |bytes| parses::<model::$name>(bytes, |_body| { $($holds(_body);)? }),
            like: &[$($like),+],
        }),+]
    };
}

/// All of them.
pub const BODIES: &[Body] = bodies! {
    AcquireLease: r#"{"holder":"me","ttl":"3s","wait":"10s","priority":5,"meta":{"a":"b"}}"#, r#"{"session":"7","holder":"me"}"#;
    AdoptFiles: r#"{"machine":"alfa","parent":3,"author":"me","message":"why"}"#;
    ApplySpecs: r#"{"revision":"7","max_ttl":"1d","changes":[{"path":"policy.toml","version":0,"toml":""},{"path":"sets/a.toml","version":2,"remove":true}]}"#;
    BeginPause: r#"{"reason":"disk","for":"10m"}"#;
    ChangeFiles: r#"{"parent":1,"changes":[{"path":"a/b","content":"x","mode":"600"},{"path":"c","base64":"AAE="},{"path":"d","target":"c"},{"path":"e","remove":true},{"path":"f","blob":{"digest":"00","size":7}}]}"#;
    CompareSpecs: r#"{"specs":{"servers/a.toml":"command = ['a']"}}"#;
    ConfirmDead: r#"{"confirm":"alfa","by":"me"}"#;
    ConsoleSignIn: r#"{"code":"00.admin"}"#;
    CreateConsoleLink: r#"{"secret_hash":"00"}"#;
    Cordon: r#"{"reason":"disk","for":"10m","quarantine":true}"#;
    DrainMachine: r#"{"reason":"disk","for":"10m","deadline":"5m"}"#;
    KvBatch: r#"{"keys":[{"key":"YQ==","value":"","create_revision":"2","mod_revision":"5","version":"3","lease":"7"}],"leases":[{"id":"7","ttl_seconds":30}]}"#;
    KvFinish: r#"{"revision":"9"}"#;
    KvPut: r#"{"value":"blue"}"#, r#"{"value_base64":"/wA="}"#;
    KvQuota: r#"{"bytes":1048576}"#, r#"{"bytes":"64MiB"}"#;
    LabelMachine: r#"{"set":{"zone":"a"},"remove":["disk"],"reset":["rack"]}"#;
    KeyPolicy: r#"{"key_history_revisions":5000,"key_history_bytes":"8MiB"}"#;
    LeasePolicy: r#"{"max_ttl":"10m"}"#;
    CreateToken: r#"{"secret_hash":"00","roles":["admin","config:app"],"ttl":"30d","by":"me"}"#;
    CreateJoinToken: r#"{"secret_hash":"00","role":"member","machine":"alfa","replace":true,"ttl":"1h"}"#;
    ExecCommand: r#"{"command":["id","-u"],"timeout":"5s"}"#;
    InitCa: r#"{"ca":{"certificate":"c","key":"k"},"cert_ttl":"30d"}"#;
    RenewCertificates: r#"{"name":"alfa"}"#;
    RequireTls: r#"{"force":true,"restrict_reads":true}"#;
    RevokeCertificate: r#"{"name":"alfa"}"#;
    RotateCa: r#"{"ca":{"certificate":"c","key":"k"}}"#;
    MissingBlobs: r#"{"digests":["00","ff"]}"#;
    OpenSession: r#"{"name":"batch","ttl":"10s"}"#;
    PinView: r#"{"machine":"alfa","version":3,"by":"me","why":"a test"}"#;
    Policy: r#"{"version":3,"candidates":["alfa"],"concurrent_starts":2,"brake":"1m","voters_min":1,"maintenance":{"reason":"disk","until":"2026-11-21T14:02:03.121Z"}}"#;
    Publish: r#"{"parent":1,"manifest":"00","author":"me","message":"why","size":{"files":1,"bytes":2}}"#;
    ReceiverFile: r#"{"url":"https://host/path","events":["failover"],"format":"slack","secret":"x","timeout":"5s"}"#;
    Renew: r#"{"sessions":[{"session":"7","known":"9"},{"session":"8"}]}"#;
    ReplaceNode: r#"{"with":4}"#;
    Resync: r#"{"machines":["alfa"]}"#;
    KeepAlive: r#"{"name":"batch/nightly","token":"7"}"#;
    Revoke: r#"{"name":"batch/nightly","token":"7"}"#;
    RevokeToken: r#"{"by":"me"}"#;
    Rollback: r#"{"to":3,"author":"me","message":"why"}"#;
    ServerFile and check_same_meaning: r#"{"command":["/bin/true","-x"],"vips":[{"ip":"10.0.0.1","announce":"after_ready"}],"restart":{"backoff":["0s","1m"]}}"#;
    ServiceFile: r#"{"candidates":["a"],"activate":["x"],"deactivate":["y"],"check":{"command":["z"]}}"#;
    SetPolicy and is_written_as_toml: r#"{"members":{"role":"web"},"drift":"repair","scan_each":"5s","check":{"command":["true"]},"ignore":["*.log"],"rollout":{"canaries":2,"bake":"1m"}}"#;
    SteerRollout: r#"{"action":"halt","by":"me"}"#;
    TimerFile: r#"{"cron":"0 3 * * *","time_zone":"UTC","command":["x"],"misfire":"run-all","timeout":"1m"}"#;
    Transaction:
        r#"{"conditions":[{"if":"fence","lease":"a","token":"7"},{"if":"lease_free","lease":"b"},{"if":"server_version","server":"db","version":1},{"if":"config_version","set":"app","version":2}],"operations":[{"do":"release","lease":"a","token":"7"},{"do":"acquire","lease":"b","session":"7","holder":"me","lock_delay":"1s"}]}"#,
        r#"{"operations":[{"do":"publish","set":"app","parent":1,"manifest":"00"},{"do":"put_server","server":"db","spec":{"command":["true"]}},{"do":"set_wanted","server":"db","wanted":"stopped"},{"do":"remove_server","server":"old"}]}"#;
    Transfer: r#"{"to":3}"#;
    Unpin: r#"{"machine":"alfa"}"#;
};

/// What is read is written, as clients do, and read as the same thing.
fn parses<T>(bytes: &[u8], check: fn(&T)) -> bool
where
    T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug,
{
    let Ok(body) = serde_json::from_slice::<T>(bytes) else { return false };
    let written = serde_json::to_vec(&body).expect("what was read can be written");
    let reparsed = serde_json::from_slice::<T>(&written).expect("what was written can be read");
    assert_eq!(reparsed, body, "a round trip changes the value");
    check(&body);
    true
}

/// What the API shows of a server can be put again.
fn check_same_meaning(file: &model::ServerFile) {
    let Ok(spec) = file.to_stored() else { return };
    let shown = model::ServerFile::from_spec("fuzzed", &spec);
    assert_eq!(shown.to_stored().ok(), Some(spec), "what is shown means the same");
}

fn is_written_as_toml(policy: &model::SetPolicy) {
    assert!(policy.to_toml().is_ok(), "a policy can be shown");
}
