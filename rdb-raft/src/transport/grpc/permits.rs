//! Connection limits for the port that clients and stores share. It uses no I/O or clock.
//!
//! A new connection takes a client permit and returns it if it identifies itself as a store. When
//! client permits run out, a few more connections are admitted on probation so that stores can
//! still connect.
//!
//! # Invariants
//!
//! - At most `max_clients` non-store connections are served, and at most [`PROBATION`] are on
//!   probation.
//! - A connection whose `Hello` was accepted belongs to a store and counts toward neither limit.
//! - Each connection is counted once, until it closes.

use parking_lot::Mutex;
use rdb_tls::Origin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Connections beyond those of clients that may show that they are a store's. Larger than any cluster that
/// restarts at once, because clients who find no place stand here, too, until their time is over.
pub const PROBATION: usize = 64;

/// How a connection is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A client's, or nobody's yet.
    Client,
    /// Beyond the places of clients: served nothing but a store's handshake.
    Probation,
    /// Another store's.
    Store,
}

/// Connection counts, shared by the listener, the handshake and status reporting.
#[derive(Debug)]
pub struct Permits {
    max_clients: usize,
    counts: Mutex<Counts>,
    refused: AtomicU64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counts {
    clients: usize,
    probation: usize,
    stores: usize,
}

impl Counts {
    fn of(&mut self, kind: Kind) -> &mut usize {
        match kind {
            Kind::Client => &mut self.clients,
            Kind::Probation => &mut self.probation,
            Kind::Store => &mut self.stores,
        }
    }
}

impl Permits {
    /// With places for so many clients.
    pub fn new(max_clients: usize) -> Arc<Permits> {
        Arc::new(Permits {
            max_clients,
            counts: Mutex::default(),
            refused: AtomicU64::new(0),
        })
    }

    /// How many clients may be connected.
    pub fn max_clients(&self) -> usize {
        self.max_clients
    }

    /// Open connections of a kind.
    pub fn open(&self, kind: Kind) -> usize {
        *self.counts.lock().of(kind)
    }

    /// Connections for which no client's place was left, since the start. A store's that then came in
    /// from probation is not among them.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Admits a client of another port, until the result is dropped. `None` if there are too many clients.
    pub fn admit_client(self: &Arc<Permits>) -> Option<impl Send + use<>> {
        struct Admitted(Arc<Permit>);
        impl Drop for Admitted {
            fn drop(&mut self) {
                self.0.give_back();
            }
        }
        self.take()
            .map(Admitted)
            .filter(|it| it.0.kind() == Kind::Client)
    }

    /// A place for a connection that was just accepted; `None`: not even on probation.
    pub(super) fn take(self: &Arc<Permits>) -> Option<Arc<Permit>> {
        let mut counts = self.counts.lock();
        let kind = if counts.clients < self.max_clients {
            Kind::Client
        } else if counts.probation < PROBATION {
            Kind::Probation
        } else {
            self.refused.fetch_add(1, Ordering::Relaxed);
            return None;
        };
        *counts.of(kind) += 1;
        Some(Arc::new(Permit {
            places: Arc::clone(self),
            kind: Mutex::new(Some(kind)),
            origin: OnceLock::new(),
        }))
    }
}

/// One connection's slot in [`Permits`].
#[derive(Debug)]
pub struct Permit {
    places: Arc<Permits>,
    /// `None`: the connection is gone, whoever still looks at its place.
    kind: Mutex<Option<Kind>>,
    pub(super) origin: OnceLock<Arc<Origin>>,
}

impl Permit {
    /// The other end of the connection.
    pub fn origin(&self) -> Option<&Arc<Origin>> {
        self.origin.get()
    }

    /// What the connection is now; one that is gone is nobody's.
    pub fn kind(&self) -> Kind {
        self.kind.lock().unwrap_or(Kind::Client)
    }

    /// How many clients may be connected to the store.
    pub fn max_clients(&self) -> usize {
        self.places.max_clients
    }

    /// It is another store's: its place is free for a client again.
    pub(crate) fn is_a_store(&self) {
        let mut kind = self.kind.lock();
        if let Some(before) = *kind {
            let mut counts = self.places.counts.lock();
            *counts.of(before) -= 1;
            *counts.of(Kind::Store) += 1;
            *kind = Some(Kind::Store);
        }
    }

    /// The connection is gone.
    pub(super) fn give_back(&self) {
        let Some(kind) = self.kind.lock().take() else {
            return;
        };
        *self.places.counts.lock().of(kind) -= 1;
        if kind == Kind::Probation {
            self.places.refused.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(places: &Permits) -> [usize; 3] {
        [Kind::Client, Kind::Probation, Kind::Store].map(|kind| places.open(kind))
    }

    #[test]
    fn a_store_comes_in_when_clients_hold_every_place() {
        let places = Permits::new(2);
        let clients: Vec<_> = (0..2).map(|_| places.take().unwrap()).collect();
        let late = places.take().unwrap();
        assert_eq!((late.kind(), counts(&places)), (Kind::Probation, [2, 1, 0]));
        late.is_a_store();
        late.is_a_store();
        assert_eq!((late.kind(), counts(&places)), (Kind::Store, [2, 0, 1]));
        // A store that came early leaves its place to a client.
        clients[0].is_a_store();
        assert_eq!(places.take().unwrap().kind(), Kind::Client);
        assert_eq!(counts(&places), [2, 0, 2]);
        late.give_back();
        late.give_back();
        late.is_a_store();
        assert_eq!((counts(&places), places.refused()), ([2, 0, 1], 0));
    }

    #[test]
    fn probation_is_bounded_and_whoever_does_not_pass_it_is_counted() {
        let places = Permits::new(0);
        let waiting: Vec<_> = (0..PROBATION).map(|_| places.take().unwrap()).collect();
        assert!(places.take().is_none());
        assert_eq!(places.refused(), 1);
        waiting[0].give_back();
        assert_eq!(places.refused(), 2);
        assert!(places.take().is_some());
    }
}
