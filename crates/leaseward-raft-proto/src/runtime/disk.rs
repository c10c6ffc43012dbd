//! The disk interface of the log. It is small, so that a simulation can lose, tear and stall writes, and fill the
//! disk.
//!
//! Invariant: data is durable only after [`DiskFile::sync`] returns, and file names only after [`Disk::sync_dir`].

mod real;

use std::io;

pub use real::RealDisk;
pub use real::sync_names;

/// A directory with files.
pub trait Disk: Send + Sync + 'static {
    /// Returns the names of the files, in ascending order.
    ///
    /// # Errors
    /// An I/O error.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Returns a new file of `size` zero bytes, all of them allocated and durable.
    ///
    /// # Errors
    /// An I/O error; then no file is left.
    fn create_zeroed(&self, name: &str, size: u64) -> io::Result<Box<dyn DiskFile>>;

    /// Returns an existing file.
    ///
    /// # Errors
    /// An I/O error.
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;

    /// Renames a file, replacing any file with the new name.
    ///
    /// # Errors
    /// An I/O error.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// An I/O error.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes the directory entries durable.
    ///
    /// # Errors
    /// An I/O error.
    fn sync_dir(&self) -> io::Result<()>;

    /// Returns the bytes that an ordinary user could still write.
    ///
    /// # Errors
    /// An I/O error.
    fn free_bytes(&self) -> io::Result<u64>;
}

/// An open file on a [`Disk`].
pub trait DiskFile: Send + Sync {
    /// Returns its size in bytes.
    ///
    /// # Errors
    /// An I/O error.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` from `offset`.
    ///
    /// # Errors
    /// An I/O error; a file that is too short is an error.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`.
    ///
    /// # Errors
    /// An I/O error; any part may be written then.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Makes the file's data durable. After an error nothing may be assumed of what was written before.
    ///
    /// # Errors
    /// An I/O error.
    fn sync(&self) -> io::Result<()>;
}
