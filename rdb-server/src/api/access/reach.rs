//! The grants of a Redis user over gRPC and HTTP.
//!
//! They depend on which namespaces the user can select, and so on this store's database numbers, which a reload can change.
//! They are therefore derived here and not stored.

use super::Access;
use crate::namespace::databases;
use crate::users::implied_grants;
use parking_lot::Mutex;
use rdb_proto::raft::TokenRow;
use rdb_redis::acl::Rules;
use rdb_region::meta::MetaState;
use rdb_region::meta::auth::Token;
use rdb_request::access::{Authorize, Principal};
use rdb_request::context::RequestContext;
use rdb_request::operation::Call;
use rdb_runtime::error::Error;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The last result for each user. Deriving one checks the rules against every command.
#[derive(Default)]
pub(super) struct Cache(Mutex<BTreeMap<String, Derived>>);

struct Derived {
    stored: Arc<Token>,
    /// Of the mapping of databases.
    revision: Option<u64>,
    token: Arc<Token>,
}

impl Access {
    /// Denies a call to a Redis user who may run none of these commands, each of which does the same over Redis.
    pub(in crate::api) fn require_command(
        &self,
        context: &RequestContext,
        (caller, call): (&Principal, &Call<'_>),
        what: &str,
        commands: &[&str],
    ) -> Result<(), Error> {
        let Some((user, rules)) = caller.rules() else { return Ok(()) };
        let rules = Rules::of(rules);
        let is_allowed = |command: &&str| {
            let (name, argument) = command.split_once('|').unwrap_or((command, ""));
            rules.allows(name, argument)
        };
        if commands.iter().any(is_allowed) {
            return Ok(());
        }
        let text = format!("to {what}, user {user} needs +{}", commands.join(" or +"));
        let error = Error::permission_denied(text).with("commands", commands.join(" "));
        Err(self.deny(context, caller.token(), call, error))
    }

    /// Checks a call that returns the code of its namespace's functions. A Redis user has its grant with `@read`, which
    /// shows no code over Redis. Pass the tables whose code is returned, since this store's may have been behind at admission.
    pub(in crate::api) fn check_functions(
        &self,
        context: &RequestContext,
        call: &Call<'_>,
        tables: &MetaState,
    ) -> Result<(), Error> {
        if tables.libraries_of(call.name()).is_empty() {
            return Ok(());
        }
        let caller = &self.authenticate(context, call.operation)?;
        let what = format!("read the functions of {}", call.name());
        self.require_command(context, (caller, call), &what, &["function|list", "function|dump"])
    }

    /// The token as gRPC and HTTP see it on this store.
    pub(in crate::api) fn beyond_redis(&self, stored: &Arc<Token>) -> Arc<Token> {
        let Some(user) = stored.row.user.as_ref().filter(|_| stored.rules().is_some()) else {
            return stored.clone();
        };
        let (context, tables) = (self.store.context(), self.namespaces.tables());
        let revision = tables.cluster.as_ref().and_then(|it| Some(it.databases.as_ref()?.revision));
        if let Some(known) = self.reaches.0.lock().get(&stored.row.name)
            && Arc::ptr_eq(&known.stored, stored)
            && known.revision == revision
        {
            return known.token.clone();
        }
        let databases = databases(&context.config.load(), context.me, &tables);
        let grants = implied_grants(user, &databases.unwrap_or_default());
        let token = Arc::new(Token::of(TokenRow { grants, ..stored.row.clone() }));
        let derived = Derived { stored: stored.clone(), revision, token: token.clone() };
        self.reaches.0.lock().insert(stored.row.name.clone(), derived);
        token
    }
}
