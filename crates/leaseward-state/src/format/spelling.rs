//! Keeps the words of a stored list that a live type would write differently.

/// How a value was stored, if that is not the usual way: a signal as `hup`, say, or a marker in the middle of a list.
///
/// It holds no setting, so leave it at its default. It only lets a stored value keep its bytes, and is disregarded once
/// it no longer reads as the value's fields.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Spelling(Option<Vec<String>>);

impl Spelling {
    pub(super) fn of(stored: Vec<String>, usual: &[String]) -> Self {
        Self((stored != usual).then_some(stored))
    }

    /// Returns the stored words, if they were unusual and are still current.
    pub(super) fn words(&self, is_current: impl FnOnce(&[String]) -> bool) -> Option<Vec<String>> {
        self.0.clone().filter(|words| is_current(words))
    }
}
