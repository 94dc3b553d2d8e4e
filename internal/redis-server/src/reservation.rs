//! The memory that a running command has reserved for the values that it reads and writes.
//!
//! A reply's size is not known in advance, so the reservation grows as values are read. When the budget
//! is exhausted, the command fails before it has applied anything. Its runner drops what it has built,
//! waits for a larger reservation, and starts over.
//!
//! Invariant: a command waits for the budget only while it holds none, so commands cannot deadlock.

use parking_lot::Mutex;
use rdb_redis::storage::MAX_BYTES;
use rdb_request::client_buffers::{Account, Charge, ClientBuffers, SMALL_BYTES};
use rdb_runtime::error::Error;
use std::sync::Arc;
use tokio::time::Instant;

/// The steps in which a wait is extended.
const EXTENSION: std::time::Duration = std::time::Duration::from_millis(200);

/// The memory of one running command.
pub struct Reservation {
    buffers: Arc<ClientBuffers>,
    pub(crate) account: Arc<Account>,
    state: Mutex<State>,
}

struct State {
    charge: Charge,
    /// The size to wait for, if the command has failed for lack of memory.
    wanted: Option<usize>,
}

impl Reservation {
    /// Opens the account of a new connection.
    pub(crate) fn open(buffers: &Arc<ClientBuffers>) -> Reservation {
        Reservation::on(buffers, buffers.open())
    }

    /// An empty reservation on the same account, for a command that runs concurrently.
    pub(crate) fn sibling(&self) -> Reservation {
        Reservation::on(&self.buffers, self.account.clone())
    }

    fn on(buffers: &Arc<ClientBuffers>, account: Arc<Account>) -> Reservation {
        Reservation {
            buffers: buffers.clone(),
            state: Mutex::new(State { charge: account.charge(0), wanted: None }),
            account,
        }
    }

    /// Takes over what a [sibling](Reservation::sibling) has reserved.
    pub(crate) fn absorb(&self, sibling: &Reservation) {
        sibling.finish(&mut self.state.lock().charge);
    }

    pub(crate) fn bytes(&self) -> usize {
        self.state.lock().charge.bytes()
    }

    /// Grows to at least `bytes`.
    pub fn cover(&self, bytes: usize) -> Result<(), Error> {
        if bytes <= SMALL_BYTES {
            return Ok(());
        }
        let state = &mut *self.state.lock();
        // Growing in steps keeps small values off the store's lock.
        let reserved = state.charge.reserve(bytes.next_multiple_of(SMALL_BYTES));
        reserved.inspect_err(|_| state.wanted = Some(MAX_BYTES.min(2 * bytes)))
    }

    /// Returns an error that makes the command start over with `bytes`.
    pub(crate) fn demand(&self, bytes: usize) -> Error {
        self.state.lock().wanted = Some(bytes);
        self.buffers.overloaded()
    }

    /// Takes the error of a command. If that was for lack of memory, waits for more until `deadline`.
    pub(crate) async fn recover(&self, error: Error, deadline: Instant) -> Result<(), Error> {
        self.recover_within(error, deadline, deadline).await
    }

    /// Like [`Reservation::recover`], but waits until `limit` as long as other clients keep reading their replies.
    pub(crate) async fn recover_within(
        &self,
        error: Error,
        mut deadline: Instant,
        limit: Instant,
    ) -> Result<(), Error> {
        let Some(wanted) = self.state.lock().wanted.take() else {
            return Err(error);
        };
        self.state.lock().charge.resize(0);
        let mut charge = self.account.charge(0);
        while let Err(error) = charge.reserve_by(wanted, deadline).await {
            deadline = Instant::now() + EXTENSION;
            if deadline > limit || !self.buffers.is_draining() {
                return Err(error);
            }
        }
        self.state.lock().charge = charge;
        Ok(())
    }

    /// Hands the reservation of a finished command to the charge of the connection's buffers.
    pub(crate) fn finish(&self, buffers: &mut Charge) {
        let state = &mut *self.state.lock();
        state.wanted = None;
        buffers.absorb(&mut state.charge);
    }
}
