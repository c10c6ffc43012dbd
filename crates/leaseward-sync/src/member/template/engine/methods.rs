//! Python's methods of strings, lists and maps: MiniJinja's `pycompat`, and those that it lacks or implements
//! differently.

use minijinja::{ErrorKind, State, Value};
use minijinja_contrib::pycompat::unknown_method_callback;

use super::call::{Call, Function, Result, has_all_items, invalid, is_list, is_map, strict};
use crate::member::template::context::TrackedMap;

const STRING_METHODS: &[Function] = &[
    strict("removeprefix", "prefix", |call| {
        let text = call.text();
        Ok(text.trim_prefix(&call.required("prefix")?.to_string()).into())
    }),
    strict("removesuffix", "suffix", |call| {
        let text = call.text();
        Ok(text.trim_suffix(&call.required("suffix")?.to_string()).into())
    }),
    strict("partition", "sep", |call| {
        let text = call.text();
        let separator = call.required("sep")?.to_string();
        let parts = text.split_once(&separator).map(|(before, after)| [before, separator.as_str(), after]);
        Ok(Value::from_iter(parts.unwrap_or([text.as_str(), "", ""])))
    }),
    strict("rpartition", "sep", |call| {
        let text = call.text();
        let separator = call.required("sep")?.to_string();
        let parts = text.rsplit_once(&separator).map(|(before, after)| [before, separator.as_str(), after]);
        Ok(Value::from_iter(parts.unwrap_or(["", "", text.as_str()])))
    }),
    strict("split", "sep maxsplit", |call| split(call, call.value, call.optional("sep"))),
    strict("rsplit", "sep maxsplit", |call| {
        let separator = call.optional("sep").map(Value::reverse).transpose()?;
        split(call, &call.value.reverse()?, separator.as_ref())?
            .reverse()?
            .try_iter()?
            .map(|part| part.reverse())
            .collect()
    }),
    strict("ljust", "width fillchar", |call| pad(call, |_, _| 0)),
    strict("rjust", "width fillchar", |call| pad(call, |gap, _| gap)),
    strict("center", "width fillchar", |call| pad(call, |gap, width| gap / 2 + (gap & width & 1))),
    strict("zfill", "width", |call| {
        let text = call.text();
        let (sign, digits) = text.split_at(usize::from(text.starts_with(['+', '-'])));
        Ok([sign, &"0".repeat(width(call)?.saturating_sub(text.chars().count())), digits].concat().into())
    }),
    strict("count", "sub", |call| Ok(call.text().matches(&call.required("sub")?.to_string()).count().into())),
    strict("index", "sub", |call| {
        let text = call.text();
        let start = text.find(&call.required("sub")?.to_string()).ok_or_else(|| invalid("the text was not found"))?;
        Ok(text[..start].chars().count().into())
    }),
];

/// Calls a method that the engine does not have.
pub(super) fn call(state: &State<'_, '_>, value: &Value, name: &str, arguments: &[Value]) -> Result {
    let is_collection = is_list(value) || is_map(value);
    if value.as_str().is_some() {
        if let Some(method) = STRING_METHODS.iter().find(|method| method.name == name) {
            return method.call(state, &[std::slice::from_ref(value), arguments].concat());
        }
        has_all_items(state, &Value::from(arguments.to_vec()))?;
    }

    let has_only =
        |text: &str, wanted: fn(char) -> bool, other: fn(char) -> bool| text.contains(wanted) && !text.contains(other);
    match (value.as_str(), name, arguments) {
        _ if value.is_undefined() => Err(ErrorKind::UndefinedError.into()),
        _ if has_macro(value, name) => value.get_attr(name)?.call(state, arguments),
        (Some(""), "isdigit" | "isnumeric" | "isalpha" | "isalnum" | "isspace", []) => Ok(false.into()),
        (Some(text), "islower", []) => Ok(has_only(text, char::is_lowercase, char::is_uppercase).into()),
        (Some(text), "isupper", []) => Ok(has_only(text, char::is_uppercase, char::is_lowercase).into()),
        (None, "get", [key, ..]) if key.is_undefined() => Err(ErrorKind::UndefinedError.into()),
        (None, "get", [key, default]) if is_map(value) && default.is_undefined() => value.get_item(key),
        (None, "copy", []) if is_collection => Ok(value.clone()),
        (None, "index", [wanted]) if is_list(value) => {
            let position = value.try_iter()?.position(|item| item == *wanted);
            position.map(Value::from).ok_or_else(|| invalid("index: the item is not in the list"))
        }
        (None, "append" | "extend" | "insert" | "pop" | "remove" | "setdefault" | "update", _) if is_collection => {
            let fix = "assign a new value to a namespace() instead, using `+` or `combine`";
            Err(invalid(format!("{name} cannot change a list or map; {fix}")))
        }
        _ => unknown_method_callback(state, value, name, arguments),
    }
}

/// An imported macro may be named `get` or `items`. In a table of the cluster, the lookup would count as a read.
fn has_macro(value: &Value, name: &str) -> bool {
    value.downcast_object_ref::<TrackedMap>().is_none()
        && value.get_attr(name).and_then(|item| item.get_attr("caller")).is_ok_and(|caller| !caller.is_undefined())
}

fn split(call: &Call, text: &Value, separator: Option<&Value>) -> Result {
    let arguments = [separator, call.optional("maxsplit")].map(|argument| Value::from(argument.cloned()));
    unknown_method_callback(call.state, text, "split", &arguments)
}

fn width(call: &Call) -> Result<usize> {
    Ok(usize::try_from(i64::try_from(call.required("width")?.clone())?).unwrap_or(0))
}

/// Pads to a width. `left` takes the number of missing characters and the width, and returns how many go first.
fn pad(call: &Call, left: fn(usize, usize) -> usize) -> Result {
    let text = call.text();
    let fill = call.text_or("fillchar", " ");
    let width = width(call)?;
    let gap = width.saturating_sub(text.chars().count());
    let left = left(gap, width);
    Ok([fill.repeat(left), text, fill.repeat(gap - left)].concat().into())
}
