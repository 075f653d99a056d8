//! Reads the text of a user's file: UTF-8, or UTF-16 after a byte order mark, as PowerShell writes it.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytes;

/// Reads all of `input`.
///
/// # Errors
///
/// Fails if `input` does, or if it has no byte order mark and is not UTF-8.
pub fn read(input: &mut dyn Read) -> io::Result<String> {
    io::read_to_string(DecodeReaderBytes::new(input))
}

/// Reads the file at `path`.
///
/// # Errors
///
/// As [`read`], and if the file cannot be opened.
pub fn read_file(path: &Path) -> io::Result<String> {
    read(&mut File::open(path)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_the_same_in_each_encoding_with_a_byte_order_mark() {
        let marked = "\u{feff}name: ข้อมูล\n";
        for bytes in [
            marked.as_bytes()[3..].to_vec(),
            marked.as_bytes().to_vec(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ] {
            assert_eq!(read(&mut bytes.as_slice()).unwrap(), "name: ข้อมูล\n");
        }
        assert!(read(&mut b"caf\xe9".as_slice()).is_err());
    }
}
