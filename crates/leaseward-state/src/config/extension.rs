//! The part of a config policy that can grow. It is not in `spec.rs`, because that module is public.

use super::spec::SetSpec;
use crate::doc::document;
use crate::feature::{PROBLEMS, SET_DIRECTORIES, TEMPLATE_INPUTS};
use crate::limits::keys::TEMPLATE_PREFIXES_MAX;
use crate::limits::{NAME_BYTES_MAX, SETTLE_MS_MAX};
use crate::refusal::Refusal;

document! {
    /// The settings that [`SetSpec`] cannot gain, because its layout is released. Add new ones here.
    pub struct SetExtension {
        /// The prefixes of the keys that templates may read.
        pub keys: Vec<String> = since TEMPLATE_INPUTS,
        /// How long the inputs of templates must stay the same before a member renders them, in milliseconds.
        pub settle_ms: u64 = since PROBLEMS,
        /// Where members install the set, unless their settings name a target for it.
        pub directory: Option<String> = since SET_DIRECTORIES,
        #[cfg(test)]
        pub(crate) example: bool = since crate::feature::FEATURE_LEVEL,
    }
}

impl SetExtension {
    /// Validates these settings together with their policy.
    pub(super) fn check(&self, spec: &SetSpec) -> Result<(), Refusal> {
        if self.settle_ms > SETTLE_MS_MAX {
            return Err(Refusal::Invalid("`settle` must be at most 5m".into()));
        }
        if self.settle_ms > 0 && !spec.templates {
            let reason = "`settle` has no effect without templates: set `templates = true`, or remove `settle`";
            return Err(Refusal::Invalid(reason.into()));
        }
        let is_bad = |it: &String| it.is_empty() || it.len() > NAME_BYTES_MAX || it.contains(char::is_control);
        let reason = if self.keys.len() > TEMPLATE_PREFIXES_MAX || self.keys.iter().any(is_bad) {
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
        Err(Refusal::Invalid(format!("`keys` {reason}")))
    }
}
