//! Generates a realistic config directory and typical edits to it.
//!
//! The same seed produces the same bytes. Text uses a small vocabulary so that it compresses like real config files,
//! about three to one.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The kinds of edit between two versions.
pub(crate) const EDITS: [&str; 10] =
    ["one", "edit1", "edit10", "inserthead", "append", "rename", "churn", "chmod", "dbswap", "touch"];

/// Bytes of a record of the database.
const RECORD: usize = 64;

/// A seeded random number generator.
pub(crate) struct Rng {
    state: u64,
    /// The entropy of the whole lines of text that it has made.
    bits: f64,
}

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self { state: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1, bits: 0.0 }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        (self.state >> 11) as usize % bound.max(1)
    }

    fn text(&mut self, size: usize) -> Vec<u8> {
        const WORDS: [&str; 16] = [
            "timeout",
            "listen",
            "upstream",
            "max_connections",
            "server_name",
            "ssl_certificate",
            "log_level",
            "worker",
            "enabled",
            "interval",
            "retry",
            "cache",
            "path",
            "database",
            "cluster",
            "replica",
        ];
        let mut text = Vec::with_capacity(size + 64);
        while text.len() < size {
            let (first, second) = (WORDS[self.below(16)], WORDS[self.below(16)]);
            let form = self.below(4);
            let numbers = [1, 1 << 20, 100_000, 1 << 28][form];
            let line = match form {
                0 => format!("[{first}.{second}]\n"),
                1 => format!("{first} = \"{second}-{:x}\"\n", self.below(numbers)),
                2 => format!("{first}_{second} = {}\n", self.below(numbers)),
                _ => format!("# {first} of the {second} {}\n", self.below(numbers)),
            };
            text.extend_from_slice(line.as_bytes());
            if text.len() <= size {
                self.bits += ((16 * 16 * 4 * numbers) as f64).log2();
            }
        }
        text.truncate(size);
        text
    }
}

/// A directory that changes.
pub(crate) struct Site {
    root: PathBuf,
    rng: Rng,
    files: Vec<PathBuf>,
    /// The number of new file names generated so far.
    named: usize,
    /// Files that have another content or mode since the last edit began.
    written: BTreeSet<PathBuf>,
}

impl Site {
    /// Creates a directory of `files` files and about `bytes` bytes, a sixteenth of which is one database.
    pub(crate) fn make(root: &Path, seed: u64, files: usize, bytes: usize) -> Self {
        let mut rng = Rng::new(seed);
        let mut paths = Vec::new();
        let typical_size = bytes * 15 / 16 / files;
        for i in 0..files {
            let path = root.join(format!("dir{:03}/{}-{i:05}.conf", i % (files / 40).max(1), ["a", "b", "c"][i % 3]));
            let size = match rng.below(10) {
                0..=5 => typical_size / 4,
                6..=8 => typical_size,
                _ => typical_size * 11 / 2,
            };
            fs::create_dir_all(path.parent().expect("it has one")).expect("a directory");
            let size = size / 2 + rng.below(size + 1);
            fs::write(&path, rng.text(size)).expect("written");
            paths.push(path);
        }
        let records = bytes / 16 / RECORD;
        let mut database = Vec::with_capacity(records * RECORD);
        for i in 0..records {
            let mut record = format!("{i:08} {:016x} ", rng.below(1 << 50)).into_bytes();
            record.extend_from_slice(&rng.text(RECORD - record.len()));
            database.extend_from_slice(&record);
        }
        fs::write(root.join("records.db"), database).expect("written");
        let written = paths.iter().cloned().chain([root.join("records.db")]).collect();
        Self { root: root.to_owned(), rng, files: paths, named: 0, written }
    }

    /// Returns the files that a copy must write for the last edit, if the previous version is to stay intact beside it.
    pub(crate) fn written(&self) -> &BTreeSet<PathBuf> {
        &self.written
    }

    /// Returns the approximate entropy of the last edit's new text, in bytes: a lower bound for compression.
    pub(crate) fn entropy_bytes(&self) -> f64 {
        self.rng.bits / 8.0
    }

    /// Writes the version's mark into the directory.
    pub(crate) fn mark(&self, mark: &str) {
        fs::write(self.root.join("VERSION"), mark).expect("written");
    }

    /// Changes the directory.
    pub(crate) fn edit(&mut self, edit: &str) {
        let hundredth = (self.files.len() / 100).max(1);
        self.written = BTreeSet::from([self.root.join("VERSION")]);
        self.rng.bits = 0.0;
        match edit {
            "one" => self.change(1, overwrite),
            "edit1" => self.change(hundredth, overwrite),
            "edit10" => self.change(10 * hundredth, overwrite),
            "churn" => {
                self.change(5 * hundredth, overwrite);
                self.replace(5 * hundredth);
            }
            "chmod" => {
                for _ in 0..5 * hundredth {
                    let path = &self.files[self.rng.below(self.files.len())];
                    fs::set_permissions(path, Permissions::from_mode(mode(path) ^ 0o004)).expect("it is ours");
                    self.written.insert(path.clone());
                }
            }
            "touch" => {
                for path in &self.files {
                    let file = File::open(path).expect("it is there");
                    let modified = file.metadata().and_then(|found| found.modified()).expect("it has a time");
                    file.set_modified(modified - Duration::from_secs(60)).expect("it is ours");
                }
            }
            "inserthead" => self.change(hundredth, |rng, bytes| {
                let head = rng.text(80);
                bytes.splice(0..0, head).for_each(drop);
            }),
            "append" => self.change(hundredth, |rng, bytes| bytes.extend_from_slice(&rng.text(4_000))),
            "rename" => {
                // A tenth of the directories.
                let mut dirs: Vec<_> = self.files.iter().filter_map(|path| Some(path.parent()?.to_owned())).collect();
                dirs.sort();
                dirs.dedup();
                let first = self.rng.below(dirs.len());
                for i in 0..(dirs.len() / 10).max(1) {
                    let from = &dirs[(first + i) % dirs.len()];
                    self.named += 1;
                    let to = self.root.join(format!("moved{:05}", self.named));
                    fs::rename(from, &to).expect("renamed");
                    for path in &mut self.files {
                        if let Ok(rest) = path.strip_prefix(from) {
                            *path = to.join(rest);
                        }
                    }
                }
            }
            "dbswap" => {
                // One record in a hundred changes in place, and a few are inserted.
                let path = self.root.join("records.db");
                let mut bytes = fs::read(&path).expect("it is there");
                let records = bytes.len() / RECORD;
                for _ in 0..records / 100 {
                    let index = self.rng.below(records) * RECORD + 9;
                    let new = format!("{:016x}", self.rng.below(1 << 50));
                    bytes[index..index + 16].copy_from_slice(new.as_bytes());
                }
                for _ in 0..records / 1_000 {
                    let index = self.rng.below(records) * RECORD;
                    let record = self.rng.text(RECORD);
                    bytes.splice(index..index, record).for_each(drop);
                }
                fs::write(&path, bytes).expect("written");
                self.written.insert(path);
            }
            other => unreachable!("{other} is no edit"),
        }
    }

    /// Returns whether each file has the same mode in a copy of the directory.
    pub(crate) fn has_modes_of(&self, copy: &Path) -> bool {
        let path_in_copy = |path: &Path| copy.join(path.strip_prefix(&self.root).expect("it is below"));
        self.files.iter().all(|path| mode(path) == mode(&path_in_copy(path)))
    }

    /// Replaces files with as many new ones of the same sizes.
    fn replace(&mut self, count: usize) {
        for _ in 0..count {
            let index = self.rng.below(self.files.len());
            let path = &mut self.files[index];
            let size = fs::metadata(&path).expect("it is there").len();
            fs::remove_file(&path).expect("removed");
            self.written.remove(path);
            self.named += 1;
            path.set_file_name(format!("new-{:05}.conf", self.named));
            self.written.insert(path.clone());
            fs::write(path, self.rng.text(size as usize)).expect("written");
        }
    }

    fn change(&mut self, count: usize, mutate: impl Fn(&mut Rng, &mut Vec<u8>)) {
        for _ in 0..count {
            let path = &self.files[self.rng.below(self.files.len())];
            let mut bytes = fs::read(path).expect("it is there");
            mutate(&mut self.rng, &mut bytes);
            fs::write(path, bytes).expect("written");
            self.written.insert(path.clone());
        }
    }
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("it is there").permissions().mode()
}

fn overwrite(rng: &mut Rng, bytes: &mut Vec<u8>) {
    let index = rng.below(bytes.len());
    let new = rng.text(60);
    let end = (index + 40).min(bytes.len());
    bytes.splice(index..end, new).for_each(drop);
}
