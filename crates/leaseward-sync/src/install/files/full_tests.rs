//! Tests the files layout on a full disk.

use super::tests::{Fixture, published};
use super::*;
use crate::small_disk::SmallDisk;

#[test]
fn full_disk_at_any_point_leaves_the_old_or_the_new_files() {
    let old = [("a", "1"), ("gone/b", "1"), ("stays", "1")];
    let large: String = (0..5_000).map(|i| format!("{i:08x}")).collect();
    let new = [("a", large.as_str()), ("new/c", "2"), ("stays", "1")];
    let (v1, v2) = (published(&old), published(&new));
    for free_pages in 0.. {
        let Some(disk) = SmallDisk::new("size=2m") else { return };
        let fixture = Fixture::on(tempfile::tempdir_in(disk.path()).unwrap());
        let mut in_place = fixture.open();
        fixture.apply(&mut in_place, 1, &v1).unwrap();
        let mut filler = None;
        // The space check has passed by the time the source is called.
        let mut source = |digest| {
            filler.get_or_insert_with(|| disk.fill_except(free_pages));
            v2.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest })
        };
        let staged = in_place.stage(2, &v2.0, &mut source, &fixture.cache());
        let outcome = staged.and_then(|()| in_place.switch());
        drop(in_place);
        let mut in_place = fixture.open();
        let (version, files) = if outcome.is_ok() { (2, &new) } else { (1, &old) };
        assert_eq!(in_place.live().map(|live| live.version), Some(version), "with {free_pages} pages: {outcome:?}");
        fixture.assert_files(files);
        SmallDisk::empty(&filler.unwrap());
        fixture.apply(&mut in_place, 2, &v2).unwrap();
        fixture.assert_files(&new);
        if outcome.is_ok() {
            assert!(free_pages > 10, "nothing was written: it fits into {free_pages} pages");
            return;
        }
    }
}

#[test]
fn space_check_counts_the_compressed_rollback_data() {
    let random: String = (0..3_000_u32).map(|i| digest_of(&i.to_le_bytes()).to_string()).collect();
    let (text, v2) = ("a line\n".repeat(random.len() / 7), published(&[("stays", &random[1..])]));
    for (old_content, is_edited, fits) in [(&random, false, false), (&text, false, true), (&random, true, true)] {
        let Some(disk) = SmallDisk::new("size=2m") else { return };
        let fixture = Fixture::on(tempfile::tempdir_in(disk.path()).unwrap());
        let (mut in_place, cache) = (fixture.open().with_reserve(0), fixture.cache());
        fixture.apply(&mut in_place, 1, &published(&[("a", old_content), ("stays", &random[1..])])).unwrap();
        if is_edited {
            std::fs::write(in_place.target().join("a"), "by hand").unwrap();
        }
        disk.fill_except(10);
        let predicted = in_place.needs_with_rollback(&v2.0, &cache);
        assert_eq!(matches!(predicted, Err(Error::NotEnoughSpace { .. })), !fits, "{predicted:?}");
        assert_eq!(in_place.stage(2, &v2.0, &mut |digest| Err(Error::BlobMissing { digest }), &cache).is_ok(), fits);
    }
}
