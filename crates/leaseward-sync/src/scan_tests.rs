//! Tests which directory contents a scan accepts and rejects.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use super::*;

fn scan_cached(directory: &Path, cache_path: &Path) -> Result<Scanned> {
    ScanRules::new(false, Links::Inside).scan(directory, Some(cache_path), &|_| true)
}

/// Scans `live` with its links followed, after a script has run beside it.
fn scan_following(script: &str) -> (tempfile::TempDir, Result<Scanned>) {
    let temp = tempfile::tempdir().unwrap();
    let script = format!("umask 022; mkdir live; {script}");
    assert!(std::process::Command::new("sh").args(["-ec", &script]).current_dir(&temp).status().unwrap().success());
    let rules = ScanRules::default().following_links(true);
    let scanned = rules.scan(&temp.path().join("live"), None, &|path| path != "excluded");
    (temp, scanned)
}

#[test]
fn followed_links_give_their_targets_and_stay_as_private() {
    let (temp, scanned) = scan_following(
        "mkdir -m 700 archive; mkdir archive/a open; echo 1 >archive/a/old; echo 2 >open/key; chmod 600 open/key
         echo 3 >open/cert; cd live; ln -s ../archive/a/old ../open/key .; ln -s key twice; ln -s ../open dir
         ln -s ../archive/a hidden; ln -s nowhere excluded",
    );
    let scanned = scanned.unwrap();
    // A renewal during the upload does not change the version.
    fs::remove_file(temp.path().join("live/key")).unwrap();
    symlink("../open/cert", temp.path().join("live/key")).unwrap();

    let describe = |ManifestEntry { path, node }: &ManifestEntry| match node {
        ManifestNode::File { mode, chunks, .. } => {
            format!("{path} {mode:o} {}", char::from(scanned.read(chunks[0].digest).unwrap()[0]))
        }
        ManifestNode::Directory { mode } => format!("{path}/ {mode:o}"),
        ManifestNode::Symlink { .. } => panic!("{path} is still a link"),
    };
    assert_eq!(
        scanned.manifest().entries.iter().map(describe).collect::<Vec<_>>().join(", "),
        "dir/ 755, dir/cert 644 3, dir/key 600 2, hidden/ 700, hidden/old 644 1, key 600 2, old 600 1, twice 600 2"
    );
    assert_eq!(paths_behind_private_directories(&scanned), ["hidden", "old"]);
}

#[test]
fn link_that_cannot_be_followed_is_refused_with_its_cause() {
    for (script, cause) in [
        ("ln -s gone live/a", "dangles"),
        ("ln -s b live/a; ln -s a live/b", "loop of links"),
        ("ln -s . live/a", "forms a loop"),
        ("ln -s .. live/a", "forms a loop"),
        ("mkdir out; ln -s ../out live/a; ln -s ../live out/back", "forms a loop"),
        ("mkfifo pipe; ln -s ../pipe live/a", "pipes"),
    ] {
        let error = scan_following(script).1.unwrap_err();
        assert!(matches!(error, Error::IllegalTree { .. }) && error.to_string().contains(cause), "{script}: {error}");
    }
}

#[test]
fn distinct_owners_are_counted() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("a"), "a").unwrap();
    std::fs::write(dir.path().join("b"), "b").unwrap();
    assert_eq!(scan(dir.path()).unwrap().owners(), 1);
    let another = rustix::process::geteuid().as_raw() ^ 1;
    match std::os::unix::fs::chown(dir.path().join("b"), Some(another), None) {
        Ok(()) => assert_eq!(scan(dir.path()).unwrap().owners(), 2),
        Err(error) => leaseward_test_support::left_out!("chown needs root: {error}"),
    }
}

#[test]
fn scan_is_deterministic_and_chunks_large_files() {
    let text: String = (0..200_000).map(|i| format!("line {i}\n")).collect();
    let make = || {
        let temp = tempfile::tempdir().unwrap();
        fs::create_dir(temp.path().join("a")).unwrap();
        for (path, content) in [("a/b", "1"), ("a-b", "2"), ("big", text.as_str()), ("edge", &text[..CHUNK_BYTES_MAX])]
        {
            fs::write(temp.path().join(path), content).unwrap();
        }
        temp
    };
    let (first, second) = (make(), make());
    let scanned = scan(first.path()).unwrap();
    assert_eq!(manifest::encode(scanned.manifest()), manifest::encode(scan(second.path()).unwrap().manifest()));
    let paths: Vec<_> = scanned.manifest().entries.iter().map(|entry| entry.path.as_str()).collect();
    assert_eq!(paths, ["a", "a-b", "a/b", "big", "edge"]);
    let ManifestNode::File { size, digest, chunks, .. } = &scanned.manifest().entries[3].node else { panic!() };
    assert_eq!((*size, *digest), (text.len() as u64, digest_of(text.as_bytes())));
    let inner = &chunks[..chunks.len() - 1];
    assert!(inner.iter().all(|chunk| (CHUNK_BYTES_MIN..=CHUNK_BYTES_MAX).contains(&(chunk.size as usize))));
    let again: Vec<u8> = chunks.iter().flat_map(|chunk| scanned.read(chunk.digest).unwrap()).collect();
    assert!(again == text.as_bytes());
    let ManifestNode::File { chunks, .. } = &scanned.manifest().entries[4].node else { panic!() };
    assert_eq!(chunks.len(), 1);
    assert_eq!(manifest::decode(&manifest::encode(scanned.manifest())).unwrap(), *scanned.manifest());
}

#[test]
fn unsupported_entries_are_refused_with_their_paths() {
    type Make = fn(&Path);
    let cases: [(&str, Make); 7] = [
        ("pipe", |path| rustix::fs::mkfifoat(rustix::fs::CWD, path, 0o600.into()).unwrap()),
        ("socket", |path| drop(std::os::unix::net::UnixListener::bind(path).unwrap())),
        ("setuid", |path| {
            fs::write(path, "").unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o4755)).unwrap();
        }),
        ("sticky", |path| {
            fs::write(path, "").unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o1777)).unwrap();
        }),
        ("absolute", |path| symlink("/etc/passwd", path).unwrap()),
        ("climbing", |path| symlink("../../etc/passwd", path).unwrap()),
        ("dangling-out", |path| symlink("x/../../y", path).unwrap()),
    ];
    for (name, make) in cases {
        let temp = tempfile::tempdir().unwrap();
        make(&temp.path().join(name));
        let error = scan(temp.path()).unwrap_err();
        assert_eq!(error.code(), "LW0804", "{name}");
        assert!(error.to_string().contains(name), "{error}");
    }
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join(std::os::unix::ffi::OsStrExt::from_bytes(b"\xff") as &OsStr), "").unwrap();
    assert_eq!(scan(temp.path()).unwrap_err().code(), "LW0804");
}

#[test]
fn a_file_that_changes_between_scan_and_read_is_an_error() {
    let temp = tempfile::tempdir().unwrap();
    let outside = tempfile::tempdir().unwrap();
    fs::create_dir(temp.path().join("d")).unwrap();
    fs::write(temp.path().join("d/a"), "before").unwrap();
    let scanned = scan(temp.path()).unwrap();
    let digest = digest_of(b"before");
    assert_eq!(scanned.read(digest).unwrap(), b"before");
    let sent_next = scan_cached(temp.path(), &outside.path().join("seen")).unwrap();
    fs::write(temp.path().join("d/a"), "behind").unwrap();
    assert_eq!(sent_next.read(digest).unwrap(), b"before", "the chunk is cached");
    assert_eq!(scanned.read(digest).unwrap_err().code(), "LW0807");
    // Also not through a link, even if the content would fit.
    fs::remove_dir_all(temp.path().join("d")).unwrap();
    fs::write(outside.path().join("a"), "before").unwrap();
    symlink(outside.path(), temp.path().join("d")).unwrap();
    assert_eq!(scanned.read(digest).unwrap_err().code(), "LW0807");
    assert_eq!(scanned.read(digest_of(b"other")).unwrap_err().code(), "LW0801");
}

/// The first scan must find the files recently changed.
mod timed {
    use super::*;

    #[test]
    fn stat_cache_rereads_only_changed_files_even_if_disguised() {
        let (dir, cache) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let cache_path = cache.path().join("seen/one");
        fs::create_dir(dir.path().join("d")).unwrap();
        fs::write(dir.path().join("d/a"), "good").unwrap();
        fs::write(dir.path().join("b"), "b").unwrap();
        // A recently changed file is not cached, because it could change again within the same clock tick.
        let young = scan_cached(dir.path(), &cache_path).unwrap();
        young.save_stat_cache(&cache_path).unwrap();
        assert!(!cache_path.exists());
        for _ in 0..600 {
            let scanned = scan_cached(dir.path(), &cache_path).unwrap();
            scanned.save_stat_cache(&cache_path).unwrap();
            if scanned.read_now().count() == 0 {
                break;
            }
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
        let full_scan = scan(dir.path()).unwrap();
        let again = scan_cached(dir.path(), &cache_path).unwrap();
        assert_eq!(again.manifest(), full_scan.manifest());
        fs::rename(dir.path().join("d"), dir.path().join("e")).unwrap();
        let renamed = scan_cached(dir.path(), &cache_path).unwrap();
        assert_eq!(renamed.manifest(), scan(dir.path()).unwrap().manifest());
        let has_stable_inodes = Dir::open(dir.path()).unwrap().device_with_stable_inodes().unwrap().is_some();
        assert_eq!(
            renamed.read_now().count(),
            usize::from(!has_stable_inodes),
            "files of a renamed directory are unchanged"
        );
        fs::rename(dir.path().join("e"), dir.path().join("d")).unwrap();

        // The file is not read: the cached entry is trusted.
        let mut record = crate::install::tree::Record::decode(&fs::read(&cache_path).unwrap()).unwrap();
        let mut manifest = record.manifest.manifest().clone();
        let ManifestNode::File { digest, chunks, .. } = &mut manifest.entries.last_mut().unwrap().node else {
            panic!()
        };
        *digest = digest_of(b"evil");
        chunks[0].digest = *digest;
        record.manifest = Arc::new(EncodedManifest::new(manifest));
        fs::write(&cache_path, record.encode()).unwrap();
        let cached = scan_cached(dir.path(), &cache_path).unwrap();
        assert!(cached.digests().any(|digest| digest == digest_of(b"evil")));
        assert_eq!(cached.read(digest_of(b"evil")).unwrap_err().code(), "LW0807", "and never sent unread");

        // Edits are detected even with the old times and size, and a corrupt cache is ignored.
        let times = fs::metadata(dir.path().join("d/a")).unwrap();
        fs::write(dir.path().join("d/a"), "evil").unwrap();
        let file = File::options().write(true).open(dir.path().join("d/a")).unwrap();
        file.set_modified(times.modified().unwrap()).unwrap();
        fs::set_permissions(dir.path().join("b"), fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(scan_cached(dir.path(), &cache_path).unwrap().manifest(), scan(dir.path()).unwrap().manifest());
        let mut torn = fs::read(&cache_path).unwrap();
        torn[30] ^= 1;
        fs::write(&cache_path, torn).unwrap();
        assert_eq!(scan_cached(dir.path(), &cache_path).unwrap().manifest(), scan(dir.path()).unwrap().manifest());
    }
}
