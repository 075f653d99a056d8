//! Diagnoses of fixed sets of objects, for cases that depend on time, scale or permissions. The
//! `why` scenarios in `integration-tests` cover the messages of the real components.
#![allow(clippy::unwrap_used)] // Test code.

#[path = "rules/problems.rs"]
mod problems;
#[path = "rules/situations.rs"]
mod situations;

use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use diagnosis::{
    ClusterReader, Connection, ContainerLog, GroupKind, Health, ObjectRef, ReadError,
    SchedulingExplanation, ServedKind,
};
use jiff::{SignedDuration, Timestamp};
use kinds::route_traffic::RouteTraffic;
use serde_json::{Value, json};

const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);

fn ago(seconds: i64) -> String {
    (NOW - SignedDuration::from_secs(seconds)).to_string()
}

#[derive(Default)]
struct FakeCluster {
    objects: Vec<(ObjectRef, Bytes)>,
    forbidden_kinds: Vec<&'static str>,
    /// The object that was created a minute ago.
    created: Option<ObjectRef>,
    /// The object that was updated then.
    updated: Option<ObjectRef>,
    /// The path of the field that this changed, if not `spec`.
    updated_field: Option<&'static str>,
    log: Option<&'static str>,
    /// Whether the node has a newer container than the status shows, which has logged nothing yet.
    is_restarting: bool,
    log_reads: Cell<usize>,
    sockets: Option<Vec<SocketAddr>>,
    traffic: Vec<RouteTraffic>,
    is_cancelled: bool,
}

impl FakeCluster {
    /// Adds the object `Kind.group/namespace/name`. Its UID is its name.
    fn add(&mut self, path: &str, mut object: Value) -> ObjectRef {
        let [kind, namespace, name] = path.split('/').collect::<Vec<_>>().try_into().unwrap();
        let (kind, group) = kind.split_once('.').unwrap_or((kind, ""));
        for (field, value) in [("namespace", namespace), ("name", name), ("uid", name)] {
            object["metadata"][field] = json!(value);
        }

        let reference = GroupKind::new(group, kind).named(namespace, name);
        self.objects.push((reference.clone(), object.to_string().into()));
        reference
    }

    fn with_node() -> Self {
        let mut cluster = Self::default();
        cluster.add(
            "Node//n1",
            json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}}),
        );
        cluster
    }

    fn authorize(&self, kind: &GroupKind) -> Result<(), ReadError> {
        if self.forbidden_kinds.contains(&&*kind.kind) { Err(ReadError::Forbidden) } else { Ok(()) }
    }
}

impl ClusterReader for FakeCluster {
    fn kinds(&self) -> Vec<ServedKind> {
        let kinds = [
            ("", "Pod"),
            ("batch", "Job"),
            ("batch", "CronJob"),
            ("", "Service"),
            ("networking.k8s.io", "Ingress"),
            ("", "Node"),
            ("", "PersistentVolumeClaim"),
            (kinds::GROUP, "Host"),
            (kinds::GROUP, "BackupReport"),
            (kinds::GROUP, "VolumeRestore"),
            (kinds::GROUP, "NamespaceRestore"),
        ];
        let served = |(group, kind)| ServedKind {
            kind: GroupKind::new(group, kind),
            is_namespaced: !["Node", "Host", "BackupReport", "NamespaceRestore"].contains(&kind),
            is_custom: group == kinds::GROUP,
        };
        kinds.map(served).into()
    }

    fn get(&self, wanted: &ObjectRef) -> Result<Option<Bytes>, ReadError> {
        self.authorize(&wanted.kind)?;
        Ok(self.objects.iter().find(|(object, _)| object == wanted).map(|(_, json)| json.clone()))
    }

    fn list(
        &self,
        kind: &GroupKind,
        namespace: &str,
    ) -> Result<Vec<Arc<dyn diagnosis::ObjectJson>>, ReadError> {
        self.authorize(kind)?;
        let listed = self
            .objects
            .iter()
            .filter(|(o, _)| o.kind == *kind && ["", &o.namespace].contains(&namespace));
        Ok(listed.map(|(_, json)| Arc::new(json.clone()) as _).collect())
    }

    fn changes(&self, object: &ObjectRef) -> Result<Vec<diagnosis::Change>, ReadError> {
        let creation = diagnosis::Change {
            id: 1,
            time: NOW - SignedDuration::from_secs(60),
            user: "ann".to_owned(),
            kind: diagnosis::ChangeKind::Created,
            summary: String::new(),
            fields: Vec::new(),
        };
        if self.updated.as_ref() == Some(object) {
            return Ok(vec![diagnosis::Change {
                kind: diagnosis::ChangeKind::Updated,
                fields: vec![self.updated_field.unwrap_or("spec").to_owned()],
                ..creation
            }]);
        }
        Ok(Vec::from_iter((self.created.as_ref() == Some(object)).then_some(creation)))
    }

    fn log_tail(&self, log: &ContainerLog) -> Result<String, ReadError> {
        self.log_reads.set(self.log_reads.get() + 1);
        if self.is_restarting && !log.previous {
            return Ok(String::new());
        }
        Ok(self.log.unwrap_or("last line").to_owned())
    }

    fn listening_sockets(&self, _pod: &ObjectRef) -> Result<Vec<SocketAddr>, ReadError> {
        self.sockets.clone().ok_or(ReadError::Failed("no node".to_owned()))
    }

    fn traffic(&self, _namespace: &str) -> Result<Vec<RouteTraffic>, ReadError> {
        Ok(self.traffic.clone())
    }

    fn rejected_writes(&self, namespace: &str) -> Result<Vec<Bytes>, ReadError> {
        let listed = self.list(&GroupKind::new("", "Event"), namespace)?;
        let mut events = Vec::from_iter(listed.iter().map(|json| json.bytes()));
        events.retain(|json| String::from_utf8_lossy(json).contains("rejected-write."));
        Ok(events)
    }

    fn explain_scheduling(&self, _pod: &ObjectRef) -> Result<SchedulingExplanation, ReadError> {
        Err(ReadError::Forbidden)
    }

    fn is_cancelled(&self) -> bool {
        self.is_cancelled
    }
}

/// Returns a running pod whose one container has this status.
fn pod(mut container: Value) -> Value {
    container["name"] = json!("c");
    let ready = if container["ready"] == true { "True" } else { "False" };

    json!({
        "spec": {"nodeName": "n1", "restartPolicy": "Always", "containers": [{"name": "c", "image": "i"}]},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": ready}], "containerStatuses": [container]},
    })
}

fn crashed_pod() -> Value {
    pod(json!({"state": {"terminated": {"exitCode": 1}}}))
}

fn owned_by(api_version: &str, kind: &str, name: &str) -> Value {
    json!({"ownerReferences": [{"apiVersion": api_version, "kind": kind, "name": name, "uid": name, "controller": true}]})
}

#[test]
fn restarted_container_recovers_once_it_outlives_its_last_run() {
    for (reason, last_run, uptime, expected) in [
        ("Error", 2, 10, Health::Degraded),
        ("Error", 2, 90, Health::Healthy),
        ("OOMKilled", 200, 90, Health::Degraded),
        ("OOMKilled", 9000, 700, Health::Healthy),
        ("Unknown", 2, 10, Health::Healthy),
    ] {
        let exit = json!({"exitCode": 1, "reason": reason, "startedAt": ago(uptime + last_run), "finishedAt": ago(uptime)});
        let status = json!({
            "ready": true, "restartCount": 3,
            "state": {"running": {"startedAt": ago(uptime)}}, "lastState": {"terminated": exit},
        });

        let mut cluster = FakeCluster::with_node();
        let pod = cluster.add("Pod/shop/a", pod(status));
        assert_eq!(
            diagnosis::diagnose(&cluster, &pod, NOW).result.health,
            expected,
            "{reason} {uptime}"
        );
    }
}

#[test]
fn pull_errors_are_classified() {
    for (message, expected) in [
        ("failed to resolve reference: i: not found", "no such repository or tag"),
        ("pull access denied, repository does not exist", "other credentials"),
        ("dial tcp: lookup registry.example: no such host", "cannot resolve"),
        ("x509: certificate signed by unknown authority", "TLS certificate"),
        ("no match for platform in manifest: not found", "architecture"),
        ("unexpected status: 429 Too Many Requests", "rate limit"),
    ] {
        let mut cluster = FakeCluster::with_node();
        let waiting = json!({"state": {"waiting": {"reason": "ErrImagePull", "message": message}}});
        let pod = cluster.add("Pod/shop/a", pod(waiting));

        let cause = &diagnosis::diagnose(&cluster, &pod, NOW).result.findings[0].cause;
        assert!(cause.contains(expected), "{cause}");
    }
}

#[test]
fn crash_keeps_its_cause_while_the_node_starts_the_next_container() {
    let log = Some("error: it contains a lost+found directory");
    let mut cluster = FakeCluster { log, is_restarting: true, ..FakeCluster::with_node() };
    let pod = cluster.add("Pod/shop/a", crashed_pod());

    assert_eq!(
        diagnosis::diagnose(&cluster, &pod, NOW).result.findings[0].reason,
        "VolumeNotEmpty"
    );
}

#[test]
fn thousand_failing_replicas_are_one_finding_and_one_log_read() {
    let mut cluster = FakeCluster::with_node();
    for index in 0..1000 {
        let mut pod = crashed_pod();
        pod["metadata"] = owned_by("apps/v1", "ReplicaSet", "web");
        cluster.add(&format!("Pod/shop/web-{index}"), pod);
    }

    let findings = diagnosis::list_problems(&cluster, "", NOW).result;
    assert_eq!(Vec::from_iter(findings.iter().map(|finding| finding.affected.len())), [1000]);
    assert_eq!(cluster.log_reads.get(), 1);
}

/// Returns the commands of all fixes for `object`.
fn fix_commands(cluster: &FakeCluster, object: &ObjectRef) -> Vec<String> {
    let findings = diagnosis::diagnose(cluster, object, NOW).result.findings;
    let fixes = findings.into_iter().flat_map(|finding| finding.fixes);
    fixes.filter_map(|fix| Some(fix.command?.to_string())).collect()
}

#[test]
fn fix_for_an_immutable_pod_deletes_at_most_that_pod() {
    for (metadata, expected) in [
        (json!({}), Some("kubectl delete -n shop pod/a && kubectl apply -n shop -f FILE")),
        (
            owned_by("db.example/v1", "Cluster", "pg"),
            Some("kubectl edit -n shop cluster.db.example/pg"),
        ),
        (owned_by("v1", "Node", "n1"), None),
    ] {
        let mut cluster = FakeCluster::with_node();
        let mut pod = crashed_pod();
        pod["metadata"] = metadata;
        let pod = cluster.add("Pod/shop/a", pod);

        let mut commands = fix_commands(&cluster, &pod);
        commands.retain(|command| !command.starts_with("ironclad logs"));
        assert_eq!(commands, Vec::from_iter(expected));
    }
}

#[test]
fn pod_security_violation_is_not_fixed_by_lowering_the_level() {
    let mut cluster = FakeCluster::default();
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    cluster.add("Namespace//shop", json!({"metadata": {"labels": labels}}));

    let message =
        r#"pods "a" is forbidden: violates PodSecurity "baseline:latest": privileged (c)"#;
    let failure = json!({"type": "ReplicaFailure", "status": "True", "reason": "FailedCreate", "message": message});
    let set = json!({"spec": {"replicas": 1}, "status": {"conditions": [failure]}});
    let set = cluster.add("ReplicaSet.apps/shop/web", set);

    assert_eq!(fix_commands(&cluster, &set), ["kubectl edit -n shop replicaset/web"]);
}

#[test]
fn helm_rollback_is_suggested_only_for_the_own_namespace() {
    for (release_namespace, is_suggested) in [("shop", true), ("other", false)] {
        let mut cluster = FakeCluster::with_node();
        let annotations = json!({
            "meta.helm.sh/release-name": "db", "meta.helm.sh/release-namespace": release_namespace,
        });
        let deployment = json!({"metadata": {"annotations": annotations}, "spec": {"selector": {}, "template": {}}});
        let deployment = cluster.add("Deployment.apps/shop/web", deployment);

        for (revision, available) in [("1", 1), ("2", 0)] {
            let mut metadata = owned_by("apps/v1", "Deployment", "web");
            metadata["annotations"] = json!({"deployment.kubernetes.io/revision": revision});
            let status = json!({"replicas": 1, "availableReplicas": available});
            let set = json!({"metadata": metadata, "spec": {"replicas": 1}, "status": status});
            cluster.add(&format!("ReplicaSet.apps/shop/web-{revision}"), set);
        }
        let mut pod = crashed_pod();
        pod["metadata"] = owned_by("apps/v1", "ReplicaSet", "web-2");
        cluster.add("Pod/shop/a", pod);

        let commands = fix_commands(&cluster, &deployment);
        let has_rollback = commands.iter().any(|command| command.starts_with("helm rollback"));
        assert_eq!(has_rollback, is_suggested, "{commands:?}");
    }
}

#[test]
fn claim_that_names_a_volume_is_not_recreated() {
    let mut cluster = FakeCluster::default();
    cluster.add("PersistentVolume//restored", json!({"spec": {"storageClassName": "other"}}));
    let claim = json!({"spec": {"volumeName": "restored"}, "status": {"phase": "Pending"}});
    let claim = cluster.add("PersistentVolumeClaim/shop/data", claim);

    assert_eq!(diagnosis::diagnose(&cluster, &claim, NOW).result.health, Health::Failing);
    assert_eq!(fix_commands(&cluster, &claim), [""; 0]);
}

#[test]
fn deployment_with_a_claim_gets_no_second_replica() {
    let claim = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
    for (volumes, is_scaled) in [(json!([]), true), (json!([claim]), false)] {
        let mut cluster = FakeCluster::with_node();
        let mut pod = pod(json!({"ready": true}));
        pod["metadata"] = owned_by("apps/v1", "Deployment", "db");
        pod["spec"]["volumes"] = volumes;
        cluster.add("Pod/shop/db-1", pod);

        let budget = cluster.add("PodDisruptionBudget.policy/shop/db", json!({
            "spec": {"minAvailable": 1, "selector": {}},
            "status": {"expectedPods": 1, "currentHealthy": 1, "desiredHealthy": 1, "disruptionsAllowed": 0},
        }));

        let commands = fix_commands(&cluster, &budget);
        assert_eq!(commands.iter().any(|c| c.contains(" scale ")), is_scaled, "{commands:?}");
    }
}

#[test]
fn cron_job_is_judged_by_its_latest_run() {
    for (outcomes, problems) in [(["Failed", "Complete"], 0), (["Complete", "Failed"], 1)] {
        let mut cluster = FakeCluster::default();
        cluster.add("CronJob.batch/shop/report", json!({"spec": {"schedule": "@daily"}}));

        for (age, outcome) in [200, 100].into_iter().zip(outcomes) {
            let mut metadata = owned_by("batch/v1", "CronJob", "report");
            metadata["creationTimestamp"] = json!(ago(age));
            let status = json!({"conditions": [{"type": outcome, "status": "True"}]});
            cluster.add(
                &format!("Job.batch/shop/report-{age}"),
                json!({"metadata": metadata, "status": status}),
            );
        }

        assert_eq!(diagnosis::list_problems(&cluster, "shop", NOW).result.len(), problems);
    }
}

#[test]
fn cancelled_diagnosis_says_that_it_is_incomplete() {
    let mut cluster = FakeCluster { is_cancelled: true, ..FakeCluster::with_node() };
    let pod = cluster.add("Pod/shop/a", crashed_pod());

    assert_eq!(diagnosis::diagnose(&cluster, &pod, NOW).result.health, Health::Unknown);
    assert!(diagnosis::list_problems(&cluster, "", NOW).unchecked[0].contains("timed out"));
}

/// Traces a connection from `web/client` to port 8080 of `shop/server`, under one ingress rule.
fn trace(rule: &Value, forbidden_kinds: &[&'static str]) -> Health {
    let mut cluster =
        FakeCluster { forbidden_kinds: forbidden_kinds.into(), ..FakeCluster::default() };
    cluster.add("Namespace//web", json!({"metadata": {"labels": {"team": "front"}}}));
    let pod = cluster.add(
        "Pod/web/client",
        json!({
            "metadata": {"labels": {"app": "client"}},
            "status": {"podIP": "10.1.0.2", "podIPs": [{"ip": "10.1.0.2"}]},
        }),
    );

    cluster.add(
        "Pod/shop/server",
        json!({"spec": {"containers": [{"ports": [{"name": "http", "containerPort": 8080}]}]}}),
    );
    cluster
        .add("Service/shop/cart", json!({"spec": {"ports": [{"port": 80, "targetPort": 8080}]}}));
    cluster.add("EndpointSlice.discovery.k8s.io/shop/cart-1", json!({
        "metadata": {"labels": {"kubernetes.io/service-name": "cart"}},
        "ports": [{"port": 8080}],
        "endpoints": [{"addresses": ["10.1.0.3"], "targetRef": {"kind": "Pod", "name": "server"}}],
    }));
    cluster.add(
        "NetworkPolicy.networking.k8s.io/shop/p",
        json!({"spec": {"policyTypes": ["Ingress"], "ingress": [rule]}}),
    );

    let connection =
        Connection { pod, host: "cart.shop".into(), port: "80".into(), protocol: String::new() };
    diagnosis::trace_connection(&cluster, &connection, NOW).result.health()
}

#[test]
fn network_policy_rules_are_evaluated() {
    let client = json!({"matchLabels": {"app": "client"}});
    let other =
        json!({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["client"]}]});
    let team = json!({"matchLabels": {"team": "front"}});

    for (rule, is_allowed) in [
        (json!({}), true),
        (json!({"from": [{"podSelector": client}]}), false),
        (json!({"from": [{"podSelector": client, "namespaceSelector": team}]}), true),
        (json!({"from": [{"podSelector": other, "namespaceSelector": team}]}), false),
        (json!({"from": [{"podSelector": other}, {"namespaceSelector": team}]}), true),
        (json!({"from": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]}), true),
        (json!({"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/24"]}}]}), false),
        (json!({"ports": [{"port": 80}]}), false),
        (json!({"ports": [{"port": "http"}]}), true),
        (json!({"ports": [{"port": 8000, "endPort": 9000}]}), true),
        (json!({"ports": [{"port": 8080, "protocol": "UDP"}]}), false),
    ] {
        let expected = if is_allowed { Health::Healthy } else { Health::Failing };
        assert_eq!(trace(&rule, &[]), expected, "{rule}");
    }
}

#[test]
fn trace_does_not_guess_what_it_cannot_read() {
    let from = |labels: Value| json!({"from": [{"namespaceSelector": {"matchLabels": labels}}]});

    for kind in ["Namespace", "NetworkPolicy", "EndpointSlice", "Service"] {
        assert_eq!(trace(&from(json!({"team": "front"})), &[kind]), Health::Unknown, "{kind}");
    }
    let by_name = from(json!({"kubernetes.io/metadata.name": "web"}));
    assert_eq!(trace(&by_name, &["Namespace"]), Health::Healthy);
}

#[test]
fn protected_ingress_is_reported_and_never_moved_to_the_built_in_controller() {
    let diagnose = |class: &str| {
        let annotations = json!({"haproxy.org/auth-type": "basic-auth", "nginx.org/rewrites": "x"});
        let ingress =
            json!({"metadata": {"annotations": annotations}, "spec": {"ingressClassName": class}});

        let mut cluster = FakeCluster::default();
        let ingress = cluster.add("Ingress.networking.k8s.io/shop/web", ingress);
        diagnosis::diagnose(&cluster, &ingress, NOW).result.findings
    };

    let reasons = Vec::from_iter(diagnose("ironclad").into_iter().map(|finding| finding.reason));
    assert_eq!(reasons, ["AccessControlUnsupported", "AnnotationsIgnored"]);

    let findings = diagnose("nginx");
    assert_eq!(findings.len(), 1, "{findings:?}");
    assert!(!format!("{:?}", findings[0].fixes).contains("ingressClassName"), "{findings:?}");
}

#[test]
fn ingress_with_rejected_rules_is_failing() {
    for reason in ["HostReserved", "HostRequired"] {
        let mut cluster = FakeCluster::default();
        let ingress = cluster.add("Ingress.networking.k8s.io/shop/web", json!({}));
        let event = json!({"involvedObject": {"uid": "web"}, "type": "Warning", "reason": reason, "message": "Rejected."});
        cluster.add("Event/shop/1", event);

        let result = diagnosis::diagnose(&cluster, &ingress, NOW).result;
        assert_eq!(result.health, Health::Failing, "{reason}");
        assert_eq!(result.summary, "has rules that are not served");
    }
}

#[test]
fn deployer_with_a_risk_that_was_not_accepted_is_degraded() {
    for (is_accepted, phase, expected) in [
        (false, "Active", Health::Degraded),
        (true, "Active", Health::Healthy),
        (false, "Revoked", Health::Healthy),
    ] {
        let mut cluster = FakeCluster::default();
        let spec =
            json!({"role": "deployer", "expirationTime": ago(-60), "allowHostAccess": is_accepted});
        let status = json!({"phase": phase, "risks": ["A webhook calls it."]});
        let grant =
            cluster.add("AccessGrant.ironclad.io//ci", json!({"spec": spec, "status": status}));

        assert_eq!(diagnosis::diagnose(&cluster, &grant, NOW).result.health, expected, "{phase}");
    }
}

#[test]
fn failed_release_is_degraded_until_a_later_one_succeeds() {
    let release = |number: u32, phase: &str| json!({"spec": {"project": "shop", "number": number}, "status": {"phase": phase}});
    let mut cluster = FakeCluster::default();
    cluster.add(
        "Service/shop/web",
        json!({"metadata": {"labels": {"app.kubernetes.io/part-of": "shop"}}}),
    );
    let failed = cluster.add("ComposeRelease.ironclad.io/shop/shop-1", release(1, "Failed"));
    assert_eq!(diagnosis::diagnose(&cluster, &failed, NOW).result.health, Health::Degraded);

    cluster.add("ComposeRelease.ironclad.io/shop/shop-2", release(2, "Succeeded"));
    assert_eq!(diagnosis::diagnose(&cluster, &failed, NOW).result.health, Health::Healthy);
}

#[test]
fn conflict_over_an_ingress_port_is_reported_while_it_lasts() {
    let event = |object: &str, reason: &str, message: &str| json!({"involvedObject": {"uid": object}, "type": "Warning", "reason": reason, "message": message});
    let mut cluster = FakeCluster::default();
    let ingress = cluster.add("Ingress.networking.k8s.io/shop/web", json!({}));
    let spec = json!({"externalIPs": ["10.0.0.1"], "ports": [{"port": 80}]});
    let service = cluster.add("Service/other/lb", json!({"spec": spec}));
    cluster.add("Event/shop/1", event("web", "PortTaken", "Port 80 of the control-plane hosts"));
    cluster
        .add("Event/other/2", event("lb", "HostPortConflict", "Port 80/TCP: Ingress controller"));

    let conflicts = |cluster: &FakeCluster| {
        [(&ingress, "PortTaken"), (&service, "HostPortConflict")].map(|(object, reason)| {
            let findings = diagnosis::diagnose(cluster, object, NOW).result.findings;
            findings.iter().any(|finding| finding.reason == reason)
        })
    };
    assert_eq!(conflicts(&cluster), [true, false]);

    let claim = json!({"ports": [{"port": 80}]});
    cluster.add("EndpointSlice.discovery.k8s.io/kube-system/ironclad-ingress", claim);
    assert_eq!(conflicts(&cluster), [false, true]);
}

#[test]
fn tenant_is_told_that_restores_were_not_checked() {
    let cluster =
        FakeCluster { forbidden_kinds: vec!["NamespaceRestore"], ..FakeCluster::default() };

    let report = diagnosis::list_problems(&cluster, "shop", NOW);
    assert_eq!(report.unchecked, ["NamespaceRestores: forbidden"]);
}
