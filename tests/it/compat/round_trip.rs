//! Every record and log entry that a release wrote encodes to the same bytes again, and so has the same digest.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::Command;

use leaseward_raft::codec::{self, ENVELOPE_BYTES};
use leaseward_raft::stored::Entry;
use leaseward_state::State;
use leaseward_state::record::{Record, RecordKey};
use leaseward_state::server::ServerKind;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{LATEST, RELEASES, output, recorded};

// The layouts are in `docs/design/formats.md`.
const SNAPSHOT_RECORD: u8 = 0x31;
const BACKUP_RECORD: u8 = 0x51;
const DATABASE_ENTRY: u8 = 0x60;
const LOG_HEADER_BYTES: usize = 19;
const LOG_ENTRY: u8 = 2;

/// What the files of one release held.
#[derive(Default)]
struct Checked {
    entries: usize,
    states: Vec<State>,
}

fn decode_exactly<T: Serialize + DeserializeOwned + std::fmt::Debug>(bytes: &[u8], file: &Path) -> T {
    let value = codec::decode("recorded value", bytes).expect("it decodes");
    assert!(codec::encode(&value) == bytes, "{}: {value:?} encodes to other bytes", file.display());
    value
}

impl Checked {
    fn path(&mut self, path: &Path) {
        let read = || fs::read(path).expect("read");
        let name = path.to_string_lossy();
        match path.extension().and_then(|it| it.to_str()) {
            _ if path.is_symlink() => {}
            _ if path.is_dir() => fs::read_dir(path).expect("listed").for_each(|it| self.path(&it.unwrap().path())),
            Some("gz") if name.ends_with(".sql.gz") => self.dump(&output(Command::new("zcat").arg(path)), path),
            Some("gz") => {
                let dir = tempfile::tempdir().expect("created");
                output(Command::new("tar").args(["--no-same-owner", "-xzf"]).arg(path).current_dir(&dir));
                self.path(dir.path());
            }
            Some("lwb") => {
                let (file, mut bytes) = (read(), Vec::new());
                let mut stream = zstd::Decoder::with_buffer(&file[..]).expect("a decoder").single_frame();
                stream.read_to_end(&mut bytes).expect("decompressed");
                self.envelopes(&bytes, path);
            }
            Some("lws") => self.envelopes(&read(), path),
            Some("log") if name.contains("/wal/") => self.log(&read(), path),
            _ => {}
        }
    }

    fn dump(&mut self, sql: &str, file: &Path) {
        for hex in sql.split('\'').filter_map(|literal| literal.strip_prefix("\\x")) {
            // A snapshot or an entry, unlike a digest, which may begin alike.
            if hex.len() > 64 && (hex.starts_with("4c300001") || hex.starts_with("4c600001")) {
                let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal");
                self.envelopes(&Vec::from_iter((0..hex.len()).step_by(2).map(byte)), file);
            }
        }
    }

    fn log(&mut self, mut bytes: &[u8], file: &Path) {
        while let Some((header, rest)) = bytes.split_at_checked(LOG_HEADER_BYTES)
            && let length @ 1.. = u32::from_le_bytes(header[..4].try_into().unwrap())
        {
            let payload;
            (payload, bytes) = rest.split_at(length as usize);
            if header[16] == LOG_ENTRY {
                decode_exactly::<Entry>(payload, file);
                self.entries += 1;
            }
        }
    }

    fn envelopes(&mut self, mut bytes: &[u8], file: &Path) {
        let mut records = BTreeMap::new();
        while let Some((header, rest)) = bytes.split_at_checked(ENVELOPE_BYTES) {
            let payload;
            (payload, bytes) = rest.split_at(u32::from_be_bytes(header[4..8].try_into().unwrap()) as usize);
            match header[1] {
                SNAPSHOT_RECORD | BACKUP_RECORD => {
                    records.extend([decode_exactly::<(RecordKey, Record)>(payload, file)]);
                }
                DATABASE_ENTRY => {
                    decode_exactly::<Entry>(payload, file);
                    self.entries += 1;
                }
                _ => {}
            }
        }
        if records.is_empty() {
            return;
        }

        // The state joins a spec with its extension, and must separate them again.
        let state = State::restore(records.clone()).expect("a whole state");
        for (key, record) in &records {
            assert_eq!(state.record(key).as_ref(), Some(record), "{}", file.display());
        }
        self.states.push(state);
    }
}

#[test]
fn every_recorded_value_encodes_to_its_bytes_again() {
    for release in RELEASES {
        let mut checked = Checked::default();
        checked.path(&recorded(release));
        assert!(checked.entries > 0 && checked.states.len() >= 2, "{release} has a log, a snapshot and a backup");

        if release == LATEST {
            let specs = || checked.states.iter().flat_map(State::servers).map(|(_, server)| &server.spec);
            assert!(specs().any(|spec| spec.kind != ServerKind::Simple), "a spec has options");
            assert!(specs().any(|spec| spec.preference_check.is_some()), "a spec has an extension");
        }
    }
}
