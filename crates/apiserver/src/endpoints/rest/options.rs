//! Parses list, watch, write and delete options from a request's query, headers and body.

use std::time::Duration;

use apimachinery::error::ApiError;
use bytes::Bytes;
use http::request::Parts;
use http::{Method, header};

use super::query::Query;
use super::{negotiation, response};
use crate::request::{DeleteOptions, FieldValidation, ListOptions, WatchOptions, WriteOptions};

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
    if purpose == ListPurpose::List && query.get("sendInitialEvents").is_some() {
        let mut errors = apimachinery::error::FieldErrors::new();
        errors.forbidden("sendInitialEvents", "sendInitialEvents is forbidden for list");
        return Err(ApiError::invalid("meta.k8s.io", "ListOptions", "", errors));
    }

    Ok(ListOptions {
        labels: query.text("labelSelector"),
        fields: query.text("fieldSelector"),
        limit: usize::try_from(query.int("limit")?.unwrap_or(0)).unwrap_or(0),
        continue_token: query.text("continue"),
        version: query.text("resourceVersion"),
        version_match: query.text("resourceVersionMatch"),
    })
}

pub(crate) fn watch_options(query: &Query) -> Result<WatchOptions, ApiError> {
    let timeout = query.int("timeoutSeconds")?.filter(|s| *s > 0).unwrap_or_else(|| {
        // Randomize the default timeout, so that watches started together do not all expire
        // together.
        rand::random_range(1800..3600)
    });

    Ok(WatchOptions {
        list: list_options(query, ListPurpose::Watch)?,
        bookmarks: query.flag("allowWatchBookmarks"),
        initial_events: query.optional_flag("sendInitialEvents"),
        timeout: u64::try_from(timeout).ok().map(Duration::from_secs),
    })
}

/// Parses create, update or patch options. The field manager defaults to the `User-Agent` product
/// name.
pub(crate) fn write_options(parts: &Parts, query: &Query) -> Result<WriteOptions, ApiError> {
    let mut errors = apimachinery::error::FieldErrors::new();
    let kind = match parts.method {
        Method::POST => "CreateOptions",
        Method::PUT => "UpdateOptions",
        _ => "PatchOptions",
    };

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

    let field_manager = query.text("fieldManager");
    if field_manager.len() > 128 {
        errors.too_long("fieldManager", 128);
    }
    if !errors.is_empty() {
        return Err(ApiError::invalid("meta.k8s.io", kind, "", errors));
    }

    let user_agent =
        parts.headers.get(header::USER_AGENT).and_then(|v| v.to_str().ok()).unwrap_or("");
    let manager_given = !field_manager.is_empty();
    let manager = if manager_given {
        field_manager
    } else {
        user_agent.split('/').next().unwrap_or("").to_owned()
    };
    let manager = if manager.is_empty() { "unknown".to_owned() } else { manager };

    Ok(WriteOptions {
        dry_run: !dry_run.is_empty(),
        manager,
        manager_given,
        validation,
        named_by_key: false,
    })
}

/// Parses `DeleteOptions`. Values in the body take precedence over those in the query.
pub(crate) fn delete_options(
    query: &Query,
    body: Bytes,
    content_type: Option<&str>,
) -> Result<DeleteOptions, ApiError> {
    let mut options = DeleteOptions {
        grace_period_seconds: query.int("gracePeriodSeconds")?,
        propagation: Some(query.text("propagationPolicy")).filter(|p| !p.is_empty()),
        orphan: query.optional_flag("orphanDependents"),
        dry_run_given: query.all("dryRun"),
        ..DeleteOptions::default()
    };

    if !body.is_empty() {
        let format = negotiation::request_format(content_type)?;
        let value = response::decode_delete_options(&body, format)?;
        let text = |path: &[&str]| value.str_at(path).map(str::to_owned);
        options.uid = text(&["preconditions", "uid"]);
        options.version = text(&["preconditions", "resourceVersion"]);
        options.grace_period_seconds =
            value.int_at(&["gracePeriodSeconds"]).or(options.grace_period_seconds);
        options.propagation = text(&["propagationPolicy"]).or(options.propagation);
        options.orphan = value.bool_at(&["orphanDependents"]).or(options.orphan);

        let dry_run_values =
            value.at(&["dryRun"]).map(apimachinery::Value::items).unwrap_or_default();
        let dry_run_values = dry_run_values.iter().filter_map(apimachinery::Value::as_str);
        options.dry_run_given.extend(dry_run_values.map(str::to_owned));
    }

    options.dry_run = !options.dry_run_given.is_empty();
    Ok(options)
}
