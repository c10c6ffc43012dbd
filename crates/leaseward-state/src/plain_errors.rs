//! Rewrites the messages of libraries that quote the names of Rust types, which mean nothing to an operator.

/// Returns serde's message with the expected type in the words of TOML and JSON.
#[must_use]
pub fn plain_type_error(message: &str) -> String {
    let Some((found, expected)) = message.rsplit_once(", expected ") else { return message.to_owned() };
    let (word, rest) = expected.split_once(' ').unwrap_or((expected, ""));
    let rest = rest.rfind("at line ").map_or_else(String::new, |at| format!(" {}", &rest[at..]));
    let plain = match word {
        "struct" => "a table of keys",
        "enum" | "variant" | "unit" => "a string",
        "tuple" => "a list",
        "u8" => "a whole number from 0 to 255",
        "u16" => "a whole number from 0 to 65535",
        "u32" => "a whole number from 0 to 4294967295",
        "u64" | "usize" => "a whole number that is not negative",
        "i32" => "a whole number from -2147483648 to 2147483647",
        "i8" | "i16" | "i64" | "isize" => "a whole number",
        "f32" | "f64" => "a number",
        "a" if expected.starts_with("a sequence") => "a list",
        "a" if expected.starts_with("a map") => "a table of keys",
        _ => return format!("{}, expected {expected}", plain_found(found)),
    };
    format!("{}, expected {plain}{rest}", plain_found(found))
}

fn plain_found(found: &str) -> &str {
    match found {
        "invalid type: sequence" => "invalid type: list",
        "invalid type: map" => "invalid type: table",
        "invalid type: unit value" => "invalid type: null",
        // serde also reads a struct from a list, and then counts its elements.
        _ if found.starts_with("invalid length") => "invalid list",
        _ => found,
    }
}

/// Returns rustls's message with each name such as `UnknownIssuer` spelled out.
#[must_use]
pub fn plain_tls_error(message: &str) -> String {
    let mut text = message.to_owned();
    if let Some((before, inner)) = message.split_once("Other(OtherError(") {
        text = format!("{before}{}", inner.replacen("))", "", 1));
    }
    let text = text
        .replace(
            "CaUsedAsEndEntity",
            "it is a CA certificate; trust this certificate itself, or reissue it with CA:FALSE",
        )
        .replace("UnknownIssuer", "its issuer is not trusted");

    // Quoted text is a host name.
    let parts = text
        .split('"')
        .enumerate()
        .map(|(index, part)| if index % 2 == 0 { split_camel_case(part) } else { part.to_owned() });
    parts.collect::<Vec<_>>().join("\"")
}

fn split_camel_case(text: &str) -> String {
    let split_name = |word: &str| {
        let is_name =
            word.as_bytes().windows(2).any(|pair| pair[0].is_ascii_lowercase() && pair[1].is_ascii_uppercase());
        if !is_name || !word.starts_with(|first: char| first.is_ascii_uppercase()) {
            return word.to_owned();
        }
        let spaced = word
            .chars()
            .flat_map(|c| c.is_ascii_uppercase().then_some(' ').into_iter().chain([c.to_ascii_lowercase()]));
        spaced.skip(1).collect()
    };
    text.split_inclusive(|c: char| !c.is_ascii_alphanumeric()).map(split_name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_rust_type_is_left() {
        for (message, plain) in [
            (
                "invalid type: string \"a\", expected struct VipFile",
                "invalid type: string \"a\", expected a table of keys",
            ),
            ("invalid length 0, expected struct VipFile with 4 elements", "invalid list, expected a table of keys"),
            (
                "invalid type: map, expected a sequence at line 1 column 2",
                "invalid type: table, expected a list at line 1 column 2",
            ),
            (
                "invalid value: integer `-1`, expected u16",
                "invalid value: integer `-1`, expected a whole number from 0 to 65535",
            ),
            ("invalid type: integer `1`, expected a boolean", "invalid type: integer `1`, expected a boolean"),
        ] {
            assert_eq!(plain_type_error(message), plain);
        }
        for (message, plain) in [
            ("invalid peer certificate: Other(OtherError(BadDerTime))", "invalid peer certificate: bad der time"),
            ("invalid peer certificate: UnknownIssuer", "invalid peer certificate: its issuer is not trusted"),
            (
                "not valid for name \"MyHost\"; alert: HandshakeFailure",
                "not valid for name \"MyHost\"; alert: handshake failure",
            ),
        ] {
            assert_eq!(plain_tls_error(message), plain);
        }
    }
}
