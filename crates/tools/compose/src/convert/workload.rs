//! Writes the Deployment, StatefulSet, DaemonSet or Job of a service.

use std::collections::BTreeMap;

use well_known::annotations::AUTO_ROLLBACK;

use serde_json::{Value, json};

use super::Scope;
use super::deploy::{HOSTNAME_LABEL, UpdateOrder};
use super::network::protocol_field;
use super::ports::Publication;
use super::service::ServiceModel;

/// The images whose data two processes must never share.
const DATABASE_IMAGES: [&str; 17] = [
    "cassandra",
    "clickhouse",
    "couchdb",
    "elasticsearch",
    "etcd",
    "influxdb",
    "mariadb",
    "mongo",
    "mssql",
    "mysql",
    "opensearch",
    "pgvector",
    "postgis",
    "postgres",
    "redis",
    "timescaledb",
    "valkey",
];

/// Those of them that are often run as a cache, without a volume.
const CACHE_IMAGES: [&str; 2] = ["redis", "valkey"];

/// They block a client that connects without logging in, as a TCP probe does.
const UNPROBED_IMAGES: [&str; 2] = ["mariadb", "mysql"];

/// How long a stopping pod keeps serving, until no proxy sends it requests any more.
const DRAIN_SECONDS: u32 = 5;

/// How soon a stalled update is rolled back, if the file asks for that.
const ROLLBACK_DEADLINE_SECONDS: u32 = 120;
/// Kubernetes' default progress deadline, which must exceed `minReadySeconds`.
const DEFAULT_DEADLINE_SECONDS: u32 = 600;

impl ServiceModel<'_> {
    fn runs_any_of(&self, images: &[&str]) -> bool {
        let name = oci::reference::repository_of(self.image.unwrap_or_default());
        let is_tool =
            ["exporter", "express", "admin", "backup", "commander", "insight", "postgrest"]
                .iter()
                .any(|word| name.contains(word));
        !is_tool && name.split('/').any(|part| images.iter().any(|image| part.starts_with(image)))
    }

    /// Returns whether it runs the image of a database as that is.
    pub(super) fn is_plain_database(&self) -> bool {
        self.runs_any_of(&DATABASE_IMAGES)
            && self.container["command"].is_null()
            && self.container["args"].is_null()
    }

    /// Returns whether it runs a database server. A client of the same image has another entrypoint.
    pub(super) fn is_database(&self) -> bool {
        let has_data_dir =
            self.mounts.claims.iter().any(|usage| usage.is_writable && usage.is_database_dir);
        let command = &self.container["command"];
        let is_server = self.runs_any_of(&DATABASE_IMAGES)
            && (command.is_null() || command.to_string().contains("-server"));
        !self.deploy.is_one_shot && (has_data_dir || is_server)
    }

    /// Returns whether an old pod must be gone before its replacement starts.
    pub(super) fn is_stateful(&self) -> bool {
        let has_data =
            self.mounts.writes_to_host || self.mounts.claims.iter().any(|usage| usage.is_writable);
        let may_overlap =
            self.deploy.order == Some(UpdateOrder::StartFirst) || self.deploy.replicas > 1;
        has_data && (self.is_database() || !may_overlap)
    }

    /// Returns whether two pods cannot run on one node.
    fn binds_node_ports(&self) -> bool {
        self.uses_host_network()
            || self.ports.published.iter().any(|(.., how)| matches!(how, Publication::OwnNode(_)))
    }
}

/// Rejects anything that would run two database processes on the same files.
pub(super) fn check_shared_volumes(models: &[ServiceModel<'_>]) {
    let mut writers = BTreeMap::new();
    for model in models.iter().filter(|model| model.is_database()) {
        let mut claims = model.mounts.claims.iter().filter(|usage| usage.is_writable).peekable();
        if claims.peek().is_none()
            && !model.mounts.writes_to_host
            && !model.runs_any_of(&CACHE_IMAGES)
        {
            model.item.warn(
                "the database has no volume, so it loses its data at each restart. Add a named \
                 volume",
            );
        }

        // Two databases may well share a directory for sockets or dumps.
        let has_data_dir = model.mounts.claims.iter().any(|usage| usage.is_database_dir);
        for usage in claims.filter(|usage| usage.is_database_dir || !has_data_dir) {
            // Each node has its own directory.
            let deploy = &model.deploy;
            let is_pinned = !deploy.node_requirements.is_empty() && deploy.replicas == 1;
            if usage.is_on_host() && (deploy.is_one_per_node || deploy.is_global || is_pinned) {
                continue;
            }

            let other = writers
                .insert(&usage.claim, model.compose_name)
                .filter(|other| *other != model.compose_name);
            if let Some(other) = other {
                usage.item.error(format_args!(
                    "the database {other} writes to this volume too. Give each its own"
                ));
            } else if model.deploy.replicas > 1 {
                usage.item.error(
                    "the replicas of a database cannot share a volume. Run one, or use an operator",
                );
            } else if model.deploy.order == Some(UpdateOrder::StartFirst) {
                usage.item.warn(
                    "start-first has no effect, because two databases would share this volume",
                );
            }
        }
    }
}

pub(super) fn write(model: &ServiceModel<'_>, scope: &Scope<'_>) -> Value {
    let deploy = &model.deploy;
    let owner = model.owner(scope);
    let selector = json!({"matchLabels": owner.selector()});
    let mut template = pod_template(model, scope);
    let mut annotations = Value::from_iter(deploy.annotations.iter().copied());

    if deploy.is_global && model.mounts.claims.iter().any(|usage| !usage.is_on_host()) {
        model.item.error(
            "a volume is on one node, so a global service cannot mount it. Use a path on the nodes",
        );
    }
    if deploy.rolls_back && (deploy.is_one_shot || deploy.is_global || model.is_stateful()) {
        model.item.warn(
            "only a replicated service without a volume rolls back by itself. Use 'ironclad \
             rollout undo'",
        );
    }

    let (api_version, kind, mut spec) = if deploy.is_one_shot {
        template["spec"]["restartPolicy"] = "Never".into();
        let count = Some(deploy.replicas).filter(|replicas| *replicas != 1);
        (
            "batch/v1",
            "Job",
            json!({"backoffLimit": deploy.retries.unwrap_or(0), "completions": count, "parallelism": count}),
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
            "podManagementPolicy": "Parallel",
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
        let spec = json!({
            "selector": selector, "replicas": deploy.replicas, "strategy": rolling_update(model),
            "minReadySeconds": deploy.delay_seconds, "progressDeadlineSeconds": deadline,
        });
        ("apps/v1", "Deployment", spec)
    };

    if kind == "StatefulSet" && template["spec"]["hostname"].take().is_string() {
        model.item.warn(format_args!(
            "hostname is only a name in DNS. With a volume, the host name is {}-0",
            model.name
        ));
    }
    spec["template"] = template;
    owner.object(
        api_version,
        kind,
        &model.name,
        json!({"metadata": {"annotations": annotations}, "spec": spec}),
    )
}

/// By default a new pod is ready before an old one stops, unlike in Swarm.
fn rolling_update(model: &ServiceModel<'_>) -> Value {
    let deploy = &model.deploy;
    let batch = match deploy.parallelism {
        Some(0) => json!("100%"),
        count => json!(count.unwrap_or(1)),
    };

    let stops_first = deploy.order == Some(UpdateOrder::StopFirst)
        || deploy.is_one_per_node
        || model.binds_node_ports()
        || model.is_stateful();
    let (surge, unavailable) = if stops_first { (json!(0), batch) } else { (batch, json!(0)) };
    json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}})
}

fn pod_template(model: &ServiceModel<'_>, scope: &Scope<'_>) -> Value {
    let selector = model.owner(scope).selector();
    let mut labels = selector.clone();
    model.networks.iter().for_each(|network| labels[network.label()] = "true".into());

    let mut spec = model.pod.clone();
    let container = container(model, scope);
    if let Some(seconds) = spec["terminationGracePeriodSeconds"].as_u64() {
        let drain = container["lifecycle"]["preStop"]["sleep"]["seconds"].as_u64().unwrap_or(0);
        spec["terminationGracePeriodSeconds"] = (seconds + drain).into();
    }
    spec["containers"] = json!([container]);

    let named = |(name, volume): (&String, &Value)| {
        let mut volume = volume.clone();
        volume["name"] = name.as_str().into();
        volume
    };
    spec["volumes"] = model.mounts.volumes.iter().map(named).collect();
    add_placement(&mut spec, model, &selector);
    json!({"metadata": {"labels": labels, "annotations": model.annotations}, "spec": spec})
}

fn container(model: &ServiceModel<'_>, scope: &Scope<'_>) -> Value {
    let mut container = model.container.clone();
    let built = model.build.as_ref().map(|build| {
        format!(
            "{}/{}/{}:latest",
            oci::registry::HOST,
            scope.options.namespace,
            build.command.repository
        )
    });
    container["name"] = model.name.as_str().into();
    container["image"] = json!(model.image.or(built.as_deref()));
    container["resources"] = model.deploy.resources.clone();
    container["volumeMounts"] = json!(model.mounts.volume_mounts);

    let host_port = |(_, port, publication): &(_, super::ports::Port, _)| {
        let Publication::OwnNode(number) = publication else { return None };
        Some(
            json!({"containerPort": port.number, "hostPort": number, "protocol": protocol_field(*port)}),
        )
    };
    container["ports"] = model.ports.published.iter().filter_map(host_port).collect();

    // Without a probe, a pod would get requests before it listens.
    let main_port = model.ports.main().filter(|_| !model.deploy.is_one_shot);
    match (&container["readinessProbe"], main_port) {
        (Value::Bool(_), _) => container["readinessProbe"] = Value::Null,
        (Value::Null, Some(port)) if !model.runs_any_of(&UNPROBED_IMAGES) => {
            container["readinessProbe"] = json!({"tcpSocket": {"port": port}, "periodSeconds": 2});
        }
        _ => {}
    }

    if main_port.is_some() && !model.is_stateful() && container["lifecycle"]["preStop"].is_null() {
        container["lifecycle"]["preStop"] = json!({"sleep": {"seconds": DRAIN_SECONDS}});
    }
    container
}

fn add_placement(spec: &mut Value, model: &ServiceModel<'_>, selector: &Value) {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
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

    let spread = |label| {
        json!({
            "maxSkew": 1, "topologyKey": label, "whenUnsatisfiable": "ScheduleAnyway",
            "labelSelector": own_pods,
        })
    };
    spec["topologySpreadConstraints"] = deploy.spread_labels.iter().map(spread).collect();
}
