//! A deserializer for `rmp_serde`'s format that compiles to little code, and reports the fields that it skips.
//!
//! Journals hold hundreds of types. General deserializers compile nearly every method of each type's visitor, which
//! with `erased_serde` takes a seventh of `seamctl`. Here a visitor gets only the tokens that its kind of type can have.

#[cfg(test)]
mod tests;
mod token;

use serde::de::value::Error;
use serde::de::{DeserializeSeed, EnumAccess, Error as _, Expected, MapAccess, SeqAccess, VariantAccess, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};

use self::token::Token;

/// The limit on nesting. Unlike in `rmp_serde`, options and newtypes count as levels.
const MAX_DEPTH: usize = 2 * super::named::MAX_DEPTH;

pub(super) struct Reader<'de, 'a> {
    input: &'de [u8],
    peeked: Option<Token<'de>>,
    /// The keys and indices that lead to the current value. An option or a newtype adds `Nil`.
    path: Vec<Token<'de>>,
    /// Gets the path of each skipped field.
    on_skip: Option<&'a mut dyn FnMut(String)>,
}

impl<'de, 'a> Reader<'de, 'a> {
    pub(super) fn new(input: &'de [u8], on_skip: Option<&'a mut dyn FnMut(String)>) -> Self {
        Self { input, peeked: None, path: Vec::new(), on_skip }
    }

    fn next(&mut self) -> Result<Token<'de>, Error> {
        self.peeked.take().map_or_else(|| Token::read(&mut self.input), Ok)
    }

    fn peek(&mut self) -> Result<Token<'de>, Error> {
        self.next().inspect(|token| self.peeked = Some(*token))
    }

    /// `rmp_serde` writes 128 bits as a string of bytes.
    fn next_i128(&mut self) -> Result<i128, Error> {
        match self.next()? {
            Token::Unsigned(value) => Ok(value.into()),
            Token::Signed(value) => Ok(value.into()),
            Token::Bytes(bytes) => {
                bytes.try_into().map(i128::from_be_bytes).map_err(|_| Error::invalid_length(bytes.len(), &"16 bytes"))
            }
            token => Err(token.mismatch(&"an integer")),
        }
    }

    fn enter(&mut self) -> Result<(), Error> {
        self.path.push(Token::Nil);
        if self.path.len() > MAX_DEPTH {
            return Err(Error::custom(format!("the depth limit of {MAX_DEPTH} levels is exceeded")));
        }
        Ok(())
    }

    fn nested<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        self.enter()?;
        let value = read(self);
        self.path.pop();
        value
    }

    /// Begins the array or map whose header is the next token.
    fn open(&mut self, expected: &dyn Expected) -> Result<Items<'_, 'de, 'a>, Error> {
        let (len, bytes, is_map) = match self.next()? {
            Token::Map(len) => (len, &[][..], true),
            Token::Array(len) => (len, &[][..], false),
            Token::Bytes(bytes) => (bytes.len(), bytes, false),
            token => return Err(token.mismatch(expected)),
        };
        self.enter()?;
        Ok(Items { reader: self, len, index: 0, bytes, is_map })
    }

    /// Skips a value. This does not recurse, so it needs no limit on depth.
    fn skip(&mut self) -> Result<(), Error> {
        let mut pending = 1_usize;
        while pending > 0 {
            pending = (pending - 1).saturating_add(match self.next()? {
                Token::Array(len) => len,
                Token::Map(len) => len.saturating_mul(2),
                _ => 0,
            });
        }
        if let Some(on_skip) = &mut self.on_skip {
            let segments = self.path.iter().map(|segment| match segment {
                Token::Str(name) => (*name).to_owned(),
                Token::Unsigned(index) => index.to_string(),
                Token::Signed(key) => key.to_string(),
                Token::Bool(key) => key.to_string(),
                _ => "?".to_owned(),
            });
            on_skip(Vec::from_iter(segments).join("."));
        }
        Ok(())
    }
}

impl<'de> Deserializer<'de> for &mut Reader<'de, '_> {
    type Error = Error;

    forward_to_deserialize_any! { bool u8 u16 u32 u64 i8 i16 i32 i64 f32 f64 char str string bytes byte_buf unit }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.next()? {
            Token::Nil => visitor.visit_unit(),
            Token::Bool(value) => visitor.visit_bool(value),
            Token::Unsigned(value) => visitor.visit_u64(value),
            Token::Signed(value) => visitor.visit_i64(value),
            Token::F32(value) => visitor.visit_f32(value),
            Token::F64(value) => visitor.visit_f64(value),
            Token::Str(text) => visitor.visit_borrowed_str(text),
            Token::Bytes(bytes) => visitor.visit_borrowed_bytes(bytes),
            header @ (Token::Array(_) | Token::Map(_)) => {
                self.peeked = Some(header);
                self.deserialize_seq(visitor)
            }
        }
    }

    fn deserialize_i128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_i128(self.next_i128()?)
    }

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u128(self.next_i128()?.cast_unsigned())
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.next()? {
            Token::Str(name) => visitor.visit_borrowed_str(name),
            Token::Unsigned(index) => visitor.visit_u64(index),
            token => Err(token.mismatch(&"the name of a field or a variant")),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.skip()?;
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if let Token::Nil = self.peek()? {
            self.peeked = None;
            return visitor.visit_none();
        }
        self.nested(|reader| visitor.visit_some(reader))
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        match self.next()? {
            Token::Nil | Token::Array(0) => visitor.visit_unit(),
            token => Err(token.mismatch(&visitor)),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        self.nested(|reader| visitor.visit_newtype_struct(reader))
    }

    /// Reads any array or map. The visitor decides which of them it accepts.
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let mut items = self.open(&visitor)?;
        let value = if items.is_map { visitor.visit_map(&mut items) } else { visitor.visit_seq(&mut items) }?;
        items.close()?;
        Ok(value)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    /// A unit variant is its name. Any other is a map from its name to its contents.
    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        let has_contents = matches!(self.peek()?, Token::Map(1));
        if has_contents {
            self.peeked = None;
        }
        visitor.visit_enum(Variant { reader: self, has_contents })
    }
}

/// The elements of an array, or the entries of a map.
struct Items<'r, 'de, 'a> {
    reader: &'r mut Reader<'de, 'a>,
    len: usize,
    index: usize,
    /// The elements, if a string of bytes stands for the array.
    bytes: &'de [u8],
    is_map: bool,
}

impl Items<'_, '_, '_> {
    /// Moves to the next item, and returns whether there is one.
    fn advance(&mut self) -> Result<bool, Error> {
        if self.index == self.len {
            return Ok(false);
        }
        self.reader.peeked = self.bytes.get(self.index).map(|&byte| Token::Unsigned(byte.into()));
        let segment = if self.is_map { self.reader.peek()? } else { Token::Unsigned(self.index as u64) };
        self.reader.path.pop();
        self.reader.path.push(segment);
        self.index += 1;
        Ok(true)
    }

    fn close(self) -> Result<(), Error> {
        self.reader.path.pop();
        if self.index < self.len {
            return Err(Error::invalid_length(self.len, &format!("{} elements", self.index).as_str()));
        }
        Ok(())
    }
}

impl<'de> SeqAccess<'de> for Items<'_, 'de, '_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        Ok(if self.advance()? { Some(seed.deserialize(&mut *self.reader)?) } else { None })
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.len - self.index)
    }
}

impl<'de> MapAccess<'de> for Items<'_, 'de, '_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.reader)
    }
}

struct Variant<'r, 'de, 'a> {
    reader: &'r mut Reader<'de, 'a>,
    has_contents: bool,
}

impl<'r, 'de, 'a> Variant<'r, 'de, 'a> {
    fn contents(self) -> Result<&'r mut Reader<'de, 'a>, Error> {
        if self.has_contents { Ok(self.reader) } else { Err(Error::custom("a variant lacks its contents")) }
    }
}

impl<'de> EnumAccess<'de> for Variant<'_, 'de, '_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(&mut *self.reader)?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, 'de, '_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        if self.has_contents { <()>::deserialize(self.reader) } else { Ok(()) }
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        self.contents()?.nested(|reader| seed.deserialize(reader))
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.contents()?.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.contents()?.deserialize_seq(visitor)
    }
}
