//! Fuzzing entry points for templates. They run in the caller's process, without the renderer's resource limits.

use std::io;
use std::sync::Arc;

use leaseward_state::config::InputReads;

use super::context::Scope;
use super::engine::whitespace_options;
use super::renderer::{receive, send};
use super::vars::resolve;
use super::{Facts, render_template};

/// Renders a trusted template with untrusted variables.
pub fn fuzz_render(template: &str, variables: &[(&str, &str)]) -> Result<Vec<u8>, String> {
    let vars = variables.iter().map(|&(name, value)| (name.to_owned(), serde_json::Value::from(value))).collect();
    let scope = Scope { vars, ..Scope::default() };
    render_template(template.as_bytes(), &Arc::default(), &scope, false, &mut InputReads::default())
}

/// Returns whether the bytes are a file of variables. Panics if that depends on the machine.
pub fn fuzz_vars(bytes: &[u8]) -> bool {
    let facts = Facts { machine: "m1".to_owned(), labels: [("zone".to_owned(), "east".to_owned())].into() };
    let resolved = resolve(bytes, &facts, false);
    assert_eq!(resolved.is_ok(), resolve(bytes, &Facts::default(), true).is_ok());
    let Ok(vars) = resolved else { return false };
    let sent = Scope { facts, vars, ..Scope::default() }.encode().expect("a scope encodes");
    assert!(Scope::decode(&sent).is_ok(), "the renderer cannot read valid variables");
    true
}

/// Returns whether a template begins with whitespace options. Panics if removing them changes the line numbers.
pub fn fuzz_whitespace_tags(template: &str) -> bool {
    let (options, text) = whitespace_options(template);
    assert_eq!(text.matches('\n').count(), template.matches('\n').count());
    options.contains(&true)
}

/// Returns whether the bytes begin with a frame of the renderer's pipe. Panics if the frames do not round-trip.
pub fn fuzz_pipe(bytes: &[u8]) -> bool {
    let fits = |length: u64| if length <= bytes.len() as u64 { Ok(()) } else { Err(io::Error::other("too long")) };
    let (mut rest, mut sent) = (bytes, Vec::<u8>::new());
    while let Ok((kind, payload)) = receive(&mut rest, fits) {
        send(&mut sent, kind, &payload).expect("writing to a vector cannot fail");
    }
    assert!(bytes.starts_with(&sent));
    !sent.is_empty()
}
