//! Runs every pass over a tar file that writes nothing, and checks what unpacking relies on.

use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

use leaseward_sync::Acl;
use leaseward_sync::patterns::Patterns;

use super::{attributes, find_misparsed_entry, for_each_header, is_pipe_or_device, unpacked_path, validate};

static IGNORE: LazyLock<Patterns> = LazyLock::new(|| Patterns::new(&["*.pipe".to_owned()]).expect("a valid pattern"));

/// Returns whether the archive would be unpacked.
pub(crate) fn check(tar: &[u8]) -> bool {
    let mut seen = Vec::new();
    if !matches!(validate(tar, &IGNORE, &mut seen), Ok(Ok(()))) || !matches!(find_misparsed_entry(tar, seen), Ok(None))
    {
        return false;
    }
    let (mut links, mut pipes) = (Vec::<PathBuf>::new(), Vec::<PathBuf>::new());
    let is_below = |path: &Path, link: &Path| path != link && path.starts_with(link);
    let read = for_each_header(tar, |entry, kind, lines| {
        let path = PathBuf::from(unpacked_path(&entry.path).expect("an accepted path stays in the archive"));
        assert!(path.components().all(|part| matches!(part, Component::Normal(_))), "{path:?} escapes");
        assert!(!links.iter().any(|link| is_below(&path, link)), "{path:?} is written through a link");
        if is_pipe_or_device(kind) {
            pipes.push(path);
        } else if kind.is_symlink() && path.file_name().is_some() {
            assert!(!pipes.iter().any(|pipe| is_below(pipe, &path)), "{path:?} redirects a skipped entry");
            links.push(path);
        }
        for (_, value) in lines {
            let _ = Acl::parse(&String::from_utf8_lossy(&value)).published_mode(0o664);
            let _ = Acl::decode(&value).published_mode(0o664);
        }
    });
    read.expect("accepted headers are readable");
    for xattrs in attributes(tar).expect("accepted headers are readable").values() {
        assert!(xattrs.keys().all(|name| name.starts_with("user.")), "a privileged attribute is kept");
    }
    true
}
