//! Extenders: programs of others that are asked over HTTP which nodes a pod may run on, how good they are, who should go for it,
//! and to bind it. Specified by `k8s.io/kube-scheduler/extender/v1`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use daemon::net::tls::ClientTls;
use k8s_openapi::api::core::v1::Node;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::algorithm::Verdict;
use crate::algorithm::preemption::Preemption;
use crate::framework::pod_info::Ask;
use crate::framework::slim_pod::{Container, Pod};

/// Extenders score from 0 to 10, plugins from 0 to 100.
const SCORE_FACTOR: i64 = 10;

/// One extender.
#[derive(Debug, Clone, Default)]
pub struct Extender {
    /// Where it is.
    pub url: String,
    /// The path of each question; empty: it is not asked.
    pub filter: String,
    /// The same for how good nodes are.
    pub prioritize: String,
    /// The same for who should go.
    pub preempt: String,
    /// The same for binding.
    pub bind: String,
    /// How much its scores count.
    pub weight: i64,
    /// How an `https` URL is reached.
    pub tls: Option<Arc<ClientTls>>,
    /// How long an answer may take.
    pub timeout: Duration,
    /// Whether it knows the nodes: then it is sent their names only.
    pub knows_nodes: bool,
    /// Only pods that ask for one of these resources are its business; none: all are.
    pub resources: Vec<String>,
    /// Whether pods are placed without it when it does not answer.
    pub ignorable: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Filtered {
    nodes: Option<Nodes>,
    node_names: Option<Vec<String>>,
    failed_nodes: Option<BTreeMap<String, String>>,
    failed_and_unresolvable_nodes: Option<BTreeMap<String, String>>,
    error: String,
}

#[derive(Debug, Deserialize)]
struct Nodes {
    #[serde(default)]
    items: Option<Vec<Node>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Priority {
    host: String,
    score: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Preempted {
    node_name_to_meta_victims: Option<BTreeMap<String, Victims>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Victims {
    pods: Option<Vec<Victim>>,
    #[serde(rename = "NumPDBViolations")]
    violations: usize,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Victim {
    #[serde(rename = "UID")]
    uid: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Bound {
    error: String,
}

impl Extender {
    /// Whether the pod is its business.
    #[must_use]
    pub fn cares(&self, pod: &Pod) -> bool {
        let names = |container: &Container| {
            let resources = container.resources.as_ref();
            let maps = resources.into_iter().flat_map(|r| [&r.requests, &r.limits]);
            maps.flatten().any(|map| map.keys().any(|name| self.resources.contains(name)))
        };
        let spec = pod.spec.as_ref();
        let init = spec.and_then(|s| s.init_containers.as_ref());
        self.resources.is_empty()
            || spec.is_some_and(|s| s.containers.iter().any(names))
            || init.is_some_and(|list| list.iter().any(names))
    }

    async fn ask<T: DeserializeOwned>(&self, verb: &str, question: &Value) -> Result<T, String> {
        let url = format!("{}/{verb}", self.url.trim_end_matches('/'));
        let body = question.to_string().into_bytes();
        let tls = self.tls.as_deref();
        let callee =
            daemon::net::http_client::Callee { url: &url, address: None, tls, unproved: false };
        let answer = callee.post(body, self.timeout).await;
        let (status, body) = answer.map_err(|error| format!("{error:#}"))?;
        if status.as_u16() != 200 {
            let code = status.as_u16();
            return Err(format!("failed {verb} with extender at URL {url}, code {code}"));
        }
        serde_json::from_slice(&body).map_err(|error| error.to_string())
    }

    fn question(&self, pod: &Value, nodes: &[Arc<Node>]) -> Value {
        let names: Vec<_> = nodes.iter().map(|node| &node.metadata.name).collect();
        if self.knows_nodes {
            return json!({"Pod": pod, "Nodes": null, "NodeNames": names});
        }
        json!({"Pod": pod, "Nodes": {"metadata": {}, "items": nodes}, "NodeNames": null})
    }
}

/// Asks all whom the pod concerns about these nodes, one after the other; `whole` is its object.
///
/// # Errors
/// Says which extender could not be asked, unless pods are placed without it.
pub async fn consult(
    extenders: &[Extender],
    pod: &Pod,
    whole: &Value,
    mut nodes: Vec<Arc<Node>>,
) -> Result<Verdict, String> {
    let mut verdict = Verdict::default();
    let concerned: Vec<&Extender> = extenders.iter().filter(|e| e.cares(pod)).collect();
    for extender in concerned.iter().filter(|e| !e.filter.is_empty()) {
        if nodes.is_empty() {
            break;
        }
        let filtered = match extender.filter(whole, &nodes).await {
            Ok(filtered) => filtered,
            Err(error) if extender.ignorable => {
                tracing::info!(extender = extender.url, error, "placed without the extender");
                continue;
            }
            Err(error) => return Err(error),
        };
        let kept = filtered.kept();
        for (list, resolvable) in
            [(filtered.failed_nodes, true), (filtered.failed_and_unresolvable_nodes, false)]
        {
            for (node, why) in list.into_iter().flatten() {
                verdict.refused.insert(node, (why, resolvable));
            }
        }
        nodes.retain(|node| kept.iter().any(|name| Some(name) == node.metadata.name.as_ref()));
    }
    let names = nodes.iter().filter_map(|node| node.metadata.name.clone());
    verdict.scores = names.map(|name| (name, 0)).collect();
    for extender in concerned.iter().filter(|e| !e.prioritize.is_empty()) {
        let question = extender.question(whole, &nodes);
        match extender.ask::<Vec<Priority>>(&extender.prioritize, &question).await {
            Ok(priorities) => {
                for Priority { host, score } in priorities {
                    if let Some(sum) = verdict.scores.get_mut(&host) {
                        *sum += score * extender.weight * SCORE_FACTOR;
                    }
                }
            }
            // Its opinion is welcome, and not needed.
            Err(error) => tracing::info!(extender = extender.url, error, "no priorities"),
        }
    }
    Ok(verdict)
}

impl Filtered {
    fn kept(&self) -> Vec<String> {
        if let Some(names) = &self.node_names {
            return names.clone();
        }
        let nodes = self.nodes.iter().flat_map(|nodes| nodes.items.iter().flatten());
        nodes.filter_map(|node| node.metadata.name.clone()).collect()
    }
}

impl Extender {
    async fn filter(&self, pod: &Value, nodes: &[Arc<Node>]) -> Result<Filtered, String> {
        let filtered: Filtered = self.ask(&self.filter, &self.question(pod, nodes)).await?;
        if !filtered.error.is_empty() {
            return Err(filtered.error);
        }
        let known =
            |name: &String| nodes.iter().any(|node| node.metadata.name.as_ref() == Some(name));
        match filtered.kept().iter().find(|name| !known(name)) {
            None => Ok(filtered),
            Some(name) => Err(format!(
                "extender {:?} claims a filtered node {name:?} which is not found in the input node list",
                self.url
            )),
        }
    }
}

/// Lets extenders say on which of these nodes room should be made, and who should go there; the best way is first.
/// `victims` are the objects of the pods by uid, for those that do not know the nodes.
///
/// # Errors
/// As for [`consult`].
pub async fn spare(
    extenders: &[Extender],
    pod: &Pod,
    whole: &Value,
    mut preemptions: Vec<Preemption>,
    victims: &HashMap<String, Value>,
) -> Result<Vec<Preemption>, String> {
    for extender in extenders.iter().filter(|e| !e.preempt.is_empty() && e.cares(pod)) {
        if preemptions.is_empty() {
            break;
        }
        let question = extender.whom(whole, &preemptions, victims);
        let left: Preempted = match extender.ask(&extender.preempt, &question).await {
            Ok(left) => left,
            Err(error) if extender.ignorable => {
                tracing::info!(extender = extender.url, error, "preempted without the extender");
                continue;
            }
            Err(error) => return Err(error),
        };
        left.apply(&mut preemptions);
    }
    Ok(preemptions)
}

impl Preempted {
    /// Leaves what it names, the best first.
    fn apply(&self, preemptions: &mut Vec<Preemption>) {
        preemptions.retain_mut(|preemption| {
            let nodes = self.node_name_to_meta_victims.as_ref();
            let Some(left) = nodes.and_then(|n| n.get(&preemption.node)) else { return false };
            let goes = |uid: &str| left.pods.iter().flatten().any(|victim| victim.uid == uid);
            preemption.victims.retain(|victim| goes(&victim.uid));
            preemption.violations = left.violations;
            !preemption.victims.is_empty()
        });
        preemptions.sort_by_cached_key(Preemption::cost);
    }
}

impl Extender {
    /// The question who should go.
    fn whom(
        &self,
        pod: &Value,
        preemptions: &[Preemption],
        victims: &HashMap<String, Value>,
    ) -> Value {
        let by_node = preemptions.iter().map(|preemption| {
            let uids = preemption.victims.iter().map(|victim| &victim.uid);
            let pods: Vec<Value> = if self.knows_nodes {
                uids.map(|uid| json!({"UID": uid})).collect()
            } else {
                uids.filter_map(|uid| victims.get(uid).cloned()).collect()
            };
            let violations = preemption.violations;
            (preemption.node.clone(), json!({"Pods": pods, "NumPDBViolations": violations}))
        });
        let by_node: BTreeMap<String, Value> = by_node.collect();
        let name = if self.knows_nodes { "NodeNameToMetaVictims" } else { "NodeNameToVictims" };
        json!({"Pod": pod, name: by_node})
    }
}

impl Extender {
    /// Has it bind a pod.
    ///
    /// # Errors
    /// Says why it did not.
    pub async fn bind(&self, ask: &Ask, node: &str) -> Result<(), String> {
        let question = json!({
            "PodName": ask.key.name, "PodNamespace": ask.key.namespace, "PodUID": ask.uid, "Node": node,
        });
        let bound: Bound = self.ask(&self.bind, &question).await?;
        if bound.error.is_empty() { Ok(()) } else { Err(bound.error) }
    }
}

#[cfg(test)]
mod tests {
    use client::Key;

    use super::*;
    use crate::algorithm::preemption;

    fn room(node: &str, uids: &[&str], violations: usize) -> Preemption {
        let victims = uids.iter().map(|uid| preemption::Victim::new(Key::new("ns", *uid), uid, 1));
        Preemption { node: node.to_owned(), victims: victims.collect(), violations }
    }

    #[test]
    fn all_ways_to_make_room_are_put_to_an_extender() {
        let mut ways = vec![room("a", &["1", "2"], 0), room("b", &["3"], 1)];
        let mut extender = Extender { knows_nodes: true, ..Extender::default() };
        let victims = HashMap::from([("3".to_owned(), json!({"metadata": {"uid": "3"}}))]);
        assert_eq!(
            extender.whom(&json!({}), &ways, &victims)["NodeNameToMetaVictims"],
            json!({"a": {"Pods": [{"UID": "1"}, {"UID": "2"}], "NumPDBViolations": 0},
                "b": {"Pods": [{"UID": "3"}], "NumPDBViolations": 1}})
        );
        extender.knows_nodes = false;
        let question = extender.whom(&json!({}), &ways[1..], &victims);
        assert_eq!(question["NodeNameToVictims"]["b"]["Pods"][0]["metadata"]["uid"], "3");

        let left = json!({"NodeNameToMetaVictims": {
            "a": {"Pods": [{"UID": "2"}], "NumPDBViolations": 2}, "b": {"Pods": [{"UID": "3"}]},
        }});
        serde_json::from_value::<Preempted>(left).unwrap().apply(&mut ways);
        assert_eq!(ways, [room("b", &["3"], 0), room("a", &["2"], 2)]);
        Preempted::default().apply(&mut ways);
        assert!(ways.is_empty());
    }
}
