//! Names every public item of the baseline releases, as listed by rustdoc's JSON output for those commits.
//! `rust_api.py` adds each release to the lists.
//!
//! If this crate does not compile, a released program breaks too: restore the item, and leave the lists alone.
//! Generic methods and trait methods cannot be named without types, so `cargo doc` checks them as links:
//!
#![doc = include_str!("../rust-generic.md")]
#![allow(unused, deprecated, irrefutable_let_patterns, clippy::all, reason = "items are named, not used")]

/// A struct has exactly these fields. One more would break the programs that construct it.
macro_rules! fields {
    ($pattern:pat) => {
        const _: () = {
            let _ = |&$pattern| ();
        };
    };
}

/// An enum has at least these variants, with exactly these fields.
macro_rules! variants {
    ($name:path: $pattern:pat) => {
        const _: () = {
            use $name as T;
            let _ = |value: &T| matches!(value, $pattern);
        };
    };
}

/// A type has these methods and constants.
macro_rules! members {
    ($name:path: $($member:ident)+) => {
        const _: fn() = || {
            $(let _ = <$name>::$member;)+
        };
    };
}

/// A module exports these names.
macro_rules! paths {
    ($($module:ident)::+: $($name:ident)+) => {
        const _: () = {
            use $($module)::+::{$($name),+};
        };
    };
}

/// A struct or variant has fields of these types. Without `..` it has no others.
macro_rules! typed_fields {
    ($name:path, $alias:ident $(:: $variant:ident)? { $($field:tt: $type:ty,)* } $($rest:tt)?) => {
        const _: () = {
            use $name as $alias;
            let _ = |value: &$alias| matches!(value, $alias $(:: $variant)? { $($field: _,)* $($rest)? });
            typed_fields!(@each $alias, ($alias $(:: $variant)?), $($field: $type,)*);
        };
    };
    (@each $alias:ident, $path:tt, $($field:tt: $type:ty,)*) => {
        $(typed_fields!(@one $alias, $path, $field: $type);)*
    };
    (@one $alias:ident, ($($path:tt)+), $field:tt: $type:ty) => {
        let _ = |value: &$alias| {
            if let $($path)+ { $field: field, .. } = value {
                let _: &$type = field;
            }
        };
    };
}

/// Stands for an argument.
fn any<T>() -> T {
    unreachable!("the checks are compiled, not run")
}

/// A function accepts these arguments, and returns this type.
macro_rules! signature {
    ($name:path, ($($input:ty),*) -> $output:ty) => {
        const _: fn() = || {
            let _: $output = $name($(any::<$input>()),*);
        };
    };
}

/// The same for an `async` function.
macro_rules! async_signature {
    ($name:path, ($($input:ty),*) -> $output:ty) => {
        const _: fn() = || {
            let _ = async {
                let _: $output = $name($(any::<$input>()),*).await;
            };
        };
    };
}

/// A constant has this type.
macro_rules! constant {
    ($name:path: $type:ty) => {
        const _: fn() = || {
            let _: $type = $name;
        };
    };
}

/// A type implements these traits.
macro_rules! implements {
    ($name:path: $($bounds:tt)+) => {
        const _: fn() = || {
            fn check<T: $($bounds)+>() {}
            check::<$name>();
        };
    };
}

include!("../rust.in");
