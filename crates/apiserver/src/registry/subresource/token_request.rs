//! The `serviceaccounts/token` subresource (TokenRequest), which issues bound service account
//! tokens.

use apimachinery::Subresource;
use apimachinery::error::{ApiError, FieldErrors};
use apimachinery::value::Value;
use auth::token::{BoundObjectRef, BoundObjects, Claims};

use crate::admission::plugins::node_restriction::{self, Denial};
use crate::authorization::rbac::Attributes;
use crate::registry::{Outcome, Registry, decode};
use crate::request::{Action, Object, Request};

const MIN_EXPIRATION_SECONDS: i64 = 600;
const YEAR_SECONDS: i64 = 365 * 86400;
const DEFAULT_EXPIRATION_SECONDS: i64 = 3600;
/// The lifetime that the ServiceAccount admission plugin requests for automatically mounted tokens.
const PROJECTED_EXPIRATION_SECONDS: i64 = 3607;
const MAX_EXPIRATION_SECONDS: i64 = 1 << 32;

/// Handles a TokenRequest and returns it with the signed token.
pub(crate) async fn create(registry: &Registry, request: &Request) -> Result<Outcome, ApiError> {
    let Action::Create { body, options } = &request.action else {
        return Err(ApiError::MethodNotAllowed);
    };

    let mut token_request = decode::decode_object(
        body,
        &token_request_resource(registry),
        options.validation,
        &request.warnings,
    )?;

    let account = registry
        .storage
        .get_consistent(&request.resource, &request.namespace, &request.name)
        .await?
        .ok_or_else(|| request.not_found())?
        .parse();
    check_account_uid(request, &token_request, &account)?;
    api::defaults::apply_defaults(&mut token_request, &token_request_resource(registry));

    if let Some(spec) = token_request.get_mut("spec") {
        spec.default_to("expirationSeconds", DEFAULT_EXPIRATION_SECONDS);
    }

    restrict_node_request(registry, request, &token_request).await?;
    registry
        .admit_subresource(request, &token_request_resource(registry), &mut token_request, None)
        .await?;

    let now = registry.clock.now();
    let writer = api::managedfields::FieldManager {
        manager: &options.manager,
        subresource: Some(Subresource::Token),
        now,
    };

    api::managedfields::track_update(
        None,
        &mut token_request,
        &api::managedfields::Converter::new(&token_request_resource(registry)),
        writer,
    );

    validate_spec(&token_request)?;

    // A token bound to a Secret is meant to be long-lived, and deleting the Secret revokes it.
    let secret_bound = token_request["spec"]["boundObjectRef"]["kind"].text() == "Secret";
    let max_seconds = if secret_bound { MAX_EXPIRATION_SECONDS } else { YEAR_SECONDS };
    let expiration_seconds = token_request
        .int_at(&["spec", "expirationSeconds"])
        .unwrap_or(DEFAULT_EXPIRATION_SECONDS)
        .min(max_seconds);

    let audiences = effective_audiences(registry, &token_request);
    let mut bound = BoundObjects {
        namespace: request.namespace.clone(),
        serviceaccount: BoundObjectRef {
            name: request.name.clone(),
            uid: apimachinery::meta::uid(&account).to_owned(),
        },
        ..BoundObjects::default()
    };
    resolve_bound_object(registry, request, &token_request, &mut bound).await?;

    let token = sign_token(registry, request, bound, &audiences, expiration_seconds, now)?;

    let expires =
        now.checked_add(jiff::SignedDuration::from_secs(expiration_seconds)).unwrap_or(now);
    let audiences = audiences.iter().map(|a| Value::from(a.as_str())).collect();
    token_request.set_at(&["spec", "audiences"], Value::Array(audiences));
    token_request.set_at(&["spec", "expirationSeconds"], expiration_seconds);
    token_request.set_at(&["status", "token"], token);
    token_request.set_at(&["status", "expirationTimestamp"], apimachinery::time::format(expires));

    if token_request.at(&["spec", "boundObjectRef"]).is_none_or(Value::is_empty) {
        token_request.set_at(&["spec", "boundObjectRef"], Value::Null);
    }

    token_request.set_at(&["metadata", "uid"], apimachinery::meta::uid(&account));
    token_request.set_at(&["metadata", "name"], request.name.as_str());
    token_request.set_at(&["metadata", "namespace"], request.namespace.as_str());
    token_request.set_at(&["metadata", "creationTimestamp"], apimachinery::time::format(now));

    let kind = Some(("authentication.k8s.io".to_owned(), "TokenRequest".to_owned()));
    let object = Object { json: token_request.to_bytes().into(), kind };
    Ok(Outcome::Object { object, created: true })
}

/// Rejects a request that was meant for an earlier account of the same name.
fn check_account_uid(
    request: &Request,
    token_request: &Value,
    account: &Value,
) -> Result<(), ApiError> {
    let [wanted, actual] = [token_request, account].map(apimachinery::meta::uid);
    if wanted.is_empty() || wanted == actual {
        return Ok(());
    }

    Err(ApiError::Conflict {
        resource: request.resource.resource_name(),
        name: request.name.clone(),
        message: format!(
            "the UID in the token request ({wanted}) does not match the UID of the service account ({actual})"
        ),
    })
}

/// Signs a token for the request's service account.
fn sign_token(
    registry: &Registry,
    request: &Request,
    bound: BoundObjects,
    audiences: &[String],
    expiration_seconds: i64,
    now: jiff::Timestamp,
) -> Result<String, ApiError> {
    // Some clients never reload their token. As upstream
    // (`--service-account-extend-token-expiration`), the default projected token stays valid longer
    // than reported. Deleting the pod still revokes it.
    let extend_expiration = expiration_seconds == PROJECTED_EXPIRATION_SECONDS
        && bound.pod.is_some()
        && audiences == registry.authenticator.audiences;

    let claims = Claims {
        aud: audiences.to_vec(),
        exp: now.as_second() + if extend_expiration { YEAR_SECONDS } else { expiration_seconds },
        iat: now.as_second(),
        iss: registry.authenticator.signer.issuer().to_owned(),
        jti: uuid::Uuid::new_v4().to_string(),
        kubernetes: bound,
        nbf: now.as_second(),
        sub: format!("system:serviceaccount:{}:{}", request.namespace, request.name),
    };

    registry
        .authenticator
        .signer
        .sign(&claims)
        .map_err(|error| ApiError::Internal(error.to_string()))
}

/// The NodeRestriction admission plugin's check for tokens: a node may request them only for its
/// own pods, and only for permitted audiences.
async fn restrict_node_request(
    registry: &Registry,
    request: &Request,
    token_request: &Value,
) -> Result<(), ApiError> {
    let Some(node) = request.user.node() else {
        return Ok(());
    };

    let name = token_request["spec"]["boundObjectRef"]["name"].text().to_owned();
    let pods = registry.storage.resource("", "v1", "pods");
    let pod = registry
        .storage
        .get_consistent(&pods, &request.namespace, &name)
        .await?
        .map(|entry| entry.parse());

    let forbidden = |Denial(message)| ApiError::Forbidden {
        resource: request.resource.resource_name(),
        name: request.name.clone(),
        message,
        causes: Vec::new(),
    };
    node_restriction::admit_token_request(token_request, pod.as_ref(), node).map_err(forbidden)?;

    let Some(pod) = &pod else { return Ok(()) };
    for audience in token_request["spec"]["audiences"].items() {
        if !is_audience_allowed(registry, request, pod, audience.text()).await {
            return Err(forbidden(Denial(format!(
                "audience {audience} not found in pod spec volume, {} is not authorized to \
                 request tokens for this audience",
                request.user.name
            ))));
        }
    }

    Ok(())
}

/// NodeRestriction: returns whether one of the pod's volumes needs this audience, or the node is
/// authorized to request it (KEP-4412).
async fn is_audience_allowed(
    registry: &Registry,
    request: &Request,
    pod: &Value,
    audience: &str,
) -> bool {
    let get_cached = |plural, key: &str| {
        registry
            .storage
            .cache
            .resource(plural)
            .get(key)
            .map(|entry| entry.parse())
            .unwrap_or_default()
    };

    let needs_audience = |volume: &Value| {
        let ephemeral_claim =
            format!("{}-{}", apimachinery::meta::name(pod), volume["name"].text());
        let claim = if volume.has("ephemeral") {
            &ephemeral_claim
        } else {
            volume["persistentVolumeClaim"]["claimName"].text()
        };

        let claim = get_cached("persistentvolumeclaims", &format!("{}/{claim}", request.namespace));
        let persistent_volume = get_cached("persistentvolumes", claim["spec"]["volumeName"].text());
        let driver = get_cached(
            "csidrivers",
            volume.get("csi").unwrap_or(&persistent_volume["spec"]["csi"])["driver"].text(),
        );

        let projected = volume["projected"]["sources"]
            .items()
            .iter()
            .filter_map(|source| source.get("serviceAccountToken"));

        projected
            .chain(driver["spec"]["tokenRequests"].items())
            .any(|token| token["audience"].text() == audience)
    };

    let verb = "request-serviceaccounts-token-audience";
    let attributes =
        Attributes { verb, resource: audience, subresource: "", ..request.attributes() };
    pod["spec"]["volumes"].items().iter().any(needs_audience)
        || registry.authorizer.allows(&request.user, &attributes).await
}

/// Returns the requested audiences, or the API server's own if none were requested.
fn effective_audiences(registry: &Registry, token_request: &Value) -> Vec<String> {
    let requested = token_request.at(&["spec", "audiences"]).map(Value::items).unwrap_or_default();
    let requested: Vec<String> =
        requested.iter().filter_map(Value::as_str).map(str::to_owned).collect();
    if requested.is_empty() { registry.authenticator.audiences.clone() } else { requested }
}

/// Returns the resource that describes the TokenRequest kind.
fn token_request_resource(registry: &Registry) -> std::sync::Arc<api::resource::Resource> {
    super::resource_for_kind(registry, "authentication.k8s.io", "v1", "TokenRequest")
}

fn validate_spec(token_request: &Value) -> Result<(), ApiError> {
    let mut errors = FieldErrors::new();
    let field = "spec.expirationSeconds";
    let expiration_seconds =
        token_request.int_at(&["spec", "expirationSeconds"]).unwrap_or(DEFAULT_EXPIRATION_SECONDS);

    if expiration_seconds < MIN_EXPIRATION_SECONDS {
        errors.invalid(
            field,
            expiration_seconds,
            "may not specify a duration less than 10 minutes",
        );
    }

    if expiration_seconds > MAX_EXPIRATION_SECONDS {
        errors.invalid(
            field,
            expiration_seconds,
            "may not specify a duration larger than 2^32 seconds",
        );
    }

    let attestations = &token_request["spec"]["attestations"];
    if !attestations.is_empty() {
        let detail = "attestations may only be specified with a webhook bound object reference";
        errors.invalid("spec.attestations", attestations.clone(), detail);
    }

    if errors.is_empty() {
        return Ok(());
    }

    Err(ApiError::invalid("authentication.k8s.io", "TokenRequest", "", errors))
}

/// Resolves `spec.boundObjectRef`, if set, and records the object in the token's claims.
async fn resolve_bound_object(
    registry: &Registry,
    request: &Request,
    token_request: &Value,
    bound: &mut BoundObjects,
) -> Result<(), ApiError> {
    let reference = token_request.at(&["spec", "boundObjectRef"]).filter(|r| !r.is_empty());
    let Some(reference) = reference else { return Ok(()) };
    let kind = reference.str_at(&["kind"]).unwrap_or("");
    let name = reference.str_at(&["name"]).unwrap_or("");
    let uid = reference.str_at(&["uid"]).unwrap_or("");

    let plural = match kind {
        "Pod" => "pods",
        "Secret" => "secrets",
        "Node" => "nodes",
        unsupported => {
            let version = reference.str_at(&["apiVersion"]).unwrap_or("");
            let (group, version) = apimachinery::meta::split_api_version(version);
            return Err(ApiError::BadRequest(format!(
                "cannot bind token to object of type {group}/{version}, Kind={unsupported}"
            )));
        }
    };

    let resource = registry.storage.resource("", "v1", plural);
    let record = registry.storage.get_consistent(&resource, &request.namespace, name).await?;
    let object = record
        .ok_or_else(|| ApiError::NotFound {
            resource: resource.resource_name(),
            name: name.to_owned(),
        })?
        .parse();

    let record = apimachinery::meta::uid(&object);
    if !uid.is_empty() && uid != record {
        return Err(ApiError::Conflict {
            resource: resource.kind_name(),
            name: name.to_owned(),
            message: format!(
                "the UID in the bound object reference ({uid}) does not match the UID in record. The \
                 object might have been deleted and then recreated"
            ),
        });
    }

    let reference = BoundObjectRef { name: name.to_owned(), uid: record.to_owned() };
    match plural {
        "pods" => {
            let account = object.str_at(&["spec", "serviceAccountName"]).unwrap_or("");
            if account != request.name {
                return Err(ApiError::BadRequest(format!(
                    "cannot bind token for serviceaccount {:?} to pod running with different \
                     serviceaccount name.",
                    request.name
                )));
            }

            bound.node = node_reference(registry, &object).await?;
            bound.pod = Some(reference);
        }
        "secrets" => bound.secret = Some(reference),
        _ => bound.node = Some(reference),
    }

    Ok(())
}

async fn node_reference(
    registry: &Registry,
    pod: &Value,
) -> Result<Option<BoundObjectRef>, ApiError> {
    let Some(name) = pod.str_at(&["spec", "nodeName"]).filter(|n| !n.is_empty()) else {
        return Ok(None);
    };

    let node = registry
        .storage
        .get_consistent(&registry.storage.resource("", "v1", "nodes"), "", name)
        .await?;
    let uid = node.map(|n| apimachinery::meta::uid(&n.parse()).to_owned()).unwrap_or_default();
    Ok(Some(BoundObjectRef { name: name.to_owned(), uid }))
}
