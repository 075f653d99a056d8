//! Scheduler extenders: external HTTP services that filter nodes, prioritize them, select
//! preemption victims and bind pods.
//!
//! Upstream: `pkg/scheduler/extender.go`. The wire format is `k8s.io/kube-scheduler/extender/v1`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use collect_btree::CollectBTree as _;
use daemon::net::tls::ClientTls;
use k8s_openapi::api::core::v1::Node;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::algorithm::ExtenderResult;
use crate::framework::interface::Rejection;
use crate::framework::plugin_names::Plugin;
use crate::framework::pod_info::PodInfo;
use crate::framework::slim_pod::{Container, Pod};
use crate::plugins::default_preemption::PreemptionCandidate;

/// Scales extender scores (0 to 10) to the range of plugin scores (0 to 100).
const EXTENDER_SCORE_SCALE: i64 = 10;

/// The configuration of one extender. Upstream: `HTTPExtender`.
#[derive(Debug, Clone, Default)]
pub struct Extender {
    /// The base URL (`urlPrefix`).
    pub url_prefix: String,
    /// URL path of the filter call (`filterVerb`). Empty if the extender does not filter.
    pub filter_verb: String,
    /// URL path of the prioritize call (`prioritizeVerb`). Empty if the extender does not score.
    pub prioritize_verb: String,
    /// URL path of the call that selects preemption victims (`preemptVerb`). Empty if unsupported.
    pub preempt_verb: String,
    /// URL path of the bind call (`bindVerb`). Empty if the extender does not bind.
    pub bind_verb: String,
    /// The multiplier for the extender's scores.
    pub weight: i64,
    /// TLS settings for an `https` URL.
    pub tls: Option<Arc<ClientTls>>,
    /// The timeout of each call (`httpTimeout`).
    pub timeout: Duration,
    /// The extender caches nodes, so requests carry node names only (`nodeCacheCapable`).
    pub node_cache_capable: bool,
    /// The extender is called only for pods that request one of these resources. Empty means all
    /// pods.
    pub managed_resources: Vec<String>,
    /// Whether scheduling continues without the extender when a call fails.
    pub ignorable: bool,
}

/// Why a call to an extender failed.
#[derive(Debug, thiserror::Error)]
pub enum ExtenderError {
    /// The request could not be sent, or timed out.
    #[error("{0:#}")]
    Request(anyhow::Error),
    /// The response had a status other than 200.
    #[error("failed {verb} with extender at URL {url}, code {code}")]
    Status {
        /// The verb that was called.
        verb: String,
        /// The URL that was called.
        url: String,
        /// The HTTP status code.
        code: u16,
    },
    /// The response was not the expected JSON.
    #[error(transparent)]
    Decode(#[from] serde_json::Error),
    /// The extender set the `Error` field of its response.
    #[error("{0}")]
    Reported(String),
    /// The filter result names a node that was not in the request.
    #[error(
        "extender {extender:?} claims a filtered node {node:?} which is not found in the input \
         node list"
    )]
    UnknownNode {
        /// The extender's `urlPrefix`.
        extender: String,
        /// The node's name.
        node: String,
    },
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ExtenderFilterResult {
    nodes: Option<NodeList>,
    node_names: Option<Vec<String>>,
    failed_nodes: Option<BTreeMap<String, String>>,
    failed_and_unresolvable_nodes: Option<BTreeMap<String, String>>,
    error: String,
}

#[derive(Debug, Deserialize)]
struct NodeList {
    #[serde(default)]
    items: Option<Vec<Node>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HostPriority {
    host: String,
    score: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ExtenderPreemptionResult {
    node_name_to_meta_victims: Option<BTreeMap<String, MetaVictims>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct MetaVictims {
    pods: Option<Vec<MetaPod>>,
    #[serde(rename = "NumPDBViolations")]
    violations: usize,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct MetaPod {
    #[serde(rename = "UID")]
    uid: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ExtenderBindingResult {
    error: String,
}

impl Extender {
    /// Returns whether the extender should be called for this pod.
    #[must_use]
    pub fn is_interested(&self, pod: &Pod) -> bool {
        let requests_managed = |container: &Container| {
            let resources = container.resources.as_ref();
            let maps = resources.into_iter().flat_map(|r| [&r.requests, &r.limits]);
            maps.flatten().any(|map| map.keys().any(|name| self.managed_resources.contains(name)))
        };

        let spec = pod.spec.as_ref();
        let init = spec.and_then(|s| s.init_containers.as_ref());
        self.managed_resources.is_empty()
            || spec.is_some_and(|s| s.containers.iter().any(requests_managed))
            || init.is_some_and(|list| list.iter().any(requests_managed))
    }

    /// Posts `args` to the verb's URL and decodes the JSON response.
    async fn send<T: DeserializeOwned>(
        &self,
        verb: &str,
        args: &Value,
    ) -> Result<T, ExtenderError> {
        let url = format!("{}/{verb}", self.url_prefix.trim_end_matches('/'));
        let body = args.to_string().into_bytes();
        let tls = self.tls.as_deref();

        let endpoint = daemon::net::http_client::HttpEndpoint {
            url: &url,
            dialer: None,
            tls,
            insecure_skip_verify: false,
        };

        let response = endpoint.post(body, self.timeout).await;
        let (status, body) = response.map_err(ExtenderError::Request)?;
        if status.as_u16() != 200 {
            let code = status.as_u16();
            return Err(ExtenderError::Status { verb: verb.to_owned(), url, code });
        }

        Ok(client::json::from_slice(&body)?)
    }

    /// Builds the `ExtenderArgs` for a filter or prioritize call.
    fn extender_args(&self, pod: &Value, nodes: &[Arc<Node>]) -> Value {
        let names: Vec<_> = nodes.iter().map(|node| &node.metadata.name).collect();
        if self.node_cache_capable {
            return json!({"Pod": pod, "Nodes": null, "NodeNames": names});
        }
        json!({"Pod": pod, "Nodes": {"metadata": {}, "items": nodes}, "NodeNames": null})
    }
}

/// Calls the filter verb and then the prioritize verb of each interested extender, in order.
/// `full_pod` is the complete pod object.
///
/// # Errors
///
/// Fails if the filter call of an extender that is not ignorable fails.
pub async fn filter_and_prioritize(
    extenders: &[Extender],
    pod: &Pod,
    full_pod: &Value,
    mut nodes: Vec<Arc<Node>>,
) -> Result<ExtenderResult, ExtenderError> {
    let mut result = ExtenderResult::default();
    let interested: Vec<&Extender> = extenders.iter().filter(|e| e.is_interested(pod)).collect();
    for extender in interested.iter().filter(|e| !e.filter_verb.is_empty()) {
        if nodes.is_empty() {
            break;
        }

        let filtered = match extender.filter(full_pod, &nodes).await {
            Ok(filtered) => filtered,
            Err(error) if extender.ignorable => {
                tracing::info!(
                    extender = extender.url_prefix,
                    %error,
                    "skipping ignorable extender after filter error"
                );

                continue;
            }
            Err(error) => return Err(error),
        };

        let feasible = filtered.feasible_node_names();
        for (node, reason) in filtered.failed_nodes.into_iter().flatten() {
            result.rejected.insert(node, Rejection::unschedulable(Plugin::Extender, reason));
        }
        for (node, reason) in filtered.failed_and_unresolvable_nodes.into_iter().flatten() {
            result.rejected.insert(node, Rejection::unresolvable(Plugin::Extender, reason));
        }

        nodes.retain(|node| feasible.iter().any(|name| Some(name) == node.metadata.name.as_ref()));
    }

    let names = nodes.iter().filter_map(|node| node.metadata.name.clone());
    result.scores = names.map(|name| (name, 0)).collect();

    for extender in interested.iter().filter(|e| !e.prioritize_verb.is_empty()) {
        let args = extender.extender_args(full_pod, &nodes);
        match extender.send::<Vec<HostPriority>>(&extender.prioritize_verb, &args).await {
            Ok(priorities) => {
                for HostPriority { host, score } in priorities {
                    if let Some(sum) = result.scores.get_mut(&host) {
                        *sum += score * extender.weight * EXTENDER_SCORE_SCALE;
                    }
                }
            }
            // A failed prioritize call does not fail the scheduling cycle.
            Err(error) => tracing::info!(
                extender = extender.url_prefix,
                %error,
                "extender failed to prioritize nodes"
            ),
        }
    }

    Ok(result)
}

impl ExtenderFilterResult {
    fn feasible_node_names(&self) -> Vec<String> {
        if let Some(names) = &self.node_names {
            return names.clone();
        }
        let nodes = self.nodes.iter().flat_map(|nodes| nodes.items.iter().flatten());
        nodes.filter_map(|node| node.metadata.name.clone()).collect()
    }
}

impl Extender {
    async fn filter(
        &self,
        pod: &Value,
        nodes: &[Arc<Node>],
    ) -> Result<ExtenderFilterResult, ExtenderError> {
        let filtered: ExtenderFilterResult =
            self.send(&self.filter_verb, &self.extender_args(pod, nodes)).await?;
        if !filtered.error.is_empty() {
            return Err(ExtenderError::Reported(filtered.error));
        }

        let is_requested =
            |name: &String| nodes.iter().any(|node| node.metadata.name.as_ref() == Some(name));
        match filtered.feasible_node_names().iter().find(|name| !is_requested(name)) {
            None => Ok(filtered),
            Some(name) => Err(ExtenderError::UnknownNode {
                extender: self.url_prefix.clone(),
                node: name.clone(),
            }),
        }
    }
}

/// Lets extenders narrow the preemption candidates and their victims. Returns the remaining
/// candidates, best first.
///
/// `victims` maps UIDs to full pod objects, for extenders that do not cache nodes.
///
/// # Errors
///
/// Fails if the call to an extender that is not ignorable fails.
pub async fn process_preemption(
    extenders: &[Extender],
    pod: &Pod,
    full_pod: &Value,
    mut preemptions: Vec<PreemptionCandidate>,
    victims: &HashMap<String, Value>,
) -> Result<Vec<PreemptionCandidate>, ExtenderError> {
    for extender in extenders.iter().filter(|e| !e.preempt_verb.is_empty() && e.is_interested(pod))
    {
        if preemptions.is_empty() {
            break;
        }

        let args = extender.preemption_args(full_pod, &preemptions, victims);
        let response: ExtenderPreemptionResult =
            match extender.send(&extender.preempt_verb, &args).await {
                Ok(response) => response,
                Err(error) if extender.ignorable => {
                    tracing::info!(
                        extender = extender.url_prefix,
                        %error,
                        "skipping ignorable extender after preemption error"
                    );

                    continue;
                }
                Err(error) => return Err(error),
            };

        response.apply(&mut preemptions);
    }

    Ok(preemptions)
}

impl ExtenderPreemptionResult {
    /// Keeps only the candidates and victims that the extender returned, best first.
    fn apply(&self, preemptions: &mut Vec<PreemptionCandidate>) {
        preemptions.retain_mut(|preemption| {
            let nodes = self.node_name_to_meta_victims.as_ref();
            let Some(response) = nodes.and_then(|n| n.get(&preemption.node)) else { return false };
            let is_victim =
                |uid: &str| response.pods.iter().flatten().any(|victim| victim.uid == uid);
            preemption.victims.retain(|victim| is_victim(&victim.uid));
            preemption.pdb_violations = response.violations;

            !preemption.victims.is_empty()
        });

        preemptions.sort_by_cached_key(PreemptionCandidate::cost);
    }
}

impl Extender {
    /// Builds the `ExtenderPreemptionArgs`.
    fn preemption_args(
        &self,
        pod: &Value,
        preemptions: &[PreemptionCandidate],
        victims: &HashMap<String, Value>,
    ) -> Value {
        let by_node = preemptions.iter().map(|preemption| {
            let uids = preemption.victims.iter().map(|victim| &victim.uid);
            let pods: Vec<Value> = if self.node_cache_capable {
                uids.map(|uid| json!({"UID": uid})).collect()
            } else {
                uids.filter_map(|uid| victims.get(uid).cloned()).collect()
            };

            let violations = preemption.pdb_violations;
            (preemption.node.clone(), json!({"Pods": pods, "NumPDBViolations": violations}))
        });

        let by_node: BTreeMap<String, Value> = by_node.collect_map();
        let name =
            if self.node_cache_capable { "NodeNameToMetaVictims" } else { "NodeNameToVictims" };
        json!({"Pod": pod, name: by_node})
    }
}

impl Extender {
    /// Asks the extender to bind the pod to the node.
    ///
    /// # Errors
    ///
    /// Fails if the call fails or the extender reports an error.
    pub async fn bind(&self, pod_info: &PodInfo, node: &str) -> Result<(), ExtenderError> {
        let args = json!({
            "PodName": pod_info.key.name, "PodNamespace": pod_info.key.namespace, "PodUID": pod_info.uid, "Node": node,
        });
        let response: ExtenderBindingResult = self.send(&self.bind_verb, &args).await?;
        if response.error.is_empty() {
            Ok(())
        } else {
            Err(ExtenderError::Reported(response.error))
        }
    }
}

#[cfg(test)]
mod tests {
    use client::Key;

    use super::*;
    use crate::plugins::default_preemption::Victim;

    fn candidate(node: &str, uids: &[&str], violations: usize) -> PreemptionCandidate {
        let victims = uids.iter().map(|uid| Victim::new(Key::new("ns", *uid), uid, 1));
        PreemptionCandidate {
            node: node.to_owned(),
            victims: victims.collect(),
            pdb_violations: violations,
        }
    }

    #[test]
    fn extender_receives_all_preemption_candidates() {
        let mut candidates = vec![candidate("a", &["1", "2"], 0), candidate("b", &["3"], 1)];
        let mut extender = Extender { node_cache_capable: true, ..Extender::default() };
        let victims = HashMap::from([("3".to_owned(), json!({"metadata": {"uid": "3"}}))]);
        assert_eq!(
            extender.preemption_args(&json!({}), &candidates, &victims)["NodeNameToMetaVictims"],
            json!({"a": {"Pods": [{"UID": "1"}, {"UID": "2"}], "NumPDBViolations": 0},
                "b": {"Pods": [{"UID": "3"}], "NumPDBViolations": 1}})
        );
        extender.node_cache_capable = false;
        let args = extender.preemption_args(&json!({}), &candidates[1..], &victims);
        assert_eq!(args["NodeNameToVictims"]["b"]["Pods"][0]["metadata"]["uid"], "3");

        let response = json!({"NodeNameToMetaVictims": {
            "a": {"Pods": [{"UID": "2"}], "NumPDBViolations": 2}, "b": {"Pods": [{"UID": "3"}]},
        }});
        client::json::from_value::<ExtenderPreemptionResult>(response)
            .unwrap()
            .apply(&mut candidates);
        assert_eq!(candidates, [candidate("b", &["3"], 0), candidate("a", &["2"], 2)]);
        ExtenderPreemptionResult::default().apply(&mut candidates);
        assert!(candidates.is_empty());
    }
}
