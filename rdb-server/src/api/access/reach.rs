//! The grants of a Redis user over gRPC and HTTP.
//!
//! They depend on which namespaces the user can select, and so on this store's database numbers, which a reload can change.
//! They are therefore derived here and not stored.

use super::Access;
use crate::config::Config;
use crate::namespace::databases;
use crate::users::implied_grants;
use parking_lot::Mutex;
use rdb_proto::raft::TokenRow;
use rdb_region::meta::auth::Token;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The last result for each user. Deriving one checks the rules against every command.
#[derive(Default)]
pub(super) struct Cache(Mutex<BTreeMap<String, Derived>>);

struct Derived {
    stored: Arc<Token>,
    config: Arc<Config>,
    token: Arc<Token>,
}

impl Access {
    /// The token as gRPC and HTTP see it on this store.
    pub(in crate::api) fn beyond_redis(&self, stored: &Arc<Token>) -> Arc<Token> {
        let Some(user) = stored.row.user.as_ref().filter(|_| stored.rules().is_some()) else {
            return stored.clone();
        };
        let config = self.store.context().config.load_full();
        if let Some(known) = self.reaches.0.lock().get(&stored.row.name)
            && Arc::ptr_eq(&known.stored, stored)
            && Arc::ptr_eq(&known.config, &config)
        {
            return known.token.clone();
        }
        let grants =
            implied_grants(user, &databases(&config, &self.namespaces.tables()).namespaces());
        let token = Arc::new(Token::of(TokenRow { grants, ..stored.row.clone() }));
        let derived = Derived { stored: stored.clone(), config, token: token.clone() };
        self.reaches.0.lock().insert(stored.row.name.clone(), derived);
        token
    }
}
