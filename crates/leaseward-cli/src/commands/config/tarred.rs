//! Extended attributes in tar files, and files out of them.
//!
//! Must stay true: nothing is unpacked outside the directory that was named, and nothing of a tar file that was cut off;
//! attributes are what GNU tar makes with
//! `--xattrs`, `SCHILY.xattr.*`, and only those that any program may set are taken.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use leaseward_state::config::Xattrs;
use leaseward_sync::limits::DEPTH_MAX;
use leaseward_sync::write_xattrs;

use super::copies::{refused, set_mode};
use super::files::failed;
use crate::diagnostic::Diagnostic;

/// What stands before the names of extended attributes in a tar file.
const XATTR: &str = "SCHILY.xattr.";

/// What a file begins with that gzip made.
const GZIP: [u8; 2] = [0x1f, 0x8b];

/// A tar file is made of blocks of so many bytes; whoever writes one, by any tool, ends it with two of zeros.
const BLOCK_BYTES: usize = 512;

/// Bytes of what a tar file says about one path, besides its content: more than a version keeps, and bounded.
const EXTENSIONS_BYTES_MAX: u64 = 1 << 20;

/// Writes what the attributes of the next path are.
pub(super) fn append_xattrs(archive: &mut tar::Builder<impl Write>, xattrs: &Xattrs) -> io::Result<()> {
    let named: Vec<_> = xattrs.iter().map(|(name, value)| (keyword(name), value)).collect();
    archive.append_pax_extensions(named.iter().map(|(keyword, value)| (keyword.as_str(), value.as_slice())))
}

/// The content of a file in a tar file, as it comes.
pub(super) struct FileInside<'a, W: Write> {
    archive: &'a mut tar::Builder<W>,
    left: u64,
    padding: usize,
}

/// Begins a file of the size that its header says. The crate takes what it can read itself; here the bytes come from
/// elsewhere, so it writes the header alone.
pub(super) fn begin_file<'a, W: Write>(
    archive: &'a mut tar::Builder<W>,
    header: &mut tar::Header,
    path: &str,
) -> io::Result<FileInside<'a, W>> {
    let left = header.size()?;
    archive.append_data(header, path, io::empty())?;
    Ok(FileInside { archive, left, padding: left.next_multiple_of(BLOCK_BYTES as u64).abs_diff(left) as usize })
}

impl<W: Write> Write for FileInside<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let longer = || io::Error::other("a file of the version is longer than it was listed");
        let written = self.archive.get_mut().write(bytes)?;
        self.left = self.left.checked_sub(written as u64).ok_or_else(longer)?;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.archive.get_mut().flush()
    }
}

impl<W: Write> FileInside<'_, W> {
    /// Ends it.
    pub(super) fn end(self) -> io::Result<()> {
        if self.left > 0 {
            return Err(io::Error::other("a file of the version is shorter than it was listed"));
        }
        self.archive.get_mut().write_all(&[0; BLOCK_BYTES][..self.padding])
    }
}

/// Returns where a tar file stands that can be read twice: standard input, which is `-`, is written into `dir`.
pub(super) fn spooled(tar: PathBuf, dir: &Path) -> Result<PathBuf, Diagnostic> {
    if tar != Path::new("-") {
        return Ok(tar);
    }
    let place = dir.join("standard-input.tar");
    let mut file = std::fs::File::create(&place).map_err(failed(&place))?;
    io::copy(&mut io::stdin().lock(), &mut file).map_err(failed(Path::new("standard input")))?;
    Ok(place)
}

/// Unpacks a tar file into a new directory, with the extended attributes of its files if they are wanted.
pub(super) fn unpack(tar: &Path, to: &Path, xattrs: bool) -> Result<(), Diagnostic> {
    let open = || std::fs::File::open(tar).map(std::io::BufReader::new).map_err(failed(tar));
    look(open()?).map_err(|error| damaged(tar, error))??;
    misread(open()?).map_err(|error| damaged(tar, error))?.map_or(Ok(()), Err)?;
    std::fs::create_dir(to).map_err(failed(to))?;
    // Nothing is written outside: the crate refuses paths that lead out.
    tar::Archive::new(open()?).unpack(to).map_err(with_cause).map_err(failed(tar))?;
    if !xattrs {
        return Ok(());
    }
    for (path, xattrs) in attributes(open()?).map_err(failed(tar))? {
        let place = to.join(&path);
        let Ok(meta) = std::fs::symlink_metadata(&place) else { continue };
        if !meta.is_file() {
            continue;
        }
        // Its owner must be allowed to write to it meanwhile.
        let mode = meta.permissions().mode() & 0o7777;
        set_mode(&place, mode | 0o600)?;
        write_xattrs(to, &path, &xattrs).map_err(refused)?;
        set_mode(&place, mode)?;
    }
    Ok(())
}

/// Says what is wrong with a file that is no whole tar file, or that cannot be read.
fn damaged(tar: &Path, error: io::Error) -> Diagnostic {
    if error.raw_os_error().is_some() {
        return failed(tar)(error);
    }
    let mut magic = [0; 2];
    let is_packed = std::fs::File::open(tar).and_then(|mut file| file.read_exact(&mut magic)).is_ok() && magic == GZIP;
    let (why, hint) = match is_packed {
        true => ("it is compressed".to_owned(), "gunzip -c FILE | leaseward config publish SET --tar -"),
        false => (error.to_string(), "write it again: a full disk or a broken pipe may have cut it off"),
    };
    Diagnostic::new("LW0804", format!("{} is no whole tar file: {why}", tar.display())).hint(hint)
}

/// The crate says what it did, and keeps why that failed to itself.
fn with_cause(error: io::Error) -> io::Error {
    let cause = std::iter::successors(std::error::Error::source(&error), |cause| cause.source()).last();
    cause.map(|cause| format!("{error}: {cause}")).map_or(error, io::Error::other)
}

fn cannot_be(path: &[u8], why: &str) -> Diagnostic {
    Diagnostic::new("LW0804", format!("{} cannot be in a config set: {why}", String::from_utf8_lossy(path)))
}

/// Returns the refusal of a file of whose extended header the crate would make something else than was meant.
fn misread(tar: impl Read) -> io::Result<Option<Diagnostic>> {
    let mut refusal = None;
    each_header(tar, |path, _, lines| {
        // It takes them for lines of text, up to the first empty one.
        let mut unread = lines
            .iter()
            .skip_while(|(_, value)| !value.ends_with(b"\n") && !value.windows(2).any(|two| two == b"\n\n"));
        let why = if lines.iter().any(|(keyword, _)| keyword.starts_with(b"GNU.sparse.")) {
            // It would unpack the list of its pieces in its place.
            "it is a sparse file in the pax format: write the tar file without `--sparse`, or with `--format=gnu`"
        } else if unread.any(|(keyword, _)| matches!(&keyword[..], b"path" | b"linkpath" | b"size")) {
            "its name or size stands behind an empty line of an extended header: write the tar file with `--format=gnu`"
        } else {
            return;
        };
        refusal.get_or_insert_with(|| cannot_be(path, why));
    })?;
    Ok(refusal)
}

/// Refuses what would be left out or made into something else: whoever publishes a tar file gets all of it, or nothing.
fn look(tar: impl Read) -> io::Result<Result<(), Diagnostic>> {
    let mut archive = tar::Archive::new(tar);
    // Whatever came so far and is no directory.
    let mut files = BTreeSet::new();
    for entry in archive.entries()? {
        let entry = entry?;
        let path = entry.path_bytes().into_owned();
        let refuse = |why: &str| Ok(Err(cannot_be(&path, why)));
        let kind = entry.header().entry_type();
        let is_known = kind.is_file()
            || kind.is_dir()
            || kind.is_symlink()
            || kind.is_hard_link()
            || kind.is_pax_global_extensions();
        if !is_known && !kind.is_contiguous() && !kind.is_gnu_sparse() {
            return refuse("it is neither a file nor a directory nor a link");
        }
        let is_special = entry.header().mode().is_ok_and(|mode| mode & 0o7000 != 0);
        if (kind.is_file() || kind.is_dir()) && is_special {
            return refuse("it has a setuid, setgid or sticky bit");
        }
        let Some(place) = unpacked(&path) else { return refuse("its path leads out of the tar file, or is not UTF-8") };
        if place.matches('/').count() > DEPTH_MAX {
            return refuse("it lies too deep");
        }
        if place.match_indices('/').any(|(end, _)| files.contains(&place[..end])) {
            return refuse("it stands below a link or a file");
        }
        let is_inside = |to: &[u8]| !to.starts_with(b"/") && unpacked(to).is_some_and(|to| files.contains(&to));
        if kind.is_hard_link() && !entry.link_name_bytes().is_some_and(|to| is_inside(&to)) {
            return refuse("it is a hard link to something that the tar file does not have");
        }
        if !kind.is_dir() && !kind.is_pax_global_extensions() {
            files.insert(place);
        }
    }
    if ends(archive.into_inner())? {
        return Ok(Ok(()));
    }
    let why = "it ends early: what ends a tar file, two blocks of zeros, is not there";
    Ok(Err(Diagnostic::new("LW0804", why).hint("write it again: a full disk or a broken pipe cut it off")))
}

/// Returns whether what ends a tar file is there. The crate goes as far as the first block of zeros, or as the file does.
fn ends(mut tar: impl Read) -> io::Result<bool> {
    let mut second = [1; BLOCK_BYTES];
    match tar.read_exact(&mut second) {
        Ok(()) => Ok(second == [0; BLOCK_BYTES]),
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns the extended attributes that any program may set, of all files of a tar file.
fn attributes(tar: impl Read) -> io::Result<BTreeMap<String, Xattrs>> {
    let mut found = BTreeMap::new();
    each_header(tar, |path, kind, lines| {
        let xattrs = lines.into_iter().filter_map(|(keyword, value)| Some((attribute(&keyword)?, value))).collect();
        if let Some(path) = unpacked(path).filter(|_| kind.is_file()) {
            // The last file of a name is the one that stays.
            found.insert(path, xattrs);
        }
    })?;
    Ok(found)
}

/// Keywords with their values.
type Lines = Vec<(Vec<u8>, Vec<u8>)>;

/// Tells of each path of a tar file that [`look`] has passed, with the lines of its extended header. The crate's own reader of these ends a value
/// at its first line break, and its raw entries lose their way in a sparse file of many pieces.
fn each_header(mut tar: impl Read, mut tell: impl FnMut(&[u8], tar::EntryType, Lines)) -> io::Result<()> {
    let (mut lines, mut long_path) = (Lines::new(), None);
    let mut header = tar::Header::new_old();
    loop {
        tar.read_exact(header.as_mut_bytes())?;
        if *header.as_bytes() == [0; BLOCK_BYTES] {
            return Ok(());
        }
        let kind = header.entry_type();
        let mut has_more = kind.is_gnu_sparse() && header.as_gnu().is_some_and(tar::GnuHeader::is_extended);
        while has_more {
            let mut pieces = tar::GnuExtSparseHeader::new();
            tar.read_exact(pieces.as_mut_bytes())?;
            has_more = pieces.is_extended();
        }
        let (mut size, mut bytes) = (header.entry_size()?, Vec::new());
        if kind.is_pax_local_extensions() || kind.is_gnu_longname() {
            tar.by_ref().take(size.min(EXTENSIONS_BYTES_MAX)).read_to_end(&mut bytes)?;
            match kind.is_gnu_longname() {
                true => long_path = Some(bytes.split(|byte| *byte == 0).next().unwrap_or_default().to_vec()),
                false => lines = extensions(&bytes)?,
            }
        } else if !kind.is_gnu_longlink() && !kind.is_pax_global_extensions() {
            let said = |what: &[u8]| lines.iter().rfind(|(keyword, _)| keyword == what).map(|(_, value)| value.clone());
            size = said(b"size").and_then(|text| String::from_utf8(text).ok()?.parse().ok()).unwrap_or(size);
            let path = long_path.take().or_else(|| said(b"path")).unwrap_or_else(|| header.path_bytes().into_owned());
            tell(&path, kind, std::mem::take(&mut lines));
        }
        let rest = size.checked_next_multiple_of(BLOCK_BYTES as u64).unwrap_or(size) - bytes.len() as u64;
        io::copy(&mut tar.by_ref().take(rest), &mut io::sink())?;
    }
}

/// Returns what the lines of an extended header say.
fn extensions(mut bytes: &[u8]) -> io::Result<Lines> {
    let bad = || std::io::Error::new(std::io::ErrorKind::InvalidData, "an extended header is damaged");
    let mut said = Vec::new();
    while !bytes.is_empty() {
        // Its length, itself included; a blank; keyword=value; a line break.
        let blank = bytes.iter().position(|byte| *byte == b' ').ok_or_else(bad)?;
        let length: usize =
            std::str::from_utf8(&bytes[..blank]).ok().and_then(|text| text.parse().ok()).ok_or_else(bad)?;
        let line = bytes.get(blank + 1..length).and_then(|line| line.strip_suffix(b"\n")).ok_or_else(bad)?;
        let equals = line.iter().position(|byte| *byte == b'=').ok_or_else(bad)?;
        said.push((line[..equals].to_vec(), line[equals + 1..].to_vec()));
        bytes = &bytes[length..];
    }
    Ok(said)
}

/// Returns where a path of a tar file is unpacked, if it is at all.
fn unpacked(path: &[u8]) -> Option<String> {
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

/// Returns the extended attribute that a keyword is for, if it is one that any program may set.
fn attribute(keyword: &[u8]) -> Option<String> {
    let name = std::str::from_utf8(keyword).ok()?.strip_prefix(XATTR)?.replace("%3D", "=").replace("%25", "%");
    name.starts_with("user.").then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_come_back_from_a_tar_file_as_they_went_in() {
        let long = format!("{}/file", "deep".repeat(40));
        let want = BTreeMap::from([
            ("a".to_owned(), Xattrs::from([("user.origin".into(), b"m1".to_vec()), ("user.a=b%3D".into(), vec![])])),
            ("b".to_owned(), Xattrs::from([("user.bytes".into(), b"\n15 path=c\n\0\xff=".to_vec())])),
            ("c".to_owned(), Xattrs::new()),
            (long, Xattrs::from([("user.long".into(), vec![b'x'; 2000])])),
        ]);
        let mut archive = tar::Builder::new(Vec::new());
        for (path, xattrs) in &want {
            append_xattrs(&mut archive, xattrs).unwrap();
            let mut header = tar::Header::new_gnu();
            header.set_size(2);
            archive.append_data(&mut header, path, b"hi".as_slice()).unwrap();
        }
        assert_eq!(attributes(archive.into_inner().unwrap().as_slice()).unwrap(), want);
    }

    #[test]
    fn attributes_of_the_system_and_damaged_headers_are_not_taken() {
        assert_eq!(attribute(b"SCHILY.xattr.security.selinux"), None);
        assert_eq!(attribute(b"SCHILY.acl.access"), None);
        assert_eq!(attribute(b"SCHILY.xattr.user.a"), Some("user.a".into()));
        assert_eq!(extensions(b"9 path=a\n").unwrap(), [(b"path".to_vec(), b"a".to_vec())]);
        for bad in [b"11 path=a\n".as_slice(), b"x path=a\n", b"9 pathaa\n", b"9 path=aa", b"0 =\n", b"1 \n"] {
            assert!(extensions(bad).is_err(), "{}", String::from_utf8_lossy(bad));
        }
        assert_eq!(
            (unpacked(b"./a//b"), unpacked(b"/a"), unpacked(b"a/../b")),
            (Some("a/b".into()), Some("a".into()), None)
        );
    }

    #[test]
    fn a_tar_file_that_was_cut_off_is_refused_wherever_it_ends() {
        let mut archive = tar::Builder::new(Vec::new());
        for path in ["a", "b"] {
            let mut header = tar::Header::new_gnu();
            header.set_size(2);
            archive.append_data(&mut header, path, b"hi".as_slice()).unwrap();
        }
        let whole = archive.into_inner().unwrap();
        let is_taken = |bytes: &[u8]| matches!(look(bytes), Ok(Ok(())));
        assert_eq!(whole.len(), 6 * BLOCK_BYTES);
        for blocks in 0..6 {
            assert!(!is_taken(&whole[..blocks * BLOCK_BYTES]), "{blocks} blocks");
            assert!(!is_taken(&whole[..blocks * BLOCK_BYTES + 100]), "{blocks} blocks and a piece");
        }
        // Tools fill up to the size of a record.
        assert!(is_taken(&whole) && is_taken(&[whole.as_slice(), &[0; 7168]].concat()));
        let alone = [&whole[..5 * BLOCK_BYTES], &whole[..BLOCK_BYTES]].concat();
        assert!(!is_taken(&alone), "one block of zeros ends nothing");
    }

    #[test]
    fn an_empty_line_in_an_attribute_hides_nothing_and_a_failure_has_its_cause() {
        let temp = tempfile::tempdir().unwrap();
        let said = |name: &str, (keyword, value): (&str, &str)| {
            let mut archive = tar::Builder::new(Vec::new());
            archive
                .append_pax_extensions([("SCHILY.xattr.user.a", &b"a\n\nb"[..]), (keyword, value.as_bytes())])
                .unwrap();
            let mut header = tar::Header::new_ustar();
            header.set_size(0);
            archive.append_data(&mut header, name, io::empty()).unwrap();
            let tar = temp.path().join("x.tar");
            std::fs::write(&tar, archive.into_inner().unwrap()).unwrap();
            unpack(&tar, &temp.path().join(keyword), false).map_err(|error| error.to_string())
        };
        assert_eq!(said("a", ("mtime", "1")), Ok(()));
        assert!(said("a", ("GNU.sparse.major", "1")).unwrap_err().contains("sparse"));
        assert!(said("cut-of", ("path", "cut-off")).unwrap_err().contains("cut-off cannot be"));

        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(0);
        archive.append_data(&mut header, "n".repeat(300), io::empty()).unwrap();
        std::fs::write(temp.path().join("y.tar"), archive.into_inner().unwrap()).unwrap();
        let why = unpack(&temp.path().join("y.tar"), &temp.path().join("long"), false).unwrap_err().to_string();
        assert!(why.contains("too long"), "{why}");
    }

    #[test]
    fn a_sparse_file_of_many_pieces_is_taken_in_the_format_of_gnu() {
        use std::os::unix::fs::FileExt as _;
        let temp = tempfile::tempdir().unwrap();
        let [holes, tar, to] = ["holes", "x.tar", "to"].map(|name| temp.path().join(name));
        let file = std::fs::File::create(&holes).unwrap();
        (1..40).for_each(|piece| file.write_all_at(b"piece", piece << 16).unwrap());
        let mut archive = tar::Builder::new(Vec::new());
        ["a", "b"].iter().for_each(|name| archive.append_path_with_name(&holes, name).unwrap());
        std::fs::write(&tar, archive.into_inner().unwrap()).unwrap();
        unpack(&tar, &to, true).unwrap();
        assert!(std::fs::read(to.join("b")).unwrap() == std::fs::read(holes).unwrap());
    }

    #[test]
    fn what_is_no_whole_tar_file_is_told_apart() {
        let temp = tempfile::tempdir().unwrap();
        let (tar, to) = (temp.path().join("x.tar"), temp.path().join("to"));
        let said = |bytes: &[u8]| {
            std::fs::write(&tar, bytes).unwrap();
            let error = unpack(&tar, &to, false).unwrap_err();
            assert_eq!(error.code, "LW0804");
            error.to_string()
        };
        assert!(said(&[&GZIP[..], &[8; 600]].concat()).contains("compressed"));
        assert!(said(&[7; 700]).contains("no whole tar file"));
    }

    #[test]
    fn links_that_would_reach_elsewhere_are_refused_by_name() {
        use tar::EntryType::{Link, Regular, Symlink};
        let said = |entries: &[(&str, tar::EntryType, &str)]| {
            let mut archive = tar::Builder::new(Vec::new());
            for (path, kind, to) in entries {
                let mut header = tar::Header::new_gnu();
                header.set_entry_type(*kind);
                header.set_size(0);
                header.set_link_name_literal(to).unwrap();
                archive.append_data(&mut header, path, std::io::empty()).unwrap();
            }
            look(archive.into_inner().unwrap().as_slice()).unwrap().map_err(|error| error.what().to_owned())
        };
        assert_eq!(said(&[("a", Regular, ""), ("b", Link, "./a"), ("c", Symlink, "a")]), Ok(()));
        assert!(said(&[("l", Symlink, "d"), ("l/x", Regular, "")]).unwrap_err().starts_with("l/x cannot be"));
        for to in ["/a", "../a", "other"] {
            assert!(said(&[("a", Regular, ""), ("b", Link, to)]).unwrap_err().starts_with("b cannot be"), "{to}");
        }
    }

    #[test]
    fn a_sparse_file_that_would_be_unpacked_as_something_else_is_refused_and_so_is_a_path_without_end() {
        let why = |path: &str, line: (&str, &[u8])| {
            let mut archive = tar::Builder::new(Vec::new());
            archive.append_pax_extensions([line]).unwrap();
            let mut header = tar::Header::new_gnu();
            header.set_size(0);
            archive.append_data(&mut header, path, std::io::empty()).unwrap();
            let tar = archive.into_inner().unwrap();
            look(tar.as_slice()).unwrap().err().or_else(|| misread(tar.as_slice()).unwrap()).unwrap().to_string()
        };
        assert!(why("f", ("GNU.sparse.size", b"5242884")).contains("sparse"));
        assert!(why(&format!("{}f", "d/".repeat(DEPTH_MAX + 1)), ("comment", b"")).contains("too deep"));
    }

    #[test]
    fn what_would_be_left_out_or_made_into_something_else_is_refused() {
        let archive = |path: &str, kind: tar::EntryType| {
            let mut archive = tar::Builder::new(Vec::new());
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(0);
            // The crate itself would not write such paths.
            header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_cksum();
            archive.append(&header, std::io::empty()).unwrap();
            archive.into_inner().unwrap()
        };
        let said = |path, kind| look(archive(path, kind).as_slice()).unwrap().map_err(|error| error.to_string());
        use tar::EntryType::{Block, Char, Directory, Fifo, Regular};
        assert_eq!((said("a/b", Regular), said("./a/", Directory)), (Ok(()), Ok(())));
        let mut setuid = archive("a", Regular);
        let mut header = tar::Header::from_byte_slice(&setuid[..BLOCK_BYTES]).clone();
        header.set_mode(0o4755);
        header.set_cksum();
        setuid[..BLOCK_BYTES].copy_from_slice(header.as_bytes());
        assert!(look(setuid.as_slice()).unwrap().unwrap_err().to_string().contains("setuid"));
        for (path, kind) in [("../a", Regular), ("a/../../b", Regular), ("a", Char), ("a", Block), ("a", Fifo)] {
            let why = said(path, kind).unwrap_err();
            assert!(why.contains(path) && why.contains("cannot be in a config set"), "{why}");
        }
    }
}
