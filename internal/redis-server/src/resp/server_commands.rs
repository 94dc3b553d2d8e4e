//! The commands that clients use to connect and to learn about the server.

use super::clients::parse_name;
use super::failure::{Failure, Outcome, err};
use super::session::Session;
use super::{Port, admin, command_info, config, info};
use crate::jobs::INLINE_SCRIPT_BYTES;
use bytes::Bytes;
use rdb_redis::args::word;
use rdb_redis::reply::{Reply, quoted, syntax_error};
use rdb_redis::script;
use rdb_request::operation::Operation;
use rdb_runtime::tasks;
use rdb_types::counter::parse_integer;

/// Runs `INFO`, or a command whose handler is `Session`.
pub(super) async fn run(session: &mut Session, name: &str, args: &[Bytes]) -> Outcome {
    match name {
        "acl" => session.acl(args).await,
        "auth" => auth(session, args).await,
        "client" => session.client(args).await,
        "asking" | "cluster" => session.cluster(name, args).await,
        "readwrite" => {
            session.is_readonly = Some(false);
            Ok(Reply::ok())
        }
        "command" => command_info::run(args),
        "config" => config::run(session, args).await,
        "flushall" => session.flush_all(args).await,
        "function" => session.manage_functions(args).await,
        "hello" => hello(session, args).await,
        "info" => Ok(info::run(session, args).await),
        "monitor" => session.start_monitor().await,
        "latency" => session.latency(args).await,
        "module" => admin::module(args),
        "shutdown" => session.shut_down(args).await,
        "save" | "bgsave" | "lastsave" => session.save(name, args).await,
        "replconf" | "sync" | "psync" => session.replicate(name, args).await,
        "role" => Ok(session.shared.role()),
        "script" => manage_scripts(session, args).await,
        "sentinel" => {
            err("unknown command 'sentinel': Sentinel clients need the port of --sentinel-addr")
        }
        "select" => session.select(&args[1]).await,
        "slowlog" => session.slow_log(args).await,
        _ => unreachable!("{name} is not a session command"),
    }
}

async fn manage_scripts(session: &Session, args: &[Bytes]) -> Outcome {
    let (redis, subcommand) = (&session.shared.redis, word(&args[1]));
    // All namespaces share the cache, so a grant on any of them suffices.
    let (context, call) = (session.context(), Operation::UseNamespace.on(&session.namespace));
    let caller = redis.access.authenticate(&context, call.operation)?;
    if caller.only_monitors() {
        redis.access.check(&context, &caller, &call)?;
    }
    if subcommand == "show" {
        // A script of another namespace may hold secrets.
        redis.access.check(&context, &caller, &Operation::ShowScript.into())?;
    }
    if matches!(&*subcommand, "exists" | "show") {
        redis.fetch_scripts(args[2..].to_vec()).await;
    }
    let kept = rdb_redis::script_cache::Retention::kept_for(&session.namespace);
    let reply = if args.iter().any(|arg| arg.len() > INLINE_SCRIPT_BYTES) {
        let (redis, args) = (redis.clone(), args.to_vec());
        tasks::costly(redis.default_deadline(), move || {
            script::manage(&redis.caches.scripts, kept, &args)
        })
        .await??
    } else {
        script::manage(&redis.caches.scripts, kept, args)?
    };
    match &*subcommand {
        "load" => redis.push_script(Some((args[2].clone(), kept))).await,
        "flush" => redis.push_script(None).await,
        _ => {}
    }
    Ok(reply)
}

/// The secret of a token identifies it, whatever the name.
async fn log_in(session: &mut Session, name: Option<&[u8]>, secret: &[u8]) -> Outcome<()> {
    let access = &session.shared.redis.access;
    let context = session.context().with_credentials(session.credentials.with_secret(secret));
    let verified = access.log_in(&context, name).await.and_then(|credentials| {
        let context = context.clone().with_credentials(credentials);
        access.connect(&context).map(|()| context.credentials)
    });
    match verified {
        Ok(credentials) => session.credentials = credentials,
        Err(error) if error.is_denial() && name.is_none() && session.needs_no_password() => {
            // Clients recognize these words.
            return err(
                "AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?",
            );
        }
        Err(error) if error.is_denial() => {
            return Err(Failure::Command(format!(
                "WRONGPASS invalid username-password pair: {}",
                error.message
            )));
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

async fn auth(session: &mut Session, args: &[Bytes]) -> Outcome {
    match args {
        [_, secret] => log_in(session, None, secret).await?,
        [_, name, secret] => log_in(session, Some(name), secret).await?,
        _ => syntax_error()?,
    }
    Ok(Reply::ok())
}

async fn hello(session: &mut Session, args: &[Bytes]) -> Outcome {
    let is_resp3 = match args.get(1).map(|version| parse_integer(version)) {
        None => session.is_resp3,
        Some(Some(version @ 2..=3)) => version == 3,
        Some(Some(_)) => {
            return Err(Failure::Command("NOPROTO unsupported protocol version".to_owned()));
        }
        Some(None) => return err("Protocol version is not an integer or out of range"),
    };
    let (mut options, mut name) = (args.get(2..).unwrap_or_default(), session.names.client.clone());
    while let [option, rest @ ..] = options {
        options = match (&*word(option), rest) {
            ("auth", [user, secret, rest @ ..]) => {
                log_in(session, Some(user), secret).await.map(|()| rest)?
            }
            ("setname", [given, rest @ ..]) => {
                name = parse_name("Client names", given)?;
                rest
            }
            _ => {
                return err(format_args!("Syntax error in HELLO option {}", quoted(option)));
            }
        };
    }
    session.check_login()?;
    let role = match (session.shared.kind, session.shared.replica_of()) {
        (Port::Sentinel, _) => "sentinel",
        (_, Some(_)) => "replica",
        (_, None) => "master",
    };
    (session.is_resp3, session.names.client) = (is_resp3, name);
    let zone = Some(session.shared.redis.control.zone()).filter(|it| !it.is_empty());
    let fields = [
        ("server", Reply::text("redis")),
        ("version", Reply::text(info::REDIS_VERSION)),
        ("proto", Reply::Integer(2 + i64::from(is_resp3))),
        ("id", Reply::Integer(session.id)),
        ("mode", Reply::text(session.shared.kind.mode())),
        ("role", Reply::text(role)),
        ("modules", Reply::Array(Vec::new())),
    ];
    Ok(Reply::named(
        fields.into_iter().chain(zone.map(|it| ("availability_zone", Reply::text(it)))),
    ))
}
