//! Cluster identity: the checks that stop a host with missing state from becoming a new cluster.
//!
//! A cluster has a random ID from its first start. The ID is recorded twice: in the store, and in
//! the file `pki/cluster-id`. If either side is lost or replaced, the other one shows it.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use auth::cert_dir::{CertDir, CertDirError};
use bytes::Bytes;
use daemon::{Backoff, Channel, Context, PermanentError};
use host::data_dir::DataDir;
use host::data_dir::ownership::Marker;
use wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::request_op::Request;
use wire::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};

/// The store key that holds the cluster ID. It is outside `/registry/`, which holds API objects.
const CLUSTER_ID_KEY: &[u8] = b"/ironclad/cluster-id";

/// A key that every cluster has once its API server has started.
const KUBE_SYSTEM_KEY: &[u8] = b"/registry/namespaces/kube-system";

const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// Checks that a control-plane host has either all of its state or none, before anything is written.
/// `store_dir` is `None` if the store is external, or is not about to start.
///
/// # Errors
/// Returns a [`PermanentError`] that names what is missing and says how to recover.
pub fn check_local_state(data_dir: &DataDir, store_dir: Option<&Path>) -> anyhow::Result<()> {
    let is_data_dir =
        Marker::read(data_dir.dir())?.is_some() || data_dir.cluster_id_file().exists();
    if let Some(foreign_file) =
        [data_dir.servers_file(), data_dir.kubeconfig()].iter().find(|path| path.exists())
        && !is_data_dir
    {
        bail!(PermanentError(format!(
            "{} was not created by Ironclad and would be overwritten. Use another --data-dir.",
            foreign_file.display()
        )));
    }

    if data_dir.migration_marker().exists() {
        bail!(PermanentError(format!(
            "the migration into {} was interrupted. Run 'ironclad migrate' again.",
            data_dir.dir().display()
        )));
    }

    let has_run = has_run_before(data_dir);
    let has_data = store::has_data(store_dir.unwrap_or(&data_dir.store_dir()));

    if let Some(store_dir) = store_dir.filter(|_| has_run && !has_data) {
        bail!(PermanentError(format!(
            "{} is missing or empty, but this host already belongs to a cluster. Starting would \
             create a second, empty cluster. If other control-plane hosts are running, run the \
             command that 'ironclad token create --control-plane' prints there. Otherwise restore a \
             backup with 'ironclad backup restore FILE'. If the cluster uses an external etcd, pass the \
             same --store-endpoints as before. To start over, run 'ironclad down --purge'.",
            store_dir.display()
        )));
    }

    if has_run || has_data || data_dir.join_config_file().exists() {
        check_keys(data_dir)?;
    }
    Ok(())
}

/// Returns whether a cluster has been served from this data directory.
fn has_run_before(data_dir: &DataDir) -> bool {
    // The ID is lost together with the PKI. Before 0.2.0, `install` wrote the kubeconfig before the
    // store's first start, and an upgrade keeps that file, so there it proves nothing.
    data_dir.cluster_id_file().exists()
        || data_dir.servers_file().exists()
        || (data_dir.kubeconfig().exists() && data_dir.installed_pki().is_none())
}

/// Checks that the keys of an existing cluster are present. Leaf certificates can be reissued.
fn check_keys(data_dir: &DataDir) -> anyhow::Result<()> {
    let mut required =
        ["ca.crt", "ca.key", "sa.key"].map(|name| data_dir.pki().join(name)).to_vec();

    let members = std::fs::read_to_string(data_dir.store_members_file()).unwrap_or_default();
    if !members.is_empty()
        || data_dir.join_config_file().exists()
        || host::apiserver_endpoints::saved_urls(data_dir).len() > 1
    {
        required.extend(["ca.crt", "ca.key"].map(|name| data_dir.store_pki().join(name)));
    }

    match required.iter().find(|path| !path.exists()) {
        Some(missing) => Err(missing_key_error(data_dir, missing).into()),
        None => Ok(()),
    }
}

/// Builds the error for a missing CA or signing key, with the recovery steps for this host.
fn missing_key_error(data_dir: &DataDir, missing: &Path) -> PermanentError {
    let pki = data_dir.pki();
    let store = data_dir.store_dir();

    let alternative = if host::recorded_members::recorded_members(data_dir).len() > 1 {
        "Or replace this host: run 'ironclad node delete NODE' on another control-plane host, then \
         'ironclad down --purge --force' here, and join again."
            .to_owned()
    } else {
        format!(
            "If it is lost for good, move {pki} aside and run 'ironclad-pki {pki}' to create new \
             keys, and copy the directory 'encryption' back into it; other nodes must then join \
             again. If you purged the cluster and want a new one, \
             empty {store}.",
            pki = pki.display(),
            store = store.display(),
        )
    };

    PermanentError(format!(
        "{} is missing, but the cluster already has data. A new CA or signing key would invalidate \
         the credentials of all nodes, users and pods, so none was created. Restore the file from a \
         backup or from another control-plane host. {alternative}",
        missing.display(),
    ))
}

/// Opens a PKI directory.
///
/// # Errors
/// Returns a [`PermanentError`] if the CA is missing or invalid. Other failures may be retried.
pub fn open_pki(dir: &Path) -> anyhow::Result<CertDir> {
    CertDir::open(dir, daemon::Clock::system().now().as_second()).map_err(|error| match error {
        CertDirError::MissingCa(_) | CertDirError::InvalidCa { .. } => {
            PermanentError(error.to_string()).into()
        }
        error => error.into(),
    })
}

/// Rejects `--accept-data-loss` on one of several control-plane hosts.
///
/// The store checks this too, but the lost data may include the addition of the other members.
///
/// # Errors
/// Returns a [`PermanentError`] if the host has recorded more than one member.
pub fn check_data_loss_is_acceptable(data_dir: &DataDir) -> anyhow::Result<()> {
    if host::recorded_members::recorded_members(data_dir).len() > 1 {
        bail!(PermanentError(
            "--accept-data-loss cannot be used on one of several control-plane hosts, because this \
             host could become a second cluster. Run 'ironclad down --purge' and join again; the \
             other hosts still have the data."
                .to_owned()
        ));
    }

    Ok(())
}

/// What [`verify`] does if the store has no objects although the cluster has run before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EmptyStore {
    /// Fail, because the data was lost.
    Reject,
    /// The operator passed `--accept-data-loss`.
    Accept,
}

/// Compares the ID in the store with the one beside the PKI, and records it where it is absent.
///
/// Waits until the store responds.
///
/// # Errors
/// Returns a [`PermanentError`] if the store is empty or belongs to another cluster.
pub async fn verify(
    data_dir: &DataDir,
    store: Channel,
    empty_store: EmptyStore,
    ctx: &Context,
) -> anyhow::Result<()> {
    let path = data_dir.cluster_id_file();
    let local_id = match std::fs::read_to_string(&path) {
        Ok(text) => Some(text.trim().to_owned()).filter(|id| !id.is_empty()),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => return Err(error).context(format!("cannot read {}", path.display())),
    };

    let mut store = KvClient::new(store);
    let mut stored_id = get(&mut store, CLUSTER_ID_KEY, ctx).await?;

    if stored_id.is_none() {
        // A migrated cluster has objects before it has an ID.
        if let Some(id) = &local_id
            && empty_store == EmptyStore::Reject
            && get(&mut store, KUBE_SYSTEM_KEY, ctx).await?.is_none()
        {
            bail!(PermanentError(format!(
                "the store is empty, but this host belongs to cluster {id}. Restore the store from \
                 a backup, or check --store-endpoints. To start an empty cluster with the same \
                 certificates, delete {}.",
                path.display()
            )));
        }

        // A store that is out of space must still serve reads and deletes. The next start retries.
        let id = local_id.clone().unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()));
        if let Err(error) = put_if_absent(&mut store, CLUSTER_ID_KEY, id).await {
            tracing::info!(error = error.message(), "failed to record the cluster ID in the store");
        }

        // Another control-plane host may have been first.
        stored_id = get(&mut store, CLUSTER_ID_KEY, ctx).await?;
    }

    match (local_id, stored_id) {
        (Some(local_id), Some(stored_id)) if local_id != stored_id => {
            bail!(PermanentError(format!(
                "the store holds the data of cluster {stored_id}, but the certificates in {} belong \
                 to cluster {local_id}. Restore the store and the PKI from the same cluster. To \
                 serve this data with these certificates anyway, delete {}.",
                data_dir.pki().display(),
                path.display()
            )))
        }
        (None, Some(stored_id)) => {
            if let Err(error) = auth::cert_dir::write_file(&path, &format!("{stored_id}\n")) {
                tracing::warn!(%error, "failed to record the cluster ID beside the PKI");
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Reads a key, and retries until the store responds or shutdown begins.
async fn get(
    store: &mut KvClient<Channel>,
    key: &'static [u8],
    ctx: &Context,
) -> anyhow::Result<Option<String>> {
    let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);

    let read = async {
        loop {
            let request = RangeRequest { key: Bytes::from_static(key), ..RangeRequest::default() };
            match store.range(request).await {
                Ok(response) => return response.into_inner().kvs.pop(),
                Err(error) => tracing::info!(error = error.message(), "waiting for the store"),
            }

            tokio::time::sleep(backoff.delay()).await;
        }
    };

    let entry = ctx.shutdown.run_until_cancelled(read).await;
    let entry = entry.context("stopped while waiting for the store")?;
    Ok(entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned()))
}

async fn put_if_absent(
    store: &mut KvClient<Channel>,
    key: &'static [u8],
    value: String,
) -> tonic::Result<()> {
    let key = Bytes::from_static(key);
    let is_absent = Compare {
        key: key.clone(),
        target: CompareTarget::Create.into(),
        result: CompareResult::Equal.into(),
        target_union: Some(TargetUnion::CreateRevision(0)),
        ..Compare::default()
    };
    let put = PutRequest { key, value: value.into(), ..PutRequest::default() };

    let transaction = TxnRequest {
        compare: vec![is_absent],
        success: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
        failure: Vec::new(),
    };
    store.txn(transaction).await.map(drop)
}
