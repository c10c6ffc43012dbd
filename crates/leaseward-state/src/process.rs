//! The rules that every program of a spec must follow, whether it belongs to a server, a service or a timer.
//!
//! An error names the key and never quotes its value, which can hold a password.

use std::collections::BTreeMap;

use crate::limits::SPEC_BYTES_MAX;

/// Checks text that an agent passes to the kernel, which takes no NUL and limits the length of each string.
pub(crate) fn check_texts<'a>(key: &str, texts: impl IntoIterator<Item = &'a String>) -> Result<(), String> {
    let mut bytes = 0;
    for text in texts {
        if text.contains('\0') {
            return Err(format!("`{key}` must not contain a NUL byte"));
        }
        bytes += text.len();
    }
    if bytes > SPEC_BYTES_MAX {
        return Err(format!("`{key}` may contain at most {SPEC_BYTES_MAX} bytes of text"));
    }
    Ok(())
}

pub(crate) fn check_command(key: &str, command: &[String]) -> Result<(), String> {
    if command.first().is_none_or(String::is_empty) {
        return Err(format!("`{key}` needs a program, as in [\"/bin/true\"]"));
    }
    check_texts(key, command)
}

pub(crate) fn check_environment(environment: &BTreeMap<String, String>) -> Result<(), String> {
    if environment.keys().any(|name| name.is_empty() || name.contains('=')) {
        return Err("a name in `env` must not contain `=`, or be empty".into());
    }
    check_texts("env", environment.keys().chain(environment.values()))
}

/// Checks an optional user or directory.
pub(crate) fn check_optional(key: &str, value: Option<&String>) -> Result<(), String> {
    if value.is_some_and(String::is_empty) {
        return Err(format!("`{key}` is empty: give it a value, or remove the key"));
    }
    check_texts(key, value)
}

pub(crate) fn check_file(key: &str, path: Option<&str>) -> Result<(), String> {
    match path {
        Some(path) if !path.starts_with('/') || path.ends_with('/') || path.contains('\0') => {
            Err(format!("`{key}` must be an absolute path of a file"))
        }
        _ => Ok(()),
    }
}

/// With a leading `-`, the file may be missing.
pub(crate) fn check_env_file(setting: Option<&str>) -> Result<(), String> {
    check_file("env_file", setting.map(|path| path.trim_prefix('-')))
}
