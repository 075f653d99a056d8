//! Assesses Deployments, ReplicaSets, ReplicationControllers, StatefulSets and DaemonSets.

use k8s_openapi::api::apps::v1::{
    DaemonSetSpec, DaemonSetStatus, DeploymentSpec, DeploymentStatus, ReplicaSet, ReplicaSetStatus,
    StatefulSetSpec, StatefulSetStatus,
};
use k8s_openapi::api::core::v1::{Node, Pod, Service, ServiceSpec};
use kinds::problem::Verb;
use serde_json::json;
use shell::command;
use well_known::annotations::FINISHED_AT;

use super::template::TemplateOwner;
use super::{admission, selector};
use crate::cluster::CachedCluster;
use crate::command::{self, Remedy};
use crate::finding::{Assessment, EvidenceSource, Finding, Fix, Health};
use crate::object::{GroupKind, Labels, Object, has_labels};
use crate::text;

const REVISION_ANNOTATION: &str = "deployment.kubernetes.io/revision";
const REVISION_LABEL: &str = "controller-revision-hash";

/// How long a controller may ignore a new object before that needs attention.
const CONTROLLER_GRACE_SECONDS: i64 = 30;

/// For how long after its creation an evicted pod suggests that its replacement will be evicted
/// too.
const EVICTION_MEMORY_SECONDS: i64 = 3600;

/// The longest time for which a controller delays the replacement of a failed pod.
const MAX_BACKOFF_SECONDS: i64 = 120;

/// The replica counts of a workload.
struct Replicas {
    desired: i32,
    available: i32,
    /// Those that have the current template.
    updated: i32,
}

impl Replicas {
    fn assess(
        &self,
        cluster: &CachedCluster,
        workload: &Object,
        mut findings: Vec<Finding>,
    ) -> Assessment {
        let Self { desired, available, updated } = *self;
        let observed: i64 = workload.field(&["status", "observedGeneration"]);

        if observed == 0
            && findings.is_empty()
            && !cluster.is_younger_than(workload, CONTROLLER_GRACE_SECONDS)
        {
            let cause = format!("No controller has acted on {}.", workload.reference);
            let finding = Finding::new("ControllerNotRunning", &workload.reference, cause);
            findings.push(
                finding.fix("Check the controller manager", command!("ironclad cluster status")),
            );
        }

        let min_ready: i32 = workload.field(&["spec", "minReadySeconds"]);
        if min_ready > 0
            && findings.is_empty()
            && workload.field::<i32>(&["status", "readyReplicas"]) > available
        {
            let owner = TemplateOwner::of(cluster, workload);
            let cause =
                format!("Ready pods become available only after a minReadySeconds of {min_ready}.");
            let finding =
                Finding::new("MinReadySeconds", &owner.reference, cause).progressing_if(true);
            findings
                .push(finding.fixes([owner.edit("If that is too long, lower minReadySeconds")]));
        }

        let mut summary = match desired {
            0 if workload.annotation(FINISHED_AT).is_some() => "completed".to_owned(),
            0 => "scaled to zero".to_owned(),
            _ => format!("{available} of {} available", text::count(desired, "replica")),
        };
        if updated < desired && available > 0 {
            summary = format!("{summary}, {updated} up to date");
        }

        let mut assessment = Assessment::new(summary, findings);
        if available < desired || updated < desired || observed < workload.metadata.generation {
            assessment = assessment.at_least(Health::Progressing);
        }
        if available > 0 { assessment.at_most(Health::Degraded) } else { assessment }
    }
}

/// Returns the findings of a controller's pods and, if it has too few, why it cannot create more.
fn pod_findings(cluster: &CachedCluster, workload: &Object, desired: i32) -> Vec<Finding> {
    let pods = cluster.owned::<Pod>(workload).unwrap_or_default();
    let (finished, active): (Vec<_>, Vec<_>) =
        pods.iter().partition(|pod| pod.is_finished() && !pod.is_terminating());

    let running = active.iter().filter(|pod| !pod.is_terminating());
    let desired = usize::try_from(desired).unwrap_or(0);
    let mut findings = cluster.follow_all(active.iter().copied());
    if running.clone().count() < desired {
        findings.extend(admission::create_failure(cluster, workload));
    }

    // The node may reject or evict each replacement as it did the last one.
    let last_failed = finished.iter().copied().max_by_key(|pod| pod.metadata.creation_timestamp);
    if !findings.is_empty() || desired == 0 {
        return findings;
    }
    if last_failed.is_none()
        && running.clone().count() < desired
        && let Some(finding) = evicted_at_once(cluster, workload)
    {
        return vec![finding];
    }
    if running.filter(|pod| pod.is_ready()).count() < desired {
        return cluster.follow_all(last_failed);
    }

    // A pod that exceeds its own storage limit is ready for most of the time.
    let is_recent_eviction = |pod: &Object| {
        pod.field::<String>(&["status", "message"]).contains(" limit")
            && cluster.is_younger_than(pod, EVICTION_MEMORY_SECONDS)
    };
    let evictions = finished.iter().filter(|pod| is_recent_eviction(pod)).count();
    let findings = cluster.follow_all(last_failed.filter(|pod| is_recent_eviction(pod)));
    findings
        .into_iter()
        .map(|finding| if evictions > 1 { finding.degraded() } else { finding.intended() })
        .collect()
}

/// Explains a controller that delays new pods, although none of those that failed is left.
fn evicted_at_once(cluster: &CachedCluster, workload: &Object) -> Option<Finding> {
    let event = cluster.last_event(workload, &["BackOff"])?;
    if !cluster.is_within(event.last_seen, MAX_BACKOFF_SECONDS) {
        return None;
    }

    let owner = TemplateOwner::of(cluster, workload);
    let cause = format!("Each new pod of {} is evicted from its node at once.", owner.reference);
    let fix =
        owner.edit("If it sets nodeName, remove that, or tolerate the node's NoExecute taint");
    Some(Finding::new("PodsEvicted", &owner.reference, cause).events([&event]).fixes([fix]))
}

/// Also assesses ReplicationControllers, whose replica fields have the same names.
pub(super) fn assess_replica_set(cluster: &CachedCluster, set: &Object) -> Assessment {
    let desired = set.field(&["spec", "replicas"]);
    let available = set.status::<ReplicaSetStatus>().available_replicas.unwrap_or(0);

    let findings = pod_findings(cluster, set, desired);
    Replicas { desired, available, updated: desired }.assess(cluster, set, findings)
}

pub(super) fn assess_deployment(cluster: &CachedCluster, deployment: &Object) -> Assessment {
    let this = &deployment.reference;
    let spec: DeploymentSpec = deployment.spec();
    let status: DeploymentStatus = deployment.status();
    let replicas = Replicas {
        desired: spec.replicas.unwrap_or(1),
        available: status.available_replicas.unwrap_or(0),
        updated: status.updated_replicas.unwrap_or(0),
    };

    let sets = cluster.owned::<ReplicaSet>(deployment).unwrap_or_default();
    let revision = |set: &Object| set.annotation(REVISION_ANNOTATION)?.parse::<i64>().ok();
    let newest = sets.iter().map(|set| revision(set)).max().flatten();
    let (new, old): (Vec<_>, Vec<_>) = sets.iter().partition(|set| revision(set) == newest);

    // Offer a rollback only to a revision that is known to work.
    let is_serving = |set: &Object| set.status::<ReplicaSetStatus>().available_replicas > Some(0);
    let serving = old.iter().filter(|set| is_serving(set)).filter_map(|set| revision(set)).max();
    let stall = deployment.condition("Progressing").filter(|c| c.status == "False");

    let mut findings = Vec::new();
    for mut finding in cluster.follow_all(new) {
        if let Some(stall) = &stall {
            finding = finding.status(stall);
        }
        if let Some(revision) = serving {
            finding = without_surge(deployment, finding);
            finding = finding.fixes([rollback(deployment, revision)]);
        }
        findings.push(finding);
    }

    // While a working template rolls out, the faults of the one that it replaces do not matter.
    let is_advancing = replicas.updated > 0 && !findings.iter().any(Finding::needs_attention);
    let inherited = cluster.follow_all(old).into_iter();
    let inherited = inherited.filter(|finding| !is_advancing || outlives_template(finding));
    findings.extend(inherited.map(|finding| finding.spec("This concerns an older revision")));

    if spec.paused == Some(true) && replicas.updated < replicas.desired {
        let finding =
            Finding::new("RolloutPaused", this, format!("The rollout of {this} is paused."));
        findings.push(finding.degraded().fix(
            "If it is not paused on purpose, resume it",
            Remedy::patching(
                command!("kubectl rollout resume {}", command::target(this)),
                this,
                &json!({"spec": {"paused": null}}),
            ),
        ));
    }

    if findings.is_empty() && replicas.available < replicas.desired {
        findings = admission::create_failure(cluster, deployment);
    }
    if let Some(stall) = stall.filter(|_| !findings.iter().any(Finding::needs_attention)) {
        let cause = format!("The rollout has stalled: {}.", text::clause(&stall.message));
        let finding = Finding::new("RolloutStalled", this, cause).status(stall);
        findings.push(finding.fix("Inspect the Deployment", command::describe(this)));
    }

    let assessment = replicas.assess(cluster, deployment, findings);
    let has_old_pods = status.replicas.unwrap_or(0) > replicas.updated;
    if has_old_pods { assessment.at_least(Health::Progressing) } else { assessment }
}

/// Adds the fix for a new pod that needs what an old one holds until the new one is ready.
fn without_surge(deployment: &Object, finding: Finding) -> Finding {
    let exclusive = ["anti-affinity", "host port", "ReadWriteOncePod", "cannot lock its data"];
    let is_exclusive = exclusive.iter().any(|fragment| finding.cause.contains(fragment));
    let is_scarce = finding.reason == "QuotaExceeded" || finding.cause.contains("has free");

    let bounds = json!({"maxSurge": 0, "maxUnavailable": 1});
    let fix = Fix::new(
        "The rolling update keeps the old pod until the new one is ready. If one replica may be \
         down meanwhile, set maxSurge to 0, which deletes the old pod first",
        command::patch(
            &deployment.reference,
            &json!({"spec": {"strategy": {"rollingUpdate": bounds}}}),
        ),
    );

    if is_exclusive { finding.first_fix(fix) } else { finding.fixes(is_scarce.then_some(fix)) }
}

/// Returns whether a pod's problem remains after its template is corrected.
fn outlives_template(finding: &Finding) -> bool {
    matches!(&*finding.reason, "NodeNotReady" | "FinalizerPending" | "TerminationStalled")
}

fn rollback(deployment: &Object, revision: i64) -> Fix {
    let this = &deployment.reference;
    let Some(release) = deployment.annotation("meta.helm.sh/release-name") else {
        let target = command::target(this);
        let command = command!("ironclad rollout undo {} --to-revision={}", target, revision);
        let remedy = Remedy::new(command, Verb::RollBack, this, revision.to_string());
        return Fix::new("Roll back to the revision that is still serving", remedy);
    };

    // The annotations are the tenant's, and must not point a command at another namespace.
    let namespace = deployment.annotation("meta.helm.sh/release-namespace");
    if namespace.is_some_and(|namespace| namespace != this.namespace) {
        return Fix::advice("Roll back the Helm release that installed this Deployment");
    }

    // Helm numbers its revisions differently, and the previous one need not be the one that serves.
    Fix::new(
        "Roll back to the last good revision in 'helm history'. This deletes the objects that \
         later revisions added, including claims. Helm applies whatever the release's Secret says, \
         so use credentials that are limited to this namespace",
        command!("helm rollback -n {} {} REVISION", this.namespace, release),
    )
}

pub(super) fn assess_stateful_set(cluster: &CachedCluster, set: &Object) -> Assessment {
    let this = &set.reference;
    let spec: StatefulSetSpec = set.spec();
    let status: StatefulSetStatus = set.status();
    let replicas = Replicas {
        desired: spec.replicas.unwrap_or(1),
        available: status.available_replicas.unwrap_or(0),
        updated: status.updated_replicas.unwrap_or(0),
    };

    let mut findings = pod_findings(cluster, set, replicas.desired);
    let mut outdated = cluster.owned::<Pod>(set).unwrap_or_default();
    outdated.retain(|pod| {
        !pod.is_terminating()
            && pod.metadata.labels.get(REVISION_LABEL) != status.update_revision.as_ref()
    });

    // The controller waits for a broken pod even after its template is corrected.
    // See https://github.com/kubernetes/kubernetes/issues/67250.
    let is_template_fault = |f: &Finding| f.severity == Health::Failing && !outlives_template(f);
    let is_broken = |pod: &Object| cluster.follow(&pod.reference).iter().any(is_template_fault);
    if let Some(pod) = outdated.iter().find(|pod| is_broken(pod)) {
        let cause = format!(
            "{} has an older template, and is not replaced while it is unready.",
            pod.reference
        );
        let superseded = findings.extract_if(.., |finding| finding.path.contains(&pod.reference));

        let finding = Finding::new("OutdatedPodBlocksRollout", this, cause)
            .evidence(EvidenceSource::Status, superseded.map(|finding| finding.cause))
            .fix("Delete the pod to apply the current template", command::delete(&pod.reference));
        findings.push(finding);
    }

    findings.extend(wrong_service_name(cluster, set));

    let strategy = spec.update_strategy.unwrap_or_default();
    let partition = strategy.rolling_update.and_then(|update| update.partition).unwrap_or(0);
    if !outdated.is_empty() && strategy.type_.as_deref() == Some("OnDelete") {
        findings.push(on_delete(set));
    } else if !outdated.is_empty() && partition > 0 {
        let cause =
            format!("The update's partition holds back the pods below ordinal {partition}.");
        let patch = json!({"spec": {"updateStrategy": {"rollingUpdate": {"partition": 0}}}});
        let finding = Finding::new("RolloutPartitioned", this, cause).severity(Health::Progressing);

        // The partition is what keeps a broken template from the other pods.
        let update =
            Fix::new("If the updated pods work, update the rest", command::patch(this, &patch));
        let is_safe = !findings.iter().any(Finding::needs_attention);
        findings.push(finding.fixes(is_safe.then_some(update)));
    }

    replicas.assess(cluster, set, findings)
}

/// Finds a `serviceName` that does not exist, although another headless Service selects the pods.
fn wrong_service_name(cluster: &CachedCluster, set: &Object) -> Option<Finding> {
    let this = &set.reference;
    let name: String = set.field(&["spec", "serviceName"]);
    let labels: Labels = set.field(&["spec", "template", "metadata", "labels"]);

    let services = cluster.list_if_allowed(&GroupKind::of::<Service>(), set.namespace());
    if name.is_empty() || services.iter().any(|service| service.name() == name) {
        return None;
    }

    let headless = services.iter().find(|service| {
        let spec: ServiceSpec = service.spec();
        spec.cluster_ip.as_deref() == Some("None")
            && spec.selector.is_some_and(|selector| has_labels(&labels, &selector))
    })?;
    let cause = format!(
        "The pods of {this} have no DNS names under {}: its serviceName is {name:?}.",
        headless.reference
    );
    let finding = Finding::new("PodHasNoDNSName", this, cause).degraded();
    Some(finding.advice(format!("Recreate it with the serviceName {:?}", headless.name())))
}

/// Finds a node selector that misses the labels of a node by a typo.
fn misspelled_node_selector(cluster: &CachedCluster, set: &Object, wanted: &Labels) -> Option<Fix> {
    let nodes = cluster.list_if_allowed(&GroupKind::of::<Node>(), "");
    let corrections =
        nodes.iter().filter_map(|node| selector::correct(wanted, &node.metadata.labels));
    let correction = corrections
        .min_by_key(|correction| correction.distance)
        .filter(|correction| correction.distance <= 1)?;

    // Names such as `node-1` and `node-2` differ on purpose.
    let without_digits = |labels| text::labels(labels).replace(|c: char| c.is_ascii_digit(), "");
    if without_digits(wanted) == without_digits(&correction.selector) {
        return None;
    }

    let mut patch: serde_json::Value = wanted.keys().map(|key| (key, None::<&str>)).collect();
    for (key, value) in &correction.selector {
        patch[key] = json!(value);
    }
    let description = format!(
        "Did you mean {}? If so, change the nodeSelector",
        text::labels(&correction.selector)
    );
    Some(TemplateOwner::of(cluster, set).patch(description, &json!({"nodeSelector": patch})))
}

pub(super) fn assess_daemon_set(cluster: &CachedCluster, set: &Object) -> Assessment {
    let this = &set.reference;
    let spec: DaemonSetSpec = set.spec();
    let status: DaemonSetStatus = set.status();
    let replicas = Replicas {
        desired: status.desired_number_scheduled,
        available: status.number_available.unwrap_or(0),
        updated: status.updated_number_scheduled.unwrap_or(0),
    };

    if replicas.desired == 0 && status.observed_generation.is_some() {
        let selector = spec.template.spec.and_then(|pod| pod.node_selector);
        let correction =
            selector.as_ref().and_then(|selector| misspelled_node_selector(cluster, set, selector));
        let cause =
            format!("No node matches the node selector, affinity and tolerations of {this}.");
        let finding = Finding::new("NoEligibleNodes", this, cause)
            .severity(if correction.is_some() { Health::Failing } else { Health::Healthy })
            .fixes(correction)
            .spec(
                selector
                    .map(|labels| format!("nodeSelector: {}", text::labels(&labels)))
                    .unwrap_or_default(),
            )
            .fix(
                "Compare them with the nodes' labels and taints",
                command!("ironclad describe nodes"),
            );
        return Assessment::new("runs on no node", [finding]);
    }

    let mut findings = pod_findings(cluster, set, replicas.desired);
    let strategy = spec.update_strategy.and_then(|strategy| strategy.type_);
    if replicas.updated < status.current_number_scheduled && strategy.as_deref() == Some("OnDelete")
    {
        findings.push(on_delete(set));
    }

    replicas.assess(cluster, set, findings)
}

fn on_delete(workload: &Object) -> Finding {
    let cause = "The update strategy is OnDelete, so pods keep their template until deleted.";
    Finding::new("RolloutOnDelete", &workload.reference, cause)
        .severity(Health::Progressing)
        .advice("Delete the old pods, one at a time")
}
