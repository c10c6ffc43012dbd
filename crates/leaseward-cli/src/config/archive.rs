//! Unpacks tar files, and writes what the tar crate cannot: extended attributes and streamed content.
//!
//! Invariants:
//! - Nothing is unpacked outside the destination directory, or from a truncated archive.
//! - Every entry is unpacked under the name that `tar` lists for it.
//! - Attributes use the `SCHILY.xattr.*` format of GNU `tar --xattrs`. Only unprivileged (`user.`) ones are read.

#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{
    BufRead, Read, Write, {self},
};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use leaseward_state::Code;
use leaseward_state::config::Xattrs;
use leaseward_sync::limits::DEPTH_MAX;
use leaseward_sync::patterns::Patterns;
use leaseward_sync::{Acl, write_xattrs};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use super::local_files::{failed, refused, set_mode};
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::note;

/// The prefix of extended attribute names in a tar file.
const XATTR: &str = "SCHILY.xattr.";

/// The ASCII characters that bsdtar escapes in those names. It also escapes all non-ASCII characters.
const BSDTAR: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'=');

/// The magic numbers of compressed files, each with the program that writes the format.
const COMPRESSED: [(&[u8], &str); 3] = [(b"\xfd7zXZ", "xz"), (b"BZh", "bzip2"), (b"\x28\xb5\x2f\xfd", "zstd")];

/// The size of a tar block. Every tool ends an archive with two blocks of zeros.
const BLOCK_BYTES: usize = 512;

/// The limit on one entry's metadata. It exceeds what a version can store.
const EXTENSIONS_BYTES_MAX: u64 = 1 << 20;

/// Writes the extended attributes of the next entry.
pub(super) fn append_xattrs(archive: &mut tar::Builder<impl Write>, xattrs: &Xattrs) -> io::Result<()> {
    let named: Vec<_> = xattrs.iter().map(|(name, value)| (keyword(name), value)).collect();
    archive.append_pax_extensions(named.iter().map(|(keyword, value)| (keyword.as_str(), value.as_slice())))
}

/// Streams one file's content into a tar archive.
pub(super) struct EntryWriter<'a, W: Write> {
    archive: &'a mut tar::Builder<W>,
    left: u64,
    padding: usize,
}

/// Starts a file of the size given in its header. The tar crate needs a synchronous reader for content, so it writes
/// only the header here.
pub(super) fn begin_file<'a, W: Write>(
    archive: &'a mut tar::Builder<W>,
    header: &mut tar::Header,
    path: &str,
) -> io::Result<EntryWriter<'a, W>> {
    let left = header.size()?;
    archive.append_data(header, path, io::empty())?;
    Ok(EntryWriter { archive, left, padding: left.next_multiple_of(BLOCK_BYTES as u64).abs_diff(left) as usize })
}

impl<W: Write> Write for EntryWriter<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let longer = || io::Error::other("a downloaded file is larger than its size in the manifest");
        let written = self.archive.get_mut().write(bytes)?;
        self.left = self.left.checked_sub(written as u64).ok_or_else(longer)?;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.archive.get_mut().flush()
    }
}

impl<W: Write> EntryWriter<'_, W> {
    /// Finishes the entry.
    pub(super) fn end(self) -> io::Result<()> {
        if self.left > 0 {
            return Err(io::Error::other("a downloaded file is smaller than its size in the manifest"));
        }
        self.archive.get_mut().write_all(&[0; BLOCK_BYTES][..self.padding])
    }
}

/// Returns a path from which the archive can be read twice. A pipe or standard input (`-`) is copied into `dir`.
pub(super) fn spooled(tar: PathBuf, dir: &Path) -> Result<PathBuf, Diagnostic> {
    let mut stream: Box<dyn Read> = match tar == Path::new("-") {
        true => Box::new(io::stdin().lock()),
        false if tar.is_file() => return Ok(tar),
        false => Box::new(std::fs::File::open(&tar).map_err(failed(&tar))?),
    };
    let spool_path = dir.join("standard-input.tar");
    let mut file = std::fs::File::create(&spool_path).map_err(failed(&spool_path))?;
    io::copy(&mut stream, &mut file).map_err(failed(&tar))?;
    Ok(spool_path)
}

/// Opens a tar file, through gzip if its content starts with that format's magic number.
fn decompressed(tar: &Path) -> io::Result<Box<dyn Read>> {
    let mut file = io::BufReader::new(std::fs::File::open(tar)?);
    if file.fill_buf()?.starts_with(b"\x1f\x8b") {
        return Ok(Box::new(flate2::bufread::MultiGzDecoder::new(file)));
    }
    Ok(Box::new(file))
}

/// Unpacks a tar file into a new directory, with the extended attributes of its files if they are wanted.
/// Pipes and devices that match `ignore` are skipped.
pub(super) fn unpack(tar: &Path, to: &Path, xattrs: bool, ignore: &Patterns) -> Result<(), Diagnostic> {
    let open = || decompressed(tar).map_err(failed(tar));
    let mut seen = Vec::new();
    validate(open()?, ignore, &mut seen).map_err(|error| damaged(tar, error))??;
    find_misparsed_entry(open()?, seen).map_err(|error| damaged(tar, error))?.map_or(Ok(()), Err)?;
    std::fs::create_dir(to).map_err(failed(to))?;
    write_out(open()?, to).map_err(with_cause).map_err(failed(tar))?;
    if !xattrs {
        return Ok(());
    }
    for (path, xattrs) in attributes(open()?).map_err(failed(tar))? {
        let destination = to.join(&path);
        let Ok(meta) = std::fs::symlink_metadata(&destination) else { continue };
        if !meta.is_file() {
            continue;
        }
        // Setting attributes needs the owner's write permission.
        let mode = meta.permissions().mode() & 0o7777;
        set_mode(&destination, mode | 0o600)?;
        write_xattrs(to, &path, &xattrs).map_err(refused)?;
        set_mode(&destination, mode)?;
    }
    Ok(())
}

/// Removes the masks of an archive's ACLs from the modes that were unpacked to `to`. Returns the paths that this
/// changed.
pub(super) fn narrow_modes(tar: &Path, to: &Path) -> Result<Vec<String>, Diagnostic> {
    let mut acls = BTreeMap::new();
    let read = for_each_header(decompressed(tar).map_err(failed(tar))?, |named, _, lines| {
        let acl = lines.iter().find_map(|(keyword, value)| match keyword.as_slice() {
            b"SCHILY.acl.access" if !value.is_empty() => Some(Acl::parse(&String::from_utf8_lossy(value))),
            b"SCHILY.xattr.system.posix_acl_access" => Some(Acl::decode(value)),
            _ => None,
        });
        acls.extend(unpacked_path(&named.path).filter(|path| !path.is_empty()).zip(acl));
    });
    read.map_err(failed(tar))?;
    let mut changed = Vec::new();
    for (path, acl) in acls {
        let destination = to.join(&path);
        let Some(found) = destination.symlink_metadata().ok().filter(|found| !found.is_symlink()) else { continue };
        let mode = found.permissions().mode() & 0o777;
        if acl.published_mode(mode) != mode {
            set_mode(&destination, acl.published_mode(mode))?;
            changed.push(path);
        }
    }
    Ok(changed)
}

/// Returns the error for a truncated, corrupt or unreadable archive.
fn damaged(tar: &Path, error: io::Error) -> Diagnostic {
    if error.raw_os_error().is_some() {
        return failed(tar)(error);
    }
    let mut first = Vec::new();
    decompressed(tar).and_then(|file| file.take(BLOCK_BYTES as u64).read_to_end(&mut first)).ok();
    let packed = COMPRESSED.iter().find(|(begin, _)| first.starts_with(begin));
    if packed.is_none() && first.len() == BLOCK_BYTES && is_label(tar::Header::from_byte_slice(&first)) {
        let reason = format!("{} begins with a volume label, which is not supported", tar.display());
        return Diagnostic::new(Code::UnusableEntry, reason).hint("recreate the archive without --label");
    }
    let (reason, hint) = match packed {
        Some((_, compressor)) => {
            ("it is compressed".to_owned(), format!("{compressor} -dc FILE | leaseward config publish SET --tar -"))
        }
        None => {
            (error.to_string(), "recreate the archive: a full disk or a broken pipe may have truncated it".to_owned())
        }
    };
    Diagnostic::new(Code::UnusableEntry, format!("{} is not a valid tar file: {reason}", tar.display())).hint(hint)
}

/// Returns whether this is the header of GNU tar's `--label`. It has no size, so the tar crate stops there.
fn is_label(header: &tar::Header) -> bool {
    header.entry_type().as_byte() == b'V' && header.as_old().size == [0; 12]
}

/// Adds the cause, which the tar crate's own message omits.
fn with_cause(error: io::Error) -> io::Error {
    let cause = std::iter::successors(std::error::Error::source(&error), |cause| cause.source()).last();
    cause.map(|cause| format!("{error}: {cause}")).map_or(error, io::Error::other)
}

fn unsupported_entry(path: &[u8], reason: &str) -> Diagnostic {
    Diagnostic::new(Code::UnusableEntry, refusal(path, reason))
}

fn refusal(path: &[u8], reason: &str) -> String {
    format!("{} cannot be in a config set: {reason}", String::from_utf8_lossy(path))
}

/// Returns an error if the tar crate misreads an entry's extended header. The crate splits it into lines, so a line
/// break in a value can end a name or start another. `seen` holds the entries as the crate read them.
fn find_misparsed_entry(tar: impl Read, seen: Vec<EntryMetadata>) -> io::Result<Option<Diagnostic>> {
    let (mut seen, mut refusal) = (seen.into_iter(), None);
    for_each_header(tar, |named, _, lines| {
        let reason = if lines.iter().any(|(keyword, _)| keyword.starts_with(b"GNU.sparse.")) {
            // The tar crate would unpack the sparse map as the file's content.
            "it is a sparse file in the pax format"
        } else if seen.next().as_ref() != Some(&named) {
            "its extended header has a line break"
        } else {
            return;
        };
        let hint = "recreate the archive with tar --format=gnu, or bsdtar --format=gnutar";
        refusal.get_or_insert_with(|| unsupported_entry(&named.path, reason).hint(hint));
    })?;
    Ok(refusal)
}

/// The fields of an entry that an extended header can override.
#[derive(Debug, PartialEq, Eq)]
struct EntryMetadata {
    path: Vec<u8>,
    link: Option<Vec<u8>>,
    /// `None` for a sparse file.
    size: Option<u64>,
}

fn is_pipe_or_device(kind: tar::EntryType) -> bool {
    kind.is_fifo() || kind.is_character_special() || kind.is_block_special()
}

fn is_regular(kind: tar::EntryType) -> bool {
    kind.is_file() || kind.is_contiguous() || kind.is_gnu_sparse()
}

/// Returns whether the entry is a directory. Old archives mark one only by a trailing slash.
fn is_directory(entry: &tar::Entry<'_, impl Read>) -> bool {
    let header = entry.header();
    header.entry_type().is_dir()
        || header.entry_type().is_file() && header.as_ustar().is_none() && entry.path_bytes().ends_with(b"/")
}

/// Returns an entry's owner as `USER:GROUP`, unless that is root or is not recorded.
fn owner(header: &tar::Header) -> Option<String> {
    let (user, group) = (header.uid().ok()?, header.gid().ok()?);
    let name = |name: Option<&[u8]>, id: u64| match name {
        None | Some([]) => id.to_string(),
        Some(name) => String::from_utf8_lossy(name).into_owned(),
    };
    ((user, group) != (0, 0))
        .then(|| format!("{}:{}", name(header.username_bytes(), user), name(header.groupname_bytes(), group)))
}

/// Unpacks an archive that [`validate`] accepted. The tar crate refuses paths that leave the directory.
fn write_out(tar: impl Read, to: &Path) -> io::Result<()> {
    let mut archive = tar::Archive::new(tar);
    let (mut directories, mut owners) = (BTreeMap::from([(String::new(), 0o755)]), BTreeSet::new());
    for entry in archive.entries()? {
        let mut entry = entry?;
        let (kind, path) = (entry.header().entry_type(), unpacked_path(&entry.path_bytes()).unwrap_or_default());
        if path.is_empty() && is_directory(&entry) {
            // The top directory's mode decides whether the files are private.
            directories.insert(path.clone(), entry.header().mode()? & 0o777 | 0o700);
        }
        if kind.is_pax_global_extensions() || is_pipe_or_device(kind) || path.is_empty() {
            continue;
        }

        owners.extend(owner(entry.header()));
        for (end, _) in path.match_indices('/') {
            // The mode must not depend on the publisher's umask.
            directories.entry(path[..end].to_owned()).or_insert(0o755);
        }
        if is_directory(&entry) {
            std::fs::create_dir_all(to.join(&path))?;
            directories.insert(path, entry.header().mode()? & 0o777);
            continue;
        }

        // GNU tar stores a file that was listed twice as a link to itself, or as a second link to its other name.
        if kind.is_hard_link() {
            let other = entry.link_name_bytes().and_then(|link| unpacked_path(&link)).unwrap_or_default();
            if other == path {
                continue;
            }
            let destination = to.join(&path);
            std::fs::remove_file(&destination).ok();
            // The tar crate would follow the link, whose target may come later or not exist.
            if let Ok(target) = std::fs::read_link(to.join(other)) {
                std::fs::create_dir_all(destination.parent().unwrap_or(to))?;
                std::os::unix::fs::symlink(target, destination)?;
                continue;
            }
        }
        entry.unpack_in(to)?;
    }

    if !owners.is_empty() {
        let owners = Vec::from_iter(owners).join(", ");
        note!("members keep the archive's owners ({owners}) only if the policy's `owner` names them");
    }

    // Deepest first, because a directory's mode may deny access to its children.
    let set = |(path, mode)| std::fs::set_permissions(to.join(path), std::fs::Permissions::from_mode(mode));
    directories.into_iter().rev().try_for_each(set)
}

/// Refuses entries that unpacking would skip or alter, so that an archive is published completely or not at all.
fn validate(tar: impl Read, ignore: &Patterns, seen: &mut Vec<EntryMetadata>) -> io::Result<Result<(), Diagnostic>> {
    let mut archive = tar::Archive::new(tar);
    // The entries so far, except directories.
    let mut files = BTreeSet::<String>::new();
    let mut refused = Vec::new();
    for entry in archive.entries()? {
        let entry = entry?;
        let path = entry.path_bytes().into_owned();
        let mut refuse = |reason: &str| refused.push(refusal(&path, reason));

        let kind = entry.header().entry_type();
        let is_supported = is_regular(kind)
            || kind.is_dir()
            || kind.is_symlink()
            || kind.is_hard_link()
            || is_pipe_or_device(kind) && unpacked_path(&path).is_some_and(|path| ignore.ignores(&path))
            || kind.is_pax_global_extensions();
        if !is_supported {
            refuse("it is not a regular file, directory or link");
            continue;
        }
        let is_special = entry.header().mode().is_ok_and(|mode| mode & 0o7000 != 0);
        if is_regular(kind) && !is_directory(&entry) && is_special {
            refuse("it has a setuid, setgid or sticky bit");
            continue;
        }

        let Some(destination) = unpacked_path(&path) else {
            refuse("its path escapes the archive or is not UTF-8");
            continue;
        };
        if destination.matches('/').count() > DEPTH_MAX {
            refuse("it is nested too deeply");
            continue;
        }
        if destination.match_indices('/').any(|(end, _)| files.contains(&destination[..end])) {
            refuse("one of its parents is a link or a file");
            continue;
        }

        let is_inside = |to: &[u8]| !to.starts_with(b"/") && unpacked_path(to).is_some_and(|to| files.contains(&to));
        if kind.is_hard_link() && !entry.link_name_bytes().is_some_and(|to| is_inside(&to)) {
            refuse("it is a hard link to a file that is not in the archive");
            continue;
        }
        if kind.is_pax_global_extensions() {
            continue;
        }

        if !is_directory(&entry) {
            // An ignored pipe is not unpacked, so no directory would keep a link from taking its parent's place.
            let below = format!("{destination}/");
            if files.range(below.clone()..).next().is_some_and(|file| file.starts_with(&below)) {
                refuse("it is a link or a file, but an earlier entry is below its path");
                continue;
            }
            files.insert(destination);
        } else if files.contains(&destination) {
            refuse("it is a directory, but an earlier entry with this path is a link or a file");
            continue;
        }

        let (link, size) = (entry.link_name_bytes().map(Vec::from), (!kind.is_gnu_sparse()).then(|| entry.size()));
        seen.push(EntryMetadata { path, link, size });
    }

    if !refused.is_empty() {
        return Ok(Err(Diagnostic::new(Code::UnusableEntry, refused.join("; "))));
    }
    check_end_marker(archive.into_inner())
}

/// Checks that the end marker is present and that no data follows it. The tar crate stops at the first block of zeros
/// or at the end of the file.
fn check_end_marker(tar: impl Read) -> io::Result<Result<(), Diagnostic>> {
    let mut zeros = 0;
    for byte in io::BufReader::new(tar).bytes() {
        if byte? != 0 {
            let reason = "tar file has data after a zero block: it is corrupt, or several archives were concatenated";
            return Ok(Err(Diagnostic::new(Code::UnusableEntry, reason).hint("recreate it as a single archive")));
        }
        zeros += 1;
    }
    if zeros >= BLOCK_BYTES {
        return Ok(Ok(()));
    }
    let reason = "tar file is truncated: the end-of-archive marker (two zero blocks) is missing";
    Ok(Err(Diagnostic::new(Code::UnusableEntry, reason)
        .hint("recreate the archive: a full disk or a broken pipe may have truncated it")))
}

/// Returns the unprivileged (`user.*`) extended attributes of all files in an archive.
fn attributes(tar: impl Read) -> io::Result<BTreeMap<String, Xattrs>> {
    let mut found = BTreeMap::new();
    for_each_header(tar, |named, kind, lines| {
        let xattrs = lines.into_iter().filter_map(|(keyword, value)| Some((attribute(&keyword)?, value))).collect();
        if let Some(path) = unpacked_path(&named.path).filter(|_| is_regular(kind)) {
            // The last entry for a path wins.
            found.insert(path, xattrs);
        }
    })?;
    Ok(found)
}

/// Keywords with their values.
type Lines = Vec<(Vec<u8>, Vec<u8>)>;

/// Visits each entry of an archive that [`validate`] accepted, with the records of its extended header. The tar crate's
/// reader cuts a value at its first line break, and its raw entries lose their position in a sparse file with many
/// extents.
fn for_each_header(mut tar: impl Read, mut visit: impl FnMut(EntryMetadata, tar::EntryType, Lines)) -> io::Result<()> {
    let (mut lines, mut long_path, mut long_link) = (Lines::new(), None, None);
    let mut header = tar::Header::new_old();
    loop {
        tar.read_exact(header.as_mut_bytes())?;
        if *header.as_bytes() == [0; BLOCK_BYTES] {
            return Ok(());
        }

        let kind = header.entry_type();
        let mut has_more = kind.is_gnu_sparse() && header.as_gnu().is_some_and(tar::GnuHeader::is_extended);
        while has_more {
            let mut sparse_header = tar::GnuExtSparseHeader::new();
            tar.read_exact(sparse_header.as_mut_bytes())?;
            has_more = sparse_header.is_extended();
        }

        let mut size = header.entry_size()?;
        let mut bytes = Vec::new();
        if kind.is_pax_local_extensions() || kind.is_gnu_longname() || kind.is_gnu_longlink() {
            tar.by_ref().take(size.min(EXTENSIONS_BYTES_MAX)).read_to_end(&mut bytes)?;
            let name = bytes.split(|byte| *byte == 0).next().map(Vec::from);
            match kind {
                tar::EntryType::GNULongName => long_path = name,
                tar::EntryType::GNULongLink => long_link = name,
                _ => lines = extensions(&bytes)?,
            }
        } else if !kind.is_pax_global_extensions() {
            let extended =
                |key: &[u8]| lines.iter().rfind(|(keyword, _)| keyword == key).map(|(_, value)| value.clone());
            size = extended(b"size").and_then(|text| String::from_utf8(text).ok()?.parse().ok()).unwrap_or(size);
            let path =
                long_path.take().or_else(|| extended(b"path")).unwrap_or_else(|| header.path_bytes().into_owned());
            let link =
                long_link.take().or_else(|| extended(b"linkpath")).or_else(|| header.link_name_bytes().map(Vec::from));
            visit(
                EntryMetadata { path, link, size: (!kind.is_gnu_sparse()).then_some(size) },
                kind,
                std::mem::take(&mut lines),
            );
        }

        // Skip the unread content, which is padded to a whole block.
        let rest = size.checked_next_multiple_of(BLOCK_BYTES as u64).unwrap_or(size) - bytes.len() as u64;
        io::copy(&mut tar.by_ref().take(rest), &mut io::sink())?;
    }
}

/// Parses the records of an extended header.
fn extensions(mut bytes: &[u8]) -> io::Result<Lines> {
    let bad = || std::io::Error::new(std::io::ErrorKind::InvalidData, "an extended header is damaged");
    let mut extended = Vec::new();
    while !bytes.is_empty() {
        // A record is its total length, a space, `keyword=value` and a line break.
        let blank = bytes.iter().position(|byte| *byte == b' ').ok_or_else(bad)?;
        let length: usize =
            std::str::from_utf8(&bytes[..blank]).ok().and_then(|text| text.parse().ok()).ok_or_else(bad)?;
        let line = bytes.get(blank + 1..length).and_then(|line| line.strip_suffix(b"\n")).ok_or_else(bad)?;
        let equals = line.iter().position(|byte| *byte == b'=').ok_or_else(bad)?;
        extended.push((line[..equals].to_vec(), line[equals + 1..].to_vec()));
        bytes = &bytes[length..];
    }
    Ok(extended)
}

/// Returns the path that an entry is unpacked to, or `None` if it is skipped.
fn unpacked_path(path: &[u8]) -> Option<String> {
    let path = Path::new(std::ffi::OsStr::from_bytes(path));
    let mut parts = Vec::new();
    for part in path.components() {
        match part {
            Component::Normal(part) => parts.push(part.to_str()?),
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
            Component::ParentDir => return None,
        }
    }
    Some(parts.join("/"))
}

/// Returns the keyword for an extended attribute. A keyword ends at its first `=`.
fn keyword(name: &str) -> String {
    format!("{XATTR}{}", name.replace('%', "%25").replace('=', "%3D"))
}

/// Returns the unprivileged extended attribute that a keyword names, if any.
fn attribute(keyword: &[u8]) -> Option<String> {
    let encoded = std::str::from_utf8(keyword).ok()?.strip_prefix(XATTR)?;
    let is_bsdtars =
        |name: &Cow<'_, str>| !name.contains('\0') && utf8_percent_encode(name, BSDTAR).to_string() == encoded;
    let name = percent_decode_str(encoded).decode_utf8().ok().filter(is_bsdtars);
    // GNU tar escapes two characters, and other tools escape none.
    let name = name.map_or_else(|| encoded.replace("%3D", "=").replace("%25", "%"), Cow::into_owned);
    name.starts_with("user.").then_some(name)
}

#[cfg(test)]
#[path = "archive_tests.rs"]
mod tests;
