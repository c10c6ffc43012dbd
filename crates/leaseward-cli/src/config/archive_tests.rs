//! Tests with tar files from real tools, corrupt ones and malicious ones.

use super::*;

fn validate(tar: &[u8]) -> io::Result<Result<(), Diagnostic>> {
    super::validate(tar, &Patterns::default(), &mut Vec::new())
}

fn unpack(tar: &Path, to: &Path, xattrs: bool) -> Result<(), Diagnostic> {
    super::unpack(tar, to, xattrs, &Patterns::default())
}

#[test]
fn system_tar_output_is_read_from_a_pipe_with_repeated_files_and_implicit_directories() {
    let temp = tempfile::tempdir().unwrap();
    for format in ["v7", "gnu", "pax"] {
        let dir = temp.path().join(format);
        std::fs::create_dir_all(dir.join("from/d/e")).unwrap();
        let script = "echo a > d/e/a; ln d/e/a d/e/b; chmod 700 d; chmod 750 d/e; mkfifo ../pipe; echo; \
                          tar cf ../pipe --format=$0 d/e d/e/a d/e/b";
        let mut tar = std::process::Command::new("sh");
        tar.args(["-c", script, format]).current_dir(dir.join("from")).stdout(std::process::Stdio::piped());
        let mut tar = tar.spawn().unwrap();
        tar.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        unpack(&spooled(dir.join("pipe"), &dir).unwrap(), &dir.join("to"), false).unwrap();
        assert!(tar.wait().unwrap().success());
        assert_eq!(std::fs::read(dir.join("to/d/e/b")).unwrap(), b"a\n", "{format}");
        let mode = |path| dir.join(path).metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!((mode("to/d"), mode("to/d/e")), (0o755, 0o750), "{format}");
    }
}

#[test]
fn hard_link_to_dangling_symlink_is_accepted_and_volume_label_is_reported() {
    let temp = tempfile::tempdir().unwrap();
    let script = "mkdir d; ln -s nowhere a; ln -P a d/b; tar cf links.tar a d/b; tar cf label.tar --label=x a";
    assert!(std::process::Command::new("sh").args(["-ec", script]).current_dir(&temp).status().unwrap().success());
    let temp_path = |name| temp.path().join(name);
    unpack(&temp_path("links.tar"), &temp_path("to"), false).unwrap();
    assert_eq!(std::fs::read_link(temp_path("to/d/b")).unwrap(), Path::new("nowhere"));
    let error_text = unpack(&temp_path("label.tar"), &temp_path("other"), false).unwrap_err().to_string();
    assert!(error_text.contains("volume label"), "{error_text}");
}

#[test]
fn extended_attributes_round_trip() {
    let long = format!("{}/file", "deep".repeat(40));
    let want = BTreeMap::from([
        ("a".to_owned(), Xattrs::from([("user.origin".into(), b"m1".to_vec()), ("user.a=b%3D".into(), vec![])])),
        ("b".to_owned(), Xattrs::from([("user.bytes".into(), b"\n15 path=c\n\0\xff=".to_vec())])),
        ("c".to_owned(), Xattrs::new()),
        (long, Xattrs::from([("user.long".into(), vec![b'x'; 2000])])),
    ]);
    let mut archive = tar::Builder::new(Vec::new());
    for (path, xattrs) in &want {
        append_xattrs(&mut archive, xattrs).unwrap();
        let mut header = tar::Header::new_gnu();
        header.set_size(2);
        archive.append_data(&mut header, path, b"hi".as_slice()).unwrap();
    }
    assert_eq!(attributes(archive.into_inner().unwrap().as_slice()).unwrap(), want);
}

#[test]
fn system_attributes_and_corrupt_headers_are_not_accepted() {
    assert_eq!(attribute(b"SCHILY.xattr.security.selinux"), None);
    assert_eq!(attribute(b"SCHILY.acl.access"), None);
    assert_eq!(attribute(b"SCHILY.xattr.user.a"), Some("user.a".into()));
    assert_eq!(attribute(b"SCHILY.xattr.user.%C3%A4%20%2520"), Some("user.ä %20".into()));
    for literal in ["user.rate%de", "user.%41", "user.a%00b"] {
        assert_eq!(attribute(format!("{XATTR}{literal}").as_bytes()).as_deref(), Some(literal));
    }
    assert_eq!(extensions(b"9 path=a\n").unwrap(), [(b"path".to_vec(), b"a".to_vec())]);
    for bad in [b"11 path=a\n".as_slice(), b"x path=a\n", b"9 pathaa\n", b"9 path=aa", b"0 =\n", b"1 \n"] {
        assert!(extensions(bad).is_err(), "{}", String::from_utf8_lossy(bad));
    }
    assert_eq!(
        (unpacked_path(b"./a//b"), unpacked_path(b"/a"), unpacked_path(b"a/../b")),
        (Some("a/b".into()), Some("a".into()), None)
    );
}

#[test]
fn truncated_archive_is_refused_at_any_length() {
    let mut archive = tar::Builder::new(Vec::new());
    for path in ["a", "b"] {
        let mut header = tar::Header::new_gnu();
        header.set_size(2);
        archive.append_data(&mut header, path, b"hi".as_slice()).unwrap();
    }
    let complete = archive.into_inner().unwrap();
    let is_accepted = |bytes: &[u8]| matches!(validate(bytes), Ok(Ok(())));
    assert_eq!(complete.len(), 6 * BLOCK_BYTES);
    for blocks in 0..6 {
        assert!(!is_accepted(&complete[..blocks * BLOCK_BYTES]), "{blocks} blocks");
        assert!(!is_accepted(&complete[..blocks * BLOCK_BYTES + 100]), "{blocks} blocks and a piece");
    }
    // Tools pad an archive to a whole record.
    assert!(is_accepted(&complete) && is_accepted(&[complete.as_slice(), &[0; 7168]].concat()));
    let single_zero_block = [&complete[..5 * BLOCK_BYTES], &complete[..BLOCK_BYTES]].concat();
    assert!(!is_accepted(&single_zero_block), "one block of zeros ends nothing");
    assert!(
        !is_accepted(&[complete.as_slice(), &[0; 7168], &complete].concat()),
        "what comes after it would be left out"
    );
}

#[test]
fn blank_line_in_an_attribute_hides_nothing_and_errors_keep_their_cause() {
    let temp = tempfile::tempdir().unwrap();
    let check = |name: &str, (keyword, value): (&str, &str)| {
        let mut archive = tar::Builder::new(Vec::new());
        archive.append_pax_extensions([("SCHILY.xattr.user.a", &b"a\n\nb"[..]), (keyword, value.as_bytes())]).unwrap();
        let mut header = tar::Header::new_ustar();
        header.set_size(0);
        archive.append_data(&mut header, name, io::empty()).unwrap();
        let tar = temp.path().join("x.tar");
        std::fs::write(&tar, archive.into_inner().unwrap()).unwrap();
        unpack(&tar, &temp.path().join(keyword), false).map_err(|error| error.to_string())
    };
    assert_eq!(check("a", ("mtime", "1")), Ok(()));
    assert!(check("a", ("GNU.sparse.major", "1")).unwrap_err().contains("sparse"));
    assert!(check("cut-of", ("path", "cut-off")).unwrap_err().contains("cut-off cannot be"));

    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(0);
    archive.append_data(&mut header, "n".repeat(300), io::empty()).unwrap();
    std::fs::write(temp.path().join("y.tar"), archive.into_inner().unwrap()).unwrap();
    let error_text = unpack(&temp.path().join("y.tar"), &temp.path().join("long"), false).unwrap_err().to_string();
    assert!(error_text.contains("too long"), "{error_text}");
}

#[test]
fn gnu_sparse_file_with_many_extents_is_accepted() {
    use std::os::unix::fs::FileExt as _;
    let temp = tempfile::tempdir().unwrap();
    let [holes, tar, to] = ["holes", "x.tar", "to"].map(|name| temp.path().join(name));
    let file = std::fs::File::create(&holes).unwrap();
    (1..40).for_each(|chunk| file.write_all_at(b"piece", chunk << 16).unwrap());
    let mut archive = tar::Builder::new(Vec::new());
    ["a", "b"].iter().for_each(|name| archive.append_path_with_name(&holes, name).unwrap());
    std::fs::write(&tar, archive.into_inner().unwrap()).unwrap();
    unpack(&tar, &to, true).unwrap();
    assert!(std::fs::read(to.join("b")).unwrap() == std::fs::read(holes).unwrap());
}

#[test]
fn each_kind_of_invalid_archive_has_its_own_error() {
    let temp = tempfile::tempdir().unwrap();
    let (tar, to) = (temp.path().join("x.tar"), temp.path().join("to"));
    let check = |bytes: &[u8]| {
        std::fs::write(&tar, bytes).unwrap();
        let error = unpack(&tar, &to, false).unwrap_err();
        assert_eq!(error.code, "LW0804");
        error.to_string()
    };
    assert!(COMPRESSED.iter().all(|(begin, _)| check(&[begin, &[8; 600][..]].concat()).contains("compressed")));
    assert!(check(&[7; 700]).contains("not a valid tar file"));
}

#[test]
fn escaping_links_are_refused_by_name() {
    use tar::EntryType::{Link, Regular, Symlink};
    let check = |entries: &[(&str, tar::EntryType, &str)]| {
        let mut archive = tar::Builder::new(Vec::new());
        for (path, kind, to) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(*kind);
            header.set_size(0);
            header.set_link_name_literal(to).unwrap();
            archive.append_data(&mut header, path, std::io::empty()).unwrap();
        }
        validate(archive.into_inner().unwrap().as_slice()).unwrap().map_err(|error| error.message().to_owned())
    };
    assert_eq!(check(&[("a", Regular, ""), ("b", Link, "./a"), ("c", Symlink, "a")]), Ok(()));
    assert!(check(&[("l", Symlink, "d"), ("l/x", Regular, "")]).unwrap_err().starts_with("l/x cannot be"));
    for to in ["/a", "../a", "other"] {
        assert!(check(&[("a", Regular, ""), ("b", Link, to)]).unwrap_err().starts_with("b cannot be"), "{to}");
    }
}

#[test]
fn unsupported_sparse_format_and_oversized_path_are_refused() {
    let error_text = |path: &str, line: (&str, &[u8])| {
        let mut archive = tar::Builder::new(Vec::new());
        archive.append_pax_extensions([line]).unwrap();
        let mut header = tar::Header::new_gnu();
        header.set_size(0);
        archive.append_data(&mut header, path, std::io::empty()).unwrap();
        let (tar, mut seen) = (archive.into_inner().unwrap(), Vec::new());
        let refusal = super::validate(tar.as_slice(), &Patterns::default(), &mut seen).unwrap().err();
        refusal.or_else(|| find_misparsed_entry(tar.as_slice(), seen).unwrap()).unwrap().to_string()
    };
    assert!(error_text("a", ("SCHILY.xattr.user.n", b"x\n13 path=evil\nx")).contains("a cannot be"));
    assert!(error_text("cut", ("path", b"cut\noff")).contains("line break"));
    assert!(error_text("f", ("GNU.sparse.size", b"5242884")).contains("sparse"));
    assert!(error_text(&format!("{}f", "d/".repeat(DEPTH_MAX + 1)), ("comment", b"")).contains("too deep"));
}

#[test]
fn entries_that_would_be_skipped_or_altered_are_refused() {
    let archive = |path: &str, kind: tar::EntryType| {
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(0);
        // The crate itself would not write such paths.
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_cksum();
        archive.append(&header, std::io::empty()).unwrap();
        archive.into_inner().unwrap()
    };
    let check = |path, kind| validate(archive(path, kind).as_slice()).unwrap().map_err(|error| error.to_string());
    use tar::EntryType::{Block, Char, Directory, Fifo, Regular};
    assert_eq!((check("a/b", Regular), check("./a/", Directory)), (Ok(()), Ok(())));
    let mut setuid = archive("a", Regular);
    let mut header = tar::Header::from_byte_slice(&setuid[..BLOCK_BYTES]).clone();
    header.set_mode(0o4755);
    header.set_cksum();
    setuid[..BLOCK_BYTES].copy_from_slice(header.as_bytes());
    assert!(validate(setuid.as_slice()).unwrap().unwrap_err().to_string().contains("setuid"));
    for (path, kind) in [("../a", Regular), ("a/../../b", Regular), ("a", Char), ("a", Block), ("a", Fifo)] {
        let error_text = check(path, kind).unwrap_err();
        assert!(error_text.contains(path) && error_text.contains("cannot be in a config set"), "{error_text}");
    }
}

#[test]
fn link_cannot_replace_the_parent_of_an_ignored_pipe() {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(0);
    header.set_entry_type(tar::EntryType::Fifo);
    archive.append_data(&mut header, "run/app.pipe", io::empty()).unwrap();
    header.set_entry_type(tar::EntryType::Symlink);
    archive.append_link(&mut header, "run", "../outside").unwrap();
    let (tar, ignore) = (archive.into_inner().unwrap(), Patterns::new(&["run/app.pipe".to_owned()]).unwrap());
    let error_text = super::validate(tar.as_slice(), &ignore, &mut Vec::new()).unwrap().unwrap_err().to_string();
    assert!(error_text.contains("an earlier entry is below its path"), "{error_text}");
}
