//! Formats scalars as Go does.

use super::Val;
use crate::error::{Result, fail};

impl Val {
    /// Implements `string()`.
    pub(crate) fn to_text(&self) -> Result<String> {
        Ok(match self {
            Self::Null => "null".to_owned(),
            Self::Bool(b) => b.to_string(),
            Self::Int(n) => n.to_string(),
            Self::Uint(n) => n.to_string(),
            Self::Double(n) => format_double(*n),
            Self::String(text) | Self::Type(text) => text.to_string(),
            Self::Bytes(bytes) => String::from_utf8(bytes.to_vec())
                .or_else(|_| fail("invalid UTF-8 in bytes, cannot convert to string"))?,
            Self::Timestamp(timestamp) => timestamp.to_string(),
            Self::Duration(nanos) => {
                format!("{}s", jiff::SignedDuration::from_nanos(*nanos).as_secs_f64())
            }
            Self::Ip(ip) => ip.to_string(),
            Self::Cidr(cidr) => cidr.to_string(),
            _ => return self.conversion_error("string"),
        })
    }

    /// Describes a value in an error message: a scalar by its text, anything else by its type.
    pub(crate) fn describe(&self) -> String {
        self.to_text().unwrap_or_else(|_| self.type_name().to_owned())
    }

    pub(crate) fn conversion_error<T>(&self, target: &str) -> Result<T> {
        fail(format!("type conversion error from '{}' to '{target}'", self.type_name()))
    }
}

/// Formats a number as Go's `%g` does: `0.5`, `1e+06`, `+Inf`.
fn format_double(n: f64) -> String {
    if n.is_infinite() {
        return if n > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }

    let scientific = format!("{n:e}");
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or_default();
    match exponent.parse::<i32>() {
        Ok(exponent) if !(-4..6).contains(&exponent) => format!("{mantissa}e{exponent:+03}"),
        _ => n.to_string(),
    }
}

/// Returns the two-character escape sequence of `c` in a string literal, if it has one.
pub(crate) fn short_escape(c: char) -> Option<&'static str> {
    Some(match c {
        '\x07' => r"\a",
        '\x08' => r"\b",
        '\x0c' => r"\f",
        '\n' => r"\n",
        '\r' => r"\r",
        '\t' => r"\t",
        '\x0b' => r"\v",
        '\\' => r"\\",
        '"' => "\\\"",
        _ => return None,
    })
}

/// Quotes a string as Go's `%q` does.
pub(crate) fn go_quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match short_escape(c) {
            Some(sequence) => quoted += sequence,
            None if c.is_ascii_control() => quoted += &format!("\\x{:02x}", u32::from(c)),
            None if is_printable(c) => quoted.push(c),
            None if c.len_utf16() == 1 => quoted += &format!("\\u{:04x}", u32::from(c)),
            None => quoted += &format!("\\U{:08x}", u32::from(c)),
        }
    }
    quoted + "\""
}

/// Go's `strconv.IsPrint`. Rust escapes the same characters, except at the start of a string.
fn is_printable(c: char) -> bool {
    c.is_ascii() || format!(" {c}").escape_debug().count() == 2
}
