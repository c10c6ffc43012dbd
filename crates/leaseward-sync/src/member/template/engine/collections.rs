//! Ansible's filters and tests for lists and maps. Set operations keep the order of their input.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use minijinja::value::{Kwargs, Rest};
use minijinja::{State, Value, filters, tests};

use super::call::{Call, Function, Result, has_all_items, invalid, is_list, is_map, items, lenient, pairs, strict};

pub(super) const FILTERS: &[Function] = &[
    strict("combine", "* recursive list_merge", combine),
    strict("dict2items", "key_name value_name", dict_to_items),
    strict("items2dict", "key_name value_name", items_to_dict),
    strict("flatten", "levels skip_nulls", |call| {
        let skip_nulls = call.optional("skip_nulls").is_none_or(Value::is_true);
        Ok(flatten(items(call.value)?, call.count("levels")?.unwrap_or(usize::MAX), skip_nulls)?.into())
    }),
    strict("union", "other", |call| select(call, |_, _| true)),
    strict("intersect", "other", |call| select(call, |left, right| left && right)),
    strict("difference", "other", |call| select(call, |_, right| !right)),
    strict("symmetric_difference", "other", |call| select(call, |left, right| left != right)),
    strict("product", "*", product),
    // A strict call would read the whole container, and so make the template depend on all of it.
    lenient("extract", "container morekeys", extract),
    lenient("sum", "attribute", |call| {
        filters::sum(call.state, attributes(call.state, call.value, call.optional("attribute"))?)
    }),
    lenient("min", "attribute", |call| extreme(call, Ordering::Less)),
    lenient("max", "attribute", |call| extreme(call, Ordering::Greater)),
];

pub(super) const TESTS: &[Function] = &[
    strict("contains", "value", |call| Ok(tests::is_in(call.state, call.required("value")?, call.value)?.into())),
    strict("subset", "other", |call| Ok((!select(call, |_, right| !right)?.is_true()).into())),
    strict("superset", "other", |call| Ok((!select(call, |left, _| !left)?.is_true()).into())),
    strict("any", "", |call| Ok(items(call.value)?.iter().any(Value::is_true).into())),
    strict("all", "", |call| Ok(items(call.value)?.iter().all(Value::is_true).into())),
];

/// Returns an attribute of each item, or without one the list itself.
pub(super) fn attributes(state: &State<'_, '_>, list: &Value, attribute: Option<&Value>) -> Result {
    let Some(attribute) = attribute else { return Ok(list.clone()) };
    let named = Kwargs::from_iter([("attribute", attribute.clone())]);
    let values = Value::from(filters::map(state, list.clone(), Rest(vec![named.into()]))?);
    has_all_items(state, &values)?;
    Ok(values)
}

fn extreme(call: &Call, wanted: Ordering) -> Result {
    match call.optional("attribute") {
        None if wanted.is_lt() => filters::min(call.state, call.value.clone()),
        None => filters::max(call.state, call.value.clone()),
        attribute => {
            let keyed = attributes(call.state, call.value, attribute)?.try_iter()?.zip(call.value.try_iter()?);
            let best = keyed.reduce(|best, next| if next.0.cmp(&best.0) == wanted { next } else { best });
            Ok(best.map(|(_, item)| item).unwrap_or_default())
        }
    }
}

fn combine(call: &Call) -> Result {
    let maps = flatten([std::slice::from_ref(call.value), call.rest].concat(), 1, true)?;
    maps.iter().try_fold(Value::from_iter(Vec::<(Value, Value)>::new()), |base, over| merge(call, &base, over))
}

fn merge(call: &Call, base: &Value, over: &Value) -> Result {
    let mut merged = pairs(base)?;
    for (key, new) in pairs(over)? {
        let value = match base.get_item(&key)? {
            old if is_map(&old) && is_map(&new) && call.flag("recursive") => merge(call, &old, &new)?,
            old if is_list(&old) && is_list(&new) => merge_lists(call, items(&old)?, items(&new)?)?.into(),
            _ => new,
        };
        merged.push((key, value));
    }
    // The last value of a key counts.
    Ok(Value::from_iter(merged))
}

fn merge_lists(call: &Call, mut old: Vec<Value>, new: Vec<Value>) -> Result<Vec<Value>> {
    let mode = call.text_or("list_merge", "replace");
    if mode.ends_with("_rp") {
        old.retain(|item| !new.contains(item));
    }
    match mode.as_str() {
        "replace" => Ok(new),
        "keep" => Ok(old),
        "append" | "append_rp" => Ok([old, new].concat()),
        "prepend" | "prepend_rp" => Ok([new, old].concat()),
        _ => Err(invalid("`list_merge` must be replace, keep, append, prepend, append_rp or prepend_rp")),
    }
}

fn field_names(call: &Call) -> [String; 2] {
    [call.text_or("key_name", "key"), call.text_or("value_name", "value")]
}

fn dict_to_items(call: &Call) -> Result {
    let item = |(key, value): (Value, Value)| field_names(call).into_iter().zip([key, value]).collect::<Value>();
    Ok(pairs(call.value)?.into_iter().map(item).collect())
}

fn items_to_dict(call: &Call) -> Result {
    let [key, value] = field_names(call);
    let field = |item: &Value, name: &str| {
        let attribute = item.get_attr(name).ok().filter(|attribute| !attribute.is_undefined());
        attribute.ok_or_else(|| invalid(format!("an item has no `{name}`")))
    };
    call.value.try_iter()?.map(|item| Ok((field(&item, &key)?, field(&item, &value)?))).collect()
}

fn flatten(list: Vec<Value>, levels: usize, skip_nulls: bool) -> Result<Vec<Value>> {
    let mut flat = Vec::new();
    for item in list {
        let is_null = item.is_none() || matches!(item.as_str(), Some("None" | "null"));
        if is_list(&item) && levels > 0 {
            flat.extend(flatten(items(&item)?, levels - 1, skip_nulls)?);
        } else if !(is_null && skip_nulls) {
            flat.push(item);
        }
    }
    Ok(flat)
}

/// Returns the distinct items of two lists that `keep` accepts, given whether each list has the item.
fn select(call: &Call, keep: fn(bool, bool) -> bool) -> Result {
    let left = items(call.value)?;
    let right = items(call.required("other")?)?;
    let [in_left, in_right] = [&left, &right].map(|list| list.iter().collect::<BTreeSet<_>>());
    let mut seen = BTreeSet::new();
    let distinct = left.iter().chain(&right).filter(|item| seen.insert(*item));
    Ok(distinct.filter(|item| keep(in_left.contains(item), in_right.contains(item))).cloned().collect())
}

fn product(call: &Call) -> Result {
    let mut rows: Vec<Vec<Value>> = vec![Vec::new()];
    for list in std::iter::once(call.value).chain(call.rest) {
        let list = items(list)?;
        rows = rows.iter().flat_map(|row| list.chunks(1).map(move |item| [row.as_slice(), item].concat())).collect();
    }
    Ok(rows.into_iter().map(Value::from).collect())
}

fn extract(call: &Call) -> Result {
    let more = match call.optional("morekeys") {
        Some(keys) if is_list(keys) => items(keys)?,
        key => key.into_iter().cloned().collect(),
    };
    let first = call.required("container")?.get_item(call.value)?;
    Ok(more.iter().fold(first, |container, key| container.get_item(key).unwrap_or_default()))
}
