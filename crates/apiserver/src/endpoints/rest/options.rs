//! Parses list, watch, write and delete options from a request's query, headers and body.

use std::time::Duration;

use apimachinery::error::{ApiError, FieldErrors};
use bytes::Bytes;
use http::request::Parts;
use http::{Method, header};

use super::response;
use crate::endpoints::negotiation;
use crate::endpoints::query::Query;
use crate::registry::list::list_option_errors;
use crate::request::{
    DeleteOptions, FieldValidation, ListOptions, PatchType, WatchOptions, WriteOptions,
};

/// Maximum length of the name of a field manager.
const MAX_FIELD_MANAGER_BYTES: usize = 128;

const IGNORE_READ_ERRORS: &str = "ignoreStoreReadErrorWithClusterBreakingPotential";

/// What a request lists objects for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListPurpose {
    /// A list or a collection delete.
    List,
    /// The initial state of a watch.
    Watch,
}

/// Parses `ListOptions`, for a list or for the initial state of a watch.
pub(crate) fn list_options(query: &Query, purpose: ListPurpose) -> Result<ListOptions, ApiError> {
    // A list ignores `timeoutSeconds`, but rejects a malformed value.
    query.int("timeoutSeconds")?;
    let options = ListOptions {
        labels: query.text("labelSelector"),
        fields: query.text("fieldSelector"),
        limit: usize::try_from(query.int("limit")?.unwrap_or(0)).unwrap_or(0),
        continue_token: query.text("continue"),
        version: query.text("resourceVersion"),
        version_match: query.text("resourceVersionMatch"),
    };

    if purpose == ListPurpose::List && query.get("sendInitialEvents").is_some() {
        let mut errors = list_option_errors(&options);
        errors.forbidden("sendInitialEvents", "sendInitialEvents is forbidden for list");
        return Err(ApiError::invalid("meta.k8s.io", "ListOptions", "", errors));
    }

    Ok(options)
}

/// Parses and defaults the options of a watch. Upstream: `SetListOptionsDefaults`.
pub(crate) fn watch_options(query: &Query) -> Result<WatchOptions, ApiError> {
    let timeout = query.int("timeoutSeconds")?.filter(|s| *s != 0).unwrap_or_else(|| {
        // Randomize the default timeout, so that watches started together do not all expire
        // together.
        rand::random_range(1800..3600)
    });

    // A watch without a starting revision is a streaming list.
    let mut list = list_options(query, ListPurpose::Watch)?;
    let mut initial_events = query.optional_flag("sendInitialEvents");
    if initial_events.is_none()
        && list.version_match.is_empty()
        && matches!(list.version.as_str(), "" | "0")
    {
        initial_events = Some(true);
        list.version_match = "NotOlderThan".to_owned();
    }

    Ok(WatchOptions {
        list,
        bookmarks: query.flag("allowWatchBookmarks"),
        initial_events,
        timeout: Some(Duration::from_secs(timeout.try_into().unwrap_or(0))),
        skip_undecodable: false,
        relevant_fields: None,
    })
}

/// Parses create or update options, or patch options if there is a `patch_type`.
pub(crate) fn write_options(
    parts: &Parts,
    query: &Query,
    patch_type: Option<PatchType>,
) -> Result<WriteOptions, ApiError> {
    let mut errors = FieldErrors::new();
    let kind = match parts.method {
        Method::POST => "CreateOptions",
        Method::PUT => "UpdateOptions",
        _ => "PatchOptions",
    };

    let field_manager = query.text("fieldManager");
    match patch_type {
        Some(PatchType::Apply) if field_manager.is_empty() => {
            errors.required("fieldManager", "is required for apply patch")
        }
        Some(other) if other != PatchType::Apply && query.get("force").is_some() => {
            errors.forbidden("force", "may not be specified for non-apply patch");
        }
        _ => {}
    }
    validate_field_manager(&field_manager, &mut errors);

    let dry_run = query.all("dryRun");
    if dry_run.iter().any(|d| d != "All") {
        let value: Vec<apimachinery::Value> = dry_run.iter().map(|d| d.as_str().into()).collect();
        errors.not_supported("dryRun", apimachinery::Value::Array(value), &["All"]);
    }

    let validation = match query.text("fieldValidation").as_str() {
        "" | "Warn" => FieldValidation::Warn,
        "Ignore" => FieldValidation::Ignore,
        "Strict" => FieldValidation::Strict,
        unsupported => {
            errors.not_supported("fieldValidation", unsupported, &["", "Ignore", "Strict", "Warn"]);
            FieldValidation::Warn
        }
    };

    if !errors.is_empty() {
        return Err(ApiError::invalid("meta.k8s.io", kind, "", errors));
    }

    let manager_given = !field_manager.is_empty();
    let manager = if manager_given { field_manager } else { default_field_manager(parts) };

    Ok(WriteOptions {
        dry_run: !dry_run.is_empty(),
        manager,
        manager_given,
        validation,
        ..WriteOptions::default()
    })
}

fn validate_field_manager(manager: &str, errors: &mut FieldErrors) {
    if manager.len() > MAX_FIELD_MANAGER_BYTES {
        errors.too_long("fieldManager", MAX_FIELD_MANAGER_BYTES);
        return;
    }

    for (position, ch) in manager.char_indices().filter(|(_, ch)| !is_printable(*ch)) {
        let detail = format!("invalid character U+{:04X} (at position {position})", u32::from(ch));
        errors.invalid("fieldManager", manager, detail);
    }
}

fn is_printable(ch: char) -> bool {
    ch == ' ' || !(ch.is_control() || ch.is_whitespace())
}

/// Returns the product name in the `User-Agent` header, as a valid field manager.
fn default_field_manager(parts: &Parts) -> String {
    let user_agent = parts.headers.get(header::USER_AGENT).and_then(|value| value.to_str().ok());
    let product = user_agent.unwrap_or_default().chars().take_while(|ch| *ch != '/');
    let manager: String =
        product.filter(|ch| is_printable(*ch)).take(MAX_FIELD_MANAGER_BYTES).collect();

    if manager.is_empty() { "unknown".to_owned() } else { manager }
}

/// Parses `DeleteOptions` from the body, or from the query if there is no body.
pub(crate) fn delete_options(
    query: &Query,
    body: Bytes,
    content_type: Option<&str>,
) -> Result<DeleteOptions, ApiError> {
    let mut options = if body.is_empty() {
        let text = |key| query.get(key).map(str::to_owned);
        DeleteOptions {
            uid: text("uid"),
            version: text("resourceVersion"),
            grace_period_seconds: query.int("gracePeriodSeconds")?,
            propagation: text("propagationPolicy"),
            orphan: query.optional_flag("orphanDependents"),
            ignore_read_errors: query.flag(IGNORE_READ_ERRORS),
            ..DeleteOptions::default()
        }
    } else {
        let format = negotiation::request_format(content_type)?;
        let value = response::decode_delete_options(&body, format)?;
        let text = |path: &[&str]| value.str_at(path).map(str::to_owned);
        DeleteOptions {
            uid: text(&["preconditions", "uid"]),
            version: text(&["preconditions", "resourceVersion"]),
            grace_period_seconds: value.int_at(&["gracePeriodSeconds"]),
            propagation: text(&["propagationPolicy"]),
            orphan: value.bool_at(&["orphanDependents"]),
            ignore_read_errors: value.bool_at(&[IGNORE_READ_ERRORS]).unwrap_or(false),
            dry_run_given: value["dryRun"]
                .items()
                .iter()
                .map(|item| item.text().to_owned())
                .collect(),
            ..DeleteOptions::default()
        }
    };

    // Upstream ignores this parameter too if there is a body, and really deletes the object.
    options.dry_run_given.extend(query.all("dryRun"));
    options.dry_run = !options.dry_run_given.is_empty();
    Ok(options)
}
