//! The files of `leaseward import`. A form feed separates the keepalived files of two machines and their include.

use std::io;

use leaseward_http::desired::{Kind, SpecSource, validate_specs};
use leaseward_import::{Import, ImportError, Includes, Machine, Outcome, Source, import_keepalived, import_pacemaker};

fn source(bytes: &[u8]) -> Source {
    Source { path: "fuzzed".to_owned(), bytes: bytes.to_vec() }
}

/// Every pattern matches this one file.
struct Included<'a>(Option<&'a [u8]>);

impl Includes for Included<'_> {
    fn read(&mut self, _: &str, _: &str, _: &str) -> io::Result<Vec<Source>> {
        Ok(vec![source(self.0.ok_or(io::ErrorKind::NotFound)?)])
    }
}

pub(crate) fn keepalived(bytes: &[u8]) -> bool {
    let mut files = bytes.split(|byte| *byte == b'\x0c');
    let machine = |(name, bytes): (&str, &[u8])| Machine { name: Some(name.to_owned()), source: source(bytes) };
    let machines: Vec<_> = ["m1", "m2"].into_iter().zip(&mut files).map(machine).collect();
    check(import_keepalived(&machines, &mut Included(files.next())))
}

pub(crate) fn pacemaker(bytes: &[u8]) -> bool {
    check(import_pacemaker(&source(bytes)))
}

fn check(import: Result<Import, ImportError>) -> bool {
    let Ok(import) = import else { return false };
    let source =
        |(name, text): &(String, String)| SpecSource::new(Kind::Server, name.clone(), name.clone(), text.clone());
    let sources: Vec<_> = import.servers.iter().map(source).collect();
    let report = validate_specs(&sources, Some(&[]), &|_, _| false);
    assert!(report.errors.is_empty() && !report.specs.is_empty(), "the specs are valid: {:?}", report.errors);

    let has_todo = report.specs.iter().any(|file| !file.spec.todo().is_empty());
    let is_unsafe = import.findings.iter().any(|finding| finding.outcome == Outcome::Unsafe);
    assert_eq!(has_todo, is_unsafe, "a spec has a `todo` exactly if the report has an unsafe directive");
    assert!(!import.report().contains(|c: char| c.is_control() && c != '\n'), "the report is plain text");
    true
}

pub(crate) fn keepalived_seeds() -> Vec<Vec<u8>> {
    let pair = concat!(include_str!("../../import/m1.conf"), "\x0c", include_str!("../../import/m2.conf"));
    let expanded = "$BODY=\\\ninterface eth0 \\\n@m1 priority 9\n~SEQ(N, 1, 2) include x\n~LST({A,B}, {1,2}) $C=${A}\n\x0c\
                    vrrp_track_process p {\nprocess /bin/a b\ndelay 2\n}\nvrrp_instance A {\ntrack_process { p }\n\
                    notify_master \"/bin/a \\x41 'b c'\" nobody\n}\n\x0c\
                    vrrp_instance V${N} {\n$BODY\nvirtual_ipaddress { fd00::${N}/64 }\n}\n";
    [include_str!("../../import/m1.conf"), include_str!("../../import/firewall.conf"), pair, expanded]
        .map(Vec::from)
        .into()
}

pub(crate) fn pacemaker_seeds() -> Vec<Vec<u8>> {
    let files = [
        include_str!("../../import/groups.xml"),
        include_str!("../../import/clones.xml"),
        include_str!("../../import/shared-disk.xml"),
    ];
    // Mutations of indentation find nothing.
    files.map(|text| text.lines().map(str::trim).collect::<String>().into_bytes()).into()
}
