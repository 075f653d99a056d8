//! Builds a container's environment variables and resolves downward API fields.
//!
//! This module is pure: ConfigMaps, Secrets and Services are passed in, and `env_references` tells
//! the caller which ones to fetch. Volumes share the downward API functions.
//!
//! Upstream: `makeEnvironmentVariables` in `pkg/kubelet/kubelet_pods.go`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{
    ConfigMap, Container, EnvFromSource, EnvVarSource, Pod, ResourceFieldSelector, Secret, Service,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

use super::expansion::{self, Environment};
use super::limits::{self, LimitError, PATH_BYTES_MAX, SetupError};
use super::node_info::NodeInfo;
use super::{containers, env_file, ephemeral_containers, host_network, name, namespace, uid};

/// Why a variable or a `subPathExpr` has no value. The messages match the kubelet's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum EnvError {
    /// A `subPathExpr` references a variable that is unknown or empty.
    #[error("missing value for {0:?}")]
    MissingVariable(String),
    /// A `fieldRef` has an unknown path.
    #[error("unsupported fieldPath: {0}")]
    UnsupportedFieldPath(String),
    /// A `resourceFieldRef` names an unknown resource.
    #[error("unsupported container resource : {0}")]
    UnsupportedResource(String),
    /// A required ConfigMap does not exist.
    #[error("configmap {0:?} not found")]
    ConfigMapNotFound(String),
    /// A required Secret does not exist.
    #[error("secret {0:?} not found")]
    SecretNotFound(String),
    /// A ConfigMap or Secret lacks a required key.
    #[error("couldn't find key {key} in {kind} {object}")]
    KeyNotFound {
        /// The missing key.
        key: String,

        /// `ConfigMap` or `Secret`.
        kind: &'static str,

        /// The object's `namespace/name`.
        object: String,
    },
    /// An env file is malformed.
    #[error("couldn't parse env file: {0}")]
    EnvFile(#[from] env_file::EnvFileError),
    /// An env file lacks a required key.
    #[error("environment variable key {key:?} not found in file {path:?}")]
    FileKeyNotFound {
        /// The missing key.
        key: String,

        /// The file's path in its volume.
        path: String,
    },
    /// The result is too large.
    #[error(transparent)]
    TooLarge(#[from] LimitError),
}

impl From<EnvError> for SetupError {
    fn from(error: EnvError) -> Self {
        match error {
            EnvError::TooLarge(limit) => Self::TooLarge(limit),
            error => Self::Failed(error.to_string()),
        }
    }
}

/// The objects and files from which a pod's variables are resolved. Missing ones are absent from
/// the maps.
#[derive(Clone, Debug, Default)]
pub struct EnvSources {
    /// ConfigMaps of the pod's namespace, by name.
    pub config_maps: BTreeMap<String, Arc<ConfigMap>>,
    /// Secrets of the pod's namespace, by name.
    pub secrets: BTreeMap<String, Arc<Secret>>,
    /// Total size of the data in `config_maps` and `secrets`.
    pub referenced_bytes: usize,
    /// Services of the pod's namespace, and `default/kubernetes`.
    pub services: Vec<Arc<Service>>,
    /// The contents of `fileKeyRef` files, by volume name and path.
    pub files: BTreeMap<(String, String), String>,
    /// The pod IPs. Host-network pods use the node's IPs instead.
    pub pod_ips: Vec<String>,
}

/// The names of the objects that a pod's variables reference.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EnvReferences {
    /// The ConfigMap names.
    pub config_maps: BTreeSet<String>,
    /// The Secret names.
    pub secrets: BTreeSet<String>,
}

/// Returns the ConfigMaps and Secrets referenced by the variables of all containers, including
/// optional ones.
#[must_use]
pub fn env_references(pod: &Pod) -> EnvReferences {
    let mut references = EnvReferences::default();
    let Some(spec) = &pod.spec else { return references };
    let ephemeral = ephemeral_containers(spec);

    for container in containers(spec).map(|(_, c)| c).chain(&ephemeral) {
        for env_from in container.env_from.iter().flatten() {
            references.config_maps.extend(env_from.config_map_ref.iter().map(|r| r.name.clone()));
            references.secrets.extend(env_from.secret_ref.iter().map(|r| r.name.clone()));
        }

        for source in container.env.iter().flatten().filter_map(|v| v.value_from.as_ref()) {
            references.config_maps.extend(source.config_map_key_ref.iter().map(|r| r.name.clone()));
            references.secrets.extend(source.secret_key_ref.iter().map(|r| r.name.clone()));
        }
    }

    references
}

/// Returns a container's environment variables, sorted by name.
///
/// # Errors
/// Fails with the kubelet's message if a referenced object or key is missing. Also fails if the
/// environment exceeds `limits::exec_bytes_max`.
pub fn build_environment(
    pod: &Pod,
    container: &Container,
    node: &NodeInfo,
    sources: &EnvSources,
) -> Result<Vec<(String, String)>, SetupError> {
    let limit_bytes = limits::exec_bytes_max(pod, container);

    let service_links = pod.spec.as_ref().and_then(|s| s.enable_service_links).unwrap_or(true);
    let services = service_variables(namespace(pod), &sources.services, service_links, limit_bytes)
        .map_err(|_| {
            LimitError::size("the variables for Services (see enableServiceLinks)", limit_bytes)
        })?;

    let mut env = Environment::new(limit_bytes);
    apply_env_from(container, sources, &mut env)?;

    for variable in container.env.iter().flatten() {
        let value = match &variable.value_from {
            None => Some(env.expand(variable.value.as_deref().unwrap_or_default(), &services)?),
            Some(source) => {
                env.charge_work(env_file_text(source, sources).map_or(0, String::len))?;
                resolve_value_from(pod, container, source, node, sources)?
            }
        };

        if let Some(value) = value {
            env.set(variable.name.clone(), value)?;
        }
    }

    Ok(env.finish(services)?)
}

/// Returns the content of the file that a `fileKeyRef` names, if the file exists.
fn env_file_text<'a>(source: &EnvVarSource, sources: &'a EnvSources) -> Option<&'a String> {
    let reference = source.file_key_ref.as_ref()?;
    sources.files.get(&(reference.volume_name.clone(), reference.path.clone()))
}

/// Expands a `subPathExpr` with `variables`, which are sorted by name.
///
/// # Errors
/// Fails if a referenced variable is unknown or empty, or if the result is too long for a path.
pub fn expand_sub_path_expr(
    text: &str,
    variables: &[(String, String)],
) -> Result<String, EnvError> {
    let mut missing = None;
    let expanded = expansion::expand(text, PATH_BYTES_MAX, |name| {
        let found = expansion::lookup(variables, name).filter(|value| !value.is_empty());
        if found.is_none() {
            missing = Some(EnvError::MissingVariable(name.to_owned()));
        }
        found
    });

    match missing {
        Some(error) => Err(error),
        None => expanded.ok_or_else(|| LimitError::size("the subPathExpr", PATH_BYTES_MAX).into()),
    }
}

/// Returns the `envFrom` entries in order, without those that a later identical entry overrides.
fn distinct_env_from(container: &Container) -> Vec<&EnvFromSource> {
    let mut seen = BTreeSet::new();
    let mut entries: Vec<&EnvFromSource> = container.env_from.iter().flatten().rev().collect();
    entries.retain(|&env_from| {
        let config_map = env_from.config_map_ref.as_ref().map(|r| (&r.name, r.optional));
        let secret = env_from.secret_ref.as_ref().map(|r| (&r.name, r.optional));
        seen.insert((&env_from.prefix, config_map, secret))
    });

    entries.reverse();
    entries
}

/// Adds the variables from `envFrom`, skipping keys that are not valid names.
fn apply_env_from(
    container: &Container,
    sources: &EnvSources,
    env: &mut Environment,
) -> Result<(), SetupError> {
    let is_valid_key = |key: &str| !key.is_empty() && !key.contains('=');
    for env_from in distinct_env_from(container) {
        let prefix = env_from.prefix.as_deref().unwrap_or_default();
        if let Some(r) = &env_from.config_map_ref {
            match sources.config_maps.get(&r.name) {
                Some(config_map) => {
                    for (key, value) in
                        config_map.data.iter().flatten().filter(|(key, _)| is_valid_key(key))
                    {
                        env.set(format!("{prefix}{key}"), value.clone())?;
                    }
                }
                None if r.optional == Some(true) => {}
                None => return Err(format!("configmap {:?} not found", r.name).into()),
            }
        }

        if let Some(r) = &env_from.secret_ref {
            match sources.secrets.get(&r.name) {
                Some(secret) => {
                    for (key, value) in
                        secret.data.iter().flatten().filter(|(key, _)| is_valid_key(key))
                    {
                        let value = String::from_utf8_lossy(&value.0).into_owned();
                        env.set(format!("{prefix}{key}"), value)?;
                    }
                }
                None if r.optional == Some(true) => {}
                None => return Err(format!("secret {:?} not found", r.name).into()),
            }
        }
    }

    Ok(())
}

/// Resolves a `valueFrom` source. Returns `None` if an optional reference is missing.
fn resolve_value_from(
    pod: &Pod,
    container: &Container,
    source: &EnvVarSource,
    node: &NodeInfo,
    sources: &EnvSources,
) -> Result<Option<String>, EnvError> {
    if let Some(r) = &source.field_ref {
        let unsupported = || EnvError::UnsupportedFieldPath(r.field_path.clone());
        return field_ref_value(pod, &r.field_path, node, &sources.pod_ips)
            .map(Some)
            .ok_or_else(unsupported);
    }

    if let Some(r) = &source.resource_field_ref {
        let unsupported = || EnvError::UnsupportedResource(r.resource.clone());
        return resource_field_value(pod, container, r, node).map(Some).ok_or_else(unsupported);
    }

    let ns = namespace(pod);
    if let Some(r) = &source.config_map_key_ref {
        let Some(config_map) = sources.config_maps.get(&r.name) else {
            let missing = EnvError::ConfigMapNotFound(r.name.clone());
            return if r.optional == Some(true) { Ok(None) } else { Err(missing) };
        };

        return match config_map.data.as_ref().and_then(|data| data.get(&r.key)) {
            Some(value) => Ok(Some(value.clone())),
            None if r.optional == Some(true) => Ok(None),
            None => Err(EnvError::KeyNotFound {
                key: r.key.clone(),
                kind: "ConfigMap",
                object: format!("{ns}/{}", r.name),
            }),
        };
    }

    if let Some(r) = &source.secret_key_ref {
        let Some(secret) = sources.secrets.get(&r.name) else {
            let missing = EnvError::SecretNotFound(r.name.clone());
            return if r.optional == Some(true) { Ok(None) } else { Err(missing) };
        };

        return match secret.data.as_ref().and_then(|data| data.get(&r.key)) {
            Some(value) => Ok(Some(String::from_utf8_lossy(&value.0).into_owned())),
            None if r.optional == Some(true) => Ok(None),
            None => Err(EnvError::KeyNotFound {
                key: r.key.clone(),
                kind: "Secret",
                object: format!("{ns}/{}", r.name),
            }),
        };
    }

    if let Some(r) = &source.file_key_ref {
        let text = env_file_text(source, sources);
        let value = text.map_or(Ok(None), |text| env_file::lookup(text, &r.key));
        return match value? {
            None if r.optional != Some(true) => {
                Err(EnvError::FileKeyNotFound { key: r.key.clone(), path: r.path.clone() })
            }
            value => Ok(value),
        };
    }

    Ok(Some(String::new()))
}

/// Returns the value of a downward API `fieldRef`, such as `metadata.labels['x']` or
/// `status.podIP`, or `None` if the path is not supported.
#[must_use]
pub fn field_ref_value(
    pod: &Pod,
    path: &str,
    node: &NodeInfo,
    pod_ips: &[String],
) -> Option<String> {
    if let Some((map, key)) = path.strip_suffix("']").and_then(|p| p.split_once("['")) {
        let map = match map {
            "metadata.annotations" => &pod.metadata.annotations,
            "metadata.labels" => &pod.metadata.labels,
            _ => return None,
        };
        return Some(map.as_ref().and_then(|m| m.get(key)).cloned().unwrap_or_default());
    }

    let spec = pod.spec.as_ref();
    let ips = if host_network(pod) { &node.ips } else { pod_ips };
    Some(match path {
        "metadata.name" => name(pod).to_owned(),
        "metadata.namespace" => namespace(pod).to_owned(),
        "metadata.uid" => uid(pod).to_owned(),
        "metadata.labels" => format_map(pod.metadata.labels.as_ref()),
        "metadata.annotations" => format_map(pod.metadata.annotations.as_ref()),
        "spec.nodeName" => spec.and_then(|s| s.node_name.clone()).unwrap_or_default(),
        "spec.serviceAccountName" => {
            spec.and_then(|s| s.service_account_name.clone()).unwrap_or_default()
        }
        "status.hostIP" => node.ips.first().cloned().unwrap_or_default(),
        "status.hostIPs" => node.ips.join(","),
        "status.podIP" => ips.first().cloned().unwrap_or_default(),
        "status.podIPs" => ips.join(","),
        _ => return None,
    })
}

/// Formats labels or annotations for the downward API, as sorted `key="value"` lines.
fn format_map(map: Option<&BTreeMap<String, String>>) -> String {
    let lines: Vec<String> = map.into_iter().flatten().map(|(k, v)| format!("{k}={v:?}")).collect();
    lines.join("\n")
}

/// Returns the value of a downward API `resourceFieldRef` in units of its divisor, rounded up.
///
/// An unset limit falls back to the pod-level limit and then to node allocatable. Returns `None` if
/// the container or resource path is unknown.
#[must_use]
pub fn resource_field_value(
    pod: &Pod,
    current_container: &Container,
    selector: &ResourceFieldSelector,
    node: &NodeInfo,
) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let container_name = selector.container_name.as_deref().filter(|name| !name.is_empty());
    let container = match container_name {
        None => current_container,
        Some(container_name) => {
            containers(spec).map(|(_, c)| c).find(|c| c.name == container_name)?
        }
    };

    let (list, resource) = selector.resource.split_once('.')?;
    let resources = container.resources.as_ref();
    let amount = |list: Option<&BTreeMap<String, Text>>| {
        let text = list.and_then(|list| list.get(resource));
        text.and_then(|text| Quantity::parse(&text.0).ok())
    };

    let [cpu, memory, disk] = node.allocatable;
    let node_allocatable = match resource {
        "cpu" => Quantity::from_milli(cpu),
        "memory" => Quantity::from_int(memory),
        "ephemeral-storage" => Quantity::from_int(disk),
        _ => Quantity::ZERO,
    };

    let limit = |list| amount(list).filter(|q| !q.is_zero());
    let pod_limit =
        limit(spec.resources.as_ref().and_then(|pod_resources| pod_resources.limits.as_ref()));

    let value = match list {
        "limits" => limit(resources.and_then(|r| r.limits.as_ref()))
            .or(pod_limit)
            .unwrap_or(node_allocatable),
        "requests" => amount(resources.and_then(|r| r.requests.as_ref())).unwrap_or(Quantity::ZERO),
        _ => return None,
    };

    let divisor = selector.divisor.as_ref().and_then(|d| Quantity::parse(&d.0).ok());
    let divisor = divisor.filter(|d| !d.is_zero()).unwrap_or(Quantity::from_int(1));

    // CPU is compared in millicores, the finest unit allowed for the value and the divisor.
    let (value, divisor) = if resource == "cpu" {
        (value.milli_value(), divisor.milli_value())
    } else {
        (value.value(), divisor.value())
    };
    Some((value.saturating_add(divisor - 1) / divisor.max(1)).to_string())
}

/// Builds the Docker-link-style Service variables, such as `FOO_SERVICE_HOST`. Upstream:
/// `pkg/kubelet/envvars`.
fn service_variables(
    namespace: &str,
    services: &[Arc<Service>],
    service_links: bool,
    limit_bytes: usize,
) -> Result<Environment, LimitError> {
    let mut env = Environment::new(limit_bytes);
    let mut visible_services: BTreeMap<String, &Service> = BTreeMap::new();
    for service in services {
        let meta = &service.metadata;
        let service_namespace = meta.namespace.as_deref().unwrap_or("default");
        let name = meta.name.as_deref();
        let Some(name) = name else { continue };
        let is_api_server = service_namespace == "default" && name == "kubernetes";

        // A Service in the pod's namespace takes precedence over `default/kubernetes`.
        if service_links && service_namespace == namespace {
            visible_services.insert(name.to_owned(), service);
        } else if is_api_server {
            visible_services.entry(name.to_owned()).or_insert(service);
        }
    }

    for (name, service) in visible_services {
        let Some(spec) = &service.spec else { continue };
        let ip = spec.cluster_ip.as_deref().unwrap_or_default();
        if ip.is_empty() || ip == "None" {
            continue;
        }

        let prefix = name.to_uppercase().replace(['-', '.'], "_");
        let host = if ip.contains(':') { format!("[{ip}]") } else { ip.to_owned() };
        env.set(format!("{prefix}_SERVICE_HOST"), ip.to_owned())?;

        for (i, port) in spec.ports.iter().flatten().enumerate() {
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            let number = port.port;
            let url = format!("{}://{host}:{number}", protocol.to_lowercase());

            if i == 0 {
                env.set(format!("{prefix}_SERVICE_PORT"), number.to_string())?;
                env.set(format!("{prefix}_PORT"), url.clone())?;
            }

            if let Some(name) = port.name.as_deref().filter(|name| !name.is_empty()) {
                let name = name.to_uppercase().replace(['-', '.'], "_");
                env.set(format!("{prefix}_SERVICE_PORT_{name}"), number.to_string())?;
            }

            let link = format!("{prefix}_PORT_{number}_{}", protocol.to_uppercase());
            env.set(link.clone(), url)?;
            env.set(format!("{link}_PROTO"), protocol.to_lowercase())?;
            env.set(format!("{link}_PORT"), number.to_string())?;
            env.set(format!("{link}_ADDR"), ip.to_owned())?;
        }
    }

    Ok(env)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(container: Value) -> Pod {
        client::json::from_value(json!({
            "metadata": {"name": "web", "namespace": "shop", "uid": "u",
                "labels": {"app": "web", "a": "b"}},
            "spec": {"nodeName": "n1", "containers": [container]},
        }))
        .unwrap()
    }

    fn node() -> NodeInfo {
        let ips = vec!["192.0.2.1".to_owned()];
        NodeInfo { ips, allocatable: [4000, 8 << 30, 0], ..Default::default() }
    }

    #[test]
    fn sub_path_expr_requires_non_empty_variables() {
        let known =
            [("A", "a"), ("EMPTY", "")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(expand_sub_path_expr("$(A)/b", &known).as_deref(), Ok("a/b"));

        for bad in ["$(EMPTY)", "$(NONE)/$(A)"] {
            assert!(
                expand_sub_path_expr(bad, &known)
                    .unwrap_err()
                    .to_string()
                    .starts_with("missing value for")
            );
        }
    }

    fn sources() -> EnvSources {
        let map: ConfigMap = client::json::from_value(json!({
            "metadata": {"name": "cm"}, "data": {"greeting": "hi", "b=c": "bad name"}}))
        .unwrap();
        let secret: Secret =
            client::json::from_value(json!({"metadata": {"name": "s"}, "data": {"k": "cHc="}}))
                .unwrap();

        let service = |ns: &str, name: &str, ip: &str| -> Arc<Service> {
            let ports = json!([{"name": "web-port", "port": 80}, {"port": 53, "protocol": "UDP"}]);
            let spec = json!({"clusterIP": ip, "ports": ports});
            let meta = json!({"name": name, "namespace": ns});
            Arc::new(client::json::from_value(json!({"metadata": meta, "spec": spec})).unwrap())
        };

        EnvSources {
            files: BTreeMap::new(),
            config_maps: [("cm".to_owned(), Arc::new(map))].into(),
            secrets: [("s".to_owned(), Arc::new(secret))].into(),
            referenced_bytes: 0,
            services: vec![
                service("default", "kubernetes", "10.96.0.1"),
                service("shop", "my-db", "10.96.0.9"),
                service("shop", "headless", "None"),
                service("other", "far", "10.96.0.7"),
            ],
            pod_ips: vec!["10.0.0.5".to_owned()],
        }
    }

    fn variables_of(container: Value) -> Result<BTreeMap<String, String>, SetupError> {
        let pod = pod(container);
        let spec = pod.spec.clone().unwrap();
        let list = build_environment(&pod, &spec.containers[0], &node(), &sources())?;
        Ok(list.into_iter().collect())
    }

    #[test]
    fn references_are_expanded_and_double_dollar_escapes() {
        let known = |name: &str| (name == "A").then_some("1");
        for (text, want) in [
            ("$(A)", "1"),
            ("x$(A)$(A)y", "x11y"),
            ("$(B)", "$(B)"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$1"),
            ("$A", "$A"),
            ("$(A", "$(A"),
            ("a$", "a$"),
        ] {
            assert_eq!(expansion::expand(text, usize::MAX, known).unwrap(), want, "{text}");
        }
    }

    #[test]
    fn variables_can_reference_earlier_variables_and_env_from() {
        let env = variables_of(json!({"name": "c",
            "envFrom": [{"prefix": "P_", "configMapRef": {"name": "cm"}}, {"secretRef": {"name": "s"}}],
            "env": [
                {"name": "A", "value": "1"},
                {"name": "B", "value": "$(A)-$(P_greeting)-$(LATER)"},
                {"name": "DB", "value": "$(MY_DB_SERVICE_HOST)"},
                {"name": "k", "value": "over"},
                {"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
                {"name": "APP", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['app']"}}},
                {"name": "G", "valueFrom": {"configMapKeyRef": {"name": "cm", "key": "greeting"}}},
                {"name": "S", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}},
                {"name": "O", "valueFrom": {"secretKeyRef": {"name": "no", "key": "k", "optional": true}}},
            ]}))
        .unwrap();

        for (name, want) in [
            ("B", "1-hi-$(LATER)"),
            ("DB", "10.96.0.9"),
            ("k", "over"),
            ("IP", "10.0.0.5"),
            ("APP", "web"),
            ("G", "hi"),
            ("S", "pw"),
        ] {
            assert_eq!(env[name], want, "{name}");
        }

        assert!(!env.contains_key("O") && !env.contains_key("P_b=c"));
    }

    #[test]
    fn service_links_cover_namespace_and_api_server() {
        let env = variables_of(json!({"name": "c"})).unwrap();
        assert_eq!(env["KUBERNETES_SERVICE_HOST"], "10.96.0.1");
        assert_eq!(env["MY_DB_SERVICE_PORT_WEB_PORT"], "80");
        assert_eq!(env["MY_DB_PORT"], "tcp://10.96.0.9:80");
        assert_eq!(env["MY_DB_PORT_53_UDP_PROTO"], "udp");
        assert!(!env.keys().any(|name| name.starts_with("FAR_") || name.starts_with("HEADLESS_")));
    }

    #[test]
    fn missing_references_use_kubelet_messages() {
        let source = |source: Value| {
            variables_of(json!({"name": "c", "env": [{"name": "A", "valueFrom": source}]}))
                .unwrap_err()
        };

        let error = source(json!({"configMapKeyRef": {"name": "no", "key": "k"}}));
        assert_eq!(error.to_string(), "configmap \"no\" not found");

        let error = source(json!({"secretKeyRef": {"name": "s", "key": "no"}}));
        assert_eq!(error.to_string(), "couldn't find key no in Secret shop/s");
    }

    #[test]
    fn resource_field_uses_divisor_and_node_fallback() {
        let container = json!({"name": "c",
            "resources": {"limits": {"memory": "100Mi"}, "requests": {"cpu": "250m"}}});
        let pod = pod(container);
        let current_container = &pod.spec.as_ref().unwrap().containers[0];

        let resolve = |resource: &str, divisor: &str| {
            let selector = json!({"resource": resource, "divisor": divisor});
            resource_of(&pod, current_container, selector)
        };
        assert_eq!(resolve("limits.memory", "1Mi"), "100");
        assert_eq!(resolve("limits.memory", "0"), "104857600");
        assert_eq!(resolve("requests.cpu", "1"), "1", "rounded up");
        assert_eq!(resolve("requests.cpu", "1m"), "250");

        assert_eq!(
            resolve("limits.cpu", "1"),
            "4",
            "an unset limit should fall back to node allocatable"
        );
    }

    fn resource_of(pod: &Pod, current_container: &Container, selector: Value) -> String {
        resource_field_value(
            pod,
            current_container,
            &client::json::from_value(selector).unwrap(),
            &node(),
        )
        .unwrap()
    }

    /// Builds the environment of the first of `copies` containers. The ConfigMap `big` has 100 KB.
    fn with_big_config_map(container: Value, copies: usize) -> Result<usize, SetupError> {
        let mut pod = pod(container);
        let spec = pod.spec.as_mut().unwrap();
        let container = spec.containers[0].clone();
        spec.containers = vec![container.clone(); copies];

        let mut sources = sources();
        let big = client::json::from_value(json!({"data": {"k": "x".repeat(100_000)}})).unwrap();
        sources.config_maps.insert("big".to_owned(), big);
        sources.files.insert(("v".to_owned(), "f".to_owned()), "#\n".repeat(500_000));

        build_environment(&pod, &container, &node(), &sources).map(|variables| variables.len())
    }

    fn env_from(count: usize, prefix: fn(usize) -> String) -> Value {
        let entry = |n| json!({"prefix": prefix(n), "configMapRef": {"name": "big"}});
        json!({"name": "c", "envFrom": (0..count).map(entry).collect::<Value>()})
    }

    #[test]
    fn oversized_environments_are_rejected() {
        let env = |count: usize, entry: fn(usize) -> Value| json!({"name": "c", "env": (1..=count).map(entry).collect::<Value>()});
        let doubling =
            |n| json!({"name": format!("V{n}"), "value": format!("$(V{0})$(V{0})", n - 1)});
        let overwritten =
            |_| json!({"name": "A", "valueFrom": {"configMapKeyRef": {"name": "big", "key": "k"}}});
        let from_file = |_| {
            let reference = json!({"volumeName": "v", "path": "f", "key": "k", "optional": true});
            json!({"name": "A", "valueFrom": {"fileKeyRef": reference}})
        };

        for (what, container, copies) in [
            ("doubling variables", env(32, doubling), 1),
            ("one value too long for execve", env(19, doubling), 1),
            ("an overwritten variable", env(1000, overwritten), 1),
            ("a file that is parsed repeatedly", env(1000, from_file), 1),
            ("envFrom with many prefixes", env_from(100, |n| format!("P{n}")), 1),
            ("many containers", env_from(15, |n| format!("P{n}")), 100),
        ] {
            let result = with_big_config_map(container, copies);
            assert!(matches!(result, Err(SetupError::TooLarge(_))), "{what}: {result:?}");
        }
    }

    #[test]
    fn environments_that_linux_accepts_are_built() {
        assert!(with_big_config_map(env_from(20, |n| format!("P{n}")), 10).is_ok());
        assert!(with_big_config_map(env_from(5000, |_| String::new()), 1).is_ok());
    }

    #[test]
    fn sub_path_expression_is_limited_to_the_length_of_a_path() {
        let variables = [("A".to_owned(), "x".repeat(100))];

        let error = expand_sub_path_expr(&"$(A)".repeat(100), &variables).unwrap_err();

        assert_eq!(error.to_string(), "the subPathExpr would exceed the limit of 4096 bytes");
    }
}
