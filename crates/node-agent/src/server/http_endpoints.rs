//! The kubelet's HTTP endpoints, such as `/metrics`, `/stats/summary` and `/pods`, for Prometheus
//! and metrics-server. They share a port with the gRPC API and are also reachable through
//! `/api/v1/nodes/<name>/proxy/`.
//!
//! Clients authenticate with a certificate or a bearer token and are authorized with a
//! SubjectAccessReview. See "Kubelet authentication/authorization" in the Kubernetes documentation.
//!
//! Upstream: `pkg/kubelet/server`.

use std::collections::HashMap;

use client::Client;
use collect_btree::CollectBTree as _;
use futures::TryStreamExt as _;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{Full, StreamBody};
use hyper::body::Frame;
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReviewSpec};
use k8s_openapi::api::core::v1::Pod;
use secure_serving::Decision;
use secure_serving::delegated::{self, Authentication};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::host::cgroup::usage::{self, CgroupUsage};
use crate::runtime::ContainerStats;
use crate::server::{NodeService, runtime_error_to_status, state_metrics};
use crate::stats::{self, PodNetworkStats, StatsSample};
use crate::volumes::stats::{VolumeFilter, fs_stats};

const JSON_CONTENT_TYPE: &str = "application/json";
const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";
const PROMETHEUS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The response of an HTTP endpoint.
pub(crate) struct Page {
    pub(crate) body: String,
    pub(crate) content_type: &'static str,
}

impl Page {
    fn new(body: String, content_type: &'static str) -> Self {
        Self { body, content_type }
    }
}

/// What the metrics need to know about pods beyond a `StatsSample`.
#[derive(Default)]
struct PodDetails {
    /// The image of each container, by container ID.
    images: HashMap<String, String>,
    /// The network statistics of each pod.
    traffic: Vec<PodNetworkStats>,
}

impl NodeService {
    /// Renders the endpoint at `path`, given without a leading slash.
    ///
    /// # Errors
    /// If there is no such endpoint or the runtime fails.
    pub(crate) async fn render_endpoint(
        &self,
        path: &str,
        only_cpu_and_memory: bool,
    ) -> Result<Page, Status> {
        match path {
            "healthz" => Ok(Page::new("ok".to_owned(), TEXT_CONTENT_TYPE)),
            "pods" | "runningpods" => {
                let pods = self.cache.list::<Pod>();
                let is_selected = |pod: &Pod| {
                    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
                    path == "pods" || phase == Some("Running")
                };

                let pods: Vec<&Pod> =
                    pods.iter().map(AsRef::as_ref).filter(|p| is_selected(p)).collect();
                let list =
                    json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": pods});

                Ok(Page::new(list.to_string(), JSON_CONTENT_TYPE))
            }
            "configz" => Ok(Page::new(self.configz().to_string(), JSON_CONTENT_TYPE)),
            "metrics" => Ok(Page::new(self.kubelet_metrics().await, PROMETHEUS_CONTENT_TYPE)),
            "stats/summary" => Ok(Page::new(
                self.stats_summary(only_cpu_and_memory).await?.to_string(),
                JSON_CONTENT_TYPE,
            )),
            "metrics/probes" => Ok(Page::new(self.probe_metrics.render(), PROMETHEUS_CONTENT_TYPE)),
            "metrics/resource" => Ok(Page::new(
                stats::resource_metrics(&self.sample().await?),
                PROMETHEUS_CONTENT_TYPE,
            )),
            "metrics/cadvisor" => {
                let PodDetails { images, traffic } = self.pod_details().await?;
                let sample = self.sample().await?;
                let text = stats::cadvisor_metrics(&sample, &images, &traffic)
                    + &stats::cadvisor_cgroup_metrics(
                        &sample,
                        &images,
                        &self.cgroup_usage(&sample).await,
                    );
                Ok(Page::new(text, PROMETHEUS_CONTENT_TYPE))
            }
            _ => Err(Status::not_found("404 page not found")),
        }
    }

    /// Renders `/metrics`. It works while the runtime is down, because it is needed most then.
    async fn kubelet_metrics(&self) -> String {
        let (states, claims) =
            tokio::join!(self.runtime.container_states(), self.volume_stats(VolumeFilter::Claims));
        let registry = &self.ctx.metrics;

        state_metrics::register_pods(registry, &self.cache.list::<Pod>());
        state_metrics::register_claims(registry, &claims);
        state_metrics::register_containers(registry, &states.unwrap_or_default());

        registry.render()
    }

    /// Reads the cgroup of each container in `sample`. The result is keyed by container ID.
    async fn cgroup_usage(&self, sample: &StatsSample) -> HashMap<String, CgroupUsage> {
        let root = self.node.cgroup_root.clone();
        let containers = sample.containers.clone();

        let read = move || {
            let usage_of = |c: ContainerStats| {
                let usage = usage::read_container(&root, &c.uid, &c.id)?;
                Some((c.id, usage))
            };
            containers.into_iter().filter_map(usage_of).collect()
        };
        self.ctx.tasks.spawn_blocking(read).await.unwrap_or_default()
    }

    /// Builds `/stats/summary`. CPU rates are computed against the previous request's sample.
    async fn stats_summary(&self, only_cpu_and_memory: bool) -> Result<Value, Status> {
        let sample = self.sample().await?;
        let previous = self.last_sample.lock().replace(sample.clone());
        let traffic = if only_cpu_and_memory {
            Vec::new()
        } else {
            self.pod_details().await.unwrap_or_default().traffic
        };

        let mut summary = stats::summary(&self.node.name, &sample, previous.as_ref(), &traffic);
        for entry in summary["pods"].as_array_mut().into_iter().flatten() {
            let reference = |field| entry["podRef"][field].as_str().unwrap_or_default();
            if let Some(pod) = self.cache.get::<Pod>(reference("namespace"), reference("name")) {
                stats::add_start_times(entry, &pod);
            }
        }
        if only_cpu_and_memory {
            return Ok(summary);
        }

        let usage = self.cgroup_usage(&sample).await;
        stats::add_pressure(
            &mut summary,
            &crate::host::cgroup::pressure::of_host(),
            &sample,
            &usage,
        );

        let volumes = self.volume_stats(VolumeFilter::All).await;
        let time = apimachinery::time::format(sample.timestamp);
        let fs_stats_of =
            |dir: &std::path::Path| dir.ancestors().find_map(|dir| fs_stats(dir, &time));

        summary["node"]["fs"] = json!(fs_stats_of(self.node.log_dir.as_ref()));
        summary["node"]["runtime"] = json!({"imageFs": fs_stats_of(&self.node.image_dir)});

        for pod in summary["pods"].as_array_mut().into_iter().flatten() {
            let pod_volumes = volumes.iter().filter(|(uid, _)| pod["podRef"]["uid"] == *uid);
            pod["volume"] = pod_volumes.map(|(_, stats)| stats.clone()).collect();
        }

        Ok(summary)
    }

    async fn volume_stats(&self, filter: VolumeFilter) -> Vec<(String, Value)> {
        let Some(volumes) = &self.volumes else { return Vec::new() };
        volumes.collect_volume_stats(self.cache.list(), filter).await
    }

    /// Returns the supported subset of `KubeletConfiguration`, for `/configz`.
    fn configz(&self) -> Value {
        let node = &self.node;
        json!({"kubeletconfig": {
            "kind": "KubeletConfiguration",
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "maxPods": node.max_pods,
            "clusterDNS": [node.cluster_dns],
            "clusterDomain": node.cluster_domain,
            "cgroupRoot": node.cgroup_root,
            "cgroupDriver": if node.cgroup_root.ends_with(".slice") { "systemd" } else { "cgroupfs" },
            "podLogsDir": node.log_dir,
            "allowedUnsafeSysctls": node.unsafe_sysctls,
            "seccompDefault": node.seccomp_default,
            "enableSystemLogHandler": self.enable_system_log_handler,
        }})
    }

    /// Returns the image of each container by ID, and the network statistics of each pod.
    async fn pod_details(&self) -> Result<PodDetails, Status> {
        let mut images = HashMap::new();
        let mut pod_traffic = Vec::new();
        for pod in self.runtime.pods().await.map_err(runtime_error_to_status)?.into_values() {
            images.extend(
                pod.containers.into_iter().map(|container| (container.id, container.image)),
            );

            // Skip host-network pods, whose counters are the host's.
            let networked_sandbox =
                pod.sandboxes.iter().find(|sandbox| sandbox.ready && !sandbox.ips.is_empty());
            let Some(sandbox) = networked_sandbox else { continue };

            // The sandbox may have exited in the meantime.
            let Ok(pid) = self.runtime.sandbox_pid(&sandbox.id).await else { continue };
            let process = procfs::process::Process::new(pid.cast_signed());
            let interfaces = process.and_then(|process| process.dev_status()).unwrap_or_default();
            pod_traffic.push(PodNetworkStats {
                pod: pod.name,
                namespace: pod.namespace,
                sandbox: sandbox.id.clone(),
                interfaces: interfaces.into_iter().collect_map(),
            });
        }

        Ok(PodDetails { images, traffic: pod_traffic })
    }
}

/// Authenticates, authorizes and serves one HTTP request.
pub(crate) async fn handle_request<B>(service: NodeService, request: Request<B>) -> Response<Body> {
    let (head, _) = request.into_parts();
    let path = head.uri.path().trim_matches('/');
    if let Err(HttpError { code, text }) = authorize(&service, &head, path).await {
        return text_response(code, text);
    }
    if !matches!(head.method, Method::GET | Method::HEAD) {
        return text_response(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed".to_owned());
    }

    serve_endpoint(&service, &head.uri).await.unwrap_or_else(|status| {
        let code = match status.code() {
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::Unimplemented => StatusCode::METHOD_NOT_ALLOWED,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        text_response(code, format!("{}\n", status.message()))
    })
}

/// Serves an authorized GET request.
async fn serve_endpoint(service: &NodeService, uri: &http::Uri) -> Result<Response<Body>, Status> {
    if let Some(path) = uri.path().strip_prefix("/logs/") {
        let log = service.open_system_log(path).await?;
        let body = Body::new(StreamBody::new(log.chunks.map_ok(Frame::data)));
        return Ok(response(StatusCode::OK, log.content_type, body));
    }

    let only_cpu_and_memory =
        uri.query().is_some_and(|query| query.contains("only_cpu_and_memory=true"));
    let page = service.render_endpoint(uri.path().trim_matches('/'), only_cpu_and_memory).await?;
    Ok(response(StatusCode::OK, page.content_type, Body::new(Full::from(page.body))))
}

fn text_response(code: StatusCode, text: String) -> Response<Body> {
    response(code, TEXT_CONTENT_TYPE, Body::new(Full::from(text)))
}

fn response(code: StatusCode, content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = code;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, header::HeaderValue::from_static(content_type));

    response
}

/// The response to a request that is not authenticated or not authorized.
struct HttpError {
    code: StatusCode,
    text: String,
}

/// Checks that the request is allowed.
async fn authorize(
    service: &NodeService,
    head: &http::request::Parts,
    path: &str,
) -> Result<(), HttpError> {
    let review = review_access(&service.client, &service.node.name, head, path);

    match service.recent_grants.decide(head, &service.ctx.clock, review).await {
        Ok(Decision::Allowed) => Ok(()),
        Ok(Decision::Denied(error)) => Err(error),
        Err(error) => {
            tracing::warn!(%error, "delegated authentication or authorization failed");
            let text = "Internal Server Error".to_owned();
            Err(HttpError { code: StatusCode::INTERNAL_SERVER_ERROR, text })
        }
    }
}

/// Authenticates the client and checks its access to this node with a SubjectAccessReview.
async fn review_access(
    client: &Client,
    node: &str,
    head: &http::request::Parts,
    path: &str,
) -> Result<Decision<HttpError>, client::Error> {
    let Authentication::User(user) = delegated::authenticate(client, head).await? else {
        let text = "Unauthorized".to_owned();
        return Ok(Decision::Denied(HttpError { code: StatusCode::UNAUTHORIZED, text }));
    };

    let verb = match head.method {
        Method::GET | Method::HEAD => "get",
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        _ => "delete",
    };

    let subresources = subresources(path);
    for subresource in subresources {
        let action = SubjectAccessReviewSpec {
            resource_attributes: Some(ResourceAttributes {
                verb: Some(verb.to_owned()),
                version: Some("v1".to_owned()),
                resource: Some("nodes".to_owned()),
                subresource: Some((*subresource).to_owned()),
                name: Some(node.to_owned()),
                ..Default::default()
            }),
            ..Default::default()
        };

        if delegated::is_allowed(client, &user, action).await? {
            return Ok(Decision::Allowed);
        }
    }

    let name = &user.name;
    let subresource_list = subresources.join(" ");
    let text = format!(
        "Forbidden (user={name}, verb={verb}, resource=nodes, subresource(s)=[{subresource_list}])"
    );

    Ok(Decision::Denied(HttpError { code: StatusCode::FORBIDDEN, text }))
}

/// Returns the `nodes` subresources that grant access to a path. Any one of them suffices.
fn subresources(path: &str) -> &'static [&'static str] {
    match path.split('/').next().unwrap_or_default() {
        "stats" => &["stats"],
        "metrics" => &["metrics"],
        "logs" => &["log"],
        "healthz" => &["healthz", "proxy"],
        "pods" | "runningpods" => &["pods", "proxy"],
        "configz" => &["configz", "proxy"],
        _ => &["proxy"],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_map_to_upstream_subresources() {
        assert_eq!(subresources("metrics/cadvisor"), ["metrics"]);
        assert_eq!(subresources("logs/syslog"), ["log"]);
        assert_eq!(subresources("healthz"), ["healthz", "proxy"]);
        assert_eq!(subresources("exec/d/p/c"), ["proxy"]);
    }
}
