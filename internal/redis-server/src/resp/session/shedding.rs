//! What a Sentinel or Cluster client sees of a store that cannot serve it.
//!
//! Invariant: only a command that applied nothing gets an error reply that clients retry.

use super::{Port, Reply, Session, Shared};

impl Session {
    /// Gives an error the code that makes the client try again.
    pub(super) fn steer(&mut self, error: &mut String) {
        let Some(("NOQUORUM" | "NOTREADY", text)) = error.split_once(' ') else { return };
        let Shared { redis, kind, .. } = &*self.shared;
        let topology = redis.topology();
        let is_announced = topology.node(redis.store_id, *kind).is_some();
        self.is_closing |= is_announced && topology.is_cut_off;
        match kind {
            Port::Cluster => *error = format!("CLUSTERDOWN {text}"),
            // redis-py treats only this code as a lost connection. A Celery worker exits on any other.
            Port::Data if is_announced => error.insert_str(0, "LOADING "),
            _ => {}
        }
    }

    /// Closes the connection, although any of its next `count` commands may be running.
    pub(super) fn abandon(&mut self, count: usize) {
        self.is_closing = true;
        // A Sentinel client gets no reply, as from a Redis primary that is demoted.
        if self.shared.kind == Port::Cluster {
            let text =
                "OUTCOMEUNKNOWN the command may have been applied: this store has lost its quorum";
            (0..count).for_each(|_| self.send(Reply::Error(text.to_owned())));
        }
    }
}
