//! Salted, slow hashes of the passwords and secrets that people choose, and a cache that keeps reconnects cheap.
//!
//! The slow function is PBKDF2, and its input is the SHA-256 hash of the password. A user can therefore be given that hash
//! instead, as in Redis's rule `#HASH`.
//!
//! # Invariants
//!
//! - Wrong passwords take at most a quarter of the time of a quarter of the cores, or of one core.
//! - One address waits for one slow hash at a time, so its attempts delay another's by one turn at most.
//! - A password that has been right needs no turn, however many wrong ones follow.

use parking_lot::Mutex;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::tasks;
use rdb_types::Reason;
use ring::pbkdf2::{PBKDF2_HMAC_SHA256, derive};
use std::collections::HashMap;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::{Arc, Weak};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout_at};

/// A SHA-256 hash, or a slow hash.
pub type Hash = [u8; 32];

/// The start of every salt. It names the function and its cost, so that a later release can raise that.
const SCHEME: &str = "pbkdf2-sha256$100000$";
const ROUNDS: NonZeroU32 = NonZeroU32::new(100_000).expect("it is not zero");
/// After a wrong password, its lane rests for this many times as long as the hash took.
const REST: u32 = 3;
const MAX_RIGHT: usize = 50_000;
const MAX_OTHERS: usize = 1024;

/// Reads `N` bytes in lower-case hexadecimal.
pub fn parse_hex<const N: usize>(text: &[u8]) -> Option<[u8; N]> {
    let digit = |it: u8| b"0123456789abcdef".iter().position(|digit| *digit == it);
    let (pairs, []) = text.as_chunks() else { return None };
    let bytes = pairs.iter().map(|[high, low]| Some((digit(*high)? << 4 | digit(*low)?) as u8));
    bytes.collect::<Option<Vec<u8>>>()?.try_into().ok()
}

/// Formats random bytes as a salt.
pub fn salt(random: [u8; 16]) -> String {
    format!("{SCHEME}{}", hex::encode(random))
}

/// Hashes the SHA-256 hash of a password. It takes tens of milliseconds.
pub fn slow_hash(salt: &str, password: &Hash) -> Hash {
    let mut hash = [0; 32];
    derive(PBKDF2_HMAC_SHA256, ROUNDS, salt.as_bytes(), password, &mut hash);
    hash
}

/// The stored form of a password.
pub fn stored(salt: &str, slow_hash: &Hash) -> String {
    format!("{salt}${}", hex::encode(slow_hash))
}

/// The inverse of [`stored`].
pub fn parse_stored(text: &str) -> Option<(&str, Hash)> {
    let (salt, hash) = text.rsplit_once('$')?;
    parse_hex::<16>(salt.strip_prefix(SCHEME)?.as_bytes())?;
    Some((salt, parse_hex(hash.as_bytes())?))
}

/// Runs work that computes slow hashes.
pub async fn off_worker<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let failed = |error| Error::new(Reason::NotReady, format!("cannot hash a password: {error}"));
    tasks::blocking(work).await.map_err(|error| failed(error).outcome(Outcome::NotApplied))
}

type Known = HashMap<(String, Hash), Hash>;

/// Computes the slow hashes of logins, within limits, and remembers them.
pub struct Verifier {
    lanes: Arc<Semaphore>,
    /// The turn of each address that is waiting.
    turns: Mutex<HashMap<Option<IpAddr>, Weak<Semaphore>>>,
    /// The hashes that have been right, and the others.
    known: Mutex<[Known; 2]>,
}

impl Default for Verifier {
    fn default() -> Verifier {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let lanes = Arc::new(Semaphore::new((cores / 4).max(1)));
        Verifier { lanes, turns: Mutex::default(), known: Mutex::default() }
    }
}

impl Verifier {
    /// Notes a password that has been set.
    pub fn remember(&self, salt: &str, password: &Hash, slow_hash: Hash) {
        self.insert(salt, password, slow_hash, true);
    }

    fn insert(&self, salt: &str, password: &Hash, slow_hash: Hash, is_right: bool) {
        let (at, most) = if is_right { (0, MAX_RIGHT) } else { (1, MAX_OTHERS) };
        let known = &mut self.known.lock()[at];
        if known.len() >= most {
            known.clear();
        }
        known.insert((salt.to_owned(), *password), slow_hash);
    }

    /// The slow hash of a password, if it is known.
    pub fn known(&self, salt: &str, password: &Hash) -> Option<Hash> {
        let key = (salt.to_owned(), *password);
        self.known.lock().iter().find_map(|known| known.get(&key).copied())
    }

    fn turn_of(&self, from: Option<IpAddr>) -> Arc<Semaphore> {
        let mut turns = self.turns.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(&from).and_then(Weak::upgrade).unwrap_or(Semaphore::new(1).into());
        turns.insert(from, Arc::downgrade(&turn));
        turn
    }

    /// Hashes a password with each salt, until `accept` takes a result.
    pub async fn verify<T>(
        &self,
        (from, deadline): (Option<IpAddr>, Instant),
        salts: &[&str],
        password: Hash,
        accept: impl Fn(&str, &Hash) -> Option<T>,
    ) -> Result<Option<T>, Error> {
        let accept_known = || salts.iter().find_map(|it| accept(it, &self.known(it, &password)?));
        let next_unknown = || salts.iter().find(|it| self.known(it, &password).is_none());
        if accept_known().is_none() && next_unknown().is_some() {
            let turn = self.turn_of(from);
            let wait = async { (turn.acquire().await, self.lanes.clone().acquire_owned().await) };
            let (_turn, mut lane) = timeout_at(deadline, wait).await.map_err(|_| {
                let text = "too many logins with unknown passwords are waiting; try again";
                Error::new(Reason::Overloaded, text).outcome(Outcome::NotApplied)
            })?;
            let started = Instant::now();
            // Each salt is tried once, even if a flood empties the cache meanwhile.
            for salt in salts.iter().filter(|it| self.known(it, &password).is_none()) {
                if accept_known().is_some() {
                    break;
                }
                // The lane stays taken if the caller goes away.
                let owned = (*salt).to_owned();
                let hash;
                (hash, lane) = off_worker(move || (slow_hash(&owned, &password), lane)).await?;
                self.insert(salt, &password, hash, accept(salt, &hash).is_some());
            }
            if accept_known().is_none() {
                let rest = started.elapsed() * REST;
                tasks::spawn(async move { (sleep(rest).await, drop(lane)) });
            }
        }
        Ok(accept_known())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::time::Duration;

    #[test]
    fn the_stored_form_is_read_back_and_others_are_rejected() {
        let salt = salt([7; 16]);
        let text = stored(&salt, &[0xa5; 32]);
        assert_eq!(parse_stored(&text), Some((&*salt, [0xa5; 32])));
        for wrong in [&text[1..], &text[..text.len() - 1], &text.replace("100000", "1"), ""] {
            assert_eq!(parse_stored(wrong), None, "{wrong}");
        }
        assert_ne!(slow_hash(&salt, &[1; 32]), slow_hash(&super::salt([8; 16]), &[1; 32]));
    }

    #[tokio::test]
    async fn a_right_password_needs_no_turn_again_and_an_unknown_one_waits_until_its_deadline() {
        let (verifier, salt) = (Verifier::default(), salt([1; 16]));
        let (salts, right) = ([&*salt], slow_hash(&salt, &[1; 32]));
        let verify = |password, timeout| {
            let accept = move |_: &str, hash: &Hash| (*hash == right).then_some(());
            verifier.verify((None, Instant::now() + timeout), &salts, password, accept)
        };
        assert_eq!(verify([1; 32], Duration::from_secs(60)).await, Ok(Some(())));
        assert_eq!(verify([2; 32], Duration::from_secs(60)).await, Ok(None));
        (0..=MAX_OTHERS).for_each(|at| verifier.insert(&at.to_string(), &[3; 32], right, false));

        let turn = verifier.turn_of(None);
        let _taken = turn.acquire().await;
        assert_eq!(verify([1; 32], Duration::ZERO).now_or_never(), Some(Ok(Some(()))));
        let waited = verify([4; 32], Duration::from_millis(1)).await;
        assert_eq!(waited.unwrap_err().reason, Reason::Overloaded);
    }
}
