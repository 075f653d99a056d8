//! Resolves a host name to a Service, as a pod's resolver and the cluster DNS server would.

use std::net::IpAddr;
use std::rc::Rc;

use component_helpers::dns_policy::PodDnsType;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Pod, PodSpec, Service, ServiceSpec};
use serde_json::json;
use well_known::annotations::DNS_ALIASES;
use well_known::dns_hosts;

use crate::cluster::{CachedCluster, Lookup};
use crate::command;
use crate::finding::{Assessment, Finding, Health};
use crate::object::{GroupKind, Labels, Object, ObjectRef, has_labels};
use crate::rules::missing;
use crate::rules::template::TemplateOwner;
use crate::text;

/// Maximum number of ExternalName Services that are followed.
const MAX_ALIASES: usize = 8;

/// Top-level domains, which are more likely than a namespace of the same name.
const PUBLIC_SUFFIXES: [&str; 8] =
    ["com", "org", "net", "io", "example", "internal", "local", "lan"];

pub(super) struct Resolution {
    pub(super) result: Assessment,
    /// `None` if the trace cannot continue.
    pub(super) service: Option<Rc<Object>>,
}

impl Resolution {
    fn failed(host: &str, findings: impl IntoIterator<Item = Finding>) -> Self {
        Self {
            result: Assessment::new(format!("{host} does not resolve"), findings),
            service: None,
        }
    }

    fn unknown(detail: String) -> Self {
        Self { result: Assessment::unknown(detail), service: None }
    }
}

pub(super) fn resolve(cluster: &CachedCluster, pod: &Object, host: &str) -> Resolution {
    if let Ok(address) = host.parse() {
        return find_cluster_ip(cluster, pod, address);
    }

    let mut name = host.to_lowercase();
    if let Some(resolution) = host_alias(cluster, pod, &name) {
        return resolution;
    }

    for _ in 0..MAX_ALIASES {
        let service = match find_service(cluster, pod, &name) {
            Ok(service) => service,
            Err(resolution) => return *resolution,
        };
        let reference = &service.reference;

        let resolver_findings = check_resolver(cluster, pod, host);
        if !resolver_findings.is_empty() {
            return Resolution::failed(host, resolver_findings);
        }

        let spec: ServiceSpec = service.spec();
        if let Some(alias) =
            spec.external_name.filter(|_| spec.type_.as_deref() == Some("ExternalName"))
        {
            if let Some(finding) = check_external_name(cluster, &service, &alias) {
                return Resolution::failed(host, [finding]);
            }

            // The target of a CNAME record is absolute.
            name = format!("{}.", alias.trim_end_matches('.'));
            continue;
        }

        let addresses = match spec.cluster_ip.as_deref() {
            Some("None") => "the addresses of the pods".to_owned(),
            _ => text::list(spec.cluster_ips.iter().flatten()),
        };
        let detail = format!(
            "{host} resolves to {addresses} (Service {}/{})",
            reference.namespace, reference.name
        );
        return Resolution { result: Assessment::healthy(detail), service: Some(service) };
    }

    Resolution::unknown(format!("{host} is in a loop of ExternalName Services"))
}

/// Returns the Service that a name leads to, or else the end of the trace.
fn find_service(
    cluster: &CachedCluster,
    pod: &Object,
    name: &str,
) -> Result<Rc<Object>, Box<Resolution>> {
    let reference = service_of(cluster, name, pod.namespace());
    match reference.as_ref().map(|reference| cluster.get(reference)) {
        Some(Lookup::Found(service)) => return Ok(service),
        Some(Lookup::Unreadable) => {
            return Err(Resolution::unknown(format!("the Service of {name} cannot be read")).into());
        }
        Some(Lookup::Missing) | None => {}
    }

    if let Some(service) = aliased_service(cluster, pod, name) {
        return Ok(service);
    }

    if let Some(result) = pod_name(cluster, pod, name) {
        return result.map_err(|findings| Resolution::failed(name, findings).into());
    }

    let finding = match &reference {
        _ if is_other_name(cluster, pod, name) => None,
        Some(reference) => unresolved(cluster, pod, name, reference),
        None => full_name(cluster, name, pod.namespace()).map(|full_name| {
            let owner = TemplateOwner::of(cluster, pod);
            let cause =
                format!("{name} is not a Service's DNS name; the right form is {full_name}.");
            Finding::new("NameMalformed", &owner.reference, cause)
                .fixes([owner.edit(format!("Connect to {full_name}"))])
        }),
    };
    Err(Box::new(match finding {
        Some(finding) => Resolution::failed(name, [finding]),
        None => Resolution::unknown(format!("{name} is not the name of a Service in this cluster")),
    }))
}

/// Returns the Service that has an alias with this name, in the pod's namespace or in the one that
/// the name ends with.
fn aliased_service(cluster: &CachedCluster, pod: &Object, name: &str) -> Option<Rc<Object>> {
    // An alias can have dots, so any of them may be the one before the namespace.
    let mut splits = name.match_indices('.').map(|(index, _)| index).chain([name.len()]).rev();
    splits.find_map(|index| {
        let (alias, suffix) = name.split_at(index);
        let namespace = service_of(cluster, &format!("alias{suffix}"), pod.namespace())?.namespace;

        let services = cluster.list_if_allowed(&GroupKind::of::<Service>(), &namespace);
        services.into_iter().find(|service| {
            DNS_ALIASES.get(&**service).iter().flatten().any(|own| own.eq_ignore_ascii_case(alias))
        })
    })
}

/// Returns whether the pod's own host name, a node or a host entry has this name.
fn is_other_name(cluster: &CachedCluster, pod: &Object, name: &str) -> bool {
    let maps = cluster.list_if_allowed(&GroupKind::of::<ConfigMap>(), dns_hosts::NAMESPACE);
    let config_map = maps.iter().find(|map| map.name() == dns_hosts::CONFIG_MAP);
    let files: Labels = config_map.map(|map| map.field(&["data"])).unwrap_or_default();
    let lines = files.values().flat_map(|text| text.lines());
    let mut entries = lines.filter_map(dns_hosts::parse_line).flatten();

    name == pod.name()
        || name == pod.field::<String>(&["spec", "hostname"])
        || entries.any(|(host, _)| host == name.trim_end_matches('.'))
        || cluster.exists_if_allowed(&ObjectRef::new::<Node>("", name))
}

/// Resolves a name that the pod's `/etc/hosts` has.
fn host_alias(cluster: &CachedCluster, pod: &Object, name: &str) -> Option<Resolution> {
    let mut aliases = pod.spec::<PodSpec>().host_aliases?.into_iter();
    let address =
        aliases.find(|alias| alias.hostnames.iter().flatten().any(|hostname| hostname == name))?.ip;
    let detail = format!("hostAliases maps {name} to {address}");

    let service = service_of(cluster, name, pod.namespace())
        .and_then(|reference| cluster.get(&reference).found());
    let Some(service) = service else { return Some(Resolution::unknown(detail)) };
    if service.field::<String>(&["spec", "clusterIP"]) == address {
        return None;
    }

    let owner = TemplateOwner::of(cluster, pod);
    let cause = format!("The pod's {detail}, which overrides {}.", service.reference);
    let finding = Finding::new("HostAliasOverridesService", &owner.reference, cause)
        .fixes([owner.edit("Remove the entry from hostAliases")]);
    Some(Resolution { result: Assessment::new(detail, [finding]), service: None })
}

/// Checks a name such as `db-0.db`, which a pod has under a headless Service. Returns `None` if the
/// name does not have that form.
fn pod_name(
    cluster: &CachedCluster,
    client: &Object,
    name: &str,
) -> Option<Result<Rc<Object>, Vec<Finding>>> {
    let (hostname, domain) = name.split_once('.')?;
    let reference = service_of(cluster, domain, client.namespace())?;
    let service = cluster.get(&reference).found();

    let pods = cluster.list_if_allowed(&GroupKind::of::<Pod>(), &reference.namespace);
    if let Some(address) = dns_hosts::parse_dashed_ip(hostname) {
        let pod = pods
            .iter()
            .find(|pod| pod.field::<Option<IpAddr>>(&["status", "podIP"]) == Some(address))?;
        return service.filter(|service| is_named_by_address(pod, service)).map(Ok);
    }

    let has_name = |pod: &&Rc<Object>| {
        pod.name() == hostname || pod.field::<String>(&["spec", "hostname"]) == hostname
    };
    let Some(pod) = pods.iter().find(has_name) else {
        let is_ordinal = hostname.rsplit_once('-')?.1.parse::<u32>().is_ok();
        let cause = format!("{name} does not resolve, because there is no pod {hostname:?} yet.");
        let finding = Finding::new("PodHasNoDNSName", &reference, cause).advice(
            "Check the StatefulSet's replicas. With podManagementPolicy OrderedReady, a \
                 pod is created only once the earlier ones are ready",
        );
        return (is_ordinal && service.is_some() && !pods.is_empty()).then_some(Err(vec![finding]));
    };

    let findings = match &service {
        Some(service) => check_pod_record(cluster, client, pod, service),
        None if cluster.get(&reference).is_missing() => {
            let finding = missing::not_found(cluster, &reference);
            vec![finding.advice("Create it with clusterIP: None, so that the pods get DNS names")]
        }
        None => return None,
    };
    Some(service.filter(|_| findings.is_empty()).ok_or(findings))
}

/// Returns whether a pod is a ready endpoint of the Service, and has no host name there.
fn is_named_by_address(pod: &Object, service: &Object) -> bool {
    let selector = service.spec::<ServiceSpec>().selector;
    selector.is_some_and(|selector| has_labels(&pod.metadata.labels, &selector))
        && pod.is_ready()
        && pod.field::<String>(&["spec", "subdomain"]) != service.name()
}

fn check_pod_record(
    cluster: &CachedCluster,
    client: &Object,
    pod: &Object,
    service: &Object,
) -> Vec<Finding> {
    let this = &service.reference;
    let spec: ServiceSpec = service.spec();
    let owner = TemplateOwner::of(cluster, pod).reference;
    let subdomain: String = pod.field(&["spec", "subdomain"]);

    let finding = |root: &ObjectRef, problem: String| {
        let cause = format!("The pods of {owner} have no DNS names under {this}: {problem}.");
        Finding::new("PodHasNoDNSName", root, cause)
    };

    vec![if subdomain != service.name() {
        let field = if owner.kind.kind == "StatefulSet" { "serviceName" } else { "subdomain" };
        finding(&owner, format!("its {field} is {subdomain:?}"))
            .advice(format!("Recreate it with the {field} {:?}", service.name()))
    } else if spec.cluster_ip.as_deref() != Some("None") {
        finding(this, "it is not headless".to_owned()).advice("Recreate it with clusterIP: None")
    } else if !spec.selector.is_some_and(|selector| has_labels(&pod.metadata.labels, &selector)) {
        finding(this, "its selector does not match them".to_owned())
            .fix("Correct the selector", command::edit(this))
    } else if pod.is_ready() || spec.publish_not_ready_addresses == Some(true) {
        return Vec::new();
    } else if TemplateOwner::of(cluster, client).reference == owner {
        let patch = command::patch(this, &json!({"spec": {"publishNotReadyAddresses": true}}));
        finding(this, "it lists only ready pods, and they wait for each other".to_owned())
            .fix("Set publishNotReadyAddresses", patch)
    } else {
        return cluster.follow(&pod.reference);
    }]
}

/// Explains the name of a Service that does not exist, unless it may be outside the cluster.
fn unresolved(
    cluster: &CachedCluster,
    pod: &Object,
    host: &str,
    service: &ObjectRef,
) -> Option<Finding> {
    let owner = TemplateOwner::of(cluster, pod);
    let finding = |reason, problem: String, fix: String| {
        let cause = format!("{} cannot resolve {host:?}, because {problem}.", owner.reference);
        Some(Finding::new(reason, &owner.reference, cause).fixes([owner.edit(fix)]))
    };

    let all = cluster.list_if_allowed(&service.kind, "");
    let mut others = Vec::from_iter(
        all.iter().filter(|other| other.name() == service.name).map(|other| other.namespace()),
    );
    let similar = text::near_miss(&service.namespace, others.iter().copied());

    // A name such as `example.com` has the form of a Service in the namespace `com`.
    let namespace = ObjectRef::new::<Namespace>("", &service.namespace);
    let is_external = PUBLIC_SUFFIXES.contains(&service.namespace.as_str()) || others.is_empty();
    if host.contains('.')
        && !host.contains(".svc")
        && is_external
        && !cluster.exists_if_allowed(&namespace)
    {
        return None;
    }

    let peers = cluster.list_if_allowed(&service.kind, &service.namespace);
    let peers = peers.iter().filter(|peer| {
        let selector = peer.spec::<ServiceSpec>().selector;
        !selector.is_some_and(|selector| has_labels(&pod.metadata.labels, &selector))
    });
    if let Some(name) = text::near_miss(&service.name, peers.map(|peer| peer.name())) {
        let fix = format!("Did you mean {name:?}? If so, correct the name");
        return finding("NameMisspelled", format!("the Service is called {name:?}"), fix);
    }

    let workloads = ["Deployment", "StatefulSet"].map(|kind| GroupKind::new("apps", kind));
    let mut workloads = workloads.iter().map(|kind| kind.named(&service.namespace, &service.name));
    if let Some(workload) = workloads.find(|workload| cluster.exists_if_allowed(workload)) {
        let finding =
            missing::finding(service).spec(format!("{workload} has no DNS name without it"));
        return Some(finding.fixes([missing::create(service)]));
    }

    if host.contains('.')
        && let Some(similar) = similar
    {
        others = vec![similar];
    }
    match others[..] {
        [] => Some(
            missing::not_found(cluster, service)
                .advice(
                    "Correct the name. For a Service in another namespace, write NAME.NAMESPACE",
                )
                .fixes([missing::create(service)]),
        ),
        [only] => finding(
            "NameInOtherNamespace",
            format!("that Service is in namespace {only:?}"),
            format!("Connect to {}.{only}", service.name),
        ),
        _ => finding(
            "NameInOtherNamespace",
            format!("that Service exists only in other namespaces: {}", text::list(others)),
            format!("Connect to {}.NAMESPACE", service.name),
        ),
    }
}

/// Returns the full name of the Service that a name such as `db.shop.cluster.local` stands for.
fn full_name(cluster: &CachedCluster, name: &str, namespace: &str) -> Option<String> {
    let labels = Vec::from_iter(name.trim_end_matches('.').split('.'));
    let (service, rest) = labels.split_first()?;
    let is_internal = rest.len() < 2 || rest.iter().any(|label| ["svc", "cluster"].contains(label));

    let namespace =
        rest.first().filter(|label| !["svc", "cluster"].contains(label)).unwrap_or(&namespace);
    let exists =
        is_internal && cluster.exists_if_allowed(&ObjectRef::new::<Service>(namespace, service));
    let domain = cluster_domain(cluster).unwrap_or("cluster.local".to_owned());

    let full_name = format!("{service}.{namespace}.svc.{domain}");
    (exists && full_name != labels.join(".")).then_some(full_name)
}

/// Checks that the target of an ExternalName Service is a name that resolves without search
/// domains.
pub(super) fn check_external_name(
    cluster: &CachedCluster,
    service: &Object,
    target: &str,
) -> Option<Finding> {
    let this = &service.reference;
    if target.parse::<IpAddr>().is_ok() {
        let cause =
            format!("The externalName of {this} is an IP address, but DNS treats it as a name.");
        let advice = "Use a Service without a selector, and an EndpointSlice with that address";
        return Some(Finding::new("NameMalformed", this, cause).advice(advice));
    }

    let full_name = full_name(cluster, target, &this.namespace)?;
    let cause = format!(
        "The externalName {target} of {this} must be a full name, because no search domains apply."
    );
    let patch = command::patch(this, &json!({"spec": {"externalName": full_name}}));
    Some(Finding::new("NameMalformed", this, cause).fix(format!("Change it to {full_name}"), patch))
}

/// Applies a pod's search domains, unless the name is absolute.
fn service_of(cluster: &CachedCluster, host: &str, namespace: &str) -> Option<ObjectRef> {
    let is_absolute = host.ends_with('.');
    let labels: Vec<&str> = host.trim_end_matches('.').splitn(4, '.').collect();

    match labels[..] {
        [name, namespace, "svc", domain]
            if cluster_domain(cluster).is_none_or(|own| own == domain) =>
        {
            Some(ObjectRef::new::<Service>(namespace, name))
        }
        _ if is_absolute => None,
        [name] => Some(ObjectRef::new::<Service>(namespace, name)),
        [name, namespace] | [name, namespace, "svc"] => {
            Some(ObjectRef::new::<Service>(namespace, name))
        }
        _ => None,
    }
}

fn cluster_domain(cluster: &CachedCluster) -> Option<String> {
    let info = cluster.get(&ObjectRef::new::<ConfigMap>("kube-public", "cluster-info")).found()?;
    info.field(&["data", "clusterDomain"])
}

/// Checks that the pod sends its queries to a working cluster DNS server.
fn check_resolver(cluster: &CachedCluster, pod: &Object, host: &str) -> Vec<Finding> {
    let spec: PodSpec = pod.spec();
    let policy = spec.dns_policy.as_deref().unwrap_or("ClusterFirst");
    let dns_type = PodDnsType::of(&spec);
    let uses_host_network = spec.host_network == Some(true);

    let system_services = cluster.list_if_allowed(&GroupKind::of::<Service>(), "kube-system");
    let server = system_services.iter().find(|service| service.name() == "kube-dns");
    let config = spec.dns_config.unwrap_or_default();
    let nameservers = config.nameservers.unwrap_or_default();
    let can_expand = host.contains(".svc.")
        || config
            .searches
            .iter()
            .flatten()
            .any(|domain| domain.contains("cluster") || domain.contains("svc"));

    let uses_cluster_dns = match dns_type {
        PodDnsType::Cluster => true,
        PodDnsType::Host => false,
        PodDnsType::None => {
            can_expand
                && server.is_none_or(|s| nameservers.contains(&s.field(&["spec", "clusterIP"])))
        }
    };
    if uses_cluster_dns {
        let server = server.map(|server| cluster.assess(&server.reference));
        return server
            .filter(|s| s.health == Health::Failing)
            .map(|s| s.findings)
            .unwrap_or_default();
    }

    let owner = TemplateOwner::of(cluster, pod);
    let network = if uses_host_network { " with hostNetwork" } else { "" };
    let wanted = if uses_host_network { "ClusterFirstWithHostNet" } else { "ClusterFirst" };
    let cause = format!(
        "The pod does not use the cluster's DNS server and search domains: its dnsPolicy is \
         {policy}{network}."
    );
    let fix = owner.patch(format!("Set dnsPolicy to {wanted}"), &json!({"dnsPolicy": wanted}));
    vec![Finding::new("DNSPolicy", &owner.reference, cause).fixes([fix])]
}

fn find_cluster_ip(cluster: &CachedCluster, pod: &Object, address: IpAddr) -> Resolution {
    let kind = GroupKind::of::<Service>();
    let mut services =
        [pod.namespace(), ""].into_iter().flat_map(|n| cluster.list_if_allowed(&kind, n));
    let has_address = |service: &Rc<Object>| {
        service.field::<Vec<IpAddr>>(&["spec", "clusterIPs"]).contains(&address)
    };

    let Some(service) = services.find(has_address) else {
        return Resolution::unknown(format!(
            "no Service that you can read has the cluster IP {address}"
        ));
    };
    let detail = format!("not needed for the cluster IP of {}", service.reference);
    Resolution { result: Assessment::healthy(detail), service: Some(service) }
}
