//! Tests overlays, templates and decryption.

use std::collections::BTreeMap;
use std::sync::Arc;

use leaseward_state::config::spec::SetSpec;

use super::*;
use crate::format::secret::Key;
use crate::{Scanned, scan};

fn published(files: &[(&str, &str)]) -> (tempfile::TempDir, Scanned) {
    let temp = tempfile::tempdir().unwrap();
    for (path, content) in files {
        let path = temp.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }
    let scanned = scan(temp.path()).unwrap();
    (temp, scanned)
}

fn facts(machine: &str, labels: &[(&str, &str)]) -> Facts {
    let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    Facts { machine: machine.to_owned(), labels }
}

/// Returns path and content of every file that the member has.
fn member_files(scanned: &Scanned, spec: &SetSpec, facts: &Facts, keys: &Keys) -> Result<BTreeMap<String, String>> {
    let overlaid = if spec.overlays {
        apply_overlays(scanned.manifest(), facts, spec.templates)
    } else {
        scanned.manifest().clone().into()
    };
    let done = render(overlaid, spec, RenderSession::new(facts, None), keys, &mut |digest| scanned.read(digest))?;
    let mut found = BTreeMap::new();
    for entry in &done.manifest.entries {
        if let ManifestNode::File { chunks, .. } = &entry.node {
            let mut bytes = Vec::new();
            for chunk in chunks {
                let generated = done.generated.get(&chunk.digest).cloned();
                bytes.extend_from_slice(&generated.map_or_else(|| scanned.read(chunk.digest).map(Arc::from), Ok)?);
            }
            found.insert(entry.path.clone(), String::from_utf8(bytes).unwrap());
        }
    }
    Ok(found)
}

#[test]
fn overlay_swaps_templates_and_files_and_widens_no_directory_mode() {
    use std::os::unix::fs::PermissionsExt as _;
    let (temp, _) = published(&[
        ("keys/a.tmpl", "base"),
        ("b", "base"),
        ("@machine=m1/keys/a", "own"),
        ("@machine=m1/b.tmpl", "{{ machine }}"),
    ]);
    std::fs::set_permissions(temp.path().join("keys"), std::fs::Permissions::from_mode(0o700)).unwrap();
    let (scanned, m1) = (scan(temp.path()).unwrap(), facts("m1", &[]));
    let spec = SetSpec { overlays: true, templates: true, ..SetSpec::default() };
    let files = member_files(&scanned, &spec, &m1, &Keys::default()).unwrap();
    assert_eq!(files, BTreeMap::from([("b".into(), "m1".into()), ("keys/a".into(), "own".into())]));
    let overlaid = apply_overlays(scanned.manifest(), &m1, false).manifest;
    assert_eq!(overlaid.entry("keys").unwrap().node, ManifestNode::Directory { mode: 0o700 });
    assert!(overlaid.entry("keys/a.tmpl").is_some(), "without templates it is an ordinary file");
}

#[test]
fn machine_overlay_overrides_label_overlays() {
    let (_temp, scanned) = published(&[
        ("app.conf", "base"),
        ("conf.d/a", "base a"),
        ("dir/x", "x"),
        ("@zone=a/app.conf", "zone a"),
        ("@zone=a/new/deep", "deep"),
        ("@zone=b/app.conf", "zone b"),
        ("@role=web/app.conf", "role"),
        ("@machine=m1/conf.d/a", "m1's"),
        ("@machine=m1/dir", "a file now"),
    ]);
    let spec = SetSpec { overlays: true, ..SetSpec::default() };
    let m1 = member_files(&scanned, &spec, &facts("m1", &[("zone", "a"), ("role", "web")]), &Keys::default()).unwrap();
    let expected = [("app.conf", "zone a"), ("conf.d/a", "m1's"), ("dir", "a file now"), ("new/deep", "deep")];
    assert_eq!(m1, expected.map(|(path, text)| (path.to_owned(), text.to_owned())).into());
    let m2 = member_files(&scanned, &spec, &facts("m2", &[]), &Keys::default()).unwrap();
    let expected = [("app.conf", "base"), ("conf.d/a", "base a"), ("dir/x", "x")];
    assert_eq!(m2, expected.map(|(path, text)| (path.to_owned(), text.to_owned())).into());
    // A set without overlays keeps the layer directories.
    assert!(
        member_files(&scanned, &SetSpec::default(), &facts("m1", &[]), &Keys::default())
            .unwrap()
            .contains_key("@zone=a/app.conf")
    );
}

#[test]
fn attributes_follow_their_published_file() {
    let (_temp, scanned) =
        published(&[("a.tmpl", "base"), ("b", "b"), ("@zone=a/a.tmpl", "of the zone"), ("@zone=b/b", "x")]);
    let xattr = |value: &[u8]| BTreeMap::from([("user.origin".to_owned(), value.to_vec())]);
    let all = [("a.tmpl", "base"), ("b", "b"), ("@zone=a/a.tmpl", "zone"), ("@zone=b/b", "other")];
    let all = all.map(|(path, value)| (path.to_owned(), xattr(value.as_bytes())));
    let tree = Manifest { xattrs: Some(all.into()), ..scanned.manifest().clone() };
    let spec = SetSpec { overlays: true, templates: true, ..SetSpec::default() };
    let m1 = facts("m1", &[("zone", "a")]);
    let done = render(
        apply_overlays(&tree, &m1, spec.templates),
        &spec,
        RenderSession::new(&m1, None),
        &Keys::default(),
        &mut |digest| scanned.read(digest),
    )
    .unwrap();
    let expected = [("a", "zone"), ("b", "b")].map(|(path, value)| (path.to_owned(), xattr(value.as_bytes())));
    assert_eq!(done.manifest.xattrs, Some(expected.into()));
}

#[test]
fn overlay_link_cannot_escape_the_tree() {
    let (temp, _) = published(&[("@zone=a/sub/f", "x")]);
    std::os::unix::fs::symlink("../../up", temp.path().join("@zone=a/sub/link")).unwrap();
    // The link is legal two levels deep, but not once the overlay is applied.
    let scanned = scan(temp.path()).unwrap();
    let spec = SetSpec { overlays: true, ..SetSpec::default() };
    let reason =
        member_files(&scanned, &spec, &facts("m1", &[("zone", "a")]), &Keys::default()).unwrap_err().to_string();
    assert!(reason.contains("leads out"), "{reason}");
}

#[test]
fn template_sees_only_the_machines_facts() {
    let (_temp, scanned) =
        published(&[("app.conf.tmpl", "on {{ machine }} in {{ labels.zone }}\n"), ("plain", "{{ machine }}")]);
    let spec = SetSpec { templates: true, ..SetSpec::default() };
    let found = member_files(&scanned, &spec, &facts("m1", &[("zone", "a")]), &Keys::default()).unwrap();
    assert_eq!(found["app.conf"], "on m1 in a\n");
    assert_eq!(found["plain"], "{{ machine }}");
    let reason = member_files(&scanned, &spec, &facts("m1", &[]), &Keys::default()).unwrap_err().to_string();
    assert_eq!(
        reason,
        "app.conf.tmpl: cannot render the template: line 1: labels.zone has no value on m1; its labels: none"
    );
    let (_temp, twice) = published(&[("a.tmpl", "x"), ("a", "y")]);
    assert!(member_files(&twice, &spec, &facts("m1", &[]), &Keys::default()).is_err());
    let (_temp, endless) =
        published(&[("a.tmpl", "{% for i in range(100000) %}{% for j in range(100000) %}x{% endfor %}{% endfor %}")]);
    assert!(member_files(&endless, &spec, &facts("m1", &[]), &Keys::default()).is_err(), "a template ran for ever");
}

#[test]
fn secret_is_decrypted_as_an_owner_only_file() {
    let temp = tempfile::tempdir().unwrap();
    let key = Key::create(&temp.path().join("key")).unwrap();
    let sealed = key.seal("db.conf.tmpl", b"password of {{ machine }}".to_vec()).unwrap();
    let dir = temp.path().join("set");
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join("db.conf.tmpl"), &sealed).unwrap();
    let scanned = scan(&dir).unwrap();
    let spec = SetSpec { templates: true, key: Some(key.fingerprint()), ..SetSpec::default() };
    let found = member_files(&scanned, &spec, &facts("m1", &[]), &Keys::new([key.clone()])).unwrap();
    assert_eq!(found["db.conf"], "password of m1");
    let done = render(
        scanned.manifest().clone().into(),
        &spec,
        RenderSession::new(&facts("m1", &[]), None),
        &Keys::new([key]),
        &mut |digest| scanned.read(digest),
    );
    let ManifestNode::File { mode, .. } = done.unwrap().manifest.entries[0].node.clone() else { panic!() };
    assert_eq!(mode & 0o077, 0, "others may read it: {mode:o}");
    assert!(member_files(&scanned, &spec, &facts("m1", &[]), &Keys::default()).is_err());
}

#[test]
fn oversized_secrets_are_refused_before_reading() {
    let chunks: Vec<_> = (0..3).map(|i| Chunk { digest: Digest([i; 32]), size: 1 }).collect();
    let file = |path: &str, size: u64| {
        let node =
            ManifestNode::File { mode: 0o600, size: size + MORE_BYTES, digest: digest_of(b""), chunks: chunks.clone() };
        ManifestEntry { path: path.into(), node }
    };
    let published =
        |sizes: [u64; 2]| Manifest { entries: vec![file("a", sizes[0]), file("b", sizes[1])], xattrs: None };
    let half = RENDERED_BYTES_MAX / 2;
    let (fits, not) = (published([half, half]), published([half, half + 1]));
    let spec = SetSpec { key: Some("k".into()), ..SetSpec::default() };
    let layered = SetSpec { overlays: true, ..spec.clone() };
    assert!(secrets_fit(&fits, &spec).is_ok() && secrets_fit(&not, &spec).is_err());
    assert!(secrets_fit(&not, &layered).is_ok(), "a member may have one of them alone");
    assert!(secrets_fit(&published([0, RENDERED_BYTES_MAX + 1]), &layered).is_err());
    assert!(secrets_fit(&not, &SetSpec::default()).is_ok(), "it has no secrets");

    let temp = tempfile::tempdir().unwrap();
    let key = Key::create(&temp.path().join("key")).unwrap();
    let spec = SetSpec { key: Some(key.fingerprint()), ..SetSpec::default() };
    let first = Manifest { entries: vec![file("a", RENDERED_BYTES_MAX + 1)], xattrs: None };
    let refused =
        render(first.into(), &spec, RenderSession::new(&facts("m1", &[]), None), &Keys::new([key]), &mut |digest| {
            assert_eq!(digest, chunks[0].digest, "more than the secret's header was read");
            Ok(b"LWSEC\0\0\x01".to_vec())
        });
    assert_eq!(refused.unwrap_err().code(), "LW0808");
}

#[test]
fn overlay_secret_is_bound_to_its_published_path() {
    let temp = tempfile::tempdir().unwrap();
    let key = Key::create(&temp.path().join("key")).unwrap();
    let dir = temp.path().join("set");
    for (path, text) in [("c", "base"), ("@zone=a/c", "zone a"), ("@zone=b/c", "zone b")] {
        std::fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
        std::fs::write(dir.join(path), key.seal(path, text.into()).unwrap()).unwrap();
    }
    let scanned = scan(&dir).unwrap();
    let spec = SetSpec { overlays: true, key: Some(key.fingerprint()), ..SetSpec::default() };
    let files_in_zone =
        |zone: &str| member_files(&scanned, &spec, &facts("m", &[("zone", zone)]), &Keys::new([key.clone()])).unwrap();
    assert_eq!(
        [files_in_zone("a")["c"].as_str(), &files_in_zone("b")["c"], &files_in_zone("x")["c"]],
        ["zone a", "zone b", "base"]
    );
}

#[test]
fn file_from_before_the_set_had_a_key_is_installed_unchanged() {
    let (_temp, scanned) = published(&[("a", "plain"), ("empty", "")]);
    let spec = SetSpec { key: Some("0123456789abcdef".into()), ..SetSpec::default() };
    // Also by a member without the key.
    let done = render(
        scanned.manifest().clone().into(),
        &spec,
        RenderSession::new(&facts("m1", &[]), None),
        &Keys::default(),
        &mut |digest| scanned.read(digest),
    );
    assert_eq!(done.unwrap().manifest, *scanned.manifest());
}

#[test]
fn render_error_quotes_nothing_of_a_secret() {
    for text in ["\npw=x{%hunter2", "\npw={{hunter2}}", "\npw={{machine|hunter2}}"] {
        let reason = |is_secret| {
            RenderSession::new(&Facts::default(), None)
                .render_template("a.tmpl", text.as_bytes(), is_secret, |_| Ok(None))
                .unwrap_err()
                .to_string()
        };
        assert!(reason(false).contains("hunter2"), "{}", reason(false));
        assert!(!reason(true).contains("hunter2") && reason(true).contains("line 2"), "{}", reason(true));
    }
}

fn rendered_on_m1(scanned: &Scanned) -> Result<BTreeMap<String, String>, String> {
    let spec = SetSpec { templates: true, overlays: true, ..SetSpec::default() };
    member_files(scanned, &spec, &facts("m1", &[]), &Keys::default()).map_err(|error| error.to_string())
}

#[test]
fn templates_include_files_of_their_own_set() {
    let render = |template: &str| {
        let (_temp, scanned) = published(&[
            ("d/a.tmpl", template),
            ("part", "top"),
            ("d/part", "beside"),
            ("d/item.yml", "{{ item }}{% include '../m1' %}"),
            ("m1", "default"),
            ("@machine=m1/m1", "."),
            ("macros", "{% macro get(port) %}{{ machine }}:{{ port }}{% endmacro %}"),
            ("base.html", "{{ '<' }}{% block b %}{% endblock %}>"),
            ("broken", "\n{{ labels.rack }}"),
        ]);
        rendered_on_m1(&scanned).map(|files| files["d/a"].clone())
    };
    for (template, expected) in [
        ("{% include 'part' %} {% include './part' %}{% include machine %}", "top beside."),
        ("{% for item in 'ab' %}{% include 'item.yml' %}{% endfor %}", "a.b."),
        ("{% import 'macros' as m %}{% from 'macros' import get %}{{ m.get(1) }} {{ get(2) }}", "m1:1 m1:2"),
        ("{% extends 'base.html' %}{% block b %}x{% endblock %}", "<x>"),
        ("{% include 'absent' ignore missing %}{% include ['absent', 'part'] %}", "top"),
    ] {
        assert_eq!(render(template).as_deref(), Ok(expected), "{template}");
    }
    for (template, expected) in [
        ("{% include 'broken' %}", "in broken, line 2: labels.rack has no value"),
        ("{% include '../../part' %}", "not found"),
        ("{% include '/part' %}", "not found"),
        ("{% include '@machine=m1/m1' %}", "not found"),
        ("{% for i in range(2000) %}{% include 'x' ~ i %}{% endfor %}", "more than 1024 paths"),
    ] {
        let reason = render(template).unwrap_err();
        assert!(reason.contains(expected), "{reason}");
    }
}

#[test]
fn include_shows_a_private_file_to_no_further_user() {
    use std::os::unix::fs::PermissionsExt as _;
    let (temp, _) = published(&[("a.tmpl", "{% include 'd/secret' %}"), ("d/secret", "{{ hunter2 }}")]);
    for (modes, expected) in [
        ([0o644, 0o755, 0o640], "more users"),
        ([0o640, 0o700, 0o644], "more users"),
        ([0o600, 0o755, 0o600], "in d/secret, line 1: undefined"),
    ] {
        for (path, mode) in ["a.tmpl", "d", "d/secret"].into_iter().zip(modes) {
            std::fs::set_permissions(temp.path().join(path), std::fs::Permissions::from_mode(mode)).unwrap();
        }
        let reason = rendered_on_m1(&scan(temp.path()).unwrap()).unwrap_err();
        assert!(reason.contains(expected) && !reason.contains("hunter2"), "{reason}");
    }
}
