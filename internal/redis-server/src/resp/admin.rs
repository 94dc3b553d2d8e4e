//! `MEMORY STATS`, `MODULE` and `SHUTDOWN`.

use super::databases;
use super::failure::{Outcome, err};
use super::info;
use super::session::Session;
use crate::store::Save;
use bytes::Bytes;
use rdb_redis::args::word;
use rdb_redis::reply::{Reply, help, syntax_error, unknown_subcommand};
use rdb_request::operation::Operation;

pub(super) fn module(args: &[Bytes]) -> Outcome {
    match (&*word(&args[1]), args.len()) {
        ("list", 2) => Ok(Reply::Array(Vec::new())),
        ("help", 2) => {
            Ok(help("MODULE", &["LIST", "    List the modules, of which there are none."]))
        }
        ("load" | "loadex" | "unload", _) => err("FlareDB has no modules"),
        _ => Ok(unknown_subcommand(args)?),
    }
}

impl Session {
    /// The figures that FlareDB has: the process's memory, and the databases that the caller may list.
    pub(super) async fn memory_stats(&self) -> Outcome {
        let (redis, context) = (&self.shared.redis, self.context());
        let mut total = [0, 0];
        for namespace in databases::known(redis).into_values() {
            let size = redis
                .control
                .visible_size(&context, &namespace, rdb_types::ShardSet::ALL)
                .await
                .unwrap_or_default();
            total = [total[0] + size[0], total[1] + size[1]];
        }
        let ([keys, bytes], [resident, peak]) = (total, info::resident_bytes());
        let fields = [
            ("peak.allocated", peak),
            ("total.allocated", resident),
            ("keys.count", Some(keys)),
            ("keys.bytes-per-key", Some(bytes / keys.max(1))),
            ("dataset.bytes", Some(bytes)),
        ];
        Ok(Reply::named(fields.into_iter().filter_map(|(name, value)| Some((name, value?.into())))))
    }

    /// Stops this store, as `SIGTERM` does. Every acknowledged write is on disk already.
    pub(super) async fn shut_down(&mut self, args: &[Bytes]) -> Outcome {
        let options = Vec::from_iter(args[1..].iter().take(5).map(|it| word(it)));
        let has = |option: &str| options.iter().any(|it| it == option);
        if options == ["abort"] {
            return err("No shutdown in progress.");
        }
        let is_known = |it: &String| matches!(&**it, "save" | "nosave" | "now" | "force");
        if !options.iter().all(is_known) || (has("save") && has("nosave")) || args.len() > 4 {
            return Ok(syntax_error()?);
        }
        let (redis, context) = (&self.shared.redis, self.context());
        let Some(shutdown) = redis.shutdown.get() else {
            return err("this store is embedded in another program, which must stop it");
        };
        redis.admit_audited(&context, Operation::ShutDown)?;
        if has("save") {
            while redis.control.saves().running_since.is_some() {
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
            let saved = redis.control.save(&context, databases::all(redis).await?, Save::Now).await;
            if let Some(error) = saved.err().filter(|_| !has("force")) {
                return err(format_args!("Errors trying to SHUTDOWN: {}", error.message));
            }
        }
        // The client may copy the file as soon as the connection ends. The last save logs any error.
        if !has("save") && !has("nosave") && !redis.control.save_rules().0.is_empty() {
            let _ = redis.control.save(&context, Default::default(), Save::BeforeExit).await;
        }
        // The last save adds the writes that other clients have made since.
        if has("save") || has("nosave") {
            redis.saves_at_exit.get_or_init(|| has("save"));
        }
        shutdown.cancel();
        // A client takes the end of the connection for the end of the server.
        self.shared.stop.cancelled().await;
        self.is_closing = true;
        Ok(Reply::Push(Vec::new()))
    }
}
