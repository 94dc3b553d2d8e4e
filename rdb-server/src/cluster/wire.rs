//! Connects [`Cluster`] to the transport: converts `Hello` and its reply, and supplies addresses.

use super::{Cluster, End, HandshakeInfo, copies, foreign, roster};
use futures::future::BoxFuture;
use rdb_proto::WIRE_VERSION;
use rdb_proto::raft::{Hello, HelloReply, Member};
use rdb_raft::transport::{Greeting, Handshake};
use rdb_runtime::error::Error;
use rdb_types::{Reason, StoreId};
use std::collections::BTreeSet;

fn peers_to_wire(peers: &BTreeSet<u32>) -> Vec<Member> {
    peers.iter().map(|id| Member { store_id: *id, ..Member::default() }).collect()
}

fn peers_of_wire(peers: &[Member]) -> BTreeSet<u32> {
    peers.iter().map(|member| member.store_id).collect()
}

impl From<&Hello> for HandshakeInfo {
    fn from(hello: &Hello) -> HandshakeInfo {
        HandshakeInfo {
            wire_version: hello.wire_version,
            member: hello.from.clone().unwrap_or_default(),
            peers: peers_of_wire(&hello.peers),
            promised: hello.promised.clone(),
            bootstrap: hello.bootstrap.clone(),
            roster: hello.roster.clone(),
            incarnations: hello.incarnations.clone().unwrap_or_default(),
            seen: hello.seen,
            dialed: hello.dialed.clone(),
        }
    }
}

impl From<&HelloReply> for HandshakeInfo {
    fn from(reply: &HelloReply) -> HandshakeInfo {
        HandshakeInfo {
            wire_version: reply.wire_version,
            member: reply.me.clone().unwrap_or_default(),
            peers: peers_of_wire(&reply.peers),
            promised: reply.promised.clone(),
            bootstrap: reply.bootstrap.clone(),
            roster: reply.roster.clone(),
            incarnations: reply.incarnations.clone().unwrap_or_default(),
            seen: reply.seen,
            dialed: String::new(),
        }
    }
}

impl Cluster {
    pub(super) fn hello_to(&self, to: u32) -> Hello {
        let own_handshake = self.handshake_for(to);
        Hello {
            wire_version: WIRE_VERSION,
            cluster_id: own_handshake.cluster_id(),
            from: Some(own_handshake.member),
            to_store: to,
            peers: peers_to_wire(&own_handshake.peers),
            bootstrap: own_handshake.bootstrap,
            roster: own_handshake.roster,
            promised: own_handshake.promised,
            incarnations: Some(own_handshake.incarnations),
            seen: own_handshake.seen,
            // The transport knows it.
            dialed: String::new(),
        }
    }

    fn reply_to(&self, caller: u32) -> HelloReply {
        let own_handshake = self.handshake_for(caller);
        HelloReply {
            wire_version: WIRE_VERSION,
            cluster_id: own_handshake.cluster_id(),
            me: Some(own_handshake.member),
            peers: peers_to_wire(&own_handshake.peers),
            bootstrap: own_handshake.bootstrap,
            roster: own_handshake.roster,
            promised: own_handshake.promised,
            incarnations: Some(own_handshake.incarnations),
            seen: own_handshake.seen,
            ..HelloReply::default()
        }
    }
}

impl Handshake for Cluster {
    fn inherited_certificate(&self, store: StoreId) -> Option<u32> {
        self.state
            .lock()
            .own_handshake
            .roster
            .as_ref()?
            .certificates
            .get(&store.get().into())
            .copied()
    }

    fn hello(&self, to: StoreId) -> Hello {
        self.hello_to(to.get().into())
    }

    fn accept(&self, hello: &Hello) -> Result<Greeting, Error> {
        self.check_open()?;
        let is_starting = self.state.lock().is_starting;
        if is_starting && hello.to_store != 0 {
            let why = format!("store {} is starting", self.me);
            return Err(Error::new(Reason::NotReady, why));
        }
        let is_addressee = hello.to_store == u32::from(self.me.get());
        // A probe or a misdirected member gets a reply, from which it may learn of a recovery.
        if !is_addressee && (hello.bootstrap.is_none() || self.bootstrap_config().is_none()) {
            return Err(Error::new(
                Reason::Refused,
                format!(
                    "you dialled store {}, but this is store {}: check the addresses of --peer",
                    hello.to_store, self.me
                ),
            ));
        }
        let them = HandshakeInfo::from(hello);
        if !is_starting {
            self.yield_to_rival(&them);
        }
        // A store that is no member must learn so, whichever release it runs, or it would keep acknowledging eventual writes.
        let is_dismissed = them.wire_version != WIRE_VERSION
            && self.handshake_for(them.member.store_id).excludes(&them);
        let served = is_addressee && !is_dismissed && self.process_handshake(&them, End::Called)?;
        let mut reply = self.reply_to(them.member.store_id);
        if is_dismissed {
            reply.wire_version = them.wire_version;
        }
        if let Some(bootstrap) = reply.bootstrap.as_mut().filter(|_| is_starting) {
            // This store may turn out to be a clone, or have to yield.
            bootstrap.recoveries.clear();
        }
        Ok(Greeting { served, reply })
    }

    fn admit<'a>(&'a self, hello: &'a Hello) -> BoxFuture<'a, Result<Greeting, Error>> {
        Box::pin(async move {
            self.check_open()?;
            if hello.to_store != u32::from(self.me.get()) {
                return self.accept(hello);
            }
            let them = HandshakeInfo::from(hello);
            let (original, roster) =
                futures::join!(self.original_of(&them), self.check_roster(&them));
            if let Some(original) = original {
                let Member { store_id: store, address, .. } = them.member;
                tracing::warn!(store, address, "rejected a copy of a running store");
                let reply = HelloReply { original: Some(original), ..self.reply_to(store) };
                return Ok(Greeting { served: false, reply });
            }
            roster.and_then(|()| self.accept(hello))
        })
    }

    fn check_reply(&self, to: StoreId, reply: &HelloReply) -> Result<(), Error> {
        let them = HandshakeInfo::from(reply);
        if let Some(original) = &reply.original {
            return Err(self.stop(copies::error(original, &reply.cluster_id), None));
        }
        self.yield_to_rival(&them);
        if them.member.store_id != u32::from(to.get()) {
            if let Some(error) = foreign::superseded(&self.handshake_for(0), &them) {
                self.stop(error, None);
            }
            let address_of = |id| roster::find(them.members(), id).map(|it| &it.address);
            let (id, former) = (them.member.store_id, address_of(to.get().into()));
            let why = match former.is_some() && former == address_of(id) {
                true => "was rebuilt or replaced there",
                false => "has moved or lost its directory, or else check the addresses of --peer",
            };
            let text = format!("store {id} answers at the address of store {to}: store {to} {why}");
            return Err(Error::new(Reason::Refused, text));
        }
        if self.process_handshake(&them, End::Caller)? {
            return Ok(());
        }
        Err(Error::new(
            Reason::NotReady,
            format!("stores {} and {to} are not both in a cluster yet", self.me),
        ))
    }

    fn address_of(&self, store: StoreId) -> Option<String> {
        let state = self.state.lock();
        let id = u32::from(store.get());
        let is_known = state.own_handshake.bootstrap.is_none()
            || roster::find(state.own_handshake.members(), id).is_some();
        state.addresses.current_address(id).filter(|_| is_known && !state.is_starting).cloned()
    }

    fn dial_failed(&self, store: StoreId, address: &str) {
        let addresses = &mut self.state.lock().addresses;
        addresses.dial_failed(u32::from(store.get()), address);
    }
}
