//! The containers of stored values. They record each write, so a rule cannot forget to have its change saved.
//!
//! Both are cheap to clone, and dereference to their contents for reading.

use std::ops::Deref;
use std::sync::Arc;

use imbl::OrdMap;

/// A persistent map with one record for each entry.
#[derive(Debug, Clone)]
pub(crate) struct Table<K: Ord, V> {
    rows: OrdMap<K, V>,
    /// The keys that were written since the last flush. They may repeat.
    changed: Vec<K>,
}

impl<K: Ord, V> Default for Table<K, V> {
    fn default() -> Self {
        Self { rows: OrdMap::new(), changed: Vec::new() }
    }
}

impl<K: Ord, V> Deref for Table<K, V> {
    type Target = OrdMap<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.rows
    }
}

impl<K: Ord + Clone, V: Clone> Table<K, V> {
    pub(crate) fn insert(&mut self, key: K, value: V) {
        self.changed.push(key.clone());
        self.rows.insert(key, value);
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        self.rows.remove(key).inspect(|_| self.changed.push(key.clone()))
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.rows.get_mut(key).inspect(|_| self.changed.push(key.clone()))
    }

    pub(crate) fn remove_where(&mut self, matches: impl Fn(&K, &V) -> bool) {
        for (key, _) in self.rows.clone().iter().filter(|(key, value)| matches(key, value)) {
            self.remove(key);
        }
    }

    /// Removes a row that the last write has added, as if it had never existed.
    pub(crate) fn undo_insert(&mut self, key: &K) {
        self.rows.remove(key);
        self.changed.pop_if(|last| last == key);
    }

    /// Gives access without recording a change, to load the stored rows.
    pub(crate) fn loading(&mut self) -> &mut OrdMap<K, V> {
        &mut self.rows
    }

    pub(crate) fn pop_changed(&mut self) -> Option<K> {
        self.changed.pop()
    }
}

impl<K: Ord + Clone, V: Default + PartialEq> Table<K, Arc<V>> {
    /// Sets a value whose default is not stored.
    pub(crate) fn set(&mut self, key: &K, value: V) {
        if value == V::default() {
            self.remove(key);
        } else {
            self.insert(key.clone(), Arc::new(value));
        }
    }
}

impl<K: Ord + Clone, V: Clone> Table<K, Arc<V>> {
    pub(crate) fn edit_where(&mut self, matches: impl Fn(&V) -> bool, edit: impl Fn(&mut V)) {
        for (key, _) in self.rows.clone().iter().filter(|(_, value)| matches(value)) {
            self.get_mut(key).map(Arc::make_mut).into_iter().for_each(&edit);
        }
    }
}

/// A value with one record.
#[derive(Debug, Clone, Default)]
pub(crate) struct Single<V> {
    value: Arc<V>,
    is_changed: bool,
}

impl<V> From<Arc<V>> for Single<V> {
    fn from(value: Arc<V>) -> Self {
        Self { value, is_changed: false }
    }
}

impl<V> Deref for Single<V> {
    type Target = Arc<V>;

    fn deref(&self) -> &Arc<V> {
        &self.value
    }
}

impl<V: Clone> Single<V> {
    pub(crate) fn edit(&mut self) -> &mut V {
        self.is_changed = true;
        Arc::make_mut(&mut self.value)
    }

    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.is_changed)
    }
}
