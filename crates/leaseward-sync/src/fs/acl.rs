//! POSIX access control lists, and how they relate to the mode in a version.
//!
//! With an ACL, the group bits of `st_mode` are the ACL's mask, not the owning group's permissions: see acl(5).
//!
//! Invariant: a mask never becomes a group's permissions.

use std::os::fd::AsFd;
use std::path::Path;

use super::xattr;
use crate::error::Result;

/// The attribute that holds an inode's own ACL.
pub(super) const ACCESS: &str = "system.posix_acl_access";
/// The attribute that holds the ACL which a directory gives to new entries.
pub(super) const DEFAULT: &str = "system.posix_acl_default";

const HEADER: [u8; 4] = 2_u32.to_le_bytes();
const OWNER: u8 = 0x01;
const NAMED_USER: u8 = 0x02;
const GROUP: u8 = 0x04;
const NAMED_GROUP: u8 = 0x08;
const MASK: u8 = 0x10;
const OTHER: u8 = 0x20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AclEntry {
    tag: u8,
    bits: u32,
    id: u32,
}

/// An access control list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acl(Vec<AclEntry>);

impl Acl {
    /// Returns the ACL of an open file or directory, if it has one.
    ///
    /// # Errors
    /// [`crate::Error::Io`].
    pub fn of(file: impl AsFd, path: &Path) -> Result<Option<Self>> {
        Ok(xattr::get(file, ACCESS, path)?.map(|bytes| Self::decode(&bytes)))
    }

    /// Reads the kernel's format.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Self {
        let entries = bytes.get(HEADER.len()..).unwrap_or_default().as_chunks::<8>().0.iter();
        let entry = |&[tag, _, bits, _, id @ ..]: &[u8; 8]| AclEntry {
            tag,
            bits: u32::from(bits & 7),
            id: u32::from_le_bytes(id),
        };
        Self(entries.map(entry).collect())
    }

    /// Reads the text format, as in a tar file. Names are not resolved.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let entry = |line: &str| {
            let mut fields = line.split('#').next()?.trim().split(':');
            let class = fields.next()?;
            let name = fields.next()?;
            let letters = fields.next()?;
            let tag = match (class.chars().next()?, name) {
                ('u', "") => OWNER,
                ('u', _) => NAMED_USER,
                ('g', "") => GROUP,
                ('g', _) => NAMED_GROUP,
                ('m', _) => MASK,
                ('o', _) => OTHER,
                _ => return None,
            };
            let bits = "rwx".chars().fold(0, |bits, letter| (bits << 1) | u32::from(letters.contains(letter)));
            Some(AclEntry { tag, bits, id: name.parse().unwrap_or(u32::MAX) })
        };
        Self(text.split([',', '\n']).filter_map(entry).collect())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let entries = self.0.iter().flat_map(|entry| [[entry.tag, 0, entry.bits as u8, 0], entry.id.to_le_bytes()]);
        HEADER.into_iter().chain(entries.flatten()).collect()
    }

    fn bits(&self, tag: u8) -> Option<u32> {
        self.0.iter().find(|entry| entry.tag == tag).map(|entry| entry.bits)
    }

    fn set(&mut self, tag: u8, bits: u32) {
        self.0.iter_mut().filter(|entry| entry.tag == tag).for_each(|entry| entry.bits = bits & 7);
    }

    /// Returns `mode` with the owning group's effective permissions in place of the mask.
    pub(super) fn effective_mode(&self, mode: u32) -> u32 {
        (mode & !0o070) | ((self.bits(GROUP).unwrap_or(0) & self.bits(MASK).unwrap_or(7)) << 3)
    }

    /// Returns the mode for a copy without this ACL. A user or group that the ACL shuts out stays shut out.
    #[must_use]
    pub fn published_mode(&self, mode: u32) -> u32 {
        self.0.iter().fold(mode & self.effective_mode(mode), |mode, entry| match (entry.tag, entry.bits) {
            // The user may belong to the owning group.
            (NAMED_USER, 0) => mode & !0o077,
            (NAMED_GROUP, 0) => mode & !0o007,
            // On members they count as others, who must not read or write what they could not.
            (NAMED_USER | NAMED_GROUP, bits) => mode & (!0o006 | bits),
            _ => mode,
        })
    }

    /// Returns the ACL of an owner-only file that is created under this default ACL.
    pub(super) fn inherited(mut self) -> Self {
        self.set(MASK, 0);
        self
    }

    /// Applies a version's mode, and returns the resulting `st_mode`. Unlike `chmod`, this keeps the mask if the group
    /// already has the version's permissions, so that a named user can still read an owner-only file.
    pub(super) fn set_mode(&mut self, mode: u32) -> u32 {
        let (group_bits, group) = ((mode >> 3) & 7, self.bits(GROUP).unwrap_or(0));
        self.set(OWNER, mode >> 6);
        self.set(OTHER, mode);
        match self.bits(MASK) {
            None => self.set(GROUP, group_bits),
            Some(mask) if group & mask == group_bits => return (mode & !0o070) | (mask << 3),
            Some(mask) => {
                // The group follows the version, unless the ACL restricts it.
                if mask != 0 && group & mask == mask {
                    self.set(GROUP, group | group_bits);
                }
                self.set(MASK, group_bits);
            }
        }
        mode
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_mode_grants_no_access_that_the_acl_denies() {
        for (acl, mode, published) in [
            ("u:7:rw,g::-,m::rw", 0o660, 0o600),
            ("user:app:r--\ngroup::rw-\t#effective:r--\nmask::r--\n", 0o644, 0o644),
            ("u:7:rwx,g::rx,m::rwx", 0o775, 0o755),
            ("u:7:x,g::rx,m::rx", 0o755, 0o751),
            ("u:7:-,g::r,m::r", 0o644, 0o600),
            ("g::r,g:7:-,m::r", 0o644, 0o640),
        ] {
            assert_eq!(Acl::decode(&Acl::parse(acl).encode()).published_mode(mode), published, "{acl}");
        }
    }

    #[test]
    fn mask_changes_only_with_the_groups_permissions() {
        for (before, mode, after, shown) in [
            ("g::-,m::r", 0o600, "g::-,m::r", 0o640),
            ("g::-,m::r", 0o640, "g::-,m::r", 0o640),
            ("g::r,m::r", 0o600, "g::r,m::-", 0o600),
            ("g::r,m::-", 0o640, "g::r,m::r", 0o640),
            ("g::r,m::r", 0o750, "g::rx,m::rx", 0o750),
        ] {
            let mut acl = Acl::parse(before);
            assert_eq!((acl.set_mode(mode), acl), (shown, Acl::parse(after)), "{before} with {mode:o}");
        }
    }
}
