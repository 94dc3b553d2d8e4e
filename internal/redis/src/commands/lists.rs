//! Commands on lists. [`list`] has the stored form.

pub(crate) mod list;

use super::ordered::End::{self, Back, Front};
use super::ordered::{MultiPop, Positions, pop_count};
use crate::args::{at_least, integer, negatable, timeout, word};
use crate::changes::Needs;
use crate::command::{Command, NONE, ONE, TWO, counted_keys, read, write};
use crate::db::{Db, Wait};
use crate::reply::{Abort, Outcome, Reply, err, syntax_error, wrong_arity};
use bytes::Bytes;
use list::List;
use rdb_types::collection::Kind;

pub(crate) static COMMANDS: &[Command] = &[
    read("llen", 2, ONE, |db, args| Ok(List::open(db, &args[1])?.map_or(0, |it| it.len()).into())),
    read("lindex", 3, ONE, lindex),
    read("lrange", 4, ONE, lrange),
    read("lpos", -3, ONE, lpos),
    write("lpush", -3, ONE, |db, args| push(db, args, Front)),
    write("rpush", -3, ONE, |db, args| push(db, args, Back)),
    write("lpushx", -3, ONE, |db, args| pushx(db, args, Front)),
    write("rpushx", -3, ONE, |db, args| pushx(db, args, Back)),
    write("lpop", -2, ONE, |db, args| pop(db, args, Front)),
    write("rpop", -2, ONE, |db, args| pop(db, args, Back)),
    write("blpop", -3, [1, -2, 1], |db, args| blocking_pop(db, args, Front)),
    write("brpop", -3, [1, -2, 1], |db, args| blocking_pop(db, args, Back)),
    write("lmpop", -4, NONE, |db, args| lmpop(db, args, false)).with_keys(counted_keys::<1>),
    write("blmpop", -5, NONE, |db, args| lmpop(db, args, true)).with_keys(counted_keys::<2>),
    write("lmove", 5, TWO, lmove),
    write("blmove", 6, TWO, lmove),
    write("rpoplpush", 3, TWO, rpoplpush),
    write("brpoplpush", 4, TWO, rpoplpush),
    write("lset", 4, ONE, lset),
    write("linsert", 5, ONE, linsert),
    write("lrem", 4, ONE, lrem),
    write("ltrim", 4, ONE, ltrim),
];

/// The position that an index names, if the list has it.
fn position(list: &List, index: &[u8]) -> Outcome<Option<u64>> {
    let index = integer(index)?;
    let position = if index < 0 { list.len() } else { 0 }.checked_add_signed(index);
    Ok(position.filter(|position| *position < list.len()))
}

/// The end from which a signed count or rank searches.
fn search_start(count: i64) -> End {
    if count < 0 { Back } else { Front }
}

/// Collects up to `limit` positions within the memory limit. 0 means all.
fn collect(
    db: &Db,
    found: impl Iterator<Item = Result<u64, Abort>>,
    limit: u64,
) -> Result<Vec<u64>, Abort> {
    let found = found.take(if limit == 0 { usize::MAX } else { limit as usize }).enumerate();
    found.map(|(n, position)| db.check_size(n * size_of::<u64>()).and(position)).collect()
}

fn lindex(db: &mut Db, args: &[Bytes]) -> Outcome {
    let Some(list) = List::open(db, &args[1])? else {
        return Ok(Reply::Nil);
    };
    Ok(position(&list, &args[2])?.map(|at| list.get(db, at)).transpose()?.into())
}

fn lrange(db: &mut Db, args: &[Bytes]) -> Outcome {
    let positions = Positions::parse(&args[2], &args[3])?;
    Ok(Reply::bulks(match List::open(db, &args[1])? {
        Some(list) => list.items(db, positions.within(list.len()), Front)?,
        None => Vec::new(),
    }))
}

fn lpos(db: &mut Db, args: &[Bytes]) -> Outcome {
    let (mut rank, mut count, mut max_len) = (1, None, 0);
    for option in args[3..].chunks(2) {
        match (&*word(&option[0]), option.get(1)) {
            ("rank", Some(arg)) => rank = negatable(arg)?,
            ("count", Some(arg)) => count = Some(at_least(0, arg, "COUNT can't be negative")?),
            ("maxlen", Some(arg)) => max_len = at_least(0, arg, "MAXLEN can't be negative")?,
            _ => return syntax_error(),
        }
        if rank == 0 {
            return err(
                "RANK can't be zero: use 1 to start from the first match, 2 from the second ... \
                 or use negative to start from the end of the list",
            );
        }
    }
    let mut positions = Vec::new();
    if let Some(list) = List::open(db, &args[1])? {
        let within = if max_len == 0 { list.len() } else { max_len };
        let found = (1..).zip(list.find(db, &args[2], search_start(rank), within));
        let found = found.filter(|(nth, found)| *nth >= rank.unsigned_abs() || found.is_err());
        positions = collect(db, found.map(|(_, found)| found), count.unwrap_or(1))?;
    }
    db.check_size(positions.len() * size_of::<Reply>())?;
    let mut positions = positions.into_iter().map(Reply::from);
    Ok(match count {
        Some(_) => Reply::Array(positions.collect()),
        None => positions.next().unwrap_or(Reply::Nil),
    })
}

fn push(db: &mut Db, args: &[Bytes], end: End) -> Outcome {
    let mut list = List::open_or_create(db, &args[1])?;
    args[2..].iter().try_for_each(|item| list.push(db, end, item.clone()))?;
    let len = list.len();
    list.save(db)?;
    Ok(len.into())
}

fn pushx(db: &mut Db, args: &[Bytes], end: End) -> Outcome {
    db.require(Needs::Strong)?;
    List::open(db, &args[1])?.map_or(Ok(Reply::Integer(0)), |_| push(db, args, end))
}

/// Pops and saves.
fn take(db: &mut Db, mut list: List, end: End, count: u64) -> Result<Vec<Bytes>, Abort> {
    let items = list.pop(db, end, count)?;
    if !items.is_empty() {
        list.save(db)?;
    }
    Ok(items)
}

fn pop(db: &mut Db, args: &[Bytes], end: End) -> Outcome {
    if args.len() > 3 {
        return wrong_arity(&word(&args[0]));
    }
    db.require(Needs::Strong)?;
    Ok(match (pop_count(args)?, List::open(db, &args[1])?) {
        (None, None) => Reply::Nil,
        (Some(_), None) => Reply::NilArray,
        (None, Some(list)) => take(db, list, end, 1)?.pop().into(),
        (Some(count), Some(list)) => Reply::bulks(take(db, list, end, count)?),
    })
}

fn blocking_pop(db: &mut Db, args: &[Bytes], end: End) -> Outcome {
    MultiPop::blocking(Kind::List, args, end)
        .run(db, args, |db, list| Ok(vec![take(db, List::of(list)?, end, 1)?.pop().into()]))
}

fn lmpop(db: &mut Db, args: &[Bytes], blocks: bool) -> Outcome {
    let pop = MultiPop::parse(Kind::List, args, blocks)?;
    pop.run(db, args, |db, list| {
        Ok(vec![Reply::bulks(take(db, List::of(list)?, pop.end, pop.count)?)])
    })
}

fn lmove(db: &mut Db, args: &[Bytes]) -> Outcome {
    let ends = (End::parse(Kind::List, &args[3])?, End::parse(Kind::List, &args[4])?);
    move_item(db, args, ends, args.get(5))
}

fn rpoplpush(db: &mut Db, args: &[Bytes]) -> Outcome {
    move_item(db, args, (Back, Front), args.get(3))
}

fn move_item(db: &mut Db, args: &[Bytes], (from, to): (End, End), wait: Option<&Bytes>) -> Outcome {
    db.require(Needs::Strong)?;
    let timeout = wait.map(|arg| timeout(arg)).transpose()?;
    let Some(mut source) = List::open(db, &args[1])? else {
        if let Some(timeout) = timeout {
            let (keys, repeat) = (vec![args[1].clone()], args.to_vec());
            db.wait = Some(Wait { keys, kind: Kind::List, timeout, repeat });
        }
        // This is the reply in `MULTI` and scripts. After a real timeout it is a nil array.
        return Ok(Reply::Nil);
    };
    let mut other = (args[1] != args[2]).then(|| List::open_or_create(db, &args[2])).transpose()?;
    let item = source.pop(db, from, 1)?.pop().unwrap_or_default();
    other.as_mut().unwrap_or(&mut source).push(db, to, item.clone())?;
    source.save(db)?;
    other.map(|list| list.save(db)).transpose()?;
    Ok(Reply::Bulk(item))
}

fn lset(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Strong)?;
    let Some(list) = List::open(db, &args[1])? else {
        return err("no such key");
    };
    let Some(position) = position(&list, &args[2])? else {
        return err("index out of range");
    };
    db.check_element(&args[3])?;
    list.set(db, position, args[3].clone())?;
    list.save(db)?;
    Ok(Reply::ok())
}

fn linsert(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Strong)?;
    let offset = match &*word(&args[2]) {
        "before" => 0,
        "after" => 1,
        _ => return syntax_error(),
    };
    let Some(mut list) = List::open(db, &args[1])? else {
        return Ok(Reply::Integer(0));
    };
    let Some(pivot) = list.find(db, &args[3], Front, list.len()).next().transpose()? else {
        return Ok(Reply::Integer(-1));
    };
    list.insert(db, pivot + offset, args[4].clone())?;
    let len = list.len();
    list.save(db)?;
    Ok(len.into())
}

fn lrem(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Strong)?;
    let count = negatable(&args[2])?;
    let Some(mut list) = List::open(db, &args[1])? else {
        return Ok(Reply::Integer(0));
    };
    let found = list.find(db, &args[3], search_start(count), list.len());
    let mut positions = collect(db, found, count.unsigned_abs())?;
    if !positions.is_empty() {
        positions.sort_unstable();
        list.remove(db, &positions)?;
        list.save(db)?;
    }
    Ok(positions.len().into())
}

fn ltrim(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Strong)?;
    let positions = Positions::parse(&args[2], &args[3])?;
    if let Some(mut list) = List::open(db, &args[1])? {
        let (len, kept) = (list.len(), positions.within(list.len()));
        if kept != (0..len) {
            list.trim(db, Front, kept.start)?;
            list.trim(db, Back, len - kept.end)?;
            list.save(db)?;
        }
    }
    Ok(Reply::ok())
}
