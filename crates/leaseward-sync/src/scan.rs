//! Scans a directory into a manifest and chunks for publishing.
//!
//! Invariants:
//! - Nothing outside the directory is read, whatever links it contains, unless the rules say to follow them.
//! - Entries that members cannot reproduce (devices, sockets, setuid files, links out of the tree) are rejected with
//!   their paths. A directory keeps only its permission bits.
//! - An ACL is not published, and its mask does not become the permissions of the group.
//! - If a file changes between [`scan`] and [`Scanned::read`], the result is the original chunk or an error, never a
//!   wrong chunk.
//!
//! Memory use is one chunk per thread, the path list and a few megabytes of cached content.

pub(crate) mod modes;
pub(crate) mod stat_cache;
pub(crate) mod top;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::Read as _;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fastcdc::v2020::{FastCDC, StreamCDC};
use leaseward_state::config::links::Links;
use leaseward_state::config::{Chunk, Digest, Manifest, ManifestEntry, ManifestNode};
use rustix::fs::{Mode, OFlags, Stat};

use crate::error::{Error, Result, at};
use crate::format::manifest;
use crate::format::record::Stamp;
use crate::format::tables::DigestMap;
use crate::fs::acl::Acl;
use crate::fs::dir::{Dir, Kind, Parents, kind, link_target, read_range};
use crate::fs::{following, listing, owner, xattr};
use crate::limits::{
    CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, CHUNK_BYTES_TARGET, FILE_OPEN_COST_BYTES, HASH_QUEUE_CHUNKS, SCAN_CACHE_BYTES,
    SCAN_FILES_AT_ONCE,
};
use crate::scan::stat_cache::StatCache;
use crate::{EncodedManifest, digest_of, parallel};

/// A directory as it was when it was scanned.
#[derive(Debug)]
pub struct Scanned {
    manifest: Arc<EncodedManifest>,
    root: Root,
    locations: DigestMap<ChunkLocation>,
    /// Each entry's stamp from before it was read, or the default stamp if that would not prove its content.
    stamps: Vec<Stamp>,
    /// The entries that were read, because the stat cache did not have them.
    read: HashSet<usize>,
    /// A limited amount of the content that was read, because a publisher uploads it next.
    chunk_cache: ChunkCache,
    /// The user and group IDs of its entries.
    owners: BTreeSet<(u32, u32)>,
    /// The entries that have an ACL.
    with_acl: BTreeSet<usize>,
    /// The followed links that lost permissions, because their targets are in private directories.
    guarded: Vec<String>,
}

/// The scanned directory.
#[derive(Debug)]
struct Root {
    dir: Dir,
    /// If links are followed: the real path of each entry.
    real_paths: BTreeMap<String, PathBuf>,
}

impl Root {
    /// Opens a file or a directory of the tree.
    fn open(&self, parents: &mut Parents<'_>, path: &str) -> Result<File> {
        if let Some(real) = self.real_paths.get(path) {
            let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            return Ok(rustix::fs::open(real, flags, Mode::empty()).map_err(at("open", real))?.into());
        }
        let (dir, name) = parents.resolve(path)?;
        dir.file(name)
    }
}

/// Returns the followed links that are more private than their targets' own modes, because of the directories above
/// those.
#[must_use]
pub fn paths_behind_private_directories(scanned: &Scanned) -> &[String] {
    &scanned.guarded
}

/// Returns the paths whose ACL the version lacks.
#[must_use]
pub fn paths_with_acl(scanned: &Scanned) -> Vec<&str> {
    scanned.with_acl.iter().map(|entry| scanned.manifest.entries[*entry].path.as_str()).collect()
}

/// Follows a source directory that is a link. A publisher does so once, because the link may move to another checkout.
///
/// # Errors
/// [`Error::Io`] if the link dangles.
pub fn resolve_source(directory: &Path) -> Result<PathBuf> {
    match directory.components().as_path().is_symlink() {
        true => directory.canonicalize().map_err(at("follow the link", directory)),
        false => Ok(directory.to_owned()),
    }
}

/// Chunks cached during a scan, with the remaining capacity in bytes.
#[derive(Debug, Default)]
struct ChunkCache(Mutex<(usize, DigestMap<Vec<u8>>)>);

impl ChunkCache {
    fn with_capacity(bytes: usize) -> Self {
        Self(Mutex::new((bytes, DigestMap::default())))
    }

    fn insert(&self, digest: Digest, bytes: Vec<u8>) {
        let mut chunk_cache = lock(&self.0);
        let (capacity, chunks) = &mut *chunk_cache;
        if let Some(remaining) = capacity.checked_sub(bytes.len()) {
            *capacity = remaining;
            chunks.insert(digest, bytes);
        }
    }

    fn get(&self, digest: Digest) -> Option<Vec<u8>> {
        lock(&self.0).1.get(&digest).cloned()
    }
}

/// The location of a chunk in the scanned tree.
#[derive(Debug, Clone, Copy)]
struct ChunkLocation {
    entry: usize,
    offset: u64,
    size: u32,
}

/// Scans `directory` into a manifest and the location of each chunk. Blocks while it reads every file.
///
/// # Errors
/// [`Error::IllegalTree`] for anything that may not be in a set, [`Error::Changed`] for a file that is being written,
/// [`Error::TooLarge`] above the limits of a set, [`Error::Io`].
pub fn scan(directory: &Path) -> Result<Scanned> {
    scan_all(directory, ScanRules::default(), StatCache::default, 0, &|_| true)
}

/// What a set's policy and its publisher say about scanning.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScanRules {
    xattrs: bool,
    links: Links,
    follows_links: bool,
}

impl ScanRules {
    /// Returns the rules of a policy with these values of `xattrs` and `links`.
    #[must_use]
    pub fn new(xattrs: bool, links: Links) -> Self {
        Self { xattrs, links, follows_links: false }
    }

    /// Sets whether each link is replaced by what it leads to. The result has no permission that the directories above
    /// the target deny.
    #[must_use]
    pub fn following_links(self, follows_links: bool) -> Self {
        Self { follows_links, ..self }
    }

    /// Like [`scan`], with only the paths that `is_included` accepts. It must also accept their parent directories.
    ///
    /// With `cache_path`, reads only the files that have changed since [`Scanned::save_stat_cache`] wrote that file,
    /// which need not exist.
    ///
    /// # Errors
    /// As [`scan`].
    pub fn scan(
        self,
        directory: &Path,
        cache_path: Option<&Path>,
        is_included: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<Scanned> {
        // The cache knows one file system, and links can lead to others.
        let Some(cache_path) = cache_path.filter(|_| !self.follows_links) else {
            return scan_all(directory, self, StatCache::default, 0, is_included);
        };
        std::thread::scope(|scope| {
            // Load the cache while the directory is listed, because both take about as long.
            let cached = scope.spawn(|| StatCache::load(cache_path));
            let cached = || cached.join().unwrap_or_else(|panic| resume_unwind(panic));
            scan_all(directory, self, cached, SCAN_CACHE_BYTES, is_included)
        })
    }
}

fn scan_all(
    directory: &Path,
    ScanRules { xattrs, links, follows_links }: ScanRules,
    load_cache: impl FnOnce() -> StatCache,
    cache_bytes: usize,
    is_included: &(dyn Fn(&str) -> bool + Sync),
) -> Result<Scanned> {
    let mut root = Root { dir: Dir::open(directory)?, real_paths: BTreeMap::new() };
    let mut manifest = Manifest { xattrs: xattrs.then(BTreeMap::new), ..Manifest::default() };
    let (mut listed, mut guards) = (Vec::new(), Vec::new());
    if follows_links {
        for entry in following::list(directory, is_included)? {
            root.real_paths.insert(entry.path.clone(), entry.real);
            guards.push(entry.guard);
            listed.push((entry.path, Box::new(entry.stat)));
        }
    } else {
        listed = listing::list(&root.dir, is_included)?;
    }
    let (mut unread, mut stamps, mut owners) = (Vec::new(), Vec::with_capacity(listed.len()), BTreeSet::new());
    manifest.entries.reserve_exact(listed.len());

    let cache = load_cache();
    let mut parents = Parents::new(&root.dir);
    let mut cursor = cache.walk(root.dir.device_with_stable_inodes()?);
    let (mut refused, mut has_refused_link) = (Vec::new(), false);
    for (path, stat) in listed {
        let is_file = kind(&stat) == Kind::File;
        owners.insert((stat.st_uid, stat.st_gid));
        let node = match cursor.get(&path, &stat) {
            Some(cached) => cached,
            None => {
                if is_file {
                    unread.push(manifest.entries.len());
                }
                match scan_entry(&path, &root.dir, &mut parents, &stat, links) {
                    Err(Error::IllegalTree { path, why }) => {
                        has_refused_link |= kind(&stat) == Kind::Symlink;
                        refused.push((path, why));
                        continue;
                    }
                    node => node?,
                }
            }
        };

        let stamp = Stamp::from_stat(&stat);
        stamps.push(if is_file && !follows_links && stamp.is_old_enough() { stamp } else { Stamp::default() });
        if let Some(by_path) = &mut manifest.xattrs
            && is_file
        {
            let attributes = xattr::read(&root.open(&mut parents, &path)?, &directory.join(&path))?;
            if !attributes.is_empty() {
                by_path.insert(path.clone(), attributes);
            }
        }
        manifest.entries.push(ManifestEntry { path, node });
    }
    if let Some((_, why)) = refused.last_mut().filter(|_| has_refused_link) {
        why.push_str("; to publish what the links lead to, use --from DIR --dereference");
    }
    Error::reject_paths(refused)?;

    let chunk_cache = ChunkCache::with_capacity(cache_bytes);
    let mut with_acl = chunk_files(&root, &mut manifest.entries, &unread, &chunk_cache)?;
    for (index, ManifestEntry { path, node }) in manifest.entries.iter_mut().enumerate() {
        if let ManifestNode::Directory { mode } = node
            && let Some(acl) = Acl::of(root.open(&mut parents, path)?, &directory.join(&*path))?
        {
            *mode = acl.published_mode(*mode);
            with_acl.insert(index);
        }
    }
    // The cache does not record ACLs.
    with_acl.iter().for_each(|entry| stamps[*entry] = Stamp::default());

    let guarded = apply_guards(&mut manifest.entries, &guards);
    manifest::check_with(&manifest, links)?;
    let locations = locations(&manifest);
    let read = unread.into_iter().collect();
    Ok(Scanned {
        manifest: Arc::new(EncodedManifest::new(manifest)),
        root,
        locations,
        stamps,
        read,
        chunk_cache,
        owners,
        with_acl,
        guarded,
    })
}

/// Takes from each entry the permissions that its guard denies. Returns the paths that lost any.
fn apply_guards(entries: &mut [ManifestEntry], guards: &[u32]) -> Vec<String> {
    let mut guarded = Vec::new();
    for (ManifestEntry { path, node }, guard) in entries.iter_mut().zip(guards) {
        if let ManifestNode::File { mode, .. } | ManifestNode::Directory { mode } = node
            && *mode != mode_within(*mode, *guard)
        {
            *mode = mode_within(*mode, *guard);
            guarded.push(path.clone());
        }
    }
    guarded
}

/// Returns `mode` without the permissions of the group, or of others, if they cannot enter a directory.
#[must_use]
pub fn mode_within(mode: u32, directory_mode: u32) -> u32 {
    let denied = [(0o010, 0o070), (0o001, 0o007)].into_iter().filter(|(search, _)| directory_mode & search == 0);
    denied.fold(mode, |mode, (_, class)| mode & !class)
}

fn locations(manifest: &Manifest) -> DigestMap<ChunkLocation> {
    let mut locations = DigestMap::with_capacity_and_hasher(manifest.entries.len(), Default::default());
    for (entry, manifest_entry) in manifest.entries.iter().enumerate() {
        let ManifestNode::File { chunks, .. } = &manifest_entry.node else { continue };
        let mut offset = 0;
        for chunk in chunks {
            locations.entry(chunk.digest).or_insert(ChunkLocation { entry, offset, size: chunk.size });
            offset += u64::from(chunk.size);
        }
    }
    locations
}

fn ascending(digests: impl Iterator<Item = Digest>) -> std::vec::IntoIter<Digest> {
    let mut digests: Vec<Digest> = digests.collect();
    digests.sort_unstable();
    digests.into_iter()
}

fn scan_entry(path: &str, root: &Dir, parents: &mut Parents<'_>, stat: &Stat, links: Links) -> Result<ManifestNode> {
    let full_path = || root.path().join(path);
    match kind(stat) {
        Kind::Directory => Ok(ManifestNode::Directory { mode: stat.st_mode & 0o777 }),
        Kind::File => {
            // Its content is read afterwards, by several threads.
            let mode = permissions(stat, full_path)?;
            Ok(ManifestNode::File { mode, size: 0, digest: Digest([0; 32]), chunks: Vec::new() })
        }
        Kind::Symlink => {
            let (dir, name) = parents.resolve(path)?;
            let target = link_target(dir, OsStr::new(name))?;
            links.check(path, &target).map_err(|bad| Error::illegal(full_path(), bad.why))?;
            Ok(ManifestNode::Symlink { target })
        }
        Kind::Special => {
            Err(Error::illegal(full_path(), "devices, pipes and sockets are not supported (skip it with --exclude)"))
        }
    }
}

fn permissions(stat: &Stat, full_path: impl Fn() -> PathBuf) -> Result<u32> {
    if stat.st_mode & 0o7000 != 0 {
        return Err(Error::illegal(
            full_path(),
            "setuid, setgid and sticky bits are not allowed (skip it with --exclude)",
        ));
    }
    Ok(stat.st_mode & 0o777)
}

/// Reads and chunks the `unread` files. Returns those that have an ACL.
fn chunk_files(
    root: &Root,
    entries: &mut [ManifestEntry],
    unread: &[usize],
    chunk_cache: &ChunkCache,
) -> Result<BTreeSet<usize>> {
    let mut unread = unread.iter().copied().peekable();
    let mut files: Vec<_> = entries.iter_mut().enumerate().filter(|(at, _)| unread.next_if_eq(at).is_some()).collect();
    let with_acl = parallel::map(files.chunks_mut(SCAN_FILES_AT_ONCE), |run| chunk_batch(root, run, chunk_cache))?;
    Ok(with_acl.into_iter().flatten().collect())
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

fn chunk_batch(root: &Root, files: &mut [(usize, &mut ManifestEntry)], chunk_cache: &ChunkCache) -> Result<Vec<usize>> {
    let (mut parents, mut with_acl) = (Parents::new(&root.dir), Vec::new());
    for (index, ManifestEntry { path, node }) in files {
        let ManifestNode::File { mode, size, digest, chunks } = node else { continue };
        let file = root.open(&mut parents, path)?;
        let path = root.dir.path().join(path.as_str());
        let acl = Acl::of(&file, &path)?;
        (*size, *digest, *chunks) = scan_file(file, path, *mode, chunk_cache)?;
        if let Some(acl) = acl {
            *mode = acl.published_mode(*mode);
            with_acl.push(*index);
        }
    }
    Ok(with_acl)
}

fn scan_file(mut file: File, path: PathBuf, mode: u32, chunk_cache: &ChunkCache) -> Result<(u64, Digest, Vec<Chunk>)> {
    let fstat = |file: &File| rustix::fs::fstat(file).map_err(at("stat", &path));
    let before = fstat(&file)?;
    if kind(&before) != Kind::File || before.st_mode & 0o7777 != mode {
        return Err(Error::Changed { path });
    }
    let (digest, chunks) = chunk_file(&mut file, before.st_size as u64, &path, chunk_cache)?;
    let size = chunks.iter().map(|chunk| u64::from(chunk.size)).sum();

    // A second `fstat` detects a write during the read.
    let after = fstat(&file)?;
    let stamp = |stat: &Stat| (stat.st_ino, stat.st_size, stat.st_mode, stat.st_ctime, stat.st_ctime_nsec);
    if stamp(&before) != stamp(&after) || size != after.st_size as u64 {
        return Err(Error::Changed { path });
    }
    Ok((size, digest, chunks))
}

/// Splits bytes into the same chunks as a scanned file with that content.
#[must_use]
pub fn pieces(bytes: &[u8]) -> Vec<&[u8]> {
    if bytes.len() <= CHUNK_BYTES_MAX {
        return if bytes.is_empty() { Vec::new() } else { vec![bytes] };
    }
    let cuts = FastCDC::new(bytes, CHUNK_BYTES_MIN, CHUNK_BYTES_TARGET, CHUNK_BYTES_MAX);
    cuts.map(|cut| &bytes[cut.offset..cut.offset + cut.length]).collect()
}

/// Returns a file's digest and chunks: one chunk up to the maximum chunk size, content-defined chunks above it.
fn chunk_file(file: &mut File, size: u64, path: &Path, chunk_cache: &ChunkCache) -> Result<(Digest, Vec<Chunk>)> {
    if size <= CHUNK_BYTES_MAX as u64 {
        // Read one extra byte to detect a growing file.
        let bytes = read_range(file, 0, size as u32 + 1, path)?;
        if bytes.len() as u64 != size {
            return Err(Error::Changed { path: path.to_owned() });
        }
        let digest = digest_of(&bytes);
        let chunks = if size == 0 { vec![] } else { vec![Chunk { digest, size: size as u32 }] };
        chunk_cache.insert(digest, bytes);
        return Ok((digest, chunks));
    }

    // Read no more than the initial size, so that a growing log cannot prolong the scan.
    let bounded = file.take(size);
    let chunker = StreamCDC::new(bounded, CHUNK_BYTES_MIN, CHUNK_BYTES_TARGET, CHUNK_BYTES_MAX);
    let failed = |error| Error::io("read", path, std::io::Error::from(error));

    std::thread::scope(|scope| {
        // Chunking takes as long as hashing, so each gets a thread.
        let (sender, receiver) = sync_channel::<Vec<u8>>(HASH_QUEUE_CHUNKS);
        let hashing = scope.spawn(move || {
            let (mut file_hasher, mut chunks) = (blake3::Hasher::new(), Vec::new());
            for data in receiver {
                file_hasher.update(&data);
                let digest = digest_of(&data);
                chunks.push(Chunk { digest, size: data.len() as u32 });
                chunk_cache.insert(digest, data);
            }
            (Digest(*file_hasher.finalize().as_bytes()), chunks)
        });

        for data in chunker {
            if sender.send(data.map_err(failed)?.data).is_err() {
                break;
            }
        }

        // Closing the channel ends the hashing thread.
        drop(sender);
        Ok(hashing.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

impl Scanned {
    /// Wraps the tree at `root`, which `manifest` describes, without scanning it.
    pub(crate) fn from_manifest(manifest: Arc<EncodedManifest>, root: Dir) -> Self {
        let locations = locations(&manifest);
        Self {
            manifest,
            root: Root { dir: root, real_paths: BTreeMap::new() },
            locations,
            stamps: Vec::new(),
            read: HashSet::new(),
            chunk_cache: ChunkCache::default(),
            owners: BTreeSet::new(),
            with_acl: BTreeSet::new(),
            guarded: Vec::new(),
        }
    }

    /// Returns how many distinct users own the entries. A version does not record owners.
    #[must_use]
    pub fn owners(&self) -> usize {
        self.owners.iter().map(|(user, _)| user).collect::<BTreeSet<_>>().len()
    }

    /// Returns the `owner` policy that keeps the owners of the files, unless `policy` does so. `original` is the
    /// directory whose encrypted copy was scanned, if it was one. Blocks on the directory service.
    #[must_use]
    pub fn lost_owners(&self, original: Option<&Path>, policy: Option<&str>) -> Option<String> {
        let only = self.owners.first().filter(|_| self.owners.len() == 1 && original.is_none()).copied();
        let ids = |path: &str| {
            only.or_else(|| {
                let stat = rustix::fs::stat(original.unwrap_or(self.root.dir.path()).join(path)).ok()?;
                Some((stat.st_uid, stat.st_gid))
            })
        };
        let owned = self.manifest.entries.iter().filter(|entry| !matches!(entry.node, ManifestNode::Symlink { .. }));
        let paths = [""].into_iter().chain(owned.map(|entry| entry.path.as_str()));
        owner::policy_to_keep(&paths.filter_map(|path| Some((path, ids(path)?))).collect::<Vec<_>>(), policy)
    }

    /// Writes the stat cache for the next [`ScanRules::scan`], if it would save enough reading.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::DiskFull`].
    pub fn save_stat_cache(&self, cache_path: &Path) -> Result<()> {
        let cost = |entry: &usize| match self.stamps.get(*entry) {
            Some(stamp) if *stamp != Stamp::default() => FILE_OPEN_COST_BYTES + stamp.size,
            _ => 0,
        };
        let reread_cost: u64 = self.read.iter().map(cost).sum();
        if reread_cost == 0 || reread_cost < stat_cache::bytes(&self.manifest) {
            return Ok(());
        }
        stat_cache::save(cache_path, &self.manifest, &self.stamps)
    }

    /// Returns the chunk digests of the files that were read instead of found in the stat cache, in ascending order.
    pub fn read_now(&self) -> impl Iterator<Item = Digest> + '_ {
        let read = |location: &ChunkLocation| self.read.contains(&location.entry);
        ascending(self.locations.iter().filter(|(_, location)| read(location)).map(|(digest, _)| *digest))
    }

    /// Returns the directory's manifest.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the manifest with its encoding, which is the blob that a version refers to.
    #[must_use]
    pub fn encoded_manifest(&self) -> &Arc<EncodedManifest> {
        &self.manifest
    }

    /// Returns how many different chunks there are.
    #[must_use]
    pub fn pieces(&self) -> usize {
        self.locations.len()
    }

    /// Returns the digests of all chunks, each once, in ascending order.
    pub fn digests(&self) -> impl Iterator<Item = Digest> + '_ {
        ascending(self.locations.keys().copied())
    }

    /// Returns the size of a chunk, if it is in this tree.
    #[must_use]
    pub fn size_of(&self, digest: Digest) -> Option<u32> {
        self.locations.get(&digest).map(|location| location.size)
    }

    /// Returns the bytes of a chunk, from memory or read again from its file and verified. Blocks on the disk.
    ///
    /// # Errors
    /// [`Error::Changed`] if the file has changed, [`Error::BlobMissing`] for a digest that is not in this tree,
    /// [`Error::Io`].
    pub fn read(&self, digest: Digest) -> Result<Vec<u8>> {
        if let Some(bytes) = self.chunk_cache.get(digest) {
            return Ok(bytes);
        }
        let bytes = self.read_unverified(digest)?;
        if digest_of(&bytes) != digest {
            let location = self.locations.get(&digest).ok_or(Error::BlobMissing { digest })?;
            return Err(Error::Changed {
                path: self.root.dir.path().join(&self.manifest.entries[location.entry].path),
            });
        }
        Ok(bytes)
    }

    /// Returns the bytes now at a chunk's location, unverified. The caller must verify what it derives from them.
    ///
    /// # Errors
    /// As [`Scanned::read`].
    pub(crate) fn read_unverified(&self, digest: Digest) -> Result<Vec<u8>> {
        let location = self.locations.get(&digest).ok_or(Error::BlobMissing { digest })?;
        let relative = &self.manifest.entries[location.entry].path;
        let path = self.root.dir.path().join(relative);
        let file = self
            .root
            .open(&mut Parents::new(&self.root.dir), relative)
            .map_err(|_| Error::Changed { path: path.clone() })?;
        read_range(&file, location.offset, location.size, &path)
    }
}

#[cfg(test)]
#[path = "scan_tests.rs"]
mod tests;
