//! Adds what the REST and gRPC front ends know about a request to its audit event. Every function
//! does nothing while auditing is off.

use apimachinery::codec::{json, protobuf, yaml};
use apimachinery::error::ApiError;
use apimachinery::value::Value;

use crate::audit::{self, AuditContext, Level, MAX_OBJECT_BYTES, Operation, TRUNCATED_ANNOTATION};
use crate::authorization::rbac::Attributes;
use crate::registry::Outcome;
use crate::request::{Action, Body, Format, Request};

/// Describes a request for the audit policy and the event.
pub(super) fn operation(attributes: &Attributes<'_>, request_uri: String) -> Operation {
    // As upstream, a selector on `metadata.name` names the object.
    let selector = api::field_selector::FieldSelector::parse(attributes.fields).ok();
    let name = match (attributes.name, attributes.verb) {
        ("", "list" | "watch") => {
            selector.as_ref().and_then(|selector| selector.requires_exact_match("metadata.name"))
        }
        (name, _) => Some(name),
    };

    Operation {
        request_uri,
        verb: attributes.verb.to_owned(),
        group: attributes.group.to_owned(),
        version: attributes.version.to_owned(),
        resource: attributes.resource.to_owned(),
        subresource: attributes.subresource.to_owned(),
        namespace: attributes.namespace.to_owned(),
        name: name.unwrap_or_default().to_owned(),
    }
}

/// Describes a decoded gRPC call as its REST equivalent. `options` are its connect options, such as
/// `PodExecOptions`, which REST has in the query.
///
/// # Errors
///
/// Returns 500 if the request must not run because the audit log is failing.
pub(super) fn record_grpc_operation(
    attributes: &Attributes<'_>,
    options: Option<&Value>,
) -> Result<(), ApiError> {
    let Some(context) = audit::current() else { return Ok(()) };
    context.set_operation(operation(attributes, rest_uri(attributes, options)))
}

fn rest_uri(attributes: &Attributes<'_>, options: Option<&Value>) -> String {
    let Attributes { group, version, namespace, resource, name, subresource, .. } = *attributes;
    let root = if group.is_empty() { "api" } else { "apis" };
    let scope = match (namespace, group, resource) {
        ("", ..) | (_, "", "namespaces") => ["", ""],
        _ => ["namespaces", namespace],
    };

    let segments =
        [root, group, version].into_iter().chain(scope).chain([resource, name, subresource]);
    let path: String =
        segments.filter(|segment| !segment.is_empty()).flat_map(|segment| ["/", segment]).collect();

    let mut query = form_urlencoded::Serializer::new(String::new());
    let watch = if attributes.verb == "watch" { "true" } else { "" };
    let parameters = [
        ("fieldSelector", attributes.fields),
        ("labelSelector", attributes.labels),
        ("watch", watch),
    ];
    query.extend_pairs(parameters.into_iter().filter(|(_, value)| !value.is_empty()));

    if let Some(options) = options {
        query.extend_pairs(options["command"].items().iter().map(|word| ("command", word.text())));
        query.extend_pairs(options["container"].as_str().map(|name| ("container", name)));
    }

    match query.finish() {
        query if query.is_empty() => path,
        query => format!("{path}?{query}"),
    }
}

/// Records the body of an authorized request, if the policy asks for it.
pub(super) fn record_request(request: &Request) {
    let Some(context) = audit::current().filter(|context| context.records(Level::Request)) else {
        return;
    };

    let object = match &request.action {
        Action::Create { body, .. } | Action::Update { body, .. } | Action::Patch { body, .. } => {
            decode_body(body)
        }
        Action::Delete(options) | Action::DeleteCollection { options, .. } => {
            let mut object = apimachinery::json!({"kind": "DeleteOptions", "apiVersion": "v1"});
            options
                .grace_period_seconds
                .iter()
                .for_each(|seconds| object.set("gracePeriodSeconds", *seconds));
            options
                .propagation
                .iter()
                .for_each(|policy| object.set("propagationPolicy", policy.as_str()));
            Some(object)
        }
        Action::Get { .. } | Action::List(_) | Action::Watch(_) => None,
    };

    object.into_iter().for_each(|object| context.set_request_object(object));
}

/// Decodes a body without its resource's schema, because a patch or a subresource has another.
fn decode_body(body: &Body) -> Option<Value> {
    match body.format {
        Format::Json => json::parse(&body.bytes).ok(),
        Format::Yaml => yaml::parse(&body.bytes).ok().map(|decoded| decoded.value),
        Format::Protobuf => {
            let envelope = protobuf::decode_envelope(&body.bytes).ok()?;
            let (group, version) = apimachinery::meta::split_api_version(&envelope.api_version);
            let schema = apimachinery::schema::type_for_kind(group, version, &envelope.kind)?;

            let mut object = protobuf::decode(envelope.raw, schema).ok()?;
            object.set("apiVersion", envelope.api_version);
            object.set("kind", envelope.kind);
            Some(object)
        }
    }
}

/// Records the name of a created object and, if the policy asks for it, the response body.
pub(super) fn record_outcome(request: &Request, outcome: &Outcome) {
    let Some(context) = audit::current().filter(|context| context.records(Level::Metadata)) else {
        return;
    };

    if let Outcome::Object { object, created: true } = outcome {
        let created = apimachinery::codec::json::parse_stored(&object.json).unwrap_or_default();
        context.set_created_name(apimachinery::meta::name(&created));
    }
    if !context.records(Level::RequestResponse) {
        return;
    }

    let object = match outcome {
        Outcome::Object { object, .. } => json::parse(&object.json).ok(),
        Outcome::Status { status, .. } => Some(status.clone()),
        Outcome::Watch(_) => None,
        Outcome::List(list) => {
            if list.items.iter().map(|entry| entry.json_bytes()).sum::<usize>() > MAX_OBJECT_BYTES {
                return context.annotate(TRUNCATED_ANNOTATION, "true");
            }

            let items: Vec<Value> = list.items.iter().map(|entry| entry.parse()).collect();
            Some(apimachinery::json!({
                "kind": format!("{}List", request.resource.kind),
                "apiVersion": request.resource.api_version(),
                "metadata": {"resourceVersion": list.revision.to_string()},
                "items": items,
            }))
        }
    };

    object.into_iter().for_each(|object| context.set_response_object(object));
}

/// Records the Kubernetes `Status` of a failure.
pub(super) fn record_failure(context: &AuditContext, status: &Value) {
    let code = status["code"].as_int().and_then(|code| u16::try_from(code).ok());
    context.set_status(code.unwrap_or(500), Some(status));
    context.set_created_name(status["details"]["name"].text());

    if context.records(Level::RequestResponse) {
        context.set_response_object(status.clone());
    }
}

/// Returns the Kubernetes `Status` that a gRPC error carries, or an equivalent one.
pub(super) fn grpc_failure(status: &tonic::Status) -> Value {
    let attached = status.metadata().get_bin("ironclad-status-bin");
    let attached = attached.and_then(|value| json::parse(&value.to_bytes().ok()?).ok());

    attached.unwrap_or_else(|| {
        let code = match status.code() {
            tonic::Code::Unimplemented => 404,
            tonic::Code::Unavailable => 503,
            tonic::Code::DeadlineExceeded => 504,
            _ => 500,
        };
        apimachinery::json!({"status": "Failure", "message": status.message(), "code": code})
    })
}

/// Runs a gRPC handler that the call with the `parent` event invokes, with an event of its own.
pub(super) async fn record_nested_call<T>(
    parent: Option<&AuditContext>,
    call: impl Future<Output = Result<T, tonic::Status>>,
) -> Result<T, tonic::Status> {
    let call = std::pin::pin!(call);
    let Some(context) = parent.map(AuditContext::begin_item) else { return call.await };

    let result = context.scope(call).await;
    match &result {
        Ok(_) => context.set_status(200, None),
        Err(status) => record_failure(&context, &grpc_failure(status)),
    }
    result
}

/// Runs one item of a gRPC batch with an event of its own.
pub(super) async fn record_batch_item(
    item: impl Future<Output = Result<Outcome, ApiError>>,
) -> Result<Outcome, ApiError> {
    let context = audit::current().map(|batch| batch.begin_item());
    let item = std::pin::pin!(item);
    let Some(context) = context else { return item.await };

    let result = context.scope(item).await;
    if let Err(error) = &result {
        record_failure(&context, &error.to_status());
    }
    result
}
