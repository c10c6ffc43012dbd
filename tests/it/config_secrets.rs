//! Lifecycle of an encrypted set: key rotation and deletion.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use leaseward_tests::{Lab, binary};
use tempfile::TempDir;

use crate::config::{lab, members};

/// A member with two keys, and a set that was published with the first one.
struct Vault {
    lab: Lab,
    dir: TempDir,
    /// The file and the policy of each key.
    keys: [(String, String); 2],
}

fn text(path: &Path) -> &str {
    path.to_str().expect("text")
}

impl Vault {
    async fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let keys = ["old", "new"].map(|name| {
            let file = text(&dir.path().join(name)).to_owned();
            let keygen = Command::new(binary()).args(["config", "key", &file, "--create"]).output().expect("it runs");
            (file, format!("key=\"{}\"", String::from_utf8_lossy(&keygen.stdout).trim()))
        });
        let lab = lab(&[format!("keys = [\"{}\", \"{}\"]", keys[0].0, keys[1].0)]).await;
        let source = dir.path().join("source");
        fs::create_dir(&source).expect("a directory");
        for (name, mode) in [("password", 0o644), ("script", 0o755)] {
            fs::write(source.join(name), "hunter2").expect("written");
            fs::set_permissions(source.join(name), fs::Permissions::from_mode(mode)).expect("our own");
        }
        let vault = Self { lab, dir, keys };
        vault.lab.works(&["config", "policy", "vault", &vault.keys[0].1]);
        vault.publish(0);
        vault
    }

    fn publish(&self, key: usize) {
        let source = self.dir.path().join("source");
        self.lab.works(&["config", "publish", "vault", "--from", text(&source), "--key", &self.keys[key].0]);
    }
}

#[tokio::test]
async fn key_rotation_keeps_old_versions_verifiable_and_needs_a_full_publish() {
    let vault = Vault::new().await;
    vault.lab.works(&["config", "policy", "vault", &vault.keys[1].1]);
    a_version_is_verified_with_its_own_key_whichever_one_the_set_has_by_now(&vault);
    new_key_needs_every_file_and_pulled_files_are_private(&vault);
}

fn new_key_needs_every_file_and_pulled_files_are_private(vault: &Vault) {
    let (lab, (new, _)) = (&vault.lab, &vault.keys[1]);
    let put = ["config", "put", "vault", "more", "--text", "x", "--key", new];
    let (code, _, stderr) = lab.run(&put);
    assert!(code != Some(0) && stderr.contains("is encrypted with another key"), "{stderr}");
    vault.publish(1);
    lab.works(&put);
    let copy = vault.dir.path().join("copy");
    lab.works(&["config", "pull", "vault", "--to", text(&copy), "--key", new]);
    for dir in [copy, lab.set_dir(0, "vault")] {
        let mode = |name| fs::metadata(dir.join(name)).expect("it is there").permissions().mode() & 0o777;
        assert_eq!(["password", "script", "more"].map(mode), [0o600, 0o700, 0o600], "{}", dir.display());
    }
}

fn a_version_is_verified_with_its_own_key_whichever_one_the_set_has_by_now(vault: &Vault) {
    let (lab, [(old, _), (new, _)]) = (&vault.lab, &vault.keys);
    let live = lab.set_dir(0, "vault");
    let verify = |key| lab.run(&["config", "verify", "vault", "--dir", text(&live), "--key", key]);
    assert_eq!(verify(old).0, Some(0));
    let (_, stdout, stderr) = verify(new);
    assert!(stdout.is_empty() && stderr.contains("v1 is encrypted with another key"), "{stdout}{stderr}");
}

#[tokio::test]
async fn an_edit_shows_nothing_that_only_its_owner_may_read() {
    let lab = lab(&[]).await;
    let source = lab.dir().join("source");
    fs::create_dir_all(source.join("keys")).expect("made");
    for path in ["open", "own", "keys/below"] {
        fs::write(source.join(path), "hunter2").expect("written");
    }
    for (path, mode) in [("open", 0o644), ("own", 0o600), ("keys/below", 0o644), ("keys", 0o700)] {
        fs::set_permissions(source.join(path), fs::Permissions::from_mode(mode)).expect("our own");
    }
    lab.works(&["config", "publish", "app", "--from", text(&source)]);
    for path in ["open", "own", "keys/below"] {
        let edit =
            lab.command(&["config", "edit", "app", path]).env("VISUAL", "sed -i s/2/3/").output().expect("it runs");
        let output = String::from_utf8_lossy(&[edit.stdout, edit.stderr].concat()).into_owned();
        assert!(edit.status.success() && output.contains("hunter") == (path == "open"), "{path}: {output}");
    }
}

#[tokio::test]
async fn member_never_reveals_decrypted_files_even_of_a_removed_set() {
    let Vault { mut lab, dir: _keys, .. } = Vault::new().await;
    lab.works(&["config", "rm", "vault"]);
    lab.works(&["config", "policy", "vault", "drift=report"]);
    // The next agent has never had a key of this set.
    lab.stop_agent(0).await;
    lab.start_machine(0);
    let adopt = ["config", "publish", "vault", "--from-member", "m1"];
    let final_error = async |lab: &Lab| Some(lab.run(&adopt).2).filter(|stderr| !stderr.contains("LW0346"));
    let stderr = lab.until_some("it responds", final_error).await;
    assert!(stderr.contains("are decrypted and would be readable"), "{stderr}");

    // What is ignored stays there.
    let put = |text| lab.works(&["config", "put", "vault", "open", "--text", text, "--timeout", "60s"]);
    lab.works(&["config", "policy", "vault", "ignore=[\"password\"]"]);
    put("1");
    put("2");
    lab.works(&["config", "policy", "vault", "ignore=[]"]);
    let phase = async |lab: &Lab| Some(members(lab, "vault").await?["m1"].0.clone());
    lab.until("it counts as drift now", phase, "drifted".to_owned()).await;
    assert!(lab.run(&adopt).2.contains("are decrypted and would be readable"));

    put("3");
    lab.until("a plain version can be adopted", async |lab| Some(lab.run(&adopt).0), Some(0)).await;
    assert!(!lab.works(&["config", "get", "vault"]).contains("password"));
}

#[tokio::test]
async fn member_never_reveals_decrypted_files_under_another_set_name() {
    let Vault { mut lab, dir: _keys, .. } = Vault::new().await;
    lab.works(&["config", "rm", "vault"]);
    lab.works(&["config", "policy", "renamed", "drift=report"]);
    lab.stop_agent(0).await;
    let settings = lab.dir().join("m1.toml");
    let targets = format!("targets = {{ renamed = \"{}\" }}\nkeys =", text(&lab.set_dir(0, "vault")));
    fs::write(&settings, fs::read_to_string(&settings).expect("readable").replace("keys =", &targets))
        .expect("written");
    lab.start_machine(0);
    let adopt = ["config", "publish", "renamed", "--from-member", "m1"];
    let final_error = async |lab: &Lab| Some(lab.run(&adopt).2).filter(|stderr| !stderr.contains("LW0346"));
    let stderr = lab.until_some("it responds", final_error).await;
    assert!(stderr.contains("are decrypted and would be readable"), "{stderr}");
}
