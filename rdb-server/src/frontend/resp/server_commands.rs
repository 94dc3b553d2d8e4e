//! The commands that clients use to connect and to learn about the server.

use super::Shared;
use super::failure::{Failure, Outcome, err};
use super::session::Session;
use bytes::Bytes;
use rdb_redis::args::word;
use rdb_redis::command::Command;
use rdb_redis::glob::Glob;
use rdb_redis::reply::{Reply, quoted, syntax_error, unknown_subcommand};
use rdb_redis::script;
use rdb_redis::table;
use rdb_runtime::permits::Kind;
use rdb_types::counter::parse_integer;

/// The Redis release whose commands these are. Clients choose features by it.
const REDIS_VERSION: &str = "7.2.4";
const MAX_NAME_BYTES: usize = 1024;
/// The most names in one `COMMAND INFO`. A description is a hundred times larger than a name.
const MAX_DESCRIBED: usize = 1024;

/// Runs a command whose handler is `Session`.
pub(super) async fn run(session: &mut Session, name: &str, args: &[Bytes]) -> Outcome {
    match name {
        "auth" => auth(session, args),
        "client" => client(session, args),
        "command" => command(args),
        "config" => config(session, args),
        "hello" => hello(session, args),
        "script" => Ok(script::manage(&session.shared.scripts, args)?),
        "select" => session.select(&args[1]).await,
        _ => unreachable!("{name} is not a session command"),
    }
}

/// The user name is ignored: a secret identifies its token.
fn log_in(session: &mut Session, secret: &[u8]) -> Outcome<()> {
    let credentials = session.credentials.with_secret(secret);
    match session.shared.api.connect(&session.context().with_credentials(credentials.clone())) {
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

fn client_name(name: &Bytes) -> Outcome<Option<Bytes>> {
    if name.len() > MAX_NAME_BYTES || !name.iter().all(u8::is_ascii_graphic) {
        return err("Client names cannot contain spaces, newlines or special characters.");
    }
    Ok(Some(name.clone()).filter(|name| !name.is_empty()))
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
    let (mut options, mut name) = (args.get(2..).unwrap_or_default(), session.name.clone());
    while let [option, rest @ ..] = options {
        options = match (&*word(option), rest) {
            ("auth", [_, secret, rest @ ..]) => log_in(session, secret).map(|()| rest)?,
            ("setname", [given, rest @ ..]) => {
                name = client_name(given)?;
                rest
            }
            _ => {
                return err(format_args!("Syntax error in HELLO option {}", quoted(option)));
            }
        };
    }
    session.shared.api.connect(&session.context())?;
    (session.is_resp3, session.name) = (is_resp3, name);
    Ok(Reply::named([
        ("server", Reply::text("redis")),
        ("version", Reply::text(REDIS_VERSION)),
        ("proto", Reply::Integer(2 + i64::from(is_resp3))),
        ("id", Reply::Integer(session.id)),
        ("mode", Reply::text("standalone")),
        ("role", Reply::text("master")),
        ("modules", Reply::Array(Vec::new())),
    ]))
}

fn client(session: &mut Session, args: &[Bytes]) -> Outcome {
    match (&*word(&args[1]), &args[2..]) {
        ("id", []) => Ok(Reply::Integer(session.id)),
        ("getname", []) => Ok(session.name.clone().into()),
        ("setname", [name]) => {
            session.name = client_name(name)?;
            Ok(Reply::ok())
        }
        // Nothing here is evicted or has an access time, and library names are not shown.
        ("setinfo", [_, _]) | ("no-evict" | "no-touch", [_]) => Ok(Reply::ok()),
        ("info", []) => {
            let name = String::from_utf8_lossy(session.name.as_deref().unwrap_or_default());
            let databases = &session.shared.api.config().resp.databases;
            let database = databases
                .iter()
                .find(|(_, name)| **name == session.namespace)
                .map_or(0, |(number, _)| *number);
            let (id, address, namespace, protocol) = (
                session.id,
                session.origin.address,
                &session.namespace,
                2 + u8::from(session.is_resp3),
            );
            Ok(Reply::Verbatim(format!(
                "id={id} addr={address} name={name} db={database} namespace={namespace} resp={protocol}\n"
            )))
        }
        _ => Ok(unknown_subcommand(args)?),
    }
}

fn command(args: &[Bytes]) -> Outcome {
    let describe = |command: &Command| {
        let flag = Reply::Status(if command.writes { "write" } else { "readonly" }.to_owned());
        let head =
            [Reply::text(command.name), Reply::Integer(command.arity), Reply::Array(vec![flag])];
        // ACL categories, tips, key specifications and subcommands.
        let lists = vec![Reply::Array(Vec::new()); 4];
        Reply::Array(
            head.into_iter().chain(command.keys.map(Reply::Integer)).chain(lists).collect(),
        )
    };
    match (args.get(1).map(|it| word(it)).as_deref(), args.get(2..).unwrap_or_default()) {
        (None | Some("info"), []) => Ok(Reply::Array(table::all().map(describe).collect())),
        (Some("info"), names) if names.len() > MAX_DESCRIBED => {
            err(format_args!("COMMAND INFO takes at most {MAX_DESCRIBED} names"))
        }
        (Some("info"), names) => Ok(Reply::Array(
            names.iter().map(|name| table::named(name).map_or(Reply::Nil, describe)).collect(),
        )),
        (Some("count"), []) => Ok(table::all().count().into()),
        (Some("list"), []) => Ok(Reply::bulks(table::all().map(|command| command.name.into()))),
        (Some("getkeys"), call @ [_, ..]) => {
            Ok(Reply::bulks(table::find(call)?.keys_of(call).iter().cloned()))
        }
        // Without `COMMAND DOCS`, redis-cli uses its built-in help.
        _ => Ok(unknown_subcommand(args)?),
    }
}

fn config(session: &mut Session, args: &[Bytes]) -> Outcome {
    if word(&args[1]) != "get" || args.len() < 3 {
        return err("only CONFIG GET is supported; configure FlareDB with its flags or file");
    }
    let config = session.shared.api.config();
    let databases =
        config.resp.databases.last_key_value().map_or(1, |(last, _)| u64::from(*last) + 1);
    let settings = [
        ("appendonly", "yes".to_owned()),
        ("databases", databases.to_string()),
        ("maxclients", config.limits.max_connections.to_string()),
        ("maxmemory", "0".to_owned()),
        ("maxmemory-policy", "noeviction".to_owned()),
        ("notify-keyspace-events", String::new()),
        ("proto-max-bulk-len", config.limits.max_value.as_bytes().to_string()),
        ("save", String::new()),
        ("timeout", "0".to_owned()),
    ];
    let patterns = args[2..].iter().map(|pattern| Glob::new(&pattern.to_ascii_lowercase().into()));
    let patterns = patterns.collect::<Result<Vec<_>, _>>()?;
    let wanted = settings
        .into_iter()
        .filter(|(name, _)| patterns.iter().any(|it| it.matches(name.as_bytes())));
    Ok(Reply::named(wanted.map(|(name, value)| (name, Reply::text(value)))))
}

pub(super) fn info(shared: &Shared) -> Vec<(&'static str, String)> {
    let (version, uptime) = (crate::version::VERSION, shared.started.elapsed().as_secs());
    vec![
        (
            "Server",
            format!(
                "redis_version:{REDIS_VERSION}\nredis_mode:standalone\nserver_name:flaredb\nflaredb_version:{version}\nuptime_in_seconds:{uptime}"
            ),
        ),
        (
            "Clients",
            format!(
                "connected_clients:{}\nmaxclients:{}",
                shared.permits.open(Kind::Client),
                shared.permits.max_clients()
            ),
        ),
        ("Memory", "maxmemory:0\nmaxmemory_policy:noeviction".to_owned()),
        ("Persistence", "loading:0".to_owned()),
        ("Replication", "role:master\nconnected_slaves:0".to_owned()),
        ("Cluster", "cluster_enabled:0".to_owned()),
    ]
}
