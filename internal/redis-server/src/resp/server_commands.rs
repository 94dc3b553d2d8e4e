//! The commands that clients use to connect and to learn about the server.

use super::clients::parse_name;
use super::failure::{Failure, Outcome, err};
use super::session::Session;
use super::{Port, command_info, databases, info};
use crate::jobs::INLINE_SCRIPT_BYTES;
use bytes::Bytes;
use rdb_redis::args::word;
use rdb_redis::glob::Glob;
use rdb_redis::reply::{Reply, quoted, syntax_error};
use rdb_redis::script;
use rdb_runtime::tasks;
use rdb_types::counter::parse_integer;

/// Runs `INFO`, or a command whose handler is `Session`.
pub(super) async fn run(session: &mut Session, name: &str, args: &[Bytes]) -> Outcome {
    match name {
        "auth" => auth(session, args),
        "client" => session.client(args).await,
        "asking" | "cluster" | "readwrite" => session.cluster(name, args).await,
        "command" => command_info::run(args),
        "config" => config(session, args).await,
        "flushall" => session.flush_all(args).await,
        "hello" => hello(session, args),
        "info" => Ok(info::run(session, args).await),
        "role" => Ok(session.shared.role()),
        "script" => manage_scripts(session, args).await,
        "select" => session.select(&args[1]).await,
        "slowlog" => session.slow_log(args).await,
        _ => unreachable!("{name} is not a session command"),
    }
}

async fn manage_scripts(session: &Session, args: &[Bytes]) -> Outcome {
    let (redis, subcommand) = (&session.shared.redis, word(&args[1]));
    if subcommand == "exists" {
        redis.fetch_scripts(args[2..].to_vec()).await;
    }
    let reply = if args.iter().any(|arg| arg.len() > INLINE_SCRIPT_BYTES) {
        let (redis, args) = (redis.clone(), args.to_vec());
        tasks::costly(redis.default_deadline(), move || {
            script::manage(&redis.caches.scripts, &args)
        })
        .await??
    } else {
        script::manage(&redis.caches.scripts, args)?
    };
    match &*subcommand {
        "load" => redis.push_script(Some(args[2].clone())).await,
        "flush" => redis.push_script(None).await,
        _ => {}
    }
    Ok(reply)
}

/// The user name is ignored: a secret identifies its token.
fn log_in(session: &mut Session, secret: &[u8]) -> Outcome<()> {
    let credentials = session.credentials.with_secret(secret);
    match session
        .shared
        .redis
        .access
        .connect(&session.context().with_credentials(credentials.clone()))
    {
        Ok(()) => session.credentials = credentials,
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

fn auth(session: &mut Session, args: &[Bytes]) -> Outcome {
    match args {
        [_, secret] | [_, _, secret] => log_in(session, secret).map(|()| Reply::ok()),
        _ => Ok(syntax_error()?),
    }
}

fn hello(session: &mut Session, args: &[Bytes]) -> Outcome {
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
            ("auth", [_, secret, rest @ ..]) => log_in(session, secret).map(|()| rest)?,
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
    Ok(Reply::named([
        ("server", Reply::text("redis")),
        ("version", Reply::text(info::REDIS_VERSION)),
        ("proto", Reply::Integer(2 + i64::from(is_resp3))),
        ("id", Reply::Integer(session.id)),
        ("mode", Reply::text(session.shared.kind.mode())),
        ("role", Reply::text(role)),
        ("modules", Reply::Array(Vec::new())),
    ]))
}

async fn config(session: &Session, args: &[Bytes]) -> Outcome {
    if word(&args[1]) == "set" && args.get(2).is_some_and(|it| word(it) == "notify-keyspace-events")
    {
        return err("FlareDB does not support keyspace notifications; use pub/sub, or a watch");
    }
    if word(&args[1]) != "get" || args.len() < 3 {
        return err("only CONFIG GET is supported; configure FlareDB with its flags or file");
    }
    let config = session.shared.redis.store.settings();
    let databases = databases::all(&session.shared.redis).await?;
    let databases = databases.last_key_value().map_or(1, |(last, _)| u64::from(*last) + 1);
    // In Redis, 0 records every command and a negative number none.
    let slower_than = match config.slow_threshold.as_micros() {
        0 => "-1".to_owned(),
        micros => micros.to_string(),
    };
    let settings = [
        ("appendonly", "yes".to_owned()),
        ("databases", databases.to_string()),
        ("maxclients", config.max_connections.to_string()),
        ("maxmemory", "0".to_owned()),
        ("maxmemory-policy", "noeviction".to_owned()),
        ("notify-keyspace-events", String::new()),
        ("proto-max-bulk-len", config.max_value_bytes.to_string()),
        ("save", String::new()),
        ("slowlog-log-slower-than", slower_than),
        ("slowlog-max-len", rdb_diagnostics::slow_log::MAX_REQUESTS.to_string()),
        ("timeout", "0".to_owned()),
    ];
    let patterns = args[2..].iter().map(|pattern| Glob::new(&pattern.to_ascii_lowercase().into()));
    let patterns = patterns.collect::<Result<Vec<_>, _>>()?;
    let wanted = settings
        .into_iter()
        .filter(|(name, _)| patterns.iter().any(|it| it.matches(name.as_bytes())));
    Ok(Reply::named(wanted.map(|(name, value)| (name, Reply::text(value)))))
}
