//! Reads the hashes of Redis 8.10 that keep their field names in a shared template.
//!
//! ```text
//! template   id, count, names...                    in a file, before its hashes
//! inline     0, listpack of names | 1, count, names...
//! type 29    inline, listpack of: unused id, values...
//! type 30    listpack of: id, values...
//! type 31    inline, values...
//! type 32    id, values...
//! ```
//!
//! Invariant: all templates together fit in the limit for one string. A field shares its name with the template, and
//! consumes input for its value.

use super::blobs::{Items, Layout};
use super::input::Input;
use super::{Visit, invalid, unsupported};
use crate::elements::Element;
use bytes::{Buf, BufMut, Bytes};
use std::collections::BTreeMap;
use std::io::{self, Read};

/// An estimate of the memory that a template takes besides its names.
const OVERHEAD_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct Templates {
    by_id: BTreeMap<u64, Names>,
    bytes: usize,
}

/// Field names in one allocation, each after its length as a `u32`.
#[derive(Clone)]
struct Names(Bytes);

impl Names {
    fn visit(
        mut self,
        mut value: impl FnMut() -> io::Result<Bytes>,
        visit: Visit,
    ) -> io::Result<()> {
        while let Ok(length) = self.0.try_get_u32() {
            let name = self.0.split_to(length as usize);
            visit(Element::Field { name, value: value()?, expires_at_ms: 0 })?;
        }
        Ok(())
    }
}

impl<R: Read> Input<R> {
    pub(super) fn define_template(&mut self) -> io::Result<()> {
        let (id, names) = (self.length()?, self.names(false)?);
        self.templates.bytes += OVERHEAD_BYTES + names.0.len();
        match self.templates.by_id.insert(id, names) {
            None => Ok(()),
            Some(_) => Err(invalid(format!("hash template {id} is defined twice"))),
        }
    }

    pub(super) fn templated_hash(&mut self, code: u8, visit: Visit) -> io::Result<()> {
        let inline = matches!(code, 29 | 31).then(|| self.inline_names()).transpose()?;
        if matches!(code, 31 | 32) {
            let names =
                inline.map_or_else(|| self.length().and_then(|id| self.template(id)), Ok)?;
            return names.visit(|| self.string(), visit);
        }
        let (blob, None) = (self.string()?, self.oversized) else { return Ok(()) };
        let mut items = Items::new(Layout::Listpack, &blob)?;
        let id = items.number()?.cast_unsigned();
        inline.map_or_else(|| self.template(id), Ok)?.visit(|| items.item(), visit)?;
        if items.has_more()? { Err(invalid("a hash has more values than fields")) } else { Ok(()) }
    }

    fn template(&self, id: u64) -> io::Result<Names> {
        let names = self.templates.by_id.get(&id).cloned();
        names.ok_or_else(|| invalid(format!("hash template {id} is not defined")))
    }

    fn inline_names(&mut self) -> io::Result<Names> {
        match self.length()? {
            form @ (0 | 1) => self.names(form == 0),
            form => Err(self.unknown("hash template form", form)),
        }
    }

    fn names(&mut self, is_listpack: bool) -> io::Result<Names> {
        let limit = self.max_string_bytes.min(u32::MAX.into());
        let (used, mut names) = (self.templates.bytes + OVERHEAD_BYTES, Vec::new());
        let mut add = |name: Bytes| {
            if (used + names.len() + size_of::<u32>() + name.len()) as u64 > limit {
                return Err(unsupported(&format!(
                    "its hash templates exceed the memory limit of {limit} bytes"
                )));
            }
            names.put_u32(name.len() as u32);
            names.put(name);
            Ok(())
        };
        if is_listpack {
            let blob = self.whole_string()?;
            let mut items = Items::new(Layout::Listpack, &blob)?;
            while items.has_more()? {
                add(items.item()?)?;
            }
        } else {
            self.repeat(|it| add(it.whole_string()?))?;
        }
        (!names.is_empty())
            .then(|| Names(names.into_boxed_slice().into()))
            .ok_or_else(|| invalid("a hash template has no fields"))
    }
}
