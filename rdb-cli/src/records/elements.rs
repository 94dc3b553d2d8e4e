//! Parses the elements of a collection. `rdb_server::json::Element` writes them.

use super::fields::Fields;
use rdb_proto::collections::Element;
use rdb_proto::collections::element::{
    Consumer, Entry, Field, Group, Kind as Contents, Pending, Scored, StreamId, StreamState,
};
use rdb_types::collection::Kind;
use serde_json::value::RawValue;

const COUNT: &str = "a whole number from 0";

/// Errors are messages for the user.
pub(super) fn parse(kind: Kind, element: &RawValue) -> Result<Element, String> {
    let fields = match kind {
        Kind::List if !element.get().starts_with('{') => Fields::of("value", element),
        Kind::Set if !element.get().starts_with('{') => Fields::of("member", element),
        _ => Fields::parse(element.get())?,
    };
    let contents = match kind {
        Kind::Hash => Contents::Field(field(only(&fields, "field, value, expires_at_ms")?)?),
        Kind::List => Contents::Item(only(&fields, "value")?.bytes("value")?),
        Kind::Set => Contents::Member(only(&fields, "member")?.bytes("member")?),
        Kind::SortedSet => Contents::Scored(Scored {
            member: only(&fields, "member, score")?.bytes("member")?,
            score: fields.required("score", "a number, inf or -inf", score)?,
        }),
        Kind::Stream | Kind::String | Kind::Row => of_stream(&fields)?,
    };
    Ok(Element { kind: Some(contents) })
}

/// Checks that there are no fields but these, and their base64 forms.
fn only<'f, 'a>(fields: &'f Fields<'a>, names: &str) -> Result<&'f Fields<'a>, String> {
    let is_known = |name: &str| {
        let bytes = name.strip_suffix("_base64");
        let bytes =
            bytes.filter(|it| ["field", "value", "member", "group", "consumer"].contains(it));
        names.split(", ").any(|known| known == bytes.unwrap_or(name))
    };
    match fields.names().find(|name| !is_known(name)) {
        Some(unknown) => Err(format!("unknown field {unknown:?}; this element has {names}")),
        None => Ok(fields),
    }
}

fn field(fields: &Fields<'_>) -> Result<Field, String> {
    let expires_at_ms =
        fields.optional("expires_at_ms", COUNT, |text| text.parse().ok())?.unwrap_or(0);
    Ok(Field { name: fields.bytes("field")?, value: fields.bytes("value")?, expires_at_ms })
}

/// Like Redis, rejects a number that is too large for a double.
fn score(text: &str) -> Option<f64> {
    let score: f64 = text.parse().ok()?;
    (score.is_finite() || text.to_ascii_lowercase().contains("inf")).then_some(score)
}

fn of_stream(fields: &Fields<'_>) -> Result<Contents, String> {
    let id = |name| {
        let parse = |text: &str| {
            let (ms, sequence) = text.split_once('-')?;
            Some(StreamId { ms: ms.parse().ok()?, sequence: sequence.parse().ok()? })
        };
        fields.required(name, "a stream id, such as 1700000000000-0", parse).map(Some)
    };
    let time = |text: &str| text.parse::<i64>().ok().filter(|number| *number >= 0);
    let count = |text: &str| time(text).map(i64::unsigned_abs);
    Ok(match fields.text("kind")?.as_deref().unwrap_or("entry") {
        "entry" => {
            let pairs = only(fields, "kind, id, fields")?.array("fields")?.into_iter();
            let pairs = pairs.map(|pair| field(only(&Fields::parse(pair.get())?, "field, value")?));
            Contents::Entry(Entry { id: id("id")?, fields: pairs.collect::<Result<_, _>>()? })
        }
        "state" => {
            only(fields, "kind, last_id, max_deleted_id, entries_added")?;
            Contents::State(StreamState {
                last_id: id("last_id")?,
                max_deleted_id: id("max_deleted_id")?,
                entries_added: fields.required("entries_added", COUNT, |text| text.parse().ok())?,
            })
        }
        "group" => Contents::Group(Group {
            name: only(fields, "kind, group, last_delivered_id, entries_read")?.bytes("group")?,
            last_delivered_id: id("last_delivered_id")?,
            entries_read: fields.optional("entries_read", COUNT, count)?,
        }),
        "consumer" => Contents::Consumer(Consumer {
            group: only(fields, "kind, group, consumer, seen_at_ms, active_at_ms")?
                .bytes("group")?,
            name: fields.bytes("consumer")?,
            seen_at_ms: fields.required("seen_at_ms", COUNT, time)?,
            active_at_ms: fields.optional("active_at_ms", COUNT, time)?,
        }),
        "pending" => {
            only(fields, "kind, group, id, consumer, delivered_at_ms, deliveries")?;
            Contents::Pending(Pending {
                group: fields.bytes("group")?,
                id: id("id")?,
                consumer: fields.bytes("consumer")?,
                delivered_at_ms: fields.required("delivered_at_ms", COUNT, time)?,
                deliveries: fields.required("deliveries", COUNT, |text| text.parse().ok())?,
            })
        }
        _ => return Err("kind must be entry, state, group, consumer or pending".to_owned()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_server::json;

    fn rewritten(kind: Kind, text: &str) -> Result<String, String> {
        let element = parse(kind, serde_json::from_str(text).unwrap())?;
        Ok(serde_json::to_string(&json::Element::from(&element)).unwrap())
    }

    #[test]
    fn every_element_reads_back_as_it_was_written() {
        for (kind, text) in [
            (Kind::Hash, r#"{"field":"","value_base64":"/w=="}"#),
            (Kind::Hash, r#"{"field":"a","value":"1","expires_at_ms":"4000000000000"}"#),
            (Kind::List, r#"{"value":"a\u0000"}"#),
            (Kind::Set, r#"{"member_base64":"/w=="}"#),
            (Kind::SortedSet, r#"{"member":"a","score":"-inf"}"#),
            (Kind::SortedSet, r#"{"member":"a","score":"100"}"#),
            (Kind::SortedSet, r#"{"member":"a","score":"0.30000000000000004"}"#),
            (Kind::SortedSet, r#"{"member":"a","score":"5e-324"}"#),
            (
                Kind::Stream,
                r#"{"kind":"entry","id":"1-18446744073709551615","fields":[{"field":"a","value":"1"},{"field":"a","value":"2"}]}"#,
            ),
            (
                Kind::Stream,
                r#"{"kind":"state","last_id":"3-0","max_deleted_id":"2-0","entries_added":"3"}"#,
            ),
            (Kind::Stream, r#"{"kind":"group","group":"g","last_delivered_id":"1-1"}"#),
            (
                Kind::Stream,
                r#"{"kind":"consumer","group":"g","consumer":"c","seen_at_ms":"2","active_at_ms":"1"}"#,
            ),
            (
                Kind::Stream,
                r#"{"kind":"pending","id":"1-1","group":"g","consumer":"c","delivered_at_ms":"1","deliveries":"2"}"#,
            ),
        ] {
            assert_eq!(rewritten(kind, text).unwrap(), text);
        }
    }

    #[test]
    fn short_forms_are_read_and_mistakes_are_named() {
        assert_eq!(rewritten(Kind::List, "12.50").unwrap(), r#"{"value":"12.50"}"#);
        assert_eq!(rewritten(Kind::Set, r#""a""#).unwrap(), r#"{"member":"a"}"#);
        for (kind, text, why) in [
            (Kind::Hash, r#"["a","b"]"#, "expected a JSON object"),
            (Kind::List, r#"{"id":1}"#, "unknown field \"id\""),
            (Kind::Set, r#"{"member":"a","score":1}"#, "unknown field \"score\""),
            (Kind::SortedSet, r#"{"member":"a"}"#, "give score"),
            (Kind::SortedSet, r#"{"member":"a","score":"nan"}"#, "must be a number"),
            (Kind::SortedSet, r#"{"member":"a","score":1e999}"#, "must be a number"),
            (Kind::Stream, r#"{"id":"*","fields":[]}"#, "stream id"),
            (Kind::Stream, r#"{"kind":"other"}"#, "kind must be"),
        ] {
            let error = rewritten(kind, text).unwrap_err();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
