//! What one machine's file says about one server, and the comparison of the machines' files.

use super::config::{Address, Block, Config, Group, Instance};
use super::gaps;
use crate::report::{Directives, Id};
use crate::spec::Route;

/// The instances and sync groups of one machine that become one server. There is at least one instance.
pub(super) struct View<'a> {
    pub(super) config: &'a Config,
    pub(super) instances: Vec<&'a Instance>,
    pub(super) groups: Vec<&'a Group>,
}

impl<'a> View<'a> {
    pub(super) fn priority(&self) -> u8 {
        self.instances[0].priority
    }

    /// A sync group takes over only when all of its instances do.
    pub(super) fn preempts_after_ms(&self) -> Option<u64> {
        let longest =
            self.instances.iter().try_fold(0, |longest, instance| Some(instance.preempts_after_ms?.max(longest)))?;
        Some(self.config.startup_delay_ms + longest)
    }

    /// Returns the instances, and then the sync groups, which is the order in which keepalived notifies.
    pub(super) fn blocks(&self) -> impl Iterator<Item = &'a Block> {
        self.instances.iter().map(|instance| &instance.block).chain(self.groups.iter().map(|group| &group.block))
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = &'a Address> {
        self.instances.iter().flat_map(|instance| &instance.addresses)
    }

    pub(super) fn routes(&self) -> impl Iterator<Item = &'a (Id, Route)> {
        self.instances.iter().flat_map(|instance| &instance.routes)
    }

    /// Returns the user of a script, unless that is root, the agent's own user.
    pub(super) fn user(&self, configured: Option<&String>) -> Option<String> {
        configured.or(self.config.script_user.as_ref()).filter(|user| *user != "root").cloned()
    }
}

/// Reports each item that some machine lacks. There is one list for each machine.
pub(super) fn report_differences<T, K: Ord>(
    lists: &[Vec<T>],
    key: impl Fn(&T) -> (Id, K),
    directives: &mut Directives,
) {
    let keys = |list: &Vec<T>| list.iter().map(|item| key(item).1).collect::<std::collections::BTreeSet<_>>();
    let sets: Vec<_> = lists.iter().map(keys).collect();
    for (id, key) in lists.iter().flatten().map(&key) {
        if !sets.iter().all(|set| set.contains(&key)) {
            directives.needs_work(id, gaps::DIFFERS);
        }
    }
}
