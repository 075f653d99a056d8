//! Functions on strings. Indexes count code points.
//!
//! Upstream: the standard library, cel-go's `ext.Strings` (version 2), and the Kubernetes regex and
//! JSON patch libraries.

use std::sync::Arc;

use super::{Args, Implementation, Library};
use crate::cost::CostModel::{
    Affix, Join, Quote, RegexFind, RegexMatch, Replace, Split, Substring, Transform, Traversal,
};
use crate::error::{EvalError, Result, fail};
use crate::re2::{self, Regex};
use crate::type_system::Type::{self, Bool, Int, String as Text};
use crate::value::Val;
use crate::value::text::short_escape;

pub(super) fn register(library: &mut Library) {
    let texts = || Type::list(Text);

    library.member("contains", &[Text, Text], Bool, contains).costs(Substring);
    library.member("startsWith", &[Text, Text], Bool, starts_with).costs(Affix);
    library.member("endsWith", &[Text, Text], Bool, ends_with).costs(Affix);

    library.global("matches", &[Text, Text], Bool, matches);
    library.member("matches", &[Text, Text], Bool, matches).costs(RegexMatch);
    library.member("find", &[Text, Text], Text, find).costs(RegexFind);

    // These take an optional offset or limit.
    for params in [&[Text, Text][..], &[Text, Text, Int]] {
        library.member("findAll", params, texts(), find_all).costs(RegexFind);
        library.member("indexOf", params, Int, index_of).costs(Traversal);
        library.member("lastIndexOf", params, Int, last_index_of).costs(Traversal);
        library.member("split", params, texts(), split).costs(Split);
    }

    let transforms: [(&str, Implementation); 3] = [
        ("lowerAscii", |args| Ok(args.string(0)?.to_ascii_lowercase().into())),
        ("upperAscii", |args| Ok(args.string(0)?.to_ascii_uppercase().into())),
        ("trim", |args| Ok(Val::text(args.string(0)?.trim()))),
    ];
    for (name, transform) in transforms {
        library.member(name, &[Text], Text, transform).costs(Transform);
    }

    library.member("charAt", &[Text, Int], Text, char_at);
    library.member("substring", &[Text, Int], Text, substring).costs(Transform);
    library.member("substring", &[Text, Int, Int], Text, substring).costs(Transform);
    library.member("replace", &[Text, Text, Text], Text, replace).costs(Replace);
    library.member("replace", &[Text, Text, Text, Int], Text, replace).costs(Replace);
    library.member("join", &[texts()], Text, join).costs(Join);
    library.member("join", &[texts(), Text], Text, join).costs(Join);
    library.global("strings.quote", &[Text], Text, quote).costs(Quote);
    library.global("jsonpatch.escapeKey", &[Text], Text, escape_json_pointer).costs(Transform);
}

fn contains(args: &mut Args<'_>) -> Result<Val> {
    Ok(args.string(0)?.contains(args.string(1)?).into())
}

fn starts_with(args: &mut Args<'_>) -> Result<Val> {
    Ok(args.string(0)?.starts_with(args.string(1)?).into())
}

fn ends_with(args: &mut Args<'_>) -> Result<Val> {
    Ok(args.string(0)?.ends_with(args.string(1)?).into())
}

fn matches(args: &mut Args<'_>) -> Result<Val> {
    let regex = re2::compile(args.string(1)?).map_err(EvalError::failed)?;
    Ok(regex.is_match(args.string(0)?).into())
}

fn search_pattern(args: &Args<'_>) -> Result<Arc<Regex>> {
    re2::compile(args.string(1)?).or_else(|error| fail(format!("Illegal regex: {error}")))
}

fn find(args: &mut Args<'_>) -> Result<Val> {
    Ok(Val::text(search_pattern(args)?.find(args.string(0)?).unwrap_or_default()))
}

fn find_all(args: &mut Args<'_>) -> Result<Val> {
    let regex = search_pattern(args)?;
    let text = args.string(0)?;

    let mut matches = Vec::new();
    for found in regex.find_all(text).take(args.limit(2)) {
        // The search for each match can read the rest of the text, as with `a*b|a`.
        args.meter.charge_work(text.len() / 4)?;
        matches.push(Val::text(found));
    }
    args.collect_list(matches)
}

/// Converts the index of a code point, or the length of the text, to a byte offset.
fn byte_offset(text: &str, index: i64) -> Result<usize> {
    let mut offsets = text.char_indices().map(|(offset, _)| offset).chain([text.len()]);
    let offset = usize::try_from(index).ok().and_then(|index| offsets.nth(index));
    offset.ok_or_else(|| EvalError::failed(format!("index out of range: {index}")))
}

fn char_at(args: &mut Args<'_>) -> Result<Val> {
    let text = args.string(0)?;
    let rest = &text[byte_offset(text, args.int(1)?)?..];
    Ok(rest.chars().take(1).collect::<String>().into())
}

fn substring(args: &mut Args<'_>) -> Result<Val> {
    let text = args.string(0)?;
    let start = args.int(1)?;

    match args.int(2).ok() {
        Some(end) if start > end => {
            fail(format!("invalid substring range. start: {start}, end: {end}"))
        }
        Some(end) => Ok(Val::text(&text[byte_offset(text, start)?..byte_offset(text, end)?])),
        None => Ok(Val::text(&text[byte_offset(text, start)?..])),
    }
}

fn index_of(args: &mut Args<'_>) -> Result<Val> {
    let text = args.string(0)?;
    let needle = args.string(1)?;
    search_from(args, args.int(2).unwrap_or(0), |start| Some(start + text[start..].find(needle)?))
}

fn last_index_of(args: &mut Args<'_>) -> Result<Val> {
    let text = args.string(0)?;
    let needle = args.string(1)?;
    let Ok(index) = args.int(2) else { return Ok(code_point_index(text, text.rfind(needle))) };

    // A match may start at the index, and so end after it.
    search_from(args, index, |start| {
        let end = (start..=start + needle.len()).rfind(|end| text.is_char_boundary(*end))?;
        text[..end].rfind(needle)
    })
}

/// Runs `search`, which takes and returns a byte offset, from the code point at `index`.
fn search_from(
    args: &Args<'_>,
    index: i64,
    search: impl Fn(usize) -> Option<usize>,
) -> Result<Val> {
    let text = args.string(0)?;
    if args.string(1)?.is_empty() {
        return Ok(Val::Int(index));
    }

    match byte_offset(text, index) {
        Ok(start) if start < text.len() => Ok(code_point_index(text, search(start))),
        Err(error) if index < 0 => Err(error),
        _ => Ok(Val::Int(-1)),
    }
}

fn code_point_index(text: &str, byte_offset: Option<usize>) -> Val {
    byte_offset.map_or(Val::Int(-1), |offset| text[..offset].chars().count().into())
}

fn split(args: &mut Args<'_>) -> Result<Val> {
    let text = args.string(0)?;
    let separator = args.string(1)?;
    let limit = args.limit(2);
    if !separator.is_empty() {
        return args.collect_list(text.splitn(limit, separator).map(Val::text));
    }

    // Split into code points. The last allowed part gets the rest of the text.
    let parts = text.char_indices().take(limit).enumerate().map(|(index, (start, c))| {
        if index + 1 == limit { &text[start..] } else { &text[start..start + c.len_utf8()] }
    });
    args.collect_list(parts.map(Val::text))
}

fn replace(args: &mut Args<'_>) -> Result<Val> {
    let text = args.string(0)?;
    let old = args.string(1)?;
    let new = args.string(2)?;

    let count = text.matches(old).take(args.limit(3)).count();
    args.meter.charge_work(count.saturating_mul(new.len()))?;
    Ok(text.replacen(old, new, count).into())
}

fn join(args: &mut Args<'_>) -> Result<Val> {
    let separator = args.string(1).unwrap_or_default();

    let mut parts = Vec::new();
    for item in args.list(0)?.iter() {
        let Val::String(part) = item else {
            return fail(format!("join: invalid input: {}", item.describe()));
        };
        args.meter.charge_work(size_of::<&str>() + part.len() + separator.len())?;
        parts.push(&**part);
    }
    Ok(parts.join(separator).into())
}

fn quote(args: &mut Args<'_>) -> Result<Val> {
    let mut quoted = String::from('"');
    for c in args.string(0)?.chars() {
        match short_escape(c) {
            Some(sequence) => quoted += sequence,
            None => quoted.push(c),
        }
    }
    Ok((quoted + "\"").into())
}

/// Escapes a key for use in a JSON pointer (RFC 6901).
fn escape_json_pointer(args: &mut Args<'_>) -> Result<Val> {
    Ok(args.string(0)?.replace('~', "~0").replace('/', "~1").into())
}
