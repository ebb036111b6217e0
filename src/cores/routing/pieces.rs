//! A body that shares its bulk with the client's request, so that no leg copies a long prompt.

use std::io::IoSlice;

use bytes::{Buf, Bytes};

/// Up to three buffers, for a vectored write.
// Boxed, because hyper allocates space for 32 requests per connection.
#[derive(Clone, Debug, Default)]
pub struct Pieces(Box<[Bytes; 3]>);

impl Pieces {
    /// Builds a body from `own`, with `shared` inserted at byte offset `at`.
    pub(super) fn around(mut own: Bytes, at: usize, shared: Bytes) -> Self {
        Self(Box::new([own.split_to(at), shared, own]))
    }

    /// The bytes as one buffer, copied if there are several.
    #[must_use]
    pub fn joined(self) -> Bytes {
        match *self.0 {
            [all, second, third] if second.is_empty() && third.is_empty() => all,
            pieces => pieces.concat().into(),
        }
    }
}

impl From<Bytes> for Pieces {
    fn from(all: Bytes) -> Self {
        Self(Box::new([all, Bytes::new(), Bytes::new()]))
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
    fn a_partial_write_leaves_the_rest() {
        let whole = b"{a:long,b}";
        for written in 0..=whole.len() {
            let mut pieces = Pieces::around("{a:,b}".into(), 3, "long".into());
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
