//! The kubelet's pages over HTTP, on the port on which the API server calls this node: for Prometheus, metrics-server and others
//! that measure nodes. The API server shows the same below `/api/v1/nodes/<name>/proxy/`.
//!
//! Who asks here proves who it is by certificate or token, and the API server says what it may see ("Kubelet authentication and
//! authorization" in the Kubernetes documentation).

use std::collections::HashMap;

use auth::User;
use client::Client;
use daemon::net::tls::Peer;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::server::{NodeService, failed};
use crate::stats::{self, Traffic};
use crate::volumes::stats::file_system;

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

impl NodeService {
    /// The page at `path`, which has no slash before it, and its content type. A `brief` summary has only processors and memory.
    ///
    /// # Errors
    /// When there is no such page, or the runtime fails.
    pub(crate) async fn page(
        &self,
        path: &str,
        brief: bool,
    ) -> Result<(String, &'static str), Status> {
        match path {
            "healthz" => Ok(("ok".to_owned(), TEXT)),
            "pods" | "runningpods" => {
                let pods = self.cache.list::<Pod>();
                let runs = |pod: &Pod| {
                    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
                    path == "pods" || phase == Some("Running")
                };
                let pods: Vec<&Pod> = pods.iter().map(AsRef::as_ref).filter(|p| runs(p)).collect();
                let list =
                    json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": pods});
                Ok((list.to_string(), JSON))
            }
            "configz" => Ok((self.settings().to_string(), JSON)),
            "metrics" => {
                let own = stats::kubelet_metrics(
                    &self.cache.list::<Pod>(),
                    &self.volume_stats(true).await,
                );
                Ok((own + &self.ctx.metrics.render(), OPEN_METRICS))
            }
            "stats/summary" => Ok((self.summary(brief).await?.to_string(), JSON)),
            "metrics/probes" => Ok((self.probed.page(), METRICS)),
            "metrics/resource" => Ok((stats::resource_metrics(&self.sample().await?), METRICS)),
            "metrics/cadvisor" => {
                let (images, traffic) = self.traffic().await?;
                let sample = self.sample().await?;
                Ok((stats::cadvisor_metrics(&sample, &images, &traffic), METRICS))
            }
            _ => Err(Status::not_found("404 page not found")),
        }
    }

    async fn summary(&self, brief: bool) -> Result<Value, Status> {
        let sample = self.sample().await?;
        let before = self.last.lock().replace(sample.clone());
        if brief {
            return Ok(stats::summary(&self.node.name, &sample, before.as_ref(), &[]));
        }
        let (_, traffic) = self.traffic().await.unwrap_or_default();
        let mut page = stats::summary(&self.node.name, &sample, before.as_ref(), &traffic);
        let (volumes, time) =
            (self.volume_stats(false).await, apimachinery::time::format(sample.at));
        let disk = |dir: &std::path::Path| dir.ancestors().find_map(|dir| file_system(dir, &time));
        page["node"]["fs"] = json!(disk(self.node.log_dir.as_ref()));
        page["node"]["runtime"] = json!({"imageFs": disk(&self.node.image_dir)});
        for pod in page["pods"].as_array_mut().into_iter().flatten() {
            let own = volumes.iter().filter(|(uid, _)| pod["podRef"]["uid"] == *uid);
            pod["volume"] = own.map(|(_, stats)| stats.clone()).collect();
        }
        Ok(page)
    }

    async fn volume_stats(&self, only_claims: bool) -> Vec<(String, Value)> {
        let Some(volumes) = &self.volumes else { return Vec::new() };
        volumes.usage(self.cache.list(), only_claims).await
    }

    /// What of a `KubeletConfiguration` is ours.
    fn settings(&self) -> Value {
        let node = &self.node;
        json!({"kubeletconfig": {
            "kind": "KubeletConfiguration",
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "maxPods": node.pods_max,
            "clusterDNS": [node.cluster_dns],
            "clusterDomain": node.cluster_domain,
            "cgroupRoot": node.cgroup_root,
            "cgroupDriver": if node.cgroup_root.ends_with(".slice") { "systemd" } else { "cgroupfs" },
            "podLogsDir": node.log_dir,
            "allowedUnsafeSysctls": node.unsafe_sysctls,
        }})
    }

    /// The image of each container by id, and what pods have received and sent.
    async fn traffic(&self) -> Result<(HashMap<String, String>, Vec<Traffic>), Status> {
        let (mut images, mut found) = (HashMap::new(), Vec::new());
        for pod in self.runtime.pods().await.map_err(failed)?.into_values() {
            images.extend(pod.containers.into_iter().map(|run| (run.id, run.image)));
            // The host's traffic is no pod's.
            let own = pod.sandboxes.iter().find(|sandbox| sandbox.ready && !sandbox.ips.is_empty());
            let Some(sandbox) = own else { continue };
            // It may end meanwhile.
            let Ok(pid) = self.runtime.pid(&sandbox.id).await else { continue };
            let text = std::fs::read_to_string(format!("/proc/{pid}/net/dev")).unwrap_or_default();
            found.push(Traffic {
                pod: pod.name,
                namespace: pod.namespace,
                sandbox: sandbox.id.clone(),
                interfaces: stats::interfaces(&text),
            });
        }
        Ok((images, found))
    }
}

/// The answer to a request for a page: whoever may see it gets it.
pub(crate) async fn answer<B>(
    service: NodeService,
    request: Request<B>,
) -> Response<tonic::body::Body> {
    let (head, _) = request.into_parts();
    let path = head.uri.path().trim_matches('/');
    let brief = head.uri.query().is_some_and(|query| query.contains("only_cpu_and_memory=true"));
    let (code, text, kind) = match admit(&service.client, &service.node.name, &head, path).await {
        Err((code, text)) => (code, text, TEXT),
        Ok(()) if head.method != Method::GET => {
            (StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed".to_owned(), TEXT)
        }
        Ok(()) => match service.page(path, brief).await {
            Ok((text, kind)) => (StatusCode::OK, text, kind),
            Err(status) if status.code() == Code::NotFound => {
                (StatusCode::NOT_FOUND, format!("{}\n", status.message()), TEXT)
            }
            Err(status) => (StatusCode::INTERNAL_SERVER_ERROR, status.message().to_owned(), TEXT),
        },
    };
    let mut response = Response::new(tonic::body::Body::new(Full::from(text)));
    *response.status_mut() = code;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static(kind));
    response
}

type Refusal = (StatusCode, String);

/// Lets a caller in who is known and may do this.
async fn admit(
    client: &Client,
    node: &str,
    head: &http::request::Parts,
    path: &str,
) -> Result<(), Refusal> {
    let unasked = |error: client::Error| {
        tracing::warn!(%error, "the API server does not say who may see pages");
        (StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error".to_owned())
    };
    let certificate = head.extensions.get::<Peer>().and_then(Peer::certificate);
    let user = match certificate.and_then(|leaf| User::from_certificate(leaf)) {
        Some(user) => Some(user),
        None => by_token(client, head).await.map_err(unasked)?,
    };
    let user = user.ok_or((StatusCode::UNAUTHORIZED, "Unauthorized".to_owned()))?;
    let verb = match head.method {
        Method::GET | Method::HEAD => "get",
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        _ => "delete",
    };
    let subresources = subresources(path);
    for subresource in subresources {
        let review = SubjectAccessReview {
            spec: SubjectAccessReviewSpec {
                user: Some(user.name.clone()),
                uid: Some(user.uid.clone()),
                groups: Some(user.groups.clone()),
                extra: Some(user.extra.clone()),
                resource_attributes: Some(ResourceAttributes {
                    verb: Some(verb.to_owned()),
                    version: Some("v1".to_owned()),
                    resource: Some("nodes".to_owned()),
                    subresource: Some((*subresource).to_owned()),
                    name: Some(node.to_owned()),
                    ..Default::default()
                }),
                ..Default::default()
            },
            ..Default::default()
        };
        let review = client.create(&review).await.map_err(unasked)?;
        if review.status.is_some_and(|status| status.allowed) {
            return Ok(());
        }
    }
    let (name, which) = (&user.name, subresources.join(" "));
    let text =
        format!("Forbidden (user={name}, verb={verb}, resource=nodes, subresource(s)=[{which}])");
    Err((StatusCode::FORBIDDEN, text))
}

/// What of a node one must be allowed to see for a page; one of them is enough.
fn subresources(path: &str) -> &'static [&'static str] {
    match path.split('/').next().unwrap_or_default() {
        "stats" => &["stats"],
        "metrics" => &["metrics"],
        "healthz" => &["healthz", "proxy"],
        "pods" | "runningpods" => &["pods", "proxy"],
        "configz" => &["configz", "proxy"],
        _ => &["proxy"],
    }
}

/// Whose token a request carries.
async fn by_token(
    client: &Client,
    head: &http::request::Parts,
) -> Result<Option<User>, client::Error> {
    let text = head.headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let Some(token) = text.and_then(|text| text.strip_prefix("Bearer ")).map(str::trim) else {
        return Ok(None);
    };
    if token.is_empty() {
        return Ok(None);
    }
    let spec = TokenReviewSpec { token: token.to_owned(), audiences: None };
    let review = client.create(&TokenReview { spec, ..Default::default() }).await?;
    let status = review.status.filter(|status| status.authenticated == Some(true));
    Ok(status.and_then(|status| status.user).map(|user| User {
        name: user.username.unwrap_or_default(),
        uid: user.uid.unwrap_or_default(),
        groups: user.groups.unwrap_or_default(),
        extra: user.extra.unwrap_or_default(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_need_what_upstream_asks_for() {
        assert_eq!(subresources("metrics/cadvisor"), ["metrics"]);
        assert_eq!(subresources("healthz"), ["healthz", "proxy"]);
        assert_eq!(subresources("exec/d/p/c"), ["proxy"]);
    }
}
