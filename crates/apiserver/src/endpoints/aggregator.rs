//! The aggregation layer: proxies API groups to the extension API servers that APIServices
//! register.
//!
//! Proxied requests carry the user in `X-Remote-*` headers and authenticate with a front-proxy
//! client certificate. The front-proxy CA is kept in the store, so all API servers share it. As
//! upstream, locally served groups also get APIServices.
//!
//! Upstream: `k8s.io/kube-aggregator`. See
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/configure-aggregation-layer/>.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use api::catalog::Catalog;
use api::resource::{Resource, api_version};
use apimachinery::error::ApiError;
use apimachinery::json;
use apimachinery::value::Value;
use arc_swap::ArcSwap;
use auth::User;
use auth::pki::{CertKeyPair, CertificateAuthority, LEAF_VALIDITY, Subject};
use daemon::Context;
use daemon::net::http_client::HttpEndpoint;
use daemon::net::tls::ClientTls;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method};
use parking_lot::Mutex;
use tonic::body::Body;

use crate::controllers::bootstrap::{create_or_replace, ensure_exists, new_object};
use crate::controllers::crd;
use crate::egress::{service_resolver, webhook};
use crate::endpoints::request_info::{RequestTarget, parse};
use crate::endpoints::rest::{HttpResponse, proxy_request};
use crate::registry::Api;
use crate::storage::etcd::{Precondition, TxnResult, Write};

const GROUP: &str = "apiregistration.k8s.io";
const API_SERVICES_PREFIX: &str = "apiregistration.k8s.io/apiservices";
const CRDS_PREFIX: &str = "apiextensions.k8s.io/customresourcedefinitions";

/// Marks an auto-registered APIService: `onstart` for a built-in group, `true` for one that exists
/// as long as its CRD.
const AUTOMANAGED_LABEL: &str = "kube-aggregator.kubernetes.io/automanaged";

/// The storage key of the front-proxy CA.
const FRONT_PROXY_CA_KEY: &str = "/registry/ironclad/front-proxy";

/// The common name of the front-proxy client certificate.
const FRONT_PROXY_CLIENT_NAME: &str = "front-proxy-client";

/// The intervals between availability checks: while something is unavailable, and otherwise.
const UNAVAILABLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const AVAILABLE_CHECK_INTERVAL: Duration = Duration::from_secs(30);
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Upstream's `groupPriorityMinimum` and `versionPriority` for each built-in group.
const GROUP_PRIORITIES: [(&str, i64, i64); 20] = [
    ("", 18000, 1),
    ("apps", 17800, 15),
    ("events.k8s.io", 17750, 15),
    ("authentication.k8s.io", 17700, 15),
    ("authorization.k8s.io", 17600, 15),
    ("autoscaling", 17500, 15),
    ("batch", 17400, 15),
    ("certificates.k8s.io", 17300, 15),
    ("networking.k8s.io", 17200, 15),
    ("policy", 17100, 15),
    ("rbac.authorization.k8s.io", 17000, 15),
    ("storage.k8s.io", 16800, 15),
    ("admissionregistration.k8s.io", 16700, 15),
    ("apiextensions.k8s.io", 16700, 15),
    ("scheduling.k8s.io", 16600, 15),
    ("coordination.k8s.io", 16500, 15),
    ("node.k8s.io", 16300, 15),
    ("discovery.k8s.io", 16200, 15),
    ("resource.k8s.io", 16200, 21),
    ("flowcontrol.apiserver.k8s.io", 16100, 21),
];

/// A group and version that an extension API server serves.
#[derive(Debug)]
pub(crate) struct RemoteApiService {
    pub(crate) group: String,
    pub(crate) version: String,
    /// The APIService.
    service: Arc<Value>,
    /// The `resources` from the server's discovery document, or the reason and message of its
    /// unavailability.
    pub(crate) resources: Result<Value, (&'static str, String)>,
}

/// The aggregation layer's state.
#[derive(Debug, Default)]
pub(crate) struct Aggregator {
    remote: ArcSwap<Vec<Arc<RemoteApiService>>>,
    front_proxy: OnceLock<FrontProxyCerts>,
}

/// Issues the client certificate that authenticates this server to extension API servers.
#[derive(Debug)]
struct FrontProxyCerts {
    ca: CertificateAuthority,
    /// The current certificate and its renewal time in Unix seconds.
    pair: Mutex<Option<(CertKeyPair, i64)>>,
}

impl FrontProxyCerts {
    /// Returns the PEM certificate and key, renewing them at half their lifetime.
    fn identity(&self, now: i64) -> Result<(String, String), ApiError> {
        let mut cached = self.pair.lock();
        let pair = match cached.take() {
            Some((pair, until)) if until > now => {
                *cached = Some((pair.clone(), until));
                pair
            }
            _ => {
                let generated = self.ca.issue(
                    &Subject::client(FRONT_PROXY_CLIENT_NAME, None),
                    now,
                    LEAF_VALIDITY,
                );

                let pair = generated.map_err(|error| ApiError::Internal(error.to_string()))?;
                let half = i64::try_from(LEAF_VALIDITY.as_secs() / 2).unwrap_or(i64::MAX);
                *cached = Some((pair.clone(), now.saturating_add(half)));
                pair
            }
        };

        Ok((pair.cert, pair.key))
    }
}

impl Aggregator {
    /// Returns all remote APIServices in name order.
    pub(crate) fn all(&self) -> Arc<Vec<Arc<RemoteApiService>>> {
        self.remote.load_full()
    }

    /// Returns the remote APIService that serves a path, if any.
    pub(crate) fn find_for_path(
        &self,
        path: &str,
        target: &RequestTarget,
    ) -> Option<Arc<RemoteApiService>> {
        let all = self.remote.load();
        if all.is_empty() {
            return None;
        }

        let openapi_target = path.strip_prefix("/openapi/v3").map(parse);
        let (group, version) = match openapi_target.as_ref().unwrap_or(target) {
            RequestTarget::Version { group, version } => (group, version),
            RequestTarget::Resource(path) => (&path.group, &path.version),
            _ => return None,
        };
        all.iter().find(|remote| remote.group == *group && remote.version == *version).cloned()
    }
}

/// The URL and TLS settings for one call to an extension API server.
struct ProxyTarget {
    url: String,
    address: String,
    tls: ClientTls,
    insecure_skip_verify: bool,
}

impl ProxyTarget {
    fn resolve(api: &Api, service: &Value, path: &str) -> Result<Self, ApiError> {
        let reference = &service["spec"]["service"];
        let spec = &service["spec"];
        let namespace = reference["namespace"].text();
        let name = reference["name"].text();
        let port = reference["port"].as_int().unwrap_or(443);
        let address = service_resolver::resolve_service(&api.cache, namespace, name, port)?;
        let front_proxy = api.aggregator.front_proxy.get();
        let identity = front_proxy
            .map(|front_proxy| front_proxy.identity(api.clock.now().as_second()))
            .transpose()?;
        let ca = webhook::decode_ca_bundle(spec).map_err(ApiError::Internal)?;
        let server_name = Some(format!("{name}.{namespace}.svc"));
        let tls = ClientTls { ca, identity, server_name };
        let url = format!("https://{address}{path}");
        let insecure_skip_verify = spec["insecureSkipTLSVerify"].as_bool() == Some(true);

        Ok(Self { url, address, tls, insecure_skip_verify })
    }

    fn callee(&self) -> HttpEndpoint<'_> {
        let url = self.url.as_str();
        let tls = Some(&self.tls);
        HttpEndpoint {
            url,
            address: Some(&self.address),
            tls,
            insecure_skip_verify: self.insecure_skip_verify,
        }
    }
}

impl RemoteApiService {
    /// Proxies a request on behalf of `user`.
    ///
    /// # Errors
    ///
    /// Returns 503 if the APIService is unavailable.
    pub(crate) async fn proxy(
        &self,
        api: &Api,
        ctx: &Context,
        parts: &Parts,
        body: Body,
        user: &User,
    ) -> Result<HttpResponse, ApiError> {
        if self.resources.is_err() {
            return Err(ApiError::Unavailable("service unavailable".to_owned()));
        }

        let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
        let target = ProxyTarget::resolve(api, &self.service, path)?;
        proxy_request(ctx, parts, body, &target.callee(), &remote_user_headers(user)).await
    }
}

/// Builds the `X-Remote-*` headers that identify the user.
fn remote_user_headers(user: &User) -> Vec<(HeaderName, HeaderValue)> {
    let mut all = vec![("x-remote-user".to_owned(), user.name.clone())];
    if !user.uid.is_empty() {
        all.push(("x-remote-uid".to_owned(), user.uid.clone()));
    }

    all.extend(user.groups.iter().map(|group| ("x-remote-group".to_owned(), group.clone())));
    for (key, values) in &user.extra {
        let key = percent_encoding::utf8_percent_encode(key, percent_encoding::NON_ALPHANUMERIC);
        let name = format!("x-remote-extra-{key}").to_ascii_lowercase();
        all.extend(values.iter().map(|value| (name.clone(), value.clone())));
    }

    let header = |(name, value): (String, String)| {
        Some((name.parse().ok()?, HeaderValue::from_str(&value).ok()?))
    };
    all.into_iter().filter_map(header).collect()
}

/// Starts the APIService registration and availability controller. `client_ca` is the client CA
/// bundle in PEM.
pub(crate) fn start(api: &Arc<Api>, ctx: &Context, client_ca: String) {
    let api = api.clone();
    let ctx = ctx.clone();
    let tasks = ctx.tasks.clone();

    tasks.spawn_critical("api services", async move {
        let mut services = api.cache.resource(API_SERVICES_PREFIX).subscribe();
        let mut crds = api.cache.resource(CRDS_PREFIX).subscribe();
        let mut auth_config_published = false;

        loop {
            let needs_retry = tokio::select! {
                () = ctx.shutdown.cancelled() => return Ok(()),
                needs_retry = reconcile(&api, &client_ca, &mut auth_config_published) => needs_retry,
            };

            let interval = if needs_retry { UNAVAILABLE_CHECK_INTERVAL } else { AVAILABLE_CHECK_INTERVAL };
            let wait = needs_retry || !api.aggregator.all().is_empty();
            tokio::select! {
                () = ctx.shutdown.cancelled() => return Ok(()),
                changed = services.changed() => if changed.is_err() { return Ok(()) },
                changed = crds.changed() => if changed.is_err() { return Ok(()) },
                () = tokio::time::sleep(interval), if wait => {}
            }
        }
    });
}

/// Runs one reconciliation. Returns whether anything failed or is unavailable, so that it should be
/// retried soon.
async fn reconcile(api: &Arc<Api>, client_ca: &str, auth_config_published: &mut bool) -> bool {
    let mut needs_retry = false;
    let mut record = |result: anyhow::Result<()>| {
        if let Err(error) = &result {
            tracing::info!(error = format!("{error:#}"), "failed to reconcile APIServices");
        }
        needs_retry |= result.is_err();
        result.is_ok()
    };

    *auth_config_published =
        *auth_config_published || record(publish_authentication_config(api, client_ca).await);
    record(sync_local_api_services(api).await);

    let all = check_remote_api_services(api).await;
    needs_retry |= all.iter().any(|remote| remote.resources.is_err());
    api.aggregator.remote.store(Arc::new(all));
    needs_retry
}

/// Publishes the `extension-apiserver-authentication` ConfigMap, which tells extension API servers
/// how to authenticate this server and its clients.
async fn publish_authentication_config(api: &Arc<Api>, client_ca: &str) -> anyhow::Result<()> {
    let ca = load_or_create_front_proxy_ca(api).await?;
    let mut map =
        new_object("v1", "ConfigMap", "kube-system", "extension-apiserver-authentication");

    for (key, value) in [
        ("client-ca-file", client_ca),
        ("requestheader-allowed-names", r#"["front-proxy-client"]"#),
        ("requestheader-client-ca-file", &ca.pair().cert),
        ("requestheader-extra-headers-prefix", r#"["X-Remote-Extra-"]"#),
        ("requestheader-group-headers", r#"["X-Remote-Group"]"#),
        ("requestheader-uid-headers", r#"["X-Remote-Uid"]"#),
        ("requestheader-username-headers", r#"["X-Remote-User"]"#),
    ] {
        map.set_at(&["data", key], value);
    }

    let _present = api.aggregator.front_proxy.set(FrontProxyCerts { ca, pair: Mutex::default() });
    create_or_replace(api, map).await
}

/// Loads the front-proxy CA from the store. The first API server to start creates it.
async fn load_or_create_front_proxy_ca(api: &Api) -> anyhow::Result<CertificateAuthority> {
    let key = bytes::Bytes::from_static(FRONT_PROXY_CA_KEY.as_bytes());
    loop {
        let (found, _) = api.etcd.get(&key).await.context("failed to read the front-proxy CA")?;
        if let Some(found) = found {
            let pair = apimachinery::codec::json::parse(&found.value)
                .map_err(|e| anyhow::anyhow!("{e}"))?;
            let text = |key: &str| pair[key].text().to_owned();

            return Ok(CertificateAuthority::load(&CertKeyPair {
                cert: text("cert"),
                key: text("key"),
            })?);
        }

        let generated =
            CertificateAuthority::generate("front-proxy-ca", api.clock.now().as_second())?;
        let CertKeyPair { cert, key: secret } = generated.pair().clone();
        let value = json!({"cert": cert, "key": secret}).to_bytes().into();
        let write = Write::Put { key: key.clone(), value, lease: 0 };
        let expect = Precondition { key: key.clone(), revision: 0 };

        if let TxnResult::Committed(_) = api.etcd.txn(&[expect], vec![write]).await? {
            return Ok(generated);
        }
    }
}

/// Creates an APIService for each locally served group and version, and deletes those of removed
/// CRDs. Upstream: the `autoregister` controller.
async fn sync_local_api_services(api: &Arc<Api>) -> anyhow::Result<()> {
    let catalog = api.catalog.load_full();
    let cache = api.cache.resource(API_SERVICES_PREFIX);
    for desired in local_api_services(&catalog) {
        let name = apimachinery::meta::name(&desired).to_owned();
        if cache.get(&name).is_none() {
            ensure_exists(api, desired).await?;
            api.wait_until_fresh().await?;
        }

        let Some(service) = cache.get(&name).map(|entry| entry.parse()) else { continue };
        if service["spec"]["service"].is_null() {
            let reason = ("Local", "Local APIServices are always available".to_owned());
            set_available_condition(api, service, true, &reason).await?;
        }
    }

    let resource = api.resource(GROUP, "v1", "apiservices");
    for (_, entry) in cache.list("", "") {
        let service = entry.parsed();
        let group = service["spec"]["group"].text();
        let version = service["spec"]["version"].text();

        if apimachinery::meta::label(&service, AUTOMANAGED_LABEL) == Some("true")
            && !catalog.has_version(group, version)
        {
            crd::delete_object(api, &resource, &service).await?;
        }
    }

    Ok(())
}

/// Builds the APIServices for the locally served groups.
fn local_api_services(catalog: &Catalog) -> Vec<Value> {
    let mut all = Vec::new();
    for group in catalog.groups().iter().filter(|group| group.name != GROUP) {
        let priorities = GROUP_PRIORITIES.iter().find(|(name, ..)| *name == group.name);
        for (i, version) in group.versions.iter().enumerate() {
            let mut resources = catalog.resources_in_version(&group.name, version);
            let custom = resources.any(|resource: &Arc<Resource>| resource.custom);
            let position = i64::try_from(group.versions.len() - i).unwrap_or(1);

            let (group_priority, version_priority) = match priorities {
                Some((_, group_priority, version_priority)) => {
                    (*group_priority, if position > 1 { 30 } else { *version_priority })
                }
                None => (if custom { 1000 } else { 100 }, 99 + position),
            };

            let mut service = new_object(
                &api_version(GROUP, "v1"),
                "APIService",
                "",
                &format!("{version}.{}", group.name),
            );

            service.set_at(
                &["metadata", "labels", AUTOMANAGED_LABEL],
                if custom { "true" } else { "onstart" },
            );

            if !group.name.is_empty() {
                service.set_at(&["spec", "group"], group.name.as_ref());
            }

            service.set_at(&["spec", "version"], version.as_ref());
            service.set_at(&["spec", "groupPriorityMinimum"], group_priority);
            service.set_at(&["spec", "versionPriority"], version_priority);
            all.push(service);
        }
    }

    all
}

/// Checks all remote APIServices concurrently and updates their `Available` conditions.
async fn check_remote_api_services(api: &Arc<Api>) -> Vec<Arc<RemoteApiService>> {
    let services = api.cache.resource(API_SERVICES_PREFIX).list("", "");
    let services = services.into_iter().map(|(_, entry)| entry.parsed());
    let remotes = services.filter(|service| !service["spec"]["service"].is_null());
    futures::future::join_all(remotes.map(|service| check_availability(api, service))).await
}

async fn check_availability(api: &Arc<Api>, service: Arc<Value>) -> Arc<RemoteApiService> {
    let text = |key: &str| service["spec"][key].text().to_owned();
    let group = text("group");
    let version = text("version");
    let resources = discover(api, &service, &format!("/apis/{group}/{version}")).await;

    let reason = match &resources {
        Ok(_) => ("Passed", "all checks passed".to_owned()),
        Err(reason) => reason.clone(),
    };

    if let Err(error) =
        set_available_condition(api, (*service).clone(), resources.is_ok(), &reason).await
    {
        tracing::info!(%error, "failed to update APIService availability");
    }

    Arc::new(RemoteApiService { group, version, service, resources })
}

/// Fetches an extension API server's resource list. The error is the reason and message for the
/// `Available` condition.
async fn discover(api: &Api, service: &Value, path: &str) -> Result<Value, (&'static str, String)> {
    let reference = &service["spec"]["service"];
    let service_key = format!("{}/{}", reference["namespace"].text(), reference["name"].text());
    if api.cache.resource("services/specs").get(&service_key).is_none() {
        return Err((
            "ServiceNotFound",
            format!(
                "service/{} in {:?} is not present",
                reference["name"].text(),
                reference["namespace"].text()
            ),
        ));
    }

    let target = ProxyTarget::resolve(api, service, path);
    let target = target.map_err(|error| ("MissingEndpoints", error.message()))?;
    let failed = |reason: String| {
        let text = format!("failing or missing response from {}: {reason}", target.url);
        ("FailedDiscoveryCheck", text)
    };

    let headers =
        [("x-remote-user", "system:kube-aggregator"), ("x-remote-group", auth::identity::MASTERS)];
    let response = target.callee().request(Method::GET, &headers, Vec::new(), CHECK_TIMEOUT).await;
    let (status, body) = response.map_err(|error| failed(format!("{error:#}")))?;

    if !status.is_success() {
        return Err(failed(format!("bad status from {}: {}", target.url, status.as_u16())));
    }

    let mut list =
        apimachinery::codec::json::parse(&body).map_err(|error| failed(error.message()))?;
    Ok(list.remove("resources").unwrap_or_default())
}

/// Writes the `Available` condition if it changed.
async fn set_available_condition(
    api: &Arc<Api>,
    mut service: Value,
    available: bool,
    (reason, message): &(&str, String),
) -> Result<(), ApiError> {
    let status = if available { "True" } else { "False" };
    let current = apimachinery::meta::condition(&service, "Available");
    let text = |key: &str| current.map_or("", |current| current[key].text());

    if [text("status"), text("reason"), text("message")] == [status, reason, message] {
        return Ok(());
    }

    let since = match text("lastTransitionTime") {
        since if text("status") == status => since.to_owned(),
        _ => apimachinery::time::format(api.clock.now()),
    };

    apimachinery::meta::set_condition(
        &mut service,
        json!({
            "type": "Available", "status": status, "reason": *reason, "message": message.as_str(),
            "lastTransitionTime": since,
        }),
    );

    let resource = api.resource(GROUP, "v1", "apiservices");
    match crd::update_object(api, &resource, &service, "status").await {
        // The concurrent change triggers another reconciliation.
        Err(ApiError::Conflict { .. } | ApiError::NotFound { .. }) => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_api_services_use_upstream_priorities() {
        let priorities_of = |name: &str| {
            let all = local_api_services(&Catalog::builtin());
            let found = all.iter().find(|service| apimachinery::meta::name(service) == name);
            found.map(|s| {
                [&s["spec"]["groupPriorityMinimum"], &s["spec"]["versionPriority"]]
                    .map(Value::as_int)
            })
        };
        assert_eq!(priorities_of("v1."), Some([Some(18000), Some(1)]));
        assert_eq!(priorities_of("v1.autoscaling"), Some([Some(17500), Some(15)]));
        assert_eq!(priorities_of("v2.autoscaling"), Some([Some(17500), Some(30)]));
        assert_eq!(priorities_of("v1.resource.k8s.io"), Some([Some(16200), Some(21)]));
        assert_eq!(priorities_of("v1.apiregistration.k8s.io"), None);
    }

    #[test]
    fn proxied_request_carries_remote_user_headers() {
        let mut user = User::authenticated("ann", &["dev"]);
        user.extra.insert("example.org/a".into(), vec!["b".into()]);

        let headers = remote_user_headers(&user);
        let lines: Vec<String> = headers
            .iter()
            .map(|(name, value)| format!("{name}={}", value.to_str().unwrap()))
            .collect();
        assert!(lines.contains(&"x-remote-user=ann".to_owned()), "{lines:?}");
        assert!(lines.contains(&"x-remote-group=dev".to_owned()), "{lines:?}");
        assert!(lines.contains(&"x-remote-extra-example%2eorg%2fa=b".to_owned()), "{lines:?}");
    }
}
