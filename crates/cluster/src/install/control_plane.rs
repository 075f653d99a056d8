//! Control-plane setup for a host with one service per daemon. It does what `ironclad up` and
//! `ironclad join` do in process, through the environment file and calls to the store.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use client::Client;
use daemon::Context;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio_util::sync::CancellationToken;

use super::{CONFIG_DIR, InstallTarget};
use crate::credentials::NodeCredentials;
use crate::data_dir::DataDir;
use crate::host_address::API_PORT;
use crate::{apiserver_endpoints, control_plane, identity, kubeconfig, store_membership};

/// This variable is set on every host that others can join.
pub(super) const PEER_LISTEN: &str = "IRONCLAD_STORE__PEER__LISTEN";

/// How long a newly started store may take to respond.
const STORE_TIMEOUT: Duration = Duration::from_secs(60);

/// Issues the store's certificate, and returns the variables that enable peer connections and
/// leader election.
pub(super) fn store_environment(
    data_dir: &DataDir,
    address: IpAddr,
) -> anyhow::Result<Vec<(String, String)>> {
    let initial = NodeCredentials::open(data_dir)?.and_then(|member| member.config.initial_cluster);
    let ctx = Context::new(CancellationToken::new());
    let mut store = store_membership::store_config(data_dir, address, initial.as_deref(), &ctx)?;
    let mut all = Vec::new();
    let mut set = |key: &str, value: &str| all.push((format!("IRONCLAD_{key}"), value.to_owned()));

    set("STORE__NAME", &store.name);
    set("STORE__CLUSTER_ID_FILE", &format!("{CONFIG_DIR}/pki/cluster-id"));
    set("STORE__INITIAL_CLUSTER", &store.initial_cluster);
    set("STORE__INITIAL_CLUSTER_STATE", &store.initial_cluster_state);

    // Listen on all addresses, so that the store and API server survive a change of the host's
    // address.
    let any = if address.is_ipv4() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED)
    } else {
        IpAddr::V6(Ipv6Addr::UNSPECIFIED)
    };

    for (side, listen) in [("CLIENT", &mut store.client.listen), ("PEER", &mut store.peer.listen)] {
        set(&format!("STORE__{side}__ADVERTISE"), &format!("https://{listen}"));
        *listen = SocketAddr::new(any, listen.parse::<SocketAddr>()?.port()).to_string();
        set(&format!("STORE__{side}__LISTEN"), listen);
        set(&format!("STORE__{side}__TLS"), "files");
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

    Ok(all)
}

/// Waits until the local store is a voting member with this address. Until then it cannot serve an
/// API server.
pub(super) async fn wait_until_voting(data_dir: &DataDir, address: IpAddr) -> anyhow::Result<()> {
    let ctx = Context::new(CancellationToken::new());
    let store = store_membership::channel(data_dir, &address.to_string())?;
    if data_dir.member().exists() {
        store_membership::wait_until_promoted(store.clone(), data_dir, address, &ctx).await?;
    }
    let settled = tokio::time::timeout(
        STORE_TIMEOUT,
        store_membership::sync_peer_url(store.clone(), address, ctx.clone()),
    )
    .await;
    settled.with_context(|| format!("the store at {address} is not responding"))?;

    let verified = identity::verify(data_dir, store, identity::EmptyStore::Reject, &ctx);
    let verified = tokio::time::timeout(STORE_TIMEOUT, verified).await;
    verified.context("cannot read the cluster ID from the store")?
}

/// Publishes the `cluster-info` ConfigMap for joining hosts.
pub(super) async fn publish_cluster_info(
    host: &InstallTarget,
    address: IpAddr,
) -> anyhow::Result<()> {
    let data_dir = host.data_dir();
    let networks = host.networks()?;
    let tls = kubeconfig::read_admin(&data_dir.kubeconfig())?.tls;
    let server = format!("https://{}", SocketAddr::new(address, API_PORT));
    let controllers: controller_manager::Config = host.settings("controller-manager")?;
    let pods = &networks.pod_cidr;
    let services = &networks.service_cidr;

    let info = control_plane::cluster_info_config_map(
        &server,
        &tls.ca,
        pods,
        services,
        &controllers.load_balancer_pools,
    )?;

    control_plane::publish_cluster_info(
        info,
        crate::connection::admin_channel(&data_dir)?,
        Context::new(CancellationToken::new()),
    )
    .await;

    remember_servers(&data_dir).await
}

/// Records the URLs of all API servers for CLI commands on this host.
pub(super) async fn remember_servers(data_dir: &DataDir) -> anyhow::Result<()> {
    let client = Client::new(crate::connection::admin_channel(data_dir)?, "ironclad");
    let slice = client.get::<EndpointSlice>("default", "kubernetes").await;
    apiserver_endpoints::save_urls(
        data_dir,
        &apiserver_endpoints::urls_from_slice(&slice.context("cannot list the API servers")?),
    );

    Ok(())
}
