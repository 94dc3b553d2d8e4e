//! Encrypts and decrypts files in the age format.
//!
//! Invariants:
//! - A file is decrypted each time that it is read, so there is no decrypted copy on disk.
//! - No message repeats what may be a secret key.

use super::Location;
use crate::args::path;
use crate::exit::Error;
use crate::stdin;
use age::armor::ArmoredReader;
use age::stream::StreamWriter;
use age::{DecryptError, Decryptor, Encryptor, IdentityFile, Recipient};
use clap::Args;
use parking_lot::Mutex;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::PathBuf;
use std::sync::Arc;

const MAGIC: [&[u8]; 2] = [b"age-encryption.org/", b"-----BEGIN AGE ENCRYPTED FILE-----"];
const MAX_IDENTITY_BYTES: u64 = 16 << 20;

pub(crate) type Keys = Vec<Box<dyn age::Identity + Send + Sync>>;

#[derive(Args, Debug, Default, PartialEq)]
pub(crate) struct Recipients {
    /// Encrypt the file with age, to this public key (age1...); repeat it for several
    // Not parsed by clap, whose errors would repeat a secret key.
    #[arg(long, value_name = "RECIPIENT", value_delimiter = ',')]
    encrypt_to: Vec<String>,
}

#[derive(Args, Debug, Default, PartialEq)]
pub(crate) struct Identities {
    /// Decrypt the file with a secret key from this file, as age-keygen writes it; repeat it for several
    #[arg(long, value_name = "FILE", value_parser = path())]
    identity: Vec<PathBuf>,
}

impl Recipients {
    pub(crate) fn is_empty(&self) -> bool {
        self.encrypt_to.is_empty()
    }

    /// Tells whether two files have the same recipients. 0 without any.
    pub(crate) fn fingerprint(&self) -> u64 {
        let hashes =
            self.encrypt_to.iter().map(|it| xxhash_rust::xxh3::xxh3_64(it.trim().as_bytes()));
        hashes.fold(0, u64::wrapping_add)
    }

    pub(crate) fn cipher(&self, file: &Location) -> Result<Option<Cipher>, Error> {
        if self.is_empty() {
            if file.to_string().to_lowercase().ends_with(".age") {
                return Err(Error::Usage(format!(
                    "{file} would not be encrypted: give --encrypt-to, or a name without .age"
                )));
            }
            return Ok(None);
        }
        #[allow(deprecated, reason = "age-keygen makes X25519 keys by default")]
        let parse = |text: &str| -> Option<Box<dyn Recipient>> {
            match text.parse::<age::x25519::Recipient>() {
                Ok(classic) => Some(Box::new(classic)),
                Err(_) => Some(Box::new(text.parse::<age::pq::Recipient>().ok()?)),
            }
        };
        let invalid = |why: &str| Error::Usage(format!("invalid --encrypt-to: {why}"));
        let all: Option<Vec<_>> = self.encrypt_to.iter().map(|it| parse(it.trim())).collect();
        let all = all.ok_or_else(|| {
            invalid("give a public key that starts with age1, as `age-keygen -y FILE` prints it")
        })?;
        let encryptor = Encryptor::with_recipients(all.iter().map(|it| &**it))
            .map_err(|error| invalid(&error.to_string()))?;
        let output = Output::default();
        let stream = encryptor
            .wrap_output(output.clone())
            .map_err(|error| Error::io("cannot encrypt", &error))?;
        Ok(Some(Cipher { stream, output }))
    }
}

/// The encrypted bytes that have not been passed on.
#[derive(Clone, Default)]
struct Output(Arc<Mutex<Vec<u8>>>);

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) struct Cipher {
    stream: StreamWriter<Output>,
    output: Output,
}

impl Cipher {
    pub(crate) fn encrypt(&mut self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        self.stream.write_all(bytes).map(|()| std::mem::take(&mut *self.output.0.lock()))
    }

    /// Without these last bytes, the file does not decrypt.
    pub(crate) fn finish(self) -> io::Result<Vec<u8>> {
        self.stream.finish().map(|it| std::mem::take(&mut *it.0.lock()))
    }
}

impl Identities {
    pub(crate) fn load(&self) -> Result<Keys, Error> {
        let mut keys = Keys::new();
        for path in &self.identity {
            if path.to_string_lossy().starts_with("AGE-SECRET-KEY-") {
                return Err(Error::Usage(
                    "--identity takes a file that holds the secret key, not the key itself"
                        .to_owned(),
                ));
            }
            stdin::claim_if_named(path, "the identity").map_err(Error::Usage)?;
            // A pasted key often has spaces around it, and an editor may add a byte order mark.
            let text =
                File::open(path).and_then(|it| io::read_to_string(it.take(MAX_IDENTITY_BYTES)));
            let text = text.map(|it| {
                Vec::from_iter(it.trim_start_matches('\u{feff}').lines().map(str::trim)).join("\n")
            });
            let file = text.and_then(|it| IdentityFile::from_buffer(it.as_bytes()));
            let found = file.and_then(|it| it.into_identities().map_err(io::Error::other));
            let found = found.and_then(|it| {
                if it.is_empty() { Err(io::Error::other("it holds no key")) } else { Ok(it) }
            });
            keys.extend(found.map_err(|error| {
                Error::Io(format!("cannot use --identity {}: {error}", path.display()))
            })?);
        }
        Ok(keys)
    }
}

pub(super) fn is_encrypted(head: &[u8]) -> bool {
    MAGIC.iter().any(|it| head.starts_with(it))
}

/// A file that can be read repeatedly. Errors are messages for the user.
pub(crate) struct Input {
    file: File,
    /// `None` unless it is encrypted.
    keys: Option<Keys>,
}

impl Input {
    pub(crate) fn new(file: File, keys: Keys) -> Result<Input, String> {
        let mut head = Vec::new();
        (&file).take(64).read_to_end(&mut head).map_err(|error| error.to_string())?;
        let input = Input { file, keys: is_encrypted(&head).then_some(keys) };
        drop(input.reader()?);
        Ok(input)
    }

    /// Reads the contents from their start. An earlier reader must no longer be used.
    pub(crate) fn reader(&self) -> Result<Box<dyn Read + '_>, String> {
        (&self.file).rewind().map_err(|error| error.to_string())?;
        let Some(keys) = &self.keys else { return Ok(Box::new(&self.file)) };
        decrypt(&self.file, keys)
    }
}

/// The plaintext of `input`. Errors are messages for the user.
pub(crate) fn decrypt<'r>(
    input: impl Read + 'r,
    keys: &Keys,
) -> Result<Box<dyn Read + 'r>, String> {
    match Decryptor::new_buffered(ArmoredReader::new(input))
        .and_then(|it| it.decrypt(keys.iter().map(|it| &**it as _)))
    {
        Ok(reader) => Ok(Box::new(reader)),
        Err(_) if keys.is_empty() => {
            Err("it is encrypted with age: give the file of its secret key with --identity"
                .to_owned())
        }
        Err(DecryptError::NoMatchingKeys) => {
            Err("it is encrypted to other keys than those of --identity".to_owned())
        }
        Err(error) => Err(format!("it cannot be decrypted: {error}")),
    }
}
