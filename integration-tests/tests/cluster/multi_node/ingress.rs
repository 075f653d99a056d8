//! The Ingress controller on a selected worker, and behind a NetworkPolicy.

use anyhow::{Context as _, ensure};
use client::client::Scope;
use integration_tests::Cluster;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, Secret, Service};
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};
use serde_json::{Value, json};
use testkit::wait::eventually;

use super::{JoinedHost, NEAR, REQUESTS, add_host, join_command};
use crate::controllers::daemonset_statefulset::workload;

const LABEL: &str = "node-restriction.kubernetes.io/ingress";

/// The password is `secret`.
const USERS: &str = "ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=";

pub(super) async fn worker_serves_while_it_is_selected() -> anyhow::Result<()> {
    let near = add_host(NEAR)?;
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let near = JoinedHost::new("near", near, &join_command(&cluster)?)?;

    watcher.create::<DaemonSet>(workload("web", &Value::Null)).await?;
    let ports = json!([{"port": 80, "targetPort": 8080}]);
    watcher.create::<Service>(json!({"metadata": {"namespace": "default", "name": "web"}, "spec": {"selector": {"app": "web"}, "ports": ports}})).await?;
    for name in ["users", "unrelated"] {
        watcher
            .create::<Secret>(
                json!({"metadata": {"namespace": "default", "name": name}, "stringData": {"auth": USERS, "token": "t"}}),
            )
            .await?;
    }
    let annotations = json!({"nginx.ingress.kubernetes.io/auth-type": "basic", "nginx.ingress.kubernetes.io/auth-secret": "users"});
    let spec = json!({"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}});
    watcher
        .create::<Ingress>(
            json!({"metadata": {"namespace": "default", "name": "web", "annotations": annotations}, "spec": spec}),
        )
        .await?;

    let controller = json!({
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},
        "podSelector": {"matchLabels": {"app.kubernetes.io/name": "ironclad-ingress"}},
    });
    let spec = json!({"podSelector": {}, "ingress": [{"from": [controller]}]});
    watcher
        .create::<NetworkPolicy>(
            json!({"metadata": {"namespace": "default", "name": "only-ingress"}, "spec": spec}),
        )
        .await?;
    watcher.wait_for_ready_pods("web", 2).await?;

    let site = |last_octet: u8| format!("http://ann:secret@{}.{last_octet}", NEAR.1);
    let reaches_both_pods = async |last_octet| {
        let pods = near.responding_pods(&site(last_octet))?;
        ensure!(pods.len() == 2, "{REQUESTS} requests reached only {pods:?}");
        Ok(())
    };
    eventually("the control-plane host serves", async || reaches_both_pods(1).await).await?;

    // What the worker's own certificate can read.
    let pki = near.dir.path().join("pki");
    let read = |path: &str| {
        let [ca, cert, key] =
            ["ca.crt", "proxy.crt", "proxy.key"].map(|file| pki.join(file).display().to_string());
        let url = format!("https://{}.1:6443{path}", NEAR.1);
        near.host.run("curl", &["-fsS", "--cacert", &ca, "--cert", &cert, "--key", &key, &url])
    };
    let copies =
        "/api/v1/namespaces/kube-system/secrets?fieldSelector=type%3Dironclad.io%2Fingress";
    let is_unselected = async || {
        ensure!(near.responding_pods(&site(2)).is_err(), "the worker serves");
        ensure!(read(copies).is_err(), "the worker can read the copies");
        let scope = Scope { fields: "type=ironclad.io/ingress".to_owned(), ..Scope::default() };
        let (stored, _) = watcher.client.list::<Secret>(&scope).await?;
        let mut keys = stored.iter().flat_map(|secret| secret.data.iter().flatten());
        ensure!(keys.all(|(key, _)| key != "auth"), "there are copies");
        Ok(())
    };
    let select = async |value: Value| {
        let patch = client::Patch::Merge(json!({"metadata": {"labels": {LABEL: value}}}));
        watcher.client.patch::<Node>("", "near", patch).await
    };
    is_unselected().await?;

    for _ in 0..2 {
        select("true".into()).await?;
        eventually("the worker serves", async || reaches_both_pods(2).await).await?;
        let status = cluster.run_cli(&["get", "ingress", "web", "-o", "jsonpath={.status}"])?;
        ensure!(status.contains(&format!("{}.2", NEAR.1)), "{status}");

        let list: Value = serde_json::from_str(&read(copies)?)?;
        let items = list["items"].as_array().context("no items")?;
        let mut keys = Vec::from_iter(
            items.iter().filter_map(|item| item["data"].as_object()).flat_map(|data| data.keys()),
        );
        keys.sort();
        ensure!(keys == ["auth", "claims.json", "state.json"], "{list}");
        for path in
            ["/api/v1/namespaces/kube-system/secrets", "/api/v1/namespaces/default/secrets/users"]
        {
            ensure!(read(path).is_err(), "the worker can read {path}");
        }

        select(Value::Null).await?;
        eventually("the worker stops serving", is_unselected).await?;
    }

    let report = cluster.run_cli(&["ingress", "check-nginx"])?;
    ensure!(report.contains("No differences found"), "{report}");
    let metadata = json!({"namespace": "default", "name": "old", "annotations": {"nginx.ingress.kubernetes.io/server-snippet": "deny all;"}});
    watcher.create::<Ingress>(json!({"metadata": metadata, "spec": {"ingressClassName": "nginx", "rules": [{"host": "old"}]}})).await?;
    let error =
        cluster.run_cli(&["ingress", "check-nginx"]).err().context("no difference is reported")?;
    ensure!(format!("{error:#}").contains("1 of 2 Ingresses"), "{error:#}");

    // An auth-url needs a rule.
    let with_path = |namespace: &str, name: &str, path: &str| {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let paths = json!([{"pathType": "Prefix", "path": path, "backend": backend}]);
        json!({
            "metadata": {"namespace": namespace, "name": name},
            "spec": {"ingressClassName": "nginx", "rules": [{"host": "app", "http": {"paths": paths}}]},
        })
    };
    let mut private = with_path("kube-public", "private", "/");
    private["metadata"]["annotations"] =
        json!({"nginx.ingress.kubernetes.io/auth-url": "https://$host/oauth2/auth"});
    watcher.create::<Ingress>(private).await?;
    let check = || cluster.run_cli(&["ingress", "check-nginx", "-n", "kube-public"]);
    let error = check().err().context("the missing rule is not noticed")?;
    ensure!(format!("{error:#}").contains("1 of 1 Ingresses"), "{error:#}");
    watcher.create::<Ingress>(with_path("kube-public", "login", "/oauth2")).await?;
    check()?;
    Ok(())
}
