//! Ansible's filters for text: encodings, digests, comments and paths.

use std::net::Ipv6Addr;
use std::path::PathBuf;

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE, Engine as _};
use md5::{Digest as _, Md5};
use minijinja::value::Kwargs;
use minijinja::{Value, filters};
use ring::digest;

use super::call::{Call, Function, Result, invalid, is_list, strict};

pub(super) const FILTERS: &[Function] = &[
    strict("b64encode", "encoding urlsafe", |call| Ok(alphabet(call)?.encode(bytes(call.value)).into())),
    strict("b64decode", "encoding urlsafe", decode),
    strict("hash", "hashtype", |call| hash(call, &call.text_or("hashtype", "sha1"))),
    strict("checksum", "", |call| hash(call, "sha1")),
    strict("sha1", "", |call| hash(call, "sha1")),
    strict("md5", "", |call| hash(call, "md5")),
    strict("urlencode", "", |call| filters::urlencode(call.value).map(Value::from)),
    strict("quote", "", |call| Ok(quote(call.value).into())),
    strict("comment", "style decoration beginning end prefix postfix prefix_count postfix_count", comment),
    strict("truncate", "length killwords end leeway", |call| {
        minijinja_contrib::filters::truncate(call.state, call.value, Kwargs::from_iter(call.named.clone()))
    }),
    strict("basename", "", |call| Ok(split_path(&call.text()).1.into())),
    strict("dirname", "", |call| Ok(split_path(&call.text()).0.into())),
    strict("splitext", "", |call| Ok(split_extension(&call.text()))),
    strict("path_join", "", path_join),
    strict("ipwrap", "", |call| wrap_address(call.value)),
];

fn bytes(value: &Value) -> Vec<u8> {
    value.as_bytes().map_or_else(|| value.to_string().into_bytes(), <[u8]>::to_vec)
}

fn alphabet(call: &Call) -> Result<impl base64::Engine + use<>> {
    if !matches!(call.text_or("encoding", "utf-8").to_ascii_lowercase().as_str(), "utf-8" | "utf8") {
        return Err(invalid("`encoding` must be utf-8"));
    }
    Ok(if call.flag("urlsafe") { BASE64_URL_SAFE } else { BASE64_STANDARD })
}

fn decode(call: &Call) -> Result {
    let encoded: String = call.text().split_whitespace().collect();
    let decoded = alphabet(call)?.decode(encoded).map_err(|_| invalid("the value is not Base64"))?;
    String::from_utf8(decoded).map(Value::from).map_err(|_| invalid("the decoded value is not UTF-8"))
}

fn hash(call: &Call, algorithm: &str) -> Result {
    let bytes = bytes(call.value);
    let sha = |algorithm: &'static digest::Algorithm| digest::digest(algorithm, &bytes).as_ref().to_vec();
    let sum = match algorithm.to_ascii_lowercase().as_str() {
        "md5" => Md5::digest(&bytes).to_vec(),
        "sha1" => sha(&digest::SHA1_FOR_LEGACY_USE_ONLY),
        "sha256" => sha(&digest::SHA256),
        "sha384" => sha(&digest::SHA384),
        "sha512" => sha(&digest::SHA512),
        _ => return Err(invalid("the algorithm must be md5, sha1, sha256, sha384 or sha512")),
    };
    Ok(sum.iter().map(|byte| format!("{byte:02x}")).collect::<String>().into())
}

/// Quotes a word for a POSIX shell.
fn quote(value: &Value) -> String {
    let text = if value.is_none() { String::new() } else { value.to_string() };
    if !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "_@%+=:,./-".contains(c)) {
        return text;
    }
    format!("'{}'", text.replace('\'', r#"'"'"'"#))
}

fn comment(call: &Call) -> Result {
    let (beginning, decoration, end) = match call.text_or("style", "plain").as_str() {
        "plain" => ("", "# ", ""),
        "erlang" => ("", "% ", ""),
        "c" => ("", "// ", ""),
        "cblock" => ("/*", " * ", " */"),
        "xml" => ("<!--", " - ", "-->"),
        _ => return Err(invalid("`style` must be plain, c, cblock, erlang or xml")),
    };
    let (text, decoration) = (call.text(), call.text_or("decoration", decoration));
    let bare = decoration.trim_end();
    let line = |name: &str, default: &str| Some(call.text_or(name, default)).filter(|line| !line.is_empty());

    let mut lines = Vec::from_iter(line("beginning", beginning));
    if let Some(prefix) = line("prefix", bare) {
        let prefix = if prefix == "\n" { String::new() } else { prefix };
        lines.extend(std::iter::repeat_n(prefix, call.count("prefix_count")?.unwrap_or(1)));
    }
    lines.extend(
        text.split('\n').map(|line| if line.is_empty() { bare.to_owned() } else { format!("{decoration}{line}") }),
    );
    lines.extend(std::iter::repeat_n(call.text_or("postfix", bare), call.count("postfix_count")?.unwrap_or(1)));
    lines.extend(line("end", end));
    Ok(lines.join("\n").into())
}

/// Returns the directory and the name.
fn split_path(path: &str) -> (&str, &str) {
    let (directory, name) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
    (Some(directory.trim_end_matches('/')).filter(|trimmed| !trimmed.is_empty()).unwrap_or(directory), name)
}

fn split_extension(path: &str) -> Value {
    let name = split_path(path).1.trim_start_matches('.');
    let (stem, extension) = path.split_at(path.len() - name.rfind('.').map_or(0, |dot| name.len() - dot));
    Value::from_iter([stem, extension])
}

fn path_join(call: &Call) -> Result {
    if !is_list(call.value) {
        return Ok(call.value.clone());
    }
    Ok(call.value.try_iter()?.map(|part| part.to_string()).collect::<PathBuf>().display().to_string().into())
}

/// Puts an IPv6 address in brackets, so that a port can follow.
fn wrap_address(value: &Value) -> Result {
    match value.as_str() {
        Some(text) if text.parse::<Ipv6Addr>().is_ok() => Ok(format!("[{text}]").into()),
        None if is_list(value) => value.try_iter()?.map(|item| wrap_address(&item)).collect(),
        _ => Ok(value.clone()),
    }
}
