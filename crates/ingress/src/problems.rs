//! Finds the reasons why an Ingress is not served, and records them as Warning events on it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use client::plan::object_reference;
use client::{Cache, EventType, Recorder};
use component_helpers::ingress_annotations::UnsupportedAnnotations;
use daemon::Clock;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::{Ingress, IngressBackend, IngressClass};
use tokio::sync::watch;

use crate::certificates::load_from_secret;
use crate::routes::{CLASS, ClusterView, class_name, find_service_port, is_owned_ingress};

/// How long a problem must last before it is reported, so that objects can be created in any order.
/// It is also the minimum interval between searches.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// How often a lasting problem is reported again. Events expire after an hour.
const REPORT_INTERVAL: Duration = Duration::from_secs(30 * 60);

/// Further problems of an Ingress are reported once these are solved.
const PROBLEMS_PER_INGRESS_MAX: usize = 10;

/// Maximum number of annotations that an event names.
const LISTED_ANNOTATIONS_MAX: usize = 10;

/// A reason why an Ingress, or a part of it, is not served.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Problem {
    reason: &'static str,
    message: String,
}

/// Ingresses with their problems.
pub(crate) type Findings = Vec<(Arc<Ingress>, BTreeSet<Problem>)>;

/// One of the controller's two listening sockets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Listener {
    Http,
    Https,
}

impl Listener {
    /// Returns the name of its setting.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
        }
    }

    /// Describes a failure to bind this listener.
    pub(crate) fn bind_problem(self, address: SocketAddr, error: &std::io::Error) -> Problem {
        let message = format!(
            "Cannot listen on {address}: {error}. Stop the program that uses the port on the \
             control-plane host, or change the setting ingress.{}.",
            self.name()
        );
        Problem { reason: "PortUnavailable", message }
    }

    /// Describes that a Service or a pod gets the traffic of this listener's port. The message does
    /// not name that object, which may be another tenant's.
    pub(crate) fn taken_problem(self, port: u16) -> Problem {
        let message = format!(
            "Port {port} of the control-plane hosts belongs to a Service or a hostPort that had it \
             first. Move that to another port, or change the setting ingress.{}.",
            self.name()
        );
        Problem { reason: "PortTaken", message }
    }
}

/// The problems of the listeners that get no traffic.
#[derive(Debug, Clone, Default)]
pub(crate) struct ListenerProblems {
    /// The listeners that are not bound.
    pub(crate) unbound: BTreeMap<Listener, Problem>,
    /// The listeners whose port belongs to a Service or a pod.
    pub(crate) taken: BTreeMap<Listener, Problem>,
}

/// Finds the Ingresses whose class does not exist, unless another controller gave them an address.
pub(crate) fn find_unknown_classes(cache: &Cache) -> Findings {
    let classes = cache.list::<IngressClass>();
    let exists =
        |name: &str| classes.iter().any(|class| class.metadata.name.as_deref() == Some(name));

    let find = |ingress: Arc<Ingress>| {
        let class = class_name(&ingress)?;
        let status = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref());
        let has_address =
            status.is_some_and(|status| status.ingress.iter().flatten().next().is_some());
        if has_address || exists(class) || is_owned_ingress(&ingress, &classes) {
            return None;
        }

        let message = format!(
            "IngressClass {class:?} does not exist. Install its controller, or set the class to \
             {CLASS:?} to use the built-in one."
        );
        Some((ingress, [Problem { reason: "IngressClassNotFound", message }].into()))
    };
    cache.list::<Ingress>().into_iter().filter_map(find).collect()
}

/// Finds the problems of this controller's Ingresses, which must be sorted oldest first.
pub(crate) fn find_in_owned(
    ingresses: &[Arc<Ingress>],
    cluster: &ClusterView<'_>,
    cache: &Cache,
    listeners: &ListenerProblems,
) -> Findings {
    let mut path_owners = PathOwners::new();
    let mut findings = Findings::new();

    for ingress in ingresses {
        let mut problems = backend_problems(ingress, cluster);
        problems.extend(annotation_problems(ingress));
        problems.extend(secret_problems(ingress, cache));
        problems.extend(claim_paths(ingress, &mut path_owners));

        let has_tls = ingress.spec.iter().flat_map(|spec| &spec.tls).any(|tls| !tls.is_empty());
        for listeners in [&listeners.unbound, &listeners.taken] {
            problems.extend(listeners.get(&Listener::Http).cloned());
            problems.extend(listeners.get(&Listener::Https).filter(|_| has_tls).cloned());
        }
        findings.push((ingress.clone(), problems));
    }

    findings
}

fn annotation_problems(ingress: &Ingress) -> impl Iterator<Item = Problem> {
    let found = UnsupportedAnnotations::find(ingress.metadata.annotations.as_ref());
    let problem = |reason, keys: &[&str], consequence: &str| {
        let listed = keys[..keys.len().min(LISTED_ANNOTATIONS_MAX)].join(", ");
        let message = format!("The built-in controller does not implement {listed}. {consequence}");
        (!keys.is_empty()).then_some(Problem { reason, message })
    };

    let denied =
        "It denies all requests for this Ingress. Use the class of a controller that does.";
    let ignored = "It ignores these annotations.";
    let denied = problem("AccessControlUnsupported", &found.access_control, denied);
    denied.into_iter().chain(problem("AnnotationsIgnored", &found.ignored, ignored))
}

fn backend_problems(ingress: &Ingress, cluster: &ClusterView<'_>) -> BTreeSet<Problem> {
    let Some(spec) = &ingress.spec else { return BTreeSet::new() };
    let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
    let paths =
        spec.rules.iter().flatten().flat_map(|rule| &rule.http).flat_map(|http| &http.paths);

    // Thousands of paths can name the same backend, so check each once.
    let mut checked = BTreeSet::new();
    let backends = paths.map(|path| &path.backend).chain(&spec.default_backend).filter(|backend| {
        checked.insert(backend.service.as_ref().map(|service| {
            (&service.name, service.port.as_ref().map(|port| (&port.name, port.number)))
        }))
    });

    let problems = backends.filter_map(|backend| backend_problem(namespace, backend, cluster));
    problems.take(PROBLEMS_PER_INGRESS_MAX).collect()
}

fn backend_problem(
    namespace: &str,
    backend: &IngressBackend,
    cluster: &ClusterView<'_>,
) -> Option<Problem> {
    let problem = |reason, message| Some(Problem { reason, message });
    let Some(reference) = &backend.service else {
        return problem("UnsupportedBackend", "Only Services can be backends.".to_owned());
    };

    let name = &reference.name;
    let Some(service) = cluster.service(namespace, name) else {
        return problem("ServiceNotFound", format!("Service {name:?} does not exist."));
    };

    if service.type_.as_deref() == Some("ExternalName") {
        let message = format!(
            "Service {name:?} is of type ExternalName, which needs the setting \
             ingress.external_names."
        );
        return problem("UnsupportedBackend", message).filter(|_| !cluster.external_names);
    }

    let wanted = reference.port.as_ref()?;
    let Some(port) = find_service_port(service, wanted) else {
        let port = wanted.name.clone().or_else(|| Some(wanted.number?.to_string()))?;
        return problem("ServicePortNotFound", format!("Service {name:?} has no TCP port {port}."));
    };

    let message = format!("Service {name:?} has no ready endpoints. Check its selector and pods.");
    problem("NoReadyEndpoints", message)
        .filter(|_| cluster.ready_endpoints(namespace, name, port).is_empty())
}

fn secret_problems(ingress: &Ingress, cache: &Cache) -> Vec<Problem> {
    const CONSEQUENCE: &str = "Its hosts get the default certificate.";
    let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
    let entries = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
    let names: BTreeSet<&String> = entries.filter_map(|tls| tls.secret_name.as_ref()).collect();

    let check = |name: &String| {
        let Some(secret) = cache.get::<Secret>(namespace, name) else {
            let message = format!("TLS Secret {name:?} does not exist. {CONSEQUENCE}");
            return Some(Problem { reason: "SecretNotFound", message });
        };

        let error = load_from_secret(&secret).err()?;
        let message = format!("TLS Secret {name:?} is invalid: {error:#}. {CONSEQUENCE}");
        Some(Problem { reason: "InvalidCertificate", message })
    };
    names.into_iter().filter_map(check).take(PROBLEMS_PER_INGRESS_MAX).collect()
}

/// What two paths must share to match the same requests.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PathKey<'a> {
    host: &'a str,
    path: &'a str,
    is_exact: bool,
}

/// The oldest Ingress with each host and path.
type PathOwners<'a> = BTreeMap<PathKey<'a>, &'a Ingress>;

/// Adds an Ingress's paths to `owners`, and reports the first that an older Ingress has.
fn claim_paths<'a>(ingress: &'a Ingress, owners: &mut PathOwners<'a>) -> Option<Problem> {
    let mut conflict = None;
    for rule in ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten()) {
        let host = rule.host.as_deref().unwrap_or_default();
        for entry in rule.http.iter().flat_map(|http| &http.paths) {
            let written = entry.path.as_deref().unwrap_or("/");
            let is_exact = entry.path_type == "Exact";
            let path = if is_exact { written } else { written.trim_end_matches('/') };

            // The message does not name the owner, which may be another tenant's.
            let owner = owners.entry(PathKey { host, path, is_exact }).or_insert(ingress);
            if !std::ptr::eq(*owner, ingress) && conflict.is_none() {
                let message = format!("An older Ingress already serves {host}{written}.");
                conflict = Some(Problem { reason: "PathConflict", message });
            }
        }
    }

    conflict
}

/// Records an event for each problem that `find` keeps returning. Searches again when `changes`
/// fires, and returns when it closes.
pub(crate) async fn report<T>(
    find: impl Fn() -> Findings,
    mut changes: watch::Receiver<T>,
    events: Recorder,
    clock: Clock,
) {
    // When each current problem is reported next, by Ingress UID.
    let mut schedule = BTreeMap::<(Option<String>, Problem), Duration>::new();

    loop {
        changes.mark_unchanged();
        let now = clock.monotonic();
        let previous = std::mem::take(&mut schedule);

        for (ingress, problems) in find() {
            for problem in problems.into_iter().take(PROBLEMS_PER_INGRESS_MAX) {
                let key = (ingress.metadata.uid.clone(), problem);
                let mut due = previous.get(&key).copied().unwrap_or(now + GRACE_PERIOD);
                if due <= now {
                    let Problem { reason, message } = &key.1;
                    events.record(object_reference(&*ingress), EventType::Warning, reason, message);
                    due = now + REPORT_INTERVAL;
                }
                schedule.insert(key, due);
            }
        }

        tokio::time::sleep(GRACE_PERIOD).await;
        let next = schedule.values().min().map(|due| due.saturating_sub(clock.monotonic()));
        if let Ok(Err(_closed)) =
            tokio::time::timeout(next.unwrap_or(REPORT_INTERVAL), changes.changed()).await
        {
            return;
        }
    }
}
