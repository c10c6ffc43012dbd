//! Quotes words for the commands that Leaseward suggests.

/// Quotes one word of a suggested command. `is_escaped` selects the characters that must not be printed.
#[must_use]
pub fn shell_word(word: &str, is_escaped: fn(char) -> bool) -> String {
    let is_plain = |c: char| (c.is_alphanumeric() && !is_escaped(c)) || "_-./:=@,+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) { word.to_owned() } else { shell_quoted(word, is_escaped) }
}

/// As [`shell_word`], but always in quotes: for a word that the user is likely to edit.
#[must_use]
pub fn shell_quoted(word: &str, is_escaped: fn(char) -> bool) -> String {
    if word.contains(is_escaped) {
        // Only this form can hold such characters without printing them. Octal escapes have a fixed length.
        let byte = |byte: u8| match byte {
            b' '..=b'~' if !b"'\\!".contains(&byte) => char::from(byte).to_string(),
            _ => format!("\\{byte:03o}"),
        };
        format!("$'{}'", word.bytes().map(byte).collect::<String>())
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}
