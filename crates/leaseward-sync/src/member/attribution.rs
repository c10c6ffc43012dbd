//! Attributes drift to a program and its user with fanotify.
//!
//! Invariant: attribution is informational and affects no decision.
//!
//! A process that exits before it is looked up stays unknown, and the agent's own changes are skipped. Attribution
//! needs `CAP_SYS_ADMIN` and a file system with file handles; without them, reports name no author.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::mem::offset_of;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use leaseward_os::{spawn, spawn_blocking};
use nix::fcntl::AT_FDCWD;
use nix::libc;
use nix::sys::fanotify::{EventFFlags, Fanotify, InitFlags, MarkFlags, MaskFlags};
use nix::unistd::{Uid, User};
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::watch_scope::WatchScope;
use crate::fs::kernel::{handle_of, register};
use crate::limits::{ATTRIBUTED_PATHS_MAX, ATTRIBUTED_SETS_MAX, ATTRIBUTION_PAUSE, USER_LOOKUP_TIMEOUT, WATCHES_MAX};

/// The process that changed a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ChangeAuthor {
    pid: i32,
    program: String,
    user: u32,
    /// The login user ID, which `sudo` and `su` do not change.
    login: Option<u32>,
}

impl ChangeAuthor {
    /// Looks up a process in `/proc`. Returns `None` once it has exited.
    fn from_pid(pid: i32) -> Option<Self> {
        let dir = Path::new("/proc").join(pid.to_string());
        let program = std::fs::read_to_string(dir.join("comm")).ok()?.trim_end().to_owned();
        let user = std::fs::metadata(&dir).ok()?.uid();
        let login = std::fs::read_to_string(dir.join("loginuid")).ok().and_then(|text| text.trim().parse().ok());
        Some(Self { pid, program, user, login: login.filter(|login| *login != u32::MAX) })
    }

    /// Describes the author, as in `alice as root with vim`.
    pub(crate) fn describe(&self, names: &HashMap<u32, String>) -> String {
        let name = |user: u32| names.get(&user).cloned().unwrap_or_else(|| format!("user {user}"));
        let user = match self.login.filter(|login| *login != self.user) {
            Some(login) => format!("{} as {}", name(login), name(self.user)),
            None => name(self.user),
        };
        format!("{user} with {}", self.program)
    }
}

/// Resolves the authors' user names. Returns none if the name service times out.
pub(crate) async fn names(authors: impl Iterator<Item = &ChangeAuthor>) -> HashMap<u32, String> {
    let users: BTreeSet<u32> = authors.flat_map(|author| author.login.into_iter().chain([author.user])).collect();
    let look_up = |user: u32| Some((user, User::from_uid(Uid::from_raw(user)).ok()??.name));
    let lookup = spawn_blocking(move || users.into_iter().filter_map(look_up).collect());
    timeout(USER_LOOKUP_TIMEOUT, lookup).await.ok().and_then(Result::ok).unwrap_or_default()
}

/// The last known author of each changed path.
#[derive(Debug, Default)]
pub(crate) struct ChangeAuthors(Mutex<HashMap<String, ChangeAuthor>>);

impl ChangeAuthors {
    /// Returns the author of the last change to `path`, or else of a parent directory for which `is_new` is true.
    pub(crate) fn author_of(&self, path: &str, is_new: impl Fn(&str) -> bool) -> Option<ChangeAuthor> {
        let authors = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let ancestors = path.rmatch_indices('/').map(|(end, _)| &path[..end]).take_while(|ancestor| is_new(ancestor));
        std::iter::once(path).chain(ancestors).find_map(|path| authors.get(path).cloned())
    }

    /// Clears all authors, once the drift is gone.
    pub(crate) fn clear(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Records the author of a change. `None` means that the process has exited, so the author is unknown.
    fn record(&self, path: String, pid: i32, author: Option<&ChangeAuthor>) {
        let mut authors = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match author {
            Some(author) if authors.len() < ATTRIBUTED_PATHS_MAX || authors.contains_key(&path) => {
                authors.insert(path, author.clone());
            }
            // Keep an entry that was recorded while the same process was alive.
            None if authors.get(&path).is_some_and(|before| before.pid != pid) => drop(authors.remove(&path)),
            _ => {}
        }
    }
}

/// Records the authors of changes until dropped.
#[derive(Debug)]
pub(crate) struct AttributionTask(AbortHandle);

impl Drop for AttributionTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl AttributionTask {
    /// Starts recording the authors of changes in `authors`. Blocks, and must be called within a tokio runtime.
    ///
    /// # Errors
    /// If fanotify is unavailable, or too many sets already use it.
    pub(crate) fn begin(watched: &WatchScope, authors: Arc<ChangeAuthors>) -> io::Result<Self> {
        let permit = GroupPermit::try_acquire().ok_or_else(|| io::Error::other("too many sets use fanotify"))?;
        // Unlimited marks need the same privilege as receiving other processes' IDs, so this fails early without it.
        let flags = InitFlags::FAN_CLASS_NOTIF
            | InitFlags::FAN_CLOEXEC
            | InitFlags::FAN_NONBLOCK
            | InitFlags::FAN_UNLIMITED_MARKS
            | InitFlags::from_bits_retain(libc::FAN_REPORT_DFID_NAME);
        let group = Fanotify::init(flags, EventFFlags::O_RDONLY)?;

        let mask = MaskFlags::FAN_MODIFY
            | MaskFlags::FAN_CLOSE_WRITE
            | MaskFlags::FAN_ATTRIB
            | MaskFlags::FAN_CREATE
            | MaskFlags::FAN_DELETE
            | MaskFlags::FAN_MOVE
            | MaskFlags::FAN_ONDIR
            | MaskFlags::FAN_EVENT_ON_CHILD;
        let mark_flags = MarkFlags::FAN_MARK_ADD | MarkFlags::FAN_MARK_ONLYDIR | MarkFlags::FAN_MARK_DONT_FOLLOW;
        let mut directories = HashMap::new();
        for directory in watched.directories.iter().take(WATCHES_MAX) {
            let marked = group.mark(mark_flags, mask, AT_FDCWD, Some(directory.as_path())).map_err(io::Error::from);
            match marked.and_then(|()| handle_of(directory)) {
                Ok(handle) => {
                    let path = directory.strip_prefix(&watched.target).unwrap_or(Path::new(""));
                    directories.insert(handle, path.to_string_lossy().into_owned());
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }

        let reader = FanotifyGroup(Some((register(group.into())?, permit)));
        let (filter, own_pid) = (Arc::clone(&watched.filter), std::process::id() as i32);
        let recorder = async move {
            while let Ok(raw) = reader.read_events().await {
                let mut last: Option<(i32, Option<ChangeAuthor>)> = None;
                for FanotifyEvent { directory, name, pid } in events(&raw).filter(|event| event.pid != own_pid) {
                    let Some(path) = directories.get(directory).map(|directory| join(directory, name)) else {
                        continue;
                    };
                    if !filter.matches(&path) {
                        continue;
                    }
                    if last.as_ref().is_none_or(|(last, _)| *last != pid) {
                        last = Some((pid, ChangeAuthor::from_pid(pid)));
                    }
                    authors.record(path, pid, last.as_ref().and_then(|(_, author)| author.as_ref()));
                }
                // Pause, so that a constant writer cannot keep this task busy.
                sleep(ATTRIBUTION_PAUSE).await;
            }
        };
        Ok(Self(spawn(recorder).abort_handle()))
    }
}

fn join(directory: &str, name: &[u8]) -> String {
    match (directory, String::from_utf8_lossy(name)) {
        // The directory itself.
        (directory, name) if name == "." => directory.to_owned(),
        ("", name) => name.into_owned(),
        (directory, name) => format!("{directory}/{name}"),
    }
}

/// Permission to use one of the fanotify groups that a user's processes share.
struct GroupPermit;

static PERMITS_TAKEN: AtomicUsize = AtomicUsize::new(0);

impl GroupPermit {
    fn try_acquire() -> Option<Self> {
        let more = |taken: usize| (taken < ATTRIBUTED_SETS_MAX).then_some(taken + 1);
        // Constructed only on success, because dropping a permit returns it.
        PERMITS_TAKEN.try_update(Ordering::Relaxed, Ordering::Relaxed, more).ok().map(|_| Self)
    }
}

impl Drop for GroupPermit {
    fn drop(&mut self) {
        PERMITS_TAKEN.fetch_sub(1, Ordering::Relaxed);
    }
}

/// An open fanotify group. Closing it is slow.
struct FanotifyGroup(Option<(AsyncFd<OwnedFd>, GroupPermit)>);

impl FanotifyGroup {
    /// Returns the next events in the kernel's format. Cancel safe.
    async fn read_events(&self) -> io::Result<Vec<u8>> {
        let (fd, _) = self.0.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        let mut raw = vec![0; 16 << 10];
        loop {
            let mut ready = fd.readable().await?;
            match rustix::io::read(fd.get_ref(), &mut raw[..]) {
                Ok(length) => {
                    raw.truncate(length);
                    return Ok(raw);
                }
                Err(rustix::io::Errno::AGAIN) => ready.clear_ready(),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

impl Drop for FanotifyGroup {
    fn drop(&mut self) {
        let Some(fd) = self.0.take().map(|(fd, permit)| (fd.into_inner(), permit)) else { return };
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn_blocking(move || drop(fd));
        }
    }
}

/// A fanotify event: a process changed an entry in a directory.
#[derive(Debug, PartialEq, Eq)]
struct FanotifyEvent<'a> {
    /// The directory's handle.
    directory: &'a [u8],
    name: &'a [u8],
    pid: i32,
}

/// Parses the events that name a directory and an entry: a `fanotify_event_metadata` with one `fanotify_event_info_fid`
/// each. Truncated events and other types are skipped.
fn events(mut raw: &[u8]) -> impl Iterator<Item = FanotifyEvent<'_>> {
    let next = move || {
        let length = u32_at(raw, offset_of!(libc::fanotify_event_metadata, event_len))? as usize;
        let (event, rest) = raw.split_at_checked(length).filter(|_| length > 0)?;
        raw = rest;
        Some(event)
    };
    std::iter::from_fn(next).filter_map(event)
}

fn event(event: &[u8]) -> Option<FanotifyEvent<'_>> {
    /// The handle's offset, after a 4-byte header and an 8-byte file system ID. The handle is a 4-byte length, a 4-byte
    /// type and its bytes.
    const HANDLE: usize = 12;
    let pid = u32_at(event, offset_of!(libc::fanotify_event_metadata, pid))? as i32;
    let info = event.get(size_of::<libc::fanotify_event_metadata>()..)?;
    if info.first() != Some(&libc::FAN_EVENT_INFO_TYPE_DFID_NAME) {
        return None;
    }
    let (directory, name) = info.get(HANDLE..)?.split_at_checked(8 + u32_at(info, HANDLE)? as usize)?;
    Some(FanotifyEvent { directory, name: name.split(|byte| *byte == 0).next()?, pid })
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

/// Returns whether the bytes hold a fanotify event. Panics if truncation changes an earlier event.
#[cfg(feature = "fuzzing")]
pub(crate) fn fuzz(bytes: &[u8]) -> bool {
    let [all, half] = [bytes, &bytes[..bytes.len() / 2]].map(|bytes| events(bytes).collect::<Vec<_>>());
    assert!(all.starts_with(&half));
    !all.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_permit_frees_no_slot() {
        let permits: Vec<_> = (0..2 * ATTRIBUTED_SETS_MAX).filter_map(|_| GroupPermit::try_acquire()).collect();
        assert_eq!(permits.len(), ATTRIBUTED_SETS_MAX);
    }

    fn raw(pid: i32, kind: u8, handle: &[u8], name: &[u8]) -> Vec<u8> {
        let length = 24 + 12 + 8 + handle.len() + name.len() + 1;
        let mut bytes = (length as u32).to_ne_bytes().to_vec();
        bytes.extend_from_slice(&[3, 0, 24, 0]);
        bytes.extend_from_slice(&[0; 12]);
        bytes.extend_from_slice(&pid.to_ne_bytes());
        bytes.extend_from_slice(&[kind, 0, 0, 0]);
        bytes.extend_from_slice(&[0; 8]);
        bytes.extend_from_slice(&(handle.len() as u32).to_ne_bytes());
        bytes.extend_from_slice(&[1, 0, 0, 0]);
        bytes.extend_from_slice(handle);
        bytes.extend_from_slice(name);
        bytes.push(0);
        bytes
    }

    #[test]
    fn only_complete_events_are_parsed() {
        let with_name = libc::FAN_EVENT_INFO_TYPE_DFID_NAME;
        let all =
            [raw(7, with_name, b"one", b"a"), raw(8, 1, b"no name", b""), raw(9, with_name, b"two", b".")].concat();
        let read = |raw: &[u8]| events(raw).map(|event| (event.pid, event.name.to_vec())).collect::<Vec<_>>();
        assert_eq!(read(&all), [(7, b"a".to_vec()), (9, b".".to_vec())]);
        let first = raw(7, with_name, b"one", b"a");
        assert_eq!(event(&first).map(|event| event.directory.to_vec()), Some(b"\x03\0\0\0\x01\0\0\0one".to_vec()));
        for end in 0..all.len() {
            assert!(read(&all[..end]).len() < 2, "{end}");
        }
    }

    #[test]
    fn author_is_the_last_writer_or_the_creator_of_the_directory() {
        let authors = ChangeAuthors::default();
        let (vi, sed) = (
            ChangeAuthor { pid: 1, program: "vi".into(), user: 0, login: None },
            ChangeAuthor { pid: 2, program: "sed".into(), user: 0, login: Some(1_000) },
        );
        let author_of =
            |path: &str| authors.author_of(path, |ancestors| ancestors == "new").map(|author| author.program);
        for path in ["d", "new", "d/x"] {
            authors.record(path.into(), 1, Some(&vi));
        }
        authors.record("d/x".into(), 2, Some(&sed));
        assert_eq!(
            [author_of("d/x"), author_of("new/y"), author_of("d/y"), author_of("e")],
            [Some("sed".into()), Some("vi".into()), None, None]
        );
        // The author exits. Then another process changes the path, and exits before it is looked up.
        authors.record("d/x".into(), 2, None);
        assert!(author_of("d/x").is_some());
        authors.record("d/x".into(), 3, None);
        assert_eq!(author_of("d/x"), None);
        authors.clear();
        assert_eq!(author_of("d"), None);
        let names = HashMap::from([(0, "root".to_owned())]);
        assert_eq!([vi.describe(&names), sed.describe(&names)], ["root with vi", "user 1000 as root with sed"]);
    }
}
