//! Each kind of credential stays revoked: after `undelete` and `undo`, the reuse of its name, an
//! upgrade, and a restore in place or on a new host.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use auth::node_component::PROXY_USER;
use auth::pki::CertKeyPair;
use client::client::Scope;
use integration_tests::host::Trial;
use integration_tests::{Cluster, binary_path, expect_error, host};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Secret, Service, ServiceAccount};
use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding};
use serde_json::json;
use tempfile::TempDir;
use testkit::wait::eventually;

use super::node_credentials::{
    Fixture, NODE_SIGNER, component_certificate, create, node_subject, request_certificate,
};

const ALL: [&str; 5] =
    ["admin kubeconfig", "join token", "node certificate", "proxy certificate", "account token"];

pub(crate) fn trials() -> Vec<Trial> {
    vec![
        host::trial("revocation_lasts_for_each_kind_of_credential", || host::block_on(lasts())),
        host::trial("revocation_of_a_ca_or_a_binding_outlasts_a_restore", || {
            host::block_on(rotation_and_binding_last())
        }),
        host::trial("revocation_outlasts_the_deletion_of_its_namespace", || {
            host::block_on(outlasts_its_namespace())
        }),
    ]
}

/// One credential of each kind in [`ALL`].
struct Credentials {
    /// The name of the node and of the ServiceAccount.
    name: &'static str,
    scratch: TempDir,
    join_token: String,
    node: CertKeyPair,
    proxy: CertKeyPair,
    account_token: String,
}

impl Credentials {
    async fn issue(fixture: &Fixture, name: &'static str) -> anyhow::Result<Self> {
        let scratch = tempfile::tempdir()?;
        fs::copy(fixture.cluster.dir().join("admin.kubeconfig"), scratch.path().join("admin"))?;
        let join_token = run(fixture, "token create --quiet")?.trim().to_owned();

        let joining = fixture.token_client(&join_token)?;
        let node = request_certificate(&joining, NODE_SIGNER, &node_subject(name), None).await?;
        let node = node.context("the join was denied")?;
        let as_node = fixture.client(&node)?;
        create::<Node>(&as_node, json!({"metadata": {"name": name}})).await?;
        let proxy = component_certificate(&as_node, PROXY_USER).await?;

        let mut metadata = json!({"namespace": "default", "name": name});
        create::<ServiceAccount>(&fixture.admin, json!({"metadata": metadata})).await?;
        metadata["annotations"] = json!({"kubernetes.io/service-account.name": name});
        let secret = json!({"metadata": metadata, "type": "kubernetes.io/service-account-token"});
        create::<Secret>(&fixture.admin, secret).await?;
        let account_token = eventually("the Secret has a token", async || {
            let data = fixture.admin.get::<Secret>("default", name).await?.data;
            let token = data.and_then(|mut data| data.remove("token")).context("no token")?;
            Ok(String::from_utf8(token.0)?)
        })
        .await?;

        Ok(Self { name, scratch, join_token, node, proxy, account_token })
    }

    fn kubeconfig(&self) -> PathBuf {
        self.scratch.path().join("admin")
    }

    fn token_id(&self) -> &str {
        self.join_token.split('.').next().unwrap_or_default()
    }

    fn revoke(&self, fixture: &Fixture) -> anyhow::Result<()> {
        run(fixture, "certificate revoke-admin")?;
        run(fixture, &format!("token delete {}", self.token_id()))?;
        run(fixture, &format!("node delete {} --skip-drain", self.name))?;
        run(fixture, &format!("delete secret/{0} serviceaccount/{0}", self.name)).map(drop)
    }

    /// Waits until exactly the `expected` ones work.
    async fn expect(&self, fixture: &Fixture, expected: &[&str], when: &str) -> anyhow::Result<()> {
        let kubeconfig = fs::read_to_string(self.kubeconfig())?;
        let server = regex::Regex::new(r"127\.0\.0\.1:\d+")?;
        fs::write(self.kubeconfig(), &*server.replace(&kubeconfig, fixture.cluster.address()))?;

        eventually(when, async || {
            let mut get = std::process::Command::new(binary_path("ironclad")?);
            get.args(["get", "secrets", "--kubeconfig"]).arg(self.kubeconfig());
            let joining = fixture.token_client(&self.join_token)?;
            let account = fixture.token_client(&self.account_token)?;

            let results = [
                get.output()?.status.success(),
                joining.get::<ConfigMap>("kube-public", "cluster-info").await.is_ok(),
                fixture.client(&self.node)?.list::<Service>(&Scope::default()).await.is_ok(),
                fixture.client(&self.proxy)?.list::<Service>(&Scope::default()).await.is_ok(),
                // The account has no rights, so a valid token gets 403 and not 401.
                account
                    .list::<Service>(&Scope::default())
                    .await
                    .is_err_and(|error| error.is_forbidden()),
            ];
            let working = ALL.into_iter().zip(results).filter(|(_, works)| *works);
            let working = Vec::from_iter(working.map(|(kind, _)| kind));
            ensure!(working == expected, "of {}, these work: {working:?}", self.name);
            Ok(())
        })
        .await
    }
}

fn run(fixture: &Fixture, line: &str) -> anyhow::Result<String> {
    fixture.cluster.run_cli(&Vec::from_iter(line.split(' ')))
}

/// Restores `file` on a new host, and starts that.
fn restore_on_new_host(file: &str, flags: &[&str]) -> anyhow::Result<Fixture> {
    let cluster = Cluster::new()?;
    cluster.run_cli(&[&["restore", file], flags].concat())?;
    Fixture::start_with(cluster)
}

async fn lasts() -> anyhow::Result<()> {
    let fixture = Fixture::start()?;
    let revoked = Credentials::issue(&fixture, "revoked").await?;
    let kept = Credentials::issue(&fixture, "kept").await?;
    revoked.expect(&fixture, &ALL, "at first").await?;

    let file = revoked.scratch.path().join("backup").display().to_string();
    run(&fixture, &format!("backup create --output {file}"))?;
    let later = Credentials::issue(&fixture, "later").await?;
    revoked.revoke(&fixture)?;
    revoked.expect(&fixture, &[], "after the revocation").await?;

    // Each of these may be rejected, or bring back an object that gives nothing.
    let token = format!("-n kube-system secret/bootstrap-token-{}", revoked.token_id());
    for object in [&token, "serviceaccount/revoked", "secret/revoked", "node/revoked"] {
        let _may_be_rejected = run(&fixture, &format!("undelete {object} --yes"));
    }
    for object in ["clusterrolebinding/ironclad:cluster-admins", "host/revoked"] {
        let _may_be_rejected = run(&fixture, &format!("undo {object} --yes"));
    }
    revoked.expect(&fixture, &[], "after undelete and undo").await?;

    run(&fixture, "delete node/revoked secret/revoked serviceaccount/revoked --ignore-not-found")?;
    let successor = Credentials::issue(&fixture, "revoked").await?;
    successor.expect(&fixture, &ALL, "under a name that was used before").await?;
    revoked.expect(&fixture, &[], "after the reuse of the names").await?;

    run(&fixture, "down")?;
    fs::write(fixture.cluster.dir().join("ironclad.release"), "0.3.0 1\n")?;
    fixture.cluster.up()?;
    revoked.expect(&fixture, &[], "after an upgrade").await?;

    run(&fixture, "down")?;
    expect_error(run(&fixture, &format!("restore {file}")), "pass --allow-older")?;
    run(&fixture, &format!("restore {file} --allow-older"))?;
    fixture.cluster.up()?;
    kept.expect(&fixture, &ALL[1..], "after a restore in place").await?;
    revoked.expect(&fixture, &[], "after a restore in place").await?;
    run(&fixture, "down")?;

    let new_host = restore_on_new_host(&file, &[])?;
    run(&new_host, "get secrets")?;
    for credentials in [&revoked, &kept, &later] {
        credentials.expect(&new_host, &[], "on a new host").await?;
    }

    let trusting = restore_on_new_host(&file, &["--keep-credentials"])?;
    kept.expect(&trusting, &ALL, "with --keep-credentials").await?;
    run(&trusting, "down")?;

    // A store that has undone revocations is no witness against a backup that has them.
    fixture.cluster.up()?;
    let newer = revoked.scratch.path().join("newer").display().to_string();
    run(&fixture, &format!("backup create --output {newer}"))?;
    run(&fixture, "down")?;
    run(&fixture, &format!("restore {file} --allow-older --keep-credentials"))?;
    run(&fixture, &format!("restore {newer} --allow-older"))?;
    fixture.cluster.up()?;
    revoked.expect(&fixture, &[], "after --keep-credentials was undone").await
}

async fn rotation_and_binding_last() -> anyhow::Result<()> {
    let fixture = Fixture::start()?;
    let binding = json!({
        "metadata": {"name": "ann"},
        "roleRef": {"kind": "ClusterRole", "name": "view"},
        "subjects": [{"kind": "User", "name": "ann"}],
    });
    create::<ClusterRoleBinding>(&fixture.admin, binding).await?;

    let created = run(&fixture, "backup create")?;
    let file = created.lines().find_map(|line| line.strip_prefix("Wrote ")).context("no file")?;
    run(&fixture, "delete clusterrolebinding/ann")?;
    for command in ["rotate-ca", "rotate-service-account-key"] {
        run(&fixture, &format!("certificate {command}"))?;
        run(&fixture, &format!("certificate {command} --finish --force"))?;
    }

    let keys_of = |cluster: &Cluster| {
        ["ca.crt", "ca.key", "sa.key"]
            .map(|name| fs::read(cluster.dir().join("pki").join(name)).ok())
    };
    let rotated = keys_of(&fixture.cluster);

    run(&fixture, "down")?;
    let restore = format!("restore {file} --allow-older");
    expect_error(run(&fixture, &restore), "clusterrolebinding/ann")?;
    run(&fixture, &format!("{restore} --skip-bindings"))?;
    fixture.cluster.up()?;
    ensure!(keys_of(&fixture.cluster) == rotated, "a retired key is back");
    expect_error(run(&fixture, "get clusterrolebinding/ann"), "not found")?;
    run(&fixture, "down")?;

    // A new host finds the backup of the last rotation beside the file.
    let new_host = restore_on_new_host(file, &["--allow-older"])?;
    ensure!(keys_of(&new_host.cluster) == rotated, "a retired key is back on the new host");

    // It cannot know that the binding was deleted, so that waits for an administrator.
    let subjects = "get clusterrolebinding/ann -o jsonpath={.subjects}";
    ensure!(!run(&new_host, subjects)?.contains("ann"), "a deleted binding is back");
    let suspended = new_host.cluster.dir().join("suspended-bindings.yaml");
    run(&new_host, &format!("apply -f {}", suspended.display()))?;
    ensure!(run(&new_host, subjects)?.contains("ann"), "the binding cannot be given back");
    Ok(())
}

async fn outlasts_its_namespace() -> anyhow::Result<()> {
    let fixture = Fixture::start()?;
    let admin = &fixture.admin;
    create::<Namespace>(admin, json!({"metadata": {"name": "shop"}})).await?;
    for user in ["ann", "dave"] {
        let binding = json!({
            "metadata": {"namespace": "shop", "name": user},
            "roleRef": {"kind": "ClusterRole", "name": "admin"},
            "subjects": [{"kind": "User", "name": user}],
        });
        create::<RoleBinding>(admin, binding).await?;
    }

    // A token can be bound to this Secret, and a ConfigMap depends on it.
    create::<Secret>(admin, json!({"metadata": {"namespace": "shop", "name": "anchor"}})).await?;
    let uid = admin.get::<Secret>("shop", "anchor").await?.metadata.uid;
    let owner = json!({"apiVersion": "v1", "kind": "Secret", "name": "anchor", "uid": uid});
    let metadata = json!({"namespace": "shop", "name": "dependent", "ownerReferences": [owner]});
    create::<ConfigMap>(admin, json!({"metadata": metadata})).await?;

    let created = run(&fixture, "backup create")?;
    let file = created.lines().find_map(|line| line.strip_prefix("Wrote ")).context("no file")?;
    run(&fixture, "delete -n shop rolebinding/dave")?;
    run(&fixture, "delete namespace/shop")?;
    eventually("the namespace is gone", async || {
        expect_error(run(&fixture, "get namespace/shop"), "not found")
    })
    .await?;

    run(&fixture, &format!("restore {file} -n shop --skip-bindings"))?;
    run(&fixture, "get -n shop rolebinding/ann")?;
    expect_error(run(&fixture, "get -n shop rolebinding/dave"), "not found")?;

    run(&fixture, "down")?;
    let restore = format!("restore {file} --allow-older");
    expect_error(run(&fixture, &restore), "rolebinding/dave in shop")?;
    run(&fixture, &format!("{restore} --skip-bindings"))?;
    fixture.cluster.up()?;

    let new_uid = run(&fixture, "get -n shop secret/anchor -o jsonpath={.metadata.uid}")?;
    ensure!(uid.as_deref() != Some(new_uid.trim()), "the tokens of the Secret work again");
    ensure!(run(&fixture, "get -n shop configmap/dependent -o json")?.contains(new_uid.trim()));
    Ok(())
}
