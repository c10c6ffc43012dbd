//! Formats the output of `leaseward config`.

use crate::output::printer::{Column, column, field, wide};

pub(super) fn set_columns() -> Vec<Column> {
    vec![
        column("SET", |set| field(set, "name")),
        column("VERSION", |set| field(set, "version")),
        column("FILES", |set| field(set, "newest.files")),
        column("BYTES", |set| field(set, "newest.bytes")),
        column("IN SYNC", |set| format!("{}/{}", field(set, "in_sync"), field(set, "members"))),
        column("AUTHOR", |set| field(set, "newest.author")),
        column("AT", |set| field(set, "newest.at")),
        wide("MESSAGE", |set| field(set, "newest.message")),
    ]
}

pub(super) fn version_columns() -> Vec<Column> {
    vec![
        column("VERSION", |version| field(version, "version")),
        column("PARENT", |version| field(version, "parent")),
        column("FILES", |version| field(version, "files")),
        column("BYTES", |version| field(version, "bytes")),
        column("AUTHOR", |version| field(version, "author")),
        column("AT", |version| field(version, "at")),
        column("MESSAGE", |version| field(version, "message")),
        wide("MANIFEST", |version| field(version, "manifest")),
    ]
}
