//! Resource quantities: exact decimal numbers with SI or binary suffixes.
//!
//! Upstream: `k8s.io/apimachinery/pkg/api/resource`.

use std::cmp::Ordering;
use std::fmt;

/// The suffix style of a quantity, which its canonical form preserves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// `1e3`
    Exponent,
    /// `1Ki`
    Binary,
    /// `1k`
    Decimal,
}

/// A resource quantity with nano (10^-9) precision.
#[derive(Clone, Copy, Debug)]
pub struct Quantity {
    /// The value in units of 10^-9.
    nanos: i128,
    format: Format,
}

/// The error message for a malformed quantity.
pub const PARSE_ERROR: &str =
    "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'";

const NANO: i128 = 1_000_000_000;

impl Quantity {
    /// Zero.
    pub const ZERO: Self = Self { nanos: 0, format: Format::Decimal };

    /// Creates a quantity from an integer.
    pub const fn from_int(n: i64) -> Self {
        Self { nanos: n as i128 * NANO, format: Format::Decimal }
    }

    /// Creates a quantity from milli-units.
    pub const fn from_milli(n: i64) -> Self {
        Self { nanos: n as i128 * (NANO / 1000), format: Format::Decimal }
    }

    /// Parses a quantity such as `100m`, `1.5Gi` or `1e3`.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        let body = text.strip_prefix(['+', '-']).unwrap_or(text);
        let digits = body.bytes().take_while(|b| b.is_ascii_digit() || *b == b'.').count();
        let (number, suffix) = body.split_at(digits);
        let (integer_part, fraction) = number.split_once('.').unwrap_or((number, ""));

        if (integer_part.is_empty() && fraction.is_empty()) || fraction.contains('.') {
            return Err(PARSE_ERROR);
        }

        let (format, base, exponent) = suffix_scale(suffix).ok_or(PARSE_ERROR)?;
        let nanos = to_nanos(integer_part, fraction, base, exponent);
        let nanos = if text.starts_with('-') { -nanos } else { nanos };
        Ok(Self { nanos, format })
    }

    /// Returns the value rounded up to an integer.
    pub fn value(self) -> i64 {
        clamp(div_up(self.nanos, NANO))
    }

    /// Returns the value in milli-units, rounded up.
    pub fn milli_value(self) -> i64 {
        clamp(div_up(self.nanos, NANO / 1000))
    }

    /// Returns the approximate value as a float.
    pub fn as_f64(self) -> f64 {
        self.nanos as f64 / NANO as f64
    }

    /// Returns whether the value is zero.
    pub fn is_zero(self) -> bool {
        self.nanos == 0
    }

    /// Returns whether the value is negative.
    pub fn is_negative(self) -> bool {
        self.nanos < 0
    }

    /// Returns whether the value is an integer.
    pub fn is_integer(self) -> bool {
        self.nanos % NANO == 0
    }

    /// Rounds up to a multiple of one milli-unit.
    #[must_use]
    pub fn round_up_to_milli(self) -> Self {
        let unit = NANO / 1000;
        Self { nanos: div_up(self.nanos, unit) * unit, format: self.format }
    }

    /// Returns the saturating sum, in the format of `self` unless that is zero.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        let format = if self.nanos == 0 { other.format } else { self.format };
        Self { nanos: self.nanos.saturating_add(other.nanos), format }
    }

    /// Returns the saturating difference, in the format of `self` unless that is zero.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        let format = if self.nanos == 0 { other.format } else { self.format };
        Self { nanos: self.nanos.saturating_sub(other.nanos), format }
    }
}

/// Fast check for the most common canonical quantities: one to three digits without a leading zero,
/// and a common suffix.
pub(crate) fn is_trivially_canonical(text: &str) -> bool {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    (1..=3).contains(&digits)
        && !text.starts_with('0')
        && matches!(&text[digits..], "" | "m" | "k" | "M" | "G" | "Ki" | "Mi" | "Gi")
}

/// Returns the format, base and exponent of a suffix.
fn suffix_scale(suffix: &str) -> Option<(Format, u32, i32)> {
    Some(match suffix {
        "Ki" => (Format::Binary, 2, 10),
        "Mi" => (Format::Binary, 2, 20),
        "Gi" => (Format::Binary, 2, 30),
        "Ti" => (Format::Binary, 2, 40),
        "Pi" => (Format::Binary, 2, 50),
        "Ei" => (Format::Binary, 2, 60),
        "n" => (Format::Decimal, 10, -9),
        "u" => (Format::Decimal, 10, -6),
        "m" => (Format::Decimal, 10, -3),
        "" => (Format::Decimal, 10, 0),
        "k" => (Format::Decimal, 10, 3),
        "M" => (Format::Decimal, 10, 6),
        "G" => (Format::Decimal, 10, 9),
        "T" => (Format::Decimal, 10, 12),
        "P" => (Format::Decimal, 10, 15),
        "E" => (Format::Decimal, 10, 18),
        _ => {
            let exponent = suffix.strip_prefix(['e', 'E'])?;
            let digits = exponent.strip_prefix(['+', '-']).unwrap_or(exponent);
            if digits.is_empty() || digits.len() > 4 || !digits.bytes().all(|b| b.is_ascii_digit())
            {
                return None;
            }

            (Format::Exponent, 10, exponent.parse().ok()?)
        }
    })
}

/// The largest magnitude, `i64::MAX`, in nano-units.
const MAX_NANOS: i128 = i64::MAX as i128 * NANO;

/// A number with more digits than this exceeds `MAX_NANOS`.
const MAX_NANOS_DIGITS: usize = 28;

/// Returns the digits times base^exponent in nano-units, rounded up and capped at `MAX_NANOS`.
fn to_nanos(integer_part: &str, fraction: &str, base: u32, exponent: i32) -> i128 {
    let integer_part = integer_part.trim_start_matches('0');
    let fraction = fraction.trim_end_matches('0');
    if base == 2 {
        binary_to_nanos(integer_part, fraction, exponent)
    } else {
        decimal_to_nanos(integer_part, fraction, exponent)
    }
}

fn decimal_to_nanos(integer_part: &str, fraction: &str, exponent: i32) -> i128 {
    let places = i32::try_from(fraction.len()).unwrap_or(i32::MAX);
    let shift = exponent.saturating_add(9).saturating_sub(places);
    let zeros = usize::try_from(shift).unwrap_or(0);

    // Digits below nano precision only affect rounding.
    let dropped = usize::try_from(shift.saturating_neg()).unwrap_or(0);
    let digits = || integer_part.bytes().chain(fraction.bytes()).skip_while(|digit| *digit == b'0');
    let count = digits().count();
    let kept = count.saturating_sub(dropped);

    if kept > 0 && kept.saturating_add(zeros) > MAX_NANOS_DIGITS {
        return MAX_NANOS;
    }

    let tens = if kept > 0 { zeros } else { 0 };
    let n = parse_digits(digits().take(kept)) * 10_i128.pow(tens as u32);
    (n + i128::from(digits().skip(kept).any(|digit| digit != b'0'))).min(MAX_NANOS)
}

/// Parses at most `MAX_NANOS_DIGITS` decimal digits.
fn parse_digits(digits: impl Iterator<Item = u8>) -> i128 {
    digits.fold(0, |n, digit| n * 10 + i128::from(digit - b'0'))
}

fn binary_to_nanos(integer_part: &str, fraction: &str, exponent: i32) -> i128 {
    const PLACES: usize = 12;
    if integer_part.len() > MAX_NANOS_DIGITS - 9 {
        return MAX_NANOS;
    }

    // Further decimal places only affect rounding.
    let (kept, dropped_digits) = fraction.split_at(fraction.len().min(PLACES));
    let digits =
        integer_part.bytes().chain(kept.bytes().chain(std::iter::repeat(b'0')).take(PLACES));
    let Some(n) = parse_digits(digits).checked_mul(1 << exponent) else { return MAX_NANOS };
    let n = n.saturating_add(i128::from(!dropped_digits.is_empty()));

    div_up(n, 1000).min(MAX_NANOS)
}

fn div_up(n: i128, d: i128) -> i128 {
    n.div_euclid(d) + i128::from(n.rem_euclid(d) != 0)
}

fn clamp(n: i128) -> i64 {
    i64::try_from(n).unwrap_or(if n < 0 { i64::MIN } else { i64::MAX })
}

impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.nanos == other.nanos
    }
}

impl Eq for Quantity {}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> Ordering {
        self.nanos.cmp(&other.nanos)
    }
}

impl fmt::Display for Quantity {
    /// Writes the canonical form, using the largest suffix that leaves an integer.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const DECIMAL: [&str; 10] = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"];
        const BINARY: [&str; 7] = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];

        if self.nanos == 0 {
            return f.write_str("0");
        }

        // Binary suffixes need a whole number of at least 1024, otherwise the decimal form is used.
        if self.format == Format::Binary
            && self.nanos % NANO == 0
            && self.nanos.unsigned_abs() >= 1024 * NANO as u128
        {
            let mut n = self.nanos / NANO;
            let mut i = 0;
            while n % 1024 == 0 && i < 6 {
                n /= 1024;
                i += 1;
            }

            return write!(f, "{n}{}", BINARY[i]);
        }

        let mut n = self.nanos;
        let mut i = 0;
        while n % 1000 == 0 && i < 9 {
            n /= 1000;
            i += 1;
        }

        // Index 3 in `DECIMAL` is the empty suffix, which needs no exponent.
        if self.format == Format::Exponent && i != 3 {
            return write!(f, "{n}e{}", (i as i32 - 3) * 3);
        }

        write!(f, "{n}{}", DECIMAL[i])
    }
}

/// Returns the canonical form of a quantity string, or `None` if it is malformed.
pub fn canonicalize(text: &str) -> Option<String> {
    Quantity::parse(text).ok().map(|q| q.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_have_upstream_canonical_form() {
        for (text, want) in [
            ("100m", "100m"),
            ("0.1", "100m"),
            ("1000m", "1"),
            ("1.5Gi", "1536Mi"),
            ("1024", "1024"),
            ("1024Ki", "1Mi"),
            ("1e3", "1e3"),
            ("1E3", "1e3"),
            ("2000k", "2M"),
            ("0.5Gi", "512Mi"),
            ("0Gi", "0"),
            ("-1", "-1"),
            ("500Ki", "500Ki"),
            (".5", "500m"),
            ("1.", "1"),
            ("1000Mi", "1000Mi"),
            ("0.5Ki", "512"),
            ("12e6", "12e6"),
            ("1n", "1n"),
            ("0.0000000001", "1n"),
            ("0e9999", "0"),
            ("1e-9999", "1e-9"),
            ("1063382396627382085148538307n", "1063382396627382085148538307n"),
            ("1.0000000000001E", "1000000000000100k"),
            ("0.0000000000000000001E", "100m"),
            ("9223372036854775808", "9223372036854775807"),
            ("1e9999", "9223372036854775807"),
            ("9Ei", "9223372036854775807"),
        ] {
            assert_eq!(canonicalize(text).as_deref(), Some(want), "{text}");
        }

        for bad in ["", "x", "1.2.3", "1 ", "1ki", "1e", "--1", "1mm"] {
            assert_eq!(canonicalize(bad), None, "{bad}");
        }
    }

    #[test]
    fn quantities_compare_and_add() {
        let q = |s| Quantity::parse(s).unwrap();
        assert!(q("1Gi") > q("1G"));
        assert_eq!(q("1").plus(q("500m")).to_string(), "1500m");
        assert_eq!(q("1500m").value(), 2);
        assert_eq!(q("1500m").milli_value(), 1500);
    }
}
