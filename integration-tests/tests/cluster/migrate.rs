//! `ironclad migrate`, and an API server on Kubernetes' own etcd, against a real kube-apiserver.

mod source;

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context as _, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use integration_tests::host::Trial;
use integration_tests::{Cluster, binary_path, etcd, expect_error, host};
use serde_json::Value;

use source::{ETCD_URL, Source, kubernetes_binary};
use testkit::wait::eventually;

const OBJECTS: &str = include_str!("migrate/objects.yaml");
const WIDGET: &str =
    "apiVersion: example.com/v1\nkind: Widget\nmetadata: {name: w, namespace: shop}\nspec: {}";

const ENCRYPTION_CONFIG: &str = "
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- resources: [secrets]
  providers:
  - aescbc: {keys: [{name: key1, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}
  - identity: {}
";

/// The workloads and what they create.
const WORKLOADS: &str = "deployments,daemonsets,statefulsets,replicasets,controllerrevisions,pods";

/// The other resources that must be the same after the migration.
const OTHER_RESOURCES: &str = "nodes,namespaces,serviceaccounts,secrets,configmaps,services,\
    endpoints,endpointslices,persistentvolumes,persistentvolumeclaims,cronjobs,ingresses,\
    networkpolicies,poddisruptionbudgets,horizontalpodautoscalers,resourcequotas,\
    volumeattributesclasses,deviceclasses,resourceclaimtemplates,validatingadmissionpolicies,\
    ipaddresses,servicecidrs,priorityclasses,flowschemas,events,crds,widgets";

pub(crate) fn trials() -> Vec<Trial> {
    let mut missing = host::missing_prerequisites();
    missing.extend(host::missing_kubectl());
    missing.extend((!etcd::is_installed()).then_some("etcd"));
    missing.extend((!kubernetes_binary("kube-apiserver").exists()).then_some("kube-apiserver"));

    host::trials_unless_missing(
        &missing,
        vec![("root_migrate_copies_a_kubeadm_cluster", || {
            host::block_on(copies_a_kubeadm_cluster())
        })],
    )
}

/// Runs `ironclad migrate`, checks whether it succeeds, and returns its output.
fn migrate(
    source: &Source,
    target: &Cluster,
    flags: &str,
    succeeds: bool,
) -> anyhow::Result<String> {
    let line =
        source.expand(&format!("migrate --from-etcd {ETCD_URL} --pki @/pki {flags} --data-dir"));
    let mut command = Command::new(binary_path("ironclad")?);
    let output = command.args(line.split_whitespace()).arg(target.dir()).output()?;

    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.success() == succeeds, "{line}: {}\n{text}", output.status);
    Ok(text)
}

fn expect_all(text: &str, expected: &[&str]) -> anyhow::Result<()> {
    for part in expected {
        ensure!(text.contains(part), "no {part:?} in:\n{text}");
    }
    Ok(())
}

/// Returns the objects in the namespace `shop` and the cluster-scoped ones, by kind and name.
fn objects(source: &Source, resources: &str) -> anyhow::Result<BTreeMap<String, Value>> {
    let line = format!("get {resources} -n shop -o json --show-managed-fields");
    let list: Value = serde_json::from_str(&source.kubectl("admin", &line)?)?;

    let items = list["items"].as_array().into_iter().flatten();
    let name = |item: &Value| format!("{} {}", item["kind"], item["metadata"]["name"]);
    Ok(items.map(|item| (name(item), with_newer_defaults(item.clone()))).collect())
}

/// Sets what Kubernetes 1.37 defaults, and the older release of the source does not.
fn with_newer_defaults(mut object: Value) -> Value {
    if let Some(Value::Object(rolling)) = object.pointer_mut("/spec/updateStrategy/rollingUpdate") {
        rolling.entry("maxUnavailable").or_insert(1.into());
    }
    object
}

/// Returns the UID and the spec or data of the workloads and what they have created.
fn workload_identities(source: &Source) -> anyhow::Result<BTreeMap<String, [Value; 4]>> {
    let identity = |object: &Value| {
        let metadata = &object["metadata"];
        [&metadata["uid"], &metadata["deletionTimestamp"], &object["spec"], &object["data"]]
            .map(Value::clone)
    };
    Ok(objects(source, WORKLOADS)?.iter().map(|(name, o)| (name.clone(), identity(o))).collect())
}

/// Checks that the cluster serves each of the `expected` objects unchanged.
fn expect_same_objects(source: &Source, expected: &BTreeMap<String, Value>) -> anyhow::Result<()> {
    let actual = objects(source, &format!("{WORKLOADS},{OTHER_RESOURCES}"))?;
    let changed = expected.iter().filter(|(name, object)| actual.get(*name) != Some(object));
    let changed: Vec<String> = changed
        .map(|(name, object)| {
            format!("{name}\n{object}\n{}", actual.get(name).unwrap_or(&Value::Null))
        })
        .collect();

    ensure!(changed.is_empty(), "these objects differ:\n{}", changed.join("\n"));
    Ok(())
}

/// Checks that the node port and the cluster IP of the Service `web` are still allocated.
fn expect_allocations(source: &Source) -> anyhow::Result<()> {
    let port = source.kubectl("admin", "create service nodeport a --tcp 80 --node-port 20080");
    expect_error(port, "provided port is already allocated")?;
    let ip = source.kubectl("admin", "create service clusterip a --tcp 80 --clusterip 10.100.0.7");
    expect_error(ip, "provided IP is already allocated")
}

/// Creates the workloads, and waits until their pods count as ready, so that nothing would hold up
/// a rollout.
async fn create_workloads(source: &Source) -> anyhow::Result<()> {
    source.write("objects.yaml", OBJECTS)?;
    source.write("widget.yaml", WIDGET)?;
    source.kubectl("admin", "create -f @/objects.yaml")?;
    eventually("the CRD is served", async || source.kubectl("admin", "create -f @/widget.yaml"))
        .await?;

    let pods = eventually("all pods exist", async || {
        let pods = source.kubectl("admin", "get pods -n shop -o name")?;
        ensure!(pods.lines().count() == 4, "{pods}");
        Ok(pods.replace('\n', " "))
    })
    .await?;

    let ready = r#"{"status":{"phase":"Running","conditions":[{"type":"Ready","status":"True"}]}}"#;
    source.kubectl("admin", &format!("patch -n shop {pods} --subresource status -p {ready}"))?;
    source
        .kubectl("admin", "rollout status -n shop --timeout 60s deploy/web ds/agent sts/db")
        .map(drop)
}

/// Returns a bound token and a legacy token of the ServiceAccount `robot`.
async fn tokens(source: &Source) -> anyhow::Result<[String; 2]> {
    let legacy = eventually("the Secret has a token", async || {
        let line = "get secret robot-token -n shop -o jsonpath={.data.token}";
        let token = BASE64_STANDARD.decode(source.kubectl("admin", line)?)?;
        ensure!(!token.is_empty(), "no token");
        Ok(String::from_utf8(token)?)
    });
    Ok([source.kubectl("admin", "create token robot -n shop")?, legacy.await?])
}

fn whoami(source: &Source, token: &str) -> anyhow::Result<String> {
    source.write("empty.conf", "")?;
    let server = "--server https://10.83.0.1:7443 --certificate-authority @/pki/ca.crt";
    source.kubectl(
        "empty",
        &format!("{server} --tls-server-name k8s.example.com --token {token} auth whoami"),
    )
}

/// An API server that runs directly on the source's etcd, with the source's keys.
fn cluster_on_source_etcd(source: &Source) -> anyhow::Result<Cluster> {
    let flags = source.expand(&format!(
        "up --detach --api-only --api-listen 0.0.0.0:7443 --store-endpoints {ETCD_URL} \
         --service-cidr 10.96.0.0/12 --set apiserver.node_ports=20000-22767 \
         --set apiserver.store.tls.ca=@/pki/etcd/ca.crt \
         --set apiserver.store.tls.cert=@/pki/apiserver-etcd-client.crt \
         --set apiserver.store.tls.key=@/pki/apiserver-etcd-client.key"
    ));

    let cluster = Cluster::with_node()?;
    let pki = cluster.dir().join("pki");
    std::fs::create_dir(&pki)?;
    for file in ["ca.crt", "ca.key", "sa.key"] {
        std::fs::copy(source.path("pki").join(file), pki.join(file))?;
    }

    cluster.run_cli(&flags.split_whitespace().collect::<Vec<_>>())?;
    Ok(cluster)
}

/// Without its key, an encrypted Secret stops the migration.
fn encrypted_value_is_reported(source: &Source, target: &Cluster) -> anyhow::Result<()> {
    let key = "/registry/secrets/default/encrypted";
    let report = migrate(source, target, "", false)?;
    expect_all(&report, &["secrets are encrypted at rest", "--encryption-provider-config", key])?;
    ensure!(target.dir().read_dir()?.next().is_none(), "a failed migration wrote files");
    Ok(())
}

/// With the source's configuration, the Secret is copied and gets a new key.
fn encrypted_value_is_copied(source: &Source) -> anyhow::Result<()> {
    let target = Cluster::with_node()?;
    let flag = source.expand("--encryption-provider-config @/encryption.yaml");
    migrate(source, &target, &flag, true)?;

    target.run_cli(&["up", "--detach", "--api-only"])?;
    expect_all(&source.kubectl("super-admin", "get secret encrypted -o json")?, &["Yg=="])?;

    let status = target.run_cli(&["secrets-encrypt", "status"])?;
    expect_all(&status, &["Encryption at rest: enabled", "aesgcm:key-000001"])
}

async fn copies_a_kubeadm_cluster() -> anyhow::Result<()> {
    let mut source = Source::new()?;
    let target = Cluster::with_node()?;

    source.write("encryption.yaml", ENCRYPTION_CONFIG)?;
    source.start_api_server("--encryption-provider-config @/encryption.yaml").await?;
    source.kubectl("super-admin", "create secret generic encrypted --from-literal a=b")?;
    source.stop_component();
    encrypted_value_is_reported(&source, &target)?;
    encrypted_value_is_copied(&source)?;
    source.etcdctl("del /registry/secrets/default/encrypted")?;

    source.start_api_server("").await?;
    source.finish_init()?;
    create_workloads(&source).await?;
    let tokens = tokens(&source).await?;
    source.stop_component();
    let workloads = workload_identities(&source)?;
    let expected = objects(&source, &format!("{WORKLOADS},{OTHER_RESOURCES}"))?;
    source.stop_component();

    // Otherwise the expiry of the killed API server's lease would count as a write.
    source.etcdctl("del --prefix /registry/masterleases/")?;
    source.etcdctl("del --prefix /registry/peerserverleases/")?;
    let revision = source.revision()?;

    let report = migrate(&source, &target, "--dry-run", true)?;
    expect_all(
        &report,
        &["1 widgets.example.com", "cluster.pod_cidr=10.32.0.0/16", "--audit-log-maxage"],
    )?;
    expect_all(&report, &["/registry/daemonsets/kube-system/kube-proxy", "Nothing was written"])?;
    ensure!(!report.contains("Unknown field"), "{report}");
    ensure!(target.dir().read_dir()?.next().is_none(), "a dry run wrote files");

    // A migration that was killed leaves its marker behind, and can be repeated.
    migrate(&source, &target, "", true)?;
    std::fs::write(target.dir().join("pki/migrating"), "")?;
    expect_error(target.run_cli(&["up", "--detach", "--api-only"]), "was interrupted")?;
    migrate(&source, &target, "", true)?;
    expect_all(&migrate(&source, &target, "", false)?, &["already contains a cluster"])?;
    ensure!(source.revision()? == revision, "the migration wrote to the source");

    // The old kubeconfig now reaches Ironclad. Without controllers, nothing changes the objects.
    target.run_cli(&["up", "--detach", "--api-only"])?;
    expect_same_objects(&source, &expected)?;
    expect_allocations(&source)?;
    for token in &tokens {
        expect_all(&whoami(&source, token)?, &["system:serviceaccount:shop:robot"])?;
    }
    source.kubectl("admin", "delete secret robot-token -n shop")?;
    eventually("the legacy token is revoked", async || {
        expect_error(whoami(&source, &tokens[1]), "Unauthorized")
    })
    .await?;

    target.run_cli(&["down"])?;
    target.run_cli(&["up", "--detach", "--node-name", "new1", "--unset", "cluster.mode"])?;
    nothing_rolls_out(&source, &workloads).await?;
    target.purge()?;

    let _direct = cluster_on_source_etcd(&source).context("on the source's etcd")?;
    expect_same_objects(&source, &expected).context("on the source's etcd")?;
    expect_allocations(&source)?;
    source.kubectl("admin", "scale -n shop deploy/web --replicas 3")?;

    let key = "/registry/secrets/default/encrypted";
    source.etcdctl(&format!("put {key} k8s:enc:aescbc:v1:unknown:0123456789abcdef"))?;
    let read = source.kubectl("super-admin", "get secret encrypted");
    expect_error(read.map(drop), "it is encrypted at rest")
}

/// Checks that the controllers reconcile each workload without replacing a pod or adding a revision.
async fn nothing_rolls_out(
    source: &Source,
    before: &BTreeMap<String, [Value; 4]>,
) -> anyhow::Result<()> {
    // A change outside the template raises the generation, which shows when a controller has run.
    for limit in [9, 10] {
        let patch = format!(r#"{{"spec":{{"revisionHistoryLimit":{limit}}}}}"#);
        source.kubectl("admin", &format!("patch -n shop deploy/web ds/agent sts/db -p {patch}"))?;

        eventually("the controllers have seen the workloads", async || {
            for (name, object) in objects(source, "deployments,daemonsets,statefulsets")? {
                let observed = &object["status"]["observedGeneration"];
                ensure!(*observed == object["metadata"]["generation"], "{name}");
            }
            Ok(())
        })
        .await?;
    }

    let after = workload_identities(source)?;
    ensure!(after == *before, "a workload rolled out:\n{before:?}\n{after:?}");

    // The built-in DNS server has taken over the Service of CoreDNS.
    let slices = "get endpointslices -n kube-system -o jsonpath={.items[*].endpoints[*].addresses}";
    eventually("kube-dns has one endpoint", async || {
        let addresses = source.kubectl("admin", slices)?;
        ensure!(addresses == r#"["10.96.0.10"]"#, "{addresses}");
        Ok(())
    })
    .await
}
