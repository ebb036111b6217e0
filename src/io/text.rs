//! Decodes the text files that users write: traces, configurations, keys and certificates.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// Removes a byte order mark, and transcodes to UTF-8 if the mark says UTF-16. Other input is passed through, so that
/// the caller can report invalid UTF-8 with its line.
pub fn decode<R: Read>(input: R) -> impl Read + use<R> {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input)
}

/// Reads a whole text file.
///
/// # Errors
/// The file cannot be read, or is neither UTF-8 nor UTF-16 with a byte order mark.
pub fn read_text(path: &Path) -> io::Result<String> {
    io::read_to_string(decode(File::open(path)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> io::Result<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        read_text(file.path())
    }

    #[test]
    fn utf8_and_utf16_give_the_same_text() {
        for text in ["a", "größe = 1\r\n"] {
            let marked = format!("\u{feff}{text}");
            let little = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
            let big = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_be_bytes));
            for bytes in [text.as_bytes(), marked.as_bytes(), &little, &big] {
                assert_eq!(read(bytes).unwrap(), text, "{bytes:?}");
            }
        }
    }

    #[test]
    fn invalid_utf8_is_an_error_even_after_a_byte_order_mark() {
        for bytes in [b"gr\xf6\xdfe".as_slice(), b"\xef\xbb\xbfgr\xf6\xdfe"] {
            assert!(read(bytes).unwrap_err().to_string().contains("UTF-8"));
        }
    }
}
