//! API errors and field validation errors, and their conversion to `Status` objects.
//!
//! Variants carry data, and the text is rendered only when the `Status` is built.
//!
//! Upstream: `k8s.io/apimachinery/pkg/api/errors` and `pkg/util/validation/field`.

use std::collections::HashSet;
use std::fmt;

use crate::value::{Map, Value};

/// The type and details of a field validation error. A trailing `String` is the detail message,
/// which may be empty.
#[derive(Clone, Debug, PartialEq)]
pub enum FieldReason {
    /// A required value is missing.
    Required(String),
    /// The value is invalid.
    Invalid(Value, String),
    /// Like `Invalid`, with the value already formatted. An empty string omits the value.
    InvalidAs(String, String),
    /// The value is not one of the listed supported values.
    NotSupported(Value, Vec<String>),
    /// The field may not be set here.
    Forbidden(String),
    /// The value must be unique but is not.
    Duplicate(Value, String),
    /// Like `Duplicate`, for an object or a list, which the message does not repeat.
    DuplicateWithoutValue,
    /// The value refers to something that does not exist.
    NotFound(Value, String),
    /// The value exceeds this number of bytes.
    TooLong(usize),
    /// The list has too many items: the actual and the maximum count.
    TooMany(usize, usize),
    /// The value has the wrong type.
    TypeInvalid(Value, String),
    /// An internal error occurred while validating the field.
    Internal(String),
}

/// A validation error for one field (`field.Error` upstream).
#[derive(Clone, Debug, PartialEq)]
pub struct FieldError {
    /// The field path, such as `spec.containers[0].image`.
    pub field: String,
    /// What is wrong with it.
    pub reason: FieldReason,
}

impl FieldError {
    /// Returns the `reason` of the corresponding `StatusCause`.
    pub fn reason_name(&self) -> &'static str {
        match self.reason {
            FieldReason::Required(_) => "FieldValueRequired",
            FieldReason::Invalid(..) | FieldReason::InvalidAs(..) => "FieldValueInvalid",
            FieldReason::NotSupported(..) => "FieldValueNotSupported",
            FieldReason::Forbidden(_) => "FieldValueForbidden",
            FieldReason::Duplicate(..) | FieldReason::DuplicateWithoutValue => {
                "FieldValueDuplicate"
            }
            FieldReason::NotFound(..) => "FieldValueNotFound",
            FieldReason::TooLong(_) => "FieldValueTooLong",
            FieldReason::TooMany(..) => "FieldValueTooMany",
            FieldReason::TypeInvalid(..) => "FieldValueTypeInvalid",
            FieldReason::Internal(_) => "InternalError",
        }
    }

    /// Returns the error message without the field path.
    pub fn message(&self) -> String {
        match &self.reason {
            FieldReason::Required(detail) => with_detail("Required value", detail),
            FieldReason::Forbidden(detail) => with_detail("Forbidden", detail),
            FieldReason::Internal(detail) => with_detail("Internal error", detail),
            FieldReason::Invalid(v, detail) | FieldReason::TypeInvalid(v, detail) => {
                with_detail(&format!("Invalid value: {}", format_field_value(v)), detail)
            }
            FieldReason::InvalidAs(text, detail) if text.is_empty() => {
                with_detail("Invalid value", detail)
            }
            FieldReason::InvalidAs(text, detail) => {
                with_detail(&format!("Invalid value: {text}"), detail)
            }
            FieldReason::Duplicate(v, detail) => {
                with_detail(&format!("Duplicate value: {}", format_field_value(v)), detail)
            }
            FieldReason::DuplicateWithoutValue => "Duplicate value".to_owned(),
            FieldReason::NotFound(v, detail) => {
                with_detail(&format!("Not found: {}", format_field_value(v)), detail)
            }
            FieldReason::TooLong(1) => "Too long: may not be more than 1 byte".to_owned(),
            FieldReason::TooLong(max) => {
                format!("Too long: may not be more than {max} bytes")
            }
            FieldReason::TooMany(n, 1) => format!("Too many: {n}: must have at most 1 item"),
            FieldReason::TooMany(n, max) => {
                format!("Too many: {n}: must have at most {max} items")
            }
            FieldReason::NotSupported(v, supported) => {
                let list: Vec<String> = supported.iter().map(|k| quote_unescaped(k)).collect();
                let v = format_field_value(v);
                format!("Unsupported value: {v}: supported values: {}", list.join(", "))
            }
        }
    }
}

/// Formats the value in a field error: strings and floats as Go prints them, the rest as JSON.
fn format_field_value(value: &Value) -> String {
    match value {
        Value::Str(text) => quote_unescaped(text),
        Value::Float(number) => crate::value::format_float_like_go(*number),
        other => other.to_string(),
    }
}

/// Quotes a string as JSON, but leaves `<`, `>` and `&` unescaped.
fn quote_unescaped(text: &str) -> String {
    let mut out = Value::from(text).to_string();
    for (escaped, literal) in [("\\u003c", "<"), ("\\u003e", ">"), ("\\u0026", "&")] {
        out = out.replace(escaped, literal);
    }
    out
}

fn with_detail(head: &str, detail: &str) -> String {
    if detail.is_empty() { head.to_owned() } else { format!("{head}: {detail}") }
}

/// The total message size after which `is_full` returns `true`.
const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// The validation errors of one object (`field.ErrorList` upstream).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FieldErrors {
    list: Vec<FieldError>,
    /// Total size of all messages.
    bytes: usize,
    /// Boxed, because it is rare and would enlarge every `Result` that has an [`ApiError`].
    ratcheted: Option<Box<RatchetedErrors>>,
}

/// Messages of the errors that are tolerated because the value did not change (KEP-4008).
#[derive(Clone, Debug, Default, PartialEq)]
struct RatchetedErrors(Vec<String>);

/// Maximum number of tolerated errors that are reported as warnings.
const MAX_RATCHETED_ERRORS: usize = 100;

impl FieldErrors {
    /// Creates an empty list.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns whether there are no errors.
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Returns the number of errors.
    pub fn len(&self) -> usize {
        self.list.len()
    }

    /// Returns whether the messages exceed `MAX_MESSAGE_BYTES`. Validators that print a whole list
    /// per item stop at this point, to avoid quadratic output.
    pub fn is_full(&self) -> bool {
        self.bytes > MAX_MESSAGE_BYTES
    }

    /// Iterates over the errors in the order they were added.
    pub fn iter(&self) -> impl Iterator<Item = &FieldError> {
        self.list.iter()
    }

    /// Joins the distinct errors into one message, like upstream's `ToAggregate`. Returns `None` if
    /// there are no errors.
    pub fn summary(&self) -> Option<String> {
        let mut seen = HashSet::new();
        let messages = self.iter().map(|e| format!("{}: {}", e.field, e.message()));
        let mut messages: Vec<String> = messages.filter(|text| seen.insert(text.clone())).collect();
        if messages.len() > 1 { Some(format!("[{}]", messages.join(", "))) } else { messages.pop() }
    }

    /// Records an error that does not reject the update, because the value did not change.
    pub fn push_ratcheted(&mut self, field: &str, reason: FieldReason) {
        let messages = &mut self.ratcheted.get_or_insert_default().0;
        if messages.len() < MAX_RATCHETED_ERRORS {
            let message = FieldError { field: field.to_owned(), reason }.message();
            messages.push(format!("{field}: {message}"));
        }
    }

    /// Returns the messages from [`Self::push_ratcheted`], which clients get as warnings.
    pub fn ratcheted(&self) -> &[String] {
        self.ratcheted.as_ref().map_or(&[], |errors| &errors.0)
    }

    /// Adds an error.
    pub fn push(&mut self, field: impl fmt::Display, reason: FieldReason) {
        let error = FieldError { field: field.to_string(), reason };
        self.bytes += error.message().len();
        self.list.push(error);
    }

    /// Appends all errors from `other`.
    pub fn extend(&mut self, other: FieldErrors) {
        self.bytes += other.bytes;
        self.list.extend(other.list);
    }

    /// Adds a "Required value" error.
    pub fn required(&mut self, field: impl fmt::Display, detail: impl Into<String>) {
        self.push(field, FieldReason::Required(detail.into()));
    }

    /// Adds an "Invalid value" error.
    pub fn invalid(
        &mut self,
        field: impl fmt::Display,
        value: impl Into<Value>,
        detail: impl Into<String>,
    ) {
        self.push(field, FieldReason::Invalid(value.into(), detail.into()));
    }

    /// Adds a "Forbidden" error.
    pub fn forbidden(&mut self, field: impl fmt::Display, detail: impl Into<String>) {
        self.push(field, FieldReason::Forbidden(detail.into()));
    }

    /// Adds an "Unsupported value" error that lists the supported values.
    pub fn not_supported(
        &mut self,
        field: impl fmt::Display,
        value: impl Into<Value>,
        supported: &[&str],
    ) {
        let supported = supported.iter().map(|s| (*s).to_owned()).collect();
        self.push(field, FieldReason::NotSupported(value.into(), supported));
    }

    /// Adds a "Duplicate value" error.
    pub fn duplicate(&mut self, field: impl fmt::Display, value: impl Into<Value>) {
        self.push(field, FieldReason::Duplicate(value.into(), String::new()));
    }

    /// Adds a "Not found" error.
    pub fn not_found(&mut self, field: impl fmt::Display, value: impl Into<Value>) {
        self.push(field, FieldReason::NotFound(value.into(), String::new()));
    }

    /// Adds a "Too long" error. `max` is in bytes.
    pub fn too_long(&mut self, field: impl fmt::Display, max: usize) {
        self.push(field, FieldReason::TooLong(max));
    }

    /// Adds a "Too many" error for a list of `n` items.
    pub fn too_many(&mut self, field: impl fmt::Display, n: usize, max: usize) {
        self.push(field, FieldReason::TooMany(n, max));
    }
}

/// A field path. It is formatted lazily, only when there is an error to report.
pub type FieldPath<'a> = fmt::Arguments<'a>;

/// Adds an "Invalid value" error for each message from a name validator.
pub fn add_invalid(
    path: FieldPath<'_>,
    value: &str,
    messages: Vec<String>,
    errs: &mut FieldErrors,
) {
    for message in messages {
        errs.invalid(path, value, message);
    }
}

/// A server-side apply conflict: a field that another manager owns.
#[derive(Clone, Debug, PartialEq)]
pub struct ApplyConflict {
    /// The conflicting manager as shown to clients, such as `"kubectl" using apps/v1`.
    pub manager: String,
    /// The field path, such as `.spec.replicas`.
    pub field: String,
}

/// An API group with a resource or kind name, for error messages (`schema.GroupResource` upstream).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourceName {
    /// API group, empty for core.
    pub group: String,
    /// The plural resource name, or the kind in `Invalid` errors.
    pub resource: String,
}

impl ResourceName {
    /// Creates a group-qualified name.
    pub fn new(group: impl Into<String>, resource: impl Into<String>) -> Self {
        Self { group: group.into(), resource: resource.into() }
    }
}

impl fmt::Display for ResourceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.group.is_empty() {
            f.write_str(&self.resource)
        } else {
            write!(f, "{}.{}", self.resource, self.group)
        }
    }
}

/// An error returned by the API server, convertible to a `Status` object.
#[derive(Clone, Debug, PartialEq)]
pub enum ApiError {
    /// 400: the request is malformed.
    BadRequest(String),
    /// 401: authentication failed.
    Unauthorized,
    /// 403: `message` is what follows `<resource> "<name>" is forbidden: `.
    Forbidden {
        /// The requested resource.
        resource: ResourceName,
        /// The object name. Empty if it has none yet.
        name: String,
        /// The reason for the denial.
        message: String,
        /// Causes as `(reason, message, field)`.
        causes: Vec<(String, String, String)>,
    },
    /// An admission policy denied the request. The message is worded like `Forbidden`.
    Denied {
        /// The requested resource.
        resource: ResourceName,
        /// The object name. Empty if it has none yet.
        name: String,
        /// Names the policy and the reason.
        message: String,
        /// The HTTP status code for the policy's `reason`.
        code: u16,
    },
    /// 403: a mutating admission policy failed. The first cause is the message.
    MutationDenied {
        /// The requested resource.
        resource: ResourceName,
        /// The object name. Empty if it has none yet.
        name: String,
        /// The `Status` reason: `Invalid`, or `Forbidden` for a misconfigured policy.
        reason: &'static str,
        /// One message for each failure, which names the policy.
        causes: Vec<String>,
    },
    /// 403 for a non-resource URL.
    ForbiddenPath(String),
    /// 404: no such object.
    NotFound {
        /// The requested resource.
        resource: ResourceName,
        /// The object name.
        name: String,
    },
    /// 404: no such path or resource type.
    NoSuchPath,
    /// 405: the resource does not support the method.
    MethodNotAllowed,
    /// 406: none of the accepted media types is available.
    NotAcceptable(String),
    /// 409: an object with this name exists.
    AlreadyExists {
        /// The requested resource.
        resource: ResourceName,
        /// The object name.
        name: String,
        /// Whether the existing object is being deleted.
        terminating: bool,
    },
    /// 409: a name from `generateName` collided. The client may retry.
    GeneratedNameTaken {
        /// The requested resource.
        resource: ResourceName,
        /// The generated name.
        name: String,
    },
    /// 409: `message` follows `Operation cannot be fulfilled on <resource> "<name>": `.
    Conflict {
        /// The requested resource.
        resource: ResourceName,
        /// The object name.
        name: String,
        /// The cause of the conflict.
        message: String,
    },
    /// 409: server-side apply conflicts with other field managers.
    ApplyConflicts(Vec<ApplyConflict>),
    /// 410: the resource version is too old.
    Expired(String),
    /// 410: the revision of a paginated list has been compacted.
    ExpiredContinue {
        /// A continue token that resumes the list at the current revision.
        continue_token: String,
    },
    /// 410 with reason `Gone`: relisting does not help.
    Gone(String),
    /// 413: the request body is too large.
    TooLarge(String),
    /// 415: the request's content type is not supported.
    UnsupportedMediaType,
    /// 415: a strategic merge patch of a custom resource.
    UnsupportedPatchType,
    /// 422: the object failed validation.
    Invalid {
        /// Group and kind, both empty for a patch that cannot be applied.
        kind: ResourceName,
        /// The object name.
        name: String,
        /// The validation errors.
        errors: FieldErrors,
    },
    /// 422 without field errors: a patch cannot be applied to the object.
    Unprocessable(String),
    /// 429: the request was throttled.
    TooManyRequests {
        /// The message for the client.
        message: String,
        /// The `Retry-After` delay in seconds.
        retry_after_s: u32,
    },
    /// 429: an eviction would violate a PodDisruptionBudget.
    DisruptionBudget {
        /// The message of the `DisruptionBudget` status cause.
        cause_message: String,
        /// The `Retry-After` delay in seconds, or 0 for none.
        retry_after_s: u32,
    },
    /// 500 with the message as given and an empty `reason`.
    Unexpected(String),
    /// 500 with reason `InternalError`.
    Internal(String),
    /// 503: the service is unavailable.
    Unavailable(String),
    /// 504: the request timed out.
    Timeout {
        /// The message for the client.
        message: String,
        /// The `Retry-After` delay in seconds, if a retry may succeed.
        retry_after_s: Option<u32>,
    },
    /// 504: the requested resource version is newer than the store's.
    VersionTooLarge {
        /// The requested resource version.
        requested: u64,
        /// The current resource version.
        current: u64,
    },
    /// A `Status` from another component, such as a webhook or a node, passed through unchanged.
    Status(Box<Value>),
}

/// The message of an optimistic concurrency conflict (`OptimisticLockErrorMsg` upstream).
pub const OPTIMISTIC_LOCK_MESSAGE: &str =
    "the object has been modified; please apply your changes to the latest version and try again";

/// The result of an API operation.
pub type Result<T> = std::result::Result<T, ApiError>;

impl ApiError {
    /// Creates a `BadRequest` error.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::BadRequest(message.into())
    }

    /// Creates an `Invalid` error for an object of this group and kind.
    pub fn invalid(group: &str, kind: &str, name: &str, errors: FieldErrors) -> Self {
        Self::Invalid { kind: ResourceName::new(group, kind), name: name.to_owned(), errors }
    }

    /// Creates the `Conflict` error for a write with a stale `resourceVersion`.
    pub fn modified(resource: ResourceName, name: &str) -> Self {
        Self::Conflict {
            resource,
            name: name.to_owned(),
            message: OPTIMISTIC_LOCK_MESSAGE.to_owned(),
        }
    }

    /// Returns the HTTP status code and `Status.reason`.
    pub fn status(&self) -> (u16, &'static str) {
        match self {
            Self::BadRequest(_) => (400, "BadRequest"),
            Self::Unauthorized => (401, "Unauthorized"),
            Self::Forbidden { .. } | Self::ForbiddenPath(_) => (403, "Forbidden"),
            Self::Denied { code: 401, .. } => (401, "Unauthorized"),
            Self::Denied { code: 403, .. } => (403, "Forbidden"),
            Self::Denied { code: 413, .. } => (413, "RequestEntityTooLarge"),
            Self::Denied { .. } => (422, "Invalid"),
            Self::MutationDenied { reason, .. } => (403, reason),
            Self::NotFound { .. } | Self::NoSuchPath => (404, "NotFound"),
            Self::MethodNotAllowed => (405, "MethodNotAllowed"),
            Self::NotAcceptable(_) => (406, "NotAcceptable"),
            Self::AlreadyExists { .. } | Self::GeneratedNameTaken { .. } => (409, "AlreadyExists"),
            Self::Conflict { .. } | Self::ApplyConflicts(_) => (409, "Conflict"),
            Self::Expired(_) | Self::ExpiredContinue { .. } => (410, "Expired"),
            Self::Gone(_) => (410, "Gone"),
            Self::TooLarge(_) => (413, "RequestEntityTooLarge"),
            Self::UnsupportedMediaType | Self::UnsupportedPatchType => {
                (415, "UnsupportedMediaType")
            }
            Self::Invalid { .. } => (422, "Invalid"),
            Self::Unprocessable(_) => (422, "Invalid"),
            Self::TooManyRequests { .. } | Self::DisruptionBudget { .. } => {
                (429, "TooManyRequests")
            }
            Self::Unexpected(_) => (500, ""),
            Self::Internal(_) => (500, "InternalError"),
            Self::Unavailable(_) => (503, "ServiceUnavailable"),
            Self::Timeout { .. } | Self::VersionTooLarge { .. } => (504, "Timeout"),
            Self::Status(v) => {
                let code = v["code"].as_int().and_then(|c| u16::try_from(c).ok()).unwrap_or(500);
                (code, "")
            }
        }
    }

    /// Returns the `Retry-After` delay in seconds, if any.
    pub fn retry_after_s(&self) -> Option<u32> {
        match self {
            Self::TooManyRequests { retry_after_s, .. } => Some(*retry_after_s),
            Self::DisruptionBudget { retry_after_s, .. } => {
                Some(*retry_after_s).filter(|seconds| *seconds > 0)
            }
            Self::Timeout { retry_after_s, .. } => *retry_after_s,
            Self::GeneratedNameTaken { .. } | Self::VersionTooLarge { .. } => Some(1),
            Self::Status(v) => {
                v.int_at(&["details", "retryAfterSeconds"]).and_then(|s| u32::try_from(s).ok())
            }
            _ => None,
        }
    }

    /// Returns the human-readable `Status.message`.
    pub fn message(&self) -> String {
        match self {
            Self::BadRequest(m)
            | Self::NotAcceptable(m)
            | Self::Expired(m)
            | Self::Gone(m)
            | Self::TooLarge(m)
            | Self::Unprocessable(m)
            | Self::Unexpected(m)
            | Self::Unavailable(m)
            | Self::TooManyRequests { message: m, .. } => m.clone(),
            Self::DisruptionBudget { .. } => {
                "Cannot evict pod as it would violate the pod's disruption budget.".to_owned()
            }
            Self::ExpiredContinue { .. } => {
                "The provided continue parameter is too old to display a consistent list result. You can start a new \
                 list without the continue parameter, or use the continue token in this response to retrieve the \
                 remainder of the results. Continuing with the provided token results in an inconsistent list - objects \
                 that were created, modified, or deleted between the time the first chunk was returned and now may \
                 show up in the list."
                    .to_owned()
            }
            Self::Internal(m) => format!("Internal error occurred: {m}"),
            Self::Unauthorized => "Unauthorized".to_owned(),
            Self::ForbiddenPath(m) => format!("forbidden: {m}"),
            Self::MutationDenied { causes, .. } => causes.first().cloned().unwrap_or_default(),
            Self::Forbidden { resource, name, message, .. }
            | Self::Denied { resource, name, message, .. } => match name.as_str() {
                "" => format!("{resource} is forbidden: {message}"),
                name => format!("{resource} \"{name}\" is forbidden: {message}"),
            },
            Self::NotFound { resource, name } => format!("{resource} \"{name}\" not found"),
            Self::NoSuchPath => "the server could not find the requested resource".to_owned(),
            Self::MethodNotAllowed => {
                "the server does not allow this method on the requested resource".to_owned()
            }
            Self::AlreadyExists { resource, name, terminating } => {
                let head = if *terminating { "object is being deleted: " } else { "" };
                format!("{head}{resource} \"{name}\" already exists")
            }
            Self::GeneratedNameTaken { resource, name } => format!(
                "{resource} \"{name}\" already exists, the server was not able to generate a \
                 unique name for the object"
            ),
            Self::Conflict { resource, name, message } => {
                format!("Operation cannot be fulfilled on {resource} \"{name}\": {message}")
            }
            Self::ApplyConflicts(list) => conflicts_message(list),
            Self::UnsupportedMediaType => "415: Unsupported Media Type".to_owned(),
            Self::UnsupportedPatchType => {
                "the body of the request was in an unknown format - accepted media types include: \
                 application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml"
                    .to_owned()
            }
            Self::Invalid { kind, name, errors } => invalid_message(kind, name, errors),
            Self::Timeout { message, .. } => format!("Timeout: {message}"),
            Self::VersionTooLarge { requested, current } => {
                format!("Timeout: Too large resource version: {requested}, current: {current}")
            }
            Self::Status(v) => v["message"].text().to_owned(),
        }
    }

    /// Returns the `Status` object that is sent to the client.
    pub fn to_status(&self) -> Value {
        if let Self::Status(v) = self {
            return (**v).clone();
        }

        let (code, reason) = self.status();
        let mut out = Map::with_capacity(8);
        out.insert("apiVersion", "v1");
        out.insert("code", i64::from(code));

        if let Some(details) = self.details() {
            out.insert("details", details);
        }

        out.insert("kind", "Status");
        out.insert("message", self.message());

        let mut metadata = Value::object();
        if let Self::ExpiredContinue { continue_token } = self {
            metadata.set("continue", continue_token.as_str());
        }

        out.insert("metadata", metadata);
        if !reason.is_empty() {
            out.insert("reason", reason);
        }

        out.insert("status", "Failure");
        Value::Object(out)
    }

    fn details(&self) -> Option<Value> {
        let mut details = Map::new();
        match self {
            Self::Forbidden { resource, name, causes, .. } => {
                set_name_details(&mut details, resource, name);
                set_causes(
                    &mut details,
                    causes.iter().map(|(r, m, f)| status_cause(r, m, f)).collect(),
                );
            }
            Self::MutationDenied { resource, name, causes, .. } => {
                set_name_details(&mut details, resource, name);
                set_causes(&mut details, causes.iter().map(|c| status_cause("", c, "")).collect());
            }
            Self::Denied { resource, name, message, .. } => {
                set_name_details(&mut details, resource, name);
                set_causes(&mut details, vec![status_cause("", message, "")]);
            }
            Self::NotFound { resource, name }
            | Self::AlreadyExists { resource, name, .. }
            | Self::GeneratedNameTaken { resource, name }
            | Self::Conflict { resource, name, .. } => {
                set_name_details(&mut details, resource, name)
            }
            Self::ApplyConflicts(list) => {
                let causes = list.iter().map(|c| {
                    let message = format!("conflict with {}", c.manager);
                    status_cause("FieldManagerConflict", &message, &c.field)
                });
                set_causes(&mut details, causes.collect());
            }
            Self::Invalid { kind, name, errors } => {
                set_name_details(&mut details, kind, name);
                let causes =
                    errors.iter().map(|e| status_cause(e.reason_name(), &e.message(), &e.field));
                set_causes(&mut details, causes.collect());
            }
            Self::DisruptionBudget { cause_message, .. } => {
                set_causes(&mut details, vec![status_cause("DisruptionBudget", cause_message, "")]);
            }
            Self::VersionTooLarge { .. } => {
                let message = "Too large resource version";
                set_causes(
                    &mut details,
                    vec![status_cause("ResourceVersionTooLarge", message, "")],
                );
            }
            Self::Internal(m) => set_causes(&mut details, vec![status_cause("", m, "")]),
            Self::TooManyRequests { .. }
            | Self::Timeout { retry_after_s: Some(_), .. }
            | Self::MethodNotAllowed
            | Self::NoSuchPath
            | Self::UnsupportedMediaType
            | Self::ForbiddenPath(_)
            | Self::Unprocessable(_) => {}
            _ => return None,
        }

        if let Some(seconds) = self.retry_after_s() {
            details.insert("retryAfterSeconds", seconds);
        }

        Some(Value::Object(details))
    }
}

fn set_name_details(details: &mut Map, resource: &ResourceName, name: &str) {
    for (key, value) in
        [("group", resource.group.as_str()), ("kind", &resource.resource), ("name", name)]
    {
        if !value.is_empty() {
            details.insert(key, value);
        }
    }
}

fn set_causes(details: &mut Map, causes: Vec<Value>) {
    if !causes.is_empty() {
        details.insert("causes", causes);
    }
}

fn status_cause(reason: &str, message: &str, field: &str) -> Value {
    let mut c = Map::new();
    for (key, value) in [("field", field), ("message", message), ("reason", reason)] {
        if !value.is_empty() {
            c.insert(key, value);
        }
    }

    Value::Object(c)
}

fn invalid_message(kind: &ResourceName, name: &str, errors: &FieldErrors) -> String {
    with_detail(&format!("{kind} \"{name}\" is invalid"), &errors.summary().unwrap_or_default())
}

fn conflicts_message(list: &[ApplyConflict]) -> String {
    if let [one] = list {
        return format!(
            "Apply failed with 1 conflict: conflict with {}: {}",
            one.manager, one.field
        );
    }

    let mut managers: Vec<&str> = list.iter().map(|c| c.manager.as_str()).collect();
    managers.sort_unstable();
    managers.dedup();

    let mut parts = Vec::new();
    for m in managers {
        parts.push(format!("conflicts with {m}:"));
        parts.extend(list.iter().filter(|c| c.manager == m).map(|c| format!("- {}", c.field)));
    }

    format!("Apply failed with {} conflicts: {}", list.len(), parts.join("\n"))
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message())
    }
}

impl std::error::Error for ApiError {}
