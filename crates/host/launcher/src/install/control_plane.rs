//! Control-plane setup for a host with one service per daemon. It does what `ironclad up` and
//! `ironclad join` do in process, through the environment file and calls to the store.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use client::Client;
use daemon::Context;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio_util::sync::CancellationToken;

use super::CONFIG_DIR;
use pki::credentials::NodeCredentials;
use host::data_dir::DataDir;
use host::address::API_PORT;
use host::settings::ClusterConfig;
use host::apiserver_endpoints;
use crate::control_plane;
use membership::identity;
use host::kubeconfig;
use membership::members;

/// This variable is set on every host that others can join.
pub(super) const PEER_LISTEN_VARIABLE: &str = "IRONCLAD_STORE__PEER__LISTEN";

/// How long a newly started store may take to respond.
const STORE_TIMEOUT: Duration = Duration::from_secs(60);

/// Issues the store's certificate, and returns the variables that enable peer connections and
/// leader election.
pub(super) fn store_environment(
    data_dir: &DataDir,
    address: IpAddr,
) -> anyhow::Result<Vec<(String, String)>> {
    let initial_cluster =
        NodeCredentials::open(data_dir)?.and_then(|credentials| credentials.config.initial_cluster);
    let ctx = Context::new(CancellationToken::new());
    let mut store =
        members::store_config(data_dir, address, initial_cluster.as_deref(), &ctx)?;
    let mut variables = Vec::new();
    let mut set =
        |key: &str, value: &str| variables.push((format!("IRONCLAD_{key}"), value.to_owned()));

    set("STORE__NAME", &store.name);
    set("STORE__CLUSTER_ID_FILE", &format!("{CONFIG_DIR}/pki/cluster-id"));
    set("STORE__INITIAL_CLUSTER", &store.initial_cluster);
    set("STORE__INITIAL_CLUSTER_STATE", &store.initial_cluster_state);

    // Listen on all addresses, so that the store and API server survive a change of the host's
    // address.
    let wildcard = if address.is_ipv4() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED)
    } else {
        IpAddr::V6(Ipv6Addr::UNSPECIFIED)
    };

    for (listener, listen) in
        [("CLIENT", &mut store.client.listen), ("PEER", &mut store.peer.listen)]
    {
        set(&format!("STORE__{listener}__ADVERTISE"), &format!("https://{listen}"));
        *listen = SocketAddr::new(wildcard, listen.parse::<SocketAddr>()?.port()).to_string();
        set(&format!("STORE__{listener}__LISTEN"), listen);
        set(&format!("STORE__{listener}__TLS"), "files");
    }

    set("APISERVER__STORE__ENDPOINTS", &store.client.local_url());
    for files in ["STORE__CLIENT__FILES", "STORE__PEER__FILES", "APISERVER__STORE__TLS"] {
        for (key, file) in [("CA", "ca.crt"), ("CERT", "member.crt"), ("KEY", "member.key")] {
            set(&format!("{files}__{key}"), &format!("{CONFIG_DIR}/pki/store/{file}"));
        }
    }

    for daemon in ["SCHEDULER", "CONTROLLER_MANAGER"] {
        set(&format!("{daemon}__LEADER_ELECT"), "true");
        set(&format!("{daemon}__IDENTITY"), &address.to_string());
    }

    Ok(variables)
}

/// Waits until the local store is a voting member with this address. Until then it cannot serve an
/// API server.
pub(super) async fn wait_until_voting(data_dir: &DataDir, address: IpAddr) -> anyhow::Result<()> {
    let ctx = Context::new(CancellationToken::new());
    let store = members::channel(data_dir, &address.to_string())?;
    if data_dir.join_config_file().exists() {
        members::wait_until_promoted(store.clone(), data_dir, address, &ctx).await?;
    }
    let synced = tokio::time::timeout(
        STORE_TIMEOUT,
        members::sync_peer_url(store.clone(), address, ctx.clone()),
    )
    .await;
    synced.with_context(|| format!("the store at {address} is not responding"))?;

    let verified = identity::verify(data_dir, store, identity::EmptyStore::Reject, &ctx);
    let verified = tokio::time::timeout(STORE_TIMEOUT, verified).await;
    verified.context("cannot read the cluster ID from the store")?
}

/// Publishes the `cluster-info` ConfigMap for joining hosts.
pub(super) async fn publish_cluster_info(
    data_dir: &DataDir,
    cluster: &ClusterConfig,
    address: IpAddr,
) -> anyhow::Result<()> {
    let tls = kubeconfig::read_admin(&data_dir.kubeconfig())?.tls;
    let server = format!("https://{}", SocketAddr::new(address, API_PORT));
    let info = control_plane::cluster_info_config_map(&server, &tls.ca, cluster)?;

    control_plane::publish_cluster_info(
        info,
        host::connection::admin_channel(data_dir)?,
        Context::new(CancellationToken::new()),
    )
    .await;

    save_api_servers(data_dir).await
}

/// Records the URLs of all API servers for CLI commands on this host.
pub(super) async fn save_api_servers(data_dir: &DataDir) -> anyhow::Result<()> {
    let client = Client::new(host::connection::admin_channel(data_dir)?, "ironclad");
    let slice = client.get::<EndpointSlice>("default", "kubernetes").await;
    apiserver_endpoints::save_urls(
        data_dir,
        &apiserver_endpoints::urls_from_slice(&slice.context("cannot list the API servers")?),
    );

    Ok(())
}
