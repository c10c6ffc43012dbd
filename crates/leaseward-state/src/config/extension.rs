//! The part of a config policy that can grow. It is not in `spec.rs`, because that module is public.

use crate::doc::document;

document! {
    /// The settings that [`super::spec::SetSpec`] cannot gain, because its layout is released. Add new ones here.
    pub struct SetExtension {
        #[cfg(test)]
        pub(crate) example: bool = since crate::feature::FEATURE_LEVEL,
    }
}
