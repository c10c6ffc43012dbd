//! [`Form::Parts`](super::Form::Parts): new chunks as splices of old ones, a few at a time.
//!
//! Must stay true: one part is in memory at a time; a chunk is named by its own hash, and it is the manifest that proves in the end that
//! these were the right ones. Stored form: golden bytes in the tests hold us to it.
//! What a chunk shares at both ends with the one that it replaces is neither compressed nor sent. Nor is its name: the frame of the
//! manifest refers to the names of what the parts made, which stand behind the old manifest.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use foldhash::HashMap;
use leaseward_state::config::{Chunk, Digest};

use super::pairing::{self, Pair};
use super::squeeze::{expand, squeeze};
use super::{Body, Delta, KeepChunks, ReadChunk, Stop, bad, only_in, plain_bytes, read_exactly};
use crate::error::Result;
use crate::limits::{BLOB_BYTES_MAX, CHUNK_BYTES_MAX, DELTA_PART_BYTES, DELTA_PARTS_BYTES_MAX, DELTA_PLAIN_BYTES_MAX};
use crate::{Spelled, digest_of, parallel};

/// Some chunks that are made at one time. Parts stand one after another.
#[derive(Debug)]
pub(super) struct Part<'a> {
    pub(super) splices: Vec<Splice>,
    /// What the splices put in, with what they take out to refer to.
    pub(super) frame: &'a [u8],
    /// The crc32c of the names that it makes: an old chunk that is not what it was is found before anything of the part is kept.
    pub(super) check: u32,
}

/// A chunk with some of its bytes replaced. Where nothing is left it makes no chunk, and only lends to the others.
#[derive(Debug, Clone, Copy)]
pub(super) struct Splice {
    /// The number of the chunk among all that the old manifest names, from 1; 0 stands for one without bytes.
    pub(super) old: u32,
    /// Bytes that stay at its beginning.
    pub(super) head: u32,
    /// Bytes that stay at its end.
    pub(super) tail: u32,
    /// Bytes that are put between.
    pub(super) put: u32,
}

impl Splice {
    /// Returns which bytes of a chunk are between those that stay.
    fn middle(self, chunk: &[u8]) -> Range<usize> {
        self.head as usize..chunk.len() - self.tail as usize
    }

    /// Returns the bytes of the chunk that it makes.
    fn size(self) -> u64 {
        [self.head, self.put, self.tail].map(u64::from).iter().sum()
    }
}

pub(super) fn encode(base: &Spelled, next: &Spelled, read: &ReadChunk<'_>, most: usize) -> Result<Body, Stop> {
    let parts = pairing::parts(base, next);
    if parts.iter().map(|pairs| pairing::bytes(pairs)).sum::<u64>() > DELTA_PARTS_BYTES_MAX {
        return Err(Stop::TooLong);
    }
    let old = parts.iter().flatten().filter_map(|pair| pair.old);
    let mut numbers: HashMap<_, u32> = old.map(|chunk| ((chunk.digest, chunk.size), 0)).collect();
    for (number, chunk) in (1..).zip(base.chunks()) {
        if let Some(noted) = numbers.get_mut(&(chunk.digest, chunk.size)) {
            *noted = number;
        }
    }
    let writer = Writer { read, numbers, room: AtomicUsize::new(most), large: Mutex::default() };
    let chunks = parallel::map(parts.iter(), |pairs| writer.part(pairs))?.concat();
    let made: Vec<Chunk> = parts.iter().flatten().filter_map(|pair| pair.new).collect();
    let manifest = squeeze(&with_names(base, &made), [Ok(next.text())], next.text().len(), most)?;
    Ok(Body { manifest, chunks, chunk_bytes: plain_bytes(&made) })
}

/// What the threads share that make parts.
struct Writer<'a> {
    read: &'a ReadChunk<'a>,
    /// Of old chunks, as in a splice. By name and size: a manifest may say another size of the same name elsewhere.
    numbers: HashMap<(Digest, u32), u32>,
    /// Bytes that parts may take yet.
    room: AtomicUsize,
    /// Held by whoever has a large part in memory.
    large: Mutex<()>,
}

/// A splice, with what it takes out and what it puts in.
struct Cut {
    splice: Splice,
    taken: Vec<u8>,
    put: Vec<u8>,
}

impl Writer<'_> {
    fn part(&self, pairs: &[Pair]) -> Result<Vec<u8>, Stop> {
        let is_large = pairing::bytes(pairs) > DELTA_PART_BYTES;
        let _alone = is_large.then(|| self.large.lock().unwrap_or_else(PoisonError::into_inner));
        let cut = |pair: &Pair| self.cut(*pair);
        let mut cuts: Vec<Cut> =
            if is_large { parallel::map(pairs.iter(), cut) } else { pairs.iter().map(cut).collect() }?;
        let mut prefix = Vec::with_capacity(cuts.iter().map(|cut| cut.taken.len()).sum());
        for cut in &mut cuts {
            prefix.extend(std::mem::take(&mut cut.taken));
        }
        let (splices, size) = (cuts.iter().map(|cut| cut.splice).collect(), cuts.iter().map(|cut| cut.put.len()).sum());
        let frame = squeeze(&prefix, cuts.into_iter().map(|cut| Ok(cut.put)), size, self.room.load(Ordering::Relaxed))?;
        let check = check_of(pairs.iter().filter_map(|pair| Some(pair.new?.digest)));
        let bytes = Part { splices, frame: &frame, check }.write();
        let taken = self.room.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |room| room.checked_sub(bytes.len()));
        taken.map(|_| bytes).map_err(|_| Stop::TooLong)
    }

    fn cut(&self, pair: Pair) -> Result<Cut> {
        let (old, new) = (read_any(self.read, pair.old)?, read_any(self.read, pair.new)?);
        let number = pair.old.map_or(0, |old| self.numbers[&(old.digest, old.size)]);
        let (head, tail) = common_ends(&old, &new);
        if 2 * (head + tail) <= new.len() {
            // Much is new, and may be like what stays.
            let splice = Splice { old: number, head: 0, tail: 0, put: new.len() as u32 };
            return Ok(Cut { splice, taken: old, put: new });
        }
        let splice =
            Splice { old: number, head: head as u32, tail: tail as u32, put: (new.len() - head - tail) as u32 };
        Ok(Cut { splice, taken: old[splice.middle(&old)].to_vec(), put: new[splice.middle(&new)].to_vec() })
    }
}

/// Returns how many bytes are the same at the beginning of both, and how many others at the end.
fn common_ends(one: &[u8], other: &[u8]) -> (usize, usize) {
    /// Bytes that are compared at one time.
    const BLOCK: usize = 256;
    fn same<T: PartialEq>(one: impl Iterator<Item = T>, other: impl Iterator<Item = T>) -> usize {
        one.zip(other).take_while(|(one, other)| one == other).count()
    }
    let head = BLOCK * same(one.chunks_exact(BLOCK), other.chunks_exact(BLOCK));
    let head = head + same(one.iter().skip(head), other.iter().skip(head));
    let (one, other) = (&one[head..], &other[head..]);
    let tail = BLOCK * same(one.rchunks_exact(BLOCK), other.rchunks_exact(BLOCK));
    (head, tail + same(one.iter().rev().skip(tail), other.iter().rev().skip(tail)))
}

pub(super) fn decode(
    delta: &Delta<'_>,
    base: &Spelled,
    read: &ReadChunk<'_>,
    keep: &mut KeepChunks<'_>,
) -> Result<Spelled> {
    let old: Vec<Option<Chunk>> = std::iter::once(None).chain(base.chunks().map(Some)).collect();
    let parts = split(delta, &old)?;
    let mut made = Vec::new();
    for part in parts {
        let chunks = part.make(&old, read)?;
        made.extend(chunks.iter().map(|(digest, bytes)| Chunk { digest: *digest, size: bytes.len() as u32 }));
        keep(chunks)?;
    }
    let next = delta.manifest(&with_names(base, &made), base)?;
    let mut fresh = only_in(&next, base);
    fresh.sort_unstable_by_key(|chunk| chunk.digest);
    made.sort_unstable_by_key(|chunk| chunk.digest);
    if made == fresh { Ok(next) } else { Err(bad("its chunks are not those of its manifest")) }
}

/// Returns the parts of a delta, if each splice fits its chunk of `old` and all stay within the limits.
fn split<'a>(delta: &Delta<'a>, old: &[Option<Chunk>]) -> Result<Vec<Part<'a>>> {
    let (mut parts, mut left) = (Vec::new(), delta.chunks);
    let (mut read, mut made, mut names) = (0, 0, 0);
    while !left.is_empty() {
        let part = Part::read(&mut left).ok_or_else(|| bad("a part is cut off"))?;
        if part.splices.is_empty() {
            return Err(bad("a part is empty"));
        }
        let before = read + made;
        for splice in &part.splices {
            let chunk = old.get(splice.old as usize).ok_or_else(|| bad("it refers to a chunk that is none"))?;
            let size = chunk.map_or(0, |chunk| u64::from(chunk.size));
            if splice.size() - u64::from(splice.put) > size || splice.size() > CHUNK_BYTES_MAX as u64 {
                return Err(bad("a splice does not fit its chunk"));
            }
            (read, made, names) = (read + size, made + splice.size(), names + usize::from(splice.size() > 0));
        }
        let is_too_much = read + made - before > DELTA_PLAIN_BYTES_MAX as u64 || read + made > DELTA_PARTS_BYTES_MAX;
        if is_too_much || names * NAME_BYTES > BLOB_BYTES_MAX {
            return Err(bad("it claims to hold more than it may"));
        }
        parts.push(part);
    }
    if made == delta.chunk_bytes { Ok(parts) } else { Err(bad("its length is wrong")) }
}

impl<'a> Part<'a> {
    /// Returns the stored form: how many splices, the four numbers of each and the length of the frame, all in LEB128; then the frame,
    /// and the check (4 bytes, the lowest first).
    pub(super) fn write(&self) -> Vec<u8> {
        let splices = self.splices.iter().flat_map(|splice| [splice.old, splice.head, splice.tail, splice.put]);
        let mut bytes = Vec::new();
        for mut number in [self.splices.len() as u32].into_iter().chain(splices).chain([self.frame.len() as u32]) {
            while number >= 0x80 {
                bytes.push(number as u8 | 0x80);
                number >>= 7;
            }
            bytes.push(number as u8);
        }
        [&bytes, self.frame, &self.check.to_le_bytes()].concat()
    }

    /// Takes a part off the beginning of these bytes.
    fn read(left: &mut &'a [u8]) -> Option<Self> {
        let mut number = || {
            let last = left.iter().take(5).position(|byte| *byte < 0x80)?;
            let digits = left.split_off(..=last)?.iter().rev();
            u32::try_from(digits.fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f))).ok()
        };
        let mut splices = Vec::new();
        for _ in 0..number()? {
            splices.push(Splice { old: number()?, head: number()?, tail: number()?, put: number()? });
        }
        let length = number()? as usize;
        let (frame, check) = (left.split_off(..length)?, left.split_off(..4)?);
        Some(Self { splices, frame, check: u32::from_le_bytes(check.try_into().ok()?) })
    }

    /// Returns the chunks that it makes. [`split`] has found that it fits `old`.
    fn make(&self, old: &[Option<Chunk>], read: &ReadChunk<'_>) -> Result<Vec<(Digest, Vec<u8>)>> {
        let taken = |splice: &Splice| old[splice.old as usize].map_or(0, |old| old.size - splice.head - splice.tail);
        let mut prefix = Vec::with_capacity(self.splices.iter().map(taken).sum::<u32>() as usize);
        let mut edited = Vec::new();
        for splice in &self.splices {
            let bytes = read_any(read, old[splice.old as usize])?;
            prefix.extend_from_slice(&bytes[splice.middle(&bytes)]);
            if splice.size() > 0 {
                edited.push((splice, bytes));
            }
        }
        let put = expand(self.frame, &prefix, self.splices.iter().map(|splice| splice.put as usize).sum())?;
        drop(prefix);
        let (mut left, mut made) = (put.as_slice(), Vec::with_capacity(edited.len()));
        for (splice, old) in edited {
            let (Range { start, end }, (put, rest)) = (splice.middle(&old), left.split_at(splice.put as usize));
            let new = [&old[..start], put, &old[end..]].concat();
            made.push((digest_of(&new), new));
            left = rest;
        }
        if check_of(made.iter().map(|(digest, _)| *digest)) != self.check {
            return Err(bad("its chunks have other names"));
        }
        Ok(made)
    }
}

/// Bytes of a name in a manifest.
const NAME_BYTES: usize = 64;

/// Returns what the frame of the new manifest refers to: the old one, and each new chunk as the line of a small file has it.
fn with_names(base: &Spelled, made: &[Chunk]) -> Vec<u8> {
    let mut text = Vec::with_capacity(base.text().len() + made.len() * (NAME_BYTES + 8));
    text.extend_from_slice(base.text());
    for chunk in made {
        text.extend_from_slice(itoa::Buffer::new().format(chunk.size).as_bytes());
        text.push(b' ');
        text.extend_from_slice(chunk.digest.hex().as_bytes());
    }
    text
}

fn check_of(names: impl Iterator<Item = Digest>) -> u32 {
    names.fold(0, |crc, name| crc32c::crc32c_append(crc, &name.0))
}

fn read_any(read: &ReadChunk<'_>, chunk: Option<Chunk>) -> Result<Vec<u8>> {
    chunk.map_or(Ok(Vec::new()), |chunk| read_exactly(read, chunk))
}
