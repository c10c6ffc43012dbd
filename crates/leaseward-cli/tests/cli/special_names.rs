//! Tests that names and paths with special characters address the right object, and that downloads are verified.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use leaseward_sync::digest_of;
use serde_json::{Value, json};

use crate::fake::{Fake, Response, ok, refusal, set, stderr, version};

/// Version 3 of `app`: two files whose names share a prefix, and one in a read-only directory.
fn entries() -> Value {
    let file = |path: &str, text: &str| {
        json!({ "path": path, "kind": "file", "mode": "600", "size": text.len(),
                "digest": digest_of(text.as_bytes()).to_string() })
    };
    json!([
        file("conf", "of conf"),
        file("conf#1", "of conf#1"),
        { "path": "ro", "kind": "directory", "mode": "555" },
        file("ro/x%41", "of x"),
    ])
}

fn listing_response(path: &str) -> Option<Response> {
    match path.split('?').next().unwrap_or_default() {
        "/v1/configs/app" => Some(ok(&set("app", 3))),
        "/v1/configs/app/versions/3" => Some(ok(&json!({ "version": version("app", 3), "entries": entries() }))),
        "/v1/configs/app/versions/3/files/conf" => Some((200, b"of conf".to_vec())),
        "/v1/configs/app/versions/3/files/conf%231" => Some((200, b"of conf#1".to_vec())),
        _ => None,
    }
}

/// An API that serves the listing and every file.
fn complete_api() -> Fake {
    Fake::start(|_, path| match path.split('?').next().unwrap_or_default() {
        "/v1/configs/app/versions/3/files/ro/x%2541" => (200, b"of x".to_vec()),
        _ => listing_response(path).unwrap_or_else(|| refusal(404, "LW0109", "there is no route")),
    })
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("a directory");
    let mut names: Vec<_> =
        entries.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[test]
fn invalid_name_is_refused_before_any_request() {
    let fake = Fake::start(|_, _| (204, Vec::new()));
    for line in [
        ["config", "rm", "A#x", "--yes"],
        ["machine", "rm", "../configs/gone", "--yes"],
        ["server", "rm", "a/../b", "--yes"],
        ["token", "revoke", "a?b", "--yes"],
        ["lease", "get", "x#y", "--yes"],
        ["wait", "server/a%2e=running", "--timeout", "1s"],
        ["config", "get", "app#", "conf"],
        ["config", "pin", "a/b", "--as-is"],
    ] {
        let output = fake.run(&line);
        assert_eq!(output.status.code(), Some(2), "{line:?}: {}", stderr(&output));
        assert!(stderr(&output).contains("error LW0101"), "{line:?}: {}", stderr(&output));
    }
    assert_eq!(fake.requests(), [""; 0]);
}

#[test]
fn special_characters_address_the_right_file() {
    let fake = complete_api();
    let output = fake.run(&["config", "get", "app", "conf#1", "--version", "3"]);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "of conf#1", "{}", stderr(&output));
    assert_eq!(fake.requests(), ["GET /v1/configs/app/versions/3/files/conf%231?consistency=linearizable"]);
}

#[test]
fn pull_matches_its_version() {
    let fake = complete_api();
    fs::create_dir(fake.home.path().join("there")).expect("made");
    for to in ["new/pulled", "there"] {
        let output = fake.run(&["config", "pull", "app", "--to", to]);
        assert!(output.status.success(), "{}", stderr(&output));
        let dir = fake.home.path().join(to);
        assert_eq!(names(&dir), ["conf", "conf#1", "ro"]);
        assert_eq!(fs::read(dir.join("conf#1")).expect("written"), b"of conf#1");
        assert_eq!(fs::read(dir.join("ro/x%41")).expect("written"), b"of x");
        let mode = |path: &str| fs::metadata(dir.join(path)).expect("written").permissions().mode() & 0o777;
        assert_eq!((mode("ro"), mode("conf")), (0o555, 0o600));
        // So that an unprivileged user can remove it.
        fs::set_permissions(dir.join("ro"), fs::Permissions::from_mode(0o755)).expect("set");
    }
    assert_eq!(names(&fake.home.path().join("new")), ["pulled"]);
    let output = fake.run(&["config", "pull", "app", "--tar", "app.tar"]);
    assert!(output.status.success(), "{}", stderr(&output));
    let mut archive = tar::Archive::new(fs::File::open(fake.home.path().join("app.tar")).expect("written"));
    assert_eq!(archive.entries().expect("a tar file").count(), 4);
}

#[test]
fn failed_pull_leaves_no_output() {
    // As if the last one were another file.
    let fake = Fake::start(|_, path| {
        listing_response(path).unwrap_or_else(|| match path.contains("/files/") {
            true => (200, b"of conf".to_vec()),
            false => refusal(404, "LW0109", "there is no route"),
        })
    });
    fs::create_dir(fake.home.path().join("there")).expect("made");
    fs::write(fake.home.path().join("old.tar"), "what was there").expect("written");
    for to in [["--to", "new"], ["--to", "there"], ["--tar", "new.tar"], ["--tar", "old.tar"]] {
        let output = fake.run(&["config", "pull", "app", to[0], to[1]]);
        assert_eq!(output.status.code(), Some(1), "{}", stderr(&output));
        assert!(stderr(&output).contains("error LW0802: ro/x%41"), "{}", stderr(&output));
    }
    assert_eq!(names(fake.home.path()), ["old.tar", "there"]);
    assert_eq!(names(&fake.home.path().join("there")), [""; 0]);
    assert_eq!(fs::read(fake.home.path().join("old.tar")).expect("kept"), b"what was there");
}

/// Edits a file of `app`, with an editor that records its input.
fn run_edit(fake: &Fake, path: &str) -> (std::process::Output, Option<String>) {
    let editor_input = fake.home.path().join("given");
    fs::remove_file(&editor_input).ok();
    let editor = format!("f() {{ cp \"$1\" {}; echo more >> \"$1\"; }}; f", editor_input.display());
    let output = fake.command(&["config", "edit", "app", path]).env("EDITOR", editor).output().expect("it starts");
    (output, fs::read_to_string(editor_input).ok())
}

/// Responds to the requests of an edit: grants its lease, and accepts the publish.
fn edit_response(method: &str, path: &str) -> Option<Response> {
    match (method, path) {
        ("POST", "/v1/sessions") => Some(ok(&json!({ "id": "7" }))),
        ("PUT", "/v1/leases/config-edit/app") => Some(ok(&json!({ "token": "9" }))),
        ("POST", "/v1/configs/app/changes") => Some(ok(&version("app", 4))),
        ("DELETE", "/v1/sessions/7") => Some((204, Vec::new())),
        _ => None,
    }
}

#[test]
fn edit_starts_empty_only_for_a_new_file() {
    let fake = Fake::start(|method, path| {
        let response = edit_response(method, path).or_else(|| listing_response(path));
        response.unwrap_or_else(|| refusal(404, "LW0404", "config/app v3: does not exist"))
    });
    for (path, content) in [("conf#1", "of conf#1"), ("conf", "of conf"), ("conf#2", "")] {
        let (output, editor_input) = run_edit(&fake, path);
        assert!(output.status.success(), "{}", stderr(&output));
        assert_eq!(editor_input.as_deref(), Some(content), "{path}");
    }
    // The file is listed but cannot be downloaded, which must not count as a new file.
    for (path, code) in [("ro/x%41", 3), ("ro", 2), ("../conf", 1)] {
        let (output, editor_input) = run_edit(&fake, path);
        assert_eq!((output.status.code(), editor_input), (Some(code), None), "{path}: {}", stderr(&output));
    }
    let published = fake.requests().iter().filter(|request| request.ends_with("/changes")).count();
    assert_eq!(published, 3);
}

#[test]
fn edit_prints_a_diff_as_text_and_the_version_as_json() {
    // The diff of an owner-only file would be hidden.
    let open =
        |(status, body): Response| (status, String::from_utf8_lossy(&body).replace("\"600\"", "\"644\"").into_bytes());
    let fake = Fake::start(move |method, path| {
        let found = edit_response(method, path).or_else(|| listing_response(path).map(open));
        found.unwrap_or_else(|| refusal(404, "LW0404", "it does not exist"))
    });
    let edit = |extra_args: &[&str]| {
        let mut command = fake.command(&["config", "edit", "app", "conf"]);
        command.args(extra_args).env("EDITOR", "echo more >>").output().expect("it starts")
    };
    let (text_output, json_output) = (edit(&[]), edit(&["-o", "json"]));
    assert!(String::from_utf8_lossy(&text_output.stdout).contains("more"), "{text_output:?}");
    assert!(stderr(&json_output).contains("more"), "{json_output:?}");
    let read: Value = serde_json::from_slice(&json_output.stdout).expect("one document");
    assert_eq!(read["version"], 4);
}
