//! The two administrator kubeconfigs of a control-plane host, as kubeadm has them since 1.29.
//!
//! - `admin.kubeconfig` is for everyday use. Its certificate has rights only because the
//!   ClusterRoleBinding [`ADMIN_BINDING`] names its group, so replacing that group revokes every copy.
//! - `super-admin.kubeconfig` is the break-glass credential. It is in `system:masters`, which
//!   bypasses authorization and cannot be revoked without rotating the CA.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use auth::User;
use auth::cert_dir::{CertDir, read_pair};
use auth::identity::{ADMIN_BINDING, MASTERS};
use auth::pki::{CertKeyPair, Subject, validity_period};
use client::{Cache, Client, InformerSpec, Key, Kind, Patch};
use daemon::{Backoff, Channel, Context};
use host::data_dir::DataDir;
use host::kubeconfig;
use k8s_openapi::api::flowcontrol::v1::FlowSchema;
use k8s_openapi::api::rbac::v1::{self as rbac, ClusterRoleBinding};
use membership::identity;
use serde_json::json;

/// The prefix of the group in [`ADMIN_BINDING`]. A random suffix follows, so that no user can obtain
/// a certificate for a future group.
pub const GROUP_PREFIX: &str = "ironclad:cluster-admins:";

/// The FlowSchema that exempts that group from API Priority and Fairness.
const FLOW_SCHEMA: &str = "ironclad-cluster-admins";

/// Its precedence: after upstream's `exempt` and `probes`, and before every limited FlowSchema.
const FLOW_SCHEMA_PRECEDENCE: i32 = 10;

const ADMIN_USER: &str = "kubernetes-admin";
const SUPER_ADMIN_USER: &str = "kubernetes-super-admin";
const RBAC_GROUP: &str = "rbac.authorization.k8s.io";

/// How long reading or changing the binding may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The wait after the first failed sync.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);

/// The interval between checks for expiry, and the longest wait after a failure.
const RESYNC_INTERVAL: Duration = Duration::from_secs(600);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Writes both kubeconfigs without contacting the API server at `server`.
///
/// The everyday certificate keeps its group. One that is new gets rights only at the next [`sync`].
///
/// # Errors
/// If the CA cannot be loaded, or a kubeconfig cannot be written.
pub fn write_offline(data_dir: &DataDir, server: &str) -> anyhow::Result<()> {
    write_kubeconfigs(data_dir, &identity::open_pki(&data_dir.pki())?, server, None)
}

/// Creates the binding if it is missing, and updates both kubeconfigs and the FlowSchema to match it.
/// `client` must be in `system:masters`.
///
/// # Errors
/// If an API request fails, the CA cannot be loaded, or a kubeconfig cannot be written.
pub async fn sync(data_dir: &DataDir, server: &str, client: &Client) -> anyhow::Result<()> {
    // Otherwise a concurrent revocation could be overwritten with the group that it replaced.
    let lock = File::open(data_dir.pki()).context("cannot open the PKI directory")?;
    let binding = async {
        while matches!(lock.try_lock(), Err(std::fs::TryLockError::WouldBlock)) {
            tokio::time::sleep(LOCK_POLL_INTERVAL).await;
        }
        ensure_binding(client).await
    };
    let binding = tokio::time::timeout(REQUEST_TIMEOUT, binding).await;
    let binding = binding.context("the API server does not respond")??;

    // An operator may have removed the group, to leave the cluster without this administrator.
    let subjects = binding.subjects.unwrap_or_default();
    let group = subjects.iter().find(|subject| is_admin_group(subject));
    let group = group.map(|group| group.name.as_str());

    let pki = identity::open_pki(&data_dir.pki())?;
    write_kubeconfigs(data_dir, &pki, server, group)?;

    let Some(group) = group else { return Ok(()) };
    let updated = tokio::time::timeout(REQUEST_TIMEOUT, ensure_flow_schema(client, group)).await;
    updated
        .context("the API server does not respond")?
        .with_context(|| format!("cannot update the FlowSchema {FLOW_SCHEMA}"))
}

/// Makes [`FLOW_SCHEMA`] match `group`, so that tenants cannot starve the administrator.
///
/// It is not one of the API server's default FlowSchemas, because those could only name the user,
/// and a revoked certificate would stay exempt. An operator may change its priority level.
async fn ensure_flow_schema(client: &Client, group: &str) -> anyhow::Result<()> {
    let rules = json!([{
        "subjects": [{"kind": "Group", "group": {"name": group}}],
        "resourceRules": [{
            "verbs": ["*"], "apiGroups": ["*"], "resources": ["*"],
            "clusterScope": true, "namespaces": ["*"],
        }],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
    }]);
    let schema = json!({
        "apiVersion": "flowcontrol.apiserver.k8s.io/v1",
        "kind": "FlowSchema",
        "metadata": {"name": FLOW_SCHEMA},
        "spec": {
            "matchingPrecedence": FLOW_SCHEMA_PRECEDENCE,
            "priorityLevelConfiguration": {"name": "exempt"},
            "rules": rules,
        },
    });

    // A patch that changes nothing is not written.
    let kind = Kind::of::<FlowSchema>();
    let patch = Patch::Merge(json!({"spec": {"rules": rules}}));
    let mut result = client.patch_raw(&kind, &Key::new("", FLOW_SCHEMA), patch).await;
    if result.as_ref().is_err_and(client::Error::is_not_found) {
        result = client.create_raw(&kind, "", schema.to_string().into()).await;
    }

    match result {
        Err(error) if !error.is_already_exists() => Err(error.into()),
        _ => Ok(()),
    }
}

/// Keeps the kubeconfigs valid until shutdown: after a revocation on another host, and before they
/// expire.
pub async fn run(data_dir: DataDir, server: String, channel: Channel, ctx: Context) {
    let client = Client::new(channel, "ironclad");
    let selection = InformerSpec::all().fields(&format!("metadata.name={ADMIN_BINDING}"));
    let cache = Cache::builder(client.clone()).kind::<ClusterRoleBinding>(selection).start(&ctx);
    let mut changes = cache.changes();
    let mut backoff = Backoff::new(INITIAL_BACKOFF, RESYNC_INTERVAL);

    let follow = async {
        loop {
            let delay = match sync(&data_dir, &server, &client).await {
                Ok(()) => {
                    backoff.reset();
                    RESYNC_INTERVAL
                }
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::info!(error, "failed to update the admin kubeconfig, will retry");
                    backoff.delay()
                }
            };

            if let Ok(Err(_stopped)) = tokio::time::timeout(delay, changes.changed()).await {
                return;
            }
        }
    };
    ctx.shutdown.run_until_cancelled(follow).await;
}

/// Revokes every copy of the everyday kubeconfig, and writes a new one on this host. The other
/// control-plane hosts notice the change and write their own.
///
/// # Errors
/// If this is not a control-plane host, or the API server cannot be reached.
pub async fn revoke(data_dir: &DataDir) -> anyhow::Result<()> {
    let client = Client::new(host::connection::admin_channel(data_dir)?, "ironclad");

    let mut binding = ensure_binding(&client).await?;
    let subjects = binding.subjects.get_or_insert_default();
    subjects.retain(|subject| !is_admin_group(subject));
    subjects.push(new_admin_group());
    client.update(&binding).await.context("cannot update the ClusterRoleBinding")?;

    let server = kubeconfig::read_admin(&data_dir.kubeconfig())?.server;
    sync(data_dir, &server, &client).await
}

/// Returns the binding. A missing one is created for a new group, so deleting it also revokes.
async fn ensure_binding(client: &Client) -> anyhow::Result<ClusterRoleBinding> {
    let mut result = client.get::<ClusterRoleBinding>("", ADMIN_BINDING).await;

    if result.as_ref().is_err_and(client::Error::is_not_found) {
        let binding = client::json::from_value(json!({
            "metadata": {"name": ADMIN_BINDING},
            "roleRef": {"apiGroup": RBAC_GROUP, "kind": "ClusterRole", "name": "cluster-admin"},
            "subjects": [new_admin_group()],
        }))?;
        result = client.create(&binding).await;
    }

    // Another control-plane host was first.
    if result.as_ref().is_err_and(client::Error::is_already_exists) {
        result = client.get("", ADMIN_BINDING).await;
    }
    result.with_context(|| format!("cannot read or create the ClusterRoleBinding {ADMIN_BINDING}"))
}

fn new_admin_group() -> rbac::Subject {
    rbac::Subject {
        api_group: Some(RBAC_GROUP.to_owned()),
        kind: "Group".to_owned(),
        name: new_group_name(),
        namespace: None,
    }
}

/// Returns a group for [`ADMIN_BINDING`] that no certificate is in.
#[must_use]
pub fn new_group_name() -> String {
    format!("{GROUP_PREFIX}{:016x}", rand::random::<u64>())
}

fn is_admin_group(subject: &rbac::Subject) -> bool {
    subject.kind == "Group" && subject.name.starts_with(GROUP_PREFIX)
}

/// Writes both kubeconfigs. `bound_group` is the group in the binding, if that is known.
fn write_kubeconfigs(
    data_dir: &DataDir,
    pki: &CertDir,
    server: &str,
    bound_group: Option<&str>,
) -> anyhow::Result<()> {
    let existing = read_certificate(&data_dir.kubeconfig());
    let existing_groups = existing.as_ref().map(groups).unwrap_or_default();
    let group = bound_group.or(existing_groups.first().map(String::as_str));

    let group = group.map_or_else(new_group_name, str::to_owned);
    let admin = keep_or_issue(existing, pki, ADMIN_USER, &group)?;
    kubeconfig::write(&data_dir.kubeconfig(), server, pki.ca(), &admin)?;

    // A cluster must start on a full disk. `admin.crt` has the same rights.
    let path = data_dir.super_admin_kubeconfig();
    let super_admin = keep_or_issue(read_certificate(&path), pki, SUPER_ADMIN_USER, MASTERS)?;
    if let Err(error) = kubeconfig::write(&path, server, pki.ca(), &super_admin) {
        tracing::warn!(%error, "failed to write the break-glass kubeconfig");
    }
    Ok(())
}

/// Returns `existing` if it is current and in `group`, and otherwise a new certificate.
fn keep_or_issue(
    existing: Option<CertKeyPair>,
    pki: &CertDir,
    user: &str,
    group: &str,
) -> anyhow::Result<CertKeyPair> {
    let subject = Subject::client(user, Some(group));

    // Whatever renews the host's own certificate, such as `certificate rotate`, renews these too.
    let issued_at = |pair: &CertKeyPair| validity_period(&pair.cert).ok().map(|v| v.not_before);
    let host_issued_at = read_pair(&pki.path(""), "admin")?.as_ref().and_then(issued_at);

    let is_usable = |pair: &CertKeyPair| {
        pki.is_current(pair, &subject)
            && groups(pair).iter().any(|own| own == group)
            && issued_at(pair) >= host_issued_at
    };
    existing.filter(is_usable).map_or_else(|| Ok(pki.issue(&subject)?), Ok)
}

/// Returns the administrator's certificate and key in the kubeconfig at `path`.
pub(crate) fn read_certificate(path: &Path) -> Option<CertKeyPair> {
    let identity = kubeconfig::read_admin(path).ok()?.tls.identity?;
    Some(CertKeyPair { cert: identity.cert, key: identity.key })
}

/// Returns the administrator groups of a certificate.
fn groups(pair: &CertKeyPair) -> Vec<String> {
    let user = auth::pki::der(&pair.cert).ok().and_then(|der| User::from_certificate(&der));
    let mut groups = user.map(|user| user.groups).unwrap_or_default();
    groups.retain(|group| group == MASTERS || group.starts_with(GROUP_PREFIX));
    groups
}
