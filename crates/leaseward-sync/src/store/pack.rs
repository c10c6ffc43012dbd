//! The pack file format: consecutive frames, followed by a table of their digests and lengths.
//!
//! Invariants:
//! - A table is valid only if its checksum matches and it accounts for every byte of the file.
//! - Each frame has its own checksum.
//! - A format change requires a new magic number.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use leaseward_state::config::Digest;

use crate::error::{Result, at};
use crate::format::frame;
use crate::fs::dir::{Dir, start_writeback};
use crate::limits::{PACK_BUFFER_BYTES, PACK_SMALL_BYTES};

pub(crate) const MAGIC: [u8; 4] = *b"LWP1";
/// Digest 32, length 4.
const ROW: usize = 36;
/// Rows 4, crc32c 4 (of all rows and their number), magic 4.
const FOOTER: usize = 12;

/// The digest and length of each frame, in file order.
pub(super) type Table = Vec<(Digest, u32)>;

/// A pack that is being written. It is removed on drop unless it was finished.
pub(super) struct Writer<'a> {
    dir: &'a Dir,
    name: String,
    file: BufWriter<Arc<File>>,
    table: Table,
    bytes: u64,
    is_compression_deferred: bool,
    is_finished: bool,
}

impl<'a> Writer<'a> {
    /// Creates the file `name`, which must not exist.
    pub(super) fn create(dir: &'a Dir, name: String) -> Result<Self> {
        let file = BufWriter::with_capacity(PACK_BUFFER_BYTES, Arc::new(dir.create(&name)?));
        Ok(Self { dir, name, file, table: Table::new(), bytes: 0, is_compression_deferred: false, is_finished: false })
    }

    /// Returns how many bytes its frames have.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn push(&mut self, digest: Digest, frame: &[u8]) -> Result<()> {
        self.file.write_all(frame).map_err(at("write", self.dir.path().join(&self.name)))?;
        self.table.push((digest, frame.len() as u32));
        self.bytes += frame.len() as u64;
        self.is_compression_deferred |= frame::is_compression_deferred(frame);
        Ok(())
    }

    /// Returns whether compression was deferred for some of its frames.
    pub(super) fn is_compression_deferred(&self) -> bool {
        self.is_compression_deferred
    }

    /// Writes the table and returns it with the bytes of all frames, and the file. Nothing is synced.
    pub(super) fn finish(mut self) -> Result<((Table, u64), Arc<File>)> {
        let mut rows = Vec::with_capacity(self.table.len() * ROW + FOOTER);
        for (digest, length) in &self.table {
            rows.extend_from_slice(&digest.0);
            rows.extend_from_slice(&length.to_le_bytes());
        }
        rows.extend_from_slice(&(self.table.len() as u32).to_le_bytes());
        rows.extend_from_slice(&crc32c::crc32c(&rows).to_le_bytes());
        rows.extend_from_slice(&MAGIC);
        let written = self.file.write_all(&rows).and_then(|()| self.file.flush());
        written.map_err(at("write", self.dir.path().join(&self.name)))?;

        // Start writeback early, with two exceptions. A small pack is usually an edit, whose members are about to sync
        // their trees and should go first. An uncompressed pack is rewritten before it is synced.
        if self.bytes >= PACK_SMALL_BYTES && !self.is_compression_deferred {
            start_writeback(self.file.get_ref());
        }
        self.is_finished = true;
        Ok(((std::mem::take(&mut self.table), self.bytes), Arc::clone(self.file.get_ref())))
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            // If this fails, the file is removed when the store is next opened.
            let _ = self.dir.unlink(&self.name);
        }
    }
}

/// Returns the table of a pack and the total size of its frames, or `None` if it is truncated or corrupt.
pub(crate) fn read(file: &File, path: &Path) -> Result<Option<(Table, u64)>> {
    let bytes = file.metadata().map_err(at("stat", path))?.len();
    let Some(footer_start) = bytes.checked_sub(FOOTER as u64) else { return Ok(None) };
    let mut footer = [0; FOOTER];
    file.read_exact_at(&mut footer, footer_start).map_err(at("read", path))?;
    let u32_at = |i: usize| u32::from_le_bytes([footer[i], footer[i + 1], footer[i + 2], footer[i + 3]]);
    let count = u32_at(0) as usize;
    let Some(table_start) = footer_start.checked_sub(count as u64 * ROW as u64).filter(|_| footer[8..] == MAGIC) else {
        return Ok(None);
    };

    let mut rows = vec![0; count * ROW];
    file.read_exact_at(&mut rows, table_start).map_err(at("read", path))?;
    if crc32c::crc32c_append(crc32c::crc32c(&rows), &footer[..4]) != u32_at(4) {
        return Ok(None);
    }

    let row = |row: &[u8; ROW]| {
        let (digest, length) = row.split_first_chunk::<32>().expect("a row starts with a digest");
        (Digest(*digest), u32::from_le_bytes([length[0], length[1], length[2], length[3]]))
    };
    let table: Table = rows.as_chunks::<ROW>().0.iter().map(row).collect();

    // The frames must fill the file up to the table, and their offsets must fit in 32 bits.
    let frame_bytes: u64 = table.iter().map(|(_, length)| u64::from(*length)).sum();
    Ok((frame_bytes == table_start && u32::try_from(frame_bytes).is_ok()).then_some((table, frame_bytes)))
}
