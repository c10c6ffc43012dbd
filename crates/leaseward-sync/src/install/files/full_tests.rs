//! Tests the files layout on a full disk.

use super::tests::{Place, published};
use super::*;
use crate::small_disk::SmallDisk;

#[test]
fn full_disk_at_any_point_leaves_the_old_or_the_new_files() {
    let old = [("a", "1"), ("gone/b", "1"), ("stays", "1")];
    let large: String = (0..5_000).map(|i| format!("{i:08x}")).collect();
    let new = [("a", large.as_str()), ("new/c", "2"), ("stays", "1")];
    let (one, two) = (published(&old), published(&new));
    for room in 0.. {
        let Some(disk) = SmallDisk::new("size=2m") else { return };
        let place = Place::on(tempfile::tempdir_in(disk.path()).unwrap());
        let mut open = place.open();
        place.apply(&mut open, 1, &one).unwrap();
        let mut filler = None;
        // The space check has passed by the time the source is called.
        let mut give = |digest| {
            filler.get_or_insert_with(|| disk.fill_but(room));
            two.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest })
        };
        let staged = open.stage(2, &two.0, &mut give, &place.cache());
        let outcome = staged.and_then(|()| open.switch());
        drop(open);
        let mut open = place.open();
        let (version, files) = if outcome.is_ok() { (2, &new) } else { (1, &old) };
        assert_eq!(open.live().map(|live| live.version), Some(version), "with {room} pages: {outcome:?}");
        place.has(files);
        SmallDisk::empty(&filler.unwrap());
        place.apply(&mut open, 2, &two).unwrap();
        place.has(&new);
        if outcome.is_ok() {
            assert!(room > 10, "nothing was written: it fits into {room} pages");
            return;
        }
    }
}

#[test]
fn space_check_counts_the_compressed_rollback_data() {
    let random: String = (0..3_000_u32).map(|i| digest_of(&i.to_le_bytes()).to_string()).collect();
    let (text, two) = ("a line\n".repeat(random.len() / 7), published(&[("stays", &random[1..])]));
    for (goes, is_edited, fits) in [(&random, false, false), (&text, false, true), (&random, true, true)] {
        let Some(disk) = SmallDisk::new("size=2m") else { return };
        let place = Place::on(tempfile::tempdir_in(disk.path()).unwrap());
        let (mut open, cache) = (place.open().with_reserve(0), place.cache());
        place.apply(&mut open, 1, &published(&[("a", goes), ("stays", &random[1..])])).unwrap();
        if is_edited {
            std::fs::write(open.target().join("a"), "by hand").unwrap();
        }
        disk.fill_but(10);
        let foreseen = open.needs_with_rollback(&two.0, &cache);
        assert_eq!(matches!(foreseen, Err(Error::NotEnoughSpace { .. })), !fits, "{foreseen:?}");
        assert_eq!(open.stage(2, &two.0, &mut |digest| Err(Error::BlobMissing { digest }), &cache).is_ok(), fits);
    }
}
