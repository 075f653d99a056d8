//! The Kubernetes semver library: `semver('1.10.0').isGreaterThan(semver('v1.9', true))`.

use semver::Version;

use super::{Args, Implementation, Library, argument};
use crate::cost::CostModel::Scan;
use crate::error::{EvalError, Result, fail};
use crate::type_system::Type::{self, Bool};
use crate::value::Val;

pub(super) fn register(library: &mut Library) {
    // The second argument enables normalization.
    for params in [&[Type::String][..], &[Type::String, Bool]] {
        library.global("semver", params, Type::SEMVER, parse).costs(Scan);
        library.global("isSemver", params, Bool, |args| Ok(parse(args).is_ok().into())).costs(Scan);
    }
    library.comparison_methods(Type::SEMVER);

    let accessors: [(&str, Implementation); 3] = [
        ("major", |args| Ok(Val::Int(argument!(args, 0, Semver)?.major.cast_signed()))),
        ("minor", |args| Ok(Val::Int(argument!(args, 0, Semver)?.minor.cast_signed()))),
        ("patch", |args| Ok(Val::Int(argument!(args, 0, Semver)?.patch.cast_signed()))),
    ];
    for (name, accessor) in accessors {
        library.member(name, &[Type::SEMVER], Type::Int, accessor);
    }
}

fn parse(args: &mut Args<'_>) -> Result<Val> {
    let text = match args.values {
        [_, Val::Bool(true)] => &normalize(args.string(0)?)?,
        _ => args.string(0)?,
    };

    if text.is_empty() {
        return fail("Version string empty");
    }
    if text.matches('.').count() < 2 {
        return fail("No Major.Minor.Patch elements found");
    }
    Ok(Val::Semver(Version::parse(text).map_err(EvalError::failed)?.into()))
}

/// Removes a `v` prefix and leading zeros, and adds a missing minor or patch number.
fn normalize(text: &str) -> Result<String> {
    let parts = text.strip_prefix('v').unwrap_or(text).splitn(3, '.');
    let mut parts: Vec<&str> = parts.map(trim_leading_zeros).collect();

    if parts.len() < 3 && parts.last().is_some_and(|last| last.contains(['+', '-'])) {
        return fail("short version cannot contain PreRelease/Build meta data");
    }

    parts.resize(3, "0");
    Ok(parts.join("."))
}

fn trim_leading_zeros(mut part: &str) -> &str {
    while let [b'0', b'0'..=b'9', ..] = part.as_bytes() {
        part = &part[1..];
    }
    part
}
