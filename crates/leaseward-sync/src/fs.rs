//! File system access: directory handles, ownership, extended attributes, mounts and free space.

pub(crate) mod access;
pub(crate) mod acl;
pub(crate) mod binds;
pub(crate) mod cwd;
pub(crate) mod dir;
pub(crate) mod following;
pub(crate) mod kernel;
pub(crate) mod listing;
pub(crate) mod location;
pub(crate) mod mounts;
pub(crate) mod owner;
pub(crate) mod space;
pub(crate) mod times;
pub(crate) mod watches;
pub(crate) mod writeback;
pub(crate) mod xattr;
