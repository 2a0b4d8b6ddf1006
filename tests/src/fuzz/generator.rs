//! Generates protobuf messages from their descriptors. Values are boundary cases, or come from
//! dictionaries, so that a message gets past the first lookup.

use std::collections::HashMap;
use std::sync::LazyLock;

use mortar_common::Gfid;
use prost::Message;
use prost::encoding::{self, WireType};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

const DEPTH_MAX: usize = 8;

pub(super) static SCHEMA: LazyLock<FileDescriptorSet> =
    LazyLock::new(|| Message::decode(mortar_proto::DESCRIPTORS).expect("valid descriptors"));

/// All message types by their full name, such as `.mortar.data.Hello`.
static MESSAGES: LazyLock<HashMap<String, &DescriptorProto>> = LazyLock::new(|| {
    let files = SCHEMA.file.iter();
    let mut scopes =
        Vec::from_iter(files.map(|it| (format!(".{}", it.package()), &it.message_type)));
    let mut all = HashMap::new();
    while let Some((scope, messages)) = scopes.pop() {
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            scopes.push((name.clone(), &message.nested_type));
            all.insert(name, message);
        }
    }
    all
});

/// Returns the tags and names of the fields of the message type with the full name `name`.
pub fn message_fields(name: &str) -> Vec<(u32, &'static str)> {
    MESSAGES[name]
        .field
        .iter()
        .map(|it| (it.number() as u32, it.name()))
        .collect()
}

/// Returns the values of the enum with the short name `name`.
pub fn enum_values(name: &str) -> Vec<i32> {
    let found = SCHEMA
        .file
        .iter()
        .flat_map(|it| &it.enum_type)
        .find(|it| it.name() == name);
    found
        .expect("an enum")
        .value
        .iter()
        .map(|it| it.number())
        .collect()
}

/// A source of random messages.
pub struct Generator {
    /// The value of `MORTAR_FUZZ_SEED` that repeats these choices.
    pub seed: u64,
    /// The seeded source of all choices.
    pub random: StdRng,
    /// Values for fields of the type `Gfid`.
    pub gfids: Vec<Gfid>,
    /// Values for `fixed64` fields: the ids of peers, bricks and sessions.
    pub ids: Vec<u64>,
    /// Values for string and byte fields.
    pub words: Vec<Vec<u8>>,
}

impl Generator {
    pub(super) fn new(seed: u64) -> Self {
        Generator {
            seed,
            random: StdRng::seed_from_u64(seed),
            gfids: vec![Gfid::ROOT],
            ids: vec![1, u64::MAX],
            words: Vec::from(["", "a", "b", "é", "a\0b"].map(Vec::from)),
        }
    }

    /// Returns a message of the type `M`, whose full protobuf name is `name`.
    pub fn message<M: Message + Default>(&mut self, name: &str) -> M {
        M::decode(&self.encoded(name)[..]).expect("a well-formed message")
    }

    /// Returns the encoding of a message of the type `name`.
    pub fn encoded(&mut self, name: &str) -> Vec<u8> {
        self.nested(name, 0)
    }

    /// Truncates `bytes`, or replaces one of them.
    pub fn corrupt(&mut self, bytes: &mut Vec<u8>) {
        let at = self.random.random_range(0..=bytes.len());
        match bytes.get_mut(at).filter(|_| self.random.random()) {
            Some(byte) => *byte = self.random.random(),
            None => bytes.truncate(at),
        }
    }

    fn nested(&mut self, name: &str, depth: usize) -> Vec<u8> {
        if name == ".mortar.Gfid" && self.random.random_bool(0.9) {
            return pick(&self.gfids, &mut self.random).encode_to_vec();
        }
        let (fields, mut encoded) = (&MESSAGES[name].field, Vec::new());
        let is_variant =
            |it: &FieldDescriptorProto| it.oneof_index.is_some() && !it.proto3_optional();
        let variants = Vec::from_iter(fields.iter().filter(|it| is_variant(it)));
        let variant = variants.choose(&mut self.random).copied();
        for field in fields.iter().filter(|_| depth < DEPTH_MAX) {
            let count = match (field.label(), field.r#type()) {
                _ if is_variant(field) => usize::from(variant == Some(field)),
                (Label::Repeated, _) => self.random.random_range(0..3),
                (_, Type::Message | Type::Bytes | Type::String) => {
                    self.random.random_bool(0.9).into()
                }
                _ => self.random.random_bool(0.6).into(),
            };
            (0..count).for_each(|_| self.field(field, depth, &mut encoded));
        }
        encoded
    }

    fn field(&mut self, field: &FieldDescriptorProto, depth: usize, to: &mut Vec<u8>) {
        let tag = field.number().cast_unsigned();
        match field.r#type() {
            Type::Message => {
                encoding::bytes::encode(tag, &self.nested(field.type_name(), depth + 1), to)
            }
            Type::Bytes => {
                let mut word = self.word();
                if self.random.random_bool(0.2) {
                    self.corrupt(&mut word);
                }
                encoding::bytes::encode(tag, &word, to);
            }
            // Strings can be paths on the host, so they are never corrupted.
            Type::String => {
                let word = String::from_utf8(self.word()).unwrap_or_default();
                encoding::string::encode(tag, &word, to);
            }
            Type::Fixed64 => encoding::fixed64::encode(tag, pick(&self.ids, &mut self.random), to),
            Type::Fixed32 => encoding::fixed32::encode(tag, &(self.number() as u32), to),
            Type::Bool => encoding::bool::encode(tag, &self.random.random(), to),
            Type::Enum => encoding::int32::encode(tag, &self.random.random_range(-1..12), to),
            Type::Uint32
            | Type::Uint64
            | Type::Int32
            | Type::Int64
            | Type::Sint32
            | Type::Sint64 => {
                encoding::encode_key(tag, WireType::Varint, to);
                encoding::encode_varint(self.number(), to);
            }
            other => panic!("no generator for fields of the type {other:?}"),
        }
    }

    fn word(&mut self) -> Vec<u8> {
        match self.random.random_range(0..40) {
            0 => vec![b'n'; *pick(&[255, 256, 4095, 4096, 65_537], &mut self.random)],
            _ => pick(&self.words, &mut self.random).clone(),
        }
    }

    fn number(&mut self) -> u64 {
        let small = self.random.random_range(0..4);
        match self.random.random_range(0..8) {
            0..=2 => small,
            3 => u64::MAX - small,
            4 => i64::MAX.cast_unsigned() - 1 + small,
            5 => (1 << self.random.random_range(0..64)) - 1 + small,
            // These include all file modes.
            _ => self.random.random_range(0..1 << 16),
        }
    }
}

fn pick<'a, T>(values: &'a [T], random: &mut StdRng) -> &'a T {
    values.choose(random).expect("a dictionary with entries")
}
