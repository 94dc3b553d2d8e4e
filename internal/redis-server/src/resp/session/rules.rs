//! Applies the ACL rules of a connection's user to its commands. The rules of a script's calls are checked where it runs.
//!
//! Invariant: no command runs in a batch while a waiting one is denied. Each command that runs by itself is checked.

use super::{Failure, Outcome, Port, Session};
use bytes::Bytes;
use rdb_redis::acl::Rules;
use rdb_redis::command::Command;
use rdb_redis::parse::Args;
use rdb_redis::{pubsub, table};
use rdb_request::access::Principal;
use rdb_request::operation::{Call, Operation};
use rdb_runtime::error::Error;
use std::collections::VecDeque;

/// The rules of the caller, and how far the waiting commands have been checked.
#[derive(Default)]
pub(super) struct Screening {
    /// `None` if the caller has no rules.
    user: Option<(Principal, Rules)>,
    /// The number of leading commands that those rules allow.
    allowed: usize,
    pub(super) has_denial: bool,
}

impl Screening {
    /// Notes that commands have left the queue.
    pub(super) fn advance(&mut self, count: usize) {
        self.allowed = self.allowed.saturating_sub(count);
    }
}

impl Session {
    /// Looks up the caller's rules, and checks the waiting commands.
    pub(super) fn screen(&mut self, commands: &VecDeque<Args>) {
        let access = &self.shared.redis.access;
        if !access.may_deny() {
            self.screening = Screening::default();
            return;
        }
        let caller = access.authenticate(&self.context(), Operation::Metrics).ok();
        let screening = &mut self.screening;
        let Some(caller) = caller else {
            *screening = Screening { has_denial: true, ..Screening::default() };
            return;
        };
        if caller.rules() != screening.user.as_ref().and_then(|it| it.0.rules()) {
            let rules = caller.rules().map(|(_, rules)| Rules::of(rules));
            *screening = Screening { user: rules.map(|it| (caller, it)), ..Screening::default() };
        }
        screening.has_denial = screening.user.as_ref().is_some_and(|(_, rules)| {
            let is_allowed =
                |args: &&Args| table::find(args).map_or(true, |it| rules.check(it, args).is_ok());
            screening.allowed +=
                commands.iter().skip(screening.allowed).take_while(is_allowed).count();
            screening.allowed < commands.len()
        });
    }

    /// Fails unless the caller's rules allow the call. Denials are audited.
    pub(in crate::resp) fn check_rules(&self, command: &Command, args: &[Bytes]) -> Outcome<()> {
        let Some((caller, rules)) = &self.screening.user else {
            // The caller has become valid since the screening, and may have rules.
            let is_new = self.screening.has_denial && !self.allows_anonymous();
            return match is_new && Rules::default().check(command, args).is_err() {
                true => Err(Failure::Command("TRYAGAIN the users have just changed".to_owned())),
                false => Ok(()),
            };
        };
        // Whoever may ask a Sentinel for the primary may hear of its changes, whatever its channels.
        let may_ask = |it: &&str| rules.allows("sentinel", it);
        let is_exempt = self.shared.kind == Port::Sentinel
            && pubsub::has(command)
            && ["masters", "get-master-addr-by-name"].iter().any(may_ask);
        let Some(denial) = rules.check(command, args).err().filter(|_| !is_exempt) else {
            return Ok(());
        };
        let name = caller.rules().unwrap_or_default().0;
        let call = Call::from(Operation::Connect).detail(command.name.to_owned());
        let error = Error::permission_denied(denial.error(name));
        self.shared.redis.access.deny(&self.context(), caller.token(), &call, error);
        Err(Failure::Command(denial.error(name)))
    }
}
