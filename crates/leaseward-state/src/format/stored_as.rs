//! Connects a live type to its stored form.

/// Implements serde's traits for `$live` through the `lift` and `lower` in scope, which convert it from and to `$stored`.
macro_rules! stored_as {
    ($live:ty => $stored:ty) => {
        impl serde::Serialize for $live {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                <$stored as serde::Serialize>::serialize(&lower(self), serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $live {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                <$stored as serde::Deserialize>::deserialize(deserializer).map(lift)
            }
        }
    };
}

pub(super) use stored_as;
