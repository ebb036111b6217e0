//! The schema of format 1: the names and order of its types' fields and variants.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use rmp::encode;
use seam_types::codec::CodecError;
use serde::Deserialize;

pub(super) const WHAT: &str = "journal entry";
/// The maximum factor by which an entry may grow when field names are added. No real entry reaches it.
const MAX_GROWTH: usize = 64;

/// The types of format 1, by name, in the representation that the crate `serde-reflection` uses.
pub(super) static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    #[allow(clippy::expect_used, reason = "the file is a part of the program, and tests read it")]
    let types = serde_json::from_str(include_str!("types.json")).expect("the schema is sound");
    Schema { types, grown: false }
});

/// Types by name.
pub(super) struct Schema {
    types: BTreeMap<String, Form>,
    /// For tests: add an unknown field to every struct, as a later version might.
    grown: bool,
}

/// A type's layout.
#[derive(Deserialize)]
#[serde(rename_all = "UPPERCASE", rename_all_fields = "UPPERCASE")]
enum Form {
    Unit,
    UnitStruct,
    Bool,
    U8,
    U16,
    U32,
    U64,
    F64,
    Str,
    Bytes,
    TypeName(String),
    Option(Box<Form>),
    Seq(Box<Form>),
    Map { key: Box<Form>, value: Box<Form> },
    Tuple(Vec<Form>),
    TupleArray { content: Box<Form>, size: usize },
    NewType(Box<Form>),
    NewTypeStruct(Box<Form>),
    TupleStruct(Vec<Form>),
    Struct(Vec<BTreeMap<String, Form>>),
    Enum(BTreeMap<u64, BTreeMap<String, Form>>),
}

pub(super) fn malformed(detail: impl Into<String>) -> CodecError {
    CodecError::Malformed { what: WHAT, detail: detail.into() }
}

impl Schema {
    /// The same schema, with an unknown field in every struct.
    #[cfg(test)]
    pub(super) fn grown() -> Self {
        Self { types: serde_json::from_str(include_str!("types.json")).unwrap(), grown: true }
    }

    /// Converts the next value, of type `type_name`, to the named form that `codec::decode_named` reads.
    pub(super) fn named(&self, type_name: &str, bytes: &mut Bytes<'_>) -> Result<Vec<u8>, CodecError> {
        let mut transcoder =
            Transcoder { schema: self, max_bytes: bytes.0.len().saturating_mul(MAX_GROWTH), named: Vec::new() };
        transcoder.named(type_name, bytes)?;
        Ok(transcoder.named)
    }
}

/// A transcoder from bincode to named MessagePack.
struct Transcoder<'s> {
    schema: &'s Schema,
    /// The output limit, in bytes.
    max_bytes: usize,
    named: Vec<u8>,
}

impl Transcoder<'_> {
    fn named(&mut self, type_name: &str, bytes: &mut Bytes<'_>) -> Result<(), CodecError> {
        let schema = self.schema;
        let form = schema.types.get(type_name).ok_or_else(|| malformed(format!("the schema lacks {type_name}")))?;
        self.value(form, bytes)
    }

    fn value(&mut self, form: &Form, bytes: &mut Bytes<'_>) -> Result<(), CodecError> {
        if self.named.len() > self.max_bytes {
            return Err(malformed("too large after adding field names"));
        }
        let to = &mut self.named;
        match form {
            Form::Unit | Form::UnitStruct => done(encode::write_nil(to)),
            Form::Bool => done(encode::write_bool(to, bytes.byte()? != 0)),
            Form::U8 => done(encode::write_uint(to, bytes.byte()?.into())),
            Form::U16 | Form::U32 | Form::U64 => done(encode::write_uint(to, bytes.number()?)),
            Form::F64 => done(encode::write_f64(to, f64::from_le_bytes(bytes.array()?))),
            Form::Str => {
                let text = std::str::from_utf8(bytes.run()?).map_err(|error| malformed(error.to_string()))?;
                done(encode::write_str(to, text))
            }
            Form::Bytes => done(encode::write_bin(to, bytes.run()?)),
            Form::TypeName(name) => self.named(name, bytes),
            Form::NewType(inner) | Form::NewTypeStruct(inner) => self.value(inner, bytes),
            Form::Option(inner) => match bytes.byte()? {
                0 => done(encode::write_nil(to)),
                _ => self.value(inner, bytes),
            },
            Form::Seq(item) => {
                let items = bytes.length()?;
                self.items(std::iter::repeat_n(&**item, items), bytes)
            }
            Form::TupleArray { content, size } => self.items(std::iter::repeat_n(&**content, *size), bytes),
            Form::Tuple(items) | Form::TupleStruct(items) => self.items(items.iter(), bytes),
            Form::Map { key, value } => {
                let pairs = bytes.length()?;
                done(encode::write_map_len(to, count(pairs)?))?;
                (0..pairs).try_for_each(|_| {
                    self.value(key, bytes)?;
                    self.value(value, bytes)
                })
            }
            Form::Struct(fields) => {
                done(encode::write_map_len(to, count(fields.len() + usize::from(self.schema.grown))?))?;
                if self.schema.grown {
                    done(encode::write_str(to, "hue"))?;
                    done(encode::write_uint(to, 7))?;
                }
                fields.iter().flatten().try_for_each(|(name, form)| {
                    done(encode::write_str(&mut self.named, name))?;
                    self.value(form, bytes)
                })
            }
            Form::Enum(variants) => {
                let variant = bytes.number()?;
                let named = variants.get(&variant).and_then(|variant| variant.iter().next());
                let (name, form) = named.ok_or_else(|| malformed(format!("variant {variant} is unknown")))?;
                if matches!(form, Form::Unit) {
                    return done(encode::write_str(to, name));
                }
                done(encode::write_map_len(to, 1))?;
                done(encode::write_str(to, name))?;
                self.value(form, bytes)
            }
        }
    }

    fn items<'f>(
        &mut self,
        items: impl ExactSizeIterator<Item = &'f Form>,
        bytes: &mut Bytes<'_>,
    ) -> Result<(), CodecError> {
        done(encode::write_array_len(&mut self.named, count(items.len())?))?;
        items.into_iter().try_for_each(|item| self.value(item, bytes))
    }
}

/// Converts the result of a write to memory, which cannot fail in practice.
fn done<T, E>(written: Result<T, E>) -> Result<(), CodecError> {
    written.map(drop).map_err(|_| malformed("writing to the buffer failed"))
}

fn count(items: usize) -> Result<u32, CodecError> {
    u32::try_from(items).map_err(|_| malformed("too many items"))
}

/// The remaining input, in bincode 2's standard configuration.
pub(super) struct Bytes<'a>(pub(super) &'a [u8]);

impl<'a> Bytes<'a> {
    fn take(&mut self, bytes: usize) -> Result<&'a [u8], CodecError> {
        let (taken, rest) = self.0.split_at_checked(bytes).ok_or_else(|| malformed("unexpected end of input"))?;
        self.0 = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], CodecError> {
        self.take(N)?.try_into().map_err(|_| malformed("unexpected end of input"))
    }

    fn byte(&mut self) -> Result<u8, CodecError> {
        self.array().map(|[byte]| byte)
    }

    /// A varint (number, length or variant): one byte if small, else 251, 252 or 253 and then 2, 4 or 8 bytes.
    pub(super) fn number(&mut self) -> Result<u64, CodecError> {
        Ok(match self.byte()? {
            251 => u16::from_le_bytes(self.array()?).into(),
            252 => u32::from_le_bytes(self.array()?).into(),
            253 => u64::from_le_bytes(self.array()?),
            other @ 254.. => return Err(malformed(format!("invalid varint prefix {other}"))),
            small => small.into(),
        })
    }

    /// An item count, checked against the remaining input: each item takes at least a byte.
    fn length(&mut self) -> Result<usize, CodecError> {
        let length = usize::try_from(self.number()?).unwrap_or(usize::MAX);
        if length > self.0.len() {
            Err(malformed(format!("{length} items are declared, but only {} bytes remain", self.0.len())))
        } else {
            Ok(length)
        }
    }

    fn run(&mut self) -> Result<&'a [u8], CodecError> {
        let length = self.length()?;
        self.take(length)
    }
}
