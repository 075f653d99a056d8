//! Keeps the new pods of a deployer's namespace away from the host: with Pod Security, and with an
//! admission policy for what its level `baseline` allows. Both outlast the grant, as its pods do.

use std::time::Duration;

use anyhow::Context as _;
use api::pod_security::Level;
use client::{Client, Key, Kind, Patch};
use k8s_openapi::api::admissionregistration::v1::{
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use serde_json::json;
use tokio::time::Instant;
use well_known::annotations::HOST_PORTS;
use well_known::labels::CONFINED;

pub(super) const ENFORCE_LABEL: &str = "pod-security.kubernetes.io/enforce";

const POLICY_NAME: &str = "ironclad-confined-namespaces";

/// How long a new namespace may lack its ServiceAccount, without which no pod reaches Pod Security.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) fn has_confined_label(namespace: &Namespace) -> bool {
    namespace.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(CONFINED))
}

pub(super) fn labelled_level(namespace: &Namespace) -> Option<Level> {
    Level::parse(namespace.metadata.labels.as_ref()?.get(ENFORCE_LABEL)?)
}

pub(super) async fn ensure_namespace(client: &Client, name: &str) -> anyhow::Result<()> {
    let mut namespace = Namespace::default();
    namespace.metadata.name = Some(name.to_owned());
    match client.create(&namespace).await {
        Ok(_) => eprintln!("namespace/{name} created"),
        Err(error) if error.is_already_exists() => {}
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Confines a namespace. Returns `false`, and leaves it as it was, if Pod Security does not apply to it.
pub(super) async fn confine(client: &Client, name: &str) -> anyhow::Result<bool> {
    let set_label = async |key: &str, value: Option<&str>| {
        let patch = Patch::Merge(json!({"metadata": {"labels": {key: value}}}));
        client.patch::<Namespace>("", name, patch).await
    };

    // The label must not lower a stricter default of the cluster.
    let earlier = labelled_level(&client.get("", name).await?);
    let level = match enforced_level(client, name).await? {
        Level::Privileged => earlier.unwrap_or(Level::Baseline),
        level => level,
    };
    set_label(ENFORCE_LABEL, Some(level.name())).await?;

    if enforced_level(client, name).await? == Level::Privileged {
        set_label(ENFORCE_LABEL, earlier.map(Level::name)).await?;
        return Ok(false);
    }

    apply_policy(client).await?;
    set_label(CONFINED, Some("true")).await?;
    Ok(true)
}

/// Finds the level with a dry run, because the defaults and exemptions are not in the API.
async fn enforced_level(client: &Client, namespace: &str) -> anyhow::Result<Level> {
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": "access-probe-"},
        "spec": {"hostPID": true, "containers": [{"name": "probe", "image": "probe"}]},
    });
    let client = client.dry_run();
    let deadline = Instant::now() + PROBE_TIMEOUT;

    loop {
        let result = client.create_raw(&Kind::of::<Pod>(), namespace, pod.to_string().into()).await;
        let Err(error) = result else { return Ok(Level::Privileged) };

        // These are Kubernetes' messages.
        let message = error.to_string();
        for level in [Level::Restricted, Level::Baseline] {
            if message.contains(&format!("violates PodSecurity \"{}:", level.name())) {
                return Ok(level);
            }
        }

        // A quota, a policy or a webhook sees only the pods that Pod Security has admitted.
        if !error.is_unavailable() && !message.contains("error looking up service account") {
            return Ok(Level::Privileged);
        }
        if Instant::now() >= deadline {
            return Err(error).context("cannot check Pod Security. See 'ironclad status'");
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// The node mounts NFS as root from its own address, and `externalIPs` divert the hosts' connections. So
/// do node ports, and a load balancer on the nodes' addresses unless the proxy first binds its ports. A pod
/// with a system priority would preempt those of other namespaces.
async fn apply_policy(client: &Client) -> anyhow::Result<()> {
    // The ports that the new and the old version of a Service take from the hosts.
    let diverted_ports = format!(
        "[dyn(object), dyn(oldObject)].map(service, \
            service != null \
            && service.spec.?type.orValue('') == 'LoadBalancer' \
            && !has(service.spec.loadBalancerClass) \
            && !('{name}' in service.metadata.?annotations.orValue({{}})) \
            ? service.spec.ports.map(port, string(port.port) + port.protocol) : [])",
        name = HOST_PORTS.name
    );

    // Likewise its node ports, with 0 for one that is not allocated yet.
    let node_ports = "[dyn(object), dyn(oldObject)].map(service, \
        service == null ? [] : service.spec.?ports.orValue([]) \
            .filter(port, has(port.nodePort) || service.spec.type == 'NodePort' \
                || service.spec.?allocateLoadBalancerNodePorts.orValue(false)) \
            .map(port, string(port.?nodePort.orValue(0)) + port.protocol))";

    let policy = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicy",
        "metadata": {"name": POLICY_NAME},
        "spec": {
            "matchConstraints": {
                "namespaceSelector": {"matchExpressions": [{"key": CONFINED, "operator": "Exists"}]},
                "resourceRules": [
                    {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"]},
                    {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["services"], "operations": ["CREATE", "UPDATE", "DELETE"]},
                ],
            },
            "variables": [
                {"name": "spec", "expression": "object == null ? dyn({}) : dyn(object).spec"},
                {"name": "diverted", "expression": diverted_ports},
                {"name": "nodePorts", "expression": node_ports},
            ],
            "validations": [
                {
                    "expression": "[request.kind.kind, request.namespace, request.?name.orValue('')] != ['Service', 'default', 'kubernetes'] \
                        || !request.userInfo.username.startsWith('system:serviceaccount:')",
                    "message": "a ServiceAccount cannot change the Service of the API servers",
                    "reason": "Forbidden",
                },
                {
                    "expression": "variables.spec.?volumes.orValue([]).all(volume, !has(volume.nfs))",
                    "message": "a namespace with a deployer can use NFS only through a PersistentVolume",
                    "reason": "Forbidden",
                },
                {
                    "expression": "!variables.spec.?priorityClassName.orValue('').startsWith('system-')",
                    "message": "a namespace with a deployer cannot use the system's PriorityClasses",
                    "reason": "Forbidden",
                },
                {
                    "expression": "variables.spec.?externalIPs.orValue([]).all(address, oldObject != null && \
                        address in dyn(oldObject).spec.?externalIPs.orValue([]))",
                    "message": "a namespace with a deployer cannot add externalIPs",
                    "reason": "Forbidden",
                },
                {
                    "expression": "variables.diverted[0].all(port, port in variables.diverted[1])",
                    "message": format!(
                        "in a namespace with a deployer, a LoadBalancer Service needs the annotation {HOST_PORTS}: \"*\", \
                         or a loadBalancerClass such as ironclad.io/pool"
                    ),
                    "reason": "Forbidden",
                },
                // Controllers elsewhere may: cert-manager solves its challenges through a NodePort Service.
                {
                    "expression": "variables.nodePorts[0].all(port, port in variables.nodePorts[1]) \
                        || !['ironclad-access', request.namespace].exists(home, \
                            request.userInfo.username.startsWith('system:serviceaccount:' + home + ':'))",
                    "message": "a deployer cannot add node ports. Use an Ingress, or a LoadBalancer \
                        Service with allocateLoadBalancerNodePorts: false",
                    "reason": "Forbidden",
                },
            ],
        },
    });
    let binding = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicyBinding",
        "metadata": {"name": POLICY_NAME},
        "spec": {"policyName": POLICY_NAME, "validationActions": ["Deny"]},
    });

    for (kind, body) in [
        (Kind::of::<ValidatingAdmissionPolicy>(), policy),
        (Kind::of::<ValidatingAdmissionPolicyBinding>(), binding),
    ] {
        client
            .patch_raw(&kind, &Key::new("", POLICY_NAME), Patch::Apply { body, force: true })
            .await?;
    }
    Ok(())
}
