//! The JSON form of messages, as etcd's gateway reads and writes it.
//!
//! Invariants:
//! - Output omits defaults, and has bytes in base64, 64-bit integers as strings and enums by name.
//! - Input may also have numbers for integers and enums, camelCase keys, unknown keys and nulls.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use serde::{Serialize, Serializer};
use serde_json::Value;

/// The names of an enum's values, by number. Other types have none.
pub(crate) type Names = &'static [&'static str];

/// The type of a message's field.
pub(crate) trait Field: Default + PartialEq {
    fn write<S: Serializer>(&self, names: Names, to: S) -> Result<S::Ok, S::Error>;

    /// The error says what was expected. It never repeats the value, which may be a secret.
    fn read(value: &Value, names: Names) -> Result<Self, String>;
}

/// Serializes a field.
pub(crate) struct Json<'a, T>(pub(crate) &'a T, pub(crate) Names);

impl<T: Field> Serialize for Json<'_, T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.0.write(self.1, to)
    }
}

/// Returns whether `key` is `name` in snake case or camel case.
pub(crate) fn is_key(key: &str, name: &str) -> bool {
    fn letters(text: &str) -> impl Iterator<Item = u8> {
        text.bytes().filter(|byte| *byte != b'_').map(|byte| byte.to_ascii_lowercase())
    }
    letters(key).eq(letters(name))
}

fn integer<T: TryFrom<i128>>(value: &Value) -> Option<T> {
    let wide = match value {
        Value::String(text) => text.parse().ok(),
        Value::Number(number) => {
            number.as_i128().or_else(|| number.as_f64().filter(|real| real.fract() == 0.0).map(|real| real as i128))
        }
        _ => None,
    };
    T::try_from(wide?).ok()
}

impl Field for i64 {
    fn write<S: Serializer>(&self, _: Names, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }

    fn read(value: &Value, _: Names) -> Result<Self, String> {
        integer(value).ok_or_else(|| "expected a 64-bit integer".into())
    }
}

impl Field for u64 {
    fn write<S: Serializer>(&self, _: Names, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }

    fn read(value: &Value, _: Names) -> Result<Self, String> {
        integer(value).ok_or_else(|| "expected an unsigned 64-bit integer".into())
    }
}

/// An enum.
impl Field for i32 {
    fn write<S: Serializer>(&self, names: Names, to: S) -> Result<S::Ok, S::Error> {
        match usize::try_from(*self).ok().and_then(|number| names.get(number)) {
            Some(name) => to.serialize_str(name),
            None => to.serialize_i32(*self),
        }
    }

    fn read(value: &Value, names: Names) -> Result<Self, String> {
        let by_name = names.iter().position(|name| value == name).map(|number| number as Self);
        by_name.or_else(|| integer(value)).ok_or_else(|| format!("expected one of {}", names.join(", ")))
    }
}

impl Field for bool {
    fn write<S: Serializer>(&self, _: Names, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bool(*self)
    }

    fn read(value: &Value, _: Names) -> Result<Self, String> {
        value.as_bool().ok_or_else(|| "expected true or false".into())
    }
}

impl Field for String {
    fn write<S: Serializer>(&self, _: Names, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(self)
    }

    fn read(value: &Value, _: Names) -> Result<Self, String> {
        value.as_str().map(str::to_owned).ok_or_else(|| "expected a string".into())
    }
}

impl Field for Vec<u8> {
    fn write<S: Serializer>(&self, _: Names, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(self))
    }

    fn read(value: &Value, _: Names) -> Result<Self, String> {
        let decode = |text: &str| {
            if let Ok(bytes) = STANDARD.decode(text) {
                return Some(bytes);
            }
            // Several languages' encoders wrap their lines.
            let text = text.replace(['\r', '\n'], "");
            let text = text.trim_end_matches('=');
            STANDARD_NO_PAD.decode(text).or_else(|_| URL_SAFE_NO_PAD.decode(text)).ok()
        };
        value.as_str().and_then(decode).ok_or_else(|| "expected a string in base64".into())
    }
}

impl<T: Field> Field for Vec<T> {
    fn write<S: Serializer>(&self, names: Names, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(self.iter().map(|item| Json(item, names)))
    }

    fn read(value: &Value, names: Names) -> Result<Self, String> {
        value.as_array().ok_or("expected a list")?.iter().map(|item| T::read(item, names)).collect()
    }
}

impl<T: Field> Field for Option<T> {
    fn write<S: Serializer>(&self, names: Names, to: S) -> Result<S::Ok, S::Error> {
        self.as_ref().map(|value| Json(value, names)).serialize(to)
    }

    fn read(value: &Value, names: Names) -> Result<Self, String> {
        T::read(value, names).map(Some)
    }
}
