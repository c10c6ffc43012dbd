//! The stored and sent form of a [`Failure`]: one text, `[LWnnnn: ]reason[; output: output]`.
//!
//! Invariant: every text is the form of exactly one failure. So reading and writing a text keeps its bytes, and two
//! failures are equal exactly if their texts are. Voters of different releases rely on both to agree on digests.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::failure::Failure;

const AFTER_CODE: &str = ": ";
const BEFORE_OUTPUT: &str = "; output: ";

impl From<&str> for Failure {
    fn from(text: &str) -> Self {
        let is_code = |code: &str| {
            code.strip_prefix("LW").is_some_and(|it| it.len() == 4 && it.bytes().all(|byte| byte.is_ascii_digit()))
        };
        let (head, output) = text.split_once(BEFORE_OUTPUT).map_or((text, None), |(head, rest)| (head, Some(rest)));
        let (code, reason) = match head.split_once(AFTER_CODE) {
            Some((code, reason)) if is_code(code) => (Some(code), reason),
            _ => (None, head),
        };
        Self { code: code.map(Into::into), reason: reason.into(), output: output.map(Into::into) }
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Self::from(text.as_str())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(code) = &self.code {
            write!(f, "{code}{AFTER_CODE}")?;
        }
        f.write_str(&self.reason)?;
        self.output.as_ref().map_or(Ok(()), |output| write!(f, "{BEFORE_OUTPUT}{output}"))
    }
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_string(), f)
    }
}

impl Serialize for Failure {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_string())
    }
}

impl<'de> Deserialize<'de> for Failure {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(Self::from)
    }
}

impl Failure {
    /// Shortens the failure until its stored form has at most `bytes_max` bytes. The output goes first.
    #[must_use]
    pub fn truncated(&self, bytes_max: usize) -> Self {
        let text = self.to_string();
        Self::from(&text[..text.floor_char_boundary(bytes_max)])
    }

    /// As [`Failure::truncated`], with a limit in characters.
    #[must_use]
    pub fn truncated_chars(&self, chars_max: usize) -> Self {
        Self::from(self.to_string().chars().take(chars_max).collect::<String>())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::code::Code;

    /// Texts made of codes, separators, their fragments and arbitrary characters.
    fn texts() -> impl Strategy<Value = String> {
        let piece =
            prop_oneof!["LW[0-9]{3,5}(: )?", "LW[0-9]{4}: ", "; output: ", "; out(put:?)?", "[:; ]", "(?s).{0,3}"];
        prop::collection::vec(piece, 0..7).prop_map(|pieces| pieces.concat())
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn every_text_keeps_its_bytes(text in texts()) {
            let failure = Failure::from(text.as_str());
            prop_assert_eq!(&failure.to_string(), &text);
            prop_assert_eq!(serde_json::to_string(&failure)?, serde_json::to_string(&text)?);
            prop_assert_eq!(serde_json::from_value::<Failure>(text.into())?, failure);
        }

        #[test]
        fn built_failure_equals_its_decoded_copy(code in texts(), reason in texts(), output in texts()) {
            let failure = Failure::coded(code.as_str(), &reason);
            prop_assert_eq!(failure.to_string(), format!("{code}: {reason}"));
            prop_assert_eq!(failure.context(&output).to_string(), format!("{output}: {code}: {reason}"));
            for built in [
                failure.context(&output),
                failure.without_code(),
                failure.without_output(),
                failure.clone().map_reason(|_| output.clone()),
                failure.clone().with_output(&output),
                failure,
            ] {
                prop_assert_eq!(Failure::from(built.to_string()), built);
            }
        }

        #[test]
        fn truncation_cuts_the_stored_text(text in texts(), bytes_max in 0..40_usize) {
            let mut kept = text.clone();
            while kept.len() > bytes_max {
                kept.pop();
            }
            prop_assert_eq!(Failure::from(text).truncated(bytes_max).to_string(), kept);
        }
    }

    #[test]
    fn text_is_split_at_its_first_code_and_its_first_separator() {
        let newer = format!("LW{}", 9999);
        for (text, parts) in [
            ("LW0503: LW0404: nested".to_owned(), (Some("LW0503"), "LW0404: nested", None)),
            (format!("{newer}: why; output: "), (Some(newer.as_str()), "why", Some(""))),
            ("exit 1; output: a; output: b".to_owned(), (None, "exit 1", Some("a; output: b"))),
        ] {
            let failure = Failure::from(text);
            assert_eq!((failure.code(), failure.reason(), failure.output()), parts);
        }
        for plain in ["queue full", "LWM2M: down", "LW12: short", "path: LW0404: nested"] {
            assert_eq!(Failure::from(plain).reason(), plain);
        }
        assert!(Code::ALL.iter().all(|code| Failure::coded(*code, "disk: full").has_code(*code)));
    }
}
