//! Writes the Deployment, StatefulSet, DaemonSet, Job or CronJob of a service.

use std::collections::BTreeSet;

use collect_btree::CollectBTree as _;
use serde_json::{Value, json};
use well_known::annotations::{AUTO_ROLLBACK, PATIENT_STARTUP, RESTART, RestartLimit};

use super::Scope;
use super::deploy::{HOSTNAME_LABEL, Restart, UpdateOrder};
use super::network::{protocol_field, published_ports};
use super::ports::Port;
use super::service::ServiceModel;
use crate::application::PullPolicy;
use crate::labels;
use crate::load::Project;

/// How long a rollout waits for a new container to listen: on the port of a host name, on a published
/// port, and on one that is only exposed.
const ROUTED_LISTEN_SECONDS: u32 = 900;
const PUBLISHED_LISTEN_SECONDS: u32 = 60;
const EXPOSED_LISTEN_SECONDS: u32 = 20;

/// How often Kubernetes retries a Job by default.
const DEFAULT_RETRIES: u32 = 6;

/// How long a stopping pod keeps serving, until no proxy sends it requests any more.
const DRAIN_SECONDS: u32 = 5;

/// How soon a stalled update is rolled back, if the file asks for that.
const ROLLBACK_DEADLINE_SECONDS: u32 = 120;
/// Kubernetes' default progress deadline, which must exceed `minReadySeconds`.
const DEFAULT_DEADLINE_SECONDS: u32 = 600;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

impl ServiceModel<'_> {
    /// Returns whether the file or the image says that it is a server. With another command, the
    /// image of a server may be a worker.
    fn takes_traffic(&self) -> bool {
        let has_own_command =
            !self.container["command"].is_null() || !self.container["args"].is_null();
        !self.deploy.is_one_shot
            && (self.ports.are_declared() || (!self.ports.exposed.is_empty() && !has_own_command))
    }

    /// Returns whether a pod must be gone before its replacement starts, whatever happens to its node.
    pub(super) fn is_stateful(&self) -> bool {
        (self.mounts.has_data() && self.deploy.replicas <= 1)
            || !self.mounts.claim_templates.is_empty()
    }

    /// Returns whether a new pod starts before an old one stops.
    fn overlaps(&self) -> bool {
        let is_exclusive = self.is_stateful()
            || self.deploy.is_one_per_node
            || self.uses_host_network()
            || self.shares_network
            || self.network_owner.is_some()
            || !self.mounts.device_targets.is_empty()
            || self.ports.published.iter().any(|publication| publication.is_on_own_node);
        !is_exclusive
            && self
                .deploy
                .order
                .map_or(self.takes_traffic(), |order| order == UpdateOrder::StartFirst)
    }

    /// Returns whether an unhealthy container is replaced, as under Swarm.
    fn is_healed(&self) -> bool {
        self.deploy.is_for_swarm
            && !self.deploy.is_one_shot
            && self.restart_limit() != Some(RestartLimit::Never)
    }

    /// Returns `None` if it is always restarted. Unlike with Docker, that is the default for a server.
    fn restart_limit(&self) -> Option<RestartLimit> {
        match self.deploy.restart {
            Restart::Limited(limit) => Some(limit),
            Restart::Unspecified if !self.takes_traffic() => Some(RestartLimit::Never),
            Restart::Unspecified | Restart::Always => None,
        }
    }
}

/// Says what Docker would do otherwise, although the file asks for nothing that cannot be honoured.
pub(super) fn differences(models: &[ServiceModel<'_>]) -> Vec<String> {
    let note = |applies: fn(&ServiceModel<'_>) -> bool, text: &str| {
        let names = Vec::from_iter(
            models.iter().filter(|model| applies(model)).map(|model| model.compose_name),
        );
        (!names.is_empty()).then(|| format!("{}: {text}", names.join(", ")))
    };

    [
        note(
            |model| model.takes_traffic() && model.deploy.restart == Restart::Unspecified,
            "a server is restarted anyway",
        ),
        note(
            |model| model.overlaps() && model.deploy.order.is_none(),
            "in an update, the new container starts before the old one stops",
        ),
        note(
            |model| model.deploy.replicas > 1 && !model.deploy.is_headless,
            "the name has one address for all replicas",
        ),
        note(
            |model| model.item.has("deploy") && model.health_check.is_some() && !model.is_healed(),
            "if this is a stack: an unhealthy container is replaced only with deploy.restart_policy",
        ),
        note(
            |model| model.mounts.has_anonymous_volumes,
            "anonymous volumes are used again after 'down'",
        ),
        note(
            |model| model.deploy.reserves_memory(),
            "reserved memory counts for scheduling and eviction, and is no soft limit",
        ),
        Some(
            "a restart gives a fresh container file system, and the default host name is the pod's"
                .to_owned(),
        ),
    ]
    .into_iter()
    .flatten()
    .collect()
}

pub(super) fn write(model: &ServiceModel<'_>, scope: &Scope<'_>) -> Value {
    let deploy = &model.deploy;
    let owner = model.owner(scope);
    let selector = json!({"matchLabels": owner.selector()});
    let mut template = pod_template(model, scope);
    let mut annotations = Value::from_iter(deploy.annotations.iter().copied());

    if deploy.is_global && model.mounts.has_claims {
        model.item.error(
            "a volume is on one node, so a global service cannot mount it. Use a path on the nodes",
        );
    }
    if model.is_stateful() && deploy.order == Some(UpdateOrder::StartFirst) {
        model.item.warn("start-first has no effect, because two containers would write to one volume. If they may, run two replicas");
    }

    let (api_version, kind, mut spec) = if deploy.is_one_shot {
        template["spec"]["restartPolicy"] = "Never".into();
        let retries = match model.restart_limit() {
            Some(RestartLimit::Never) => 0,
            Some(RestartLimit::OnFailure(Some(retries))) => retries,
            _ => DEFAULT_RETRIES,
        };
        let count = Some(deploy.replicas).filter(|replicas| *replicas != 1);
        (
            "batch/v1",
            "Job",
            json!({"backoffLimit": retries, "completions": count, "parallelism": count}),
        )
    } else if deploy.is_global {
        let strategy = rolling_update(model);
        (
            "apps/v1",
            "DaemonSet",
            json!({"selector": selector, "updateStrategy": strategy, "minReadySeconds": deploy.delay_seconds}),
        )
    } else if model.is_stateful() {
        // Unlike a Deployment, it never has two pods, whatever happens to a pod or its node. With
        // `Parallel`, it also replaces a pod that has never become ready.
        let spec = json!({
            "selector": selector, "replicas": deploy.replicas, "serviceName": model.name,
            "podManagementPolicy": "Parallel", "volumeClaimTemplates": model.mounts.claim_templates,
        });
        ("apps/v1", "StatefulSet", spec)
    } else {
        annotations[AUTO_ROLLBACK.name] = json!(deploy.rolls_back.then_some("true"));
        let deadline = match deploy.rolls_back {
            true => {
                Some(ROLLBACK_DEADLINE_SECONDS.saturating_add(deploy.delay_seconds.unwrap_or(0)))
            }
            false => {
                deploy.delay_seconds.map(|delay| DEFAULT_DEADLINE_SECONDS.saturating_add(delay))
            }
        };
        // A rolling update starts a pod while an old one is still stopping.
        let is_gradual =
            deploy.replicas > 1 && (model.takes_traffic() || deploy.parallelism.is_some());
        let strategy = if model.overlaps() || is_gradual {
            rolling_update(model)
        } else {
            json!({"type": "Recreate"})
        };
        let spec = json!({
            "selector": selector, "replicas": deploy.replicas, "strategy": strategy,
            "minReadySeconds": deploy.delay_seconds, "progressDeadlineSeconds": deadline,
        });
        ("apps/v1", "Deployment", spec)
    };

    // RabbitMQ, for one, finds its data by the host name.
    let is_legacy = |volume: &Value| {
        volume["persistentVolumeClaim"]["claimName"]
            .as_str()
            .is_some_and(|claim| scope.options.observed.legacy_claims.contains(claim))
    };
    if kind == "StatefulSet"
        && model.mounts.volumes.values().any(is_legacy)
        && template["spec"]["hostnameOverride"].take().is_string()
    {
        model.item.warn(format_args!(
            "hostname is only a name in DNS. The host name stays {}-0, as in the earlier release",
            model.name
        ));
    }
    spec["template"] = template;

    let mut kind = kind;
    if let Some(schedule) = &deploy.schedule {
        kind = "CronJob";
        spec = json!({
            "schedule": schedule.cron, "timeZone": schedule.time_zone, "concurrencyPolicy": "Forbid",
            "suspend": false, "jobTemplate": {"spec": spec},
        });
    }
    owner.object(
        api_version,
        kind,
        &model.name,
        json!({"metadata": {"annotations": annotations}, "spec": spec}),
    )
}

fn rolling_update(model: &ServiceModel<'_>) -> Value {
    let deploy = &model.deploy;
    let batch = match deploy.parallelism {
        Some(0) => json!("100%"),
        count => json!(count.unwrap_or(1)),
    };

    let (surge, unavailable) = if model.overlaps() { (batch, json!(0)) } else { (json!(0), batch) };
    json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}})
}

fn pod_template(model: &ServiceModel<'_>, scope: &Scope<'_>) -> Value {
    let selector = model.owner(scope).selector();
    let mut labels = selector.clone();
    labels[labels::COMPONENT] = model.name.as_str().into();
    for network in &model.networks {
        for key in network.public_label().into_iter().chain([network.label()]) {
            labels[key] = "true".into();
        }
    }

    let mut spec = model.pod.clone();
    let container = container(model, scope);
    if let Some(seconds) = spec["terminationGracePeriodSeconds"].as_u64() {
        let drain = container["lifecycle"]["preStop"]["sleep"]["seconds"].as_u64().unwrap_or(0);
        spec["terminationGracePeriodSeconds"] = (seconds + drain).into();
    }

    let mut annotations = json!(model.annotations);
    if container["startupProbe"].is_object() {
        annotations[PATIENT_STARTUP.name] = "true".into();
    }
    if !model.deploy.is_one_shot {
        annotations[RESTART.name] = json!(model.restart_limit().map(|limit| limit.to_string()));
    }
    spec["containers"] = json!([container]);

    let named = |(name, volume): (&String, &Value)| {
        let mut volume = volume.clone();
        volume["name"] = name.as_str().into();
        volume
    };
    spec["volumes"] = model.mounts.volumes.iter().map(named).collect();
    add_placement(&mut spec, model, &selector);
    add_data_affinity(&mut spec, model, scope);
    json!({"metadata": {"labels": labels, "annotations": annotations}, "spec": spec})
}

fn container(model: &ServiceModel<'_>, scope: &Scope<'_>) -> Value {
    let mut container = model.container.clone();
    let pinned = scope.image_of(model.compose_name).map(|image| &image.reference);
    let is_pulled_by_pods = pinned.is_none() && model.image.pull_policy == PullPolicy::Always;
    container["name"] = model.name.as_str().into();
    container["image"] = json!(pinned.unwrap_or(&model.image.name));
    container["imagePullPolicy"] = json!(if is_pulled_by_pods { "Always" } else { "IfNotPresent" });
    container["resources"] = model.deploy.resources.clone();
    container["volumeMounts"] = json!(model.mounts.volume_mounts);

    let mut awaited = match &model.health_check {
        Some(check) => {
            check.add_probes(&mut container);
            if model.is_healed() {
                check.add_liveness_probe(&mut container);
            }
            BTreeSet::new()
        }
        None => add_listen_probe(&mut container, model),
    };

    let mut ports = Vec::new();
    for publication in
        published_ports(model).into_iter().filter(|publication| publication.is_on_own_node)
    {
        let target = publication.target;
        awaited.remove(&target);
        ports.push(json!({"containerPort": target.number, "hostPort": publication.number, "protocol": protocol_field(target)}));
    }
    ports.extend(awaited.iter().map(|port| json!({"containerPort": port.number})));
    container["ports"] = ports.into();

    let has_successor = model.overlaps() || model.deploy.replicas > 1;
    if model.takes_traffic() && has_successor && container["lifecycle"]["preStop"].is_null() {
        container["lifecycle"]["preStop"] = json!({"sleep": {"seconds": DRAIN_SECONDS}});
    }
    container
}

/// Delays a rollout until the container listens on one of its ports, and returns those.
fn add_listen_probe(container: &mut Value, model: &ServiceModel<'_>) -> BTreeSet<Port> {
    if !model.takes_traffic()
        || model.uses_host_network()
        || model.shares_network
        || model.network_owner.is_some()
    {
        return BTreeSet::new();
    }

    let (mut ports, seconds) = if !model.ports.hosts.is_empty() {
        (model.ports.routed(), ROUTED_LISTEN_SECONDS)
    } else if !model.ports.published.is_empty() {
        (
            model.ports.published.iter().map(|publication| publication.target).collect_set(),
            PUBLISHED_LISTEN_SECONDS,
        )
    } else {
        (model.ports.known(), EXPOSED_LISTEN_SECONDS)
    };
    ports.retain(|port| port.protocol == "TCP");

    if let Some(port) = ports.first() {
        container["startupProbe"] = json!({"tcpSocket": {"port": port.number}, "periodSeconds": 1, "failureThreshold": seconds});
    }
    ports
}

/// Keeps a service on the node that has its paths, and the project's volumes together.
fn add_data_affinity(spec: &mut Value, model: &ServiceModel<'_>, scope: &Scope<'_>) {
    let ServiceModel { deploy, mounts, .. } = model;
    if deploy.is_global || deploy.is_one_per_node || deploy.has_constraints {
        return;
    }

    let observed = &scope.options.observed;
    let home = observed.home_node.clone().collect_set();
    let nodes = observed.service_nodes.get(&model.name).unwrap_or(&home);
    if nodes.is_empty() {
        return;
    }

    let on_nodes = json!({"key": HOSTNAME_LABEL, "operator": "In", "values": nodes});
    let affinity = &mut spec["affinity"]["nodeAffinity"];
    if mounts.writes_to_node {
        let requirements = [&deploy.node_requirements[..], &[on_nodes]].concat();
        affinity[REQUIRED] = json!({"nodeSelectorTerms": [{"matchExpressions": requirements}]});
    } else if mounts.reads_from_node
        || mounts.has_claims
        || (deploy.replicas == 1 && !model.ports.published.is_empty())
    {
        affinity[PREFERRED] =
            json!([{"weight": 100, "preference": {"matchExpressions": [on_nodes]}}]);
    }
}

fn add_placement(spec: &mut Value, model: &ServiceModel<'_>, selector: &Value) {
    let deploy = &model.deploy;
    let own_pods = json!({"matchLabels": selector});

    if !deploy.node_requirements.is_empty() {
        spec["affinity"]["nodeAffinity"][REQUIRED] =
            json!({"nodeSelectorTerms": [{"matchExpressions": deploy.node_requirements}]});
    }
    if deploy.is_one_per_node {
        spec["affinity"]["podAntiAffinity"][REQUIRED] =
            json!([{"labelSelector": own_pods, "topologyKey": HOSTNAME_LABEL}]);
    }

    if let Some(owner) = model.network_owner {
        let mut owner_pods = own_pods.clone();
        owner_pods["matchLabels"][labels::SERVICE] = Project::workload_name(owner).into();
        spec["affinity"]["podAffinity"][REQUIRED] =
            json!([{"labelSelector": owner_pods, "topologyKey": HOSTNAME_LABEL}]);
    }

    let spread = |label| {
        json!({
            "maxSkew": 1, "topologyKey": label, "whenUnsatisfiable": "ScheduleAnyway",
            "labelSelector": own_pods,
        })
    };
    spec["topologySpreadConstraints"] = deploy.spread_labels.iter().map(spread).collect();
}
