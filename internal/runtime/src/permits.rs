//! Connection limits for the gRPC port, which clients and stores share, and the Redis port. It uses no I/O or clock.
//!
//! A new connection takes a client permit and returns it if it identifies itself as a store. When
//! client permits run out, a few more connections are admitted on probation so that stores and
//! administrators can still connect.
//!
//! # Invariants
//!
//! - At most `max_clients` connections are served data, at most [`PROBATION`] are on probation, and
//!   at most [`Permits::ADMIN`] have left probation by making an administrative call.
//! - A connection whose `Hello` was accepted belongs to a store and counts toward neither limit.
//! - Each connection is counted once, until it closes.

use parking_lot::Mutex;
use rdb_tls::Origin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

/// Connections admitted above the client limit so that stores can identify themselves. It exceeds any cluster's size
/// because excess clients also hold these permits until they time out.
pub const PROBATION: usize = 64;

/// How a connection is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A client, or a caller that is not yet identified.
    Client,
    /// Over the client limit. It is served no data, and is closed soon unless it becomes another kind.
    Probation,
    /// Over the client limit, and served no data. It stays open while it makes administrative calls.
    Admin,
    /// Another store.
    Store,
}

/// Connection counts, shared by the listener, the handshake and status reporting.
#[derive(Debug)]
pub struct Permits {
    max_clients: AtomicUsize,
    counts: Mutex<Counts>,
    refused: AtomicU64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counts {
    clients: usize,
    probation: usize,
    admins: usize,
    stores: usize,
}

impl Counts {
    fn of(&mut self, kind: Kind) -> &mut usize {
        match kind {
            Kind::Client => &mut self.clients,
            Kind::Probation => &mut self.probation,
            Kind::Admin => &mut self.admins,
            Kind::Store => &mut self.stores,
        }
    }
}

impl Permits {
    /// The connections reserved for administration, in addition to those of clients.
    pub const ADMIN: usize = 16;

    /// Creates permits for `max_clients` clients.
    pub fn new(max_clients: usize) -> Arc<Permits> {
        Arc::new(Permits {
            max_clients: max_clients.into(),
            counts: Mutex::default(),
            refused: AtomicU64::new(0),
        })
    }

    /// The client connection limit.
    pub fn max_clients(&self) -> usize {
        self.max_clients.load(Ordering::Relaxed)
    }

    /// Changes that limit for new connections.
    pub fn set_max_clients(&self, max_clients: usize) {
        self.max_clients.store(max_clients, Ordering::Relaxed);
    }

    /// Open connections of a kind.
    pub fn open(&self, kind: Kind) -> usize {
        *self.counts.lock().of(kind)
    }

    /// The number of connections rejected at the client limit since startup. Stores admitted through probation do not
    /// count.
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
        self.take().map(Admitted).filter(|it| it.0.kind() == Kind::Client)
    }

    /// Takes a permit for a new connection. `None` if probation is full too.
    pub fn take(self: &Arc<Permits>) -> Option<Arc<Permit>> {
        let mut counts = self.counts.lock();
        let kind = if counts.clients < self.max_clients() {
            Kind::Client
        } else if counts.probation < PROBATION {
            Kind::Probation
        } else {
            self.refused.fetch_add(1, Ordering::Relaxed);
            return None;
        };
        *counts.of(kind) += 1;
        Some(Arc::new(Permit {
            permits: Arc::clone(self),
            kind: Mutex::new(Some(kind)),
            origin: OnceLock::new(),
            admin_calls: AtomicUsize::new(0),
            was_used: AtomicBool::new(false),
            was_rejected: AtomicBool::new(false),
        }))
    }
}

/// One connection's slot in [`Permits`].
#[derive(Debug)]
pub struct Permit {
    permits: Arc<Permits>,
    /// `None` once the connection has closed.
    kind: Mutex<Option<Kind>>,
    origin: OnceLock<Arc<Origin>>,
    admin_calls: AtomicUsize,
    /// Whether an administrative call has ended since the last [`Permit::renew`].
    was_used: AtomicBool,
    was_rejected: AtomicBool,
}

struct AdminCall(Arc<Permit>);

impl Drop for AdminCall {
    fn drop(&mut self) {
        self.0.was_used.store(true, Ordering::SeqCst);
        self.0.admin_calls.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Permit {
    /// The other end of the connection.
    pub fn origin(&self) -> Option<&Arc<Origin>> {
        self.origin.get()
    }

    /// Records the other end of the connection, once.
    pub fn set_origin(&self, origin: Arc<Origin>) {
        self.origin.get_or_init(|| origin);
    }

    /// The connection's current kind. A closed connection reports `Client`.
    pub fn kind(&self) -> Kind {
        self.kind.lock().unwrap_or(Kind::Client)
    }

    /// The store's client connection limit.
    pub fn max_clients(&self) -> usize {
        self.permits.max_clients()
    }

    /// Whether the connection arrived when no client permit was left, and is not a store's.
    pub fn is_over_limit(&self) -> bool {
        matches!(self.kind(), Kind::Probation | Kind::Admin)
    }

    /// Records an administrative call, until the result is dropped. A connection on probation takes
    /// a reserved permit if one is free.
    pub fn start_admin_call(self: &Arc<Permit>) -> impl Send + Unpin + use<> {
        self.admin_calls.fetch_add(1, Ordering::SeqCst);
        let mut kind = self.kind.lock();
        let mut counts = self.permits.counts.lock();
        if *kind == Some(Kind::Probation) && counts.admins < Permits::ADMIN {
            counts.probation -= 1;
            counts.admins += 1;
            *kind = Some(Kind::Admin);
        }
        AdminCall(self.clone())
    }

    /// Records that a call was rejected because the connection is over the limit.
    pub fn record_rejection(&self) {
        self.was_rejected.store(true, Ordering::Relaxed);
    }

    /// Whether the connection has a reserved permit, and has used it since the last renewal.
    pub fn renew(&self) -> bool {
        let is_in_use = self.admin_calls.load(Ordering::SeqCst) > 0;
        (self.was_used.swap(false, Ordering::SeqCst) || is_in_use) && self.kind() == Kind::Admin
    }

    /// Counts the connection as a store's, which frees its previous permit.
    pub fn mark_as_store(&self) {
        let mut kind = self.kind.lock();
        if let Some(before) = *kind {
            let mut counts = self.permits.counts.lock();
            *counts.of(before) -= 1;
            *counts.of(Kind::Store) += 1;
            *kind = Some(Kind::Store);
        }
    }

    /// Releases the permit when the connection closes.
    pub fn give_back(&self) {
        let Some(kind) = self.kind.lock().take() else {
            return;
        };
        *self.permits.counts.lock().of(kind) -= 1;
        if kind == Kind::Probation || self.was_rejected.load(Ordering::Relaxed) {
            self.permits.refused.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(permits: &Permits) -> [usize; 3] {
        [Kind::Client, Kind::Probation, Kind::Store].map(|kind| permits.open(kind))
    }

    #[test]
    fn a_store_connects_when_clients_hold_every_permit() {
        let permits = Permits::new(2);
        let clients: Vec<_> = (0..2).map(|_| permits.take().unwrap()).collect();
        let late = permits.take().unwrap();
        assert_eq!((late.kind(), counts(&permits)), (Kind::Probation, [2, 1, 0]));
        late.mark_as_store();
        late.mark_as_store();
        assert_eq!((late.kind(), counts(&permits)), (Kind::Store, [2, 0, 1]));
        // A store that held a client permit frees it.
        clients[0].mark_as_store();
        assert_eq!(permits.take().unwrap().kind(), Kind::Client);
        assert_eq!(counts(&permits), [2, 0, 2]);
        late.give_back();
        late.give_back();
        late.mark_as_store();
        assert_eq!((counts(&permits), permits.refused()), ([2, 0, 1], 0));
    }

    #[test]
    fn reserved_permits_are_bounded_and_last_while_they_are_used() {
        let permits = Permits::new(0);
        let all: Vec<_> = (0..=Permits::ADMIN).map(|_| permits.take().unwrap()).collect();
        let calls: Vec<_> = all.iter().map(Permit::start_admin_call).collect();
        assert_eq!(permits.open(Kind::Admin), Permits::ADMIN);
        assert!(all.iter().all(|permit| permit.is_over_limit()));
        assert!(!all[Permits::ADMIN].renew());
        assert!(all[0].renew() && all[0].renew());
        drop(calls);
        assert!(all[0].renew() && !all[0].renew());
        all[1].record_rejection();
        all[..2].iter().for_each(|permit| permit.give_back());
        assert_eq!(permits.open(Kind::Admin), Permits::ADMIN - 2);
        assert_eq!(permits.refused(), 1);
    }

    #[test]
    fn probation_is_bounded_and_rejections_are_counted() {
        let permits = Permits::new(0);
        let waiting: Vec<_> = (0..PROBATION).map(|_| permits.take().unwrap()).collect();
        assert!(permits.take().is_none());
        assert_eq!(permits.refused(), 1);
        waiting[0].give_back();
        assert_eq!(permits.refused(), 2);
        assert!(permits.take().is_some());
    }
}
