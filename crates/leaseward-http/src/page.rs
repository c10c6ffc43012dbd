//! Paginates lists at a single revision.
//!
//! Invariant: later pages show the same state as the first. If that state is no longer cached, or another node serves
//! the page, the page uses a newer state but still reports the first page's revision. A client that watches from that
//! revision misses nothing.

pub(crate) mod cache;

use std::sync::Arc;

use leaseward_state::{Code, Revision, State};
use tokio::time::Instant;

use crate::api::Api;
use crate::extract::{AsOf, Freshness};
use crate::limits::{PAGE_DEFAULT, PAGE_MAX};
use crate::problem;
use crate::response::Fault;

/// The requested page of a list.
#[derive(Debug)]
pub(crate) struct Page {
    /// The state to list.
    pub(crate) state: Arc<State>,
    /// The revision of the first page.
    pub(crate) revision: Revision,
    /// When that state was last known to be current.
    as_of: Option<Instant>,
    /// The page starts after this key.
    after: Option<String>,
    limit: usize,
}

impl Page {
    /// Returns the requested page.
    pub(crate) async fn open(
        api: &Api,
        fresh: &Freshness,
        limit: Option<u32>,
        page: Option<&str>,
    ) -> Result<Self, Fault> {
        let limit = page_limit(limit)?;
        let Some(page) = page else {
            let state = api.read(fresh).await?;
            return Ok(Self { revision: state.revision(), state, as_of: fresh.as_of(), after: None, limit });
        };

        let (revision, after) = unseal(page).ok_or_else(|| {
            Fault::from(problem::of(Code::Invalid, "`page` must be the `next_page` value of an earlier response"))
        })?;
        let cached = api.shared.lists.lock().expect("the lock is not poisoned").find(revision);
        let state = match cached {
            Some((state, as_of)) => {
                fresh.check_staleness(as_of)?;
                fresh.record(AsOf::Moment(as_of));
                state
            }
            None => api.read(fresh).await?,
        };
        Ok(Self { state, revision, as_of: fresh.as_of(), after: Some(after), limit })
    }

    /// Selects the page from the items of `all`, which ascend by `key`. Returns it with the next page's token.
    pub(crate) fn take<T>(
        &self,
        api: &Api,
        all: impl Iterator<Item = T>,
        key: impl Fn(&T) -> String,
    ) -> (Vec<T>, Option<String>) {
        let after = self.after.as_deref();
        let mut items: Vec<T> = all
            .skip_while(|item| after.is_some_and(|after| key(item).as_str() <= after))
            .take(self.limit + 1)
            .collect();
        if items.len() <= self.limit {
            return (items, None);
        }
        items.truncate(self.limit);
        api.shared.lists.lock().expect("the lock is not poisoned").insert(&self.state, self.as_of);
        let next = items.last().map(|last| seal(self.revision, &key(last)));
        (items, next)
    }
}

/// Validates the `limit` parameter.
pub(crate) fn page_limit(limit: Option<u32>) -> Result<usize, Fault> {
    let limit = limit.map_or(PAGE_DEFAULT, |limit| limit as usize);
    if limit == 0 || limit > PAGE_MAX {
        return Err(problem::of(Code::Invalid, format!("`limit` must be between 1 and {PAGE_MAX}")).into());
    }
    Ok(limit)
}

/// Opaque to clients: hexadecimal, so that it needs no escaping.
pub(crate) fn seal(revision: Revision, key: &str) -> String {
    format!("{revision}:{key}").bytes().map(|byte| format!("{byte:02x}")).collect()
}

pub(crate) fn unseal(page: &str) -> Option<(Revision, String)> {
    if page.len() > 1024 || !page.is_ascii() || !page.len().is_multiple_of(2) {
        return None;
    }
    let bytes: Option<Vec<u8>> =
        (0..page.len()).step_by(2).map(|i| u8::from_str_radix(&page[i..i + 2], 16).ok()).collect();
    let text = String::from_utf8(bytes?).ok()?;
    let (revision, key) = text.split_once(':')?;
    Some((Revision(revision.parse().ok()?), key.to_owned()))
}

/// Returns a text key that sorts in the order of the number.
pub(crate) fn number_key(number: u64) -> String {
    format!("{number:020}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_token_round_trips_and_rejects_garbage() {
        assert_eq!(unseal(&seal(Revision(7), "batch/a:b")), Some((Revision(7), "batch/a:b".into())));
        for bad in ["", "7", "zz", "ää", "3a"] {
            assert_eq!(unseal(bad), None, "{bad:?}");
        }
    }
}
