//! What a live server spec keeps of its stored form, beyond the settings.

/// How the options of a server spec were spelled in its stored form. Only `format` looks inside.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OptionsSpelling(pub(super) Text);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Text {
    /// As this release writes them.
    #[default]
    Canonical,
    /// Another text for the same options. It is stored again unless they change.
    Other(Box<str>),
    /// A text that is malformed, or comes from a later release. It is always stored again.
    Unreadable(Box<str>),
}
