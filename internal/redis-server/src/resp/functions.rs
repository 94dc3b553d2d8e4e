//! `FUNCTION`, and the scripts that stand for `FCALL`. [`rdb_redis::script::functions`] describes those.

use super::failure::{Failure, Outcome, err};
use super::session::Session;
use crate::Redis;
use crate::jobs::{Client, Job};
use bytes::Bytes;
use rdb_proto::raft::{ChangeLibraries, Library, library::Function};
use rdb_redis::args::word;
use rdb_redis::commands::keyspace::check_flush_options;
use rdb_redis::dump::{Payload, Version, put_library};
use rdb_redis::glob::Glob;
use rdb_redis::reply::{Reply, help, quoted, unknown_subcommand};
use rdb_redis::script::functions::{inspect, script_of};
use rdb_redis::table;
use rdb_request::admitted::Demand;
use rdb_request::operation::Operation;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::Reason;
use rdb_types::counter::parse_integer;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A job that goes to another store may carry the library once for each call.
const MAX_JOB_SCRIPT_BYTES: usize = 8 << 20;
const MAX_RESTORED_BYTES: usize = 1 << 20;

const HELP: &[&str] = &[
    "LOAD [REPLACE] <code> | DELETE <library> | FLUSH [ASYNC|SYNC] | RESTORE <payload> [FLUSH|APPEND|REPLACE]",
    "    Change the libraries of the selected database, on all stores.",
    "LIST [LIBRARYNAME <pattern>] [WITHCODE] | STATS | DUMP",
    "    Describe them.",
];

/// Runs a library's code to find its functions. Blocks.
pub fn library_of(source: &[u8]) -> rdb_redis::reply::Outcome<Library> {
    let (name, functions) = inspect(source)?;
    let functions = functions.into_iter().map(|(name, description, flags)| Function {
        name,
        description,
        flags,
    });
    Ok(Library { name, source: Bytes::copy_from_slice(source), functions: functions.collect() })
}

fn find<'a>(libraries: &'a [Library], name: &[u8]) -> Option<(&'a Library, &'a Function)> {
    let mut all =
        libraries.iter().flat_map(|library| library.functions.iter().map(move |it| (library, it)));
    all.find(|(_, it)| name.eq_ignore_ascii_case(it.name.as_bytes()))
}

impl Redis {
    /// Replaces each `FCALL` with a script, which may only return its error.
    pub(crate) async fn resolve_functions(
        &self,
        client: &Client,
        job: &mut Job,
    ) -> Result<(), Error> {
        let namespace = client.shard.name();
        let deadline =
            self.store.admit(&client.context, Demand::command(namespace)).await?.policy.deadline;
        let (mut libraries, mut scripts, mut bytes) =
            (self.control.libraries(namespace), BTreeMap::new(), 0);
        if job
            .commands
            .iter()
            .any(|(it, args)| it.is_fcall() && find(&libraries, &args[1]).is_none())
        {
            self.control.refresh_metadata(deadline).await.map_err(Error::without_outcome)?;
            libraries = self.control.libraries(namespace);
        }
        let writes = |function: &Function| !function.flags.iter().any(|it| it == "no-writes");
        for (command, args) in job.commands.iter_mut().filter(|it| it.0.is_fcall()) {
            let found = match (find(&libraries, &args[1]), parse_integer(&args[2])) {
                (None, _) => Err("Function not found"),
                (_, None) => Err("Bad number of keys provided"),
                (_, Some(count)) if count > args.len() as i64 - 3 => {
                    Err("Number of keys can't be greater than number of args")
                }
                (Some((_, function)), _) if writes(function) && !command.writes => {
                    Err("Can not execute a script with write flag using *_ro command.")
                }
                (Some(found), _) => Ok(found),
            };
            let name = if found.is_ok_and(|(_, it)| writes(it)) { "eval" } else { "eval_ro" };
            match found {
                Ok((library, function)) => {
                    args[1] = scripts
                        .entry(&library.name)
                        .or_insert_with(|| script_of(&library.source))
                        .clone();
                    args.push(function.name.clone().into());
                }
                Err(text) => {
                    drop(args.splice(
                        1..,
                        [format!("return {{err = [[ERR {text}]]}}").into(), "0".into()],
                    ))
                }
            }
            (*command, args[0]) = (table::named(name.as_bytes()).unwrap_or(command), name.into());
            bytes += args[1].len();
        }
        match bytes > MAX_JOB_SCRIPT_BYTES {
            true => Err(Error::invalid(
                "command",
                format!(
                    "the libraries of a transaction's calls may add up to {} MiB: split it",
                    MAX_JOB_SCRIPT_BYTES >> 20
                ),
            )),
            false => Ok(()),
        }
    }
}

fn is_in_effect(change: &ChangeLibraries, all: &[Library]) -> bool {
    let is_loaded = |added: &Library| all.iter().any(|it| it.source == added.source);
    !change.flush
        && change.add.iter().all(is_loaded)
        && !all.iter().any(|it| change.delete.as_ref() == Some(&it.name))
}

fn describe(library: &Library, has_code: bool) -> Reply {
    let functions = library.functions.iter().map(|it| {
        let flags = Reply::Set(it.flags.iter().cloned().map(Reply::Status).collect());
        Reply::named([
            ("name", Reply::text(&it.name)),
            ("description", it.description.clone().into()),
            ("flags", flags),
        ])
    });
    let fields = [
        ("library_name", Reply::text(&library.name)),
        ("engine", Reply::text("LUA")),
        ("functions", Reply::Array(functions.collect())),
    ];
    Reply::named(
        fields
            .into_iter()
            .chain(has_code.then(|| ("library_code", Reply::Bulk(library.source.clone())))),
    )
}

impl Session {
    pub(super) async fn manage_functions(&self, args: &[Bytes]) -> Outcome {
        let (mut change, mut reply) = (
            ChangeLibraries { namespace: self.namespace.clone(), ..Default::default() },
            Reply::ok(),
        );
        match (&*word(&args[1]), &args[2..]) {
            ("load", [options @ .., source]) => {
                if let Some(option) = options.iter().find(|it| word(it) != "replace") {
                    return err(format_args!("Unknown option given: {}", quoted(option)));
                }
                let library = self.check_library(source).await?;
                reply = Reply::text(&library.name);
                (change.add, change.replace) = (vec![library], !options.is_empty());
            }
            ("delete", [name]) => change.delete = Some(String::from_utf8_lossy(name).into_owned()),
            ("flush", [] | [_]) => match check_flush_options(&args[1..]) {
                Ok(()) => change.flush = true,
                Err(_) => return err("FUNCTION FLUSH only supports SYNC|ASYNC option"),
            },
            ("list", options) => return self.list_functions(options).await,
            ("stats", []) => {
                let all = self.libraries().await?;
                let functions: usize = all.iter().map(|it| it.functions.len()).sum();
                let counts = Reply::named([
                    ("libraries_count", all.len().into()),
                    ("functions_count", functions.into()),
                ]);
                return Ok(Reply::named([
                    ("running_script", Reply::Nil),
                    ("engines", Reply::named([("LUA", counts)])),
                ]));
            }
            ("kill", []) => {
                return Err(Failure::Command(
                    "NOTBUSY Functions do not block this server, and stop at resp.script_timeout."
                        .to_owned(),
                ));
            }
            ("dump", []) => {
                let mut body = Vec::new();
                self.libraries().await?.iter().for_each(|it| put_library(&mut body, &it.source));
                return Ok(Reply::Bulk(Payload::seal(body, Version::REDIS_7)));
            }
            ("restore", [payload, policy @ ..]) if policy.len() <= 1 => {
                (change.flush, change.replace) = match policy.first().map(|it| word(it)).as_deref()
                {
                    None | Some("append") => (false, false),
                    Some("flush") => (true, false),
                    Some("replace") => (false, true),
                    _ => {
                        return err(
                            "Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
                        );
                    }
                };
                change.add = self.check_payload(payload).await?;
            }
            ("help", []) => return Ok(help("FUNCTION", HELP)),
            _ => return Ok(unknown_subcommand(args)?),
        }
        let (redis, shared) =
            (&self.shared.redis, self.shared.slot_namespace().map(|_| change.clone()));
        match (redis.control.change_libraries(&self.context(), change).await, shared) {
            // A Cluster client sends the change to every master, and the masters share their libraries.
            (Err(error), Some(change)) if error.reason == Reason::InvalidArgument => {
                redis.control.refresh_metadata(redis.default_deadline()).await?;
                if !is_in_effect(&change, &redis.control.libraries(&self.namespace)) {
                    return Err(error.into());
                }
            }
            (result, _) => result?,
        }
        Ok(reply)
    }

    async fn check_library(&self, source: &Bytes) -> Outcome<Library> {
        let (redis, context, code) = (&self.shared.redis, self.context(), source.clone());
        let also = &[Operation::UpdateNamespace.on(&self.namespace)];
        let demand = Demand { also, ..Demand::command(&self.namespace) };
        let deadline = redis.store.admit(&context, demand).await?.policy.deadline;
        Ok(tasks::costly(deadline, move || library_of(&code)).await??)
    }

    async fn check_payload(&self, payload: &[u8]) -> Outcome<Vec<Library>> {
        let Some(mut payload) = Payload::open(payload, MAX_RESTORED_BYTES as u64) else {
            return err("DUMP payload version or checksum are wrong");
        };
        let (mut libraries, mut bytes) = (Vec::new(), 0);
        while let Some(source) = payload.library().or_else(err)? {
            bytes += source.len();
            if bytes > MAX_RESTORED_BYTES {
                return err("a database may have 1 MiB of libraries");
            }
            libraries.push(self.check_library(&source).await?);
        }
        Ok(libraries)
    }

    async fn libraries(&self) -> Outcome<Arc<[Library]>> {
        let store = &self.shared.redis.store;
        store.admit(&self.context(), Demand::command(&self.namespace)).await?;
        Ok(self.shared.redis.control.libraries(&self.namespace))
    }

    async fn list_functions(&self, options: &[Bytes]) -> Outcome {
        let (mut options, mut pattern, mut has_code) = (options.iter(), None, false);
        while let Some(option) = options.next() {
            match &*word(option) {
                "withcode" if !has_code => has_code = true,
                "libraryname" if pattern.is_none() => match options.next() {
                    Some(given) => pattern = Some(Glob::new(&given.to_ascii_lowercase().into())?),
                    None => return err("library name argument was not given"),
                },
                _ => {
                    return err(format_args!(
                        "Unknown argument {}",
                        quoted(option).trim_matches('\'')
                    ));
                }
            }
        }
        let is_wanted = |it: &&Library| {
            pattern
                .as_ref()
                .is_none_or(|glob| glob.matches(it.name.to_ascii_lowercase().as_bytes()))
        };
        Ok(Reply::Array(
            self.libraries()
                .await?
                .iter()
                .filter(is_wanted)
                .map(|it| describe(it, has_code))
                .collect(),
        ))
    }
}
