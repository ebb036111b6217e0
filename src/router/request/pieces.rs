//! A body that shares its bulk with the client's request and the prefill response, so that no leg copies a long prompt
//! or its token ids.

use std::io::IoSlice;

use bytes::{Buf, Bytes};

/// A value of at least this size is shared. A shorter one is faster to copy.
const MIN_SHARED_BYTES: usize = 4_096;

/// The buffers of one body, for a vectored write.
// Kept small, because hyper allocates space for 32 requests per connection.
#[derive(Clone, Debug, Default)]
pub struct Pieces(Box<[Bytes]>);

/// Builds a JSON object from text and from values that it shares.
pub(super) struct ObjectBuilder {
    /// All but the shared values. Each member ends with a comma.
    pub(super) text: Vec<u8>,
    /// The shared values, each with its offset in `text`.
    shared: Vec<(usize, Bytes)>,
}

impl ObjectBuilder {
    pub(super) fn new() -> Self {
        let mut text = Vec::with_capacity(MIN_SHARED_BYTES);
        text.push(b'{');
        Self { text, shared: Vec::new() }
    }

    pub(super) fn push(&mut self, texts: &[&str]) {
        texts.iter().for_each(|text| self.text.extend_from_slice(text.as_bytes()));
    }

    pub(super) fn push_value(&mut self, value: &Bytes) {
        if value.len() < MIN_SHARED_BYTES {
            self.text.extend_from_slice(value);
        } else {
            self.shared.push((self.text.len(), value.clone()));
        }
    }

    pub(super) fn finish(mut self) -> Pieces {
        self.text.pop_if(|last| *last == b',');
        self.text.push(b'}');
        let mut rest = Bytes::from(self.text);
        let mut taken = 0;
        let mut pieces = Vec::with_capacity(2 * self.shared.len() + 1);
        for (at, value) in self.shared {
            pieces.extend([rest.split_to(at - taken), value]);
            taken = at;
        }
        pieces.push(rest);
        Pieces(pieces.into())
    }
}

impl Pieces {
    /// The bytes as one buffer, copied if there are several.
    #[must_use]
    pub fn joined(self) -> Bytes {
        match &*self.0 {
            [all] => all.clone(),
            pieces => pieces.concat().into(),
        }
    }
}

impl From<Bytes> for Pieces {
    fn from(all: Bytes) -> Self {
        Self(Box::new([all]))
    }
}

impl From<Vec<u8>> for Pieces {
    fn from(all: Vec<u8>) -> Self {
        Bytes::from(all).into()
    }
}

impl Buf for Pieces {
    fn remaining(&self) -> usize {
        self.0.iter().map(Bytes::len).sum()
    }

    fn chunk(&self) -> &[u8] {
        self.0.iter().find(|piece| !piece.is_empty()).map_or(&[], |piece| piece)
    }

    fn advance(&mut self, mut bytes: usize) {
        for piece in &mut *self.0 {
            let here = bytes.min(piece.len());
            piece.advance(here);
            bytes -= here;
        }
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let mut filled = 0;
        for (slice, piece) in slices.iter_mut().zip(self.0.iter().filter(|piece| !piece.is_empty())) {
            *slice = IoSlice::new(piece);
            filled += 1;
        }
        filled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_long_value_is_shared() {
        let digits = "7".repeat(MIN_SHARED_BYTES);
        let mut object = ObjectBuilder::new();
        let long = Bytes::from(digits.clone());
        for (name, value) in [("a:", &long), ("b:", &Bytes::from("1")), ("c:", &long)] {
            object.push(&[name]);
            object.push_value(value);
            object.push(&[","]);
        }
        let pieces = object.finish();
        assert_eq!(pieces.0.iter().filter(|piece| piece.as_ptr() == long.as_ptr()).count(), 2);
        assert_eq!(pieces.joined(), format!("{{a:{digits},b:1,c:{digits}}}"));
    }

    #[test]
    fn a_partial_write_leaves_the_rest() {
        let whole = b"{a:long,b}";
        for written in 0..=whole.len() {
            let mut pieces = Pieces(["{a:", "long", ",b}"].map(Bytes::from).into());
            pieces.advance(written);
            let rest = &whole[written..];
            assert_eq!(pieces.remaining(), rest.len());
            assert!(rest.starts_with(pieces.chunk()) && pieces.chunk().is_empty() == rest.is_empty());
            let mut slices = [IoSlice::new(&[]); 4];
            let filled = pieces.chunks_vectored(&mut slices);
            assert_eq!(Vec::from_iter(slices[..filled].iter().flat_map(|slice| slice.iter().copied())), rest);
            assert_eq!(pieces.joined(), rest);
        }
    }
}
