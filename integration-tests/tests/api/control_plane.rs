//! The single-process control plane: Deployments, durability across SIGKILL, bootstrap tokens and
//! ServiceCIDRs.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // Test code.

use std::time::Duration;

use anyhow::ensure;
use client::client::{DeleteOptions, Scope};
use client::{Client, Patch};
use integration_tests::Cluster;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod, Secret, Service, ServiceAccount};
use k8s_openapi::api::networking::v1::ServiceCIDR;
use serde_json::json;
use testkit::wait::eventually_within;

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

async fn pods(client: &Client) -> Vec<Pod> {
    let scope = Scope { namespace: "default".into(), ..Scope::default() };
    client.list::<Pod>(&scope).await.map(|(pods, _)| pods).unwrap_or_default()
}

/// Returns the pods of the `default` namespace if there are exactly `count`.
async fn expect_pods(client: &Client, count: usize) -> anyhow::Result<Vec<Pod>> {
    let pods = pods(client).await;
    ensure!(pods.len() == count, "{} pods", pods.len());
    Ok(pods)
}

fn deployment(replicas: i32) -> Deployment {
    serde_json::from_value(json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "c", "image": "web:1"}]}
            }
        }
    }))
    .unwrap()
}

#[tokio::test]
async fn deployment_and_acknowledged_writes_survive_sigkill() {
    let cluster = Cluster::new().unwrap();
    cluster.up().unwrap();
    let client = cluster.client().unwrap();
    eventually_within(WAIT_TIMEOUT, "the default service account", async || {
        Ok(client.get::<ServiceAccount>("default", "default").await?)
    })
    .await
    .unwrap();
    client.create(&deployment(3)).await.unwrap();
    let first =
        eventually_within(WAIT_TIMEOUT, "three pods", async || expect_pods(&client, 3).await)
            .await
            .unwrap();

    // Kill the process during writes. Every acknowledged write must survive.
    let writer = {
        let client = client.clone();
        tokio::task::spawn(async move {
            let mut acknowledged = 0;
            loop {
                let mut map = ConfigMap::default();
                map.metadata.name = Some(format!("write-{acknowledged}"));
                map.metadata.namespace = Some("default".into());

                if client.create(&map).await.is_err() {
                    return acknowledged;
                }

                acknowledged += 1;
            }
        })
    };
    tokio::time::sleep(Duration::from_millis(300)).await;
    cluster.kill().unwrap();
    let acknowledged = writer.await.unwrap();
    assert!(acknowledged > 0);

    // After a restart, the writes are present and the pods have not been recreated.
    cluster.up().unwrap();
    let client = cluster.client().unwrap();
    for index in 0..acknowledged {
        client.get::<ConfigMap>("default", &format!("write-{index}")).await.unwrap();
    }
    let uids = |pods: &[Pod]| -> Vec<Option<String>> {
        pods.iter().map(|p| p.metadata.uid.clone()).collect()
    };
    assert_eq!(uids(&pods(&client).await), uids(&first));

    // The controllers still work: scale down, then garbage-collect.
    let patch = client::Patch::Merge(json!({"spec": {"replicas": 1}}));
    client.patch::<Deployment>("default", "web", patch).await.unwrap();
    eventually_within(WAIT_TIMEOUT, "one pod", async || expect_pods(&client, 1).await)
        .await
        .unwrap();
    let options = client::client::DeleteOptions::default();
    client.delete::<Deployment>("default", "web", options).await.unwrap();
    eventually_within(WAIT_TIMEOUT, "no pod", async || expect_pods(&client, 0).await)
        .await
        .unwrap();
}

fn token(id: &str, expiration: &str) -> Secret {
    serde_json::from_value(json!({
        "metadata": {"name": format!("bootstrap-token-{id}"), "namespace": "kube-system"},
        "type": "bootstrap.kubernetes.io/token",
        "stringData": {
            "token-id": id, "token-secret": "0123456789abcdef", "expiration": expiration,
            "usage-bootstrap-signing": "true"
        }
    }))
    .unwrap()
}

/// `cluster-info` carries one signature per unexpired bootstrap token, as `kubeadm join` expects.
#[tokio::test]
async fn bootstrap_tokens_sign_until_they_expire() {
    let cluster = Cluster::new().unwrap();
    cluster.up().unwrap();

    let client = cluster.client().unwrap();

    // Replace the published kubeconfig with a text whose signature is known.
    let info = json!({
        "data": {"kubeconfig": "apiVersion: v1\n", "jws-kubeconfig-000000": "of a token that is gone"}
    });

    eventually_within(WAIT_TIMEOUT, "cluster-info exists", async || {
        let change = Patch::Merge(info.clone());
        Ok(client.patch::<ConfigMap>("kube-public", "cluster-info", change).await?)
    })
    .await
    .unwrap();

    // One token never expires and the other expires in four seconds.
    let expiration = jiff::Timestamp::now() + Duration::from_secs(4);
    client.create(&token("abcdef", "")).await.unwrap();
    client.create(&token("ghijkl", &expiration.to_string())).await.unwrap();

    let signed_by = async || {
        let info = client.get::<ConfigMap>("kube-public", "cluster-info").await.ok()?;
        let names = info.data?.into_keys();
        Some(names.filter_map(|k| k.strip_prefix("jws-kubeconfig-").map(str::to_owned)).collect())
    };

    let has_signers = async |wanted: &[&str]| {
        let found: Option<Vec<String>> = signed_by().await;
        ensure!(found.as_ref().is_some_and(|ids| *ids == wanted), "signed by {found:?}");
        Ok(())
    };
    eventually_within(WAIT_TIMEOUT, "both sign", async || has_signers(&["abcdef", "ghijkl"]).await)
        .await
        .unwrap();

    eventually_within(WAIT_TIMEOUT, "the one that expires is deleted", async || {
        let result = client.get::<Secret>("kube-system", "bootstrap-token-ghijkl").await;
        ensure!(result.as_ref().is_err_and(client::Error::is_not_found), "{result:?}");
        Ok(())
    })
    .await
    .unwrap();

    eventually_within(WAIT_TIMEOUT, "its signature too", async || has_signers(&["abcdef"]).await)
        .await
        .unwrap();
    let info = client.get::<ConfigMap>("kube-public", "cluster-info").await.unwrap();
    let jws = &info.data.unwrap()["jws-kubeconfig-abcdef"];
    let wanted =
        "eyJhbGciOiJIUzI1NiIsImtpZCI6ImFiY2RlZiJ9..K1chermAQEq0rdqy-ehj0VDfmA_ytv8Wzh9g26FldrE";
    assert_eq!(jws, wanted);
}

/// Returns the status and reason of a ServiceCIDR's `Ready` condition.
async fn readiness(client: &Client, name: &str) -> Option<(String, String)> {
    let cidr = client.get::<ServiceCIDR>("", name).await.ok()?;
    let ready = cidr.status?.conditions?.into_iter().find(|c| c.type_ == "Ready")?;
    Some((ready.status, ready.reason))
}

#[tokio::test]
async fn services_allocate_from_added_service_cidrs() {
    let cluster = Cluster::new().unwrap();
    cluster.up().unwrap();
    let client = cluster.client().unwrap();
    let has_condition = async |name: &str, status: &str, reason: &str| {
        let found = readiness(&client, name).await;
        ensure!(found == Some((status.to_owned(), reason.to_owned())), "{found:?}");
        Ok(())
    };
    eventually_within(WAIT_TIMEOUT, "the default ServiceCIDR is ready", async || {
        has_condition("kubernetes", "True", "").await
    })
    .await
    .unwrap();
    let service = || -> Service {
        serde_json::from_value(json!({
            "metadata": {"name": "web", "namespace": "default"},
            "spec": {"clusterIP": "10.200.0.5", "ports": [{"port": 80}]}
        }))
        .unwrap()
    };
    // An address outside every ServiceCIDR is rejected until a CIDR covers it.
    let refused = client.create(&service()).await.unwrap_err();
    assert!(refused.to_string().contains("does not match the current range"), "{refused}");
    let service_cidr: ServiceCIDR = serde_json::from_value(
        json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["10.200.0.0/28"]}}),
    )
    .unwrap();
    client.create(&service_cidr).await.unwrap();
    eventually_within(WAIT_TIMEOUT, "the new ServiceCIDR is ready", async || {
        has_condition("more", "True", "").await
    })
    .await
    .unwrap();
    client.create(&service()).await.unwrap();

    // A deleted ServiceCIDR remains until its last Service is deleted.
    client.delete::<ServiceCIDR>("", "more", DeleteOptions::default()).await.unwrap();
    eventually_within(WAIT_TIMEOUT, "the ServiceCIDR is terminating while in use", async || {
        has_condition("more", "False", "Terminating").await
    })
    .await
    .unwrap();
    client.delete::<Service>("default", "web", DeleteOptions::default()).await.unwrap();
    eventually_within(WAIT_TIMEOUT, "the object is deleted", async || {
        let result = client.get::<ServiceCIDR>("", "more").await;
        ensure!(result.as_ref().is_err_and(client::Error::is_not_found), "{result:?}");
        Ok(())
    })
    .await
    .unwrap();
    assert!(client.create(&service()).await.is_err());
}

#[tokio::test]
async fn last_node_becomes_unknown_while_a_leader_renews_its_lease() {
    let grace_period = ["--set", "controller-manager.node_monitor_grace_period_s=10"];
    let cluster = Cluster::new().unwrap().with_args(&grace_period);
    cluster.up().unwrap();
    let client = cluster.client().unwrap();

    let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    let node = json!({"metadata": {"name": "silent"}, "status": ready});
    client.create::<Node>(&serde_json::from_value(node).unwrap()).await.unwrap();

    // The default grace period would take longer than this.
    for second in 0..40 {
        let lease =
            json!({"metadata": {"name": format!("leader-{second}"), "namespace": "default"}});
        client.create::<Lease>(&serde_json::from_value(lease).unwrap()).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;

        let node = client.get::<Node>("", "silent").await.unwrap();
        let conditions = node.status.and_then(|status| status.conditions).unwrap_or_default();
        if conditions.iter().any(|c| c.type_ == "Ready" && c.status == "Unknown") {
            return;
        }
    }

    panic!("the node is still Ready");
}

/// `ironclad delete` relies on the UID to tell the deleted object from a recreated one.
#[tokio::test]
async fn grpc_delete_returns_the_uid_of_the_deleted_object() {
    let cluster = Cluster::new().unwrap();
    cluster.up().unwrap();
    let client = cluster.client().unwrap();

    let created = client.create(&deployment(0)).await.unwrap();
    let kind = client::Kind::of::<Deployment>();
    let key = client::Key::from_meta(&created.metadata);
    let deleted = client.delete_raw(&kind, &key, DeleteOptions::default()).await.unwrap();

    assert_eq!(Some(deleted.uid), created.metadata.uid);
}

/// This much data is compressed in the watch cache and in the store's snapshots.
#[tokio::test]
async fn compressed_objects_survive_sigkill() {
    let cluster = Cluster::new().unwrap().with_args(&["--set", "store.snapshot_entries=1"]);
    cluster.up().unwrap();
    let client = cluster.client().unwrap();

    let has_compressed_snapshot = || {
        let files = cluster.dir().join("store/snapshots").read_dir().unwrap().flatten();
        files.filter(|file| file.path().extension().is_some()).any(|file| {
            std::fs::read(file.path()).is_ok_and(|bytes| bytes.starts_with(b"ICSNP\n\x04"))
        })
    };

    let mut created = Vec::new();
    while !has_compressed_snapshot() {
        assert!(created.len() < 200, "no compressed snapshot was written");

        let name = format!("large-{:03}", created.len());
        let config_map: ConfigMap = serde_json::from_value(json!({
            "metadata": {"namespace": "default", "name": name, "labels": {"size": "large"}},
            "data": {"value": name.repeat(100_000)},
        }))
        .unwrap();
        created.push(client.create(&config_map).await.unwrap().data);
    }

    cluster.kill().unwrap();
    cluster.up().unwrap();

    let scope = Scope { labels: "size=large".into(), ..Scope::default() };
    let (listed, _) = cluster.client().unwrap().list::<ConfigMap>(&scope).await.unwrap();
    assert!(listed.into_iter().map(|config_map| config_map.data).eq(created));
}
