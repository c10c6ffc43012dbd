//! Reaches a UNIX socket at a path of any length.
//!
//! A socket address holds only 107 bytes, which a deep data directory or `TMPDIR` exceeds. Such a socket is addressed
//! through an open descriptor of its directory, so only its file name must be short.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// The longest path in a socket address, in bytes, without the closing NUL.
const ADDRESS_BYTES_MAX: usize = 107;

/// A path that fits a socket address. It is valid in this process, for as long as this value lives.
#[derive(Debug)]
pub struct SocketPath {
    address: PathBuf,
    _directory: Option<File>,
}

impl SocketPath {
    /// Prepares to bind or connect to the socket at `path`.
    ///
    /// # Errors
    /// The path is long, and its directory cannot be opened.
    pub fn new(path: &Path) -> io::Result<Self> {
        match (path.parent(), path.file_name()) {
            (Some(parent), Some(name)) if path.as_os_str().len() > ADDRESS_BYTES_MAX && parent != Path::new("") => {
                let directory = File::open(parent)?;
                let address = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name);
                Ok(Self { address, _directory: Some(directory) })
            }
            _ => Ok(Self { address: path.to_owned(), _directory: None }),
        }
    }

    /// Returns the path for `bind` or `connect`.
    #[must_use]
    pub fn address(&self) -> &Path {
        &self.address
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn socket_is_bound_and_reached_at_every_depth() {
        let root = tempfile::tempdir().unwrap();
        for length in 1..=200 {
            let path = root.path().join("d".repeat(length)).join("a.sock");
            fs::create_dir(path.parent().unwrap()).unwrap();
            let connect = || SocketPath::new(&path).and_then(|path| UnixStream::connect(path.address()));
            assert_eq!(connect().unwrap_err().kind(), io::ErrorKind::NotFound);

            let _listener = SocketPath::new(&path).and_then(|path| UnixListener::bind(path.address())).unwrap();
            assert!(path.exists() && connect().is_ok(), "{}", path.display());
        }
    }
}
