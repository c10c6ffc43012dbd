//! The part of a config policy that can grow. It is not in `spec.rs`, because that module is public.

use super::spec::SetSpec;
use crate::doc::document;
use crate::feature::TEMPLATE_INPUTS;
use crate::limits::NAME_BYTES_MAX;
use crate::limits::keys::TEMPLATE_PREFIXES_MAX;
use crate::refusal::Refusal;

document! {
    /// The settings that [`SetSpec`] cannot gain, because its layout is released. Add new ones here.
    pub struct SetExtension {
        /// The prefixes of the keys that templates may read.
        pub keys: Vec<String> = since TEMPLATE_INPUTS,
        #[cfg(test)]
        pub(crate) example: bool = since crate::feature::FEATURE_LEVEL,
    }
}

impl SetExtension {
    /// Validates these settings together with their policy.
    pub(super) fn check(&self, spec: &SetSpec) -> Result<(), Refusal> {
        let is_bad = |it: &String| it.is_empty() || it.len() > NAME_BYTES_MAX || it.contains(char::is_control);
        let why = if self.keys.len() > TEMPLATE_PREFIXES_MAX || self.keys.iter().any(is_bad) {
            format!(
                "takes up to {TEMPLATE_PREFIXES_MAX} prefixes of 1 to {NAME_BYTES_MAX} bytes, without control characters"
            )
        } else if self.keys.iter().any(|prefix| prefix.ends_with('*')) {
            "takes prefixes such as `app/`, not patterns: remove the `*`".into()
        } else if !self.keys.is_empty() && !spec.templates {
            "has no effect without templates: set `templates = true`, or remove `keys`".into()
        } else {
            return Ok(());
        };
        Err(Refusal::Invalid(format!("`keys` {why}")))
    }
}
