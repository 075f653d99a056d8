//! Per-kind defaulting functions, referenced from the resource catalog.
//!
//! Upstream: the `SetDefaults_*` functions in `pkg/apis/*/v1/defaults.go`.

use apimachinery::meta::TEMPLATE_GENERATION_ANNOTATION;
use apimachinery::value::Value;
use component_helpers::pod_defaults::{default_template_at, round_resource_list};

/// Returns the object's `spec`, creating it if it is absent.
fn spec_mut(obj: &mut Value) -> &mut Value {
    let spec = obj.make_object().entry("spec");
    if spec.is_null() {
        *spec = Value::object();
    }
    spec
}

/// Sets `key` to `value` if it is absent or the empty string.
fn default_string(obj: &mut Value, key: &str, value: &str) {
    if obj[key].text().is_empty() && !matches!(obj[key], Value::Object(_) | Value::Array(_)) {
        obj.set(key, value);
    }
}

/// Copies the pod template's labels to the object if it has none.
fn labels_from_template(obj: &mut Value, template: &[&str]) {
    let labels =
        obj.at(template).map(|template| template["metadata"]["labels"].clone()).unwrap_or_default();
    if obj["metadata"]["labels"].is_empty() && !labels.is_empty() {
        obj.set_at(&["metadata", "labels"], labels);
    }
}

/// Sets the defaults of a Deployment.
pub fn default_deployment(obj: &mut Value) {
    let spec = spec_mut(obj);
    spec.default_to("replicas", 1_i64);
    spec.default_to("revisionHistoryLimit", 10_i64);
    spec.default_to("progressDeadlineSeconds", 600_i64);

    let strategy = spec.make_object().entry("strategy").make_object_in_place();
    default_string(strategy, "type", "RollingUpdate");

    if strategy["type"].text() == "RollingUpdate" {
        strategy.default_to("rollingUpdate", Value::object());
        if let Some(rolling_update) = strategy.get_mut("rollingUpdate") {
            rolling_update.default_to("maxUnavailable", "25%");
            rolling_update.default_to("maxSurge", "25%");
        }
    }

    default_template_at(obj, &["spec", "template"]);
}

/// Sets the defaults of a DaemonSet.
pub fn default_daemon_set(obj: &mut Value) {
    let spec = spec_mut(obj);
    spec.default_to("revisionHistoryLimit", 10_i64);

    let strategy = spec.make_object().entry("updateStrategy").make_object_in_place();
    default_string(strategy, "type", "RollingUpdate");

    let is_rolling_update = strategy["type"].text() == "RollingUpdate";
    if is_rolling_update {
        strategy.default_to("rollingUpdate", Value::object());
    }

    if let Some(rolling_update) = strategy.get_mut("rollingUpdate") {
        rolling_update.default_to("maxUnavailable", i64::from(is_rolling_update));
        rolling_update.default_to("maxSurge", 0_i64);
    }

    default_template_at(obj, &["spec", "template"]);
    let annotation_path = ["metadata", "annotations", TEMPLATE_GENERATION_ANNOTATION];
    if obj.at(&annotation_path).is_none() {
        obj.set_at(&annotation_path, "0");
    }
}

/// Sets the defaults of a StatefulSet.
pub fn default_stateful_set(obj: &mut Value) {
    let spec = spec_mut(obj);
    spec.default_to("replicas", 1_i64);
    spec.default_to("revisionHistoryLimit", 10_i64);
    default_string(spec, "podManagementPolicy", "OrderedReady");

    let strategy = spec.make_object().entry("updateStrategy").make_object_in_place();
    if strategy["type"].text().is_empty() {
        strategy.set("type", "RollingUpdate");
        strategy.default_to("rollingUpdate", Value::object());
    }

    if strategy["type"].text() == "RollingUpdate"
        && let Some(rolling_update) =
            strategy.get_mut("rollingUpdate").filter(|rolling_update| !rolling_update.is_null())
    {
        rolling_update.default_to("partition", 0_i64);
        rolling_update.default_to("maxUnavailable", 1_i64);
    }

    let retention =
        spec.make_object().entry("persistentVolumeClaimRetentionPolicy").make_object_in_place();
    default_string(retention, "whenDeleted", "Retain");
    default_string(retention, "whenScaled", "Retain");

    if let Some(claims) = spec.get_mut("volumeClaimTemplates") {
        for claim in claims.items_mut() {
            claim.set("apiVersion", "v1");
            claim.set("kind", "PersistentVolumeClaim");
            claim_defaults(claim);
        }
    }

    default_template_at(obj, &["spec", "template"]);
}

/// Sets the defaults of a ReplicaSet.
pub fn default_replica_set(obj: &mut Value) {
    spec_mut(obj).default_to("replicas", 1_i64);
    default_template_at(obj, &["spec", "template"]);
}

/// Sets the defaults of a ReplicationController.
pub fn default_replication_controller(obj: &mut Value) {
    spec_mut(obj).default_to("replicas", 1_i64);
    if obj["spec"].has("template") {
        let labels = obj["spec"]["template"]["metadata"]["labels"].clone();
        if obj["spec"]["selector"].is_empty() && !labels.is_empty() {
            obj.set_at(&["spec", "selector"], labels);
        }

        labels_from_template(obj, &["spec", "template"]);
        default_template_at(obj, &["spec", "template"]);
    }
}

/// Sets the defaults of a PodTemplate.
pub fn default_pod_template(obj: &mut Value) {
    default_template_at(obj, &["template"]);
}

/// Sets the defaults of a Job.
pub fn default_job(obj: &mut Value) {
    let spec = spec_mut(obj);
    if !spec.has("completions") && !spec.has("parallelism") {
        spec.set("completions", 1_i64);
    }

    spec.default_to("parallelism", 1_i64);
    let limit = if spec.has("backoffLimitPerIndex") { i64::from(i32::MAX) } else { 6 };
    spec.default_to("backoffLimit", limit);
    spec.default_to("completionMode", "NonIndexed");
    spec.default_to("suspend", false);
    spec.default_to("manualSelector", false);

    let replacement = if spec.has("podFailurePolicy") { "Failed" } else { "TerminatingOrFailed" };
    spec.default_to("podReplacementPolicy", replacement);
    default_pod_failure_policy(spec);
    labels_from_template(obj, &["spec", "template"]);
    default_template_at(obj, &["spec", "template"]);
}

/// Defaults `podFailurePolicy`. This is the only JobSpec default that also applies to a CronJob's
/// job template.
fn default_pod_failure_policy(job: &mut Value) {
    for rule in job.at_mut(&["podFailurePolicy", "rules"]).into_iter().flat_map(Value::items_mut) {
        let patterns = rule.get_mut("onPodConditions").into_iter().flat_map(Value::items_mut);
        patterns.for_each(|pattern| default_string(pattern, "status", "True"));
    }
}

/// Sets the defaults of a CronJob.
pub fn default_cron_job(obj: &mut Value) {
    let spec = spec_mut(obj);
    default_string(spec, "concurrencyPolicy", "Allow");
    spec.default_to("suspend", false);
    spec.default_to("successfulJobsHistoryLimit", 3_i64);
    spec.default_to("failedJobsHistoryLimit", 1_i64);
    spec.at_mut(&["jobTemplate", "spec"]).into_iter().for_each(default_pod_failure_policy);
    default_template_at(obj, &["spec", "jobTemplate", "spec", "template"]);
}

/// Sets the defaults of a Service.
pub fn default_service(obj: &mut Value) {
    let spec = spec_mut(obj);
    default_string(spec, "sessionAffinity", "None");
    default_string(spec, "type", "ClusterIP");

    match spec["sessionAffinity"].text() {
        "None" => {
            spec.remove("sessionAffinityConfig");
        }
        "ClientIP" => {
            let affinity_config =
                spec.make_object().entry("sessionAffinityConfig").make_object_in_place();
            let affinity_config =
                affinity_config.make_object().entry("clientIP").make_object_in_place();
            affinity_config.default_to("timeoutSeconds", 10_800_i64);
        }
        _ => {}
    }

    let service_type = spec["type"].text().to_owned();
    if let Some(ports) = spec.get_mut("ports") {
        for p in ports.items_mut() {
            default_string(p, "protocol", "TCP");
            if p["targetPort"].is_empty() {
                let port = p["port"].clone();
                p.set("targetPort", port);
            }
        }
    }

    if crate::service_type::is_externally_accessible(spec) {
        default_string(spec, "externalTrafficPolicy", "Cluster");
    }

    if matches!(service_type.as_str(), "ClusterIP" | "NodePort" | "LoadBalancer") {
        spec.default_to("internalTrafficPolicy", "Cluster");
    }
    if service_type == "LoadBalancer" {
        spec.default_to("allocateLoadBalancerNodePorts", true);
    }

    if service_type == "LoadBalancer"
        && let Some(ingress) = obj.at_mut(&["status", "loadBalancer", "ingress"])
    {
        for i in ingress.items_mut() {
            if !i["ip"].text().is_empty() {
                i.default_to("ipMode", "VIP");
            }
        }
    }
}

/// Sets the defaults of an Endpoints object.
pub fn default_endpoints(obj: &mut Value) {
    for subset in obj.get_mut("subsets").map(Value::items_mut).unwrap_or(&mut []) {
        if let Some(ports) = subset.get_mut("ports") {
            ports.items_mut().iter_mut().for_each(|p| default_string(p, "protocol", "TCP"));
        }
    }
}

/// Sets the defaults of an EndpointSlice.
pub fn default_endpoint_slice(obj: &mut Value) {
    if let Some(ports) = obj.get_mut("ports") {
        for p in ports.items_mut() {
            p.default_to("name", "");
            p.default_to("protocol", "TCP");
        }
    }

    // `deprecatedTopology` is left over from v1beta1 and cannot be written in v1.
    for endpoint in obj.get_mut("endpoints").map(Value::items_mut).unwrap_or_default() {
        endpoint.remove("deprecatedTopology");
    }
}

/// Sets the defaults of a Secret and merges `stringData` into `data`.
pub fn default_secret(obj: &mut Value) {
    use base64::Engine as _;
    default_string(obj, "type", "Opaque");

    if let Some(Value::Object(string_data)) = obj.remove("stringData") {
        for (key, value) in string_data {
            let encoded = base64::engine::general_purpose::STANDARD.encode(value.text());
            obj.make_object().entry("data").make_object().insert(key, encoded);
        }
    }
}

/// Sets the defaults of a Namespace.
pub fn default_namespace(obj: &mut Value) {
    let name = apimachinery::meta::name(obj).to_owned();
    if !name.is_empty() {
        obj.set_at(&["metadata", "labels", "kubernetes.io/metadata.name"], name);
    }

    let status = obj.make_object().entry("status").make_object_in_place();
    default_string(status, "phase", "Active");
}

/// Sets the defaults of a Node.
pub fn default_node(obj: &mut Value) {
    if let Some(spec) = obj.get_mut("spec") {
        component_helpers::pod_defaults::sync_singular_and_plural(spec, "podCIDR", |cidr| cidr);
    }

    if let Some(status) = obj.get_mut("status") {
        if status["allocatable"].is_empty() && !status["capacity"].is_empty() {
            let capacity = status["capacity"].clone();
            status.set("allocatable", capacity);
        }

        for list in ["allocatable", "capacity"] {
            if let Some(resource_list) = status.get_mut(list) {
                round_resource_list(resource_list);
            }
        }
    }
}

/// Sets the defaults of a PersistentVolume.
pub fn default_persistent_volume(obj: &mut Value) {
    let spec = spec_mut(obj);
    default_string(spec, "persistentVolumeReclaimPolicy", "Retain");
    spec.default_to("volumeMode", "Filesystem");

    spec.get_mut("capacity").into_iter().for_each(round_resource_list);

    if let Some(host_path) = spec.get_mut("hostPath") {
        host_path.default_to("type", "");
    }

    if let Some(azure_disk) = spec.get_mut("azureDisk") {
        for (key, value) in [("cachingMode", "ReadWrite"), ("kind", "Shared"), ("fsType", "ext4")] {
            azure_disk.default_to(key, value);
        }
        azure_disk.default_to("readOnly", false);
    }

    let status = obj.make_object().entry("status").make_object_in_place();
    default_string(status, "phase", "Pending");
}

/// Sets the defaults of a PersistentVolumeClaim.
pub fn default_persistent_volume_claim(obj: &mut Value) {
    claim_defaults(obj);
}

fn claim_defaults(obj: &mut Value) {
    let status = obj.make_object().entry("status").make_object_in_place();
    default_string(status, "phase", "Pending");
    for list in ["capacity", "allocatedResources"] {
        status.get_mut(list).into_iter().for_each(round_resource_list);
    }

    let spec = spec_mut(obj);
    spec.default_to("volumeMode", "Filesystem");

    for list in ["limits", "requests"] {
        if let Some(resource_list) = spec.at_mut(&["resources", list]) {
            round_resource_list(resource_list);
        }
    }
}

/// Sets the defaults of a LimitRange. For containers, `default` falls back to `max`, and
/// `defaultRequest` to `default` and then `min`.
pub fn default_limit_range(obj: &mut Value) {
    for item in obj.at_mut(&["spec", "limits"]).map(Value::items_mut).unwrap_or(&mut []) {
        for list in ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"] {
            if let Some(resource_list) = item.get_mut(list) {
                round_resource_list(resource_list);
            }
        }

        if item["type"].text() != "Container" {
            continue;
        }

        for (target, source) in
            [("default", "max"), ("defaultRequest", "default"), ("defaultRequest", "min")]
        {
            for (key, value) in item[source].clone().members() {
                let list = item.make_object().entry(target).make_object();
                if !list.contains_key(key) {
                    list.insert(key, value.clone());
                }
            }
        }
    }
}

/// Sets the defaults of a ResourceQuota.
pub fn default_resource_quota(obj: &mut Value) {
    for path in [["spec", "hard"], ["status", "hard"], ["status", "used"]] {
        obj.at_mut(&path).into_iter().for_each(round_resource_list);
    }
}

/// Sets the defaults of a StorageClass.
pub fn default_storage_class(obj: &mut Value) {
    obj.default_to("reclaimPolicy", "Delete");
    obj.default_to("volumeBindingMode", "Immediate");
}

/// Sets the defaults of a CSIDriver.
pub fn default_csi_driver(obj: &mut Value) {
    let spec = spec_mut(obj);
    spec.default_to("attachRequired", true);
    spec.default_to("podInfoOnMount", false);
    spec.default_to("storageCapacity", false);
    spec.default_to("fsGroupPolicy", "ReadWriteOnceWithFSType");
    spec.default_to("requiresRepublish", false);
    spec.default_to("seLinuxMount", false);
    spec.default_to("preventPodSchedulingIfMissing", false);

    if spec["volumeLifecycleModes"].is_empty() {
        spec.set("volumeLifecycleModes", vec![Value::from("Persistent")]);
    }
}

/// Sets the defaults of a PodCertificateRequest.
pub fn default_pod_certificate_request(obj: &mut Value) {
    spec_mut(obj).default_to("maxExpirationSeconds", 86_400_i64);
}

/// Sets the defaults of an IngressClass.
pub fn default_ingress_class(obj: &mut Value) {
    if let Some(p) = obj.at_mut(&["spec", "parameters"]) {
        p.default_to("scope", "Cluster");
    }
}

/// Sets the defaults of a NetworkPolicy.
pub fn default_network_policy(obj: &mut Value) {
    let spec = spec_mut(obj);
    for (list, _) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.get_mut(list).map(Value::items_mut).unwrap_or(&mut []) {
            if let Some(ports) = rule.get_mut("ports") {
                ports.items_mut().iter_mut().for_each(|p| p.default_to("protocol", "TCP"));
            }
        }
    }

    if spec["policyTypes"].is_empty() {
        let mut types = vec![Value::from("Ingress")];
        if !spec["egress"].is_empty() {
            types.push(Value::from("Egress"));
        }
        spec.set("policyTypes", types);
    }
}

const RBAC_GROUP: &str = "rbac.authorization.k8s.io";

/// Sets the defaults of a RoleBinding or ClusterRoleBinding.
pub fn default_role_binding(obj: &mut Value) {
    let role = obj.make_object().entry("roleRef").make_object_in_place();
    default_string(role, "apiGroup", RBAC_GROUP);

    for subject in obj.get_mut("subjects").map(Value::items_mut).unwrap_or(&mut []) {
        if matches!(subject["kind"].text(), "User" | "Group") {
            default_string(subject, "apiGroup", RBAC_GROUP);
        }
    }
}

/// Sets the defaults of a v2 HorizontalPodAutoscaler.
pub fn default_hpa_v2(obj: &mut Value) {
    let spec = spec_mut(obj);
    spec.default_to("minReplicas", 1_i64);

    if spec["metrics"].is_empty() {
        spec.set(
            "metrics",
            apimachinery::json!([{"type": "Resource", "resource": {"name": "cpu",
                "target": {"type": "Utilization", "averageUtilization": 80}}}]),
        );
    }

    if let Some(behavior) = spec.get_mut("behavior") {
        let rules = |window: Option<i64>| {
            let mut rules_value = apimachinery::json!({"selectPolicy": "Max"});
            if let Some(window_seconds) = window {
                rules_value.set("stabilizationWindowSeconds", window_seconds);
            }
            rules_value
        };

        let percent = apimachinery::json!({"type": "Percent", "value": 100, "periodSeconds": 15});
        let pods = apimachinery::json!({"type": "Pods", "value": 4, "periodSeconds": 15});
        for (key, window, policies) in
            [("scaleUp", Some(0), vec![pods, percent.clone()]), ("scaleDown", None, vec![percent])]
        {
            behavior.default_to(key, rules(window));
            if let Some(rules_value) = behavior.get_mut(key) {
                rules_value.default_to("selectPolicy", "Max");
                if let Some(window_seconds) = window {
                    rules_value.default_to("stabilizationWindowSeconds", window_seconds);
                }
                if rules_value["policies"].is_null() {
                    rules_value.set("policies", policies);
                }
            }
        }
    }
}

/// Sets the defaults of a v1 HorizontalPodAutoscaler.
pub fn default_hpa_v1(obj: &mut Value) {
    spec_mut(obj).default_to("minReplicas", 1_i64);
    if apimachinery::meta::annotation(obj, "autoscaling.alpha.kubernetes.io/metrics").is_none() {
        spec_mut(obj).default_to("targetCPUUtilizationPercentage", 80_i64);
    }
}

fn default_match_resources(match_resources: &mut Value) {
    match_resources.default_to("matchPolicy", "Equivalent");
    match_resources.default_to("namespaceSelector", Value::object());
    match_resources.default_to("objectSelector", Value::object());

    for list in ["resourceRules", "excludeResourceRules"] {
        if let Some(rules) = match_resources.get_mut(list) {
            rules.items_mut().iter_mut().for_each(|r| r.default_to("scope", "*"));
        }
    }
}

/// Sets the defaults of a ValidatingWebhookConfiguration.
pub fn default_validating_webhooks(obj: &mut Value) {
    default_webhooks(obj, WebhookKind::Validating);
}

/// Sets the defaults of a MutatingWebhookConfiguration.
pub fn default_mutating_webhooks(obj: &mut Value) {
    default_webhooks(obj, WebhookKind::Mutating);
}

/// The kind of an admission webhook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WebhookKind {
    Validating,
    Mutating,
}

fn default_webhooks(obj: &mut Value, kind: WebhookKind) {
    for webhook in obj.get_mut("webhooks").map(Value::items_mut).unwrap_or(&mut []) {
        webhook.default_to("failurePolicy", "Fail");
        webhook.default_to("matchPolicy", "Equivalent");
        webhook.default_to("namespaceSelector", Value::object());
        webhook.default_to("objectSelector", Value::object());
        webhook.default_to("timeoutSeconds", 10_i64);

        if kind == WebhookKind::Mutating {
            webhook.default_to("reinvocationPolicy", "Never");
        }
        if let Some(service) = webhook.at_mut(&["clientConfig", "service"]) {
            service.default_to("port", 443_i64);
        }
        if let Some(rules) = webhook.get_mut("rules") {
            rules.items_mut().iter_mut().for_each(|r| r.default_to("scope", "*"));
        }
    }
}

/// Sets the defaults of a ValidatingAdmissionPolicy or MutatingAdmissionPolicy.
pub fn default_admission_policy(obj: &mut Value) {
    let spec = spec_mut(obj);
    spec.default_to("failurePolicy", "Fail");
    if let Some(match_resources) = spec.get_mut("matchConstraints") {
        default_match_resources(match_resources);
    }
}

/// Sets the defaults of an admission policy binding.
pub fn default_admission_policy_binding(obj: &mut Value) {
    let spec = spec_mut(obj);
    if let Some(match_resources) = spec.get_mut("matchResources") {
        default_match_resources(match_resources);
    }
}

/// Sets the defaults of a PriorityClass.
pub fn default_priority_class(obj: &mut Value) {
    obj.default_to("preemptionPolicy", "PreemptLowerPriority");
}

/// Sets the defaults of a FlowSchema.
pub fn default_flow_schema(obj: &mut Value) {
    let spec = spec_mut(obj);
    if spec["matchingPrecedence"].as_int().unwrap_or(0) == 0 {
        spec.set("matchingPrecedence", 1000_i64);
    }
}

/// Sets the defaults of a PriorityLevelConfiguration.
pub fn default_priority_level(obj: &mut Value) {
    let spec = spec_mut(obj);
    if let Some(exempt) = spec.get_mut("exempt") {
        exempt.default_to("nominalConcurrencyShares", 0_i64);
        exempt.default_to("lendablePercent", 0_i64);
    }

    if let Some(limited) = spec.get_mut("limited") {
        limited.default_to("nominalConcurrencyShares", 30_i64);
        limited.default_to("lendablePercent", 0_i64);

        if let Some(queuing) = limited.at_mut(&["limitResponse", "queuing"]) {
            for (key, value) in [("queues", 64), ("handSize", 8), ("queueLengthLimit", 50)] {
                if queuing[key].as_int().unwrap_or(0) == 0 {
                    queuing.set(key, value as i64);
                }
            }
        }
    }
}

/// Sets the defaults of a CustomResourceDefinition.
pub fn default_crd(obj: &mut Value) {
    let spec = spec_mut(obj);
    if let Some(names) = spec.get_mut("names") {
        let kind = names["kind"].text().to_owned();
        if !kind.is_empty() {
            default_string(names, "singular", &kind.to_lowercase());
            default_string(names, "listKind", &format!("{kind}List"));
        }
    }

    spec.default_to("conversion", apimachinery::json!({"strategy": "None"}));
    if spec["conversion"]["webhook"].members().all(|(key, v)| key != "clientConfig" && v.is_empty())
    {
        spec.remove_at(&["conversion", "webhook"]);
    }
    if let Some(service) = spec.at_mut(&["conversion", "webhook", "clientConfig", "service"]) {
        service.default_to("port", 443_i64);
    }

    // Clearing `storedVersions` after a migration resets it to the storage version.
    let storage = spec["versions"].items().iter().find(|v| v["storage"].as_bool() == Some(true));
    if let Some(name) = storage.map(|version| version["name"].clone())
        && obj["status"]["storedVersions"].is_empty()
    {
        obj.set_at(&["status", "storedVersions"], vec![name]);
    }
}

/// Sets the defaults of an APIService.
pub fn default_api_service(obj: &mut Value) {
    if let Some(service) = obj.at_mut(&["spec", "service"]) {
        service.default_to("port", 443_i64);
    }
}

/// Sets the defaults of a ResourceClaim.
pub fn default_resource_claim(obj: &mut Value) {
    default_device_claim(obj.at_mut(&["spec", "devices"]));
}

/// Sets the defaults of a ResourceClaimTemplate.
pub fn default_resource_claim_template(obj: &mut Value) {
    default_device_claim(obj.at_mut(&["spec", "spec", "devices"]));
}

fn default_device_claim(devices: Option<&mut Value>) {
    let Some(requests) = devices.and_then(|devices| devices.get_mut("requests")) else {
        return;
    };
    for request in requests.items_mut() {
        if let Some(exact) = request.get_mut("exactly") {
            default_device_request(exact);
        }
        if let Some(list) = request.get_mut("firstAvailable") {
            list.items_mut().iter_mut().for_each(default_device_request);
        }
    }
}

fn default_device_request(request: &mut Value) {
    default_string(request, "allocationMode", "ExactCount");
    if request["allocationMode"].text() == "ExactCount"
        && request["count"].as_int().unwrap_or(0) == 0
    {
        request.set("count", 1_i64);
    }

    for toleration in request.get_mut("tolerations").map(Value::items_mut).unwrap_or(&mut []) {
        default_string(toleration, "operator", "Equal");
    }
}

/// Sets the defaults of a TokenRequest.
pub fn default_token_request(obj: &mut Value) {
    spec_mut(obj).default_to("expirationSeconds", 3600_i64);
}
