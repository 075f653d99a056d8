//! What a scan records, from the reports of the hosts and of the edge.

use diagnosis::Scan;
use serde_json::{Value, json};

use super::{FakeCluster, NOW, ago, crashed_pod, owned_by, pod};

const ERROR_LOG: &str = "11:59 ERROR: relation \"orders\" does not exist\n\
    12:00 ERROR: relation \"orders\" does not exist\nGET / 500\n12:01 ERROR: relation \"orders\" does not exist\nGET / 500\n";

fn condition(type_: &str, status: &str) -> Value {
    json!({"type": type_, "status": status, "reason": "", "message": "detail", "lastTransitionTime": ago(60)})
}

/// Returns three working hosts and a site in `shop`, with `changes` to the top-level fields of `status`.
fn cluster(changes: &Value) -> FakeCluster {
    let mut web = pod(json!({"ready": true, "state": {"running": {"startedAt": ago(900)}}}));
    web["metadata"] = owned_by("apps/v1", "Deployment", "web");
    web["metadata"]["labels"] = json!({"app": "web"});
    web["status"]["conditions"][0]["lastTransitionTime"] = json!(ago(400));

    let is_ready = changes["Pod/shop/web"].is_null();
    let mut objects = json!({
        "Pod/shop/web": web,
        "Service/shop/web": {"spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}},
        "EndpointSlice.discovery.k8s.io/shop/web": {
            "metadata": {"labels": {"kubernetes.io/service-name": "web"}},
            "ports": [{"port": 80}], "endpoints": [{"addresses": ["10.1.0.2"], "conditions": {"ready": is_ready}}],
        },
        "Ingress.networking.k8s.io/shop/web": {
            "spec": {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}},
        },
    });
    for name in ["n1", "n2", "n3"] {
        let ready = [condition("Ready", "True")];
        objects[format!("Node//{name}")] = json!({"status": {"conditions": ready}});
        objects[format!("Host.ironclad.io//{name}")] = json!({
            "spec": {"role": "ControlPlane"},
            "status": {"conditions": ready, "heartbeatTime": ago(5), "daemons": [{"name": "store", "state": "Healthy"}]},
        });
    }

    let mut cluster = FakeCluster::default();
    for (path, object) in objects.as_object_mut().unwrap() {
        for (field, value) in
            changes[path.replace(".ironclad.io", "")].as_object().into_iter().flatten()
        {
            object["status"][field] = value.clone();
        }
        cluster.add(path, object.take());
    }
    cluster
}

fn scan(build: impl Fn() -> FakeCluster, namespace: &str) -> Scan {
    let viewer = FakeCluster { forbidden_kinds: vec!["Node", "Host", "Secret"], ..build() };
    diagnosis::scan(&build(), &viewer, namespace, NOW)
}

fn with_failure(kind: &str, status: u16, age: i64) -> FakeCluster {
    let traffic = json!([{
        "route": {"group": "networking.k8s.io", "kind": "Ingress", "namespace": "shop", "name": "web"},
        "failure": {"kind": kind, "status": status, "percent": 100, "lastTime": ago(age)},
    }]);
    FakeCluster {
        traffic: serde_json::from_value(traffic).unwrap(),
        log: Some(ERROR_LOG),
        ..cluster(&json!({}))
    }
}

#[test]
fn each_fault_of_a_host_is_one_problem() {
    let unknown = json!({"conditions": [condition("Ready", "Unknown")]});
    let away = |seconds| json!({"conditions": unknown["conditions"], "shutdownTime": ago(seconds)});
    let failing =
        |type_| json!({"conditions": [condition("Ready", "True"), condition(type_, "False")]});
    let failed = |name| json!({"daemons": [{"name": name, "state": "Failed"}]});
    let misses_n2 = json!({"unreachableNodes": ["n2"]});

    for (changes, expected) in [
        (json!({}), ""),
        (
            json!({"Node//n2": unknown, "Host//n2": unknown}),
            "2 of 3 store members are known to work, so the next",
        ),
        (json!({"Node//n2": unknown, "Host//n2": away(100)}), ""),
        (json!({"Node//n2": unknown, "Host//n2": away(400)}), "Node \"n2\" is not reporting"),
        (json!({"Host//n2": {"heartbeatTime": ago(100)}}), "its host agent is down"),
        (json!({"Host//n2": failed("store")}), "store has failed. 2 of 3"),
        (json!({"Node//n2": unknown, "Host//n2": failed("node-agent")}), "node-agent has failed"),
        (json!({"Host//n2": failing("BackupsHealthy")}), "does not back up"),
        (json!({"Host//n2": failing("DiskSpaceAvailable")}), "disk space"),
        (
            json!({"Host//n1": misses_n2, "Host//n3": misses_n2}),
            "between Node \"n2\" and n1 and n3",
        ),
        (json!({"Host//n1": misses_n2, "Host//n2": {"heartbeatTime": ago(40)}}), ""),
    ] {
        let found = scan(|| cluster(&changes), "").cluster_problems;
        assert_eq!(found.len(), usize::from(!expected.is_empty()), "{changes}: {found:?}");
        assert!(found.iter().all(|problem| problem.cause.contains(expected)), "{found:?}");
    }
}

#[test]
fn namespace_learns_that_its_site_is_down_and_nothing_about_the_node() {
    let unknown = json!({"conditions": [condition("Ready", "Unknown")]});
    let found = scan(|| cluster(&json!({"Node//n1": unknown, "Pod/shop/web": unknown})), "shop");

    assert_eq!(found.cluster_problems[0].reason, "NodeNotReady");
    assert!(found.problems.len() == 1 && found.problems[0].is_effect, "{found:?}");
    assert!(!format!("{:?}", found.problems).contains("n1"));
}

#[test]
fn failing_requests_are_a_problem_although_the_pods_are_ready() {
    for (kind, status, age, expected) in [
        ("ServerError", 500, 0, &["ServerErrors"][..]),
        ("ServerError", 500, 300, &["ServerErrors"]),
        ("ServerError", 502, 300, &["ServerErrors"]),
        ("ServerError", 502, 390, &[]),
        ("ServerError", 503, 300, &[]),
        ("Timeout", 499, 0, &["RequestsTimeOut"]),
        ("RedirectLoop", 302, 0, &["RedirectLoop"]),
        ("Rejected", 404, 0, &["RequestsRejected"]),
        ("Rejected", 404, 300, &[]),
    ] {
        let found = scan(|| with_failure(kind, status, age), "shop").problems;
        assert_eq!(
            Vec::from_iter(found.iter().map(|problem| &*problem.reason)),
            expected,
            "{status}"
        );
    }
}

#[test]
fn log_lines_are_shown_and_never_recorded() {
    let crashing = || FakeCluster {
        log: Some(ERROR_LOG),
        ..cluster(&json!({"Pod/shop/web": crashed_pod()["status"]}))
    };
    let failing = || with_failure("ServerError", 500, 0);

    for build in [crashing, failing] {
        let shown = diagnosis::list_problems(&build(), "shop", NOW).result;
        assert!(shown[0].cause.contains("orders"), "{shown:?}");

        let recorded = scan(build, "shop");
        assert!(recorded.problems[0].cause.contains("missed migration"), "{recorded:?}");
        assert!(
            recorded.problems.len() == 1 && !format!("{recorded:?}").contains("orders"),
            "{recorded:?}"
        );
    }
}

#[test]
fn port_of_a_compose_worker_is_no_problem_unless_a_route_uses_it() {
    for (name, expected) in [("worker", 0), ("web", 1)] {
        let build = || {
            let mut cluster = FakeCluster { sockets: Some(Vec::new()), ..cluster(&json!({})) };
            cluster.objects.retain(|(object, _)| {
                object.kind.kind != "Service" && (name == "web" || object.kind.kind != "Ingress")
            });
            let metadata = json!({"annotations": {"ironclad.io/all-ports": "true"}});
            cluster.add("Service/shop/web", json!({"metadata": metadata, "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}}));
            cluster
        };
        assert_eq!(scan(build, "shop").problems.len(), expected, "{name}");
    }
}

#[test]
fn cause_in_a_secret_is_recorded_only_for_administrators() {
    let build = || {
        let mut cluster = cluster(&json!({}));
        let certificate = k8s_openapi::ByteString(include_bytes!("expired.crt").to_vec());
        cluster.add("Secret/shop/tls", json!({"data": {"tls.crt": certificate, "tls.key": ""}}));

        let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
        let ingress = json!({"spec": {"tls": [{"secretName": "tls"}]}, "status": status});
        cluster.add("Ingress.networking.k8s.io/shop/site", ingress);

        let event = json!({"involvedObject": {"uid": "site"}, "type": "Warning", "reason": "CertificateExpiring"});
        cluster.add("Event/shop/warning", event);
        cluster
    };

    let found = scan(build, "shop");
    assert_eq!(found.cluster_problems[0].reason, "CertificateExpired");
    assert!(found.problems.len() == 1 && found.problems[0].is_effect, "{found:?}");
    assert_eq!(found.problems[0].reason, "CertificateExpiring");
}

#[test]
fn failed_volume_backup_is_notified_unless_its_node_is_dead() {
    for (is_ready, expected) in [("True", "VolumeBackupsFailing"), ("Unknown", "NodeNotReady")] {
        let build = || {
            let mut cluster =
                cluster(&json!({"Node//n2": {"conditions": [condition("Ready", is_ready)]}}));
            let message = r#"the pre-backup hook of pod a/b failed: exit code 1: "hunter2""#;
            let checks =
                json!([{"name": "volume backups", "state": "Degraded", "message": message}]);
            cluster.add(
                "BackupReport.ironclad.io//cluster",
                json!({"status": {"checkTime": ago(9), "checks": checks}}),
            );

            let spec = json!({"claimRef": {"namespace": "shop", "name": "db"}});
            cluster.add(
                "PersistentVolume//pv",
                json!({"metadata": {"labels": {"ironclad.io/node": "n2"}}, "spec": spec}),
            );
            cluster.add(
                "PersistentVolumeClaim/shop/db",
                json!({"spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}}),
            );
            cluster.add(
                "RecoveryPoint.ironclad.io/shop/a",
                json!({"status": {"volumes": [{"volumeName": "pv", "state": "Failed"}]}}),
            );
            cluster
        };

        let causes = scan(build, "").cluster_problems;
        assert_eq!(Vec::from_iter(causes.iter().map(|cause| &*cause.reason)), [expected]);
        assert!(!causes[0].cause.contains("hunter2"), "{causes:?}");
        assert_eq!(scan(build, "shop").problems[0].is_effect, is_ready == "Unknown");
    }
}

#[test]
fn old_failure_on_one_host_is_over_once_another_serves_the_route() {
    for (age, expected) in [(0, 1), (60, 0)] {
        let build = || {
            let mut cluster = with_failure("ServerError", 500, age);
            let mut other_host = cluster.traffic[0].clone();
            other_host.failure = None;
            other_host.requests = 9;
            cluster.traffic.push(other_host);
            cluster
        };
        assert_eq!(scan(build, "shop").problems.len(), expected);
    }
}
