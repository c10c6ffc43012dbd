//! Join tokens and access tokens.

use leaseward_raft_proto::tls::tokens::{Bearer, Invitation, spell};

pub(crate) fn run(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    let invitation = text.parse::<Invitation>().ok();
    if let Some(invitation) = &invitation {
        assert_eq!(invitation.reveal().parse::<Invitation>().ok().as_ref(), Some(invitation));
    }
    let bearer = Bearer::parse(text);
    if let Some(bearer) = &bearer {
        let secret = text.split('.').nth(1).expect("an access token has a secret");
        assert_eq!(spell(&bearer.name, secret), text, "an access token has one spelling");
        assert!(invitation.is_none(), "a token has one kind");
    }
    invitation.is_some() || bearer.is_some()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let (secret, pin) = ("01".repeat(16), "ab".repeat(32));
    let tokens =
        [format!("lw1.alfa.{secret}.{pin}"), format!(" lw1.web-1.{secret}.{pin}\n"), format!("lwt1.{secret}.admin")];
    tokens.map(String::into_bytes).into()
}
