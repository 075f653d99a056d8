//! What a scan records, from the reports of the hosts and of the edge.

use std::time::Duration;

use diagnosis::{GroupKind, Health, Scan};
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
fn scan_holds_until_a_grace_period_ends() {
    for (ingress_age, valid_for) in [(20, Duration::from_secs(40)), (60, Duration::MAX)] {
        let build = || {
            let mut cluster = cluster(&json!({}));
            let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
            let metadata = json!({"creationTimestamp": ago(ingress_age)});
            let without_address =
                json!({"metadata": metadata, "spec": {"defaultBackend": backend}});
            cluster.add("Ingress.networking.k8s.io/shop/new", without_address);
            cluster
        };
        assert_eq!(scan(build, "shop").valid_for, valid_for, "{ingress_age}");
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
        (json!({"Host//n2": failing("DiskResponsive")}), "slow disk"),
        (json!({"Node//n2": unknown, "Host//n2": failing("DiskResponsive")}), "slow disk"),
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
fn full_disk_of_a_store_member_is_one_problem() {
    for ready in ["True", "Unknown"] {
        let ready = condition("Ready", ready);
        let changes = json!({
            "Node//n2": {"conditions": [ready, condition("DiskPressure", "True")]},
            "Host//n2": {
                "conditions": [ready, condition("DiskSpaceAvailable", "False")],
                "daemons": [{"name": "store", "state": "Degraded"}],
            },
        });

        let found = scan(|| cluster(&changes), "").cluster_problems;
        let [problem] = &found[..] else { panic!("{found:?}") };
        assert!(problem.cause.contains("\"n2\" is running out of disk space"), "{found:?}");
        assert!(problem.cause.contains("2 of 3"), "{found:?}");
    }
}

/// Returns a site whose database is on the dead node `n2`. As in a Compose project, its Service
/// sets `publishNotReadyAddresses`, so the endpoint stays `ready`.
fn with_database_on_dead_node() -> FakeCluster {
    const LOG: &str = "connection to server at \"db\" (10.96.0.7), port 5432 failed: timeout expired\n\
        GET / 500\n";

    let unknown = json!({"conditions": [condition("Ready", "Unknown")]});
    let mut cluster = FakeCluster {
        objects: cluster(&json!({"Node//n2": unknown, "Host//n2": unknown})).objects,
        log: Some(LOG.repeat(3).leak()),
        ..with_failure("ServerError", 500, 0)
    };

    let mut database = pod(json!({"state": {"running": {"startedAt": ago(900)}}}));
    database["metadata"]["labels"] = json!({"app": "db"});
    database["spec"]["nodeName"] = json!("n2");
    let service = json!({"spec": {
        "clusterIP": "10.96.0.7", "selector": {"app": "db"}, "ports": [{"port": 5432}],
        "publishNotReadyAddresses": true,
    }});
    let slice = json!({
        "metadata": {"labels": {"kubernetes.io/service-name": "db"}},
        "ports": [{"port": 5432}],
        "endpoints": [{"addresses": ["10.1.0.3"], "conditions": {"ready": true, "serving": false}}],
    });

    cluster.add("Pod/shop/db-0", database);
    cluster.add("Service/shop/db", service);
    cluster.add("EndpointSlice.discovery.k8s.io/shop/db", slice);
    cluster
}

#[test]
fn service_that_publishes_only_unready_pods_is_failing() {
    let service = GroupKind::new("", "Service").named("shop", "db");
    let result = diagnosis::diagnose(&with_database_on_dead_node(), &service, NOW).result;

    assert_eq!((result.health, &*result.summary), (Health::Failing, "no ready endpoints"));
}

#[test]
fn site_that_fails_for_lack_of_its_database_is_not_blamed() {
    let found = scan(with_database_on_dead_node, "shop");

    let [cause] = &found.cluster_problems[..] else { panic!("{found:?}") };
    assert_eq!(cause.reason, "NodeNotReady");
    assert!(cause.affected.iter().any(|object| object.kind == "Ingress"), "{cause:?}");

    let [effect] = &found.problems[..] else { panic!("{found:?}") };
    assert_eq!(effect.reason, "HostProblem");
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
        ("ServerError", 503, 300, &["ServerErrors"]),
        ("ServerError", 503, 390, &[]),
        ("Truncated", 200, 0, &["ResponsesTruncated"]),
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

fn add_site_with_expired_certificate(cluster: &mut FakeCluster, name: &str) {
    let certificate = k8s_openapi::ByteString(include_bytes!("expired.crt").to_vec());
    cluster.add(
        &format!("Secret/shop/{name}-tls"),
        json!({"data": {"tls.crt": certificate, "tls.key": ""}}),
    );

    let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    let ingress =
        json!({"spec": {"tls": [{"secretName": format!("{name}-tls")}]}, "status": status});
    cluster.add(&format!("Ingress.networking.k8s.io/shop/{name}"), ingress);

    let event = json!({"involvedObject": {"uid": name}, "type": "Warning", "reason": "CertificateExpiring"});
    cluster.add(&format!("Event/shop/{name}-warning"), event);
}

#[test]
fn cause_in_a_secret_is_recorded_only_for_administrators() {
    let build = || {
        let mut cluster = cluster(&json!({}));
        add_site_with_expired_certificate(&mut cluster, "site");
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
    for (age, success_age, expected) in [(9, 0, 1), (60, 0, 0), (60, 90, 1)] {
        let build = || {
            let mut cluster = with_failure("ServerError", 500, age);
            let mut other_host = cluster.traffic[0].clone();
            other_host.failure = None;
            other_host.last_success_time = serde_json::from_value(json!(ago(success_age))).unwrap();
            cluster.traffic.push(other_host);
            cluster
        };
        assert_eq!(scan(build, "shop").problems.len(), expected);
    }
}

#[test]
fn problem_of_a_site_outlasts_the_hosts_reports_until_a_request_succeeds() {
    for (kind, status) in [("ServerError", 500), ("ServerError", 503), ("Rejected", 404)] {
        let mut spec = json!(scan(|| with_failure(kind, status, 0), "shop").problems[0]);
        spec["failingRoute"]["failure"]["lastTime"] = json!(ago(350));
        let route = &spec["failingRoute"]["route"];

        for (reports, expected) in [
            (json!([]), 1),
            (json!([{"route": route, "requests": 9}]), 1),
            (json!([{"route": route, "requests": 9, "lastSuccessTime": ago(360)}]), 1),
            (json!([{"route": route, "requests": 9, "lastSuccessTime": ago(5)}]), 0),
        ] {
            let build = || {
                let mut cluster = cluster(&json!({}));
                cluster.add("Problem.ironclad.io/shop/web", json!({"spec": spec}));
                cluster.traffic = serde_json::from_value(reports.clone()).unwrap();
                cluster
            };
            assert_eq!(scan(build, "shop").problems.len(), expected, "{status} {reports}");
        }
    }
}

#[test]
fn failure_of_one_service_ends_only_with_its_own_success_or_its_removal() {
    let mut spec = json!(scan(|| with_failure("ServerError", 500, 0), "shop").problems[0]);
    spec["failingRoute"]["failure"]["lastTime"] = json!(ago(350));

    for (failing, working, expected) in
        [("web", "assets", 1), ("web", "web", 0), ("removed", "web", 0)]
    {
        spec["failingRoute"]["failure"]["service"] = json!(failing);
        let reports = json!([{
            "route": spec["failingRoute"]["route"], "requests": 9,
            "lastSuccessTime": ago(5), "serviceSuccessTimes": {working: ago(5)},
        }]);
        let build = || {
            let mut cluster = cluster(&json!({}));
            cluster.add("Problem.ironclad.io/shop/web", json!({"spec": spec}));
            cluster.traffic = serde_json::from_value(reports.clone()).unwrap();
            cluster
        };
        assert_eq!(scan(build, "shop").problems.len(), expected, "{failing} {working}");
    }
}

#[test]
fn fault_of_another_service_does_not_end_a_failure() {
    let mut spec = json!(scan(|| with_failure("ServerError", 500, 0), "shop").problems[0]);
    spec["failingRoute"]["failure"]["service"] = json!("web");

    let build = || {
        let backend = |name| json!({"service": {"name": name, "port": {"number": 80}}});
        let path = json!({"path": "/assets", "pathType": "Prefix", "backend": backend("missing")});
        let ingress = json!({
            "spec": {"defaultBackend": backend("web"), "rules": [{"http": {"paths": [path]}}]},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}},
        });

        let mut cluster = with_failure("ServerError", 503, 0);
        cluster.objects.retain(|(object, _)| object.kind.kind != "Ingress");
        cluster.add("Ingress.networking.k8s.io/shop/web", ingress);
        cluster.add("Problem.ironclad.io/shop/web", json!({"spec": spec}));
        cluster
    };

    let mut reasons =
        Vec::from_iter(scan(build, "shop").problems.into_iter().map(|problem| problem.reason));
    reasons.sort();
    assert_eq!(reasons, ["ServerErrors", "ServiceNotFound"]);
}

#[test]
fn new_pods_do_not_end_rejections_while_visitors_have_no_success() {
    let mut spec = json!(scan(|| with_failure("Rejected", 403, 0), "shop").problems[0]);
    spec["failingRoute"]["failure"]["lastTime"] = json!("1969-01-01T00:00:00Z");
    let route = &spec["failingRoute"]["route"];

    for (reports, expected) in [
        (json!([]), 0),
        (json!([{"route": route, "requests": 9}]), 1),
        (json!([{"route": route, "requests": 9, "lastSuccessTime": ago(5)}]), 0),
    ] {
        let build = || {
            let mut cluster = cluster(&json!({}));
            cluster.add("Problem.ironclad.io/shop/web", json!({"spec": spec}));
            cluster.traffic = serde_json::from_value(reports.clone()).unwrap();
            cluster
        };
        assert_eq!(scan(build, "shop").problems.len(), expected, "{reports}");
    }
}

#[test]
fn causes_beyond_the_limit_of_a_namespace_are_counted() {
    let build = || {
        let mut cluster = cluster(&json!({}));
        for index in 0..9 {
            add_site_with_expired_certificate(&mut cluster, &format!("site{index}"));
        }
        cluster
    };

    let found = scan(build, "shop").cluster_problems;
    assert_eq!(found.len(), 5);
    assert!(
        found[4].cause.contains("5 more problems") && found[4].affected.len() == 6,
        "{found:?}"
    );
}

#[test]
fn credentials_in_a_logged_url_are_not_recorded() {
    for log in [
        "error: cannot connect to postgres://shop:hunter2@db:5432/shop: connection refused",
        "error: cannot connect to redis://hunter2:1234@cache: connection refused",
        "error: Post \"https://hooks.example/a/hunter2?key=hunter2\": no such host",
        "error: GET https://api.example:8443/hunter2: permission denied",
    ] {
        let build = || FakeCluster {
            log: Some(log),
            ..cluster(&json!({"Pod/shop/web": crashed_pod()["status"]}))
        };
        let found = scan(build, "shop");
        assert!(
            found.problems.len() == 1 && !format!("{found:?}").contains("hunter2"),
            "{found:?}"
        );
    }
}

#[test]
fn broken_backup_target_is_one_problem() {
    for host_backups in ["True", "False"] {
        let build = || {
            let conditions =
                [condition("Ready", "True"), condition("BackupsHealthy", host_backups)];
            let mut cluster = cluster(&json!({"Host//n1": {"conditions": conditions}}));

            let checks = json!([{"name": "volume backups", "state": "Degraded"}]);
            let status = json!({"checkTime": ago(9), "isTargetFailing": true, "checks": checks});
            cluster.add("BackupReport.ironclad.io//cluster", json!({"status": status}));
            cluster
        };

        let causes = scan(build, "").cluster_problems;
        assert_eq!(Vec::from_iter(causes.iter().map(|cause| &*cause.reason)), ["BackupsFailing"]);
    }
}

#[test]
fn published_service_leads_to_the_error_in_its_log() {
    let mut cluster = FakeCluster { log: Some(ERROR_LOG), ..cluster(&json!({})) };
    let spec = json!({"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80}]});
    let service = cluster.add("Service/shop/published", json!({"spec": spec}));

    let findings = diagnosis::diagnose(&cluster, &service, NOW).result.findings;
    assert!(findings.iter().any(|finding| finding.cause.contains("orders")), "{findings:?}");
}

#[test]
fn cron_job_without_its_failed_jobs_is_a_problem() {
    for (succeeded, active, event, expected) in
        [(50, 0, 49, 0), (500, 0, 499, 1), (500, 1, 499, 0), (500, 1, 60, 1)]
    {
        let build = || {
            let mut cluster = FakeCluster::with_node();
            let status = json!({"lastScheduleTime": ago(60), "lastSuccessfulTime": ago(succeeded), "active": vec![json!({}); active]});
            cluster.add(
                "CronJob.batch/shop/report",
                json!({"spec": {"schedule": "@hourly"}, "status": status}),
            );
            cluster.add("Event/shop/deleted", json!({"involvedObject": {"uid": "report"}, "reason": "SuccessfulDelete", "lastTimestamp": ago(event)}));
            cluster
        };
        assert_eq!(scan(build, "shop").problems.len(), expected, "{succeeded} {active} {event}");
    }
}

#[test]
fn slow_start_and_closed_shell_are_no_problem_but_a_waiting_loop_is() {
    let starting = |uptime| {
        let mut pod = pod(json!({"state": {"running": {"startedAt": ago(uptime)}}}));
        pod["spec"]["containers"][0]["readinessProbe"] = json!({"tcpSocket": {"port": 80}});
        pod
    };
    let failed = |has_tty: bool| {
        let mut pod = crashed_pod();
        pod["status"]["phase"] = json!("Failed");
        pod["spec"]["containers"][0]["tty"] = json!(has_tty);
        pod
    };

    let mut waiting = pod(json!({}));
    waiting["spec"]["initContainers"] =
        json!([{"name": "init", "command": ["sh", "-c", "until check; do :; done"]}]);
    waiting["status"]["phase"] = json!("Pending");
    waiting["status"]["initContainerStatuses"] =
        json!([{"name": "init", "state": {"running": {"startedAt": ago(100)}}}]);

    for (pod, expected) in [
        (starting(100), 0),
        (starting(400), 1),
        (failed(true), 0),
        (failed(false), 1),
        (waiting, 1),
    ] {
        let build = || {
            let mut cluster = FakeCluster {
                sockets: Some(Vec::new()),
                log: Some("a\nb\na\nb\n"),
                ..FakeCluster::with_node()
            };
            cluster.add("Pod/shop/a", pod.clone());
            cluster
        };
        assert_eq!(scan(build, "shop").problems.len(), expected, "{pod}");
    }
}

#[test]
fn site_of_a_deleted_namespace_is_a_problem_of_the_cluster() {
    for (namespace, expected) in [("Namespace//shop", 0), ("Namespace//other", 1)] {
        let build = || {
            let mut cluster = with_failure("Rejected", 404, 0);
            cluster.objects.retain(|(object, _)| object.namespace.is_empty());
            cluster.add(namespace, json!({}));
            cluster
        };
        assert_eq!(scan(build, "").cluster_problems.len(), expected, "{namespace}");
    }
}

#[test]
fn cron_job_whose_jobs_vanish_at_once_is_judged_by_their_events() {
    for (reasons, expected) in
        [(["BackoffLimitExceeded", "Completed"], 0), (["Completed", "BackoffLimitExceeded"], 1)]
    {
        let build = || {
            let mut cluster = FakeCluster::with_node();
            let spec = json!({"jobTemplate": {"spec": {"ttlSecondsAfterFinished": 0}}});
            cluster.add(
                "CronJob.batch/shop/report",
                json!({"spec": spec, "status": {"lastScheduleTime": ago(60)}}),
            );
            for (minute, reason) in reasons.iter().enumerate() {
                let event = json!({"involvedObject": {"name": format!("report-{minute}")}, "reason": reason});
                cluster.add(&format!("Event/shop/{minute}"), event);
            }
            cluster
        };
        assert_eq!(scan(build, "shop").problems.len(), expected, "{reasons:?}");
    }
}

#[test]
fn old_failure_stands_while_one_of_its_pods_serves() {
    for (ages, expected) in [(&[900, 5, 5][..], true), (&[5], false), (&[], false)] {
        let build = || {
            let mut cluster = with_failure("ServerError", 500, 300);
            cluster.objects.retain(|(object, _)| object.kind.kind != "Pod");
            let template = json!({"metadata": {"labels": {"app": "web"}}});
            cluster.add(
                "Deployment.apps/shop/web",
                json!({"spec": {"replicas": ages.len(), "template": template}}),
            );

            for (index, age) in ages.iter().enumerate() {
                let mut pod = pod(json!({"ready": true}));
                pod["metadata"] = json!({"labels": {"app": "web"}, "creationTimestamp": ago(*age)});
                cluster.add(&format!("Pod/shop/{index}"), pod);
            }
            cluster
        };

        let found = scan(build, "shop").problems;
        assert_eq!(
            found.iter().any(|problem| problem.reason == "ServerErrors"),
            expected,
            "{ages:?}: {found:?}"
        );
    }
}

#[test]
fn full_disk_is_not_blamed_on_a_change_of_the_node() {
    let conditions = [condition("Ready", "True"), condition("DiskPressure", "True")];
    let build = || FakeCluster {
        updated: Some(diagnosis::GroupKind::new("", "Node").named("", "n2")),
        ..cluster(&json!({"Node//n2": {"conditions": conditions}}))
    };
    assert_eq!(scan(build, "").cluster_problems[0].change, None);
}

#[test]
fn wrong_port_is_the_fault_of_the_ingress_and_not_of_its_labels() {
    for (field, is_blamed) in [
        ("spec.defaultBackend.service.port.number", true),
        ("metadata.annotations.nginx.ingress.kubernetes.io/backend-protocol", true),
        ("metadata.annotations.owner", false),
        ("metadata.labels.team", false),
    ] {
        let mut cluster = FakeCluster { updated_field: Some(field), ..FakeCluster::default() };
        cluster.add("Service/shop/web", json!({"spec": {"ports": [{"port": 80}]}}));
        let backend = json!({"service": {"name": "web", "port": {"number": 81}}});
        let spec = json!({"spec": {"defaultBackend": backend}});
        let ingress = cluster.add("Ingress.networking.k8s.io/shop/web", spec);
        cluster.updated = Some(ingress.clone());

        let findings = diagnosis::diagnose(&cluster, &ingress, NOW).result.findings;
        let finding = findings.iter().find(|finding| finding.reason == "ServicePortNotFound");
        let finding = finding.unwrap();
        assert_eq!(finding.root, ingress);
        assert_eq!(format!("{:?}", finding.fixes).contains("ironclad undo"), is_blamed, "{field}");
    }
}

#[test]
fn mistake_in_a_template_is_not_blamed_on_its_other_fields() {
    for (field, is_blamed) in [
        ("spec.template.spec.containers[c].command", true),
        ("spec.template.spec.containers[c]", true),
        ("spec.template.spec.initContainers", true),
        ("spec.template.spec.containers[c].env[MODE]", false),
        ("spec.template.spec.tolerations", false),
    ] {
        let mut cluster = FakeCluster { updated_field: Some(field), ..FakeCluster::with_node() };
        cluster.updated = Some(cluster.add("StatefulSet.apps/shop/web", json!({})));

        let mut pod = crashed_pod();
        pod["metadata"] = owned_by("apps/v1", "StatefulSet", "web");
        pod["spec"]["containers"][0]["command"] = json!(["sh", "-c", "sleep", "60"]);
        let pod = cluster.add("Pod/shop/web-0", pod);

        let findings = diagnosis::diagnose(&cluster, &pod, NOW).result.findings;
        let finding = findings.iter().find(|finding| finding.reason == "CommandMalformed");
        let fixes = format!("{:?}", finding.unwrap().fixes);
        assert_eq!(fixes.contains("ironclad undo"), is_blamed, "{field}");
    }
}

#[test]
fn errors_right_after_a_host_falls_silent_are_its_problem() {
    for (age, is_effect) in [(15, false), (40, true), (100, false)] {
        let build = || FakeCluster {
            traffic: with_failure("ServerError", 500, 0).traffic,
            ..cluster(&json!({"Host//n2": {"heartbeatTime": ago(age)}}))
        };

        let found = scan(build, "shop");
        assert_eq!(found.problems[0].is_effect, is_effect, "{found:?}");
        assert_eq!(found.cluster_problems.len(), usize::from(is_effect));
    }
}

#[test]
fn service_that_cannot_be_read_is_not_said_to_be_missing() {
    let mut cluster = FakeCluster {
        log: Some("error: cannot connect to db.other:5432: connection refused"),
        forbidden_kinds: vec!["Service"],
        ..FakeCluster::with_node()
    };
    let pod = cluster.add("Pod/shop/a", crashed_pod());

    let finding = &diagnosis::diagnose(&cluster, &pod, NOW).result.findings[0];
    assert!(
        finding.reason == "ConnectionFailed" && !finding.cause.contains("Service"),
        "{finding:?}"
    );
}

#[test]
fn scratch_namespace_of_a_rehearsal_has_no_problems() {
    for (labels, expected) in [(json!({}), 1), (json!({"ironclad.io/rehearsal-of": "live"}), 0)] {
        let build = || {
            let mut cluster = with_failure("ServerError", 500, 5);
            cluster.add("Namespace//shop", json!({"metadata": {"labels": labels}}));
            cluster
        };
        assert_eq!(scan(build, "shop").problems.len(), expected, "{labels}");
    }
}

/// Returns a namespace whose pod has crashed with this log, and has these arguments.
fn with_crash(log: &str, arguments: &[&str]) -> FakeCluster {
    let mut crashed = crashed_pod();
    let container = &mut crashed["spec"]["containers"][0];
    container["args"] = json!(arguments);
    container["securityContext"] = json!({"readOnlyRootFilesystem": true});

    let log = Some(&*log.to_owned().leak());
    let mut cluster = FakeCluster { log, ..FakeCluster::with_node() };
    cluster.add("Pod/shop/web", crashed);
    cluster
}

#[test]
fn word_of_a_log_is_recorded_only_if_the_spec_has_it() {
    for (word, line) in [
        ("half81", r#"error: could not translate host name "half81" to address"#),
        ("zebra.example", "dial tcp: lookup zebra.example: no such host"),
        ("10.20.30.40", "error: cannot connect to 10.20.30.40:5432: connection refused"),
        ("AKIA0123", "Error: key AKIA0123 from the environment variable: a region is required"),
        ("SECRET_KEY", "KeyError: 'SECRET_KEY'"),
        ("tok_live_51", "Error: open /tmp/tok_live_51/a.json: read-only file system"),
        ("zebra", "error: /zebra/a: permission denied"),
    ] {
        let line_without_spec = || with_crash(line, &[]);
        let shown = diagnosis::list_problems(&line_without_spec(), "shop", NOW).result;
        assert!(shown[0].cause.contains(word), "{shown:?}");

        let recorded = format!("{:?}", scan(line_without_spec, "shop"));
        assert!(recorded.contains("(hidden)") && !recorded.contains(word), "{recorded}");

        let recorded = scan(|| with_crash(line, &[line]), "shop");
        assert!(recorded.problems[0].cause.contains(word), "{recorded:?}");
    }
}

#[test]
fn termination_message_is_not_recorded() {
    let build = || {
        let exit = json!({"exitCode": 128, "reason": "StartError", "message": "invalid A=hunter2"});
        cluster(&json!({"Pod/shop/web": pod(json!({"state": {"terminated": exit}}))["status"]}))
    };

    let found = scan(build, "shop");
    assert!(found.problems.len() == 1 && !format!("{found:?}").contains("hunter2"), "{found:?}");
}

#[test]
fn write_that_keeps_being_rejected_is_a_problem_of_its_object() {
    for (event_namespace, uid, last_seen, expected) in [
        ("shop", "web", 10, 1),
        ("shop", "web", 500, 0),
        ("shop", "old", 10, 0),
        ("a", "web", 10, 0),
    ] {
        let build = || {
            let mut cluster = cluster(&json!({}));
            let object = json!({"apiVersion": "v1", "kind": "Pod", "namespace": "shop", "name": "web", "uid": uid});
            let event = json!({
                "involvedObject": object, "action": "update pods/status", "message": "detail",
                "firstTimestamp": ago(600), "lastTimestamp": ago(last_seen),
            });
            cluster.add(&format!("Event/{event_namespace}/rejected-write.1"), event);
            cluster
        };

        let pod = GroupKind::new("", "Pod").named("shop", "web");
        assert_eq!(diagnosis::diagnose(&build(), &pod, NOW).result.findings.len(), expected);
        assert_eq!(diagnosis::list_problems(&build(), "", NOW).result.len(), expected);
        assert_eq!(scan(build, "shop").problems.len(), expected);
    }
}

#[test]
fn published_port_is_reported_as_not_checked() {
    for (type_, expected) in [("ClusterIP", false), ("LoadBalancer", true), ("NodePort", true)] {
        let mut cluster = cluster(&json!({}));
        let spec = json!({"type": type_, "selector": {"app": "web"}, "ports": [{"port": 8080}]});
        let service = cluster.add("Service/shop/public", json!({"spec": spec}));
        let pod = GroupKind::new("", "Pod").named("shop", "web");

        for unchecked in [
            diagnosis::list_problems(&cluster, "", NOW).unchecked,
            diagnosis::diagnose(&cluster, &service, NOW).unchecked,
            diagnosis::diagnose(&cluster, &pod, NOW).unchecked,
        ] {
            let is_named =
                unchecked.iter().any(|line| line.contains("8080 of Service shop/public"));
            assert_eq!(is_named, expected, "{type_}: {unchecked:?}");
        }
    }
}

#[test]
fn deleted_claim_is_not_blamed_on_another_change() {
    let mut cluster = FakeCluster::with_node();
    let mut user = pod(json!({"ready": true}));
    user["spec"]["volumes"] =
        json!([{"name": "a", "persistentVolumeClaim": {"claimName": "data"}}]);
    cluster.add("Pod/shop/db", user);

    let metadata =
        json!({"deletionTimestamp": ago(30), "finalizers": ["kubernetes.io/pvc-protection"]});
    let claim = cluster.add("PersistentVolumeClaim/shop/data", json!({"metadata": metadata}));
    cluster.updated = Some(claim.clone());

    let findings = diagnosis::diagnose(&cluster, &claim, NOW).result.findings;
    assert_eq!(findings[0].reason, "StillInUse");
    assert!(!format!("{findings:?}").contains("ironclad undo"), "{findings:?}");
}
