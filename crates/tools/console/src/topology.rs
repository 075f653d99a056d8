//! Links the objects of a namespace from Ingress to pod, and rolls their health up along the links.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use collect_btree::CollectBTree as _;
use component_helpers::label_selector::Labels;
use k8s_openapi::api::core::v1::Service;

use crate::health::{Health, Status};
use crate::object::{Items as _, Object, Typed};
use crate::problems::ProblemIndex;
use crate::references::references;

/// The objects to link.
#[derive(Default)]
pub(crate) struct Inventory<'a> {
    /// Ingresses, and the routes of the Gateway API.
    pub(crate) ingresses: Vec<&'a Object>,
    /// `None` if the Services could not be read.
    pub(crate) services: Option<Vec<&'a Object>>,
    /// Deployments, ReplicaSets, Jobs and the other controllers of pods.
    pub(crate) controllers: Vec<&'a Object>,
    pub(crate) pods: Vec<&'a Object>,
    pub(crate) nodes: Vec<&'a Object>,
    pub(crate) problems: ProblemIndex,
}

/// An object with its rolled-up status.
#[derive(Clone)]
pub(crate) struct Vertex<'a> {
    pub(crate) object: &'a Object,
    pub(crate) status: Status,
    /// The UIDs of the Services of an Ingress, or of the workloads of a Service.
    pub(crate) targets: BTreeSet<&'a str>,
}

impl<'a> Vertex<'a> {
    pub(crate) fn new(object: &'a Object) -> Self {
        let status = object.status.clone().unwrap_or_else(|| Health::Inactive.with("Unknown"));
        Self { object, status, targets: BTreeSet::new() }
    }

    fn uid(&self) -> &'a str {
        &self.object.uid
    }
}

/// A top-level controller with its pods. A pod without a known controller is its own workload.
pub(crate) struct Workload<'a> {
    pub(crate) vertex: Vertex<'a>,
    /// The pods by the UID of their direct controller.
    pub(crate) groups: BTreeMap<&'a str, PodGroup<'a>>,
}

impl<'a> Workload<'a> {
    pub(crate) fn pods(&self) -> impl Iterator<Item = &Vertex<'a>> {
        self.groups.values().flat_map(|group| &group.pods)
    }
}

#[derive(Default)]
pub(crate) struct PodGroup<'a> {
    /// The ReplicaSet or Job between the workload and these pods.
    pub(crate) controller: Option<&'a Object>,
    pub(crate) pods: Vec<Vertex<'a>>,
}

/// Objects that are linked to each other, and to nothing else except nodes.
#[derive(Default)]
pub(crate) struct Application<'a> {
    pub(crate) ingresses: Vec<Vertex<'a>>,
    pub(crate) services: Vec<Vertex<'a>>,
    pub(crate) workloads: Vec<Workload<'a>>,
}

impl<'a> Application<'a> {
    pub(crate) fn vertices(&self) -> impl Iterator<Item = &Vertex<'a>> {
        let workloads = self.workloads.iter().map(|workload| &workload.vertex);
        self.ingresses.iter().chain(&self.services).chain(workloads)
    }

    fn show_problems(&mut self, problems: &ProblemIndex) {
        let workloads = self.workloads.iter_mut().map(|workload| &mut workload.vertex);
        for vertex in self.ingresses.iter_mut().chain(&mut self.services).chain(workloads) {
            if let Some(status) = problems.worse_status(vertex.object, vertex.status.health) {
                vertex.status = status;
            }
        }
    }
}

/// Returns the applications in an order that does not depend on health, so that the map stays
/// still.
pub(crate) fn build<'a>(inventory: &Inventory<'a>) -> Vec<Application<'a>> {
    let workloads = build_workloads(inventory);

    let index = LabelIndex::new(&workloads);
    let services: Vec<Vertex> =
        inventory.services.iter().flatten().map(|service| link_service(service, &index)).collect();

    let by_name = services.iter().map(|service| (service.object.name.as_str(), service)).collect();
    let link = |ingress: &&'a Object| match inventory.services {
        Some(_) => link_ingress(ingress, &by_name),
        None => Vertex::new(ingress),
    };
    let ingresses = inventory.ingresses.iter().map(link).collect();

    let mut all = Application { ingresses, services, workloads };
    all.show_problems(&inventory.problems);
    split_connected(all)
}

/// Groups the pods under their top-level controllers.
pub(crate) fn build_workloads<'a>(inventory: &Inventory<'a>) -> Vec<Workload<'a>> {
    let controllers: HashMap<&str, &Object> =
        inventory.controllers.iter().map(|object| (object.uid.as_str(), *object)).collect();
    let controller_of = |object: &Object| controllers.get(object.controller_uid()?).copied();
    let failed_nodes = inventory.nodes.iter().filter(|node| node.health() == Health::Failing);
    let failed_nodes: HashSet<&str> = failed_nodes.map(|node| node.name.as_str()).collect();

    let new_workload = |object| Workload { vertex: Vertex::new(object), groups: BTreeMap::new() };
    let mut workloads = BTreeMap::new();
    for &object in inventory.controllers.iter().filter(|object| controller_of(object).is_none()) {
        workloads.insert((&object.name, &object.uid), new_workload(object));
    }

    for &pod in &inventory.pods {
        // The status of a pod on a failed node is out of date.
        let mut vertex = Vertex::new(pod);
        if vertex.status.health != Health::Inactive && failed_nodes.contains(pod.node_name()) {
            vertex.status = Health::Failing.with("Node not ready");
        }

        let parent = controller_of(pod).unwrap_or(pod);
        let root = controller_of(parent).unwrap_or(parent);
        let workload =
            workloads.entry((&root.name, &root.uid)).or_insert_with(|| new_workload(root));

        let group = workload.groups.entry(&parent.uid).or_default();
        group.controller = (parent.uid != root.uid).then_some(parent);
        group.pods.push(vertex);
    }

    workloads.into_values().map(roll_up_pods).collect()
}

/// Lowers the health of a workload that has unhealthy pods.
fn roll_up_pods(mut workload: Workload<'_>) -> Workload<'_> {
    let own = workload.vertex.status.health;
    let rolled_up = match workload.vertex.object.kind() {
        _ if own == Health::Inactive => own,
        // Only the latest run counts, and its failed attempts do not once it has completed.
        "CronJob" => {
            let latest =
                workload.groups.values().max_by_key(|run| run.controller.map(Object::created));
            let latest = latest
                .filter(|run| run.controller.is_some_and(|job| job.health() != Health::Inactive));
            combine(latest.iter().flat_map(|run| &run.pods).map(|pod| pod.status.health))
        }
        _ => combine(
            workload.pods().filter(|pod| !pod.object.has_terminated()).map(|pod| pod.status.health),
        ),
    };

    workload.vertex.status.health = own.max(rolled_up);
    workload
}

/// Returns the health of a set of replicas or backends. It is only degraded while one works.
fn combine(parts: impl Iterator<Item = Health>) -> Health {
    let parts: BTreeSet<Health> = parts.collect_set();
    match parts.last() {
        Some(Health::Failing) if parts.contains(&Health::Healthy) => Health::Degraded,
        worst => worst.copied().unwrap_or(Health::Inactive),
    }
}

/// A pod or pod template that a Service may select.
#[derive(Clone, Copy)]
struct Backend<'a> {
    workload_uid: &'a str,
    labels: &'a Labels,
    /// `Inactive` for a template, which links a workload that has no pods.
    health: Health,
}

/// Backends by label name and value, so that a Service is not compared with every pod.
struct LabelIndex<'a>(HashMap<(&'a String, &'a String), Vec<Backend<'a>>>);

impl<'a> LabelIndex<'a> {
    fn new(workloads: &[Workload<'a>]) -> Self {
        let mut index: HashMap<_, Vec<_>> = HashMap::new();
        for workload in workloads {
            let pods = workload.pods().filter(|pod| !pod.object.has_terminated());
            let template = workload.vertex.object.pod_template().map(|_| workload.vertex.object);
            let template = template.map(|object| (object, Health::Inactive));

            for (pod, health) in pods.map(|pod| (pod.object, pod.status.health)).chain(template) {
                let Some(labels) = pod.pod_labels() else { continue };
                let backend = Backend { workload_uid: workload.vertex.uid(), labels, health };
                for label in labels {
                    index.entry(label).or_default().push(backend);
                }
            }
        }

        Self(index)
    }

    fn select(&self, selector: &'a Labels) -> Vec<Backend<'a>> {
        let candidates = selector.iter().filter_map(|label| self.0.get(&label));
        let mut backends = candidates.min_by_key(|list| list.len()).cloned().unwrap_or_default();

        backends.retain(|backend| {
            selector.iter().all(|(name, value)| backend.labels.get(name) == Some(value))
        });
        backends
    }
}

fn link_service<'a>(service: &'a Object, index: &LabelIndex<'a>) -> Vertex<'a> {
    let spec = service.get::<Service>().and_then(|service| service.spec.as_ref());
    let alias = spec.filter(|spec| spec.type_.as_deref() == Some("ExternalName"));
    let alias = alias.and_then(|spec| spec.external_name.as_deref());
    let selector = spec.and_then(|spec| spec.selector.as_ref()).filter(|labels| !labels.is_empty());

    let (Some(selector), None) = (selector, alias) else {
        let status = Health::Inactive.with(alias.unwrap_or("No selector"));
        return Vertex { status, ..Vertex::new(service) };
    };

    let backends = index.select(selector);
    let pods = backends.iter().map(|pod| pod.health).filter(|health| *health != Health::Inactive);
    let ready = pods.clone().filter(|health| *health == Health::Healthy).count();
    let health = combine(pods.clone());

    let status = if ready == 0 && health != Health::Progressing {
        Health::Failing.with("No endpoints")
    } else {
        health.with(format!("{ready}/{} endpoints", pods.count()))
    };
    Vertex {
        object: service,
        status,
        targets: backends.iter().map(|backend| backend.workload_uid).collect_set(),
    }
}

fn link_ingress<'a>(ingress: &'a Object, services: &HashMap<&str, &Vertex<'a>>) -> Vertex<'a> {
    // The map shows one namespace.
    let backends = references(ingress).into_iter().filter(|reference| {
        reference.kind == "Service" && reference.namespace == ingress.namespace
    });
    let names: Vec<&str> = backends.map(|reference| reference.name).collect();

    let health_of =
        |name| services.get(name).map_or(Health::Failing, |service| service.status.health);
    let health = combine(names.iter().copied().map(health_of));
    let host = match ingress.typed() {
        Typed::Ingress(ingress) => {
            let mut rules = ingress.spec.iter().flat_map(|spec| spec.rules.items());
            rules.find_map(|rule| rule.host.as_ref())
        }
        Typed::GatewayRoute(route) => route.spec.hostnames.first(),
        _ => None,
    };
    let status = match names.iter().find(|name| !services.contains_key(**name)) {
        Some(missing) => health.with(format!("No Service {missing}")),
        None => health.with(host.map_or("Any host", String::as_str)),
    };

    let targets = names.iter().filter_map(|name| Some(services.get(name)?.uid())).collect_set();
    Vertex { object: ingress, status, targets }
}

/// Splits a graph into its connected components.
fn split_connected(all: Application<'_>) -> Vec<Application<'_>> {
    let mut neighbors: HashMap<&str, Vec<&str>> = HashMap::new();
    for vertex in all.vertices() {
        for target in &vertex.targets {
            neighbors.entry(vertex.uid()).or_default().push(target);
            neighbors.entry(target).or_default().push(vertex.uid());
        }
    }

    // A component's number is the position of its first vertex.
    let mut component = HashMap::new();
    for (position, vertex) in all.vertices().enumerate() {
        let mut pending = vec![vertex.uid()];
        while let Some(uid) = pending.pop() {
            component.entry(uid).or_insert(position);
            pending.extend(neighbors.remove(uid).unwrap_or_default());
        }
    }

    let mut applications: BTreeMap<usize, Application> = BTreeMap::new();
    for ingress in all.ingresses {
        applications.entry(component[ingress.uid()]).or_default().ingresses.push(ingress);
    }
    for service in all.services {
        applications.entry(component[service.uid()]).or_default().services.push(service);
    }
    for workload in all.workloads {
        applications.entry(component[workload.vertex.uid()]).or_default().workloads.push(workload);
    }

    applications.into_values().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Health::*;
    use super::*;

    fn object(kind: &str, name: &str, owner: &str, spec: serde_json::Value) -> Object {
        let api_version = match kind {
            "Ingress" => "networking.k8s.io/v1",
            "Deployment" | "ReplicaSet" => "apps/v1",
            _ => "v1",
        };
        let value = json!({"apiVersion": api_version, "kind": kind, "spec": spec, "metadata": {
            "name": name, "uid": name, "labels": {"app": "web"},
            "ownerReferences": [{"uid": owner, "controller": true}],
        }});
        let mut object = Object::from_yaml(&value.to_string());
        object.status = Some(Healthy.with(""));
        object
    }

    /// Returns the health of each application's vertices, for a Deployment with pods on two nodes.
    fn health_with(selector: &serde_json::Value, nodes: [Health; 2]) -> Vec<Vec<Health>> {
        let ingress =
            object("Ingress", "ing", "", json!({"defaultBackend": {"service": {"name": "svc"}}}));
        let service = object("Service", "svc", "", json!({"selector": selector}));
        let deployment = object("Deployment", "deploy", "", json!({}));
        let replica_set = object("ReplicaSet", "rs", "deploy", json!({}));
        let pods = [0, 1]
            .map(|i| object("Pod", &format!("p{i}"), "rs", json!({"nodeName": format!("n{i}")})));
        let nodes = [0, 1].map(|i| {
            let mut node = object("Node", &format!("n{i}"), "", json!({}));
            node.status = Some(nodes[i].with(""));
            node
        });

        let applications = build(&Inventory {
            ingresses: vec![&ingress],
            problems: ProblemIndex::default(),
            services: Some(vec![&service]),
            controllers: vec![&deployment, &replica_set],
            pods: pods.iter().collect(),
            nodes: nodes.iter().collect(),
        });
        applications
            .iter()
            .map(|app| app.vertices().map(|vertex| vertex.status.health).collect())
            .collect()
    }

    #[test]
    fn node_failure_rolls_up_to_the_ingress() {
        let selector = json!({"app": "web"});

        assert_eq!(health_with(&selector, [Healthy, Degraded]), [[Healthy; 3]]);
        assert_eq!(health_with(&selector, [Healthy, Failing]), [[Degraded; 3]]);
        assert_eq!(health_with(&selector, [Failing, Failing]), [[Failing; 3]]);
    }

    #[test]
    fn ready_objects_show_their_most_severe_problem() {
        let ingress = object("Ingress", "web", "", json!({}));
        let deployments = ["web", "worker"].map(|name| object("Deployment", name, "", json!({})));
        let problems = json!([
            {"severity": "Failing", "reason": "ServerErrors", "root": {"group": "apps", "kind": "Deployment", "name": "web"},
                "affected": [{"group": "networking.k8s.io", "kind": "Ingress", "name": "web"}]},
            {"severity": "Degraded", "reason": "CertificateExpiring", "root": {"group": "networking.k8s.io", "kind": "Ingress", "name": "web"}},
            {"severity": "Failing", "root": {"group": "apps", "kind": "Deployment", "namespace": "other", "name": "worker"}},
        ]);

        let applications = build(&Inventory {
            ingresses: vec![&ingress],
            controllers: deployments.iter().collect(),
            problems: ProblemIndex::new(serde_json::from_value(problems).unwrap()),
            ..Inventory::default()
        });

        let vertices = applications.iter().flat_map(Application::vertices);
        assert_eq!(
            Vec::from_iter(vertices.map(|vertex| vertex.status.clone())),
            [Failing.with("ServerErrors"), Failing.with("ServerErrors"), Healthy.with("")]
        );
    }

    #[test]
    fn service_with_a_partly_matching_selector_is_not_linked() {
        let selector = json!({"app": "web", "tier": "front"});

        assert_eq!(health_with(&selector, [Healthy; 2]), [vec![Failing, Failing], vec![Healthy]]);
    }
}
