//! `deploy`, and the older fields for the same: replicas, restarts, resources, placement and updates.

use serde_json::{Value, json};

use crate::item::{Fields, Item};
use crate::problem::Severity::{Error, Warning};
use well_known::annotations::{Format as _, RestartLimit};
use well_known::ingress_nodes::CONTROL_PLANE_LABEL;

pub(super) const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
const ARCHITECTURE_LABEL: &str = "kubernetes.io/arch";
const GPU_RESOURCE: &str = "nvidia.com/gpu";

/// The order of an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UpdateOrder {
    StartFirst,
    StopFirst,
}

/// What the file says about restarts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Restart {
    #[default]
    Unspecified,
    Always,
    Limited(RestartLimit),
}

/// When a service runs, from `x-ironclad`.
pub(super) struct Schedule<'a> {
    pub(super) cron: &'a str,
    pub(super) time_zone: Option<&'a str>,
}

#[derive(Default)]
pub(super) struct Deploy<'a> {
    pub(super) replicas: u32,
    /// One pod per node.
    pub(super) is_global: bool,
    /// It runs to completion.
    pub(super) is_one_shot: bool,
    pub(super) schedule: Option<Schedule<'a>>,
    /// The file has a field that only Swarm reads.
    pub(super) is_for_swarm: bool,
    pub(super) restart: Restart,
    /// Its name resolves to its pods.
    pub(super) is_headless: bool,
    pub(super) resources: Value,

    /// The requirements on a node's labels.
    pub(super) node_requirements: Vec<Value>,
    /// The node labels over whose values the pods are spread.
    pub(super) spread_labels: Vec<&'a str>,
    pub(super) is_one_per_node: bool,
    /// The file says where the service runs.
    pub(super) has_constraints: bool,

    pub(super) order: Option<UpdateOrder>,
    pub(super) parallelism: Option<u32>,
    pub(super) delay_seconds: Option<u32>,
    pub(super) monitor_seconds: Option<u32>,
    pub(super) rolls_back: bool,
    pub(super) annotations: Vec<(&'a str, &'a str)>,
}

/// Returns the name by which Kubernetes knows an architecture.
fn architecture(name: &str) -> &str {
    match name {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Converts a Swarm constraint such as `node.role == manager`.
fn node_requirement(item: &Item<'_>) -> Option<Value> {
    let text = item.text()?;
    let is_equal = !text.contains("!=");
    let (attribute, value) =
        item.expect(text.split_once(if is_equal { "==" } else { "!=" }), "ATTRIBUTE == VALUE")?;

    let (key, value) = match (attribute.trim(), value.trim()) {
        ("node.role", role @ ("manager" | "worker")) => {
            let operator = if is_equal == (role == "manager") { "Exists" } else { "DoesNotExist" };
            return Some(json!({"key": CONTROL_PLANE_LABEL, "operator": operator}));
        }
        ("node.hostname", name) => (Some(HOSTNAME_LABEL), name),
        ("node.platform.os", name) => (Some("kubernetes.io/os"), name),
        ("node.platform.arch", name) => (Some(ARCHITECTURE_LABEL), architecture(name)),
        (attribute, value) => (attribute.strip_prefix("node.labels."), value),
    };
    let key = item.expect(
        key,
        "node.role, node.hostname, node.platform or node.labels.NAME. Set labels with 'kubectl \
         label node'",
    )?;
    let is_valid = apimachinery::names::validate_qualified_name(key).is_empty()
        && apimachinery::names::validate_label_value(value).is_empty();
    item.expect(
        is_valid.then_some(()),
        "a label of letters, digits, dashes, underscores and dots",
    )?;
    Some(json!({"key": key, "operator": if is_equal { "In" } else { "NotIn" }, "values": [value]}))
}

fn cpu_quantity(item: &Item<'_>) -> Option<String> {
    let millicores = (item.number::<f64>()? * 1000.0).ceil() as u64;
    (millicores > 0).then(|| format!("{millicores}m"))
}

impl<'a> Deploy<'a> {
    pub(super) fn read(service: &Fields<'a>, extension: Option<&Fields<'a>>) -> Self {
        let mut deploy = Self {
            replicas: service.number("scale").unwrap_or(1),
            is_one_shot: extension.is_some_and(|extension| extension.is_true("job")),
            resources: json!({
                "limits": {
                    "cpu": service.get("cpus").and_then(|cpus| cpu_quantity(&cpus)),
                    "memory": service.get("mem_limit").and_then(|limit| limit.size()),
                    GPU_RESOURCE: service.get("gpus").map(|gpus| one_gpu(&gpus).to_string()),
                },
                "requests": {"memory": service.get("mem_reservation").and_then(|reservation| reservation.size())},
            }),
            ..Self::default()
        };

        if let Some(item) = service.get("restart") {
            let restart = match item.text().unwrap_or_default() {
                "" => Some(Restart::Unspecified),
                "always" | "unless-stopped" => Some(Restart::Always),
                "false" => Some(Restart::Limited(RestartLimit::Never)),
                text => RestartLimit::parse(text).map(Restart::Limited),
            };
            deploy.restart = item
                .expect(restart, "no, always, on-failure or unless-stopped")
                .unwrap_or_default();
        }

        if let Some(name) = service.text("platform").and_then(|platform| platform.split('/').nth(1))
        {
            let values = [architecture(name)];
            let requirement =
                json!({"key": ARCHITECTURE_LABEL, "operator": "In", "values": values});
            deploy.node_requirements.push(requirement);
        }
        service.fields("deploy").iter().for_each(|fields| deploy.read_deploy(fields));
        extension.iter().for_each(|extension| deploy.read_schedule(extension));

        // Kubernetes would reserve the whole limit, which Docker does not.
        for resource in ["cpu", "memory"] {
            if deploy.resources["limits"][resource].is_string()
                && deploy.resources["requests"][resource].is_null()
            {
                deploy.resources["requests"][resource] = "0".into();
            }
        }
        deploy
    }

    fn read_schedule(&mut self, extension: &Fields<'a>) {
        let Some(item) = extension.get("schedule") else { return };
        let cron = item.text().unwrap_or_default();
        if let Err(error) = component_helpers::cron::Schedule::parse(cron) {
            item.error(format_args!("{error}. Write a cron schedule, such as '0 3 * * *'"));
        }
        if self.is_global {
            item.error("a global service cannot have a schedule");
        }

        self.schedule = Some(Schedule { cron, time_zone: extension.text("time_zone") });
        self.is_one_shot = true;
    }

    /// Returns whether the file has `mem_reservation`, or its equivalent in `deploy.resources`.
    pub(super) fn reserves_memory(&self) -> bool {
        self.resources["requests"]["memory"].as_str().is_some_and(|size| size != "0")
    }

    fn read_deploy(&mut self, fields: &Fields<'a>) {
        self.replicas = fields.number("replicas").unwrap_or(self.replicas);
        match fields.text("mode") {
            None | Some("replicated") => {}
            Some("global") => self.is_global = true,
            Some("replicated-job") => self.is_one_shot = true,
            Some(_) => {
                fields.unsupported(Error, &["mode"], "Use replicated, global or replicated-job")
            }
        }

        let labels = fields.entries("labels").into_iter();
        for (key, item) in labels {
            if key.starts_with("traefik.")
                || !apimachinery::names::validate_qualified_name(key).is_empty()
            {
                item.warn(
                    "has no effect. To give the service a host name, use --host or x-ironclad.host",
                );
            } else if !item.has_variables() {
                self.annotations.push((key, item.short_form().unwrap_or_default()));
            }
        }

        // Only Swarm reads these fields, and it restarts a service by default.
        let is_for_swarm =
            ["mode", "placement", "update_config"].into_iter().any(|key| fields.get(key).is_some());
        if is_for_swarm && !self.is_one_shot && self.restart == Restart::Unspecified {
            self.restart = Restart::Always;
        }
        self.is_for_swarm = is_for_swarm
            || ["endpoint_mode", "restart_policy", "rollback_config"]
                .into_iter()
                .any(|key| fields.item.has(key));

        self.is_headless = fields.text("endpoint_mode") == Some("dnsrr");
        fields.unsupported(Warning, &["rollback_config"], "A rollback uses update_config");
        fields.fields("resources").iter().for_each(|resources| self.read_resources(resources));
        fields.fields("placement").iter().for_each(|placement| self.read_placement(placement));
        fields.fields("update_config").iter().for_each(|update| self.read_update(update));

        if let Some(policy) = fields.fields("restart_policy") {
            let condition = policy.text("condition");
            let attempts = policy.number("max_attempts");
            self.restart = match condition {
                Some("none") => Restart::Limited(RestartLimit::Never),
                Some("on-failure") => {
                    Restart::Limited(RestartLimit::OnFailure(attempts.filter(|count| *count > 0)))
                }
                _ => Restart::Always,
            };
            policy.unsupported(
                Warning,
                &["delay", "window"],
                "Restarts back off from 10 seconds to 5 minutes",
            );
        }
    }

    fn read_resources(&mut self, resources: &Fields<'_>) {
        for (key, section) in [("limits", "limits"), ("reservations", "requests")] {
            let Some(fields) = resources.fields(key) else { continue };
            if let Some(cpus) = fields.get("cpus") {
                self.resources[section]["cpu"] = cpu_quantity(&cpus).into();
            }
            if let Some(memory) = fields.get("memory") {
                self.resources[section]["memory"] = memory.size().into();
            }
            fields.unsupported(
                Warning,
                &["pids"],
                "Set a limit for all pods in the node agent's settings",
            );
            fields.unsupported(
                Error,
                &["generic_resources"],
                "Request an extended resource in the converted manifest",
            );

            for device in fields.list("devices").iter().map(Item::fields) {
                device.accept(&["driver"]);
                device.unsupported(Error, &["device_ids", "options"], "Use count");
                device.item.expect(
                    device.texts("capabilities").contains(&"gpu").then_some(()),
                    "the capability gpu",
                );

                let count = device.text("count").and_then(|count| count.parse().ok());
                self.resources["limits"][GPU_RESOURCE] =
                    count.unwrap_or_else(|| one_gpu(&device.item)).to_string().into();
            }
        }
    }

    fn read_placement(&mut self, fields: &Fields<'a>) {
        self.has_constraints = true;
        self.node_requirements
            .extend(fields.list("constraints").iter().filter_map(node_requirement));
        for preference in fields.list("preferences").iter().map(Item::fields) {
            let label =
                preference.text("spread").and_then(|spread| spread.strip_prefix("node.labels."));
            self.spread_labels.extend(preference.item.expect(label, "spread: node.labels.NAME"));
        }

        match fields.number::<u32>("max_replicas_per_node") {
            None | Some(0) => {}
            Some(1) => self.is_one_per_node = true,
            Some(_) => {
                fields.unsupported(
                    Warning,
                    &["max_replicas_per_node"],
                    "Only 1 is enforced. The pods are spread evenly",
                );
                self.spread_labels.push(HOSTNAME_LABEL);
            }
        }
    }

    fn read_update(&mut self, fields: &Fields<'_>) {
        self.parallelism = fields.number("parallelism");
        self.delay_seconds = fields.seconds("delay");
        self.monitor_seconds = fields.seconds("monitor");
        self.order = fields.get("order").and_then(|item| {
            let orders =
                [("start-first", UpdateOrder::StartFirst), ("stop-first", UpdateOrder::StopFirst)];
            let order = orders.into_iter().find(|(name, _)| item.short_form() == Some(name));
            item.expect(order, "start-first or stop-first").map(|(_, order)| order)
        });

        match fields.text("failure_action") {
            None | Some("pause") => {}
            Some("rollback") => self.rolls_back = true,
            Some(_) => fields.unsupported(
                Warning,
                &["failure_action"],
                "An update stops at pods that do not become ready",
            ),
        }
        fields.unsupported(Warning, &["max_failure_ratio"], "One container that fails is too many");
    }
}

/// Kubernetes has no request for all GPUs of a node.
fn one_gpu(item: &Item<'_>) -> u32 {
    item.warn(
        "the service gets one GPU, from NVIDIA's device plugin. Set count in deploy.resources for \
         more",
    );
    1
}
