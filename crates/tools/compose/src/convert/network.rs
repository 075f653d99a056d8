//! Writes the Services and the Ingress of a service, and the NetworkPolicies of the project.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::names::validate_dns1035_label;
use collect_btree::CollectBTree as _;
use serde_json::{Value, json};
use well_known::annotations::{ALL_PORTS, DNS_ALIASES, HOST_PORTS, SERVE_UNREADY};

use super::Scope;
use super::definitions::Network;
use super::manifest::flag;
use super::ports::{Port, Publication};
use super::service::ServiceModel;
use crate::audience::Audience;
use crate::labels;
use crate::problem::Severity;

/// The ports on which the Ingress controller serves.
const INGRESS_PORTS: [u16; 2] = [80, 443];

/// A Service with an address must list a port. Nothing listens on this one, which is `discard`.
const PLACEHOLDER_PORT: u16 = 9;

const NETWORKING_API: &str = "networking.k8s.io/v1";

/// The domain of the labels of the pods on a network that several projects share, and of the
/// namespaces that may reach another project's own network.
pub const NETWORK_MEMBER_DOMAIN: &str = "external-network.ironclad.io";

impl Network {
    /// Returns the key of the label that the network's pods have.
    pub(super) fn label(&self) -> String {
        let domain = if self.is_external { NETWORK_MEMBER_DOMAIN } else { "network.ironclad.io" };
        format!("{domain}/{}", self.name)
    }

    /// Returns the key of the label by which other projects find its pods, if it has a `name`.
    pub(super) fn public_label(&self) -> Option<String> {
        self.has_name.then(|| format!("{NETWORK_MEMBER_DOMAIN}/{}", self.docker_name))
    }

    /// Returns the peers of a NetworkPolicy that select the network's pods.
    fn peers(&self, project: &str) -> Vec<Value> {
        let member = json!({"matchLabels": {format!("{NETWORK_MEMBER_DOMAIN}/{}", self.docker_name): "true"}});
        if self.is_external {
            return vec![json!({"namespaceSelector": {}, "podSelector": member})];
        }

        // Any tenant can label a pod, but only an administrator can label a namespace.
        vec![
            json!({"podSelector": {"matchLabels": {labels::PROJECT: project, self.label(): "true"}}}),
            json!({"namespaceSelector": member, "podSelector": member}),
        ]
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
pub(super) fn service_objects(
    model: &ServiceModel<'_>,
    all: &[ServiceModel<'_>],
    scope: &Scope<'_>,
) -> Vec<Value> {
    let mut objects = Vec::new();
    if !model.deploy.is_one_shot {
        objects.extend(name_services(model, scope));
    }

    let public = published_ports(model);
    objects.extend(publishing_service(model, scope, &public));
    objects.extend(ingress(model, all, scope));

    if !model.uses_host_network() {
        objects.extend(opening_policies(model, scope, &public));
        objects.extend(confining_policy(model, scope));
    }
    objects
}

/// Returns the Services that give a service its names.
///
/// It gets a stable address, which clients such as nginx need because they resolve a name only once.
fn name_services(model: &ServiceModel<'_>, scope: &Scope<'_>) -> Vec<Value> {
    let owner = model.owner(scope);
    let mut known = model.ports.known();
    if model.deploy.is_headless && model.ports.hosts.is_empty() {
        known.clear();
    } else if known.is_empty() {
        known.insert(Port::tcp(PLACEHOLDER_PORT));
    }

    let ports = Vec::from_iter(known.into_iter().map(|port| service_port(port.number, port)));
    let service = |name: &str, ports: &[Value], aliases: &[&str]| {
        let annotations = json!({
            ALL_PORTS.name: (!ports.is_empty()).then_some("true"),
            SERVE_UNREADY.name: (!ports.is_empty()).then_some("true"),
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
    let (valid, mut others): (Vec<&str>, Vec<&str>) =
        names.partition(|name| validate_dns1035_label(name).is_empty());

    // The name of Docker's first container.
    let container_name = format!("{}-{}-1", scope.project.docker_name, model.compose_name);
    if !model.item.has("container_name") {
        others.push(&container_name);
    }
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

fn is_ingress_port(publication: &Publication<'_>) -> bool {
    publication.target.protocol == "TCP" && INGRESS_PORTS.contains(&publication.number)
}

/// Rejects a project that needs a port of the nodes, or a route, twice. Host names need ports 80 and 443.
pub(super) fn check_conflicts(models: &[ServiceModel<'_>]) {
    let has_host_names = models.iter().any(|model| !model.ports.hosts.is_empty());
    let mut publishers = BTreeMap::new();
    let mut routes = BTreeMap::new();

    for model in models {
        let name = model.compose_name;
        for publication in published_ports(model) {
            let Publication { item, target, number, .. } = publication;
            if has_host_names && is_ingress_port(publication) {
                item.error(
                    "host names need ports 80 and 443 of the nodes. Publish another port, or \
                     give this service a host name too",
                );
            } else if !publication.is_on_own_node
                && let Some((other, other_target)) =
                    publishers.insert((number, target.protocol), (name, target))
                && (other, other_target) != (name, target)
            {
                item.error(format_args!("{other} publishes port {number} too. Choose another"));
            }
        }

        for host in &model.ports.hosts {
            if let Some(other) =
                routes.insert((&host.name, &host.path), name).filter(|other| *other != name)
            {
                model.item.error(format_args!(
                    "{other} has {}{} too. Give one a path, or pass --host {other}=",
                    host.name, host.path
                ));
            }
        }
    }
}

/// Returns the ports that are published. A host name takes the place of ports 80 and 443.
pub(super) fn published_ports<'m, 'a>(model: &'m ServiceModel<'a>) -> Vec<&'m Publication<'a>> {
    if model.uses_host_network() {
        return Vec::new();
    }
    let all = model.ports.published.iter();
    all.filter(|publication| model.ports.hosts.is_empty() || !is_ingress_port(publication))
        .collect()
}

fn publishing_service(
    model: &ServiceModel<'_>,
    scope: &Scope<'_>,
    public: &[&Publication<'_>],
) -> Option<Value> {
    let mut addresses = BTreeMap::<_, BTreeSet<_>>::new();
    for publication in public.iter().filter(|publication| !publication.is_on_own_node) {
        addresses
            .entry((publication.number, publication.target))
            .or_default()
            .insert(publication.address);
    }
    if addresses.is_empty() {
        return None;
    }

    let mut ports = Vec::new();
    let mut limits = vec!["*".to_owned()];
    for ((number, target), addresses) in addresses {
        let port = service_port(number, target);
        if !addresses.contains(&None) {
            let name = port["name"].as_str()?;
            limits.extend(addresses.iter().flatten().map(|address| format!("{name}={address}")));
        }
        ports.push(port);
    }

    let owner = model.owner(scope);
    let body = json!({
            "metadata": {"annotations": {HOST_PORTS.name: limits.join(","), SERVE_UNREADY.name: "true"}},
            "spec": {
                "type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ipFamilyPolicy": "PreferDualStack",
                "selector": owner.selector(), "ports": ports,
            },
    });
    Some(owner.object("v1", "Service", &format!("{}-published", model.name), body))
}

fn ingress(model: &ServiceModel<'_>, all: &[ServiceModel<'_>], scope: &Scope<'_>) -> Option<Value> {
    let hosts = &model.ports.hosts;
    let first = hosts.first()?;
    let Some(main_port) = model.ports.main() else {
        // An image that has not been read may expose one.
        let severity = if scope.image_of(model.compose_name).is_some() {
            Severity::Error
        } else {
            Severity::Warning
        };
        model.item.report(
            severity,
            format_args!(
                "declares no port for {0}. Add it to expose, or write {0}:PORT",
                first.name
            ),
        );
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

    let mut routes = BTreeMap::<_, BTreeMap<_, _>>::new();
    for host in hosts {
        let backend = json!({"service": {"name": model.name, "port": {"number": host.port.unwrap_or(main_port)}}});
        let path = json!({"path": host.path, "pathType": "Prefix", "backend": backend});
        routes.entry(&host.name).or_default().insert(&host.path, path);
    }
    let rules = Vec::from_iter(routes.iter().map(
        |(name, paths)| json!({"host": name, "http": {"paths": Vec::from_iter(paths.values())}}),
    ));
    let mut body = json!({"spec": {"rules": rules}});

    // Of the services that share a host name, the one with the first path orders the certificate.
    let orders_certificate = |name: &&String| {
        let sharers =
            all.iter().flat_map(|other| &other.ports.hosts).filter(|host| host.name == **name);
        sharers.min_by_key(|host| &host.path).is_some_and(|host| host.service == model.compose_name)
    };
    let names = Vec::from_iter(routes.into_keys().filter(orders_certificate));
    if !names.is_empty() {
        body["metadata"]["annotations"]["kubernetes.io/tls-acme"] = "true".into();
        body["spec"]["tls"] =
            json!([{"hosts": names, "secretName": format!("{}-tls", model.name)}]);
    }
    Some(model.owner(scope).object(NETWORKING_API, "Ingress", &model.name, body))
}

/// Opens a service's routed and published ports, with one policy for each audience.
fn opening_policies(
    model: &ServiceModel<'_>,
    scope: &Scope<'_>,
    public: &[&Publication<'_>],
) -> Vec<Value> {
    let mut open = BTreeMap::from([(Audience::Everyone, model.ports.routed())]);
    for publication in public {
        open.entry(Audience::of(publication.address)).or_default().insert(publication.target);
    }

    open.retain(|_, ports| !ports.is_empty());
    open.iter().map(|(audience, ports)| opening_policy(model, scope, *audience, ports)).collect()
}

/// Other ports or peers get another name, so that both policies exist during an update.
fn opening_policy(
    model: &ServiceModel<'_>,
    scope: &Scope<'_>,
    audience: Audience,
    open: &BTreeSet<Port>,
) -> Value {
    let ports = Value::from_iter(
        open.iter().map(|port| json!({"port": port.number, "protocol": protocol_field(*port)})),
    );
    let peers = audience.peers().map(|peers| json!(peers));
    let contents = String::from_iter([&ports].into_iter().chain(&peers).map(Value::to_string));
    let name = format!("{}-ports-{:.6}", model.name, oci::Digest::of(contents.as_bytes()).hex());

    let owner = model.owner(scope);
    let rule = json!({"from": peers, "ports": ports});
    let spec = json!({"podSelector": {"matchLabels": owner.selector()}, "ingress": [rule]});
    owner.object(NETWORKING_API, "NetworkPolicy", &name, json!({"spec": spec}))
}

/// Keeps a service without a route to the outside from reaching it, also in `run`.
fn confining_policy(model: &ServiceModel<'_>, scope: &Scope<'_>) -> Option<Value> {
    if !model.is_confined() {
        return None;
    }

    let owner = model.owner(scope);
    let selector = json!({labels::PROJECT: owner.project, labels::COMPONENT: model.name});
    let mut spec =
        json!({"podSelector": {"matchLabels": selector}, "policyTypes": ["Ingress", "Egress"]});
    if !model.networks.is_empty() {
        let peers =
            Vec::from_iter(model.networks.iter().flat_map(|network| network.peers(owner.project)));
        spec["egress"] =
            json!([{"to": peers}, {"ports": [{"port": 53, "protocol": "UDP"}, {"port": 53}]}]);
    }
    Some(owner.object(
        NETWORKING_API,
        "NetworkPolicy",
        &format!("{}-internal", model.name),
        json!({"spec": spec}),
    ))
}

/// Returns a policy for each network, which admits connections from that network only.
pub(super) fn policies(models: &[ServiceModel<'_>], scope: &Scope<'_>) -> Vec<Value> {
    let owner = scope.definitions.owner();
    let policy = |network: &Network| {
        let spec = json!({
            "podSelector": {"matchLabels": {labels::PROJECT: owner.project, network.label(): "true"}},
            "ingress": [{"from": network.peers(owner.project)}],
        });
        owner.object(
            NETWORKING_API,
            "NetworkPolicy",
            &format!("network-{}", network.name),
            json!({"spec": spec}),
        )
    };
    models.iter().flat_map(|model| &model.networks).collect_set().into_iter().map(policy).collect()
}
