//! Writes the Services and the Ingress of a service, and the NetworkPolicies of the project.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::names::validate_dns1035_label;
use serde_json::{Value, json};
use well_known::annotations::{ALL_PORTS, DNS_ALIASES};

use super::Scope;
use super::definitions::Network;
use super::manifest::{Owner, flag};
use super::ports::{Port, Publication};
use super::service::ServiceModel;
use crate::application::labels;

/// The ports on which the Ingress controller serves.
const INGRESS_PORTS: [u16; 2] = [80, 443];

const NETWORKING_API: &str = "networking.k8s.io/v1";

impl Network {
    /// Returns the key of the label that the network's pods have.
    pub(super) fn label(&self) -> String {
        let domain = if self.is_external { "external-network" } else { "network" };
        format!("{domain}.ironclad.io/{}", self.name)
    }

    /// Returns the peer of a NetworkPolicy that selects those pods.
    fn peer(&self, project: &str) -> Value {
        if self.is_external {
            return json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {self.label(): "true"}}});
        }
        json!({"podSelector": {"matchLabels": {labels::PROJECT: project, self.label(): "true"}}})
    }
}

/// Leaves the default protocol out.
pub(super) fn protocol_field(port: Port) -> Option<&'static str> {
    Some(port.protocol).filter(|protocol| *protocol != "TCP")
}

fn service_port(number: u16, target: Port) -> Value {
    json!({
        "name": format!("{}-{number}", target.protocol.to_lowercase()), "port": number,
        "protocol": protocol_field(target), "targetPort": (number != target.number).then_some(target.number),
    })
}

/// Returns the objects through which a service is reached.
pub(super) fn service_objects(model: &ServiceModel<'_>, scope: &Scope<'_>) -> Vec<Value> {
    let mut objects = Vec::new();
    if !model.deploy.is_one_shot {
        objects.extend(name_services(model, scope));
    }

    let public = published_ports(model);
    objects.extend(publishing_services(model, scope, &public));
    objects.extend(ingress(model, scope));

    let mut open = BTreeSet::from_iter(public.iter().map(|(port, _)| *port));
    open.extend(
        model.ports.hosts.iter().filter_map(|host| host.port.or(model.ports.main())).map(Port::tcp),
    );
    objects.extend(own_policy(model, scope, &open));
    objects
}

/// Returns the Services that give a service its names.
///
/// With a known port, it gets a stable address, which clients such as nginx need because they resolve
/// a name only once. Otherwise its name resolves to its pods.
fn name_services(model: &ServiceModel<'_>, scope: &Scope<'_>) -> Vec<Value> {
    let owner = model.owner(scope);
    let ports =
        Vec::from_iter(model.ports.known().into_iter().map(|port| service_port(port.number, port)));
    let service = |name: &str, ports: &[Value], aliases: &[&str]| {
        let annotations = json!({
            ALL_PORTS.name: (!ports.is_empty()).then_some("true"),
            DNS_ALIASES.name: (!aliases.is_empty()).then(|| aliases.join(",")),
        });

        // A single instance has no other to take its traffic, and may need to reach itself to start.
        let spec = json!({
            "selector": owner.selector(), "ports": ports, "clusterIP": ports.is_empty().then_some("None"),
            "publishNotReadyAddresses": flag(model.is_stateful() && model.deploy.replicas == 1),
        });
        owner.object(
            "v1",
            "Service",
            name,
            json!({"metadata": {"annotations": annotations}, "spec": spec}),
        )
    };

    let names = model
        .aliases
        .iter()
        .chain([&model.compose_name])
        .filter(|alias| !alias.eq_ignore_ascii_case(&model.name));
    let (valid, others): (Vec<&str>, Vec<&str>) =
        names.partition(|name| validate_dns1035_label(name).is_empty());
    let mut services = vec![service(&model.name, &ports, &others)];
    services.extend(valid.iter().map(|alias| service(alias, &ports, &[])));

    // Swarm's name for the individual pods.
    if model.deploy.is_global || model.deploy.replicas > 1 {
        services.push(service(
            &format!("{}-tasks", model.name),
            &[],
            &[&format!("tasks.{}", model.compose_name)],
        ));
    }
    services
}

fn is_ingress_port(port: Port, publication: Publication) -> bool {
    let (Publication::AllNodes(number) | Publication::OwnNode(number)) = publication else {
        return false;
    };
    port.protocol == "TCP" && INGRESS_PORTS.contains(&number)
}

/// Rejects a project that needs a port of the nodes twice. Host names need ports 80 and 443.
pub(super) fn check_node_ports(models: &[ServiceModel<'_>]) {
    let has_host_names = models.iter().any(|model| !model.ports.hosts.is_empty());
    let mut publishers = BTreeMap::new();

    for model in models {
        for (item, port, publication) in &model.ports.published {
            if has_host_names && is_ingress_port(*port, *publication) {
                if model.ports.hosts.is_empty() {
                    item.error(
                        "host names need ports 80 and 443 of the nodes. Publish another port, or \
                         give this service a host name too",
                    );
                }
            } else if let Publication::AllNodes(number) = publication
                && let Some(other) = publishers.insert((number, port.protocol), model.compose_name)
            {
                item.error(format_args!("{other} publishes port {number} too. Choose another"));
            }
        }
    }
}

/// Returns the ports that are published. A host name takes the place of ports 80 and 443.
fn published_ports(model: &ServiceModel<'_>) -> Vec<(Port, Publication)> {
    let all = model.ports.published.iter().map(|(_, port, publication)| (*port, *publication));
    all.filter(|(port, how)| model.ports.hosts.is_empty() || !is_ingress_port(*port, *how))
        .collect()
}

fn publishing_services(
    model: &ServiceModel<'_>,
    scope: &Scope<'_>,
    public: &[(Port, Publication)],
) -> Vec<Value> {
    let mut fixed = Vec::new();
    let mut chosen = Vec::new();
    for (port, publication) in public.iter().filter(|_| !model.uses_host_network()) {
        match publication {
            Publication::AllNodes(number) => fixed.push(service_port(*number, *port)),
            Publication::NodePort => chosen.push(service_port(port.number, *port)),
            Publication::OwnNode(_) => {}
        }
    }

    let owner = model.owner(scope);
    let services = [
        ("published", json!({"type": "LoadBalancer", "ports": fixed})),
        ("node-ports", json!({"type": "NodePort", "ports": chosen})),
    ];
    let service = |(suffix, mut spec): (&str, Value)| {
        spec["selector"] = owner.selector();
        owner.object("v1", "Service", &format!("{}-{suffix}", model.name), json!({"spec": spec}))
    };
    services.into_iter().filter(|(_, spec)| spec["ports"] != json!([])).map(service).collect()
}

fn ingress(model: &ServiceModel<'_>, scope: &Scope<'_>) -> Option<Value> {
    let hosts = &model.ports.hosts;
    let first = hosts.first()?;
    let Some(main_port) = model.ports.main() else {
        model.item.error(format_args!(
            "declares no port for {0}. Add it to expose, or write {0}:PORT",
            first.name
        ));
        return None;
    };

    if first.port.is_none()
        && model.ports.known().iter().filter(|port| port.protocol == "TCP").count() > 1
    {
        model.item.warn(format_args!(
            "{0} leads to port {main_port}. For another, write {0}:PORT",
            first.name
        ));
    }

    let mut names = BTreeSet::new();
    let rules = hosts.iter().filter(|host| names.insert(&host.name)).map(|host| {
        let backend = json!({"service": {"name": model.name, "port": {"number": host.port.unwrap_or(main_port)}}});
        json!({"host": host.name, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}})
    });
    let rules = Vec::from_iter(rules);

    let body = json!({
        "metadata": {"annotations": {"kubernetes.io/tls-acme": "true"}},
        "spec": {"rules": rules, "tls": [{"hosts": names, "secretName": format!("{}-tls", model.name)}]},
    });
    Some(model.owner(scope).object(NETWORKING_API, "Ingress", &model.name, body))
}

/// Opens a service's public ports, and keeps one without a route to the outside from reaching it.
fn own_policy(model: &ServiceModel<'_>, scope: &Scope<'_>, open: &BTreeSet<Port>) -> Option<Value> {
    let is_confined = model.networks.iter().all(|network| network.is_internal);
    if model.uses_host_network() || (open.is_empty() && !is_confined) {
        return None;
    }

    let ports = Vec::from_iter(
        open.iter().map(|port| json!({"port": port.number, "protocol": protocol_field(*port)})),
    );
    let owner = model.owner(scope);
    let mut spec = json!({
        "podSelector": {"matchLabels": owner.selector()},
        "policyTypes": ["Ingress", is_confined.then_some("Egress")],
        "ingress": [(!ports.is_empty()).then(|| json!({"ports": ports}))],
    });

    if is_confined && !model.networks.is_empty() {
        let peers =
            Vec::from_iter(model.networks.iter().map(|network| network.peer(owner.project)));
        spec["egress"] =
            json!([{"to": peers}, {"ports": [{"port": 53, "protocol": "UDP"}, {"port": 53}]}]);
    }
    Some(owner.object(NETWORKING_API, "NetworkPolicy", &model.name, json!({"spec": spec})))
}

/// Returns a policy for each network, which admits connections from that network only.
pub(super) fn policies(models: &[ServiceModel<'_>], scope: &Scope<'_>) -> Vec<Value> {
    let owner = Owner { project: &scope.project.name, service: None };
    let policy = |network: &Network| {
        let spec = json!({
            "podSelector": {"matchLabels": {labels::PROJECT: owner.project, network.label(): "true"}},
            "ingress": [{"from": [network.peer(owner.project)]}],
        });
        owner.object(
            NETWORKING_API,
            "NetworkPolicy",
            &format!("network-{}", network.name),
            json!({"spec": spec}),
        )
    };
    BTreeSet::from_iter(models.iter().flat_map(|model| &model.networks))
        .into_iter()
        .map(policy)
        .collect()
}
