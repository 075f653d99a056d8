//! The aggregation layer: groups of the API that other servers answer, as APIServices say.
//!
//! Specified by <https://kubernetes.io/docs/tasks/extend-kubernetes/configure-aggregation-layer/>. Requests go on with the name
//! of their user in headers, under a certificate by which those servers know us. Its authority is in the store, so that all API
//! servers have the same. Groups that this server answers itself have APIServices too, as upstream lists them.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use api::catalog::{Catalog, Resource, api_version};
use apimachinery::error::ApiError;
use apimachinery::json;
use apimachinery::value::Value;
use arc_swap::ArcSwap;
use auth::User;
use auth::pki::{Authority, LEAF_LIFE, Pair, Subject};
use daemon::Context;
use daemon::net::http_client::Callee;
use daemon::net::tls::ClientTls;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method};
use parking_lot::Mutex;
use tonic::body::Body;

use crate::controllers::bootstrap::{ensure, head, replace};
use crate::controllers::crd;
use crate::egress::{service_resolver, webhook};
use crate::endpoints::request_info::{Target, parse};
use crate::endpoints::rest::{HttpResponse, forward};
use crate::registry::Api;
use crate::storage::etcd::{Expect, TxnEnd, Write};

const GROUP: &str = "apiregistration.k8s.io";
const SHELF: &str = "apiregistration.k8s.io/apiservices";
const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions";
/// Says that an APIService is ours: from the start, or for as long as there is a definition.
const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";
/// Where the authority of our certificate is.
const AUTHORITY: &str = "/registry/ironclad/front-proxy";
/// The name in that certificate.
const NAME: &str = "front-proxy-client";
/// How often servers are asked whether they are there: those that were not, and the others.
const MISSING_EVERY: Duration = Duration::from_secs(1);
const PRESENT_EVERY: Duration = Duration::from_secs(30);
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// How groups are ranked, as upstream ranks them: the group, then its versions. All others are custom.
const RANKS: [(&str, i64, i64); 20] = [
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

/// A group and version that another server answers.
#[derive(Debug)]
pub(crate) struct Served {
    pub(crate) group: String,
    pub(crate) version: String,
    /// The APIService.
    service: Arc<Value>,
    /// The `resources` that the server lists; `Err` says why it can't be asked.
    pub(crate) resources: Result<Value, (&'static str, String)>,
}

/// All that other servers answer.
#[derive(Debug, Default)]
pub(crate) struct Aggregate {
    served: ArcSwap<Vec<Arc<Served>>>,
    front: OnceLock<Front>,
}

/// What proves to other servers that it is us.
#[derive(Debug)]
struct Front {
    authority: Authority,
    /// The certificate in use, and until when, in Unix seconds.
    pair: Mutex<Option<(Pair, i64)>>,
}

impl Front {
    fn identity(&self, now: i64) -> Result<(String, String), ApiError> {
        let mut kept = self.pair.lock();
        let pair = match kept.take() {
            Some((pair, until)) if until > now => {
                *kept = Some((pair.clone(), until));
                pair
            }
            _ => {
                let made = self.authority.issue(&Subject::client(NAME, None), now, LEAF_LIFE);
                let pair = made.map_err(|error| ApiError::Internal(error.to_string()))?;
                let half = i64::try_from(LEAF_LIFE.as_secs() / 2).unwrap_or(i64::MAX);
                *kept = Some((pair.clone(), now.saturating_add(half)));
                pair
            }
        };
        Ok((pair.cert, pair.key))
    }
}

impl Aggregate {
    /// Everything that other servers answer, in the order of the APIServices.
    pub(crate) fn all(&self) -> Arc<Vec<Arc<Served>>> {
        self.served.load_full()
    }

    /// Who answers a path, if it is another server.
    pub(crate) fn of(&self, path: &str, target: &Target) -> Option<Arc<Served>> {
        let all = self.served.load();
        if all.is_empty() {
            return None;
        }
        let described = path.strip_prefix("/openapi/v3").map(parse);
        let (group, version) = match described.as_ref().unwrap_or(target) {
            Target::Version { group, version } => (group, version),
            Target::Resource(path) => (&path.group, &path.version),
            _ => return None,
        };
        all.iter().find(|served| served.group == *group && served.version == *version).cloned()
    }
}

/// How to call a server at a path of its own.
struct Way {
    url: String,
    address: String,
    tls: ClientTls,
    unproved: bool,
}

impl Way {
    fn to(api: &Api, service: &Value, path: &str) -> Result<Self, ApiError> {
        let (spec, of) = (&service["spec"], &service["spec"]["service"]);
        let (namespace, name) = (of["namespace"].text(), of["name"].text());
        let port = of["port"].as_int().unwrap_or(443);
        let address = service_resolver::address(&api.cache, namespace, name, port)?;
        let front = api.aggregate.front.get();
        let identity =
            front.map(|front| front.identity(api.clock.now().as_second())).transpose()?;
        let ca = webhook::authority(spec).map_err(ApiError::Internal)?;
        let server_name = Some(format!("{name}.{namespace}.svc"));
        let tls = ClientTls { ca, identity, server_name };
        let url = format!("https://{address}{path}");
        let unproved = spec["insecureSkipTLSVerify"].as_bool() == Some(true);
        Ok(Self { url, address, tls, unproved })
    }

    fn callee(&self) -> Callee<'_> {
        let (url, tls) = (self.url.as_str(), Some(&self.tls));
        Callee { url, address: Some(&self.address), tls, unproved: self.unproved }
    }
}

impl Served {
    /// Sends a request on in its user's name.
    ///
    /// # Errors
    /// 503 when the server is not there.
    pub(crate) async fn answer(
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
        let way = Way::to(api, &self.service, path)?;
        forward(ctx, parts, body, &way.callee(), &remote(user)).await
    }
}

/// Headers that say who asks.
fn remote(user: &User) -> Vec<(HeaderName, HeaderValue)> {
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

/// Follows the APIServices as a part of the daemon. `client_ca` is the authority of our clients.
pub(crate) fn start(api: &Arc<Api>, ctx: &Context, client_ca: String) {
    let (api, ctx) = (api.clone(), ctx.clone());
    let tasks = ctx.tasks.clone();
    tasks.part("api services", async move {
        let mut services = api.cache.shelf(SHELF).follow();
        let mut definitions = api.cache.shelf(DEFINITIONS).follow();
        let mut introduced = false;
        loop {
            let missing = tokio::select! {
                () = ctx.shutdown.cancelled() => return Ok(()),
                missing = round(&api, &client_ca, &mut introduced) => missing,
            };
            let again = if missing { MISSING_EVERY } else { PRESENT_EVERY };
            let wait = missing || !api.aggregate.all().is_empty();
            tokio::select! {
                () = ctx.shutdown.cancelled() => return Ok(()),
                more = services.changed() => if more.is_err() { return Ok(()) },
                more = definitions.changed() => if more.is_err() { return Ok(()) },
                () = tokio::time::sleep(again), if wait => {}
            }
        }
    });
}

/// Brings everything up to date once. Whether something is still missing.
async fn round(api: &Arc<Api>, client_ca: &str, introduced: &mut bool) -> bool {
    let mut missing = false;
    let mut heard = |done: anyhow::Result<()>| {
        if let Err(error) = &done {
            tracing::info!(error = format!("{error:#}"), "APIServices are not as they should be");
        }
        missing |= done.is_err();
        done.is_ok()
    };
    *introduced = *introduced || heard(introduce(api, client_ca).await);
    heard(settle(api).await);
    let all = look(api).await;
    missing |= all.iter().any(|served| served.resources.is_err());
    api.aggregate.served.store(Arc::new(all));
    missing
}

/// Tells other servers how they know us and our clients.
async fn introduce(api: &Arc<Api>, client_ca: &str) -> anyhow::Result<()> {
    let authority = authority(api).await?;
    let mut map = head("v1", "ConfigMap", "kube-system", "extension-apiserver-authentication");
    for (key, value) in [
        ("client-ca-file", client_ca),
        ("requestheader-allowed-names", r#"["front-proxy-client"]"#),
        ("requestheader-client-ca-file", &authority.pair().cert),
        ("requestheader-extra-headers-prefix", r#"["X-Remote-Extra-"]"#),
        ("requestheader-group-headers", r#"["X-Remote-Group"]"#),
        ("requestheader-uid-headers", r#"["X-Remote-Uid"]"#),
        ("requestheader-username-headers", r#"["X-Remote-User"]"#),
    ] {
        map.set_at(&["data", key], value);
    }
    let _present = api.aggregate.front.set(Front { authority, pair: Mutex::default() });
    replace(api, map).await
}

/// The authority of our certificate, made by the first server that needs it.
async fn authority(api: &Api) -> anyhow::Result<Authority> {
    let key = bytes::Bytes::from_static(AUTHORITY.as_bytes());
    loop {
        let (found, _) = api.etcd.get(&key).await.context("read the authority")?;
        if let Some(found) = found {
            let pair = apimachinery::codec::json::parse(&found.value)
                .map_err(|e| anyhow::anyhow!("{e}"))?;
            let text = |key: &str| pair[key].text().to_owned();
            return Ok(Authority::load(&Pair { cert: text("cert"), key: text("key") })?);
        }
        let made = Authority::generate("front-proxy-ca", api.clock.now().as_second())?;
        let Pair { cert, key: secret } = made.pair().clone();
        let value = json!({"cert": cert, "key": secret}).to_bytes().into();
        let write = Write::Put { key: key.clone(), value, lease: 0 };
        let expect = Expect { key: key.clone(), revision: 0 };
        if let TxnEnd::Done(_) = api.etcd.txn(&[expect], vec![write]).await? {
            return Ok(made);
        }
    }
}

/// Sees to it that each group that is answered here has its APIService, and none that is gone.
async fn settle(api: &Arc<Api>) -> anyhow::Result<()> {
    let (catalog, shelf) = (api.catalog.load_full(), api.cache.shelf(SHELF));
    for wanted in local(&catalog) {
        let name = apimachinery::meta::name(&wanted).to_owned();
        if shelf.get(&name).is_none() {
            ensure(api, wanted).await?;
            api.catch_up().await?;
        }
        let Some(service) = shelf.get(&name).map(|entry| entry.parse()) else { continue };
        if service["spec"]["service"].is_null() {
            let why = ("Local", "Local APIServices are always available".to_owned());
            report(api, service, true, &why).await?;
        }
    }
    let resource = api.resource(GROUP, "v1", "apiservices");
    for (_, entry) in shelf.list("", "") {
        let service = entry.tree();
        let (group, version) = (service["spec"]["group"].text(), service["spec"]["version"].text());
        if apimachinery::meta::label(&service, MANAGED) == Some("true")
            && !catalog.has_version(group, version)
        {
            crd::delete(api, &resource, &service).await?;
        }
    }
    Ok(())
}

/// The APIServices of what is answered here.
fn local(catalog: &Catalog) -> Vec<Value> {
    let mut all = Vec::new();
    for group in catalog.groups().iter().filter(|group| group.name != GROUP) {
        let rank = RANKS.iter().find(|(name, ..)| *name == group.name);
        for (i, version) in group.versions.iter().enumerate() {
            let mut rows = catalog.of_version(&group.name, version);
            let custom = rows.any(|row: &Arc<Resource>| row.custom);
            let place = i64::try_from(group.versions.len() - i).unwrap_or(1);
            let (first, second) = match rank {
                Some((_, first, second)) => (*first, if place > 1 { 30 } else { *second }),
                None => (if custom { 1000 } else { 100 }, 99 + place),
            };
            let mut service = head(
                &api_version(GROUP, "v1"),
                "APIService",
                "",
                &format!("{version}.{}", group.name),
            );
            service
                .set_at(&["metadata", "labels", MANAGED], if custom { "true" } else { "onstart" });
            if !group.name.is_empty() {
                service.set_at(&["spec", "group"], group.name.as_ref());
            }
            service.set_at(&["spec", "version"], version.as_ref());
            service.set_at(&["spec", "groupPriorityMinimum"], first);
            service.set_at(&["spec", "versionPriority"], second);
            all.push(service);
        }
    }
    all
}

/// Asks all other servers at the same time what they have, and says in their APIServices what came of it.
async fn look(api: &Arc<Api>) -> Vec<Arc<Served>> {
    let services = api.cache.shelf(SHELF).list("", "");
    let services = services.into_iter().map(|(_, entry)| entry.tree());
    let others = services.filter(|service| !service["spec"]["service"].is_null());
    futures::future::join_all(others.map(|service| ask(api, service))).await
}

async fn ask(api: &Arc<Api>, service: Arc<Value>) -> Arc<Served> {
    let text = |key: &str| service["spec"][key].text().to_owned();
    let (group, version) = (text("group"), text("version"));
    let resources = discover(api, &service, &format!("/apis/{group}/{version}")).await;
    let why = match &resources {
        Ok(_) => ("Passed", "all checks passed".to_owned()),
        Err(why) => why.clone(),
    };
    if let Err(error) = report(api, (*service).clone(), resources.is_ok(), &why).await {
        tracing::info!(%error, "cannot say whether a server is there");
    }
    Arc::new(Served { group, version, service, resources })
}

async fn discover(api: &Api, service: &Value, path: &str) -> Result<Value, (&'static str, String)> {
    let of = &service["spec"]["service"];
    let place = format!("{}/{}", of["namespace"].text(), of["name"].text());
    if api.cache.shelf("services/specs").get(&place).is_none() {
        return Err((
            "ServiceNotFound",
            format!("service/{} in {:?} is not present", of["name"].text(), of["namespace"].text()),
        ));
    }
    let way = Way::to(api, service, path);
    let way = way.map_err(|error| ("MissingEndpoints", error.message()))?;
    let failed = |why: String| {
        let text = format!("failing or missing response from {}: {why}", way.url);
        ("FailedDiscoveryCheck", text)
    };
    let who =
        [("x-remote-user", "system:kube-aggregator"), ("x-remote-group", auth::identity::MASTERS)];
    let answer = way.callee().ask(Method::GET, &who, Vec::new(), CHECK_TIMEOUT).await;
    let (status, body) = answer.map_err(|error| failed(format!("{error:#}")))?;
    if !status.is_success() {
        return Err(failed(format!("bad status from {}: {}", way.url, status.as_u16())));
    }
    let mut list =
        apimachinery::codec::json::parse(&body).map_err(|error| failed(error.message()))?;
    Ok(list.remove("resources").unwrap_or_default())
}

/// Writes the condition `Available` where it says something else.
async fn report(
    api: &Arc<Api>,
    mut service: Value,
    available: bool,
    (reason, message): &(&str, String),
) -> Result<(), ApiError> {
    let status = if available { "True" } else { "False" };
    let known = apimachinery::meta::condition(&service, "Available");
    let text = |key: &str| known.map_or("", |known| known[key].text());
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
    match crd::write(api, &resource, &service, "status").await {
        // Whoever was faster is heard of.
        Err(ApiError::Conflict { .. } | ApiError::NotFound { .. }) => Ok(()),
        done => done,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_answered_here_is_ranked_as_upstream_ranks_it() {
        let ranks = |name: &str| {
            let all = local(&Catalog::builtin());
            let found = all.iter().find(|service| apimachinery::meta::name(service) == name);
            found.map(|s| {
                [&s["spec"]["groupPriorityMinimum"], &s["spec"]["versionPriority"]]
                    .map(Value::as_int)
            })
        };
        assert_eq!(ranks("v1."), Some([Some(18000), Some(1)]));
        assert_eq!(ranks("v1.autoscaling"), Some([Some(17500), Some(15)]));
        assert_eq!(ranks("v2.autoscaling"), Some([Some(17500), Some(30)]));
        assert_eq!(ranks("v1.resource.k8s.io"), Some([Some(16200), Some(21)]));
        assert_eq!(ranks("v1.apiregistration.k8s.io"), None);
    }

    #[test]
    fn another_server_hears_who_asks() {
        let mut user = User::authenticated("ann", &["dev"]);
        user.extra.insert("example.org/a".into(), vec!["b".into()]);
        let headers = remote(&user);
        let said: Vec<String> = headers
            .iter()
            .map(|(name, value)| format!("{name}={}", value.to_str().unwrap()))
            .collect();
        assert!(said.contains(&"x-remote-user=ann".to_owned()), "{said:?}");
        assert!(said.contains(&"x-remote-group=dev".to_owned()), "{said:?}");
        assert!(said.contains(&"x-remote-extra-example%2eorg%2fa=b".to_owned()), "{said:?}");
    }
}
