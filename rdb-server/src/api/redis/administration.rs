//! The operations behind `ACL`, `CONFIG`, `CLIENT PAUSE` and backups.

use super::RedisStore;
use crate::config::{apply_setting, mapped_values};
use crate::server::open_files;
use crate::startup::Step;
use futures::TryFutureExt;
use rdb_proto::raft::{ListClientsRequest, PauseClients, TokenRow};
use rdb_redis_server::directives::Setting;
use rdb_redis_server::store::{Administration, Pending, Save, Saves, UserChange};
use rdb_region::meta::members::refused;
use rdb_request::context::RequestContext;
use rdb_request::operation::{Call, Operation};
use rdb_runtime::error::Error;
use std::collections::BTreeMap;

impl RedisStore {
    fn apply_settings(&self, settings: &[Setting]) -> Result<(), Error> {
        self.reloader.change(|config| {
            for setting in settings {
                apply_setting(config, setting.clone());
                let too_much = match *setting {
                    Setting::MaxClients(_) => open_files::fit(config),
                    Setting::MaxValue(bytes) => (bytes
                        > config.limits.max_value.min(config.limits.max_request).as_bytes())
                    .then(|| {
                        "proto-max-bulk-len is at most 12mb, and limits.max_request".to_owned()
                    }),
                    Setting::ProtectedMode(true) if config.auth.insecure => Some(
                        "--insecure lifts protected mode: restart the store without it".to_owned(),
                    ),
                    _ => None,
                };
                too_much.map_or(Ok(()), |why| Err(refused(why)))?;
            }
            Ok(())
        })
    }

    /// Fails unless every store confirms it.
    async fn pause_everywhere(&self, pause: PauseClients) -> Result<(), Error> {
        let stores = self.store.context().cluster.others().len() + 1;
        let replies =
            self.ask_for_clients(ListClientsRequest { pause: Some(pause), ..Default::default() });
        match replies.await.iter().filter(|it| it.has_paused).count() {
            confirmed if confirmed == stores => Ok(()),
            confirmed => Err(refused(format!(
                "only {confirmed} of {stores} stores have confirmed it, and they obey it. The others are down, or still run a command"
            ))),
        }
    }
}

impl Administration for RedisStore {
    fn list_users<'a>(&'a self, context: &'a RequestContext) -> Pending<'a, Vec<TokenRow>> {
        Box::pin(self.tokens.list_users(context))
    }

    fn change_users<'a>(
        &'a self,
        context: &'a RequestContext,
        change: UserChange,
    ) -> Pending<'a, Vec<TokenRow>> {
        Box::pin(self.tokens.change_users(context, change))
    }

    fn directives(&self) -> Vec<(&'static str, String)> {
        mapped_values(&self.config.load())
    }

    fn configure<'a>(
        &'a self,
        context: &'a RequestContext,
        settings: Vec<Setting>,
    ) -> Pending<'a, ()> {
        let call = Call::from(Operation::ChangeSettings).detail(format!("{settings:?}"));
        let work = move |_| async move { self.apply_settings(&settings) };
        Box::pin(self.gate.run(context, call, work).map_err(|failed| failed.error))
    }

    fn pause_clients<'a>(
        &'a self,
        context: &'a RequestContext,
        pause: PauseClients,
    ) -> Pending<'a, ()> {
        let call = Call::from(Operation::PauseClients).detail(format!("{pause:?}"));
        let work = move |_| self.pause_everywhere(pause);
        Box::pin(self.gate.run(context, call, work).map_err(|failed| failed.error))
    }

    fn dump<'a>(
        &'a self,
        context: &'a RequestContext,
        databases: BTreeMap<u32, String>,
        only_functions: bool,
    ) -> Pending<'a, rdb_redis_server::store::Download> {
        Box::pin(self.saver.dump(context, databases, only_functions))
    }

    fn save<'a>(
        &'a self,
        context: &'a RequestContext,
        databases: BTreeMap<u32, String>,
        how: Save,
    ) -> Pending<'a, bool> {
        Box::pin(self.saver.save(context, databases, how))
    }

    fn save_rules(&self) -> rdb_redis_server::directives::SaveRules {
        self.config.load().resp.directives.save.clone()
    }

    fn saves(&self) -> Saves {
        Saves {
            is_loading: self.access.startup().awaits(Step::Load),
            unsaved: self.saver.unsaved(),
            ..self.saver.saves()
        }
    }
}
