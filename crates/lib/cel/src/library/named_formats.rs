//! The Kubernetes format library: `format.dns1123Label().validate(self.name)`.

use apimachinery::names::{
    validate_dns_label, validate_dns_subdomain, validate_dns1035_label, validate_label_value,
    validate_qualified_name,
};
use apimachinery::strfmt;
use apimachinery::url::Url;

use super::{Args, Library, argument};
use crate::cost::CostModel;
use crate::error::{EvalError, Result};
use crate::type_system::Type;
use crate::value::{NamedFormat, Val};

static FORMATS: [NamedFormat; 13] = [
    declare("dns1123Label", 30, validate_dns_label),
    declare("dns1123Subdomain", 60, validate_dns_subdomain),
    declare("dns1035Label", 30, validate_dns1035_label),
    declare("dns1123LabelPrefix", 30, |text| validate_dns_label(&complete_prefix(text))),
    declare("dns1123SubdomainPrefix", 60, |text| validate_dns_subdomain(&complete_prefix(text))),
    declare("dns1035LabelPrefix", 30, |text| validate_dns1035_label(&complete_prefix(text))),
    declare("qualifiedName", 60, validate_qualified_name),
    declare("labelValue", 40, validate_label_value),
    declare("uri", 1103, validate_uri),
    declare("uuid", 70, |text| validate_openapi("uuid", text, "does not match the UUID format")),
    declare("byte", 84, |text| validate_openapi("byte", text, "invalid base64")),
    declare("date", 71, |text| validate_openapi("date", text, "invalid date")),
    declare("datetime", 71, |text| validate_openapi("datetime", text, "invalid datetime")),
];

const fn declare(
    name: &'static str,
    regex_length: u64,
    validate: fn(&str) -> Vec<String>,
) -> NamedFormat {
    NamedFormat { name, regex_length, validate }
}

pub(super) fn register(library: &mut Library) {
    for format in &FORMATS {
        library.global(&format!("format.{}", format.name), &[], Type::NAMED_FORMAT, |args| {
            args.function.strip_prefix("format.").and_then(find).ok_or(EvalError::NoSuchOverload)
        });
    }

    library.global("format.named", &[Type::String], Type::optional(Type::NAMED_FORMAT), |args| {
        Ok(Val::optional(find(args.string(0)?)))
    });

    let params = [Type::NAMED_FORMAT, Type::String];
    let reasons = Type::optional(Type::list(Type::String));
    library.member("validate", &params, reasons, validate).costs(CostModel::FormatValidation);
}

fn find(name: &str) -> Option<Val> {
    FORMATS.iter().find(|format| format.name == name).map(Val::Format)
}

/// Returns the reasons why the string is invalid, or an empty optional if it is valid.
fn validate(args: &mut Args<'_>) -> Result<Val> {
    let reasons = (argument!(args, 0, Format)?.validate)(args.string(1)?);
    Ok(Val::optional((!reasons.is_empty()).then(|| Val::list(reasons.into_iter().map(Val::from)))))
}

/// Turns a `generateName` prefix, which may end with a dash, into a name. As upstream, one letter
/// replaces both the dash and the character before it.
fn complete_prefix(prefix: &str) -> String {
    let stem = prefix.strip_suffix('-').and_then(|rest| rest.strip_suffix(|c: char| c.is_ascii()));
    stem.map_or_else(|| prefix.to_owned(), |stem| format!("{stem}a"))
}

fn validate_uri(text: &str) -> Vec<String> {
    Url::parse_request_uri(text).err().iter().map(ToString::to_string).collect()
}

fn validate_openapi(format: &str, text: &str, reason: &str) -> Vec<String> {
    if strfmt::validate(format, text) == Some(true) { Vec::new() } else { vec![reason.to_owned()] }
}
