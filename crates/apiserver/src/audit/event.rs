//! The contents of an audit `Event` (`audit.k8s.io/v1`), and their JSON encoding.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use apimachinery::json;
use apimachinery::value::Value;
use auth::User;
use jiff::Timestamp;

/// Maximum size of a field that a client chooses, such as a name or a user agent.
const MAX_FIELD_BYTES: usize = 1 << 10;

/// Maximum size of a request URI or a status message.
const MAX_TEXT_BYTES: usize = 16 << 10;

/// Where a request came from.
#[derive(Debug, Clone)]
pub(crate) struct Origin {
    pub(crate) audit_id: String,
    /// The addresses from the forwarding headers, which a client can forge, and then the peer's.
    pub(crate) source_ips: Vec<IpAddr>,
    pub(crate) user_agent: String,
    pub(crate) received: Timestamp,
}

/// What a request does. The resource fields are empty for a non-resource request.
#[derive(Debug, Clone, Default)]
pub(crate) struct Operation {
    /// The path and query. For a gRPC call, those of its REST equivalent.
    pub(crate) request_uri: String,
    pub(crate) verb: String,
    pub(crate) group: String,
    pub(crate) version: String,
    pub(crate) resource: String,
    pub(crate) subresource: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl Operation {
    pub(super) fn path(&self) -> &str {
        self.request_uri.split('?').next().unwrap_or_default()
    }
}

/// All that is known about a request so far.
#[derive(Debug)]
pub(super) struct Event {
    pub(super) origin: Origin,
    /// `None` if authentication failed.
    pub(super) user: Option<Arc<User>>,
    pub(super) impersonated_user: Option<Arc<User>>,
    pub(super) operation: Option<Operation>,
    pub(super) annotations: BTreeMap<String, String>,
    pub(super) request_object: Option<Value>,
    pub(super) response_object: Option<Value>,
    pub(super) response_status: Option<Value>,
}

impl Event {
    pub(super) fn new(origin: Origin) -> Self {
        Self {
            origin,
            user: None,
            impersonated_user: None,
            operation: None,
            annotations: BTreeMap::new(),
            request_object: None,
            response_object: None,
            response_status: None,
        }
    }

    /// Returns the event as one line of JSON, without a line break.
    pub(super) fn encode(&self, level: &str, stage: &str, now: Timestamp) -> Vec<u8> {
        let Origin { audit_id, source_ips, user_agent, received } = &self.origin;
        let mut event = json!({
            "kind": "Event", "apiVersion": "audit.k8s.io/v1",
            "level": level, "auditID": audit_id.as_str(), "stage": stage,
        });

        if let Some(operation) = &self.operation {
            event.set("requestURI", truncate(&operation.request_uri, MAX_TEXT_BYTES));
            event.set("verb", truncate(&operation.verb, MAX_FIELD_BYTES));
            if !operation.resource.is_empty() {
                event.set("objectRef", object_reference(operation));
            }
        }

        event.set("user", self.user.as_deref().map_or_else(Value::object, user_info));
        if let Some(user) = &self.impersonated_user {
            event.set("impersonatedUser", user_info(user));
        }
        if !source_ips.is_empty() {
            event.set("sourceIPs", strings(source_ips.iter().map(ToString::to_string)));
        }
        if !user_agent.is_empty() {
            event.set("userAgent", truncate(user_agent, MAX_FIELD_BYTES));
        }

        for (key, value) in [
            ("responseStatus", &self.response_status),
            ("requestObject", &self.request_object),
            ("responseObject", &self.response_object),
        ] {
            value.iter().for_each(|value| event.set(key, value.clone()));
        }

        event.set("requestReceivedTimestamp", format!("{received:.6}"));
        event.set("stageTimestamp", format!("{now:.6}"));
        for (key, value) in &self.annotations {
            event.set_at(&["annotations", key], value.as_str());
        }

        event.to_bytes()
    }
}

/// Returns the `responseStatus` for an HTTP status code and, after a failure, its `Status`.
pub(super) fn response_status(code: u16, failure: Option<&Value>) -> Value {
    let mut status = json!({"metadata": Value::object(), "code": i64::from(code)});

    for key in ["status", "reason", "message"] {
        if let Some(text) = failure.and_then(|failure| failure[key].as_str()) {
            status.set(key, truncate(text, MAX_TEXT_BYTES));
        }
    }

    status
}

/// Returns at most the first `max_bytes` of `text`.
pub(crate) fn truncate(text: &str, max_bytes: usize) -> &str {
    let end = (0..=max_bytes.min(text.len())).rfind(|end| text.is_char_boundary(*end));
    &text[..end.unwrap_or(0)]
}

fn object_reference(operation: &Operation) -> Value {
    let mut reference = Value::object();
    for (key, text) in [
        ("resource", &operation.resource),
        ("namespace", &operation.namespace),
        ("name", &operation.name),
        ("apiGroup", &operation.group),
        ("apiVersion", &operation.version),
        ("subresource", &operation.subresource),
    ] {
        if !text.is_empty() {
            reference.set(key, truncate(text, MAX_FIELD_BYTES));
        }
    }

    reference
}

fn user_info(user: &User) -> Value {
    let mut info = json!({"username": user.name.as_str()});
    if !user.uid.is_empty() {
        info.set("uid", user.uid.as_str());
    }

    info.set("groups", strings(user.groups.iter().map(String::as_str)));
    for (key, values) in &user.extra {
        info.set_at(&["extra", key], strings(values.iter().map(String::as_str)));
    }

    info
}

fn strings(items: impl Iterator<Item = impl Into<Value>>) -> Value {
    Value::Array(items.map(Into::into).collect())
}
