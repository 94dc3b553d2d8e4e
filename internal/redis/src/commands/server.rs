//! The commands that need neither keys nor a session.

use crate::args::word;
use crate::reply::{Outcome, Reply, wrong_arity};
use crate::storage::Server;
use bytes::Bytes;

pub(crate) fn info(server: &dyn Server, args: &[Bytes]) -> Outcome {
    Ok(select_sections(&server.info(), args))
}

/// Whether the arguments of `INFO` select a section.
pub fn is_wanted(title: &str, args: &[Bytes]) -> bool {
    let is_default = !matches!(title, "Commandstats" | "Latencystats");
    let selects = |name: &Bytes| match &*word(name) {
        "all" | "everything" => true,
        "default" => is_default,
        name => name.eq_ignore_ascii_case(title),
    };
    (args.len() == 1 && is_default) || args[1..].iter().any(selects)
}

/// The reply of `INFO`, with the sections that its arguments name.
pub fn select_sections(sections: &[(&str, String)], args: &[Bytes]) -> Reply {
    let sections = sections.iter().filter(|(title, _)| is_wanted(title, args));
    let texts: Vec<String> = sections
        .map(|(title, lines)| format!("# {title}\n{lines}").trim_end().to_owned() + "\n")
        .collect();
    Reply::Verbatim(texts.join("\n").replace('\n', "\r\n"))
}

pub(crate) fn ping(_: &dyn Server, args: &[Bytes]) -> Outcome {
    match args {
        [_] => Ok(Reply::Status("PONG".to_owned())),
        [_, text] => Ok(Reply::Bulk(text.clone())),
        _ => wrong_arity("ping"),
    }
}

pub(crate) fn time(server: &dyn Server, _: &[Bytes]) -> Outcome {
    let now_ms = crate::Now::of(server).wall_ms();
    Ok(Reply::Array(vec![Reply::text(now_ms / 1000), Reply::text(now_ms % 1000 * 1000)]))
}
