//! The stored form of a [`SetSpec`]. `hook.rs` writes its hooks, and `ignore.rs` its patterns and its rule for links.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::hook::{HookOf, StoredHook};
use super::ignore::{self, StoredIgnore};
use super::stored_as::stored_as;
use crate::config::spec::{DrainRule, DriftRule, Layout, RolloutRule, SetSpec};
use crate::server::Hook;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename = "SetSpec")]
struct Stored {
    members: BTreeMap<String, String>,
    layout: Layout,
    check: Option<StoredHook>,
    reload: Option<StoredHook>,
    drift: DriftRule,
    scan_each_ms: u64,
    ignore: StoredIgnore,
    overlays: bool,
    templates: bool,
    key: Option<String>,
    owner: Option<String>,
    drain: DrainRule,
    drain_ms: u64,
    rollout: RolloutRule,
    quota_bytes: Option<u64>,
    keep_versions: u32,
    xattrs: bool,
}

fn lift(stored: Stored) -> SetSpec {
    let (ignore, links, ignore_spelling) = stored.ignore.lift();
    SetSpec {
        check: stored.check.map(|hook| HookOf::Set.lift(hook)),
        reload: stored.reload.map(|hook| HookOf::Set.lift(hook)),
        ignore,
        links,
        ignore_spelling,
        members: stored.members,
        layout: stored.layout,
        drift: stored.drift,
        scan_each_ms: stored.scan_each_ms,
        overlays: stored.overlays,
        templates: stored.templates,
        key: stored.key,
        owner: stored.owner,
        drain: stored.drain,
        drain_ms: stored.drain_ms,
        rollout: stored.rollout,
        quota_bytes: stored.quota_bytes,
        keep_versions: stored.keep_versions,
        xattrs: stored.xattrs,
    }
}

fn lower(spec: &SetSpec) -> Stored {
    Stored {
        check: spec.check.as_ref().map(|hook| HookOf::Set.lower(hook)),
        reload: spec.reload.as_ref().map(|hook| HookOf::Set.lower(hook)),
        ignore: spec.stored_ignore(),
        members: spec.members.clone(),
        layout: spec.layout,
        drift: spec.drift,
        scan_each_ms: spec.scan_each_ms,
        overlays: spec.overlays,
        templates: spec.templates,
        key: spec.key.clone(),
        owner: spec.owner.clone(),
        drain: spec.drain,
        drain_ms: spec.drain_ms,
        rollout: spec.rollout.clone(),
        quota_bytes: spec.quota_bytes,
        keep_versions: spec.keep_versions,
        xattrs: spec.xattrs,
    }
}

stored_as!(SetSpec => Stored);

impl SetSpec {
    /// Returns the patterns and the rule for links as they are stored.
    #[must_use]
    pub fn stored_ignore(&self) -> StoredIgnore {
        StoredIgnore::lower(&self.ignore, self.links, &self.ignore_spelling)
    }

    /// Checks that the policy keeps its meaning when it is stored.
    ///
    /// # Errors
    /// The key that cannot be stored, and the fix.
    pub fn check_storable(&self) -> Result<(), String> {
        for (key, hook) in [("check", &self.check), ("reload", &self.reload)] {
            hook.iter().try_for_each(|hook| HookOf::Set.check(key, hook))?;
        }
        ignore::check(&self.ignore)
    }

    /// Returns the bytes of text that one of its hooks stores, which count against the limit of a hook.
    pub(crate) fn stored_hook_len(hook: &Hook) -> usize {
        HookOf::Set.lower(hook).command.iter().map(String::len).sum()
    }

    /// Returns whether a hook stores anything that came with [`crate::feature::SERVER_OPTIONS`].
    pub(crate) fn has_hook_options(&self) -> bool {
        self.check.iter().chain(&self.reload).any(|hook| HookOf::Set.lower(hook).command != hook.command)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Command;
    use crate::config::links::Links;
    use crate::feature::{ANY_LINKS, SERVER_OPTIONS};
    use crate::format::hook::tests::look_alike;
    use crate::limits::IGNORES_MAX;

    fn patterns() -> impl Strategy<Value = Vec<String>> {
        let words = ["links//any", "links//any", "links/any", "links//any/", " links//any", "*.pid", ""];
        prop::collection::vec(prop::sample::select(words.map(str::to_owned).to_vec()), 0..5)
    }

    fn hook() -> impl Strategy<Value = Option<StoredHook>> {
        prop::option::of(look_alike().prop_map(|command| StoredHook { command, timeout_ms: 1 }))
    }

    fn stored_with(ignore: Vec<String>) -> Stored {
        Stored { ignore: StoredIgnore(ignore), ..lower(&SetSpec::default()) }
    }

    fn level(spec: SetSpec) -> u32 {
        Command::PutSet { set: "app".parse().unwrap(), spec: spec.into(), if_version: None }.feature_level()
    }

    proptest! {
        #[test]
        fn stored_policy_round_trips(ignore in patterns(), check in hook(), reload in hook()) {
            let stored = Stored { check, reload, ..stored_with(ignore) };
            let spec = lift(stored.clone());
            prop_assert_eq!(lower(&spec), stored);
            prop_assert_eq!(spec.check_storable(), Ok(()));
        }

        #[test]
        fn pattern_stays_text_or_is_refused(ignore in patterns(), is_any: bool) {
            let spec = SetSpec { ignore, links: if is_any { Links::Any } else { Links::Inside }, ..SetSpec::default() };
            prop_assert_eq!(spec.check_storable().is_ok(), lift(lower(&spec)) == spec);
        }
    }

    #[test]
    fn marker_counts_anywhere_in_the_list_and_against_its_limit() {
        let with_patterns = |count| {
            let patterns = std::iter::repeat_n("a".to_owned(), count);
            lift(stored_with(std::iter::once("links//any".to_owned()).chain(patterns).collect()))
        };
        let spec = with_patterns(1);
        assert_eq!((spec.links, spec.ignore.len(), level(spec.clone())), (Links::Any, 1, ANY_LINKS));
        assert!(with_patterns(IGNORES_MAX - 1).check().is_ok() && with_patterns(IGNORES_MAX).check().is_err());
    }

    #[test]
    fn stored_hooks_stay_valid_and_only_their_settings_need_a_level() {
        for (line, shown, has_options) in [
            ("nginx -s reload", "nginx", false),
            ("/dev/null/user www id", "id", true),
            ("/dev/null/restart false id", "id", true),
            ("/dev/null/user www /dev/null/server web id", "id in server web", true),
            ("/dev/null/server web", "reload of server web", true),
            ("/dev/null/server web /dev/null/signal SIGHUP", "SIGHUP to server web", true),
            ("/dev/null/server web /dev/null/restart true", "restart of server web", true),
        ] {
            let reload = StoredHook { command: line.split(' ').map(str::to_owned).collect(), timeout_ms: 1 };
            let spec = lift(Stored { reload: Some(reload), ..stored_with(Vec::new()) });
            assert_eq!((spec.check(), spec.reload.as_ref().unwrap().to_string().as_str()), (Ok(()), shown));
            assert_eq!(level(spec) == SERVER_OPTIONS, has_options, "{line}");
        }
    }
}
