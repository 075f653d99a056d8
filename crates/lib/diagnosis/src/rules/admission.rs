//! Explains why the API server rejects the objects that a controller creates, and assesses the
//! objects that configure admission.

use std::collections::BTreeSet;
use std::rc::Rc;

use apimachinery::quantity::Quantity;
use collect_btree::CollectBTree as _;
use k8s_openapi::api::admissionregistration::v1::{
    MutatingWebhookConfiguration, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
    ValidatingWebhook, ValidatingWebhookConfiguration,
};
use k8s_openapi::api::core::v1::{
    LimitRange, Namespace, PodSpec, ResourceQuota, ResourceQuotaStatus, Service, ServiceAccount,
};
use k8s_openapi::api::node::v1::RuntimeClass;
use k8s_openapi::api::scheduling::v1::PriorityClass;
use serde_json::{Value, json};
use shell::command;

use super::missing;
use super::template::TemplateOwner;
use crate::cluster::CachedCluster;
use crate::command;
use crate::finding::{Assessment, Finding, Fix, Health};
use crate::object::{GroupKind, Object, ObjectRef};
use crate::text::{self, between};

/// Explains the last failure of a controller to create a pod, a claim or a Job.
pub(super) fn create_failure(cluster: &CachedCluster, workload: &Object) -> Vec<Finding> {
    let condition = workload.condition("ReplicaFailure").filter(|condition| condition.is_true());
    if let Some(condition) = condition {
        let findings = rejection(cluster, workload, &condition.message);
        let attempt = cluster.last_event(workload, &["FailedCreate"]);
        let attempt =
            attempt.map(|event| format!("Last attempted {}", cluster.ago(event.last_seen)));
        return findings.into_iter().map(|f| f.status(&condition).events(&attempt)).collect();
    }

    let last_success = cluster.last_event(workload, &["SuccessfulCreate"]).map(|e| e.last_seen);
    let failure = cluster.last_event(workload, &["FailedCreate"]);
    let Some(event) = failure.filter(|event| Some(event.last_seen) >= last_success) else {
        return Vec::new();
    };

    let mut findings = rejection(cluster, workload, &event.message);

    // A tenant can write Events, so one is no reason to change anything outside its namespace.
    for finding in &mut findings {
        if finding.root.namespace != workload.namespace() {
            finding.limit_to_advice();
        }
    }
    findings.into_iter().map(|finding| finding.events([&event])).collect()
}

fn rejection(cluster: &CachedCluster, workload: &Object, message: &str) -> Vec<Finding> {
    let owner = TemplateOwner::of(cluster, workload);
    let this = &workload.reference;
    let after = |marker| message.split_once(marker).map(|(_, rest)| text::clause(rest));

    if let Some(change) = lifted_restriction(cluster, this, message) {
        return vec![awaiting_retry(&owner, &change)];
    }

    // A webhook or policy chooses the rest of its message, so match these two first.
    let finding = if let Some(webhook) = between(message, "admission webhook \"", "\" denied") {
        let reason = after("denied the request: ").unwrap_or("no reason given");
        let cause = format!("The admission webhook {webhook:?} denies new pods: {reason}.");
        Finding::new("WebhookDenied", &owner.reference, cause)
            .fixes([owner.edit("Change the pod template as the webhook requires")])
    } else if let Some(name) = between(message, "ValidatingAdmissionPolicy '", "'") {
        let policy = ObjectRef::new::<ValidatingAdmissionPolicy>("", name);
        let reason = after("denied request: ").unwrap_or("no reason given");
        Finding::new(
            "PolicyDenied",
            &owner.reference,
            format!("{policy} denies new pods: {reason}."),
        )
        .fixes([owner.edit("Change the pod template as the policy requires")])
        .fix("Read the policy", command!("ironclad get -o yaml {}", command::target(&policy)))
    } else if let Some(webhook) = between(message, "failed calling webhook \"", "\"") {
        return webhook_failure(cluster, &owner, webhook);
    } else if let Some(name) = between(message, "exceeded quota: ", ",") {
        exceeded_quota(cluster, &owner, &this.sibling::<ResourceQuota>(name), message)
    } else if let Some(name) = between(message, "failed quota: ", ":") {
        let quota = this.sibling::<ResourceQuota>(name);
        missing_resources(&owner, &quota, after("must specify ").unwrap_or_default())
    } else if let Some(level) = between(message, "violates PodSecurity \"", ":") {
        pod_security(workload, &owner, level, message)
    } else if let Some(dependency) = missing_dependency(this, message) {
        if cluster.get(&dependency).found().is_some() {
            awaiting_retry(&owner, &format!("{dependency} exists now"))
        } else {
            missing::not_found(cluster, &dependency).fixes([missing::create(&dependency)])
        }
    } else {
        let detail =
            after("is forbidden: ").or(after("is invalid: ")).unwrap_or(text::clause(message));
        other_rejection(cluster, &owner, detail)
    };

    vec![finding]
}

/// Explains a quota's demand, such as `limits.cpu for: a,b; requests.cpu for: a`.
fn missing_resources(owner: &TemplateOwner, quota: &ObjectRef, demand: &str) -> Finding {
    let parts = demand.split("; ").map(|part| part.split_once(" for: ").unwrap_or((part, "")));
    let fields = text::list(parts.clone().map(|(field, _)| field));
    let names = parts.flat_map(|(_, names)| names.split(',')).filter(|name| !name.is_empty());
    let containers: BTreeSet<&str> = names.collect_set();

    let fixes = containers.iter().map(|name| {
        let flags =
            command!("-c {} --requests=cpu=CPU,memory=MEMORY --limits=cpu=CPU,memory=MEMORY", name);
        owner.set_resources(format!("Set the requests and limits of {name:?}"), flags)
    });

    let lacking = text::list(containers.iter().map(|name| format!("{name:?}")));
    let cause = format!("{quota} requires every container to set {fields}. Missing in {lacking}.");
    Finding::new("QuotaRequiresResources", &owner.reference, cause)
        .fixes(fixes)
        .advice("Add a LimitRange with defaults to the namespace")
}

fn is_limit_range_error(message: &str) -> bool {
    message.contains(" usage per ") || message.contains(" ratio per ")
}

fn other_rejection(cluster: &CachedCluster, owner: &TemplateOwner, detail: &str) -> Finding {
    let root = &owner.reference;
    let ranges = cluster.list_if_allowed(&GroupKind::of::<LimitRange>(), &root.namespace);
    let ranges = text::list(ranges.iter().map(|range| range.name()));

    // The template was valid, so a limit below the request is a LimitRange's default.
    let cause = if is_limit_range_error(detail) {
        format!("A LimitRange rejects the template: {detail}.")
    } else if detail.contains("must be less than or equal to") && detail.contains(" limit of ") {
        "A container requests more than the default limit that a LimitRange gives it.".to_owned()
    } else {
        let cause = format!("The API server rejects the template: {detail}.");
        return Finding::new("CreateRejected", root, cause)
            .fixes([owner.edit("Correct the template")]);
    };

    Finding::new("LimitRangeViolated", root, cause)
        .spec(format!("Readable LimitRanges: {ranges}"))
        .fixes([owner.edit("Set requests and limits within the range")])
}

/// Describes the removal of what caused a rejection, if it has been removed.
fn lifted_restriction(
    cluster: &CachedCluster,
    workload: &ObjectRef,
    message: &str,
) -> Option<String> {
    if let Some(name) = between(message, " webhook \"", "\"") {
        let configurations = webhook_configurations(cluster)?;
        let mut all = configurations.iter().flat_map(|configuration| webhooks(configuration));
        return all
            .all(|webhook| webhook.name != name)
            .then(|| format!("The webhook {name:?} was removed"));
    }

    if let Some(policy) = between(message, "ValidatingAdmissionPolicy '", "'") {
        let policy = ObjectRef::new::<ValidatingAdmissionPolicy>("", policy);
        let binding = ObjectRef::new::<ValidatingAdmissionPolicyBinding>(
            "",
            between(message, "with binding '", "'")?,
        );
        let removed =
            [policy, binding].into_iter().find(|object| cluster.get(object).is_missing())?;
        return Some(format!("{removed} was removed"));
    }

    if let Some(level) = between(message, "violates PodSecurity \"", ":") {
        let namespace =
            cluster.get(&ObjectRef::new::<Namespace>("", &workload.namespace)).found()?;
        let current = namespace.metadata.labels.get("pod-security.kubernetes.io/enforce")?;
        return (current != level).then(|| format!("The Pod Security level is now {current:?}"));
    }

    let is_removed = is_limit_range_error(message)
        && cluster.list::<LimitRange>(&workload.namespace)?.is_empty();
    is_removed.then(|| "The LimitRange was removed".to_owned())
}

fn missing_dependency(workload: &ObjectRef, message: &str) -> Option<ObjectRef> {
    let account = between(message, "serviceaccount \"", "\" not found");
    let priority = between(message, "no PriorityClass with name ", " was found");
    let runtime = between(message, "RuntimeClass \"", "\" not found");

    (account.map(|name| workload.sibling::<ServiceAccount>(name)))
        .or(priority.map(|name| ObjectRef::new::<PriorityClass>("", name)))
        .or(runtime.map(|name| ObjectRef::new::<RuntimeClass>("", name)))
}

/// Returns the finding for a rejection whose cause is gone.
fn awaiting_retry(owner: &TemplateOwner, change: &str) -> Finding {
    let cause = format!("{change}, and the controller will try again after its backoff.");
    Finding::new("AwaitingRetry", &owner.reference, cause).severity(Health::Progressing)
}

fn exceeded_quota(
    cluster: &CachedCluster,
    owner: &TemplateOwner,
    quota: &ObjectRef,
    message: &str,
) -> Finding {
    let limits = message.split_once("limited: ").map_or("", |(_, limits)| text::clause(limits));
    let exceeded: Vec<_> = limits.split(',').filter_map(|limit| limit.split_once('=')).collect();

    let lookup = cluster.get(quota);
    let is_changed = lookup.is_missing()
        || lookup.found().is_some_and(|current| {
            let hard = |resource| current.field::<String>(&["spec", "hard", resource]);
            exceeded.iter().all(|(resource, limit)| hard(resource) != *limit)
        });
    if is_changed {
        return awaiting_retry(owner, &format!("{quota} has changed"));
    }

    Finding::new("QuotaExceeded", quota, format!("{quota} has no room left within {limits}."))
        .fixes([raise_quota(quota, exceeded.iter().map(|(resource, _)| *resource))])
        .fixes([owner.edit("Run fewer replicas, or request less for each")])
}

fn raise_quota<'a>(quota: &ObjectRef, resources: impl Iterator<Item = &'a str>) -> Fix {
    let hard: Value = resources.map(|resource| (resource, "AMOUNT")).collect();
    Fix::new("Raise the quota", command::patch(quota, &json!({"spec": {"hard": hard}})))
}

fn pod_security(workload: &Object, owner: &TemplateOwner, level: &str, message: &str) -> Finding {
    let namespace = ObjectRef::new::<Namespace>("", workload.namespace());

    // Each violation has the form `name (details)`.
    let violations =
        message.split_once("violates PodSecurity").and_then(|(_, rest)| rest.split_once("\": "));
    let violations = violations.map_or("", |(_, list)| list).split("), ");
    let violations = text::list(violations.filter_map(|violation| violation.split(" (").next()));
    let cause = format!(
        "The pod template violates the Pod Security level {level:?} of {namespace}: {violations}."
    );
    let finding = Finding::new("PodSecurityViolated", &owner.reference, cause);

    let fix = if level == "restricted" {
        let patch = restricted_patch(&workload.field(&["spec", "template", "spec"]));
        owner.patch("Set the security context that this level requires", &patch)
    } else {
        owner.edit("Remove the listed settings")
    };

    finding.fixes([fix]).advice(
        "If the pod needs these settings, ask an administrator to run it in a namespace that \
         allows them",
    )
}

/// Returns the pod spec fields that the `restricted` level requires and that have no default.
fn restricted_patch(spec: &PodSpec) -> Value {
    let context = json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
    let mut patch = json!({"securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}}});

    let lists =
        [("containers", Some(&spec.containers)), ("initContainers", spec.init_containers.as_ref())];
    for (field, containers) in lists {
        let Some(containers) = containers else { continue };
        patch[field] = containers
            .iter()
            .map(|c| json!({"name": c.name, "securityContext": context}))
            .collect();
    }

    patch
}

/// Returns the webhooks of either kind of configuration. The fields used here are common to both.
fn webhooks(configuration: &Object) -> Vec<ValidatingWebhook> {
    configuration.field(&["webhooks"])
}

fn webhook_configurations(cluster: &CachedCluster) -> Option<Vec<Rc<Object>>> {
    let mutating = cluster.list::<MutatingWebhookConfiguration>("")?;
    Some([mutating, cluster.list::<ValidatingWebhookConfiguration>("")?].concat())
}

fn webhook_failure(cluster: &CachedCluster, owner: &TemplateOwner, name: &str) -> Vec<Finding> {
    for configuration in webhook_configurations(cluster).iter().flatten() {
        if let Some(webhook) = webhooks(configuration).iter().find(|webhook| webhook.name == name) {
            return match broken_backend(cluster, configuration, webhook) {
                findings if findings.is_empty() => vec![unavailable(configuration, name, "")],
                findings => findings,
            };
        }
    }

    let cause = format!("The admission webhook {name:?} cannot be called.");
    let finding = Finding::new("WebhookUnavailable", &owner.reference, cause);
    vec![finding.advice("Ask a cluster administrator to repair the webhook")]
}

fn unavailable(configuration: &Object, webhook: &str, detail: &str) -> Finding {
    let this = &configuration.reference;
    let cause = format!("The admission webhook {webhook:?} cannot be called{detail}.");

    Finding::new("WebhookUnavailable", this, cause)
        .advice("Start the webhook's server, and check its address and caBundle")
        .advice("If it blocks its own pods, exclude their namespace with a namespaceSelector")
        .fix(
            "If it was uninstalled, delete its configuration, which ends all of its checks",
            command::delete(this),
        )
}

/// Returns why a webhook's Service cannot respond, as far as objects show it.
fn broken_backend(
    cluster: &CachedCluster,
    configuration: &Object,
    webhook: &ValidatingWebhook,
) -> Vec<Finding> {
    let Some(backend) = &webhook.client_config.service else { return Vec::new() };
    let service = ObjectRef::new::<Service>(&backend.namespace, &backend.name);
    let finding = |problem: &str| {
        let detail = format!(": its Service {}/{} {problem}", backend.namespace, backend.name);
        unavailable(configuration, &webhook.name, &detail)
    };

    if cluster.get(&service).is_missing() {
        return vec![finding("does not exist")];
    }

    match cluster.assess(&service) {
        Assessment { health: Health::Failing, mut findings, .. } => {
            findings.insert(0, finding("has no ready endpoints"));
            findings
        }
        _ => Vec::new(),
    }
}

pub(super) fn assess_webhooks(cluster: &CachedCluster, configuration: &Object) -> Assessment {
    let webhooks = webhooks(configuration);
    let findings = webhooks.iter().flat_map(|webhook| {
        let fails_open = webhook.failure_policy.as_deref() == Some("Ignore");
        let findings = broken_backend(cluster, configuration, webhook).into_iter();
        findings.map(move |finding| if fails_open { finding.degraded() } else { finding })
    });

    let summary =
        format!("{}, judged by Service endpoints only", text::count(webhooks.len(), "webhook"));
    Assessment::new(summary, findings)
}

pub(super) fn assess_quota(_cluster: &CachedCluster, quota: &Object) -> Assessment {
    let this = &quota.reference;
    let status: ResourceQuotaStatus = quota.status();
    let used = status.used.unwrap_or_default();
    let amount = |text: &str| Quantity::parse(text).map_or(0, Quantity::milli_value);

    // A limit of zero forbids a resource on purpose.
    let mut full = status.hard.unwrap_or_default();
    full.retain(|resource, hard| {
        used.get(resource).is_some_and(|used| amount(&used.0) >= amount(&hard.0).max(1))
    });
    if full.is_empty() {
        return Assessment::healthy("no limit is reached");
    }

    let limits = text::list(full.iter().map(|(resource, hard)| format!("{resource}={}", hard.0)));
    let finding =
        Finding::new("QuotaExceeded", this, format!("{this} has no room left within {limits}."))
            .degraded()
            .fixes([raise_quota(this, full.keys().map(String::as_str))]);
    Assessment::new("used up", [finding])
}
