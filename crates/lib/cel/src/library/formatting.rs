//! The `format` function on strings: `'%s has %d'.format([name, count])`.
//!
//! Upstream: cel-go's `ext.Strings` in version 2, which formats numbers for the `en-US` locale.

use super::{Args, Library, ORDERED_TYPES};
use crate::cost::CostModel;
use crate::error::{EvalError, Result, fail};
use crate::type_system::Type;
use crate::value::Val;
use crate::value::text::go_quote;

const DEFAULT_PRECISION: u16 = 6;

/// The length of the longest double in fixed-point notation, without decimal places.
const MAX_DOUBLE_BYTES: usize = 412;

pub(super) fn register(library: &mut Library) {
    let params = [Type::String, Type::list(Type::Dyn)];
    library.member("format", &params, Type::String, format).costs(CostModel::Scan);
}

/// A part of a template.
pub(crate) enum Segment<'a> {
    Text(&'a str),
    Clause(Clause),
}

/// A placeholder such as `%.2f`.
#[derive(Clone, Copy)]
pub(crate) struct Clause {
    verb: Verb,
    precision: u16,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verb {
    String,
    Decimal,
    Fixed,
    Scientific,
    Binary,
    Octal,
    LowerHex,
    UpperHex,
}

/// Splits a template into text and clauses. Callers stop at the first error.
pub(crate) fn parse_template(mut rest: &str) -> impl Iterator<Item = Result<Segment<'_>>> {
    std::iter::from_fn(move || {
        if let Some(after) = rest.strip_prefix("%%") {
            rest = after;
            return Some(Ok(Segment::Text("%")));
        }
        if let Some(after) = rest.strip_prefix('%') {
            rest = after;
            return Some(Clause::parse(&mut rest).map(Segment::Clause));
        }

        let (text, after) = rest.split_at(rest.find('%').unwrap_or(rest.len()));
        rest = after;
        (!text.is_empty()).then_some(Ok(Segment::Text(text)))
    })
}

impl Clause {
    /// Consumes the part of a clause that follows the percent sign.
    fn parse(rest: &mut &str) -> Result<Self> {
        let invalid = |reason: &str| fail(format!("could not parse formatting clause: {reason}"));

        let mut precision = DEFAULT_PRECISION;
        if let Some(after_dot) = rest.strip_prefix('.') {
            let Some(end) = after_dot.find(|c: char| !c.is_ascii_digit()) else {
                return invalid(
                    "error while parsing precision: could not find end of precision specifier",
                );
            };
            let Ok(number) = after_dot[..end].parse() else {
                return invalid(&format!(
                    "error while parsing precision: error while converting precision to integer: \
                     strconv.Atoi: parsing \"{}\": invalid syntax",
                    &after_dot[..end]
                ));
            };

            precision = number;
            *rest = &after_dot[end..];
        }

        let verb = match rest.chars().next() {
            Some('s') => Verb::String,
            Some('d') => Verb::Decimal,
            Some('f') => Verb::Fixed,
            Some('e') => Verb::Scientific,
            Some('b') => Verb::Binary,
            Some('o') => Verb::Octal,
            Some('x') => Verb::LowerHex,
            Some('X') => Verb::UpperHex,
            Some(other) => return invalid(&format!("unrecognized formatting clause \"{other}\"")),
            None => return fail("unexpected end of string"),
        };
        *rest = &rest[1..];
        Ok(Self { verb, precision })
    }

    /// Returns whether the clause can format values of the type with this runtime name.
    pub(crate) fn accepts(self, type_name: &str) -> bool {
        match self.verb {
            Verb::String => is_printable(type_name),
            Verb::Decimal | Verb::Octal => matches!(type_name, "int" | "uint"),
            Verb::Fixed | Verb::Scientific => matches!(type_name, "double" | "string"),
            Verb::Binary => matches!(type_name, "int" | "uint" | "bool"),
            Verb::LowerHex | Verb::UpperHex => {
                matches!(type_name, "int" | "uint" | "string" | "bytes")
            }
        }
    }

    pub(crate) fn type_error(self, type_name: &str) -> EvalError {
        let requirement = match self.verb {
            Verb::String => {
                "string clause can only be used on strings, bools, bytes, ints, doubles, maps, \
                 lists, types, durations, and timestamps"
            }
            Verb::Decimal => "decimal clause can only be used on integers",
            Verb::Fixed => "fixed-point clause can only be used on doubles",
            Verb::Scientific => "scientific clause can only be used on doubles",
            Verb::Binary => "only integers and bools can be formatted as binary",
            Verb::Octal => "octal clause can only be used on integers",
            Verb::LowerHex | Verb::UpperHex => {
                "only integers, byte buffers, and strings can be formatted as hex"
            }
        };
        EvalError::Failed(format!("error during formatting: {requirement}, was given {type_name}"))
    }

    fn render(self, value: &Val) -> Result<String> {
        if !self.accepts(value.type_name()) {
            return Err(self.type_error(value.type_name()));
        }

        let integer = value.as_integer().unwrap_or_default();
        let sign = if integer < 0 { "-" } else { "" };

        Ok(match (self.verb, value) {
            (Verb::String, Val::List(_) | Val::Map(_)) => to_literal(value)?,
            (Verb::String | Verb::Decimal, _) => value.to_text()?,
            (Verb::Fixed | Verb::Scientific, _) => self.render_double(value)?,
            (Verb::Binary, Val::Bool(b)) => u8::from(*b).to_string(),
            (Verb::Binary, _) => format!("{sign}{:b}", integer.abs()),
            (Verb::Octal, _) => format!("{sign}{:o}", integer.abs()),
            (Verb::LowerHex, Val::String(text)) => hex::encode(text.as_bytes()),
            (Verb::LowerHex, Val::Bytes(bytes)) => hex::encode(bytes),
            (Verb::LowerHex, _) => format!("{sign}{:x}", integer.abs()),
            (Verb::UpperHex, _) => {
                Self { verb: Verb::LowerHex, ..self }.render(value)?.to_ascii_uppercase()
            }
        })
    }

    fn render_double(self, value: &Val) -> Result<String> {
        let n = match value {
            Val::Double(n) => *n,
            Val::String(text) if &**text == "NaN" => f64::NAN,
            Val::String(text) if &**text == "Infinity" => f64::INFINITY,
            Val::String(text) if &**text == "-Infinity" => f64::NEG_INFINITY,
            _ => return Err(self.type_error(value.type_name())),
        };

        let precision = usize::from(self.precision);
        let magnitude = match n.abs() {
            n if n.is_nan() => "NaN".to_owned(),
            n if n.is_infinite() => "∞".to_owned(),
            n if self.verb == Verb::Fixed => group_thousands(&format!("{n:.precision$}")),
            n => superscript_notation(n),
        };
        let text = if n < 0.0 { format!("-{magnitude}") } else { magnitude };

        // Upstream uses the precision of `%e` as a minimum width.
        Ok(if self.verb == Verb::Scientific { format!("{text:>precision$}") } else { text })
    }
}

fn format(args: &mut Args<'_>) -> Result<Val> {
    let values = args.list(1)?;
    let mut used = 0;
    let mut output = String::new();

    for segment in parse_template(args.string(0)?) {
        match (segment, values.get(used)) {
            (Ok(Segment::Text(text)), _) => output += text,
            (_, None) => return fail(format!("index {used} out of range")),
            (Err(error), _) => return Err(error),
            (Ok(Segment::Clause(clause)), Some(value)) => {
                // Escapes and long numbers make the text of a list or map larger than its values.
                let extent = value.extent();
                let growth = if extent.depth > 0 { MAX_DOUBLE_BYTES / size_of::<Val>() } else { 2 };
                args.meter.charge_work(extent.bytes.saturating_mul(growth))?;
                args.meter.charge_work(clause.precision.into())?;

                output += &clause.render(value)?;
                used += 1;
            }
        }
    }
    Ok(output.into())
}

fn is_printable(type_name: &str) -> bool {
    matches!(type_name, "list" | "map" | "type" | "null_type")
        || ORDERED_TYPES.iter().any(|ty| ty.runtime_name() == type_name)
}

/// Formats a list, a map or one of their parts in CEL syntax.
fn to_literal(value: &Val) -> Result<String> {
    if !is_printable(value.type_name()) {
        let type_name = value.type_name();
        return fail(format!("error during formatting: no formatting function for {type_name}"));
    }

    Ok(match value {
        Val::List(items) => {
            format!("[{}]", items.iter().map(to_literal).collect::<Result<Vec<_>>>()?.join(", "))
        }
        Val::Map(map) => {
            let entries = map.iter().map(|(key, value)| Ok([to_literal(key)?, to_literal(value)?]));
            let mut entries = entries.collect::<Result<Vec<_>>>()?;
            entries.sort();

            let entries: Vec<String> = entries.iter().map(|entry| entry.join(":")).collect();
            format!("{{{}}}", entries.join(", "))
        }
        Val::Double(n) if n.is_finite() => format!("{n:.6}"),
        Val::Double(_) | Val::String(_) => go_quote(&value.to_text()?),
        Val::Bytes(_) => format!("b{}", go_quote(&value.to_text()?)),
        Val::Timestamp(_) => format!("timestamp(\"{}\")", value.to_text()?),
        Val::Duration(_) => format!("duration(\"{}\")", value.to_text()?),
        _ => value.to_text()?,
    })
}

/// Turns `1234.5` into `1,234.5`.
fn group_thousands(number: &str) -> String {
    let mut grouped = number.to_owned();
    let mut position = number.find('.').unwrap_or(number.len());
    while position > 3 {
        position -= 3;
        grouped.insert(position, ',');
    }
    grouped
}

/// Formats 1500 as `1.500000×10⁰³`.
fn superscript_notation(n: f64) -> String {
    const DIGITS: [char; 10] = ['⁰', '¹', '²', '³', '⁴', '⁵', '⁶', '⁷', '⁸', '⁹'];

    let scientific = format!("{n:.6e}");
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or_default();
    let sign = if exponent.starts_with('-') { "⁻" } else { "" };

    let digits = format!("{:0>2}", exponent.trim_start_matches('-'));
    let raised: String = digits.bytes().map(|digit| DIGITS[usize::from(digit - b'0')]).collect();
    format!("{mantissa}×10{sign}{raised}")
}
