//! Reads the input of an import, and finds the files of keepalived's `include` lines.

use std::fs::{
    File, {self},
};
use std::io::{
    ErrorKind, Read, {self},
};
use std::path::{Path, PathBuf};

use leaseward_import::{INPUT_BYTES_MAX, Includes, Machine, Source, machine_name};
use leaseward_state::Code;

use crate::output::diagnostic::Diagnostic;
use crate::spec_file;

/// The directory entries that one `include` may examine.
const ENTRIES_MAX: usize = 10_000;

/// Reads a file, or standard input. The importer refuses input that was truncated at the limit.
pub(super) fn source(path: &Path) -> Result<Source, Diagnostic> {
    let origin = spec_file::origin(path);
    let bytes = if path.as_os_str() == "-" { read(io::stdin()) } else { File::open(path).and_then(read) };
    let bytes = bytes.map_err(|error| {
        Diagnostic::new(Code::LocalFile, format!("cannot read {origin}: {error}"))
            .hint("check the path; copy the file from its machine first, or run the import there as root")
    })?;
    Ok(Source { path: origin, bytes })
}

fn read(from: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(INPUT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads the argument `FILE` or `NAME=FILE`.
pub(super) fn machine(argument: &Path) -> Result<Machine, Diagnostic> {
    let named = argument.to_str().and_then(|text| text.split_once('='));
    let (name, path) = match named.filter(|(name, _)| !name.contains('/') && !argument.exists()) {
        Some((name, path)) => (Some(name.to_owned()), Path::new(path)),
        None => (machine_name(argument), argument),
    };
    Ok(Machine { name, source: source(path)? })
}

/// Finds included files on this machine.
pub(super) struct OnDisk {
    /// With several machines, this machine's own /etc/keepalived belongs to at most one of them.
    pub(super) is_only_machine: bool,
}

impl Includes for OnDisk {
    fn read(&mut self, main: &str, from: &str, pattern: &str) -> io::Result<Vec<Source>> {
        let dir = |file: &str| Path::new(file).with_file_name("");
        let paths = match pattern.strip_prefix("/etc/keepalived/") {
            // The main file was probably copied here from that directory, together with its includes.
            Some(below) => matches(dir(main), below)
                .or_else(|error| if self.is_only_machine { matches(PathBuf::new(), pattern) } else { Err(error) })?,
            None => matches(dir(from), pattern)?,
        };

        let (mut sources, mut total) = (Vec::new(), 0);
        // As in keepalived, a pattern may match directories. A FIFO or a device would block the import.
        for path in paths.iter().filter(|path| !path.is_dir()) {
            if !fs::metadata(path)?.is_file() {
                return Err(io::Error::other("not a regular file"));
            }
            let bytes = read(File::open(path)?)?;
            total += bytes.len();
            sources.push(Source { path: path.display().to_string(), bytes });
            if total > INPUT_BYTES_MAX {
                // The importer refuses this much.
                break;
            }
        }
        Ok(sources)
    }
}

/// Returns the paths below `base` that match a glob, in order. It fails if the pattern's directory does not exist.
fn matches(base: PathBuf, pattern: &str) -> io::Result<Vec<PathBuf>> {
    let (mut paths, mut entries, mut has_wildcard) = (vec![base], 0, false);
    for part in Path::new(pattern) {
        let text = part.to_string_lossy();
        if !text.contains(['*', '?', '[', '{']) {
            paths.iter_mut().for_each(|path| path.push(part));
            paths.retain(|path| !has_wildcard || path.exists());
            continue;
        }

        let glob = globset::Glob::new(&text).map_err(io::Error::other)?.compile_matcher();
        let mut found = Vec::new();
        for dir in paths.iter().filter(|dir| !has_wildcard || dir.is_dir()) {
            for entry in fs::read_dir(Path::new(".").join(dir))? {
                let name = entry?.file_name();
                let is_hidden = name.as_encoded_bytes().starts_with(b".") && !text.starts_with('.');
                found.extend((!is_hidden && glob.is_match(&name)).then(|| dir.join(name)));
                entries += 1;
                if entries > ENTRIES_MAX {
                    return Err(ErrorKind::InvalidInput.into());
                }
            }
        }
        found.sort();
        (paths, has_wildcard) = (found, true);
    }

    if !has_wildcard {
        fs::metadata(&paths[0])?;
    }
    Ok(paths)
}
