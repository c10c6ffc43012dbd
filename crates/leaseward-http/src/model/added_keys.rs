//! Adds keys to the written form of a released struct, whose public fields cannot change.

/// Defines a public struct, and a private one with the same fields plus the added keys.
///
/// The public struct is read, written and documented through the private one. The caller converts between the two with
/// `split` and `join`, and stores the added keys in an existing field.
macro_rules! with_added_keys {
    (
        #[doc = $about:literal]
        #[derive($($derive:ident),*)]
        #[serde($($through:tt)*)]
        pub struct $public:ident {
            $($(#[doc = $doc:literal])* $(#[serde $serde:tt])? $(#[schema $schema:tt])?
            pub $field:ident: $outer:ident $(<$($inner:ty),*>)?,)*
        }
        #[serde($($container:tt)*)]
        struct $keys:ident adds $added:ident {
            $($(#[$($meta:tt)*])* $key:ident: $key_outer:ident<$key_inner:ty>,)*
        }
    ) => {
        #[doc = $about]
        #[derive($($derive),*)]
        #[serde($($through)*)]
        pub struct $public {
            $($(#[doc = $doc])* pub $field: $outer $(<$($inner),*>)?,)*
        }

        #[doc = $about]
        #[derive(serde::Serialize, serde::Deserialize, utoipa::ToSchema)]
        #[serde($($container)*)]
        pub(super) struct $keys {
            $($(#[doc = $doc])* $(#[serde $serde])? $(#[schema $schema])? $field: $outer $(<$($inner),*>)?,)*
            $($(#[$($meta)*])* $key: $key_outer<$key_inner>,)*
        }

        #[derive(Default)]
        pub(super) struct $added {
            $(pub(super) $key: $key_outer<$key_inner>,)*
        }

        impl $keys {
            pub(super) fn split(self) -> ($public, $added) {
                ($public { $($field: self.$field,)* }, $added { $($key: self.$key,)* })
            }

            pub(super) fn join(released: $public, added: $added) -> Self {
                Self { $($field: released.$field,)* $($key: added.$key,)* }
            }
        }

        impl utoipa::PartialSchema for $public {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
                <$keys as utoipa::PartialSchema>::schema()
            }
        }

        impl utoipa::ToSchema for $public {
            fn schemas(all: &mut Vec<(String, utoipa::openapi::RefOr<utoipa::openapi::Schema>)>) {
                <$keys as utoipa::ToSchema>::schemas(all);
            }
        }
    };
}

pub(super) use with_added_keys;
