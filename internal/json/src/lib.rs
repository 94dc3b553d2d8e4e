//! JSON request and response types, and the scalars that they share.
//!
//! Field names match the proto files. 64-bit numbers are strings, because many JSON parsers keep
//! only 53 bits. Type names are OpenAPI schema names and must not change.
//!
//! `flaredb -o json` prints the same types.
#![allow(missing_docs, reason = "doc comments here are the text of the OpenAPI document")]

pub mod clients;
pub mod cluster;
pub mod collections;
pub mod conflicts;
pub mod events;
pub mod history;
pub mod kv;
pub mod members;
pub mod modes;
pub mod namespaces;
pub mod regions;
pub mod replication;
pub mod slow_log;
pub mod tokens;
pub mod txn;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rdb_proto::kv::Mode as WireMode;
use rdb_status::text::{mode as mode_name, state as state_name};
use serde::de::value::MapAccessDeserializer;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::marker::PhantomData;
use utoipa::ToSchema;

/// A 64-bit integer as a decimal string.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(value_type = String, pattern = "^-?[0-9]{1,20}$", example = "42")]
pub struct Digits(String);

impl From<u64> for Digits {
    fn from(number: u64) -> Digits {
        Digits(number.to_string())
    }
}

impl From<i64> for Digits {
    fn from(number: i64) -> Digits {
        Digits(number.to_string())
    }
}

/// A store that did not answer.
#[derive(Debug, Serialize, ToSchema)]
pub struct StoreError {
    store_id: u32,
    error: String,
}

/// A consistency mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Linearizable.
    Strong,
    /// Every replica accepts writes.
    Eventual,
}

impl From<Mode> for i32 {
    fn from(mode: Mode) -> i32 {
        match mode {
            Mode::Strong => WireMode::Strong as i32,
            Mode::Eventual => WireMode::Eventual as i32,
        }
    }
}

/// Returns `(text, base64)` JSON fields for the bytes. Exactly one is set.
pub fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(BASE64_STANDARD.encode(bytes))),
    }
}

/// Accepts only a JSON object. By default, serde also reads a struct from an array of its fields.
#[derive(Debug, Default)]
pub struct Object<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Object<T>, D::Error> {
        struct Visitor<T>(PhantomData<T>);
        impl<'de, T: Deserialize<'de>> serde::de::Visitor<'de> for Visitor<T> {
            type Value = Object<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: serde::de::MapAccess<'de>>(
                self,
                map: A,
            ) -> Result<Object<T>, A::Error> {
                T::deserialize(MapAccessDeserializer::new(map)).map(Object)
            }
        }
        deserializer.deserialize_map(Visitor(PhantomData))
    }
}

/// A 64-bit integer in a request: a JSON number, or decimal text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Number(pub u64);

impl<'de> Deserialize<'de> for Number {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Number, D::Error> {
        struct Visitor;
        impl serde::de::Visitor<'_> for Visitor {
            type Value = Number;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a non-negative integer, as a number or a string")
            }

            /// The schema's format is `int64`.
            fn visit_u64<E: serde::de::Error>(self, number: u64) -> Result<Number, E> {
                match i64::try_from(number) {
                    Ok(_) => Ok(Number(number)),
                    Err(_) => Err(E::custom(format_args!("{number} is too large"))),
                }
            }

            /// JSON does not distinguish 5.0 from 5.
            fn visit_f64<E: serde::de::Error>(self, number: f64) -> Result<Number, E> {
                const EXACT: f64 = (1u64 << 53) as f64;
                if number.fract() == 0.0 && (0.0..=EXACT).contains(&number) {
                    return Ok(Number(number as u64));
                }
                Err(E::invalid_value(serde::de::Unexpected::Float(number), &self))
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Number, E> {
                let digits = text.bytes().all(|byte| byte.is_ascii_digit());
                digits
                    .then(|| text.parse().ok())
                    .flatten()
                    .map(Number)
                    .ok_or_else(|| E::invalid_value(serde::de::Unexpected::Str(text), &self))
            }
        }
        deserializer.deserialize_any(Visitor)
    }
}
