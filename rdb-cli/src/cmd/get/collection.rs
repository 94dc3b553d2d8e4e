//! Prints a page of a collection.

use crate::args::{Format, Shared};
use crate::exit::{self, Error};
use crate::output::{self, Item, Output};
use crate::text;
use bytes::Bytes;
use rdb_proto::collections::element::{Kind, StreamId};
use rdb_proto::collections::{Element, ReadResponse};
use rdb_server::json::CollectionPage;
use serde_json::{Value, json};

pub(super) fn print(shared: &Shared, key: &[u8], page: &ReadResponse) -> Result<(), Error> {
    let document = CollectionPage::from(page);
    let format = shared.output.unwrap_or(Format::Table);
    if matches!(format, Format::Json | Format::Jsonl) {
        let mut json = json!(document);
        if let Value::Object(object) = &mut json {
            object.insert("namespace".into(), shared.namespace.as_str().into());
            text::insert(object, "key", key);
        }
        let mut out = Output::one(shared.output, &[]);
        out.add(Item { json, row: Vec::new(), raw: Vec::new() })?;
        return out.end();
    }
    let header: &[&str] = match page.r#type.as_str() {
        "hash" => &["FIELD", "VALUE"],
        "set" => &["MEMBER"],
        "zset" => &["MEMBER", "SCORE"],
        "stream" => &["KIND", "ID", "DETAILS"],
        _ => &["VALUE"],
    };
    if matches!(format, Format::Table) {
        output::line(&format!("{}\n", text::summary(&page.r#type, page.count)))?;
    }
    let mut out = Output::list(Some(format), header);
    for cells in page.elements.iter().map(cells) {
        let row = cells.iter().map(|cell| text::cell(cell)).collect();
        out.add(Item { row, raw: cells.join(&b'\t'), json: Value::Null })?;
    }
    out.end()?;
    if let Some(cursor) = document.next_cursor {
        exit::note(&format!("flaredb: for the next page: --cursor {cursor}"));
    }
    Ok(())
}

fn cells(element: &Element) -> Vec<Bytes> {
    let id = |id: Option<StreamId>| {
        let StreamId { ms, sequence } = id.unwrap_or_default();
        format!("{ms}-{sequence}")
    };
    let of_stream = |kind: &'static str, id: String, details: String| {
        vec![kind.into(), id.into(), details.into()]
    };
    let cell = text::cell;
    match element.kind.clone() {
        None => Vec::new(),
        Some(Kind::Field(it)) => vec![it.name, it.value],
        Some(Kind::Item(it) | Kind::Member(it)) => vec![it],
        Some(Kind::Scored(it)) => {
            vec![it.member, format!("{:?}", it.score).trim_end_matches(".0").to_owned().into()]
        }
        Some(Kind::Entry(it)) => {
            let fields =
                it.fields.iter().map(|it| format!("{}={}", cell(&it.name), cell(&it.value)));
            of_stream("entry", id(it.id), Vec::from_iter(fields).join(" "))
        }
        Some(Kind::State(it)) => {
            of_stream("state", id(it.last_id), format!("entries_added={}", it.entries_added))
        }
        Some(Kind::Group(it)) => {
            of_stream("group", id(it.last_delivered_id), format!("group={}", cell(&it.name)))
        }
        Some(Kind::Consumer(it)) => {
            let details = format!("group={} consumer={}", cell(&it.group), cell(&it.name));
            of_stream("consumer", String::new(), details)
        }
        Some(Kind::Pending(it)) => {
            let (group, consumer, deliveries) =
                (cell(&it.group), cell(&it.consumer), it.deliveries);
            let details = format!("group={group} consumer={consumer} deliveries={deliveries}");
            of_stream("pending", id(it.id), details)
        }
    }
}
