//! The keys of encrypted backups, in the formats of [age](https://age-encryption.org).

#![expect(deprecated, reason = "age-keygen writes X25519 keys unless it is given -pq")]

use std::fmt;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use age::secrecy::ExposeSecret as _;
use age::{Decryptor, EncryptError, Encryptor, pq, x25519};
use ring::agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral};
use ring::rand::SystemRandom;

use crate::error::{BackupError, refuse_secret};

const PRIVATE_KEY_PREFIX: &str = "AGE-SECRET-KEY-";
/// The digits of Bech32, each of which stands for five bits.
const BECH32_DIGITS: &str = "qpzry9x8gf2tvdw0s3jn54khce6mua7l";

/// A public key that a backup is encrypted to. It is parsed from its text, `age1...`.
#[derive(Clone)]
pub struct Recipient {
    text: String,
    key: Arc<dyn age::Recipient + Send + Sync>,
}

/// A private key that decrypts backups. It is parsed from its text, `AGE-SECRET-KEY-...`.
#[derive(Clone)]
pub struct Identity {
    key: Arc<dyn age::Identity + Send + Sync>,
    recipient: Recipient,
}

impl Recipient {
    /// Reads a file with one public key per line. Empty lines and those with `#` first are ignored.
    ///
    /// # Errors
    /// [`BackupError::Local`] if it can't be read; [`BackupError::Refused`] if it has no key, or a
    /// line that is not a key.
    pub fn read_file(path: &Path) -> Result<Vec<Self>, BackupError> {
        read_keys(path)
    }

    /// Checks that one backup can be encrypted to all of these keys.
    ///
    /// # Errors
    /// [`BackupError::Refused`] if some are post-quantum keys and others are not.
    pub fn check_together(all: &[Self]) -> Result<(), BackupError> {
        if all.len() < 2 { Ok(()) } else { encrypt(all, &[]).map(drop) }
    }

    fn new(key: impl age::Recipient + fmt::Display + Send + Sync + 'static) -> Self {
        Self { text: key.to_string(), key: Arc::new(key) }
    }
}

impl Identity {
    /// Reads the private keys of a file that `age-keygen` or [`Identity::create_file`] wrote.
    ///
    /// # Errors
    /// As [`Recipient::read_file`].
    pub fn read_file(path: &Path) -> Result<Vec<Self>, BackupError> {
        read_keys(path)
    }

    /// Generates a key and writes it to a new file that only its owner can read.
    ///
    /// # Errors
    /// [`BackupError::Local`] if the file exists or can't be written.
    pub fn create_file(path: &Path) -> Result<Self, BackupError> {
        let key = x25519::Identity::generate();
        let write = || {
            let mut file = std::fs::File::options();
            let mut file = file.write(true).create_new(true).mode(0o600).open(path)?;
            writeln!(file, "# public key: {}", key.to_public())?;
            writeln!(file, "{}", key.to_string().expose_secret())?;
            file.sync_all()
        };
        let what = format!("creation of {}", path.display());
        write().map_err(|error| BackupError::local(&what, &error))?;
        Ok(Self { recipient: Recipient::new(key.to_public()), key: Arc::new(key) })
    }

    /// Its public key.
    #[must_use]
    pub fn recipient(&self) -> Recipient {
        self.recipient.clone()
    }
}

// The errors never repeat the text, because it may be a private key.
impl FromStr for Recipient {
    type Err = BackupError;

    fn from_str(text: &str) -> Result<Self, BackupError> {
        let classic = text.parse::<x25519::Recipient>().map(Self::new);
        if let Ok(recipient) = &classic {
            check_order(&recipient.text)?;
        }
        match classic.or_else(|_| text.parse::<pq::Recipient>().map(Self::new)) {
            Ok(recipient) => Ok(recipient),
            _ if text.starts_with(PRIVATE_KEY_PREFIX) => {
                Err(refused("this is a private key; give its public key, which begins with age1"))
            }
            _ => Err(refused("this is not a valid public key of age, which begins with age1")),
        }
    }
}

impl FromStr for Identity {
    type Err = BackupError;

    fn from_str(text: &str) -> Result<Self, BackupError> {
        if let Ok(key) = text.parse::<x25519::Identity>() {
            return Ok(Self { recipient: Recipient::new(key.to_public()), key: Arc::new(key) });
        }
        let key = text.parse::<pq::Identity>().map_err(|_| {
            refused(&format!(
                "this is not a valid private key, which begins with {PRIVATE_KEY_PREFIX}"
            ))
        })?;
        Ok(Self { recipient: Recipient::new(key.to_public()), key: Arc::new(key) })
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the private key of {}", self.recipient)
    }
}

/// Refuses an X25519 key of low order, because age panics when it encrypts to one. `text` is a valid
/// key in lower case. For post-quantum keys, age makes this check itself.
fn check_order(text: &str) -> Result<(), BackupError> {
    let digits = text.chars().skip("age1".len()).filter_map(|digit| BECH32_DIGITS.find(digit));
    let bits = digits.flat_map(|digit| (0..5).rev().map(move |at| ((digit >> at) & 1) as u8));
    let mut key = [0_u8; 32];
    for (at, bit) in bits.take(8 * key.len()).enumerate() {
        key[at / 8] |= bit << (7 - at % 8);
    }
    let secret = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new())
        .map_err(|_| BackupError::Local("the system has no random numbers".to_owned()))?;
    agree_ephemeral(secret, &UnparsedPublicKey::new(&X25519, key), |_| ()).map_err(|_| {
        refused("this is not a valid public key: it has a low order, so no private key fits it")
    })
}

/// Returns a complete file of age.
pub(super) fn encrypt(recipients: &[Recipient], plain: &[u8]) -> Result<Vec<u8>, BackupError> {
    let keys = recipients.iter().map(|it| &*it.key as &dyn age::Recipient);
    let encryptor = Encryptor::with_recipients(keys).map_err(|error| match error {
        EncryptError::IncompatibleRecipients { .. } => {
            refused("backup refused: either all or none of its public keys must be post-quantum")
        }
        other => BackupError::Local(format!("encryption failed: {other:?}")),
    })?;
    let write = || -> io::Result<_> {
        let mut writer = encryptor.wrap_output(Vec::with_capacity(plain.len() + 512))?;
        writer.write_all(plain)?;
        writer.finish()
    };
    write().map_err(|error| BackupError::local("encryption", &error))
}

/// `None` if no identity fits, or if a byte was changed.
pub(super) fn decrypt(identities: &[Identity], encrypted: &[u8]) -> Option<Vec<u8>> {
    let keys = identities.iter().map(|it| &*it.key as &dyn age::Identity);
    let mut reader = Decryptor::new_buffered(encrypted).ok()?.decrypt(keys).ok()?;
    let mut plain = Vec::with_capacity(encrypted.len());
    reader.read_to_end(&mut plain).ok().map(|_| plain)
}

fn read_keys<K: FromStr<Err = BackupError>>(path: &Path) -> Result<Vec<K>, BackupError> {
    refuse_secret(path)?;
    let name = path.display().to_string();
    let text = atoll_text::read_file_lossy(path);
    let text = text.map_err(|error| BackupError::local(&format!("read of {name}"), &error))?;
    parse_keys(&text).map_err(|why| refused(&format!("{name}: {why}")))
}

fn parse_keys<K: FromStr<Err = BackupError>>(text: &str) -> Result<Vec<K>, String> {
    let lines = (1_u64..).zip(text.lines().map(str::trim));
    let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let keys = lines.map(|(at, line)| line.parse().map_err(|why| format!("line {at}: {why}")));
    let keys = keys.collect::<Result<Vec<K>, _>>()?;
    if keys.is_empty() { Err("the file has no key".to_owned()) } else { Ok(keys) }
}

fn refused(text: &str) -> BackupError {
    BackupError::Refused(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_files_may_have_comments_and_either_kind_of_key() {
        let (classic, quantum) = (x25519::Identity::generate(), pq::Identity::generate());
        let secrets = [classic.to_string(), quantum.to_string()];
        let [one, other] = secrets.each_ref().map(|it| it.expose_secret());
        let text = format!("\u{feff}# created: today\r\n{one}\r\n\r\n{other} \r\n");
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: Vec<u8>| {
            std::fs::write(&file, bytes).unwrap();
            Identity::read_file(file.path()).unwrap()
        };
        let identities = read(text.clone().into());
        assert_eq!(read(text.encode_utf16().flat_map(u16::to_le_bytes).collect()).len(), 2);
        assert_eq!(read(text.replace('\n', "").into()).len(), 2);
        assert_eq!(read(text.repeat(2).into()).len(), 4);
        assert_eq!(read([b"# M\xfcller\n", one.as_bytes()].concat()).len(), 1);
        let public = format!("{}\n{}", classic.to_public(), quantum.to_public());
        let recipients = parse_keys::<Recipient>(&public).unwrap();
        for at in 0..2 {
            let encrypted = encrypt(&recipients[at..=at], b"secret").unwrap();
            assert_eq!(decrypt(&identities, &encrypted).unwrap(), b"secret");
            assert_eq!(decrypt(&identities[1 - at..=1 - at], &encrypted), None);
        }
        assert!(Recipient::check_together(&recipients).is_err());
        let why = parse_keys::<Recipient>(&format!("#\n{one}")).unwrap_err();
        assert!(why.starts_with("line 2: this is a private key") && !why.contains(one), "{why}");
        assert!(parse_keys::<Identity>(&public).is_err() && parse_keys::<Identity>("#").is_err());
    }

    #[test]
    fn fuzz_public_keys() {
        let sample = format!("# mine\n{}\n", x25519::Identity::generate().to_public());
        atoll_fuzz::check_text(&[&sample], parse_keys::<Recipient>);
    }
}
