//! Encrypts the CA for a backup, and decrypts it after a restore. The format is age (<https://age-encryption.org>), and
//! the plaintext is what `cert export-ca` writes.
//!
//! Invariant: no error quotes a passphrase or a key.

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use age::secrecy::SecretString;
use age::{Decryptor, Encryptor, Identity, IdentityFile, Recipient, scrypt};
use leaseward_raft::tls::{Signer, TlsFiles};
use leaseward_state::Code;
use leaseward_state::tls::Authority;

use crate::output::diagnostic::Diagnostic;

/// scrypt's cost, as a power of two. It takes 128 MiB, which a voter can spare for a moment.
const WORK_FACTOR: u8 = 17;

/// The highest cost that is accepted. The library's own limit follows the load of the machine.
const WORK_FACTOR_MAX: u8 = 22;

/// Anyone who has the backup can try passphrases without limit.
const PASSPHRASE_CHARS_MIN: usize = 12;

/// What the CA is encrypted with.
#[derive(Debug, Clone)]
pub(crate) enum CaLock {
    PublicKeys(Vec<String>),
    PassphraseFile(PathBuf),
}

impl CaLock {
    /// Returns `None` if the backup is to have no CA.
    pub(crate) fn from_options(public_keys: &[String], passphrase_file: Option<&Path>) -> Option<Self> {
        match passphrase_file {
            Some(file) => Some(Self::PassphraseFile(file.to_owned())),
            None => (!public_keys.is_empty()).then(|| Self::PublicKeys(public_keys.to_vec())),
        }
    }

    /// Reads the passphrase or parses the keys. A pipe can be read only once, so a command does this once.
    pub(crate) fn load(&self) -> Result<Sealer, Diagnostic> {
        let file = match self {
            Self::PublicKeys(keys) => {
                return keys.iter().map(|key| public_key(key)).collect::<Result<_, _>>().map(Sealer);
            }
            Self::PassphraseFile(file) => file,
        };
        let text = read(file)?;
        if first_line(&text).chars().count() < PASSPHRASE_CHARS_MIN {
            let message =
                format!("the passphrase in {} has fewer than {PASSPHRASE_CHARS_MIN} characters", file.display());
            return Err(Diagnostic::new(Code::BadValue, message).hint("put a long passphrase on the file's first line"));
        }
        if text.contains("AGE-SECRET-KEY-") {
            let message = format!("{} holds an age identity, and not a passphrase", file.display());
            return Err(Diagnostic::new(Code::BadValue, message).hint("give its public key as a recipient instead"));
        }
        let mut recipient = scrypt::Recipient::new(SecretString::from(first_line(&text)));
        recipient.set_work_factor(WORK_FACTOR);
        Ok(Sealer(vec![Box::new(recipient)]))
    }
}

/// The recipients of an encrypted CA.
pub(crate) struct Sealer(Vec<Box<dyn Recipient + Send>>);

impl Sealer {
    /// Checks that age accepts these recipients together.
    pub(crate) fn check(&self) -> Result<(), Diagnostic> {
        // One recipient always works, and a passphrase would take a second.
        if self.0.len() < 2 {
            return Ok(());
        }
        self.encryptor().map(drop).map_err(|_| {
            Diagnostic::new(
                Code::BadValue,
                "the recipients of the CA mix post-quantum and other keys, which age refuses",
            )
            .hint("use keys of one kind")
        })
    }

    fn encryptor(&self) -> std::io::Result<Encryptor> {
        let recipients = self.0.iter().map(|recipient| recipient.as_ref() as &dyn Recipient);
        Encryptor::with_recipients(recipients).map_err(std::io::Error::other)
    }

    /// Encrypts a CA with its key from this node's files. Blocks for up to a second.
    pub(crate) fn seal(&self, files: &TlsFiles, ca: &Authority) -> Result<Vec<u8>, Diagnostic> {
        let signer = files.signer(ca)?.ok_or_else(|| {
            Diagnostic::new(
                Code::NotFound,
                format!("{} does not hold the key of the cluster's CA", files.dir.display()),
            )
            .hint("run this command as root on a voter or witness of that cluster")
        })?;
        let encrypt = || {
            let mut writer = self.encryptor()?.wrap_output(Vec::new())?;
            writer.write_all(signer.export().as_bytes())?;
            writer.finish()
        };
        encrypt().map_err(|error| Diagnostic::new(Code::BadValue, format!("cannot encrypt the CA: {error}")))
    }
}

#[expect(deprecated, reason = "X25519 keys are what most installed versions of age-keygen create")]
fn public_key(text: &str) -> Result<Box<dyn Recipient + Send>, Diagnostic> {
    if let Ok(key) = text.trim().parse::<age::pq::Recipient>() {
        return Ok(Box::new(key));
    }
    // The text may be a private key that was pasted by mistake.
    let key = text.trim().parse::<age::x25519::Recipient>().map_err(|_| {
        Diagnostic::new(Code::BadValue, "a recipient of the CA is not an age public key, which starts with age1")
            .hint("age-keygen -y KEY_FILE      print the public key of an identity")
    })?;
    Ok(Box::new(key))
}

/// Decrypts a backup's CA. `secret` holds the passphrase or the age identity, whichever the CA was encrypted for.
pub(crate) fn unseal(sealed: &[u8], secret: &Path) -> Result<Signer, Diagnostic> {
    let damaged =
        |reason: String| Diagnostic::new(Code::CorruptBackup, format!("cannot read the backup's CA: {reason}"));
    let text = read(secret)?;
    let decryptor = Decryptor::new_buffered(sealed).map_err(|error| damaged(error.to_string()))?;
    let secret_kind = if decryptor.is_scrypt() { "passphrase" } else { "age identity" };
    let wrong_secret = || {
        Diagnostic::new(Code::BadCertificate, format!("{} does not unlock the backup's CA", secret.display()))
            .hint(format!("--ca-unlock FILE      pass a file with the {secret_kind} that the CA was encrypted for"))
    };

    let identities: Vec<Box<dyn Identity + Send + Sync>> = if decryptor.is_scrypt() {
        let mut identity = scrypt::Identity::new(SecretString::from(first_line(&text)));
        identity.set_max_work_factor(WORK_FACTOR_MAX);
        vec![Box::new(identity)]
    } else {
        IdentityFile::from_buffer(text.as_bytes())
            .ok()
            .and_then(|file| file.into_identities().ok())
            .ok_or_else(wrong_secret)?
    };
    let identities = identities.iter().map(|identity| identity.as_ref() as &dyn Identity);
    let mut pem = Vec::new();
    let mut reader = decryptor.decrypt(identities).map_err(|_| wrong_secret())?;
    reader.read_to_end(&mut pem).map_err(|error| damaged(error.to_string()))?;
    Ok(Signer::import(&pem, &pem)?)
}

fn read(file: &Path) -> Result<String, Diagnostic> {
    leaseward_os::read_text(file)
        .map_err(|error| Diagnostic::new(Code::LocalFile, format!("cannot read {}: {error}", file.display())))
}

/// An editor's line ending is not part of a passphrase.
fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret as _;

    use super::*;

    #[test]
    fn mixed_kinds_of_recipient_are_refused() {
        let classic = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p".to_owned();
        let check = |other: String| CaLock::PublicKeys(vec![classic.clone(), other]).load().unwrap().check();
        assert!(
            check(classic.clone()).is_ok() && check(age::pq::Identity::generate().to_public().to_string()).is_err()
        );
    }

    #[test]
    fn only_the_right_secret_unlocks_the_ca() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name)
        };
        let (files, ca, identity) =
            (TlsFiles::in_dir(dir.path()), Signer::generate().unwrap(), age::pq::Identity::generate());
        files.save_signer(&ca).unwrap();
        let key = file("key", &format!("# a comment\n{}\n", identity.to_string().expose_secret()));
        let (written, typed) = (file("written", "correct horse battery\r\n"), file("typed", "correct horse battery"));

        let locks = [CaLock::PublicKeys(vec![identity.to_public().to_string()]), CaLock::PassphraseFile(written)];
        for (lock, (right, wrong_secret)) in locks.iter().zip([(&key, &typed), (&typed, &key)]) {
            let sealed = lock.load().unwrap().seal(&files, ca.authority()).unwrap();
            assert!(!String::from_utf8_lossy(&sealed).contains("PRIVATE KEY"));
            assert_eq!(unseal(&sealed, right).unwrap().export(), ca.export());
            assert_eq!(unseal(&sealed, wrong_secret).err().unwrap().code, Code::BadCertificate.as_str());
        }

        let private = identity.to_string().expose_secret().to_owned();
        let mistakes = [
            CaLock::PublicKeys(vec![private]),
            CaLock::PassphraseFile(key),
            CaLock::PassphraseFile(file("a", "short")),
        ];
        for lock in mistakes {
            let error = lock.load().err().unwrap();
            assert!(error.code == Code::BadValue.as_str() && !error.message().contains("AGE-SECRET"), "{error}");
        }
    }
}
