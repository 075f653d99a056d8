//! Resource quantities in CEL.
//!
//! `apimachinery::quantity` saturates at 2^63 and normalizes its value. Expressions can observe
//! more than that: they compare larger numbers exactly, and `isInteger()` depends on how a quantity
//! was written. For example, it is false for `1000m`.
//!
//! Upstream: `k8s.io/apimachinery/pkg/api/resource`.

use std::cmp::Ordering;

use apimachinery::quantity::PARSE_ERROR;
use num_bigint::{BigInt, Sign};

use crate::error::{Result, fail};

/// Maximum number of digits, and maximum magnitude of the exponent. Bounds the cost of arithmetic.
const MAX_DIGITS: usize = 1000;

/// Quantities are rounded up to a multiple of ten to this power.
const NANO_EXPONENT: i32 = -9;

const DECIMAL_SUFFIXES: [&str; 10] = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"];
const BINARY_SUFFIXES: [&str; 6] = ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];

/// The number `coefficient * 10^exponent`.
#[derive(Clone, Debug)]
pub struct Quantity {
    coefficient: BigInt,
    exponent: i32,
    /// Whether upstream holds the coefficient in an `int64`. Otherwise it is never an integer.
    is_compact: bool,
}

/// The multiplier that a suffix stands for.
enum Suffix {
    PowerOfTen(i32),
    PowerOf1024(usize),
}

impl Suffix {
    fn parse(suffix: &str) -> Result<Self> {
        if let Some(index) = DECIMAL_SUFFIXES.iter().position(|known| *known == suffix) {
            return Ok(Self::PowerOfTen(NANO_EXPONENT + 3 * index as i32));
        }
        if let Some(index) = BINARY_SUFFIXES.iter().position(|known| *known == suffix) {
            return Ok(Self::PowerOf1024(index + 1));
        }

        let number = suffix.trim_start_matches(|c| "eEinumkKMGTP".contains(c));
        let digits = number.strip_prefix(['+', '-']).unwrap_or(number);
        if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return fail(PARSE_ERROR);
        }

        match suffix.strip_prefix(['e', 'E']).map(str::parse::<i32>) {
            Some(Ok(power)) if power.unsigned_abs() as usize <= MAX_DIGITS => {
                Ok(Self::PowerOfTen(power))
            }
            _ => fail("unable to parse quantity's suffix"),
        }
    }
}

impl From<i64> for Quantity {
    fn from(n: i64) -> Self {
        Self { coefficient: n.into(), exponent: 0, is_compact: true }
    }
}

impl Quantity {
    /// Parses a quantity such as `100m`, `1.5Gi` or `1e3`.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
        let suffix = unsigned.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
        let number = unsigned[..unsigned.len() - suffix.len()].trim_start_matches('0');
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if text.is_empty() || number.len() > MAX_DIGITS {
            return fail(PARSE_ERROR);
        }

        let digits: BigInt =
            format!("0{whole}{fraction}").parse().or_else(|_| fail(PARSE_ERROR))?;
        let digit_count = whole.len().max(1) + fraction.len();
        let places = fraction.len() as i32;

        let magnitude = match Suffix::parse(suffix)? {
            Suffix::PowerOfTen(power) => {
                let exponent = power - places;
                let is_compact = digit_count <= 18 && exponent >= NANO_EXPONENT;
                Self { coefficient: digits, exponent, is_compact }.rounded_up()
            }
            Suffix::PowerOf1024(power) => {
                let is_compact = places == 0 && digit_count + 3 * power <= 14;
                let exact =
                    Self { coefficient: digits << (10 * power), exponent: -places, is_compact };
                let limit = Self { is_compact: false, ..Self::from(i64::MAX) };
                std::cmp::min_by(exact.rounded_up(), limit, Self::compare)
            }
        };

        Ok(if text.starts_with('-') { magnitude.negated() } else { magnitude })
    }

    /// Rounds a non-negative quantity up to nano precision, unless it is compact.
    fn rounded_up(self) -> Self {
        if self.is_compact {
            return self;
        }

        let coefficient = if self.exponent >= NANO_EXPONENT {
            self.coefficient_for(NANO_EXPONENT)
        } else {
            let divisor = BigInt::from(10).pow(self.exponent.abs_diff(NANO_EXPONENT));
            (self.coefficient + &divisor - 1) / divisor
        };
        Self { coefficient, exponent: NANO_EXPONENT, is_compact: false }
    }

    /// Returns the coefficient of the same number with a smaller exponent.
    fn coefficient_for(&self, exponent: i32) -> BigInt {
        &self.coefficient * BigInt::from(10).pow(self.exponent.abs_diff(exponent))
    }

    pub(crate) fn negated(&self) -> Self {
        Self { coefficient: -&self.coefficient, ..*self }
    }

    pub(crate) fn plus(&self, other: &Self) -> Self {
        let are_compact = self.is_compact && other.is_compact;
        if are_compact && other.sign() == 0 {
            return self.clone();
        }
        if are_compact && self.sign() == 0 {
            return other.clone();
        }

        let exponent = self.exponent.min(other.exponent);
        let coefficient = self.coefficient_for(exponent) + other.coefficient_for(exponent);
        let is_compact = are_compact && i64::try_from(&coefficient).is_ok();
        Self { coefficient, exponent, is_compact }
    }

    pub(crate) fn compare(&self, other: &Self) -> Ordering {
        let exponent = self.exponent.min(other.exponent);
        self.coefficient_for(exponent).cmp(&other.coefficient_for(exponent))
    }

    /// Returns -1, 0 or 1.
    pub(crate) fn sign(&self) -> i64 {
        self.coefficient.sign().cmp(&Sign::NoSign) as i64
    }

    /// Upstream: `Quantity.AsInt64`.
    pub(crate) fn as_integer(&self) -> Option<i64> {
        (self.is_compact && self.exponent >= 0).then(|| self.coefficient_for(0).try_into().ok())?
    }

    /// Upstream: `Quantity.AsApproximateFloat64`, which rounds both factors before multiplying.
    pub(crate) fn as_approximate_float(&self) -> f64 {
        let factors = [self.coefficient.to_string(), format!("1e{}", self.exponent)];
        factors.iter().map(|factor| factor.parse().unwrap_or(f64::NAN)).product()
    }
}
