//! A machine with a service for each daemon, as one of several in a control plane. What `ironclad up` and `join` do for that
//! within their process is done here from outside: by the services' environment, and by calls to the store.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use client::Client;
use daemon::Context;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio_util::sync::CancellationToken;

use super::{Place, SETTINGS};
use crate::join::API_PORT;
use crate::layout::Layout;
use crate::member::Member;
use crate::{cluster, identity, kubeconfig, members, servers, target};

/// In the environment of every machine that others can join.
pub(super) const PEER_LISTEN: &str = "IRONCLAD_STORE__PEER__LISTEN";
/// How long a store that has started may take to answer.
const STORE_TIMEOUT: Duration = Duration::from_secs(60);

/// Gives the store its certificate, and returns the variables that open it to other members and make leaders be elected.
pub(super) fn variables(layout: &Layout, own: IpAddr) -> anyhow::Result<Vec<(String, String)>> {
    let initial = Member::open(layout)?.and_then(|member| member.place.initial_cluster);
    let ctx = Context::new(CancellationToken::new());
    let mut store = members::config(layout, own, initial.as_deref(), &ctx)?;
    let mut all = Vec::new();
    let mut set = |key: &str, value: &str| all.push((format!("IRONCLAD_{key}"), value.to_owned()));
    set("STORE__NAME", &store.name);
    set("STORE__CLUSTER_ID_FILE", &format!("{SETTINGS}/pki/cluster-id"));
    set("STORE__INITIAL_CLUSTER", &store.initial_cluster);
    set("STORE__INITIAL_CLUSTER_STATE", &store.initial_cluster_state);
    // These are written once, and the machine may get another address: store and API server must not depend on it.
    let any = if own.is_ipv4() {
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
            set(&format!("{files}__{key}"), &format!("{SETTINGS}/pki/store/{file}"));
        }
    }
    for daemon in ["SCHEDULER", "CONTROLLER_MANAGER"] {
        set(&format!("{daemon}__LEADER_ELECT"), "true");
        set(&format!("{daemon}__IDENTITY"), &own.to_string());
    }
    Ok(all)
}

/// Returns when the store that was just started is a member that votes, known by this address. Before that it serves no API server.
pub(super) async fn admit(layout: &Layout, own: IpAddr) -> anyhow::Result<()> {
    let ctx = Context::new(CancellationToken::new());
    let store = members::channel(layout, &own.to_string())?;
    if layout.member().exists() {
        members::promote(store.clone(), layout, own, &ctx).await?;
    }
    let settled =
        tokio::time::timeout(STORE_TIMEOUT, members::settle(store.clone(), own, ctx.clone())).await;
    settled.with_context(|| format!("the store does not answer at {own}"))?;

    let verified = identity::verify(layout, store, identity::EmptyStore::Reject, &ctx);
    let verified = tokio::time::timeout(STORE_TIMEOUT, verified).await;
    verified.context("cannot read the cluster ID from the store")?
}

/// Writes down what machines that join read first.
pub(super) async fn announce(place: &Place, own: IpAddr) -> anyhow::Result<()> {
    let (layout, networks) = (place.layout(), place.networks()?);
    let tls = kubeconfig::read_admin(&layout.kubeconfig())?.tls;
    let server = format!("https://{}", SocketAddr::new(own, API_PORT));
    let controllers: controller_manager::Config = place.settings("controller-manager")?;
    let (pods, services) = (&networks.pod_cidr, &networks.service_cidr);
    let told =
        cluster::announcement(&server, &tls.ca, pods, services, &controllers.load_balancer_pools)?;
    cluster::announce(told, target::channel(&layout)?, Context::new(CancellationToken::new()))
        .await;
    remember_servers(&layout).await
}

/// Lets commands on this machine know the other API servers.
pub(super) async fn remember_servers(layout: &Layout) -> anyhow::Result<()> {
    let client = Client::new(target::channel(layout)?, "ironclad");
    let slice = client.get::<EndpointSlice>("default", "kubernetes").await;
    servers::remember(layout, &servers::urls(&slice.context("ask for the API servers")?));
    Ok(())
}
