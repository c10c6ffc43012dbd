//! The disk interface of the log. It is small, so that a simulation can lose, tear and stall writes, and fill the
//! disk.
//!
//! Invariant: data is durable only after [`DiskFile::sync`] returns, and file names only after [`Disk::sync_dir`].

mod real;

use std::io;

pub use real::RealDisk;
#[doc(hidden)]
pub use real::sync_names;

/// A directory with files.
pub trait Disk: Send + Sync + 'static {
    /// Returns the names of the files, in ascending order.
    ///
    /// # Errors
    /// What the operating system says.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Returns a new file of `size` zero bytes, all of them allocated and durable.
    ///
    /// # Errors
    /// What the operating system says; then no file is left.
    fn create_zeroed(&self, name: &str, size: u64) -> io::Result<Box<dyn DiskFile>>;

    /// Returns an existing file.
    ///
    /// # Errors
    /// What the operating system says.
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;

    /// Gives a file another name, in place of a file that has it.
    ///
    /// # Errors
    /// What the operating system says.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// What the operating system says.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes names durable.
    ///
    /// # Errors
    /// What the operating system says.
    fn sync_dir(&self) -> io::Result<()>;

    /// Returns the bytes that an ordinary user could still write.
    ///
    /// # Errors
    /// What the operating system says.
    fn free_bytes(&self) -> io::Result<u64>;
}

/// A file.
pub trait DiskFile: Send + Sync {
    /// Returns its size in bytes.
    ///
    /// # Errors
    /// What the operating system says.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` from `offset`.
    ///
    /// # Errors
    /// What the operating system says; a file that is too short is an error.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`.
    ///
    /// # Errors
    /// What the operating system says; any part may be written then.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Makes the file's data durable. After an error nothing may be assumed of what was written before.
    ///
    /// # Errors
    /// What the operating system says.
    fn sync(&self) -> io::Result<()>;
}
