//! Counts the items of a protobuf message's repeated fields while the message arrives.
//!
//! An empty item has two bytes on the wire and about a hundred once it is decoded, so a limit on bytes
//! does not bound a message's memory. The fields come from the descriptors, which covers every RPC.
//!
//! Invariant: the count is at least the number of items that prost decodes. Malformed input needs no
//! error here, because prost stops at it.

use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use rdb_runtime::error::{Error, Outcome};
use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

/// prost decodes no deeper than this.
const MAX_DEPTH: usize = 101;

/// The most items of a field in one message, wherever they are nested.
fn limit_of(message: &str, field: &str) -> usize {
    match (message, field) {
        // With the message's own operation, that makes 131,072.
        (".flaredb.kv.v1.BatchRequest", "also") => (1 << 17) - 1,
        (".flaredb.backup.v1.Records" | ".flaredb.backup.v1.Conflicts", _) => 1 << 20,
        _ => rdb_region::txn::MAX_ITEMS,
    }
}

/// The request of an RPC.
pub(super) struct Input {
    pub(super) is_stream: bool,
    /// A position in [`Schema::messages`].
    message: usize,
}

impl Input {
    /// Finds one of FlareDB's RPCs by its path.
    pub(super) fn of(path: &str) -> Option<&'static Input> {
        SCHEMA.inputs.get(path)
    }

    /// A counter for one message, unless it has no repeated fields.
    pub(super) fn counter(&self) -> Option<ItemCounter> {
        let fields = &SCHEMA.messages[self.message][..];
        (!fields.is_empty()).then(|| ItemCounter { root: fields, ..ItemCounter::default() })
    }
}

/// A field that is repeated, or whose message has such a field at any depth.
struct Field {
    number: u64,
    name: String,
    /// `None` unless it is repeated.
    limit: Option<usize>,
    is_number: bool,
    message: Option<usize>,
}

struct Schema {
    messages: Vec<Vec<Field>>,
    inputs: HashMap<String, Input>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let Ok(set) = FileDescriptorSet::decode(rdb_proto::DESCRIPTORS) else {
        unreachable!("the build script encodes the descriptors");
    };
    let mut types = BTreeMap::new();
    for file in &set.file {
        collect(&format!(".{}", file.package()), &file.message_type, &mut types);
    }
    let position = |name: &str| types.keys().position(|it| it == name);
    let field = |message: &str, field: &FieldDescriptorProto| Field {
        number: u64::from(field.number().unsigned_abs()),
        name: field.name().to_owned(),
        limit: (field.label() == Label::Repeated).then(|| limit_of(message, field.name())),
        is_number: !matches!(field.r#type(), Type::Message | Type::String | Type::Bytes),
        message: position(field.type_name()),
    };
    let messages = types.iter().map(|(name, message)| {
        let fields = message.field.iter().filter(|it| has_list(it, &types, 0));
        fields.map(|it| field(name, it)).collect()
    });
    let mut inputs = HashMap::new();
    for file in &set.file {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                let is_stream = method.client_streaming();
                let message = position(method.input_type());
                inputs.extend(message.map(|message| (path, Input { is_stream, message })));
            }
        }
    }
    Schema { messages: messages.collect(), inputs }
});

type Types<'a> = BTreeMap<String, &'a DescriptorProto>;

fn collect<'a>(scope: &str, messages: &'a [DescriptorProto], types: &mut Types<'a>) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        collect(&name, &message.nested_type, types);
        types.insert(name, message);
    }
}

fn has_list(field: &FieldDescriptorProto, types: &Types<'_>, depth: usize) -> bool {
    let mut inner = types.get(field.type_name()).into_iter().flat_map(|it| &it.field);
    field.label() == Label::Repeated
        || depth == MAX_DEPTH
        || inner.any(|field| has_list(field, types, depth + 1))
}

/// The meaning of the next varint.
#[derive(Clone, Copy, Default)]
enum NextVarint {
    #[default]
    Key,
    Value,
    Length(Option<&'static Field>),
}

/// An incremental parser of one message.
#[derive(Default)]
pub(super) struct ItemCounter {
    root: &'static [Field],
    /// The fields and the end offset of each nested message that is open.
    nested: Vec<(&'static [Field], u64)>,
    /// Open groups. prost skips their content, so it must not be taken for known fields.
    groups: usize,
    offset: u64,
    skip: u64,
    next: NextVarint,
    varint: u64,
    shift: u32,
    counts: Vec<(&'static Field, usize)>,
}

impl ItemCounter {
    /// The items so far, in all fields.
    pub(super) fn items(&self) -> usize {
        self.counts.iter().map(|(_, count)| count).sum()
    }

    /// Parses the next bytes of the message. Fails if a field has too many items.
    pub(super) fn feed(&mut self, mut data: &[u8]) -> Result<(), Error> {
        loop {
            let skipped = self.skip.min(data.len() as u64);
            self.skip -= skipped;
            self.offset += skipped;
            let [byte, rest @ ..] = &data[skipped as usize..] else {
                return Ok(());
            };
            data = rest;
            self.offset += 1;
            self.varint |= u64::from(byte & 0x7f).unbounded_shl(self.shift);
            self.shift = self.shift.saturating_add(7);
            if byte & 0x80 == 0 {
                self.shift = 0;
                let varint = std::mem::take(&mut self.varint);
                self.parse_varint(varint)?;
            }
        }
    }

    fn parse_varint(&mut self, varint: u64) -> Result<(), Error> {
        match std::mem::take(&mut self.next) {
            NextVarint::Key => return self.parse_key(varint),
            NextVarint::Value => {}
            NextVarint::Length(None) => self.skip = varint,
            NextVarint::Length(Some(field)) => {
                // Packed numbers have at least one byte each.
                self.count(field, if field.is_number { varint } else { 1 })?;
                let fields = field.message.map_or(&[][..], |at| &SCHEMA.messages[at]);
                match fields.is_empty() || self.nested.len() == MAX_DEPTH {
                    true => self.skip = varint,
                    false => self.nested.push((fields, self.offset.saturating_add(varint))),
                }
            }
        }
        Ok(())
    }

    fn parse_key(&mut self, key: u64) -> Result<(), Error> {
        while self.nested.last().is_some_and(|(_, end)| *end < self.offset) {
            self.nested.pop();
        }
        let fields = self.nested.last().map_or(self.root, |(fields, _)| fields);
        let field = fields.iter().find(|it| it.number == key >> 3 && self.groups == 0);
        match key & 7 {
            0 => self.next = NextVarint::Value,
            1 => self.skip = 8,
            2 => {
                self.next = NextVarint::Length(field);
                return Ok(());
            }
            3 => self.groups += 1,
            4 => self.groups = self.groups.saturating_sub(1),
            _ => self.skip = 4,
        }
        field.map_or(Ok(()), |field| self.count(field, 1))
    }

    fn count(&mut self, field: &'static Field, items: u64) -> Result<(), Error> {
        let Some(limit) = field.limit else {
            return Ok(());
        };
        let known = self.counts.iter().position(|(it, _)| std::ptr::eq(*it, field));
        let at = known.unwrap_or_else(|| {
            self.counts.push((field, 0));
            self.counts.len() - 1
        });
        let count = &mut self.counts[at].1;
        if items <= (limit - *count) as u64 {
            *count += items as usize;
            return Ok(());
        }
        let text = format!(
            "{} has more than {limit} items; nothing of this message was applied: split it",
            field.name
        );
        let error = Error::invalid(&field.name, text).with("limit", limit);
        Err(error.outcome(Outcome::NotApplied))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::{backup, kv, raft};

    const BATCH: &str = "/flaredb.kv.v1.Kv/Batch";
    const TXN: &str = "/flaredb.kv.v1.Kv/Txn";

    fn count(path: &str, message: &[u8], piece: usize) -> Result<usize, Error> {
        let mut counter = Input::of(path).unwrap().counter().unwrap();
        message.chunks(piece).try_for_each(|it| counter.feed(it))?;
        Ok(counter.items())
    }

    fn batch(also: Vec<kv::BatchRequest>) -> kv::BatchRequest {
        let put = kv::PutRequest {
            // It looks like items of `also`.
            value: [0x32, 0].repeat(70).into(),
            ..Default::default()
        };
        kv::BatchRequest { id: 300, op: Some(kv::batch_request::Op::Put(put)), also, timeout_ms: 5 }
    }

    fn nested_items(message: &kv::BatchRequest) -> usize {
        message.also.iter().map(|it| 1 + nested_items(it)).sum()
    }

    #[test]
    fn items_are_counted_at_any_depth_and_in_any_pieces() {
        let nested = batch(vec![batch(vec![batch(vec![]); 2]), Default::default()]);
        let restore = backup::LoadRequest {
            load_id: u64::MAX,
            step: Some(backup::load_request::Step::Records(backup::Records {
                records: vec![Default::default(); 3],
            })),
            ..Default::default()
        };
        let switch =
            raft::UpdateNamespaceModeRequest { accept_missing: vec![1, 2], ..Default::default() };
        // An unknown group that holds a field numbered like `also`, then one real item.
        let group = vec![0x7b, 0x32, 2, 0x0a, 0x7f, 0x7c, 0x32, 0];
        assert_eq!(kv::BatchRequest::decode(&group[..]).unwrap().also.len(), 1);
        for (path, message, items) in [
            (BATCH, nested.encode_to_vec(), 4),
            (BATCH, group, 1),
            ("/flaredb.backup.v1.Backup/Load", restore.encode_to_vec(), 3),
            ("/flaredb.raft.v1.RaftService/UpdateNamespaceMode", switch.encode_to_vec(), 2),
        ] {
            for piece in 1..=message.len() {
                assert_eq!(count(path, &message, piece), Ok(items), "{path} {piece}");
            }
        }
        assert!(Input::of("/flaredb.kv.v1.Kv/Put").unwrap().counter().is_none());
    }

    #[test]
    fn each_list_may_reach_its_limit_but_not_exceed_it() {
        let (compare, success) = ([0x12, 0].repeat(1 << 16), [0x1a, 0].repeat(1 << 16));
        let full = [compare, success].concat();
        assert_eq!(count(TXN, &full, 1000), Ok(1 << 17));
        let error = count(TXN, &[&full[..], &[0x1a, 0]].concat(), 1000).unwrap_err();
        assert_eq!(error.metadata["field"], "success");
        assert!(count(BATCH, &[0x32, 0].repeat((1 << 17) - 1), 1000).is_ok());
        assert!(count(BATCH, &[0x32, 0].repeat(1 << 17), 1000).is_err());
    }

    #[test]
    fn fuzz_the_count_against_prost() {
        let empty = kv::BatchRequest::default;
        let small = kv::BatchRequest { also: vec![empty(); 3], ..empty() };
        let seeds = [batch(vec![batch(vec![empty()]), small.clone()]), small];
        rdb_testkit::fuzz::fuzz(&seeds.map(|it| it.encode_to_vec()), |bytes| {
            let counted = count(BATCH, bytes, 7);
            let decoded = kv::BatchRequest::decode(bytes).ok()?;
            assert_eq!(counted, Ok(nested_items(&decoded)));
            Some(())
        });
    }
}
