//! `flaredb member unreplicated`: lists the writes that only a stopped store's data directory holds.

use crate::args::{self, Format, Shared};
use crate::cmd::conflicts::describe_element;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use crate::text;
use clap::Args;
use rdb_proto::raft::{ConflictElement, ConflictRow};
use rdb_server::api::element_of;
use rdb_server::server::offline::StoppedStore;
use rdb_server::store::unreplicated::Precision;
use rdb_status::text::utc;
use rdb_types::Timestamp;
use serde_json::Map;
use std::path::PathBuf;
use std::process::ExitCode;

const COLUMNS: &[&str] = &["NAMESPACE", "KEY", "VALUE", "WRITTEN"];

#[derive(Args, Debug)]
pub(crate) struct Unreplicated {
    /// The data directory of a stopped store
    #[arg(value_name = "DATA_DIR", value_parser = args::path())]
    dir: PathBuf,
    /// Print the puts of the namespace given with -n as JSON Lines for `flaredb import`
    #[arg(long)]
    importable: bool,
}

impl Unreplicated {
    pub(crate) fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let only = shared.given_namespace();
        if self.importable && only.is_none() {
            return Err(Error::Usage("--importable needs a namespace: add -n NAME".to_owned()));
        }
        let failed = |error: rdb_server::server::StartError| Error::Io(error.to_string());
        let store = StoppedStore::open(&self.dir).map_err(failed)?;
        let format = self.importable.then_some(Format::Jsonl).or(shared.output);
        let (mut out, mut printed) = (Output::list(format, COLUMNS), Ok(()));
        let (mut writes, mut deletes, mut elements) = (0, 0, 0);
        let precision = store.disk.unreplicated(|namespace, row| {
            if only.is_some_and(|only| only != namespace) {
                return;
            }
            writes += 1;
            // An import would replace the whole collection with its unreplicated elements.
            let element = element_of(&row);
            elements += u64::from(element.is_some());
            deletes += u64::from(row.deletion && element.is_none());
            if printed.is_ok() && !(self.importable && (row.deletion || element.is_some())) {
                printed = out.add(self.item(namespace, row, element));
            }
        });
        let precision = precision.map_err(failed)?;
        printed.and_then(|()| out.end())?;
        exit::note(&format!("flaredb: {writes} unreplicated writes"));
        for (count, what) in [(deletes, "deletes"), (elements, "elements of collections")] {
            if self.importable && count > 0 {
                exit::note(&format!(
                    "flaredb: {count} of them are {what}, which only the list without --importable shows"
                ));
            }
        }
        if precision == Precision::UpperBound && writes > 0 {
            exit::note(
                "flaredb: the cluster may have some of these writes. If the store was removed and has not run since, start it once so that it can learn which",
            );
        }
        Ok(ExitCode::SUCCESS)
    }

    fn item(
        &self,
        namespace: &str,
        mut row: ConflictRow,
        element: Option<ConflictElement>,
    ) -> Item {
        let mut object = Map::new();
        let mut key = text::cell(&row.key);
        if let Some(element) = element {
            key = describe_element(&element);
            object.insert("type".into(), element.r#type.into());
            text::insert(&mut object, "element", &element.name);
            (row.key, row.value) = (element.key, element.value.unwrap_or_default());
        }
        if !self.importable {
            object.insert("namespace".into(), namespace.into());
            object.insert("deletion".into(), row.deletion.into());
        }
        text::insert(&mut object, "key", &row.key);
        if !row.deletion {
            text::insert(&mut object, "value", &row.value);
        }
        object.insert("version".into(), row.timestamp.to_string().into());
        if row.expires_at_ms > 0 {
            object.insert("expires_at_ms".into(), row.expires_at_ms.to_string().into());
        }
        let value = if row.deletion { "(deleted)".to_owned() } else { text::cell(&row.value) };
        Item {
            row: vec![namespace.to_owned(), key, value, utc(Timestamp(row.timestamp).unix_ms())],
            json: object.into(),
            raw: [&row.key[..], b"\t", &row.value].concat(),
        }
    }
}
