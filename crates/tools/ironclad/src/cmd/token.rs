//! `ironclad token`: manages the bootstrap tokens with which hosts join.

use daemon::outln;
use ironctl::context::{ClusterFlags, Session};
use ironctl::printers::Table;
use shell::command;
use std::io::IsTerminal as _;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use auth::bootstrap::{SECRET_HASH, SECRET_PREFIX, SECRET_TYPE};
use client::Client;
use client::client::{DeleteOptions, Scope};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use serde_json::{Value, json};

use daemon::block_on;
use host::apiserver_endpoints;
use host::cluster_info::API_VIP_KEY;
use host::data_dir::DataDir;
use host::kubeconfig;
use host::kubeconfig::{CLUSTER_INFO, CLUSTER_INFO_NAMESPACE};
use pki::control_plane_keys::{ControlPlaneKeys, KEYS_PREFIX};

const NAMESPACE: &str = "kube-system";
const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

/// Length of the key that encrypts the control-plane keys, in characters of five bits each.
const KEY_LENGTH: usize = 32;

/// The `token` commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a join token and print the join command
    Create(CreateArgs),
    /// List join tokens
    List(ListArgs),
    /// Delete join tokens, so that no host can join with them
    #[command(aliases = ["remove", "rm"])]
    Delete(DeleteArgs),
}

/// Arguments of `token create`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    target: ClusterFlags,
    /// Lifetime of the token, or 0 for no expiry
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = ironctl::parse_duration)]
    ttl: Duration,
    /// Allow joining as a control-plane node; anyone with the token can obtain the cluster's CA
    /// keys
    #[arg(long)]
    control_plane: bool,
    /// Print only the token
    #[arg(long, short)]
    quiet: bool,
}

/// Arguments of `token list`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    target: ClusterFlags,
}

/// Arguments of `token delete`.
#[derive(Debug, clap::Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    target: ClusterFlags,
    /// Tokens or token IDs (the part before the first dot)
    #[arg(required = true, value_name = "TOKEN")]
    tokens: Vec<String>,
}

/// Runs the commands.
pub(crate) fn main(command: &TokenCommand) -> anyhow::Result<()> {
    match command {
        TokenCommand::Create(args) => block_on(create(args)),
        TokenCommand::List(args) => {
            block_on(async { list(&Session::open(&args.target).await?.client).await })
        }
        TokenCommand::Delete(args) => block_on(async {
            let client = Session::open(&args.target).await?.client;
            for token in &args.tokens {
                let id = token.split('.').next().unwrap_or_default();
                let name = format!("{SECRET_PREFIX}{id}");
                client.delete::<Secret>(NAMESPACE, &name, DeleteOptions::default()).await?;
                outln!("token {id} deleted");
            }

            Ok(())
        }),
    }
}

/// Returns a random string of `LENGTH` base32 characters.
fn random_string<const LENGTH: usize>() -> String {
    rand::random::<[u8; LENGTH]>()
        .map(|b| char::from(ALPHABET[usize::from(b % 32)]))
        .iter()
        .collect()
}

async fn create(args: &CreateArgs) -> anyhow::Result<()> {
    let id = random_string::<6>();
    let secret = random_string::<16>();
    let session = Session::open(&args.target).await?;
    let client = &session.client;

    // Read the keys first, so that a failure leaves no token behind.
    let keys = match args.control_plane {
        true => {
            pki::key_rotation::check_not_in_progress(client).await?;
            Some(ControlPlaneKeys::open(session.require_local("--control-plane")?)?)
        }
        false => None,
    };

    let mut data = json!({"token-id": id, "usage-bootstrap-authentication": "true"});
    data[SECRET_HASH] = json!(auth::bootstrap::hash_secret(&secret));

    if !args.ttl.is_zero() {
        let expiry = daemon::Clock::system().now() + jiff::SignedDuration::try_from(args.ttl)?;
        data["expiration"] = json!(expiry.strftime("%Y-%m-%dT%H:%M:%SZ").to_string());
    }

    let object: Secret = client::json::from_value(json!({
        "metadata": {"namespace": NAMESPACE, "name": format!("{SECRET_PREFIX}{id}")},
        "type": SECRET_TYPE, "stringData": data,
    }))?;

    let token = client.create(&object).await?;
    let mut join_token = format!("{id}.{secret}");
    if let Some(keys) = keys {
        let key = random_string::<KEY_LENGTH>();
        let uploaded = upload_keys(client, &token, &id, keys.seal(&key)?).await;
        uploaded.context("cannot upload the control-plane keys")?;
        join_token = format!("{join_token}.{key}");
    }

    if args.quiet {
        outln!("{join_token}");
        return Ok(());
    }

    let info = client.get::<ConfigMap>(CLUSTER_INFO_NAMESPACE, CLUSTER_INFO).await;
    let info =
        info.context("cannot read the cluster-info ConfigMap, which 'ironclad install' creates")?;
    let mut data = info.data.unwrap_or_default();
    let kubeconfig = data.remove("kubeconfig").unwrap_or_default();
    let kubeconfig::ClusterEndpoint { server, ca } = kubeconfig::parse_cluster_info(&kubeconfig)?;

    // With a virtual IP, that is the address in `cluster-info`.
    let has_virtual_ip = data.get(API_VIP_KEY).is_some_and(|address| !address.is_empty());
    let local = session.local.as_ref().filter(|_| !has_virtual_ip);
    let server = local.and_then(running_server).unwrap_or(server);
    let hash = auth::ca_bundle::fingerprints(&ca).join(",");
    let role_flag = if args.control_plane { " --control-plane" } else { "" };

    // Only the address is text from the cluster.
    let quoted = command!("ironclad join --server {}", server).to_string();
    let join = if std::io::stdout().is_terminal() {
        quoted
    } else {
        join_for_script(&server).unwrap_or(quoted)
    };
    outln!("{join} --token {join_token} --ca-hash {hash}{role_flag}");
    Ok(())
}

/// Starts the command without the quotes that zsh needs around an IPv6 address, because scripts split
/// it at spaces. Returns `None` unless the server is an IP address, which no shell can misread.
fn join_for_script(server: &str) -> Option<String> {
    let address: SocketAddr = server.strip_prefix("https://")?.parse().ok()?;
    Some(format!("{} https://{address}", command!("ironclad join --server")))
}

/// Returns the URL of a running API server, preferably this host's, if this host is a member.
///
/// `cluster-info` names the control-plane host that started last, which may have been removed since.
fn running_server(data_dir: &DataDir) -> Option<String> {
    let own_address = host::recorded_members::own_address(data_dir)?;
    let mut urls = apiserver_endpoints::saved_urls(data_dir);

    let own_index = urls.iter().position(|url| host::recorded_members::host(url) == own_address)?;
    urls.rotate_left(own_index);
    apiserver_endpoints::reachable_first(&mut urls);
    urls.into_iter().next()
}

/// Stores the encrypted keys and lets the token's user read them. The token owns these objects, so
/// they are deleted with it.
async fn upload_keys(
    client: &Client,
    token: &Secret,
    id: &str,
    sealed: Value,
) -> anyhow::Result<()> {
    let name = format!("{KEYS_PREFIX}{id}");
    let owner = json!([{
        "apiVersion": "v1", "kind": "Secret", "name": token.metadata.name, "uid": token.metadata.uid,
    }]);
    let metadata = json!({"namespace": NAMESPACE, "name": name, "ownerReferences": owner});
    let secret: Secret = client::json::from_value(json!({"metadata": metadata, "data": sealed}))?;
    let rules = json!([{"apiGroups": [""], "resources": ["secrets"], "resourceNames": [name], "verbs": ["get"]}]);
    let role: Role = client::json::from_value(json!({"metadata": metadata, "rules": rules}))?;
    let group = "rbac.authorization.k8s.io";
    let user = json!({"apiGroup": group, "kind": "User", "name": format!("system:bootstrap:{id}")});

    let binding: RoleBinding = client::json::from_value(json!({
        "metadata": metadata, "subjects": [user],
        "roleRef": {"apiGroup": group, "kind": "Role", "name": name},
    }))?;
    client.create(&secret).await?;
    client.create(&role).await?;
    client.create(&binding).await?;

    Ok(())
}

async fn list(client: &Client) -> anyhow::Result<()> {
    let scope = Scope {
        namespace: NAMESPACE.to_owned(),
        fields: format!("type={SECRET_TYPE}"),
        ..Scope::default()
    };

    let (secrets, _) = client.list::<Secret>(&scope).await?;
    let heading = ["TOKEN", "EXPIRES", "DESCRIPTION"].map(str::to_owned).to_vec();
    let rows = secrets.iter().map(|secret| {
        let text = |key: &str| {
            let bytes = secret.data.as_ref().and_then(|data| data.get(key));
            bytes.map(|b| String::from_utf8_lossy(&b.0).into_owned()).unwrap_or_default()
        };

        let expiry = text("expiration");
        let expiry = if expiry.is_empty() { "never".to_owned() } else { expiry };
        vec![text("token-id"), expiry, text("description")]
    });

    let rows: Vec<Vec<String>> = std::iter::once(heading).chain(rows).collect();
    daemon::print_stdout(&Table::default().format_rows(&rows));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_gets_only_an_ip_address_without_quotes() {
        let join = join_for_script("https://[2001:db8::1]:6443");
        assert_eq!(join.unwrap(), "ironclad join --server https://[2001:db8::1]:6443");
        assert_eq!(join_for_script("https://[::1]:6443;reboot"), None);
    }
}
