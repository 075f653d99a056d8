//! Defaulting for pods and pod templates.
//!
//! Upstream: `pkg/apis/core/v1/defaults.go`.

use std::sync::LazyLock;

use regex::Regex;

use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

use crate::qos::{has_pod_level_resources, is_pod_level_resource};

/// Sets the defaults of a Pod.
pub fn default_pod(pod: &mut Value) {
    drop_init_container_annotations(pod);

    // Raw JSON comes from storage and is already defaulted.
    let is_parsed = |pod: &&mut Value| pod.as_raw_json().is_none();
    if let Some(spec) = Some(pod.make_object().entry("spec")).filter(is_parsed) {
        if spec.is_null() {
            *spec = Value::object();
        }

        default_requests_from_limits(spec);
        spec.default_to("enableServiceLinks", true);

        if spec["terminationGracePeriodSeconds"].as_int().is_some_and(|s| s < 0) {
            spec.set("terminationGracePeriodSeconds", 1_i64);
        }
        if spec["hostNetwork"].as_bool() == Some(true) {
            default_host_ports(spec);
        }

        default_pod_spec(spec);
    }

    if let Some(status) = pod.get_mut("status").filter(is_parsed) {
        sync_singular_and_plural(status, "podIP", |ip| apimachinery::json!({ "ip": ip }));
    }
}

/// Removes the annotations that defined init containers before Kubernetes 1.8.
fn drop_init_container_annotations(pod_or_template: &mut Value) {
    for key in [
        "pod.alpha.kubernetes.io/init-containers",
        "pod.alpha.kubernetes.io/init-container-statuses",
        "pod.beta.kubernetes.io/init-containers",
        "pod.beta.kubernetes.io/init-container-statuses",
    ] {
        if apimachinery::meta::annotation(pod_or_template, key).is_some() {
            pod_or_template.remove_at(&["metadata", "annotations", key]);
        }
    }
}

/// Keeps a legacy singular field and its plural list in sync, such as `podIP` and `podIPs`. The
/// singular field wins on conflict.
pub fn sync_singular_and_plural(v: &mut Value, singular: &str, to_list_item: fn(Value) -> Value) {
    let list = format!("{singular}s");
    let singular_value = v[singular].clone();
    let first = v[list.as_str()].items().first().cloned();

    if !singular_value.text().is_empty() {
        let first_item = to_list_item(singular_value);
        if first.as_ref() != Some(&first_item) {
            v.set(&list, vec![first_item]);
        }
    } else if let Some(first) = first {
        let singular_value = if first.has("ip") { first["ip"].clone() } else { first };
        v.set(singular, singular_value);
    }
}

/// Sets the defaults of a PodTemplateSpec.
pub fn default_pod_template_spec(v: &mut Value) {
    drop_init_container_annotations(v);
    if let Some(spec) = v.make_object().entry("spec").make_object_if_null() {
        default_pod_spec(spec);
    }
}

/// Defaults the pod template at `path`, creating it if its parent exists.
pub fn default_template_at(v: &mut Value, path: &[&str]) {
    let Some((last, parents)) = path.split_last() else { return };
    if let Some(parent) = v.at_mut(parents)
        && parent.as_object().is_some()
    {
        let template = parent.make_object().entry(last);
        if template.is_null() {
            *template = Value::object();
        }
        default_pod_template_spec(template);
    }
}

fn default_pod_spec(spec: &mut Value) {
    spec.default_to("dnsPolicy", "ClusterFirst");
    spec.default_to("restartPolicy", "Always");
    spec.default_to("securityContext", Value::object());
    spec.default_to("terminationGracePeriodSeconds", 30_i64);
    spec.default_to("schedulerName", "default-scheduler");

    for (key, fallback) in [
        ("dnsPolicy", "ClusterFirst"),
        ("restartPolicy", "Always"),
        ("schedulerName", "default-scheduler"),
    ] {
        if spec[key].text().is_empty() {
            spec.set(key, fallback);
        }
    }

    sync_service_account_alias(spec);
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        if let Some(items) = spec.get_mut(list) {
            items.items_mut().iter_mut().for_each(default_container);
        }
    }

    if let Some(volumes) = spec.get_mut("volumes") {
        volumes.items_mut().iter_mut().for_each(default_volume);
    }
    if let Some(resources) = spec.get_mut("resources") {
        default_resources(resources);
    }
    if let Some(overhead) = spec.get_mut("overhead") {
        round_resource_list(overhead);
    }
}

/// Keeps the deprecated `serviceAccount` field equal to `serviceAccountName`.
fn sync_service_account_alias(spec: &mut Value) {
    let name = match spec["serviceAccountName"].text() {
        "" => spec["serviceAccount"].text(),
        name => name,
    };

    if !name.is_empty() {
        let name = name.to_owned();
        spec.set("serviceAccount", name.as_str());
        spec.set("serviceAccountName", name);
    }
}

/// Defaults `hostPort` to `containerPort`, for pods on the host network.
fn default_host_ports(spec: &mut Value) {
    for list in ["containers", "initContainers"] {
        let Some(items) = spec.get_mut(list) else { continue };
        for port in items
            .items_mut()
            .iter_mut()
            .flat_map(|c| c.get_mut("ports").map(Value::items_mut).unwrap_or(&mut []))
        {
            if port["hostPort"].as_int().unwrap_or(0) == 0
                && let Some(p) = port["containerPort"].as_int()
            {
                port.set("hostPort", p);
            }
        }
    }
}

/// Defaults each missing container request to its limit.
fn default_requests_from_limits(spec: &mut Value) {
    let fill = |container: &mut Value| {
        let Some(resources) = container.get_mut("resources") else { return };
        let limits = resources["limits"].clone();
        for (key, limit) in limits.members() {
            let requests = resources.make_object().entry("requests").make_object();
            if !requests.contains_key(key) {
                requests.insert(key, limit.clone());
            }
        }
    };

    for list in ["containers", "initContainers"] {
        if let Some(items) = spec.get_mut(list) {
            items.items_mut().iter_mut().for_each(fill);
        }
    }
}

/// Completes the pod-level requests and limits of a pod that has some. It runs after admission has added its
/// containers.
pub fn default_pod_level_resources(spec: &mut Value) {
    if !has_pod_level_resources(spec) {
        return;
    }
    let requested = crate::quota::containers_total(spec, "requests");
    let limited = crate::quota::containers_total(spec, "limits");
    let has = |spec: &Value, list: &str, key: &str| spec["resources"][list].has(key);

    for (key, total) in limited.iter().filter(|(key, _)| key.starts_with("hugepages-")) {
        if !has(spec, "limits", key) && !has(spec, "requests", key) {
            spec.set_at(&["resources", "limits", key], total.to_string());
        }
    }

    // A request is the containers' total, or else the pod's limit.
    let totals = requested.iter().filter(|(key, _)| matches!(key.as_str(), "cpu" | "memory"));
    let totals = totals.map(|(key, total)| (key.as_str(), Value::from(total.to_string())));
    let limits = spec["resources"]["limits"].clone();
    let limits = limits.members().filter(|(key, _)| is_pod_level_resource(key));
    for (key, amount) in totals.chain(limits.map(|(key, limit)| (key, limit.clone()))) {
        if !has(spec, "requests", key) {
            spec.set_at(&["resources", "requests", key], amount);
        }
    }

    // The pod is limited if all of its containers are.
    for (key, total) in limited.iter().filter(|(key, _)| is_pod_level_resource(key)) {
        let lists = ["initContainers", "containers", "ephemeralContainers"];
        let mut containers = lists.into_iter().flat_map(|list| spec[list].items());
        let is_limited = containers.all(|container| has(container, "limits", key));

        if let Ok(request) = Quantity::parse(spec["resources"]["requests"][key.as_str()].text())
            && is_limited
            && !has(spec, "limits", key)
        {
            spec.set_at(&["resources", "limits", key], request.max(*total).to_string());
        }
    }
}

fn default_container(container: &mut Value) {
    // The schema keeps an empty list, which is an error only at the pod's level.
    if container["resources"]["claims"].as_array().is_some_and(|claims| claims.is_empty()) {
        container.remove_at(&["resources", "claims"]);
    }

    if !container.has("imagePullPolicy") || container["imagePullPolicy"].text().is_empty() {
        let policy = default_pull_policy(container["image"].text());
        container.set("imagePullPolicy", policy);
    }

    container.default_to("terminationMessagePath", "/dev/termination-log");
    container.default_to("terminationMessagePolicy", "File");

    if container["terminationMessagePath"].text().is_empty() {
        container.set("terminationMessagePath", "/dev/termination-log");
    }
    if container["terminationMessagePolicy"].text().is_empty() {
        container.set("terminationMessagePolicy", "File");
    }

    for probe in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(p) = container.get_mut(probe) {
            self::default_probe(p);
        }
    }

    for hook in ["postStart", "preStop"] {
        if let Some(h) = container.at_mut(&["lifecycle", hook, "httpGet"]) {
            default_http_get(h);
        }
    }

    if let Some(env) = container.get_mut("env") {
        for e in env.items_mut() {
            default_field_ref(e.at_mut(&["valueFrom", "fieldRef"]));
            if let Some(selector) = e.at_mut(&["valueFrom", "fileKeyRef"]) {
                selector.default_to("optional", false);
            }
        }
    }

    if let Some(resources) = container.get_mut("resources") {
        default_resources(resources);
    }
}

/// Matches an image reference with no digest and either no tag or `latest`.
static LATEST_IMAGE: LazyLock<Option<Regex>> = LazyLock::new(|| {
    let part = r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*";
    let host = r"(?:[[:alnum:]](?:[[:alnum:].-]*[[:alnum:]])?|\[[[:xdigit:]:]+\])(?::\d+)?";
    Regex::new(&format!("^(?:{host}/)?{part}(?:/{part})*(?::latest)?$")).ok()
});

/// Returns the default `imagePullPolicy`: `Always` for an untagged or `latest` image, otherwise
/// `IfNotPresent`.
fn default_pull_policy(image: &str) -> &'static str {
    let is_image_id = image.len() == 64 && image.bytes().all(|b| b.is_ascii_hexdigit());
    let is_latest = LATEST_IMAGE.as_ref().is_some_and(|regex| regex.is_match(image));
    if is_latest && !is_image_id && image.len() < 256 { "Always" } else { "IfNotPresent" }
}

fn default_probe(probe: &mut Value) {
    for (key, value) in [
        ("timeoutSeconds", 1),
        ("periodSeconds", 10),
        ("successThreshold", 1),
        ("failureThreshold", 3),
    ] {
        if probe[key].as_int().unwrap_or(0) == 0 {
            probe.set(key, value as i64);
        }
    }

    if let Some(h) = probe.get_mut("httpGet") {
        default_http_get(h);
    }
    if let Some(g) = probe.get_mut("grpc") {
        g.default_to("service", "");
    }
}

fn default_http_get(http_get: &mut Value) {
    if http_get["path"].text().is_empty() {
        http_get.set("path", "/");
    }
    if http_get["scheme"].text().is_empty() {
        http_get.set("scheme", "HTTP");
    }
}

fn default_field_ref(v: Option<&mut Value>) {
    if let Some(v) = v
        && v["apiVersion"].text().is_empty()
    {
        v.set("apiVersion", "v1");
    }
}

fn default_resources(resources: &mut Value) {
    for list in ["limits", "requests"] {
        if let Some(l) = resources.get_mut(list) {
            round_resource_list(l);
        }
    }
}

/// Rounds the quantities of a ResourceList up to milli-units.
pub fn round_resource_list(list: &mut Value) {
    let Some(map) = list.as_object_mut() else { return };
    for (_, v) in map.iter_mut() {
        let Ok(q) = Quantity::parse(v.text()) else { continue };
        let rounded = q.round_up_to_milli();
        if rounded != q {
            *v = Value::from(rounded.to_string());
        }
    }
}

const SOURCES_WITH_MODE: [&str; 4] = ["secret", "configMap", "downwardAPI", "projected"];

fn default_volume(volume: &mut Value) {
    let has_source = volume.members().any(|(k, source)| k != "name" && !source.is_null());
    if !has_source {
        volume.set("emptyDir", Value::object());
    }

    // 420 is mode 0644.
    for source in SOURCES_WITH_MODE {
        if let Some(s) = volume.get_mut(source) {
            s.default_to("defaultMode", 420_i64);
        }
    }

    if let Some(items) = volume.at_mut(&["downwardAPI", "items"]) {
        items.items_mut().iter_mut().for_each(|i| default_field_ref(i.get_mut("fieldRef")));
    }
    if let Some(sources) = volume.at_mut(&["projected", "sources"]) {
        sources.items_mut().iter_mut().for_each(default_volume_projection);
    }
    if let Some(h) = volume.get_mut("hostPath") {
        h.default_to("type", "");
    }

    if let Some(image) = volume.get_mut("image")
        && image["pullPolicy"].text().is_empty()
    {
        let policy = default_pull_policy(image["reference"].text());
        image.set("pullPolicy", policy);
    }

    if let Some(spec) = volume.at_mut(&["ephemeral", "volumeClaimTemplate", "spec"]) {
        spec.default_to("volumeMode", "Filesystem");
        spec.get_mut("resources").into_iter().for_each(default_resources);
    }

    if let Some(azure_disk) = volume.get_mut("azureDisk") {
        for (key, value) in [("cachingMode", "ReadWrite"), ("kind", "Shared"), ("fsType", "ext4")] {
            azure_disk.default_to(key, value);
        }
        azure_disk.default_to("readOnly", false);
    }
}

fn default_volume_projection(source: &mut Value) {
    if let Some(t) = source.get_mut("serviceAccountToken") {
        t.default_to("expirationSeconds", 3600_i64);
    }
    if let Some(items) = source.at_mut(&["downwardAPI", "items"]) {
        items.items_mut().iter_mut().for_each(|i| default_field_ref(i.get_mut("fieldRef")));
    }
}
