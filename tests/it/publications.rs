//! No config version is committed without its content, and one that was does not prevent backups.

use std::fs;

use leaseward_raft::net::wire::RpcRequest;
use leaseward_state::command::PublishSet;
use leaseward_state::config::delta::InlineDelta;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::config::{Chunk, Digest, Manifest, ManifestEntry, ManifestNode};
use leaseward_state::{Command, SetName};
use leaseward_sync::digest_of;
use leaseward_sync::format::manifest;
use leaseward_tests::{Lab, Plan, WAIT_MAX};
use serde_json::{Value, json};

fn publish(set: &str, manifest: Digest, delta: Option<InlineDelta>) -> Command {
    let set = PublishSet { set: SetName::new(set).expect("a name"), parent: None, manifest, files: 0, bytes: 0, delta };
    Command::Publish { sets: vec![set], author: "test".into(), message: String::new() }
}

async fn store(lab: &Lab, bytes: &[u8]) -> Digest {
    lab.client_of(0)
        .ask(&RpcRequest::PutBlobs(vec![(digest_of(bytes), bytes.to_vec())]), WAIT_MAX)
        .await
        .expect("stored");
    digest_of(bytes)
}

/// Stores the manifest of one file, without the file.
async fn store_manifest(lab: &Lab, text: &[u8]) -> Digest {
    let chunks = vec![Chunk { digest: digest_of(text), size: text.len() as u32 }];
    let node = ManifestNode::File { mode: 0o644, digest: digest_of(text), size: text.len() as u64, chunks };
    let entries = vec![ManifestEntry { path: "file".into(), node }];
    store(lab, &manifest::encode(&Manifest { entries, ..Manifest::default() })).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_cannot_publish_what_the_api_would_refuse() {
    let mut lab = Lab::start(Plan::default()).await;
    let tree = store_manifest(&lab, b"plain").await;
    let nested = Command::Atomic { conditions: Vec::new(), commands: vec![publish("app", tree, None)] };
    let delta = InlineDelta { base: 0, bytes: vec![1, 2, 3].into() };
    for voter in 0..3 {
        for (command, code) in [
            (publish("app", Digest([7; 32]), None), "LW0801"),
            (nested.clone(), "LW0801"),
            (publish("app", tree, Some(delta.clone())), "LW0810"),
        ] {
            assert_eq!(lab.client_of(voter).write(command).await.expect_err(code).code(), code);
        }
    }
    store(&lab, b"plain").await;
    let (client, spec) =
        (lab.client_of(0), Box::new(SetSpec { key: Some("0123456789abcdef".into()), ..SetSpec::default() }));
    client
        .write(Command::PutSet { set: SetName::new("secret").expect("a name"), spec, if_version: None })
        .await
        .expect("defined");
    assert_eq!(client.write(publish("secret", tree, None)).await.expect_err("it is plain").code(), "LW0101");

    client.write(nested).await.expect("its content is there now");
    lab.kill_voter(0);
    lab.leader().await;
    assert_eq!(lab.works(&["config", "get", "app", "file"]), "plain");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_omits_and_names_versions_without_content() {
    let mut lab = Lab::start(Plan::default()).await;
    store(&lab, b"good").await;
    lab.client().write(publish("app", store_manifest(&lab, b"good").await, None)).await.expect("published");
    lab.commit_unvalidated(publish("app", store_manifest(&lab, b"missing").await, None)).await;
    lab.commit_unvalidated(publish("ghost", Digest([7; 32]), None)).await;
    let [file, data] = [lab.dir().join("all.lwb"), lab.voter_data(0)].map(|path| path.display().to_string());
    for verb in ["create", "verify"] {
        let (exit, output, error) = lab.run(&["backup", verb, &file, "-o", "json"]);
        assert!(exit == Some(1) && error.contains("LW0801"), "{exit:?}: {error}");
        let backup: Value = serde_json::from_str(&output).expect("JSON");
        assert_eq!(backup["omitted"], json!(["app v2", "ghost v1"]));
    }
    (0..3).for_each(|voter| lab.kill_voter(voter));
    fs::remove_dir_all(&data).expect("removed");
    lab.works(&["backup", "restore", &file, "--to", &data]);
    lab.start_voter(0);
    lab.leader().await;
    assert_eq!(lab.works(&["config", "get", "app", "file"]), "good");
    assert!(!lab.works(&["backup", "create", &file, "--force"]).contains("omitted"));
}
