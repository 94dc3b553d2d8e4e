//! Writes namespaces as an RDB file.
//!
//! The file starts with its version, which should be the oldest that fits. The namespaces are therefore read twice.

use super::compression::Sink;
use super::source::Source;
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::migration::cluster;
use crate::migration::numbering::Numbering;
use crate::migration::redis::check_encoding;
use crate::migration::spool::Spool;
use crate::records::Record;
use crate::text;
use bytes::Bytes;
use clap::ValueEnum;
use rdb_client::{Client, Receipt, ScanOptions};
use rdb_redis::dump::{FileWriter, Shape, Version, put_library, put_string};
use rdb_redis::elements::Element;
use rdb_redis_server::elements::from_message;
use rdb_types::collection::Kind;
use std::collections::{BTreeMap, BTreeSet};

/// The server that shall read fields with an expiry.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq)]
pub(super) enum Dialect {
    /// Valkey 9 or later
    Valkey,
    /// Redis 7.4 or later
    Redis,
}

pub(super) struct RdbExport {
    client: Client,
    options: ScanOptions,
    /// By database.
    namespaces: BTreeMap<u32, String>,
    libraries: BTreeSet<Bytes>,
    version: Version,
}

fn elements_of(record: &Record) -> Vec<Element> {
    record.elements().iter().cloned().filter_map(from_message).collect()
}

/// Fails if two libraries or functions share a name. A server has one set for all its databases, and would reject the file.
fn check_names(libraries: &BTreeSet<Bytes>) -> Result<(), Error> {
    let mut seen = BTreeSet::new();
    let mut names =
        libraries.iter().flat_map(|it| rdb_redis_server::library_of(it)).flat_map(|it| {
            it.functions
                .into_iter()
                .map(|it| format!("function {}", it.name.to_lowercase()))
                .chain([format!("library {}", it.name)])
        });
    let repeated = names.find(|it| !seen.insert(it.clone()));
    repeated.map_or(Ok(()), |name| {
        Err(Error::Io(format!("the {name} differs between namespaces: export each with -n")))
    })
}

impl RdbExport {
    pub(super) async fn plan(
        shared: &Shared,
        options: ScanOptions,
        dialect: Option<Dialect>,
        missing: &mut Vec<String>,
    ) -> Result<RdbExport, Error> {
        let (client, mut namespaces) =
            (shared.client()?, BTreeMap::from([(0, shared.namespace.clone())]));
        let (mut empty, mut spare) = (Vec::new(), Vec::new());
        if shared.given_namespace().is_none() {
            let numbering = Numbering::fetch(shared, false).await?;
            missing.extend(numbering.omissions(&client).await?);
            // A mapped namespace exists only after its first write.
            namespaces.retain(|_, name| numbering.database_of(name) == Some(0));
            for number in numbering.in_use(&client, &options.read).await?.into_keys() {
                namespaces.insert(number, numbering.namespace_of(number)?);
            }
            if options.prefix.is_empty() {
                (empty, spare) = numbering
                    .spare_libraries(&client, &options.read, |it| {
                        exit::note(&format!("flaredb: {it}"))
                    })
                    .await?;
            }
        }
        let mut export = RdbExport {
            client,
            options,
            namespaces,
            libraries: BTreeSet::from_iter(spare),
            version: Version::REDIS_5,
        };
        let (mut has_streams, mut has_deadlines) = (false, false);
        for (database, namespace) in &export.namespaces {
            let (mut source, _) = export.open(namespace).await?;
            exit::note(&format!("flaredb: namespace {namespace} becomes database {database}"));
            while !has_deadlines && let Some(records) = source.next().await? {
                has_streams |= records.iter().any(|it| it.kind() == Kind::Stream);
                has_deadlines = records.iter().any(Record::has_field_expiry);
            }
            drop(source);
            if export.options.prefix.is_empty() && !empty.contains(namespace) {
                export.libraries.extend(cluster::libraries(&export.client, namespace).await?);
            }
        }
        check_names(&export.libraries)?;
        export.version = match dialect {
            Some(Dialect::Redis) if has_deadlines => Version::REDIS_7_4,
            _ if has_deadlines => Version::VALKEY_9,
            _ if has_streams || !export.libraries.is_empty() => Version::REDIS_7,
            _ => Version::REDIS_5,
        };
        if has_deadlines && dialect.is_none() {
            exit::note(
                "flaredb: some fields expire, so the file needs Valkey 9. For Redis 7.4 or later, give --rdb-for redis",
            );
        }
        Ok(export)
    }

    async fn open(&self, namespace: &str) -> Result<(Source, Option<Receipt>), Error> {
        Source::open(self.client.clone(), namespace, self.options.clone(), false).await
    }

    /// Returns the number of keys.
    pub(super) async fn write(
        &self,
        out: &mut Sink<'_, '_>,
        missing: &mut Vec<String>,
    ) -> Result<usize, Error> {
        let (mut file, mut count, mut open) = (FileWriter::new(self.version), 0, None);
        self.libraries.iter().for_each(|it| put_library(&mut file.buffer, it));
        for (database, namespace) in &self.namespaces {
            file.select(*database);
            let (mut source, receipt) = self.open(namespace).await?;
            while let Some(records) = source.next().await? {
                for record in records {
                    count += usize::from(!record.is_continuation());
                    if let Err(why) = check_encoding(&record) {
                        exit::note(&format!(
                            "flaredb: warning: {:.1000}: {why}. Other servers crash on this file",
                            text::cell(&record.key)
                        ));
                    }
                    self.add(record, &mut open, &mut file, out).await?;
                }
                out.write(&file.take()).await?;
            }
            missing.extend(source.finish(namespace, receipt).1);
        }
        out.write(&file.finish()).await.map(|()| count)
    }

    /// A collection starts with its size, so `open` holds its parts until the last.
    async fn add(
        &self,
        record: Record,
        open: &mut Option<(Shape, Spool)>,
        file: &mut FileWriter,
        out: &mut Sink<'_, '_>,
    ) -> Result<(), Error> {
        let (version, elements) = (self.version, elements_of(&record));
        if version < Version::REDIS_7_4 && record.has_field_expiry() {
            return Err(Error::Io(
                "a field has got the first expiry during the export, so start again".to_owned(),
            ));
        }
        let Some(part) = record.part else {
            file.key(&record.key, 0, record.expires_at_ms);
            put_string(&mut file.buffer, &record.value);
            return Ok(());
        };
        let (shape, spool) = open.get_or_insert_with(|| (Shape::new(part.kind), Spool::new()));
        shape.add(&elements);
        spool.push_part(part.elements);
        let Some((shape, mut spool)) = open.take_if(|_| !part.more) else { return Ok(()) };
        file.key(&record.key, shape.type_byte(version), record.expires_at_ms);
        shape.put_start(&mut file.buffer, version);
        for record in spool.records(record.key, part.kind, 0) {
            shape.put_elements(&mut file.buffer, version, &elements_of(&record?));
            out.write(&file.take()).await?;
        }
        shape.put_end(&mut file.buffer, version);
        Ok(())
    }
}
