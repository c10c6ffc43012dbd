//! Set operations on what templates have read. Pure.

use leaseward_state::config::{InputReads, TableReads, TemplateInputs};

fn tables(reads: &InputReads) -> [&TableReads; 3] {
    [&reads.machines, &reads.servers, &reads.services]
}

fn tables_mut(reads: &mut InputReads) -> [&mut TableReads; 3] {
    [&mut reads.machines, &mut reads.servers, &mut reads.services]
}

fn is_listed(reads: &InputReads, key: &str) -> bool {
    reads.prefixes.iter().any(|prefix| key.starts_with(prefix))
}

fn covers_table(fetched: &TableReads, read: &TableReads) -> bool {
    fetched.all || !read.all && read.names.is_subset(&fetched.names)
}

pub(crate) fn covers_keys(fetched: &InputReads, read: &InputReads) -> bool {
    read.keys.difference(&fetched.keys).chain(&read.prefixes).all(|key| is_listed(fetched, key))
}

/// Returns whether the values for `fetched` answer every lookup in `read`.
pub(crate) fn covers(fetched: &InputReads, read: &InputReads) -> bool {
    tables(fetched).into_iter().zip(tables(read)).all(|(fetched, read)| covers_table(fetched, read))
        && covers_keys(fetched, read)
}

/// Adds `more`, and drops the names that a listing includes.
pub(crate) fn add(reads: &mut InputReads, more: &InputReads) {
    for (table, more) in tables_mut(reads).into_iter().zip(tables(more)) {
        table.all |= more.all;
        table.names.extend(more.names.iter().cloned());
        if table.all {
            table.names.clear();
        }
    }
    reads.prefixes.extend(more.prefixes.iter().cloned());
    reads.keys = reads.keys.union(&more.keys).filter(|key| !is_listed(reads, key)).cloned().collect();
}

/// Selects the whole of each table in which `read` has a lookup that `fetched` lacks.
pub(crate) fn widen_tables(fetched: &mut InputReads, read: &InputReads) {
    for (table, read) in tables_mut(fetched).into_iter().zip(tables(read)) {
        table.all |= !covers_table(table, read);
    }
}

/// Drops the values that `reads` does not select.
pub(crate) fn narrow(values: &mut TemplateInputs, reads: &InputReads) {
    let has = |table: &TableReads, name: &String| table.all || table.names.contains(name);
    values.machines.retain(|name, _| has(&reads.machines, name));
    values.servers.retain(|name, _| has(&reads.servers, name));
    values.services.retain(|name, _| has(&reads.services, name));
    values.keys.retain(|key, _| reads.keys.contains(key) || is_listed(reads, key));
}
