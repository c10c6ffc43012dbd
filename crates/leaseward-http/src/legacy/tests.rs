//! Tests that the released specs agree with the current ones.

use leaseward_state::config::spec::SetSpec;
use serde_json::json;

use crate::{internal, model};

#[test]
fn released_server_spec_keeps_the_keys_in_other_fields() {
    let text = "command = ['a']\ntype = 'forking'\nafter = ['db']\nenv.A = 'b'\n\
        hooks.pre_start = { command = ['/b'], user = 'u', success_codes = [0] }\n\
        check = { type = 'command', command = ['c'], context = 'host' }";
    let released = model::ServerFile::from_toml(text).unwrap();
    let current = internal::ServerFile::from_toml(text).unwrap();
    assert_eq!((json!(released), released.to_spec()), (json!(current), current.to_spec()));
    assert_eq!(released.env, current.to_spec().unwrap().environment);
}

#[test]
fn released_policy_keeps_the_keys_in_other_fields() {
    for (links, restart) in [("any", true), ("inside", false)] {
        let text = format!("ignore = ['a']\nlinks = '{links}'\nreload = {{ server = 'web', restart = {restart} }}");
        let released = model::SetPolicy::from_toml(&text).unwrap();
        let current = internal::SetPolicy::from_toml(&text).unwrap();
        assert_eq!((json!(released), SetSpec::from(&released)), (json!(current), SetSpec::from(&current)));
    }
}

#[test]
fn key_that_a_released_type_cannot_hold_is_refused() {
    let spec = |probe: bool| json!({ "vips": [{ "ip": "10.0.0.51", "probe": probe }] });
    let read = serde_json::from_value::<model::ServerFile>;
    assert!(read(spec(true)).is_ok());
    assert_eq!(read(spec(false)).unwrap_err().to_string(), "unknown field `probe`");
}

#[test]
fn every_spec_refuses_an_unknown_key() {
    let text = "later = 1";
    let problems = [
        model::TimerFile::from_toml(text).err(),
        internal::ServiceFile::from_toml(text).err(),
        internal::ServerFile::from_toml(text).err(),
        internal::SetPolicy::from_toml(text).err(),
    ];
    assert_eq!(problems.map(|problem| problem.unwrap().code), ["LW0103"; 4]);
}
