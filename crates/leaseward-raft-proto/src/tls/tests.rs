//! Handshakes between real credentials.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use leaseward_state::tls::MachineRole::{self, Member, Voter};
use leaseward_state::tls::{Subject, TlsMode, Trust};
use leaseward_state::{Code, MachineName, Revision};

use super::*;
use crate::runtime::clock::wall_millis;

const DAY: u64 = 86_400_000;

fn trust(ca: &Signer) -> Trust {
    Trust { cluster: "prod".into(), lifetime_ms: 30 * DAY, current: Some(ca.authority().clone()), ..Trust::default() }
}

fn machine(issuer: &Signer, trust: &Trust, role: MachineRole, issued: u64) -> (Tls, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let files = TlsFiles::in_dir(dir.path());
    let public = files.pending_key().unwrap().public();
    let subject = Subject { key: Key::id_of(&public).unwrap(), name: MachineName::new("a").unwrap(), role };
    files.install(trust, &issuer.issue(trust, &subject, &public, &BTreeSet::new(), issued).unwrap()).unwrap();
    (Tls::open(files, false).unwrap(), dir)
}

/// Returns the client's role as the server sees it, or the code with which either side refuses.
async fn handshake(client: &ClientTls, server: &Tls) -> Result<Option<MachineRole>, Code> {
    let (near, far) = tokio::io::duplex(1 << 16);
    let server = server.enrolled().unwrap();
    let (connected, accepted) = tokio::join!(client.connect(Port::Peer, "test", near), server.accept(Port::Peer, far));
    connected.map_err(|error| TlsError::within(&error).unwrap().code)?;
    Ok(accepted.unwrap().1.transpose().map_err(|error| error.code)?.map(|certificate| certificate.subject.role))
}

#[tokio::test]
async fn each_certificate_fault_has_its_own_code_in_both_directions() {
    let (ca, other, now) = (Signer::generate().unwrap(), Signer::generate().unwrap(), wall_millis());
    let (good, _dir) = machine(&ca, &trust(&ca), Voter, now);
    for (issuer, cluster, issued, expected) in [
        (&ca, "prod", now, Ok(Some(Voter))),
        (&ca, "prod", now + DAY / 2, Ok(Some(Voter))),
        (&other, "prod", now, Err(Code::WrongCa)),
        (&ca, "test", now, Err(Code::WrongCa)),
        (&ca, "prod", now - 31 * DAY, Err(Code::CertificateExpired)),
        (&ca, "prod", now + 2 * DAY, Err(Code::ClockSkew)),
    ] {
        let (peer, _dir) = machine(issuer, &Trust { cluster: cluster.into(), ..trust(&ca) }, Voter, issued);
        assert_eq!(handshake(&peer.enrolled().unwrap().client, &good).await, expected);
        assert_eq!(handshake(&good.enrolled().unwrap().client, &peer).await, expected);
    }
}

#[tokio::test]
async fn a_member_cannot_pose_as_a_node() {
    let ca = Signer::generate().unwrap();
    let (member, dir) = machine(&ca, &trust(&ca), Member, wall_millis());
    for client in [ClientTls::pinned(ca.authority().id), ClientTls::from_ca_file(&dir.path().join("ca.pem")).unwrap()] {
        assert_eq!(handshake(&client, &member).await, Err(Code::BadCertificate));
    }
}

#[tokio::test]
async fn sending_the_pinned_ca_is_not_enough() {
    let (ca, other) = (Signer::generate().unwrap(), Signer::generate().unwrap());
    let (impostor, dir) = machine(&other, &trust(&other), Voter, wall_millis());
    let chain = std::fs::read_to_string(dir.path().join("cert.pem")).unwrap() + &to_pem(&ca.authority().chain);
    impostor.with_files(move |files| files.save_certificate(&chain)).await.unwrap();
    assert_eq!(handshake(&ClientTls::pinned(ca.authority().id), &impostor).await, Err(Code::WrongCa));
    assert_eq!(handshake(&ClientTls::pinned(other.authority().id), &impostor).await, Ok(None));
}

#[tokio::test]
async fn after_rotations_old_clients_work_and_old_machine_certificates_do_not() {
    let mut ca = Signer::generate().unwrap();
    let (old, dir) = machine(&ca, &trust(&ca), Member, wall_millis());
    let client = ClientTls::from_ca_file(&dir.path().join("ca.pem")).unwrap();
    for _ in 0..crate::limits::CA_CHAIN_MAX {
        ca = Signer::generate().unwrap().succeeding(&ca).unwrap();
        assert_eq!(authority_chain(ca.authority()).len(), 1, "the expiry of an earlier CA does not count");
        let (node, _dir) = machine(&ca, &trust(&ca), Voter, wall_millis());
        assert_eq!(handshake(&client, &node).await, Ok(None));
        assert_eq!(handshake(&ClientTls::pinned(ca.authority().id), &node).await, Ok(None));
        assert_eq!(handshake(&old.enrolled().unwrap().client, &node).await, Err(Code::WrongCa));
    }
}

#[tokio::test]
async fn damaged_files_and_older_policies_change_nothing() {
    let ca = Signer::generate().unwrap();
    let required = Trust { revision: Revision(9), mode: TlsMode::Require, ..trust(&ca) };
    let (tls, dir) = machine(&ca, &required, Voter, wall_millis());
    assert_eq!(dir.path().join("key.pem").metadata().unwrap().permissions().mode() & 0o777, 0o600);
    tls.adopt(Arc::new(Trust { revision: Revision(8), ..trust(&ca) })).await.unwrap();
    std::fs::write(dir.path().join("key.pem"), Key::generate().unwrap().to_pem()).unwrap();
    assert_eq!(tls.reload().await.err().unwrap().code, Code::BadCertificate);
    assert_eq!(tls.mode(), Some(TlsMode::Require));
    assert_eq!(handshake(&ClientTls::pinned(ca.authority().id), &tls).await, Ok(None));
}

#[test]
fn ca_with_an_unsupported_subject_oid_is_refused() {
    let ca = Signer::generate().unwrap();
    let mut der = ca.authority().certificate.clone();
    // Replaces the subject's 2.5.4.3 (CN) with 2.999.3.
    let at = der.windows(5).rposition(|bytes| bytes == [6, 3, 0x55, 4, 3]).unwrap();
    der[at + 2..at + 4].copy_from_slice(&[0x88, 0x37]);
    let imported = Signer::import(to_pem([&der]).as_bytes(), ca.key.to_pem().as_bytes());
    assert!(imported.is_err_and(|error| error.why.contains("unsupported OID")));
}

#[test]
fn ca_is_imported_or_refused_whatever_its_subject_contains() {
    const UTF8: u8 = 0x0c;
    const PRINTABLE: u8 = 0x13;
    let ca = Signer::generate().unwrap();
    let import = |tag: u8, byte: u8| {
        let mut der = ca.authority().certificate.clone();
        // Replaces the string type and the first character of the subject's CN.
        let at = der.windows(9).rposition(|bytes| bytes == b"Leaseward").unwrap();
        (der[at - 2], der[at]) = (tag, byte);
        Signer::import(to_pem([&der]).as_bytes(), ca.key.to_pem().as_bytes())
    };

    // This range holds every string type.
    for tag in UTF8..=0x1e {
        for byte in 0..=u8::MAX {
            let imported = import(tag, byte).is_ok();
            assert!(imported || !(byte.is_ascii_alphanumeric() && [UTF8, PRINTABLE].contains(&tag)), "{tag} {byte}");
        }
    }
    assert!(import(UTF8, b'?').is_ok());
    assert!(import(PRINTABLE, b'?').is_err_and(|error| error.why.contains("UTF8String")));
}
