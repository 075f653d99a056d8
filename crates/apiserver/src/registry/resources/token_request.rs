//! `serviceaccounts/token`: signs a bound token (TokenRequest).

use apimachinery::error::{ApiError, FieldErrors};
use apimachinery::value::Value;
use auth::token::{Bound, Claims, Reference};

use crate::admission;
use crate::admission::plugins::node_restriction;
use crate::authorization::rbac::Attributes;
use crate::registry::{Api, decode};
use crate::request::{Action, Object, Outcome, Request};

const MINUTES_10: i64 = 600;
const YEAR: i64 = 365 * 86400;
const LIFE_DEFAULT_S: i64 = 3600;
const LIFE_PROJECTED_S: i64 = 3607;
const LIFE_MAX_S: i64 = 1 << 32;

/// Answers `create` of a token.
pub(crate) async fn create(api: &Api, request: &Request) -> Result<Outcome, ApiError> {
    let Action::Create { body, options } = &request.action else {
        return Err(ApiError::MethodNotAllowed);
    };
    let mut asked = decode::object(body, &row(api), options.validation, &request.warnings)?;
    let account = api
        .find(&request.resource, &request.namespace, &request.name)
        .await?
        .ok_or_else(|| request.not_found())?
        .parse();
    api::defaults::apply(&mut asked, &row(api));
    if let Some(spec) = asked.get_mut("spec") {
        spec.default_to("expirationSeconds", LIFE_DEFAULT_S);
    }
    allow_node(api, request, &asked).await?;
    admission::sent(api, request, &row(api), &mut asked, None).await?;
    let now = api.clock.now();
    let writer =
        api::managedfields::Writer { manager: &options.manager, subresource: "token", now };
    api::managedfields::track_update(None, &mut asked, &row(api), writer);
    check(&asked)?;
    // One that is kept in a Secret is meant to last, and ends with it.
    let kept = asked["spec"]["boundObjectRef"]["kind"].text() == "Secret";
    let most_s = if kept { LIFE_MAX_S } else { YEAR };
    let life_s = asked.int_at(&["spec", "expirationSeconds"]).unwrap_or(LIFE_DEFAULT_S).min(most_s);
    let audiences = audiences(api, &asked);
    let mut bound = Bound {
        namespace: request.namespace.clone(),
        serviceaccount: Reference {
            name: request.name.clone(),
            uid: apimachinery::meta::uid(&account).to_owned(),
        },
        ..Bound::default()
    };
    bind(api, request, &asked, &mut bound).await?;
    // Some programs read their token once. As upstream, the one that every pod gets lasts longer than it says; it ends with the pod.
    let is_usual = life_s == LIFE_PROJECTED_S
        && bound.pod.is_some()
        && audiences == api.authenticator.audiences;
    let claims = Claims {
        aud: audiences.clone(),
        exp: now.as_second() + if is_usual { YEAR } else { life_s },
        iat: now.as_second(),
        iss: api.authenticator.signer.issuer().to_owned(),
        jti: uuid::Uuid::new_v4().to_string(),
        kubernetes: bound,
        nbf: now.as_second(),
        sub: format!("system:serviceaccount:{}:{}", request.namespace, request.name),
    };
    let token = api
        .authenticator
        .signer
        .sign(&claims)
        .map_err(|error| ApiError::Internal(error.to_string()))?;
    let expires = now.checked_add(jiff::SignedDuration::from_secs(life_s)).unwrap_or(now);
    let audiences = audiences.iter().map(|a| Value::from(a.as_str())).collect();
    asked.set_at(&["spec", "audiences"], Value::Array(audiences));
    asked.set_at(&["spec", "expirationSeconds"], life_s);
    asked.set_at(&["status", "token"], token);
    asked.set_at(&["status", "expirationTimestamp"], apimachinery::time::format(expires));
    if asked.at(&["spec", "boundObjectRef"]).is_none_or(Value::is_empty) {
        asked.set_at(&["spec", "boundObjectRef"], Value::Null);
    }
    asked.set_at(&["metadata", "uid"], uuid::Uuid::new_v4().to_string());
    asked.set_at(&["metadata", "name"], request.name.as_str());
    asked.set_at(&["metadata", "namespace"], request.namespace.as_str());
    asked.set_at(&["metadata", "creationTimestamp"], apimachinery::time::format(now));
    let kind = Some(("authentication.k8s.io".to_owned(), "TokenRequest".to_owned()));
    let object = Object { json: asked.to_bytes().into(), kind };
    Ok(Outcome::Object { object, created: true })
}

/// A node asks for tokens of the pods that run on it, and for no others.
async fn allow_node(api: &Api, request: &Request, asked: &Value) -> Result<(), ApiError> {
    let Some(node) = request.user.node() else {
        return Ok(());
    };
    let name = asked["spec"]["boundObjectRef"]["name"].text().to_owned();
    let pods = api.resource("", "v1", "pods");
    let pod = api.find(&pods, &request.namespace, &name).await?.map(|entry| entry.parse());
    let known = |audience: &Value| match &pod {
        Some(pod) if !is_audience(api, request, pod, audience.text()) => Err(format!(
            "audience {audience} not found in pod spec volume, {} is not authorized to request tokens for this audience",
            request.user.name
        )),
        _ => Ok(()),
    };
    let allowed = node_restriction::token(asked, pod.as_ref(), node);
    allowed.and_then(|()| asked["spec"]["audiences"].items().iter().try_for_each(known)).map_err(
        |message| ApiError::Forbidden {
            resource: request.resource.resource_name(),
            name: request.name.clone(),
            message,
            causes: Vec::new(),
        },
    )
}

/// Whether a volume of the pod needs tokens for this audience, or the node is permitted them (KEP-4412).
fn is_audience(api: &Api, request: &Request, pod: &Value, audience: &str) -> bool {
    let get = |plural, key: &str| {
        api.cache.shelf(plural).get(key).map(|entry| entry.parse()).unwrap_or_default()
    };
    let needs = |volume: &Value| {
        let own = format!("{}-{}", apimachinery::meta::name(pod), volume["name"].text());
        let claim = if volume.has("ephemeral") {
            &own
        } else {
            volume["persistentVolumeClaim"]["claimName"].text()
        };
        let claim = get("persistentvolumeclaims", &format!("{}/{claim}", request.namespace));
        let bound = get("persistentvolumes", claim["spec"]["volumeName"].text());
        let driver =
            get("csidrivers", volume.get("csi").unwrap_or(&bound["spec"]["csi"])["driver"].text());
        let projected = volume["projected"]["sources"]
            .items()
            .iter()
            .filter_map(|source| source.get("serviceAccountToken"));
        projected
            .chain(driver["spec"]["tokenRequests"].items())
            .any(|token| token["audience"].text() == audience)
    };
    let verb = "request-serviceaccounts-token-audience";
    let ask = Attributes { verb, resource: audience, subresource: "", ..request.attributes() };
    pod["spec"]["volumes"].items().iter().any(needs) || api.authorizer.allows(&request.user, &ask)
}

/// Whom the token is for: those asked for, or ourselves.
fn audiences(api: &Api, asked: &Value) -> Vec<String> {
    let named = asked.at(&["spec", "audiences"]).map(Value::items).unwrap_or_default();
    let named: Vec<String> = named.iter().filter_map(Value::as_str).map(str::to_owned).collect();
    if named.is_empty() { api.authenticator.audiences.clone() } else { named }
}

/// The row of the kind that this subresource takes.
fn row(api: &Api) -> std::sync::Arc<api::catalog::Resource> {
    crate::registry::subresource::kind_row(api, "authentication.k8s.io", "v1", "TokenRequest")
}

fn check(asked: &Value) -> Result<(), ApiError> {
    let mut errors = FieldErrors::new();
    let field = "spec.expirationSeconds";
    let life_s = asked.int_at(&["spec", "expirationSeconds"]).unwrap_or(LIFE_DEFAULT_S);
    if life_s < MINUTES_10 {
        errors.invalid(field, life_s, "may not specify a duration less than 10 minutes");
    }
    if life_s > LIFE_MAX_S {
        errors.invalid(field, life_s, "may not specify a duration larger than 2^32 seconds");
    }
    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid("authentication.k8s.io", "TokenRequest", "", errors))
}

/// Binds the token to the object that the request names, if that is there.
async fn bind(
    api: &Api,
    request: &Request,
    asked: &Value,
    bound: &mut Bound,
) -> Result<(), ApiError> {
    let reference = asked.at(&["spec", "boundObjectRef"]).filter(|r| !r.is_empty());
    let Some(reference) = reference else { return Ok(()) };
    let kind = reference.str_at(&["kind"]).unwrap_or("");
    let name = reference.str_at(&["name"]).unwrap_or("");
    let uid = reference.str_at(&["uid"]).unwrap_or("");
    let plural = match kind {
        "Pod" => "pods",
        "Secret" => "secrets",
        "Node" => "nodes",
        other => {
            let version = reference.str_at(&["apiVersion"]).unwrap_or("");
            let (group, version) = apimachinery::meta::split_api_version(version);
            return Err(ApiError::BadRequest(format!(
                "cannot bind token to object of type {group}/{version}, Kind={other}"
            )));
        }
    };
    let resource = api.resource("", "v1", plural);
    let found = api.find(&resource, &request.namespace, name).await?;
    let object = found
        .ok_or_else(|| ApiError::NotFound {
            resource: resource.resource_name(),
            name: name.to_owned(),
        })?
        .parse();
    let found = apimachinery::meta::uid(&object);
    if !uid.is_empty() && uid != found {
        return Err(ApiError::Conflict {
            resource: resource.resource_name(),
            name: name.to_owned(),
            message: format!(
                "the UID in the bound object reference ({uid}) does not match the UID in record. The \
                 object might have been deleted and then recreated"
            ),
        });
    }
    let reference = Reference { name: name.to_owned(), uid: found.to_owned() };
    match plural {
        "pods" => {
            let account = object.str_at(&["spec", "serviceAccountName"]).unwrap_or("");
            if account != request.name {
                return Err(ApiError::BadRequest(format!(
                    "cannot bind token for serviceaccount {:?} to pod running with different serviceaccount name.",
                    request.name
                )));
            }
            bound.node = node_of(api, &object).await?;
            bound.pod = Some(reference);
        }
        "secrets" => bound.secret = Some(reference),
        _ => bound.node = Some(reference),
    }
    Ok(())
}

async fn node_of(api: &Api, pod: &Value) -> Result<Option<Reference>, ApiError> {
    let Some(name) = pod.str_at(&["spec", "nodeName"]).filter(|n| !n.is_empty()) else {
        return Ok(None);
    };
    let node = api.find(&api.resource("", "v1", "nodes"), "", name).await?;
    let uid = node.map(|n| apimachinery::meta::uid(&n.parse()).to_owned()).unwrap_or_default();
    Ok(Some(Reference { name: name.to_owned(), uid }))
}
