//! Helpers for `IntOrString` values, which hold an integer or a percentage.

use crate::value::Value;

/// Parses a percentage such as `25%`.
pub fn parse_percent(value: &Value) -> Option<i64> {
    let digits = value.as_str()?.strip_suffix('%')?;
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok()
}

/// How a percentage that is not a whole number is rounded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rounding {
    /// To the next integer.
    Up,
    /// Towards zero.
    Down,
}

/// Returns an integer as it is, or a percentage of `total` rounded up or down. `None` if the value
/// is neither.
pub fn scaled_value(value: &Value, total: i64, rounding: Rounding) -> Option<i64> {
    if let Some(i) = value.as_int() {
        return Some(i);
    }

    let product = parse_percent(value)?.checked_mul(total)?;
    Some(if rounding == Rounding::Up {
        product.div_euclid(100) + i64::from(product % 100 != 0)
    } else {
        product / 100
    })
}

/// Returns the integer value, or 0 for a string.
pub fn int_or_zero(value: &Value) -> i64 {
    value.as_int().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_scale_with_rounding() {
        assert_eq!(scaled_value(&Value::from("25%"), 10, Rounding::Up), Some(3));
        assert_eq!(scaled_value(&Value::from("25%"), 10, Rounding::Down), Some(2));
        assert_eq!(scaled_value(&Value::from(4_i64), 10, Rounding::Down), Some(4));
        assert_eq!(scaled_value(&Value::from("x%"), 10, Rounding::Down), None);
    }
}
