//! The JSON form of transactions, which `flaredb txn` shares.
//!
//! Invariant: the text is parsed once, into no generic tree, and parsing stops at the first item over a list's limit.

use super::kv::{Entry, Receipt};
use super::{Digits, Number, Object};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use rdb_proto::kv::compare::{Relation as WireRelation, Target};
use rdb_proto::kv::{self, txn_op, txn_op::Op};
use rdb_region::txn::MAX_ITEMS;
use rdb_runtime::error::Error;
use rdb_runtime::units::parse_duration;
use serde::de::{self, IgnoredAny, IntoDeserializer, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use std::fmt;
use std::marker::PhantomData;
use utoipa::ToSchema;

/// Parses a transaction.
///
/// # Errors
/// The text is not one.
pub fn parse(text: &[u8]) -> Result<kv::TxnRequest, Error> {
    let txn = Txn::parse(text).map_err(|error| Error::invalid("txn", error.to_string()))?;
    txn.into_request()
}

/// The JSON form of the response to `request`.
pub fn render(request: &kv::TxnRequest, response: &kv::TxnResponse) -> serde_json::Value {
    serde_json::json!(TxnOutcome::of(request, response))
}

/// A transaction. Give bytes that are not UTF-8 in the field whose name ends in `_base64`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"compare": [{"key": "stock", "exists": true}], "success": [{"increment": {"key": "stock", "by": -1}}]}))]
pub struct Txn {
    #[serde(default, deserialize_with = "list")]
    #[schema(value_type = Vec<Compare>)]
    compare: Vec<Object<Compare>>,
    #[serde(default, deserialize_with = "list")]
    success: Vec<TxnOp>,
    #[serde(default, deserialize_with = "list")]
    failure: Vec<TxnOp>,
}

/// Reads a list of at most [`MAX_ITEMS`].
fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    struct List<T>(PhantomData<T>);
    impl<'de, T: Deserialize<'de>> Visitor<'de> for List<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a sequence")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<T>, A::Error> {
            let mut list = Vec::new();
            while list.len() < MAX_ITEMS {
                match items.next_element()? {
                    Some(item) => list.push(item),
                    None => return Ok(list),
                }
            }
            match items.next_element::<IgnoredAny>()? {
                Some(_) => {
                    Err(de::Error::custom(format_args!("a list has more than {MAX_ITEMS} items")))
                }
                None => Ok(list),
            }
        }
    }
    deserializer.deserialize_seq(List(PhantomData))
}

/// A [`Number`] of milliseconds, or a duration such as `1h`.
#[derive(Clone, Copy)]
struct Millis(Number);

impl<'de> Deserialize<'de> for Millis {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Millis, D::Error> {
        struct Either;
        impl Visitor<'_> for Either {
            type Value = Number;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a non-negative integer, as a number or a string, or a duration")
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<Number, E> {
                Number::deserialize(number.into_deserializer())
            }

            fn visit_f64<E: de::Error>(self, number: f64) -> Result<Number, E> {
                Number::deserialize(number.into_deserializer())
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Number, E> {
                Number::deserialize(text.into_deserializer()).or_else(|error| {
                    let ms = parse_duration(text).and_then(|it| it.as_millis().try_into().ok());
                    ms.map(Number).ok_or(error)
                })
            }
        }
        deserializer.deserialize_any(Either).map(Millis)
    }
}

/// A condition on a key. Give one of `version`, `value`, `exists` and `count`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Compare {
    key: Option<String>,
    key_base64: Option<String>,
    /// The relation of the stored data to the target; `equal` by default.
    relation: Option<Relation>,
    /// A missing key has version 0.
    #[schema(value_type = Option<Unsigned>)]
    version: Option<Number>,
    value: Option<String>,
    value_base64: Option<String>,
    exists: Option<bool>,
    /// The number of keys that start with `key`.
    #[schema(value_type = Option<Unsigned>)]
    count: Option<Number>,
}

/// A non-negative integer, as a number or a decimal string.
#[derive(ToSchema, Serialize)]
#[serde(untagged)]
pub enum Unsigned {
    Number(u64),
    Text(String),
}

/// A 64-bit integer, as a number or a decimal string.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
pub enum Signed {
    Number(i64),
    Text(String),
}

/// The derived implementation would first buffer a value of any type and size.
impl<'de> Deserialize<'de> for Signed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Signed, D::Error> {
        struct Either;
        impl Visitor<'_> for Either {
            type Value = Signed;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a 64-bit integer")
            }

            fn visit_i64<E: de::Error>(self, number: i64) -> Result<Signed, E> {
                Ok(Signed::Number(number))
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<Signed, E> {
                let too_large = |_| E::invalid_value(de::Unexpected::Unsigned(number), &self);
                number.try_into().map(Signed::Number).map_err(too_large)
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Signed, E> {
                Ok(Signed::Text(text.to_owned()))
            }
        }
        deserializer.deserialize_any(Either)
    }
}

#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Relation {
    Equal,
    NotEqual,
    Less,
    Greater,
}

/// An operation.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TxnOp {
    #[schema(value_type = TxnKey)]
    Get(Object<TxnKey>),
    #[schema(value_type = TxnRange)]
    Range(Object<TxnRange>),
    #[schema(value_type = TxnPut)]
    Put(Object<TxnPut>),
    #[schema(value_type = TxnKey)]
    Delete(Object<TxnKey>),
    #[schema(value_type = TxnRange)]
    DeleteRange(Object<TxnRange>),
    #[schema(value_type = TxnIncrement)]
    Increment(Object<TxnIncrement>),
    #[schema(value_type = TxnAppend)]
    Append(Object<TxnAppend>),
    #[schema(value_type = TxnSetExpiry)]
    SetExpiry(Object<TxnSetExpiry>),
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TxnKey {
    key: Option<String>,
    key_base64: Option<String>,
}

/// The keys with `prefix`, or those from `start` up to but excluding `end`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TxnRange {
    start: Option<String>,
    start_base64: Option<String>,
    end: Option<String>,
    end_base64: Option<String>,
    prefix: Option<String>,
    prefix_base64: Option<String>,
    /// At most this many keys; 0 for all.
    #[serde(default)]
    #[schema(value_type = u64, maximum = 4_294_967_295u64)]
    limit: u32,
    #[serde(default)]
    keys_only: bool,
    /// Return collections. Without this or `keys_only`, the transaction fails with WRONG_TYPE at one.
    #[serde(default)]
    knows_types: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TxnPut {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    /// Milliseconds, or a duration such as `1h`. Without it, the namespace's default applies.
    #[schema(value_type = Option<Unsigned>)]
    ttl_ms: Option<Millis>,
}

/// Adds to a decimal integer. A missing key counts as 0.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TxnIncrement {
    key: Option<String>,
    key_base64: Option<String>,
    /// 1 by default.
    by: Option<Signed>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TxnAppend {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
}

/// Without `ttl_ms` or `expires_at_ms`, the key never expires.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TxnSetExpiry {
    key: Option<String>,
    key_base64: Option<String>,
    #[schema(value_type = Option<Unsigned>)]
    ttl_ms: Option<Millis>,
    /// Unix time.
    #[schema(value_type = Option<Unsigned>)]
    expires_at_ms: Option<Number>,
}

fn optional(
    field: &str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Option<Bytes>, Error> {
    match (text, base64) {
        (text, None) => Ok(text.map(Bytes::from)),
        (None, Some(encoded)) => match BASE64_STANDARD.decode(encoded) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) => {
                Err(Error::invalid(field, format!("{field}_base64 is not base64: {error}")))
            }
        },
        (Some(_), Some(_)) => {
            Err(Error::invalid(field, format!("give {field} or {field}_base64, not both")))
        }
    }
}

fn required(field: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes, Error> {
    optional(field, text, base64)?
        .ok_or_else(|| Error::invalid(field, format!("{field} is missing")))
}

fn milliseconds(number: Option<Number>) -> i64 {
    number.map_or(0, |Number(ms)| i64::try_from(ms).unwrap_or(i64::MAX))
}

impl Txn {
    pub fn parse(text: &[u8]) -> serde_json::Result<Txn> {
        serde_json::from_slice(text).map(|Object(txn)| txn)
    }

    pub fn into_request(self) -> Result<kv::TxnRequest, Error> {
        let compare = convert("compare", self.compare, |Object(compare)| compare.into_wire())?;
        let success = convert("success", self.success, TxnOp::into_wire)?;
        let failure = convert("failure", self.failure, TxnOp::into_wire)?;
        Ok(kv::TxnRequest::when(compare, success).or_else(failure))
    }
}

/// Converts a list, and names the item in an error.
fn convert<T, W>(
    list: &str,
    items: Vec<T>,
    into_wire: fn(T) -> Result<W, Error>,
) -> Result<Vec<W>, Error> {
    let converted = items.into_iter().enumerate().map(|(at, item)| {
        into_wire(item)
            .map_err(|error| Error { message: format!("{list}[{at}]: {}", error.message), ..error })
    });
    converted.collect()
}

impl Compare {
    fn into_wire(self) -> Result<kv::Compare, Error> {
        let targets = [
            self.version.map(|Number(version)| Target::Version(version)),
            optional("value", self.value, self.value_base64)?.map(Target::Value),
            self.exists.map(Target::Exists),
            self.count.map(|Number(count)| Target::Count(count)),
        ];
        let mut targets = targets.into_iter().flatten();
        let (target @ Some(_), None) = (targets.next(), targets.next()) else {
            return Err(Error::invalid(
                "compare",
                "a compare needs exactly one of version, value, exists and count",
            ));
        };
        let relation = match self.relation.unwrap_or(Relation::Equal) {
            Relation::Equal => WireRelation::Equal,
            Relation::NotEqual => WireRelation::NotEqual,
            Relation::Less => WireRelation::Less,
            Relation::Greater => WireRelation::Greater,
        };
        Ok(kv::Compare {
            key: required("key", self.key, self.key_base64)?,
            relation: relation.into(),
            target,
        })
    }
}

impl TxnRange {
    fn into_wire(self) -> Result<txn_op::Range, Error> {
        Ok(txn_op::Range {
            start: optional("start", self.start, self.start_base64)?.unwrap_or_default(),
            end: optional("end", self.end, self.end_base64)?.unwrap_or_default(),
            prefix: optional("prefix", self.prefix, self.prefix_base64)?.unwrap_or_default(),
            limit: self.limit,
            keys_only: self.keys_only,
            knows_types: self.knows_types,
        })
    }
}

impl TxnOp {
    fn into_wire(self) -> Result<kv::TxnOp, Error> {
        let key = |text, base64| required("key", text, base64);
        let value = |text, base64| required("value", text, base64);
        Ok(match self {
            TxnOp::Get(Object(it)) => kv::TxnOp::get(key(it.key, it.key_base64)?),
            TxnOp::Delete(Object(it)) => kv::TxnOp::delete(key(it.key, it.key_base64)?),
            TxnOp::Range(Object(range)) => Op::Range(range.into_wire()?).into(),
            TxnOp::DeleteRange(Object(range)) => Op::DeleteRange(range.into_wire()?).into(),
            TxnOp::Put(Object(it)) => Op::Put(txn_op::Put {
                key: key(it.key, it.key_base64)?,
                value: value(it.value, it.value_base64)?,
                ttl_ms: milliseconds(it.ttl_ms.map(|ttl| ttl.0)),
            })
            .into(),
            TxnOp::Append(Object(it)) => {
                kv::TxnOp::append(key(it.key, it.key_base64)?, value(it.value, it.value_base64)?)
            }
            TxnOp::Increment(Object(it)) => {
                let by = match it.by.unwrap_or(Signed::Number(1)) {
                    Signed::Number(by) => by,
                    Signed::Text(by) => by
                        .parse()
                        .map_err(|_| Error::invalid("by", "by is not a 64-bit integer"))?,
                };
                kv::TxnOp::increment(key(it.key, it.key_base64)?, by)
            }
            TxnOp::SetExpiry(Object(it))
                if [it.ttl_ms.map(|ttl| ttl.0), it.expires_at_ms].contains(&Some(Number(0))) =>
            {
                let text =
                    "a time of 0 is ambiguous: omit it to remove the expiry, or delete the key";
                return Err(Error::invalid("ttl_ms", text));
            }
            TxnOp::SetExpiry(Object(it)) => Op::SetExpiry(txn_op::SetExpiry {
                key: key(it.key, it.key_base64)?,
                ttl_ms: milliseconds(it.ttl_ms.map(|ttl| ttl.0)),
                expires_at_ms: milliseconds(it.expires_at_ms),
            })
            .into(),
        })
    }
}

/// What a transaction did.
#[derive(Serialize, ToSchema)]
pub struct TxnOutcome {
    /// Whether every compare held.
    succeeded: bool,
    /// One for each operation that ran.
    results: Vec<TxnResult>,
    /// The version of every key written; 0 if nothing changed.
    version: Digits,
    receipt: Receipt,
}

/// The result of an operation, with the fields that apply to it.
#[derive(Default, Serialize, ToSchema)]
pub struct TxnResult {
    /// Whether the key existed before.
    #[serde(skip_serializing_if = "Option::is_none")]
    existed: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    entries: Option<Vec<Entry>>,
    /// Whether the limit of a range left keys out.
    #[serde(skip_serializing_if = "Option::is_none")]
    more: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted: Option<Digits>,
    /// The value after an increment.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Digits>,
    /// The length after an append.
    #[serde(skip_serializing_if = "Option::is_none")]
    length: Option<Digits>,
}

impl TxnOutcome {
    pub fn of(request: &kv::TxnRequest, response: &kv::TxnResponse) -> TxnOutcome {
        let ops = if response.succeeded { &request.success } else { &request.failure };
        let results = ops.iter().flat_map(|op| &op.op).zip(&response.results);
        TxnOutcome {
            succeeded: response.succeeded,
            results: results.map(|(op, result)| TxnResult::of(op, result)).collect(),
            version: response.version.into(),
            receipt: Receipt::from(&response.receipt.clone().unwrap_or_default()),
        }
    }
}

impl TxnResult {
    fn of(op: &Op, result: &kv::TxnResult) -> TxnResult {
        let entries = |keys_only| {
            Some(result.entries.iter().map(|entry| Entry::of(entry, keys_only)).collect())
        };
        let key_result = TxnResult { existed: Some(result.existed), ..TxnResult::default() };
        let range_result = TxnResult { more: Some(result.more), ..TxnResult::default() };
        match op {
            Op::Get(_) => TxnResult { entries: entries(false), ..key_result },
            Op::Range(range) => TxnResult { entries: entries(range.keys_only), ..range_result },
            Op::DeleteRange(_) => {
                TxnResult { deleted: Some(result.deleted.into()), ..range_result }
            }
            Op::Increment(_) => TxnResult { value: Some(result.value.into()), ..key_result },
            Op::Append(_) => TxnResult { length: Some(result.length.into()), ..key_result },
            Op::Put(_) | Op::Delete(_) | Op::SetExpiry(_) => key_result,
        }
    }
}
