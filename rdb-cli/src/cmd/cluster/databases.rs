//! `flaredb cluster databases`: shows and changes the namespaces of the Redis database numbers.

use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use clap::Args;
use rdb_status::text;
use rdb_types::NamespaceName;
use serde_json::json;
use std::collections::BTreeMap;
use std::process::ExitCode;

#[derive(Args, Debug)]
pub(crate) struct Databases {
    /// Such as 0=app. Without a namespace, as in 0=, the number gets its usual one
    #[arg(value_name = "NUMBER=NAMESPACE", value_delimiter = ',', value_parser = parse)]
    changes: Vec<(u32, String)>,
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

fn parse(text: &str) -> Result<(u32, String), String> {
    let pair = text.split_once('=').and_then(|(number, name)| Some((number.parse().ok()?, name)));
    let (number, name) =
        pair.ok_or("it must be a database number and a namespace, such as 1=cart")?;
    if !name.is_empty() {
        NamespaceName::parse(name).map_err(|error| error.to_string())?;
    }
    Ok((number, name.to_owned()))
}

impl Databases {
    pub(super) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let changes = BTreeMap::from_iter(self.changes.iter().cloned());
        if changes.len() < self.changes.len() {
            return Err(Error::Usage("a database is named twice".to_owned()));
        }
        let client = shared.client()?;
        let mut databases = client.list_databases().await?.namespaces;
        if !changes.is_empty() {
            let moved = changes.iter().filter_map(|(number, name)| {
                let old = databases.get(number).filter(|old| *old != name)?;
                Some(format!("database {number} (now {old})"))
            });
            let moved = Vec::from_iter(moved).join(" and ");
            if !moved.is_empty() {
                let action = format!(
                    "send the Redis clients of {moved} to another namespace, without moving any key"
                );
                exit::confirm(&action, self.yes)?;
            }
            let pending = client.set_databases(changes).await?.pending_stores;
            if !pending.is_empty() {
                exit::note(&format!(
                    "flaredb: warning: the change has not reached {} yet, whose clients use the old namespaces until it does",
                    text::stores(&pending)
                ));
            }
            databases = client.list_databases().await?.namespaces;
        }
        let mut out = Output::list(shared.output, &["DATABASE", "NAMESPACE"]);
        for (number, name) in databases {
            out.add(Item {
                row: vec![number.to_string(), name.clone()],
                json: json!({ "database": number, "namespace": name }),
                raw: format!("{number}={name}").into(),
            })?;
        }
        out.end().map(|()| ExitCode::SUCCESS)
    }
}
