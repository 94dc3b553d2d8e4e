//! `CLIENT TRACKING` and its companions, and the delivery of invalidations to a connection.
//!
//! Invariant: on one connection, an invalidation follows the replies that it concerns.

use super::failure::{Outcome, err};
use super::session::Session;
use crate::feeds::tracking::{Interest, Tracker};
use crate::pubsub::{Guard, Mailbox};
use bytes::Bytes;
use rdb_redis::args::{integer, word};
use rdb_redis::reply::{Reply, quoted, syntax_error};
use rdb_request::admitted::Demand;
use rdb_request::operation::Operation;
use std::collections::BTreeSet;

/// The most prefixes of a connection, and their most bytes.
const MAX_PREFIXES: usize = 1024;
const MAX_PREFIX_BYTES: usize = 64 << 10;

const PUSH: &[u8] = b">2\r\n$10\r\ninvalidate\r\n";
const MESSAGE: &[u8] = b"*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n";

pub(super) struct Tracking {
    pub(super) tracker: Tracker,
    is_opt_in: bool,
    is_opt_out: bool,
    /// Whether `CLIENT CACHING` applies to the next command or transaction.
    pub(super) is_exception: bool,
}

impl Tracking {
    /// Whether the next reads are tracked.
    pub(super) fn is_wanted(&self) -> bool {
        self.is_opt_in == self.is_exception
    }

    /// The connection that gets the invalidations, or 0 for this one.
    pub(super) fn redirect(&self) -> i64 {
        self.tracker.interest.redirect.as_ref().map_or(0, |(id, _)| *id)
    }
}

fn check_overlap(old: &BTreeSet<Bytes>, new: &[Bytes]) -> Outcome<()> {
    if old.len() + new.len() > MAX_PREFIXES
        || old.iter().chain(new).map(Bytes::len).sum::<usize>() > MAX_PREFIX_BYTES
    {
        return err(format_args!(
            "a connection may track {MAX_PREFIXES} prefixes, of {MAX_PREFIX_BYTES} bytes in all"
        ));
    }
    for (at, prefix) in new.iter().enumerate() {
        let mut others = old
            .iter()
            .map(|it| (it, "an existing"))
            .chain(new[at + 1..].iter().map(|it| (it, "another provided")));
        if let Some((other, which)) =
            others.find(|(it, _)| it.starts_with(prefix) || prefix.starts_with(it))
        {
            let (prefix, other) = (quoted(prefix), quoted(other));
            return err(format_args!(
                "Prefix {prefix} overlaps with {which} prefix {other}. Prefixes for a single client must not overlap."
            ));
        }
    }
    Ok(())
}

impl Session {
    /// Runs `CLIENT TRACKING`.
    pub(super) async fn set_tracking(&mut self, switch: &[u8], options: &[Bytes]) -> Outcome<()> {
        let redis = self.shared.redis.clone();
        let (mut options, mut flags, mut added, mut redirect) =
            (options.iter(), [false; 4], Vec::new(), None);
        while let Some(option) = options.next().map(|it| word(it)) {
            if let Some(at) =
                ["bcast", "optin", "optout", "noloop"].iter().position(|it| *it == option)
            {
                flags[at] = true;
                continue;
            }
            match (&*option, options.next()) {
                ("prefix", Some(prefix)) => added.push(Bytes::copy_from_slice(prefix)),
                ("redirect", Some(_)) if redirect.is_some() => {
                    return err("A client can only redirect to a single other client");
                }
                ("redirect", Some(id)) => {
                    let (id, token) = (integer(id)?, redis.access.token_name(&self.context()));
                    let Some(target) = redis.clients.invalidations(id, token.as_deref()) else {
                        return err(
                            "The client ID you want redirect to does not exist on this store with this token",
                        );
                    };
                    redirect = Some((id, target));
                }
                _ => return Ok(syntax_error()?),
            }
        }
        let ([broadcasts, is_opt_in, is_opt_out, skips_own], old) = (flags, self.tracking.as_ref());
        let mut prefixes = old.map(|it| it.tracker.interest.prefixes.clone()).unwrap_or_default();
        match &*word(switch) {
            "off" => {
                self.tracking = None;
                return Ok(());
            }
            "on" if !broadcasts && !added.is_empty() => {
                return err("PREFIX option requires BCAST mode to be enabled");
            }
            "on" if old.is_some() && broadcasts == prefixes.is_empty() => {
                return err(
                    "You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode.",
                );
            }
            "on" if broadcasts && (is_opt_in || is_opt_out) => {
                return err("OPTIN and OPTOUT are not compatible with BCAST");
            }
            "on" if is_opt_in && is_opt_out => {
                return err("You can't specify both OPTIN mode and OPTOUT mode");
            }
            "on" if old
                .is_some_and(|it| (it.is_opt_in && is_opt_out) || (it.is_opt_out && is_opt_in)) =>
            {
                return err(
                    "You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it with a different mode.",
                );
            }
            "on" => check_overlap(&prefixes, &added)?,
            _ => return Ok(syntax_error()?),
        }
        prefixes.extend((broadcasts && added.is_empty()).then(Bytes::new).into_iter().chain(added));
        self.check_tracking(&self.namespace, &prefixes).await?;
        let interest = Interest {
            mailbox: self.listing.invalidations().clone(),
            redirect,
            prefixes,
            skips_own,
        };
        let mut tracker = self
            .tracking
            .take()
            .map_or_else(|| Tracker::new(redis, interest.clone()), |it| it.tracker);
        tracker.interest = interest;
        tracker.follow(&self.namespace).await;
        self.tracking =
            Some(Box::new(Tracking { tracker, is_opt_in, is_opt_out, is_exception: false }));
        Ok(())
    }

    /// Checks the grants for `BCAST`. Otherwise a connection hears only of keys that it has read.
    async fn check_tracking(&self, namespace: &str, prefixes: &BTreeSet<Bytes>) -> Outcome<()> {
        let (redis, context) = (&self.shared.redis, self.context());
        for prefix in prefixes {
            let also = &[Operation::Subscribe.on(namespace).prefix(prefix)];
            redis.store.admit(&context, Demand { also, ..Demand::command(namespace) }).await?;
        }
        Ok(())
    }

    /// Extends the tracking, if it is on, to a namespace that is being selected.
    pub(super) async fn track_namespace(&mut self, namespace: &str) -> Outcome<()> {
        if let Some(tracking) = &self.tracking {
            self.check_tracking(namespace, &tracking.tracker.interest.prefixes).await?;
        }
        if let Some(tracking) = &mut self.tracking {
            tracking.tracker.follow(namespace).await;
        }
        Ok(())
    }

    /// Runs `CLIENT CACHING`.
    pub(super) fn set_caching(&mut self, answer: &[u8]) -> Outcome<()> {
        let Some(tracking) = &mut self.tracking else {
            return err(
                "CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
            );
        };
        match &*word(answer) {
            "yes" if !tracking.is_opt_in => {
                return err(
                    "CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
                );
            }
            "no" if !tracking.is_opt_out => {
                return err(
                    "CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
                );
            }
            "yes" | "no" => tracking.is_exception = true,
            _ => syntax_error()?,
        }
        Ok(())
    }

    pub(super) fn tracking_info(&self) -> Reply {
        let flags = self.tracking.as_deref().map_or(vec![("off", true)], |it| {
            let Interest { prefixes, skips_own, redirect, .. } = &it.tracker.interest;
            vec![
                ("on", true),
                ("bcast", !prefixes.is_empty()),
                ("optin", it.is_opt_in),
                ("optout", it.is_opt_out),
                (if it.is_opt_in { "caching-yes" } else { "caching-no" }, it.is_exception),
                ("noloop", *skips_own),
                (
                    "broken_redirect",
                    redirect.as_ref().is_some_and(|(_, it)| Mailbox::if_open(it).is_none()),
                ),
            ]
        });
        Reply::named([
            (
                "flags",
                Reply::Set(
                    flags.into_iter().filter(|it| it.1).map(|it| Reply::text(it.0)).collect(),
                ),
            ),
            ("redirect", Reply::Integer(self.tracking.as_deref().map_or(-1, Tracking::redirect))),
            (
                "prefixes",
                Reply::bulks(
                    self.tracking.iter().flat_map(|it| it.tracker.interest.prefixes.clone()),
                ),
            ),
        ])
    }

    /// The connection's id if it has asked for `NOLOOP`, or 0.
    pub(super) fn writer(&self) -> u64 {
        self.tracking
            .as_ref()
            .filter(|it| it.tracker.interest.skips_own)
            .map_or(0, |_| self.id.unsigned_abs())
    }

    /// Moves about `max_bytes` of invalidations to the output. Ends the connection if the caller may not see one.
    pub(super) fn take_invalidations(&mut self, max_bytes: usize) {
        let mailbox = self.listing.invalidations();
        if mailbox.is_empty() || self.holds_replies() {
            return;
        }
        let caller =
            self.shared.redis.access.authorize(&self.context(), &Operation::Connect.into());
        let is_allowed = |guard: &Guard| {
            self.is_closing |= !caller.as_ref().is_ok_and(|it| guard.admits(it));
            !self.is_closing
        };
        // RESP2 has no pushes, so nothing limits what such a connection discards.
        let is_heard = self.is_resp3 || self.subscriber.is_some();
        mailbox.take_guarded(if is_heard { max_bytes } else { usize::MAX }, is_allowed, |frame| {
            let parts: [&[u8]; 2] = match (frame.first(), self.is_resp3) {
                (None, true) => [PUSH, b"_\r\n"],
                (Some(b'*'), true) => [PUSH, frame],
                (_, true) => [b"", frame],
                (None, _) if is_heard => [MESSAGE, b"$-1\r\n"],
                (Some(b'*'), _) if is_heard => [MESSAGE, frame],
                _ => return,
            };
            parts.into_iter().for_each(|part| self.output.push_encoded(part));
        });
        mailbox.release();
    }
}
