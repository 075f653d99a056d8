//! Assesses Ingresses: their class, annotations, ports, backends and TLS Secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use collect_btree::CollectBTree as _;
use component_helpers::ingress_annotations::{AccessScope, UnsupportedAnnotations};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Node, Secret, Service, ServiceSpec, ServiceStatus};
use k8s_openapi::api::networking::v1::{
    IngressClass, IngressServiceBackend, IngressSpec, IngressStatus, IngressTLS,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use serde::de::IgnoredAny;
use serde_json::json;
use shell::command;
use well_known::annotations::ALL_PORTS;
use x509_parser::extensions::GeneralName;

use super::sockets::{self, PortState};
use super::{missing, network_policy, service};
use crate::cluster::{CachedCluster, HostDenials, Lookup};
use crate::command;
use crate::finding::{Assessment, EvidenceSource, Finding, Health};
use crate::object::{GroupKind, Object, ObjectRef};
use crate::text;

/// The IngressClass of the built-in controller.
const BUILT_IN_CLASS: &str = "ironclad";
const BUILT_IN_CONTROLLER: &str = "ironclad.io/ingress";
const BUILT_IN_MANAGER: &str = "ironclad-ingress";
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

/// The controller's warnings that objects do not show, and what to do about each. They apply until
/// it records the event `Resolved`.
const CONTROLLER_WARNINGS: [(&str, &str); 9] = [
    ("CertificateNotIssued", "See docs/operations/https.md#if-a-certificate-is-not-issued"),
    ("CertificateExpiring", "Renew it, or turn on ACME; see docs/operations/https.md"),
    ("AccessControlInvalid", "Correct the annotation, or the object that it names"),
    ("InvalidAnnotation", "Correct the annotation, or the object that it names"),
    ("InvalidPath", "Correct the path"),
    ("HostConflict", "Use another host name, or move this object into that namespace"),
    (
        "HostReserved",
        "Use another host name, or have an administrator share it or delete its claim; see docs/operations/ingress.md#host-names-and-namespaces",
    ),
    ("HostRequired", "Give each rule an exact host name, such as app.example.com"),
    ("TooManyRules", "Use fewer host names and paths"),
];

/// The warnings that mean that some or all rules get no request.
const UNSERVED_REASONS: [&str; 3] = ["AccessControlInvalid", "HostReserved", "HostRequired"];

/// How long an Ingress may lack an address before it needs attention.
const ADDRESS_GRACE_SECONDS: i64 = 60;

/// Maximum number of routes that are checked in one Ingress.
const MAX_ROUTES: usize = 500;

/// A path of a rule, or the default backend.
struct Route<'a> {
    /// The subject of a sentence, such as `The route shop.example/cart`.
    description: String,
    /// The JSON pointer of `backend`.
    pointer: String,
    backend: &'a IngressServiceBackend,
}

pub(super) fn assess(cluster: &CachedCluster, ingress: &Object) -> Assessment {
    let spec: IngressSpec = ingress.spec();
    let routes = routes(&spec);
    let mut findings = Vec::new();
    let mut working = 0;

    for route in &routes {
        let backend = assess_route(cluster, ingress, route);
        working += usize::from(matches!(backend.health, Health::Healthy | Health::Degraded));
        findings = crate::finding::merge(findings.into_iter().chain(backend.findings));
    }

    if let Some(denial) = denial_by_another(cluster, ingress, &spec) {
        findings.push(denial);
        return Assessment::new("is not served", findings);
    }

    // The user need not create a Secret that ACME is going to write.
    let warnings = controller_warnings(cluster, ingress);
    if !warnings.iter().any(|finding| finding.reason == "CertificateNotIssued") {
        let secrets = spec.tls.iter().flatten().filter_map(|tls| tls.secret_name.as_deref());
        let secrets = secrets.map(|name| ingress.reference.sibling::<Secret>(name));
        findings.extend(secrets.filter_map(|secret| check_secret(cluster, &secret)));

        let mut entries = spec.tls.iter().flatten().take(MAX_ROUTES);
        findings.extend(entries.find_map(|tls| invalid_certificate(cluster, ingress, tls)));
    }

    let is_denied = warnings.iter().any(|finding| finding.reason == "AccessControlInvalid");
    let has_rejected_rules =
        warnings.iter().any(|finding| UNSERVED_REASONS.contains(&&*finding.reason));
    let has_expired = findings.iter().any(|finding| finding.reason == "CertificateExpired");
    findings.extend(
        warnings
            .into_iter()
            .filter(|warning| !has_expired || warning.reason != "CertificateExpiring"),
    );
    if is_denied {
        return Assessment::new("is not served", findings);
    }
    if has_rejected_rules {
        return Assessment::new("has rules that are not served", findings);
    }

    findings.extend(controller_warning(cluster, ingress, &spec));

    let annotations: BTreeMap<String, String> = ingress.field(&["metadata", "annotations"]);
    let unsupported = UnsupportedAnnotations::find(Some(&annotations));
    if is_built_in(cluster, ingress, &spec) {
        findings.extend(unmatched_tls_host(&ingress.reference, &spec));
        findings.extend(literal_path(&ingress.reference, &spec, &annotations));
        findings.extend(ignored_annotations(&ingress.reference, &unsupported.ignored));

        let denied = access_control(&ingress.reference, &unsupported);
        if let Some(unserved) = denied.or_else(|| taken_port(cluster, ingress)) {
            findings.push(unserved);
            return Assessment::new("is not served", findings);
        }
    }

    if let Some(unserved) = check_controller(cluster, ingress, &spec, &unsupported) {
        findings.push(unserved);
        return Assessment::new("has no address", findings);
    }

    let summary =
        format!("{working} of {} with a ready backend", text::count(routes.len(), "route"));
    let floor = if working < routes.len() { Health::Unknown } else { Health::Healthy };
    let ceiling = if working > 0 { Health::Degraded } else { Health::Failing };
    Assessment::new(summary, findings).at_least(floor).at_most(ceiling)
}

/// Returns the [`CONTROLLER_WARNINGS`] that currently apply to an Ingress, a Gateway or a route.
pub(super) fn controller_warnings(cluster: &CachedCluster, object: &Object) -> Vec<Finding> {
    let events = cluster.events(object);
    let current = CONTROLLER_WARNINGS.iter().filter_map(|(reason, advice)| {
        let latest = events.iter().find(|event| {
            event.reason == *reason
                || (event.reason == "Resolved" && event.message.starts_with(reason))
        });
        let event = latest.filter(|event| event.is_warning)?;

        let cause = format!("{}.", text::clause(&event.message));
        let finding = Finding::new(reason, &object.reference, cause).events([event]).advice(advice);
        Some(if UNSERVED_REASONS.contains(reason) { finding } else { finding.degraded() })
    });
    current.collect()
}

/// Returns the class that an Ingress asks for. The deprecated annotation wins over the field.
fn requested_class(ingress: &Object, spec: &IngressSpec) -> Option<ObjectRef> {
    let name = ingress.annotation(CLASS_ANNOTATION).or(spec.ingress_class_name.clone())?;
    Some(ObjectRef::new::<IngressClass>("", &name))
}

/// Returns whether an Ingress belongs to the built-in controller.
fn is_built_in(cluster: &CachedCluster, ingress: &Object, spec: &IngressSpec) -> bool {
    let Some(class) = requested_class(ingress, spec) else { return true };

    // A setting makes the controller serve the class of ingress-nginx. It then writes the status.
    let writers: Vec<ManagedFieldsEntry> = ingress.field(&["metadata", "managedFields"]);
    let status_writers = writers.iter().filter(|entry| entry.subresource.is_some());
    let last_writer = status_writers.max_by_key(|entry| entry.time.as_ref().map(|time| time.0));
    if class.name == "nginx"
        && last_writer.is_some_and(|writer| writer.manager.as_deref() == Some(BUILT_IN_MANAGER))
    {
        return true;
    }

    let classes = cluster.list_if_allowed(&class.kind, "");

    match classes.iter().find(|other| other.reference == class) {
        Some(class) => class.field::<String>(&["spec", "controller"]) == BUILT_IN_CONTROLLER,
        None => class.name == BUILT_IN_CLASS,
    }
}

/// Returns whether a name of a certificate, which may be a wildcard, applies to a host.
fn covers(name: &str, host: &str) -> bool {
    let parent = host.split_once('.').map(|(_, domain)| domain);
    name.eq_ignore_ascii_case(host)
        || name.strip_prefix("*.").is_some_and(|suffix| Some(suffix) == parent)
}

/// Finds a certificate that has expired, or is not valid for one of its hosts.
fn invalid_certificate(
    cluster: &CachedCluster,
    ingress: &Object,
    tls: &IngressTLS,
) -> Option<Finding> {
    let secret = ingress.reference.sibling::<Secret>(tls.secret_name.as_ref()?);
    let chain: ByteString = cluster.get(&secret).found()?.field(&["data", "tls.crt"]);
    let (_, pem) = x509_parser::pem::parse_x509_pem(&chain.0).ok()?;
    let leaf = pem.parse_x509().ok()?;
    let expiry = jiff::Timestamp::from_second(leaf.validity().not_after.timestamp()).ok()?;
    if cluster.seconds_since(expiry) > 0 {
        let cause = format!(
            "The certificate in {secret} has expired, so browsers reject {}.",
            ingress.reference
        );
        return Some(
            Finding::new("CertificateExpired", &secret, cause)
                .advice("Renew it, or turn on ACME; see docs/operations/https.md"),
        );
    }

    let extension = leaf.subject_alternative_name().ok()?;
    let names =
        extension.iter().flat_map(|extension| &extension.value.general_names).filter_map(|name| {
            match name {
                GeneralName::DNSName(name) => Some(*name),
                _ => None,
            }
        });

    // Some clients still accept the common name of a certificate that has no other.
    let common_names = leaf.subject().iter_common_name().filter_map(|name| name.as_str().ok());
    let names = Vec::from_iter(names.chain(common_names.filter(|_| extension.is_none())));
    let mut hosts = tls.hosts.iter().flatten().take(MAX_ROUTES);
    let host = hosts.find(|host| !names.iter().any(|name| covers(name, host)))?;

    let cause = format!(
        "The certificate in {secret} is not valid for {host}. Its DNS names: {}.",
        text::list(names)
    );
    let finding = Finding::new("TLSHostMismatch", &secret, cause).degraded();
    Some(finding.advice("Issue a certificate for that host, or name another Secret"))
}

/// Finds a name under `tls` that no rule has, while the name of a rule lacks TLS.
fn unmatched_tls_host(ingress: &ObjectRef, spec: &IngressSpec) -> Option<Finding> {
    let hosts = Vec::from_iter(
        spec.rules.iter().flatten().take(MAX_ROUTES).filter_map(|rule| rule.host.as_ref()),
    );
    let entries =
        spec.tls.iter().flatten().map(|tls| tls.hosts.as_ref()).collect::<Option<Vec<_>>>()?;
    let secured = Vec::from_iter(entries.into_iter().flatten().take(MAX_ROUTES));

    let unused =
        secured.iter().find(|secured_host| !hosts.iter().any(|host| covers(secured_host, host)))?;
    let host =
        hosts.iter().find(|host| !secured.iter().any(|secured_host| covers(secured_host, host)))?;
    let cause = format!(
        "{ingress} has a TLS certificate for the host {unused}, but its rule is for {host}."
    );
    let finding = Finding::new("TLSHostMismatch", ingress, cause).degraded();
    Some(finding.fix("Use the same name in tls.hosts and in the rule", command::edit(ingress)))
}

/// Finds a path that matches fewer requests than its author probably expects.
fn literal_path(
    ingress: &ObjectRef,
    spec: &IngressSpec,
    annotations: &BTreeMap<String, String>,
) -> Option<Finding> {
    // A canary has the syntax of the Ingress that it belongs to.
    let has_regex = annotations.keys().any(|key| {
        ["/use-regex", "/rewrite-target", "/canary"].iter().any(|name| key.ends_with(name))
    });
    let paths = Vec::from_iter(
        spec.rules.iter().flatten().flat_map(|rule| &rule.http).flat_map(|http| &http.paths),
    );
    let edit = command::edit(ingress);

    let mut patterns =
        paths.iter().filter_map(|path| path.path.as_ref()).filter(|path| path.contains(['*', '(']));
    if let Some(path) = patterns.next().filter(|_| !has_regex) {
        let cause = format!(
            "The path {path} of {ingress} is matched literally, not as a wildcard or regular \
             expression."
        );
        let fix = "Write only its prefix, with pathType: Prefix, or set the annotation use-regex";
        return Some(Finding::new("PathMatchedLiterally", ingress, cause).fix(fix, edit));
    }

    let [only] = paths[..] else { return None };
    let path = only
        .path
        .as_ref()
        .filter(|_| only.path_type == "Exact" && spec.default_backend.is_none())?;
    let cause = format!(
        "{ingress} serves only {path} and nothing below it, because its pathType is Exact."
    );
    let finding = Finding::new("PathMatchedLiterally", ingress, cause).intended();
    Some(finding.fix("To serve the paths below it too, change pathType from Exact to Prefix", edit))
}

/// Offers no command that removes the annotations, because that would publish the site.
/// Finds another Ingress of the namespace whose access control may cover one of this one's hosts.
fn denial_by_another(
    cluster: &CachedCluster,
    ingress: &Object,
    spec: &IngressSpec,
) -> Option<Finding> {
    let namespace = ingress.namespace();
    let denials = cluster.host_denials(namespace, || host_denials(cluster, ingress));

    let denial = rule_hosts(spec).find_map(|host| {
        let wildcard = host.split_once('.').map(|(_, parent)| format!("*.{parent}"));
        [host, wildcard.as_deref().unwrap_or(host), ""]
            .into_iter()
            .find_map(|name| denials.get(name))
    })?;

    let annotations = ingress.field(&["metadata", "annotations"]);
    let has_own_denial =
        !UnsupportedAnnotations::find(Some(&annotations)).access_control.is_empty();
    (!has_own_denial && is_built_in(cluster, ingress, spec)).then(|| Finding::clone(denial))
}

/// Returns the denials of whole hosts by the Ingresses that share a namespace with `ingress`.
fn host_denials(cluster: &CachedCluster, ingress: &Object) -> HostDenials {
    let mut denials = HostDenials::new();
    for other in cluster.list_if_allowed(&ingress.reference.kind, ingress.namespace()) {
        let annotations = other.field(&["metadata", "annotations"]);
        let unsupported = UnsupportedAnnotations::find(Some(&annotations));
        if unsupported.scope != AccessScope::MatchingHosts {
            continue;
        }

        let spec = other.spec();
        if is_built_in(cluster, &other, &spec)
            && let Some(finding) = access_control(&other.reference, &unsupported).map(Rc::new)
        {
            denials.extend(rule_hosts(&spec).map(|host| (host.to_owned(), finding.clone())));
        }
    }
    denials
}

/// Iterates over the host of each rule, which is empty for any host.
fn rule_hosts(spec: &IngressSpec) -> impl Iterator<Item = &str> {
    spec.rules.iter().flatten().map(|rule| rule.host.as_deref().unwrap_or_default())
}

fn access_control(ingress: &ObjectRef, unsupported: &UnsupportedAnnotations) -> Option<Finding> {
    let keys = &unsupported.access_control;
    let hosts = if unsupported.scope == AccessScope::Paths { "" } else { " and for its hosts" };

    (!keys.is_empty()).then(|| {
        let cause = format!(
            "The built-in ingress controller denies all requests for {ingress}{hosts}, because it \
             does not implement the access control in {}.",
            text::list(keys)
        );
        Finding::new("AccessControlUnsupported", ingress, cause)
            .advice(
                "Install a controller that implements it, and set ingressClassName to its class",
            )
            .advice(
                "Make the application check access itself, and only then remove the annotations",
            )
    })
}

fn ignored_annotations(ingress: &ObjectRef, keys: &[&str]) -> Option<Finding> {
    (!keys.is_empty()).then(|| {
        let cause =
            format!("The built-in ingress controller ignores {} on {ingress}.", text::list(keys));
        Finding::new("AnnotationsIgnored", ingress, cause)
            .degraded()
            .advice("If the application needs them, use the class of a controller that has them")
            .fix("Otherwise remove them", command::edit(ingress))
    })
}

/// Reports a port that a Service or a pod had first, unless the controller has claimed it since.
fn taken_port(cluster: &CachedCluster, ingress: &Object) -> Option<Finding> {
    let mut events =
        cluster.events(ingress).into_iter().filter(|event| event.reason == "PortTaken");
    let (port, event) = events.find_map(|event| {
        let port: i32 = text::between(&event.message, "Port ", " ")?.parse().ok()?;
        let claimed = service::ingress_ports(cluster).unwrap_or_default();
        (!claimed.contains(&port)).then_some((port, event))
    })?;

    let services = cluster.list_if_allowed(&GroupKind::of::<Service>(), "");
    let holders = services.iter().filter(|service| {
        let spec: ServiceSpec = service.spec();
        let assigned = service.status::<ServiceStatus>().load_balancer.and_then(|lb| lb.ingress);
        spec.ports.iter().flatten().any(|service_port| service_port.port == port)
            && (assigned.is_some() || spec.external_ips.is_some())
    });
    let holders = holders
        .map(|holder| format!("{} in {} uses port {port}", holder.reference, holder.namespace()));

    let cause = format!(
        "A Service or a hostPort had port {port} before the built-in ingress controller, and gets \
         its traffic."
    );
    let finding = Finding::new("PortTaken", &ingress.reference, cause)
        .events([event])
        .evidence(EvidenceSource::Spec, holders)
        .advice("If that is another ingress controller, set ingressClassName to its class")
        .advice("Give it another port or an address pool; see docs/operations/ingress.md");
    Some(finding)
}

/// Returns the Service of each path.
pub(super) fn backends(ingress: &Object) -> Vec<ObjectRef> {
    let spec = ingress.spec();
    routes(&spec)
        .iter()
        .map(|route| ingress.reference.sibling::<Service>(&route.backend.name))
        .collect()
}

fn routes(spec: &IngressSpec) -> Vec<Route<'_>> {
    let default = spec.default_backend.as_ref().and_then(|backend| backend.service.as_ref());
    let mut routes = Vec::from_iter(default.map(|backend| Route {
        description: "The default backend".to_owned(),
        pointer: "/spec/defaultBackend/service".to_owned(),
        backend,
    }));

    for (rule_index, rule) in spec.rules.iter().flatten().enumerate() {
        let host = rule.host.as_deref().unwrap_or("*");

        for (index, path) in rule.http.iter().flat_map(|http| &http.paths).enumerate() {
            routes.extend(path.backend.service.as_ref().map(|backend| Route {
                description: format!("The route {host}{}", path.path.as_deref().unwrap_or("/")),
                pointer: format!("/spec/rules/{rule_index}/http/paths/{index}/backend/service"),
                backend,
            }));
        }
    }

    routes.truncate(MAX_ROUTES);
    routes
}

fn assess_route(cluster: &CachedCluster, ingress: &Object, route: &Route) -> Assessment {
    let this = &ingress.reference;
    let reference = this.sibling::<Service>(&route.backend.name);
    let usage = format!("{} of {this} uses it", route.description);

    let backend = match cluster.get(&reference) {
        Lookup::Found(backend) => backend,
        Lookup::Unreadable => return Assessment::unknown("cannot be read"),
        Lookup::Missing => {
            let finding = missing::not_found(cluster, &reference).spec(usage);
            return Assessment::new("missing", [finding.fixes([missing::create(&reference)])]);
        }
    };

    let spec: ServiceSpec = backend.spec();
    let wanted = route.backend.port.clone().unwrap_or_default();
    let ports = spec.ports.as_deref().unwrap_or_default();
    let index = ports.iter().position(|port| {
        wanted.number == Some(port.port) || (wanted.name.is_some() && wanted.name == port.name)
    });

    // A port that the pods do not serve is no longer just a note if a route uses it.
    let pods = service::selected_pods(cluster, &backend).unwrap_or_default();
    let state = index.map(|index| sockets::check_port(cluster, &backend, ports, index, &pods));
    let refusal = match state {
        Some(PortState::Unused(finding)) => Some(finding),
        Some(PortState::Broken(finding)) if ALL_PORTS.is_enabled(&*backend) => Some(finding),
        _ => None,
    };
    if let Some(finding) = refusal {
        return Assessment::new("its pods refuse connections", [finding.spec(usage)]);
    }

    if index.is_some() || spec.external_name.is_some() {
        let mut assessment = cluster.assess(&reference);
        assessment.findings.extend(blocked_backend(cluster, ingress, &backend));
        return assessment;
    }

    let wanted = wanted.name.unwrap_or_else(|| wanted.number.unwrap_or(0).to_string());
    let (finding, suggestion) = service::unknown_port(&backend, &wanted);
    // The Service works for its other clients.
    let finding = Finding { root: this.clone(), ..finding };
    let finding = match suggestion {
        Some(number) => finding.fix(
            format!("Did you mean port {number}? If so, change the route"),
            command::replace_field(
                this,
                &format!("{}/port", route.pointer),
                json!({"number": number}),
            ),
        ),
        None => finding.fix("Add the port to the Service", command::edit(&reference)),
    };
    Assessment::new("wrong port", [finding.spec(usage)])
}

/// Reports a warning of the built-in controller, if the objects show that it still applies.
fn controller_warning(
    cluster: &CachedCluster,
    ingress: &Object,
    spec: &IngressSpec,
) -> Option<Finding> {
    let this = &ingress.reference;
    let event = cluster
        .last_event(ingress, &["PathConflict", "UnsupportedBackend", "InvalidCertificate"])?;

    let is_unchanged = |object: &Object| {
        let entries: Vec<ManagedFieldsEntry> = object.field(&["metadata", "managedFields"]);
        let edits = entries.into_iter().filter(|entry| entry.subresource.is_none());
        edits.filter_map(|entry| entry.time).all(|time| time.0 <= event.last_seen)
    };
    let is_input_unchanged =
        |input: ObjectRef| cluster.get(&input).found().is_none_or(|o| is_unchanged(&o));

    let still_applies = match event.reason.as_str() {
        "PathConflict" => shares_route(cluster, ingress, spec),
        "UnsupportedBackend" => routes(spec)
            .iter()
            .all(|route| is_input_unchanged(this.sibling::<Service>(&route.backend.name))),
        _ => {
            let mut secrets = spec.tls.iter().flatten().filter_map(|tls| tls.secret_name.as_ref());
            secrets.all(|name| is_input_unchanged(this.sibling::<Secret>(name)))
        }
    };

    (still_applies && is_unchanged(ingress)).then(|| {
        Finding::new(&event.reason, this, format!("{}.", text::clause(&event.message)))
            .events([&event])
            .fix("Correct the Ingress, or the object that it names", command::edit(this))
    })
}

/// Returns whether another Ingress has one of the same routes, or may have one.
fn shares_route(cluster: &CachedCluster, ingress: &Object, spec: &IngressSpec) -> bool {
    let own: BTreeSet<String> =
        routes(spec).into_iter().map(|route| route.description).collect_set();

    cluster.list_kind(&ingress.reference.kind, "").is_none_or(|all| {
        let mut others = all.iter().filter(|other| other.reference != ingress.reference);
        others
            .any(|other| routes(&other.spec()).iter().any(|route| own.contains(&route.description)))
    })
}

/// Checks that NetworkPolicies let the built-in controller reach a Service's pods.
fn blocked_backend(cluster: &CachedCluster, ingress: &Object, backend: &Object) -> Option<Finding> {
    let class = ingress.spec::<IngressSpec>().ingress_class_name;
    let is_single_node = cluster.list_if_allowed(&GroupKind::of::<Node>(), "").len() == 1;
    if is_single_node || class.is_some_and(|class| class != BUILT_IN_CLASS) {
        return None;
    }

    let controllers = ingress.status::<IngressStatus>().load_balancer?.ingress?;
    let remote = service::selected_pods(cluster, backend)?.into_iter().find(|pod| {
        let host: Option<String> = pod.field(&["status", "hostIP"]);
        host.is_some() && controllers.iter().any(|controller| controller.ip != host)
    })?;
    network_policy::excludes_other_nodes(cluster, &remote)
}

fn check_secret(cluster: &CachedCluster, secret: &ObjectRef) -> Option<Finding> {
    let (finding, store) = match cluster.get(secret) {
        Lookup::Unreadable => return None,
        Lookup::Missing => (
            missing::not_found(cluster, secret),
            command!(
                "kubectl create secret tls {} --cert=CERT_FILE --key=KEY_FILE",
                command::new_name(secret)
            ),
        ),
        Lookup::Found(object) => {
            let keys: BTreeMap<String, IgnoredAny> = object.field(&["data"]);
            let key = ["tls.crt", "tls.key"].into_iter().find(|key| !keys.contains_key(*key))?;
            let cause = format!("{secret} has no key {key:?}.");

            // The Secret exists, and its other keys must stay.
            let add_keys = command!(
                "kubectl create secret generic {} --from-file=tls.crt=CERT_FILE \
                 --from-file=tls.key=KEY_FILE --dry-run=client -o yaml | \
                 kubectl apply --server-side --field-manager=tls -f -",
                command::new_name(secret)
            );
            let finding = Finding::new("SecretKeyNotFound", secret, cause);
            (finding.spec(format!("Its keys: {}", text::list(keys.keys()))), add_keys)
        }
    };

    Some(finding.degraded().spec("The Ingress uses it for TLS").fix("Store the certificate", store))
}

/// Explains an Ingress for which no controller has published an address.
fn check_controller(
    cluster: &CachedCluster,
    ingress: &Object,
    spec: &IngressSpec,
    unsupported: &UnsupportedAnnotations,
) -> Option<Finding> {
    let this = &ingress.reference;
    let addresses = ingress.status::<IngressStatus>().load_balancer.and_then(|lb| lb.ingress);
    if addresses.is_some_and(|addresses| !addresses.is_empty()) {
        return None;
    }

    let use_builtin = json!({
        "metadata": {"annotations": {CLASS_ANNOTATION: null}},
        "spec": {"ingressClassName": BUILT_IN_CLASS},
    });
    let class = requested_class(ingress, spec);

    let finding = match &class {
        Some(class) if cluster.get(class).is_missing() => missing::not_found(cluster, class),
        _ if cluster.is_younger_than(ingress, ADDRESS_GRACE_SECONDS) => return None,
        _ => {
            let cause = format!("No ingress controller has published an address for {this}.");
            Finding::new("IngressNotServed", this, cause)
                .degraded()
                .events(cluster.last_warning(ingress))
        }
    };

    Some(match class {
        Some(class)
            if class.name != BUILT_IN_CLASS
                && *unsupported != UnsupportedAnnotations::default() =>
        {
            let keys = unsupported.access_control.iter().chain(&unsupported.ignored);
            finding
                .spec(format!(
                    "The built-in ingress controller does not implement {}",
                    text::list(keys)
                ))
                .advice(format!("Install the controller for {class}"))
        }
        Some(class) if class.name != BUILT_IN_CLASS => finding
            .fix("Use the built-in ingress controller", command::patch(this, &use_builtin))
            .advice(match class.name.as_str() {
                "nginx" => {
                    "Let it serve this class; see docs/operations/ingress-nginx.md".to_owned()
                }
                _ => format!("Install the controller for {class}"),
            }),
        _ => {
            finding.fix("Check the ingress controller, on a node", command!("sudo ironclad status"))
        }
    })
}
