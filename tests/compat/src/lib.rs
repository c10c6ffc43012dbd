//! Names every public item of the baseline release, as listed by rustdoc's JSON output for that commit.
//!
//! If this crate does not compile, a released program breaks too: restore the item, and leave the lists alone.
//! Generic methods and trait methods cannot be named without types, so `cargo doc` checks them as links:
//!
#![doc = include_str!("../baseline/rust-generic.md")]
#![allow(unused_imports, deprecated, reason = "items are named, not used")]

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

include!("../baseline/rust.in");
