//! Calls a filter, test or method as Python does: each argument is given by position or by name.

use minijinja::value::ValueKind;
use minijinja::{Error, ErrorKind, State, Value};

pub(super) type Result<T = Value> = std::result::Result<T, Error>;

/// A filter, test or method.
pub(super) struct Function {
    pub(super) name: &'static str,
    /// The parameters after the value, separated by spaces. `*` takes the remaining positional arguments.
    parameters: &'static str,
    /// Whether an undefined value anywhere in the arguments is refused before the call.
    is_strict: bool,
    body: fn(&Call) -> Result,
}

/// Defines a function that never sees an undefined value.
pub(super) const fn strict(name: &'static str, parameters: &'static str, body: fn(&Call) -> Result) -> Function {
    Function { name, parameters, is_strict: true, body }
}

/// Defines a function that handles undefined values itself.
pub(super) const fn lenient(name: &'static str, parameters: &'static str, body: fn(&Call) -> Result) -> Function {
    Function { name, parameters, is_strict: false, body }
}

impl Function {
    /// Returns the short name and Ansible's qualified one.
    pub(super) fn names(&self) -> [String; 2] {
        [self.name.to_owned(), format!("ansible.builtin.{}", self.name)]
    }

    /// Calls the function with the value, followed by the arguments.
    pub(super) fn call(&self, state: &State<'_, '_>, values: &[Value]) -> Result {
        if self.is_strict {
            has_all_items(state, &Value::from(values.to_vec()))?;
        }
        self.bind(state, values).and_then(|call| (self.body)(&call)).map_err(|error| {
            let detail = error.detail().map(|detail| format!("{}: {detail}", self.name));
            detail.map(|detail| Error::new(error.kind(), detail)).unwrap_or(error)
        })
    }

    fn bind<'a, 't, 'e>(&self, state: &'a State<'t, 'e>, values: &'a [Value]) -> Result<Call<'a, 't, 'e>> {
        let (value, arguments) = values.split_first().ok_or(ErrorKind::MissingArgument)?;
        let (positional, keywords) = match arguments.split_last() {
            Some((last, others)) if last.is_kwargs() => (others, pairs(last)?),
            _ => (arguments, Vec::new()),
        };

        let parameters = || self.parameters.split_whitespace();
        let refuse = |problem: &str| invalid(format!("{problem}; it takes ({})", self.parameters.replace(' ', ", ")));
        let mut named: Vec<_> = parameters().take_while(|name| *name != "*").zip(positional.iter().cloned()).collect();
        let rest = &positional[named.len()..];
        if !rest.is_empty() && !self.parameters.contains('*') {
            return Err(refuse("too many arguments"));
        }

        for (keyword, value) in keywords {
            match parameters().find(|name| keyword.as_str() == Some(*name)) {
                Some(name) if named.iter().all(|(bound_name, _)| *bound_name != name) => named.push((name, value)),
                _ => return Err(refuse(&format!("the argument `{keyword}` is unknown or repeated"))),
            }
        }
        Ok(Call { state, value, named, rest })
    }
}

/// The arguments of one call.
pub(super) struct Call<'a, 't, 'e> {
    pub(super) state: &'a State<'t, 'e>,
    /// The value before the `|`, the `is` or the dot.
    pub(super) value: &'a Value,
    pub(super) named: Vec<(&'static str, Value)>,
    pub(super) rest: &'a [Value],
}

impl Call<'_, '_, '_> {
    pub(super) fn text(&self) -> String {
        self.value.to_string()
    }

    pub(super) fn required(&self, name: &str) -> Result<&Value> {
        let argument = self.named.iter().find(|(bound_name, _)| *bound_name == name);
        argument.map(|(_, value)| value).ok_or_else(|| invalid(format!("the argument `{name}` is missing")))
    }

    /// Returns an argument unless it is absent or `none`.
    pub(super) fn optional(&self, name: &str) -> Option<&Value> {
        self.named.iter().find(|(bound_name, value)| *bound_name == name && !value.is_none()).map(|(_, value)| value)
    }

    pub(super) fn text_or(&self, name: &str, default: &str) -> String {
        self.optional(name).map_or_else(|| default.to_owned(), Value::to_string)
    }

    pub(super) fn flag(&self, name: &str) -> bool {
        self.optional(name).is_some_and(Value::is_true)
    }

    pub(super) fn count(&self, name: &str) -> Result<Option<usize>> {
        let refuse = || invalid(format!("`{name}` must be a whole number, and not negative"));
        self.optional(name).map(|value| value.as_usize().ok_or_else(refuse)).transpose()
    }
}

pub(super) fn invalid(reason: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::InvalidOperation, reason.to_string())
}

pub(super) fn is_list(value: &Value) -> bool {
    matches!(value.kind(), ValueKind::Seq | ValueKind::Iterable)
}

pub(super) fn is_map(value: &Value) -> bool {
    value.kind() == ValueKind::Map
}

pub(super) fn items(list: &Value) -> Result<Vec<Value>> {
    Ok(list.try_iter()?.collect())
}

pub(super) fn pairs(map: &Value) -> Result<Vec<(Value, Value)>> {
    if !is_map(map) {
        return Err(invalid(format!("expected a map, found {}", map.kind())));
    }
    map.try_iter()?.map(|key| map.get_item(&key).map(|value| (key, value))).collect()
}

/// Refuses a list or map with an undefined item. The result of an `if` without `else` is allowed, and renders as empty.
pub(super) fn has_all_items(state: &State<'_, '_>, value: &Value) -> Result<()> {
    if !is_map(value) && !is_list(value) {
        return Ok(());
    }
    value.try_iter()?.try_for_each(|item| match if is_map(value) { value.get_item(&item)? } else { item } {
        item if item.is_undefined() => state.format(item).map(drop),
        item => has_all_items(state, &item),
    })
}
