//! `SORT` and `SORT_RO`.

use super::lists::list::List;
use super::ordered::End;
use super::sorted_sets;
use crate::args::{integer, word};
use crate::changes::Needs;
use crate::collection::{Collection, tag::SET_MEMBER};
use crate::command::{Command, ONE, read, write};
use crate::db::Db;
use crate::members;
use crate::reply::{Outcome, Reply, err, syntax_error, wrong_type};
use bytes::Bytes;
use rdb_types::collection::Kind;

pub(crate) static COMMANDS: &[Command] = &[
    read("sort_ro", -2, ONE, sort),
    write("sort", -2, ONE, sort).with_keys(|args| {
        Options::parse(args).ok().and_then(|it| it.store).map_or(&[], std::slice::from_ref)
    }),
];

#[derive(Default)]
struct Options<'a> {
    by: Option<&'a Bytes>,
    keeps_order: bool,
    gets: Vec<&'a Bytes>,
    store: Option<&'a Bytes>,
    offset: usize,
    count: Option<usize>,
    is_descending: bool,
    is_alphabetic: bool,
}

impl Options<'_> {
    fn parse(args: &[Bytes]) -> Outcome<Options<'_>> {
        let (mut it, mut rest) = (Options::default(), args[2..].iter());
        while let Some(option) = rest.next() {
            let mut next = || rest.next().map_or_else(syntax_error, Ok);
            match &*word(option) {
                order @ ("asc" | "desc") => it.is_descending = order == "desc",
                "alpha" => it.is_alphabetic = true,
                "limit" => {
                    let (offset, count) = (next()?, next()?);
                    it.offset = integer(offset)?.try_into().unwrap_or(0);
                    it.count = integer(count)?.try_into().ok();
                }
                "store" if word(&args[0]) == "sort" => it.store = Some(next()?),
                "by" => it.keeps_order |= !it.by.insert(next()?).contains(&b'*'),
                "get" => it.gets.push(next()?),
                _ => return syntax_error(),
            }
        }
        Ok(it)
    }
}

/// An option of the call that reads keys which it does not name.
pub(crate) fn option_with_keys(args: &[Bytes]) -> Option<&'static str> {
    let options = Options::parse(args).ok()?;
    let by = options.by.filter(|it| it.contains(&b'*')).map(|_| "BY");
    by.or(options.gets.iter().any(|it| **it != "#").then_some("GET"))
}

/// The string or hash field that a pattern of `BY` or `GET` names for an element.
fn look_up(db: &mut Db, pattern: &[u8], element: &Bytes) -> Outcome<Option<Bytes>> {
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else {
        return Ok((pattern == b"#").then(|| element.clone()));
    };
    let (start, end) = (&pattern[..star], &pattern[star + 1..]);
    let arrow = end.windows(3).position(|it| it.starts_with(b"->"));
    let key = Bytes::from([start, element, &end[..arrow.unwrap_or(end.len())]].concat());
    Ok(match (db.get_any(&key)?, arrow) {
        (Some(value), None) if value.kind == Kind::String => Some(value.bytes),
        (Some(value), Some(at)) if value.kind == Kind::Hash => {
            db.field(Some(&Collection::of(&key, value)?), &end[at + 2..])?.map(|(value, _)| value)
        }
        _ => None,
    })
}

fn elements(db: &mut Db, key: &Bytes) -> Outcome<Vec<Bytes>> {
    let Some(value) = db.get_any(key)? else { return Ok(Vec::new()) };
    if !matches!(value.kind, Kind::List | Kind::Set | Kind::SortedSet) {
        return wrong_type();
    }
    let source = Collection::of(key, value)?;
    Ok(match (source.kind, source.count) {
        (Kind::List, count) => List::of(source)?.items(db, 0..count, End::Front)?,
        (Kind::Set, _) => {
            members::all(db, &source, SET_MEMBER)?.into_iter().map(|it| it.0).collect()
        }
        _ => sorted_sets::ranked_members(db, source)?,
    })
}

fn weight(text: &[u8]) -> Outcome<f64> {
    sorted_sets::parse_score(text)
        .or_else(|_| err("One or more scores can't be converted into double"))
}

fn sort(db: &mut Db, args: &[Bytes]) -> Outcome {
    let options = Options::parse(args)?;
    if options.store.is_some() {
        db.require(Needs::Strong)?;
    }
    let (mut rows, mut bytes) = (Vec::new(), 0);
    let mut fetch = |db: &mut Db, pattern: Option<&Bytes>, element: &Bytes| -> Outcome<_> {
        let value = look_up(db, pattern.map_or(b"#", |it| it), element)?;
        bytes += size_of::<Reply>() + value.as_ref().map_or(0, Bytes::len);
        Ok(db.check_size(bytes).map(|()| value)?)
    };
    for element in elements(db, &args[1])? {
        let text = if options.keeps_order { None } else { fetch(db, options.by, &element)? };
        rows.push(match text {
            Some(text) if !options.is_alphabetic => (weight(&text)?, None, element),
            text => (0.0, text, element),
        });
    }
    if !options.keeps_order {
        // No weight is NaN.
        rows.sort_unstable_by(|one, other| {
            one.partial_cmp(other).unwrap_or(std::cmp::Ordering::Equal)
        });
    }
    if options.is_descending {
        rows.reverse();
    }
    let mut values = Vec::new();
    for (.., element) in
        rows.into_iter().skip(options.offset).take(options.count.unwrap_or(usize::MAX))
    {
        for pattern in &options.gets {
            values.push(fetch(db, Some(pattern), &element)?);
        }
        values.extend(options.gets.is_empty().then_some(Some(element)));
    }
    let count = values.len();
    match options.store {
        None => return Ok(Reply::Array(values.into_iter().map(Reply::from).collect())),
        Some(key) if count > 0 => {
            let mut list = List::of(db.create(key, Kind::List)?)?;
            values
                .into_iter()
                .try_for_each(|value| list.push(db, End::Back, value.unwrap_or_default()))?;
            list.save(db)?;
        }
        Some(key) if db.exists(key)? => db.delete(key)?,
        Some(_) => {}
    }
    Ok(count.into())
}
