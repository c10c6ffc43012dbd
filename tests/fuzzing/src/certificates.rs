//! Machine certificates, CA chains and keys, in DER and in PEM.

use base64::prelude::{BASE64_STANDARD, Engine};
use leaseward_postgres::fuzz_database_certificate;
use leaseward_raft_proto::tls::{Key, Signer, authority_chain, lacks_root, parse_certificate, to_pem};
use leaseward_state::config::Digest;
use leaseward_state::tls::Authority;

const CA: &[u8] = include_bytes!("../seeds/ca.der");
const MACHINE: &[u8] = include_bytes!("../seeds/machine.der");

/// Returns the Ed25519 key of both certificates, in PKCS #8.
fn key() -> String {
    let header = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
    let der = [header.as_slice(), &[7; 32]].concat();
    format!("-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n", BASE64_STANDARD.encode(der))
}

fn authority(der: &[u8]) -> Authority {
    Authority { id: Digest([0; 32]), certificate: der.to_vec(), chain: vec![der.to_vec(), CA.to_vec()] }
}

pub(crate) fn run(bytes: &[u8]) -> bool {
    fuzz_database_certificate(bytes, CA);
    let machine = parse_certificate(bytes);
    if let Some(machine) = &machine {
        assert!(!machine.cluster.contains('/'), "an identity has three parts");
        let _ = Key::id_of(&machine.public_key);
    }
    let ca = authority(bytes);
    let chain = authority_chain(&ca);
    assert!(chain.len() <= 1 + ca.chain.len(), "a chain uses each issuer once");
    assert!(machine.is_none_or(|machine| machine.expires == chain[0].expires), "the parsers disagree on the expiry");
    // Few mutations of base64 leave valid DER, so the input is also wrapped.
    import(&to_pem(&ca.chain));
    import(&String::from_utf8_lossy(bytes));
    Signer::new(authority(CA), bytes).is_ok() || !chain.is_empty()
}

/// An import depends on the date, so its result does not decide whether an input counts as accepted.
fn import(pem: &str) {
    let _ = lacks_root(pem);
    if let Ok(signer) = Signer::import(pem.as_bytes(), key().as_bytes()) {
        assert_eq!(Key::id_of(&signer.key.public()).ok(), Some(signer.authority().id), "the pin names another key");
        assert!(Signer::new(signer.authority().clone(), signer.export().as_bytes()).is_ok(), "an export is unusable");
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    vec![CA.to_vec(), MACHINE.to_vec(), (to_pem([&CA.to_vec()]) + &key()).into_bytes()]
}
