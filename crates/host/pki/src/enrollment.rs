//! Enrolls this host in an existing cluster: verifies the cluster's CA and obtains credentials with
//! a bootstrap token.
//!
//! A worker can enroll again, for example after its client certificate has expired or the server
//! has moved. It keeps its name, pods and data, and its old key proves that it is the same node.

use std::net::IpAddr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use auth::pki::Subject;
use client::Client;
use daemon::net::tls::{ClientIdentity, ClientTls};
use daemon::{Channel, Context};
use host::address::{self, parse_server};
use host::cluster_info::{API_PORT_KEY, API_VIP_KEY, POD_CIDR_KEY, SERVICE_CIDR_KEY};
use host::data_dir::DataDir;
use host::data_dir::join_config::JoinConfig;
use host::doctor::{self, ClusterCidrs, Phase};
use host::kubeconfig::{CLUSTER_INFO, CLUSTER_INFO_NAMESPACE};
use host::settings::Settings;
use host::settings::release_0_2::{CLUSTER_DOMAIN_KEY, DISABLE_KEY, LOAD_BALANCER_POOLS_KEY};
use host::settings::shared::{SharedRecord, SharedValues};
use host::{apiserver_endpoints, process};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kinds::cluster_config::{self, ClusterConfig, Revision};
use membership::members;
use tokio_util::sync::CancellationToken;

use crate::control_plane_keys::{
    ControlPlaneKeys, JoinToken, KEYS_NAMESPACE, KEYS_PREFIX, split_token,
};
use crate::credentials::{NodeCredentials, is_from_unknown_ca, trust};

/// The environment variable that may hold the join token.
const TOKEN_VARIABLE: &str = "IRONCLAD_TOKEN";

/// How often, and how many times, a worker asks for its name back. By default, a Node becomes
/// NotReady after about a minute.
const NOT_READY_INTERVAL: Duration = Duration::from_secs(10);
const NOT_READY_ATTEMPTS: usize = 18;

/// The parameters for joining a cluster, as `ironclad token create` prints them.
#[derive(Debug, Clone, Default)]
pub struct Invitation {
    /// Address of one of the cluster's API servers.
    pub server: Option<String>,
    /// Join token. Other local users can see it until the host has joined; prefer --token-file or
    /// the IRONCLAD_TOKEN environment variable.
    pub token: Option<String>,
    /// Read the join token from this file.
    pub token_file: Option<PathBuf>,
    /// Fingerprint of the cluster CA's public key, or several separated by commas.
    pub ca_hash: Option<String>,
    /// Join as a control-plane node, which also runs the store, API server, scheduler and
    /// controllers.
    pub control_plane: bool,
}

impl Invitation {
    /// Returns the join token from `--token`, `--token-file` or the environment, in that order.
    fn token(&self) -> anyhow::Result<String> {
        let token = match (&self.token, &self.token_file) {
            (Some(token), _) => token.clone(),
            (None, Some(path)) => apimachinery::text::read_file(path)
                .with_context(|| format!("cannot read the join token from {}", path.display()))?,
            (None, None) => std::env::var(TOKEN_VARIABLE).unwrap_or_default(),
        };

        let token = token.trim();
        if token.is_empty() {
            bail!(
                "no join token was given. Pass --token or --token-file, or set {TOKEN_VARIABLE}. \
                 'ironclad token create' on a control-plane host prints one."
            );
        }
        Ok(token.to_owned())
    }

    /// Replaces this process with one that has no token in its command line or environment.
    ///
    /// Any local user can read a command line, and containerd would inherit the environment. Returns
    /// `Ok` only if there was nothing to remove.
    ///
    /// # Errors
    /// If this binary cannot be executed.
    pub fn restart_without_token(&self) -> anyhow::Result<()> {
        let has_token = self.token.is_some()
            || self.token_file.is_some()
            || std::env::var_os(TOKEN_VARIABLE).is_some();
        if !has_token {
            return Ok(());
        }

        let options = ["--token", "--token-file", "--server", "--ca-hash"];
        let mut arguments = process::without_options(std::env::args_os().skip(1), &options);
        arguments.retain(|argument| argument != "--control-plane");

        let mut command = process::self_command();
        command.args(arguments).env_remove(TOKEN_VARIABLE).env(process::CHECKED_VARIABLE, "1");
        let error = command.exec();
        Err(error).context("cannot restart without the join token")
    }
}

/// Verifies the cluster's CA and obtains this host's credentials with the join token.
///
/// # Errors
/// If the invitation is incomplete, the data directory already has a cluster, the CA does not match
/// the pinned hash, or the cluster rejects the host.
pub fn enroll(invitation: &Invitation, settings: &Settings) -> anyhow::Result<()> {
    let Settings { cluster, data_dir, .. } = settings;
    let (Some(server), Some(ca_hash)) = (&invitation.server, &invitation.ca_hash) else {
        bail!(
            "{} has not joined a cluster. Run 'ironclad token create' on a control-plane \
                 host to get the join command",
            data_dir.dir().display()
        );
    };

    // Do not check for keys, which a failed control-plane join also leaves behind.
    if data_dir.kubeconfig().exists() || store::has_data(&data_dir.store_dir()) {
        bail!("{} already contains a cluster. Use another --data-dir", data_dir.dir().display());
    }

    // Fetch the CA and check it against the pinned hash before sending the token.
    let token = invitation.token()?;
    let JoinToken { token, key } = split_token(&token);
    let (host, port) = parse_server(server)?;
    let ca = auth::pubkey_pin::fetch_pinned_ca(&host, port, ca_hash)
        .map_err(|error| explain_pinning_failure(&error, &host, port))?;
    let url = format!("https://{}:{port}", address::url_host(&host));
    let node = cluster.node_name.clone().unwrap_or_else(address::default_node_name);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;

    runtime.block_on(async {
        let ctx = Context::new(CancellationToken::new());
        host::compatibility::check_server(&url).await?;
        let channel = connect_with_token(&url, &ca, token)?;
        let client = Client::new(channel.clone(), "ironclad-join");
        let info = read_cluster_info(&client).await?;

        // During a rotation, the cluster has another CA besides the pinned one.
        let bundle = trust::confirmed_bundle(&info, &ca, vec![url.clone()], &ctx).await?;
        let ca = bundle.unwrap_or(ca);
        let data = info.data.clone().unwrap_or_default();
        let required_value = |key: &str| {
            data.get(key)
                .cloned()
                .with_context(|| format!("the {CLUSTER_INFO} ConfigMap has no {key}"))
        };
        let list = |key: &str| {
            let items = data.get(key).into_iter().flat_map(|items| items.split(','));
            items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
        };
        let mut config = JoinConfig {
            servers: vec![url.clone()],
            join_url: Some(url.clone()),
            node: node.clone(),
            pod_cidr: required_value(POD_CIDR_KEY)?,
            service_cidr: required_value(SERVICE_CIDR_KEY)?,
            load_balancer_pools: list(LOAD_BALANCER_POOLS_KEY),
            cluster_domain: data.get(CLUSTER_DOMAIN_KEY).cloned(),
            api_port: data.get(API_PORT_KEY).and_then(|port| port.parse().ok()),
            api_vip: data.get(API_VIP_KEY).filter(|address| !address.is_empty()).cloned(),
            disable: list(DISABLE_KEY),
            initial_cluster: None,
        };

        if !data_dir.has_cluster() && !data_dir.is_in_image() {
            let cidrs = ClusterCidrs { pod: &config.pod_cidr, service: &config.service_cidr };
            doctor::enforce(
                &doctor::check_cidrs(cidrs, Phase::FirstStart),
                &cluster.ignore_checks,
            )?;
        }

        let revision = read_cluster_config(&client).await?;
        let record_settings = |values: Option<SharedValues>| match values {
            Some(values) => SharedRecord::default().accepting(values).write(data_dir),
            None => Ok(()),
        };

        // A worker requests certificates. A control-plane host downloads the CA keys and joins the
        // store as a learner.
        data_dir.prepare()?;

        if !invitation.control_plane {
            // A worker that enrolls again follows the cluster by itself.
            let is_new = !data_dir.join_config_file().exists();
            NodeCredentials::enroll(data_dir, config, &ca, channel, &ctx).await?;
            if is_new {
                record_settings(revision.map(SharedValues::for_worker))?;
            }
            return trust::record_cluster(data_dir, &info);
        }
        let keys = download_shared_keys(&client, token, key).await?;
        keys.write(data_dir, &ca)?;
        let apiserver: storage_format::config::OfflineConfig = settings.daemon("apiserver")?;
        let provider_config = apiserver.encryption.provider_config.as_deref();
        crate::secrets_encrypt::check_provider_config(data_dir, &url, provider_config).await?;

        let mut shared = None;
        if let Some(revision) = revision {
            let values = SharedValues::with_secret(revision, &admin_client(&url, data_dir)?).await;
            shared = Some(values.context("cannot inherit the cluster's backup target")?);
        }

        let configured = cluster.node_ip.first().copied();
        let own_address = configured.map_or_else(|| source_address(&host, port), Ok)?;

        // A DNS name may lead to a load balancer, and is not in the store's certificate.
        let is_member_address = host.parse::<IpAddr>().is_ok_and(|address| {
            config.api_vip.as_ref().is_none_or(|vip| vip.parse() != Ok(address))
        });
        let member =
            if is_member_address { host.clone() } else { find_member(&url, data_dir).await? };
        config.initial_cluster =
            Some(members::register_learner(data_dir, own_address, &member, &ctx).await?);
        crate::secrets_encrypt::download_keys(data_dir, &url).await?;
        record_settings(shared)?;
        config.write(data_dir)?;

        // A former member kept the ID until now. With it, an empty store would count as lost.
        let _usually_missing = std::fs::remove_file(data_dir.cluster_id_file());
        Ok(())
    })?;

    host::progress!("This host has joined the cluster at {url} as node {node}.");
    Ok(())
}

/// Returns a channel that verifies the server with `ca`, and authenticates with a join token.
fn connect_with_token(url: &str, ca: &str, token: &str) -> anyhow::Result<Channel> {
    let tls = ClientTls { ca: ca.to_owned(), identity: None, server_name: None };
    let channel = daemon::net::channel::connect(url, Some(&tls))?;
    daemon::net::channel::with_bearer_token(channel, token)
}

async fn read_cluster_info(client: &Client) -> anyhow::Result<ConfigMap> {
    let info = client.get::<ConfigMap>(CLUSTER_INFO_NAMESPACE, CLUSTER_INFO).await;
    info.map_err(|error| match error.code() {
        401 => anyhow::anyhow!(
            "the join token is invalid or has expired. Create a new one with 'ironclad token create'"
        ),
        _ => anyhow::Error::from(error).context("cannot read the cluster-info ConfigMap"),
    })
}

/// Returns the settings that the cluster's hosts follow, or `None` if it has only just been created.
async fn read_cluster_config(client: &Client) -> anyhow::Result<Option<Revision>> {
    match client.get::<ClusterConfig>("", cluster_config::NAME).await {
        Err(error) if error.is_not_found() || error.is_forbidden() => Ok(None),
        found => {
            let ClusterConfig { spec, status, .. } =
                found.context("cannot read the ClusterConfig")?;
            Ok(Some(status.current.unwrap_or(Revision { id: String::new(), settings: spec })))
        }
    }
}

/// Calls the cluster of `invitation` with its token, after verifying the cluster's CA.
fn call_cluster<T>(
    invitation: &Invitation,
    call: impl AsyncFnOnce(Client, JoinToken<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let server = invitation.server.as_deref().context("--server is missing")?;
    let ca_hash = invitation.ca_hash.as_deref().context("--ca-hash is missing")?;
    let token = invitation.token()?;
    let token = split_token(&token);

    let (host, port) = parse_server(server)?;
    let ca = auth::pubkey_pin::fetch_pinned_ca(&host, port, ca_hash)
        .map_err(|error| explain_pinning_failure(&error, &host, port))?;
    let url = format!("https://{}:{port}", address::url_host(&host));

    daemon::block_on(async {
        let channel = connect_with_token(&url, &ca, token.token)?;
        call(Client::new(channel, "ironclad-join"), token).await
    })
}

/// Checks that `invitation` would admit a control-plane host, without changing anything.
///
/// # Errors
/// If the cluster is unreachable, or the token does not give access to the shared keys.
pub fn check_control_plane_token(invitation: &Invitation) -> anyhow::Result<()> {
    call_cluster(invitation, async |client, JoinToken { token, key }| {
        let keys = download_shared_keys(&client, token, key).await;
        keys.map(drop).context("this host must join again, with a new control-plane token")
    })
}

/// Explains why the cluster's CA could not be fetched. Only a mismatch is blamed on the hash.
fn explain_pinning_failure(error: &anyhow::Error, host: &str, port: u16) -> anyhow::Error {
    let server = format!("{}:{port}", address::url_host(host));
    let cause = host::connection::connection_failure(error);

    if cause.contains("fingerprint") {
        return anyhow::anyhow!(
            "the CA of the cluster at {server} does not match --ca-hash. Copy the whole command \
             that 'ironclad token create' prints on that cluster."
        );
    }

    let next_step = if cause.contains("not valid for name") {
        format!("Use one of those names, or restart the cluster with '--tls-san {host}'")
    } else if cause.contains("expired") || cause.contains("not valid yet") {
        "Check the clocks of this host and the server".to_owned()
    } else {
        "Check --server, that the cluster is running, and that no firewall blocks the port".into()
    };
    anyhow::anyhow!("cannot reach the API server at {server}: {cause}. {next_step}.")
}

/// Downloads and decrypts the keys that control-plane hosts share.
async fn download_shared_keys(
    client: &Client,
    token: &str,
    key: Option<&str>,
) -> anyhow::Result<ControlPlaneKeys> {
    let id = token.split('.').next().unwrap_or_default();
    let name = format!("{KEYS_PREFIX}{id}");
    let key = key.context(
        "this token can join only workers. Create one with \
             'ironclad token create --control-plane'",
    )?;

    let secret = client.get::<Secret>(KEYS_NAMESPACE, &name).await;
    ControlPlaneKeys::unseal(&secret.context("cannot download the control-plane keys")?, key)
}

/// Connects as the administrator, with a certificate from the CA in the data directory.
fn admin_client(url: &str, data_dir: &DataDir) -> anyhow::Result<Client> {
    let pki = membership::identity::open_pki(&data_dir.pki())?;
    let subject = Subject::client("kubernetes-admin", Some(auth::identity::MASTERS));
    let admin = pki.ensure_certificate("admin", &subject)?;
    let identity = Some(ClientIdentity { cert: admin.cert, key: admin.key });
    let tls = ClientTls { ca: pki.ca().to_owned(), identity, server_name: None };

    Ok(Client::new(daemon::net::channel::connect(url, Some(&tls))?, "ironclad-join"))
}

/// Returns the address of a running control-plane host, for a `url` with a virtual IP or a DNS name.
/// The CA's key must be in the data directory.
///
/// # Errors
/// If the CA cannot be loaded, or the API servers cannot be listed.
pub async fn find_member(url: &str, data_dir: &DataDir) -> anyhow::Result<String> {
    let client = admin_client(url, data_dir)?;
    let slice = client.get::<EndpointSlice>("default", "kubernetes").await;
    let mut urls =
        apiserver_endpoints::urls_from_slice(&slice.context("cannot list the API servers")?);
    apiserver_endpoints::reachable_first(&mut urls);

    Ok(parse_server(urls.first().context("the cluster lists no API server")?)?.0)
}

/// Returns this host's source address towards the API server, which other nodes use to reach it.
fn source_address(host: &str, port: u16) -> anyhow::Result<IpAddr> {
    let local = address::source_address_for((host, port));
    local.with_context(|| format!("this host has no route to {host}"))
}

/// Enrolls a worker again if `invitation` names a server. Returns whether anything changed.
///
/// # Errors
/// If the host belongs to another cluster or would change its role, or if enrollment fails and the
/// existing certificate is unusable.
pub fn rejoin(invitation: &Invitation, settings: &Settings) -> anyhow::Result<bool> {
    let data_dir = &settings.data_dir;
    let (Some(joined), Some(server), Some(ca_hash)) =
        (NodeCredentials::open(data_dir)?, &invitation.server, &invitation.ca_hash)
    else {
        return Ok(false);
    };
    let is_trusted = joined.trusts_cluster(server, ca_hash)?;

    // Control-plane hosts have the CA's key and issue their own certificates.
    if joined.config.initial_cluster.is_some() {
        ensure!(
            is_trusted,
            "{} belongs to another cluster. Run 'ironclad down --purge' first. If it is the same \
             cluster, restored from a backup, pass the restored host's own IP address as --server",
            data_dir.dir().display()
        );
        return Ok(false);
    }
    if !is_trusted {
        check_restored_cluster(invitation, data_dir)?;
    }
    ensure!(
        !invitation.control_plane,
        "{} belongs to the worker {:?}. To change its role, run 'ironclad down --purge' first",
        data_dir.dir().display(),
        joined.config.node
    );

    let Err(error) = enroll_again(invitation, settings) else { return Ok(true) };
    if !is_trusted || is_from_unknown_ca(&error) || joined.check_node_certificate().is_err() {
        return Err(error);
    }

    if daemon::block_on(async { Ok(joined.is_revoked().await) })? {
        return Err(error.context("this node's certificate is revoked, so it needs a valid token"));
    }

    // A boot script may repeat an old command whose token has expired, or run while the server is
    // down. The certificate suffices, and only the server's address may be new.
    host::warning!("continuing with this node's existing certificate: {error:#}");
    let (host, port) = parse_server(server)?;
    let url = format!("https://{}:{port}", address::url_host(&host));
    let mut config = joined.config;
    if config.servers.contains(&url) {
        return Ok(false);
    }

    config.servers.insert(0, url);
    config.write(data_dir)?;
    Ok(true)
}

/// Checks that a cluster whose CA this worker does not know is its own, restored from a backup from
/// before a rotation of the CA.
fn check_restored_cluster(invitation: &Invitation, data_dir: &DataDir) -> anyhow::Result<()> {
    let info = call_cluster(invitation, async |client, _| read_cluster_info(&client).await);
    ensure!(
        trust::is_recorded_cluster(data_dir, &info?),
        "{} belongs to another cluster. Run 'ironclad down --purge' first. If it is the same \
         cluster with another CA, delete {} instead, and repeat this command",
        data_dir.dir().display(),
        data_dir.pki().join("ca.crt").display()
    );
    Ok(())
}

/// Enrolls a worker that has joined before. If the cluster does not know the CA of its certificate,
/// the worker can have its name back only once its Node is NotReady, so this waits for that.
fn enroll_again(invitation: &Invitation, settings: &Settings) -> anyhow::Result<()> {
    let mut result = enroll(invitation, settings);
    if result.as_ref().is_err_and(is_from_unknown_ca) {
        host::progress!(
            "The cluster does not know this node's certificate. Waiting until its Node is NotReady."
        );
    }

    for _ in 0..NOT_READY_ATTEMPTS {
        if !result.as_ref().is_err_and(is_from_unknown_ca) {
            break;
        }
        daemon::block_on(async {
            tokio::time::sleep(NOT_READY_INTERVAL).await;
            Ok(())
        })?;
        result = enroll(invitation, settings);
    }
    result
}
