//! The token that a client sends: a fixed secret, or a file that may be rotated while the client runs.
//!
//! A rotation reaches the file and the stores at different moments, in either order. A token that has worked, or has just
//! changed, therefore gets a [`GRACE`] period in which rejected calls are retried.
//!
//! Invariant: a file that is missing or malformed never replaces the secret in use.

use base64::prelude::{BASE64_STANDARD, Engine};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use tonic::codegen::http::HeaderValue;

const REREAD_INTERVAL: Duration = Duration::from_secs(1);
/// Longer than `flaredb token rotate` waits for a store that is down, before it replaces the file.
const GRACE: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub(crate) enum Token {
    Fixed(HeaderValue),
    File(Arc<TokenFile>),
}

impl Token {
    pub(super) fn fixed(secret: &str) -> Result<Token, &'static str> {
        bearer(secret).map(Token::Fixed).ok_or(
            "a token is one word of visible ASCII characters: give only the secret, as `-o raw` prints it",
        )
    }

    pub(super) fn password(user: &str, password: &[u8]) -> Result<Token, &'static str> {
        let encoded = BASE64_STANDARD.encode([user.as_bytes(), password].join(&b':'));
        let header = HeaderValue::try_from(format!("Basic {encoded}")).ok();
        let mut header = header
            .filter(|_| !user.contains(':') && user.len() <= 128 && password.len() <= 512)
            .ok_or("a user name has at most 128 characters and no colon, and a password at most 512 bytes")?;
        header.set_sensitive(true);
        Ok(Token::Fixed(header))
    }

    pub(super) fn from_file(path: PathBuf) -> Result<Token, String> {
        let header = read(&path)?;
        // A pipe can be read only once.
        if !path.is_file() {
            return Ok(Token::Fixed(header));
        }
        let state =
            State { header, version: 0, read_at: Instant::now(), error: None, grace_ends: None };
        Ok(Token::File(Arc::new(TokenFile {
            path,
            state: Mutex::new(state),
            deserves_grace: AtomicBool::new(false),
        })))
    }

    /// The `authorization` header of a request that starts now.
    pub(crate) fn header(&self) -> HeaderValue {
        match self {
            Token::Fixed(header) => header.clone(),
            Token::File(file) => file.current(REREAD_INTERVAL).header.clone(),
        }
    }
}

#[derive(Debug)]
pub(crate) struct TokenFile {
    path: PathBuf,
    state: Mutex<State>,
    /// Whether the token has worked or changed since the last rejection.
    deserves_grace: AtomicBool,
}

#[derive(Debug)]
struct State {
    header: HeaderValue,
    version: u64,
    read_at: Instant,
    /// The error of the last read, if the file was unusable.
    error: Option<String>,
    grace_ends: Option<Instant>,
}

impl TokenFile {
    /// How often the secret has changed.
    pub(crate) fn version(&self) -> u64 {
        self.current(REREAD_INTERVAL).version
    }

    pub(crate) fn record_accepted(&self) {
        self.deserves_grace.store(true, Relaxed);
    }

    /// Reads the file after an `UNAUTHENTICATED`, and returns whether the call should be retried.
    pub(crate) fn record_rejected(&self) -> bool {
        let (mut state, now) = (self.current(Duration::ZERO), Instant::now());
        if self.deserves_grace.swap(false, Relaxed) {
            state.grace_ends = Some(now + GRACE);
        }
        state.grace_ends.is_some_and(|end| now < end)
    }

    fn current(&self, max_age: Duration) -> MutexGuard<'_, State> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.read_at.elapsed() < max_age {
            return state;
        }
        let read = read(&self.path);
        match &read {
            Ok(header) if *header != state.header => {
                (state.header, state.version) = (header.clone(), state.version + 1);
                self.deserves_grace.store(true, Relaxed);
            }
            Err(error) if state.error.as_ref() != Some(error) => {
                tracing::warn!(error, "the previous token stays in use");
            }
            _ => {}
        }
        (state.read_at, state.error) = (Instant::now(), read.err());
        state
    }
}

fn bearer(secret: &str) -> Option<HeaderValue> {
    let secret = secret.trim();
    let is_word =
        (1..=512).contains(&secret.len()) && secret.bytes().all(|byte| byte.is_ascii_graphic());
    let mut header = HeaderValue::try_from(format!("Bearer {secret}")).ok()?;
    header.set_sensitive(true);
    is_word.then_some(header)
}

fn read(path: &Path) -> Result<HeaderValue, String> {
    let unusable = |why: &str| {
        // The path may be a secret that was given to the wrong flag.
        let name = Some(path.display().to_string()).filter(|name| !name.starts_with("fdb_"));
        format!("cannot use the token file {}: {why}", name.unwrap_or_default())
    };
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(4096).read_to_end(&mut bytes));
    read.map_err(|error| unusable(&error.to_string()))?;
    let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let text = text.ok_or_else(|| unusable("it is not text: save it as UTF-8"))?;
    match text.trim_start_matches('\u{feff}').trim() {
        "" => Err(unusable("it is empty")),
        secret => bearer(secret).filter(|_| !secret.starts_with('{')).ok_or_else(|| {
            unusable("it must hold only the secret, as --save or `-o raw` writes it")
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use tokio::time::advance;

    #[tokio::test(start_paused = true)]
    async fn only_a_token_that_worked_or_changed_is_retried_and_a_bad_file_is_ignored() {
        let path = std::env::temp_dir().join(format!("flaredb-token-{}", uuid::Uuid::new_v4()));
        fs::write(&path, "old\n").unwrap();
        let token = Token::from_file(path.clone()).unwrap();
        let Token::File(file) = &token else {
            panic!("a regular file is read again");
        };
        assert!(!file.record_rejected());

        file.record_accepted();
        assert!(file.record_rejected() && file.record_rejected());
        advance(GRACE).await;
        assert!(!file.record_rejected());

        fs::write(&path, "new\n").unwrap();
        assert!(file.record_rejected());
        assert_eq!(token.header(), "Bearer new");

        for (text, expected) in [("", "new"), ("two words", "new"), ("newer", "newer")] {
            fs::write(&path, text).unwrap();
            advance(REREAD_INTERVAL).await;
            assert_eq!(token.header(), format!("Bearer {expected}"));
        }
        fs::remove_file(&path).unwrap();
        advance(REREAD_INTERVAL).await;
        assert_eq!((token.header(), file.version()), (bearer("newer").unwrap(), 2));
    }
}
