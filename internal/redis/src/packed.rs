//! A lossless encoding of replies, for sending them between stores and for keeping them under a request id.
//!
//! A reply is a tag, then a 64-bit number, then that many bytes, replies or pairs if it has contents. Stores of
//! different releases exchange it, so a tag never changes its meaning.

use crate::reply::Reply;
use crate::reply::strings::{MANY, Shape, Strings};
use bytes::{Buf, BufMut, Bytes};

/// Deeper than any reply that a command or script returns.
const MAX_DEPTH: usize = 256;

/// Encodes a reply.
pub fn pack(reply: &Reply) -> Bytes {
    // Growing a large buffer would hold it twice.
    let mut packed = Vec::with_capacity(reply.size());
    put(&mut packed, reply);
    packed.into()
}

/// Decodes a reply. Returns `None` if it is malformed.
pub fn unpack(mut packed: Bytes) -> Option<Reply> {
    take(&mut packed, 0).filter(|_| packed.is_empty())
}

fn put(out: &mut Vec<u8>, reply: &Reply) {
    match reply {
        Reply::Status(text) => put_bytes(out, b'+', text.as_bytes()),
        Reply::Error(text) => put_bytes(out, b'-', text.as_bytes()),
        Reply::Verbatim(text) => put_bytes(out, b'=', text.as_bytes()),
        Reply::BigNumber(text) => put_bytes(out, b'(', text.as_bytes()),
        Reply::Bulk(value) => put_bytes(out, b'$', value),
        Reply::Integer(number) => put_head(out, b':', number.cast_unsigned()),
        Reply::Double(number) => put_head(out, b',', number.to_bits()),
        Reply::Boolean(is_true) => put_head(out, b'#', u64::from(*is_true)),
        Reply::Nil => put_head(out, b'_', 0),
        Reply::NilArray => put_head(out, b'_', 1),
        Reply::Strings(strings) => {
            put_head(out, strings.shape as u8, strings.length() as u64);
            strings.iter().for_each(|it| put_bytes(out, b'$', &it));
        }
        Reply::Array(items) => put_items(out, b'*', items),
        Reply::Set(items) => put_items(out, b'~', items),
        Reply::Push(items) => put_items(out, b'>', items),
        Reply::Map(pairs) => put_pairs(out, b'%', pairs),
        Reply::Pairs(pairs) => put_pairs(out, b'p', pairs),
        Reply::NestedMap(pairs) => put_pairs(out, b'n', pairs),
    }
}

/// The number is a varint.
fn put_head(out: &mut Vec<u8>, tag: u8, mut number: u64) {
    out.put_u8(tag);
    while number >= 0x80 {
        out.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    out.put_u8(number as u8);
}

fn put_bytes(out: &mut Vec<u8>, tag: u8, bytes: &[u8]) {
    put_head(out, tag, bytes.len() as u64);
    out.put_slice(bytes);
}

fn put_items(out: &mut Vec<u8>, tag: u8, items: &[Reply]) {
    put_head(out, tag, items.len() as u64);
    items.iter().for_each(|item| put(out, item));
}

fn put_pairs(out: &mut Vec<u8>, tag: u8, pairs: &[(Reply, Reply)]) {
    put_head(out, tag, pairs.len() as u64);
    pairs.iter().flat_map(|(first, second)| [first, second]).for_each(|item| put(out, item));
}

fn take_number(packed: &mut Bytes) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = packed.try_get_u8().ok()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// Takes the items of a set or map, if all are bulk strings. An array may hold the replies of a job, which stay separate.
fn take_strings(packed: &mut Bytes, tag: u8, number: u64) -> Option<Reply> {
    let (shape, mut missing) = match tag {
        b'~' => (Shape::Set, number),
        b'%' => (Shape::Map, number.checked_mul(2)?),
        _ => return None,
    };
    let mut rest = packed.clone();
    let strings = std::iter::from_fn(|| {
        (missing > 0 && rest.try_get_u8().ok()? == b'$').then_some(())?;
        let length = take_number(&mut rest).filter(|it| *it <= rest.len() as u64)?;
        missing -= 1;
        Some(rest.split_to(length as usize))
    });
    let reply = Strings::reply(shape, strings);
    *packed = (missing == 0).then_some(rest)?;
    Some(reply)
}

fn take(packed: &mut Bytes, depth: usize) -> Option<Reply> {
    let tag = packed.try_get_u8().ok().filter(|_| depth <= MAX_DEPTH)?;
    let number = take_number(packed)?;
    if number > MANY
        && let Some(strings) = take_strings(packed, tag, number)
    {
        return Some(strings);
    }
    let bytes = |packed: &mut Bytes| {
        (number <= packed.len() as u64).then(|| packed.split_to(number as usize))
    };
    let text = |packed: &mut Bytes| String::from_utf8(bytes(packed)?.into()).ok();
    let item = |packed: &mut Bytes| take(packed, depth + 1);
    let items = |packed: &mut Bytes| (0..number).map(|_| item(packed)).collect::<Option<_>>();
    let pairs = |packed: &mut Bytes| {
        (0..number).map(|_| Some((item(packed)?, item(packed)?))).collect::<Option<_>>()
    };
    Some(match tag {
        b'+' => Reply::Status(text(packed)?),
        b'-' => Reply::Error(text(packed)?),
        b'=' => Reply::Verbatim(text(packed)?),
        b'(' => Reply::BigNumber(text(packed)?),
        b'$' => Reply::Bulk(bytes(packed)?),
        b':' => Reply::Integer(number.cast_signed()),
        b',' => Reply::Double(f64::from_bits(number)),
        b'#' => Reply::Boolean(number != 0),
        b'_' if number == 0 => Reply::Nil,
        b'_' => Reply::NilArray,
        b'*' => Reply::Array(items(packed)?),
        b'~' => Reply::Set(items(packed)?),
        b'>' => Reply::Push(items(packed)?),
        b'%' => Reply::Map(pairs(packed)?),
        b'p' => Reply::Pairs(pairs(packed)?),
        b'n' => Reply::NestedMap(pairs(packed)?),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reply_survives_and_no_truncation_decodes() {
        let pairs = vec![(Reply::text("field"), Reply::Double(-0.25))];
        let reply = Reply::Array(vec![
            Reply::ok(),
            Reply::Error("ERR two\nlines".to_owned()),
            Reply::Verbatim(String::new()),
            Reply::BigNumber("12".to_owned()),
            Reply::Bulk(vec![0xff; 200].into()),
            Reply::Integer(i64::MIN),
            Reply::Boolean(true),
            Reply::Set(vec![Reply::Nil]),
            Reply::Push(vec![Reply::NilArray]),
            Reply::Map(pairs.clone()),
            Reply::Pairs(pairs.clone()),
            Reply::NestedMap(pairs),
        ]);
        let packed = pack(&reply);
        assert_eq!(unpack(packed.clone()), Some(reply));
        assert!((0..packed.len()).all(|length| unpack(packed.slice(..length)).is_none()));
        assert_eq!(unpack(b"*\x01".repeat(100_000).into()), None);
    }
}
