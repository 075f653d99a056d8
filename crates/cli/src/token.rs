//! `ironclad token`: the tokens by which machines join.

use std::time::Duration;

use anyhow::Context as _;
use auth::bootstrap::{SECRET_HASH, SECRET_PREFIX, SECRET_TYPE, seal, unseal};
use auth::cert_dir::write_file;
use client::Client;
use client::client::{Delete, Scope};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use serde_json::{Value, json};

use crate::cluster::{INFO, INFO_NAMESPACE};
use crate::layout::Layout;
use crate::table::Table;
use crate::target::{Session, Target, block};
use crate::{kubeconfig, members, servers};

const NAMESPACE: &str = "kube-system";
const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
/// Characters, of five bits each, of the key that seals the cluster's keys.
const KEY_LENGTH: usize = 32;

/// The `token` commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Token {
    /// Make a token, and print the command by which a machine joins with it
    Create(Create),
    /// Show the tokens there are
    List(List),
    /// Let nobody join with a token any more
    Delete(Remove),
}

/// Arguments of `token create`.
#[derive(Debug, clap::Args)]
pub(crate) struct Create {
    #[command(flatten)]
    target: Target,
    /// How long it is good; 0 for ever
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = crate::duration)]
    ttl: Duration,
    /// Let machines become part of the control plane: whoever has the token gets the cluster's keys
    #[arg(long)]
    control_plane: bool,
    /// Only print the token
    #[arg(long, short)]
    quiet: bool,
}

/// Arguments of `token list`.
#[derive(Debug, clap::Args)]
pub(crate) struct List {
    #[command(flatten)]
    target: Target,
}

/// Arguments of `token delete`.
#[derive(Debug, clap::Args)]
pub(crate) struct Remove {
    #[command(flatten)]
    target: Target,
    /// The token, or the part before its first dot
    #[arg(required = true, value_name = "TOKEN")]
    tokens: Vec<String>,
}

/// Runs the commands.
pub(crate) fn main(command: &Token) -> anyhow::Result<()> {
    match command {
        Token::Create(args) => block(create(args)),
        Token::List(args) => block(async { list(&Session::open(&args.target)?.client).await }),
        Token::Delete(args) => block(async {
            let client = Session::open(&args.target)?.client;
            for token in &args.tokens {
                let id = token.split('.').next().unwrap_or_default();
                let name = format!("{SECRET_PREFIX}{id}");
                client.delete::<Secret>(NAMESPACE, &name, Delete::default()).await?;
                crate::say!("token {id} deleted");
            }
            Ok(())
        }),
    }
}

/// So many characters that nobody guesses.
fn random<const LENGTH: usize>() -> String {
    rand::random::<[u8; LENGTH]>()
        .map(|b| char::from(ALPHABET[usize::from(b % 32)]))
        .iter()
        .collect()
}

async fn create(args: &Create) -> anyhow::Result<()> {
    let (id, secret) = (random::<6>(), random::<16>());
    let client = Session::open(&args.target)?.client;
    let mut data = json!({"token-id": id, "usage-bootstrap-authentication": "true"});
    data[SECRET_HASH] = json!(auth::bootstrap::hash(&secret));
    if !args.ttl.is_zero() {
        let end = daemon::Clock::system().now() + jiff::SignedDuration::try_from(args.ttl)?;
        data["expiration"] = json!(end.strftime("%Y-%m-%dT%H:%M:%SZ").to_string());
    }
    let object: Secret = serde_json::from_value(json!({
        "metadata": {"namespace": NAMESPACE, "name": format!("{SECRET_PREFIX}{id}")},
        "type": SECRET_TYPE, "stringData": data,
    }))?;
    let token = client.create(&object).await?;
    let mut printed = format!("{id}.{secret}");
    if args.control_plane {
        let key = random::<KEY_LENGTH>();
        let layout = Layout::new(args.target.data_dir.as_deref());
        let sealed = Keys::open(&layout)?.seal(&key)?;
        share(&client, &token, &id, sealed).await.context("share the keys")?;
        printed = format!("{printed}.{key}");
    }
    if args.quiet {
        crate::say!("{printed}");
        return Ok(());
    }
    let info = client.get::<ConfigMap>(INFO_NAMESPACE, INFO).await;
    let info = info.context("ask for cluster-info, which `ironclad install` writes here")?;
    let kubeconfig = info.data.and_then(|mut data| data.remove("kubeconfig")).unwrap_or_default();
    let (server, ca) = kubeconfig::parse_cluster_info(&kubeconfig)?;
    let server = running_server(&Layout::new(args.target.data_dir.as_deref())).unwrap_or(server);
    let hash = auth::pubkey_pin::fingerprint(&ca)?;
    let more = if args.control_plane { " --control-plane" } else { "" };
    crate::say!("ironclad join --server {server} --token {printed} --ca-hash {hash}{more}");
    Ok(())
}

/// Returns the URL of a running API server, preferably this host's, if this host is a member.
///
/// `cluster-info` names the control-plane host that started last, which may have been removed since.
fn running_server(layout: &Layout) -> Option<String> {
    let own_address = members::own_address(layout)?;
    let mut urls = servers::known(layout);

    let own = urls.iter().position(|url| members::host(url) == own_address)?;
    urls.rotate_left(own);
    servers::reachable_first(&mut urls);
    urls.into_iter().next()
}

/// What is shown to the API server of a printed token, `ID.SECRET`, and the key that follows in one for control planes. The
/// cluster never learns that key.
pub(crate) fn split(printed: &str) -> (&str, Option<&str>) {
    match printed.rsplit_once('.') {
        Some((token, key)) if token.contains('.') => (token, Some(key)),
        _ => (printed, None),
    }
}

/// Where a token for control planes finds the keys; its id follows.
pub(crate) const KEYS_PREFIX: &str = "ironclad-keys-";
pub(crate) const KEYS_NAMESPACE: &str = NAMESPACE;

/// What the machines of a control plane have in common, by file below `pki`.
#[derive(Debug)]
pub(crate) struct Keys(Vec<(&'static str, String)>);

/// The keys of the cluster's authority, of tokens and of the store's members, in the order in which they are written.
const FILES: [&str; 4] = ["ca.key", "sa.key", "store/ca.crt", "store/ca.key"];

impl Keys {
    fn open(layout: &Layout) -> anyhow::Result<Self> {
        let read = |file: &'static str| {
            let text = std::fs::read_to_string(layout.pki().join(file));
            Ok((file, text.with_context(|| format!("{file}: others cannot reach this cluster"))?))
        };
        FILES.into_iter().map(read).collect::<anyhow::Result<_>>().map(Self)
    }

    /// As the data of a Secret. Many read all Secrets, such as Ingress controllers, who are not to own the cluster.
    fn seal(&self, key: &str) -> anyhow::Result<Value> {
        let mut data = json!({});
        for (file, text) in &self.0 {
            data[file.replace('/', "-")] = json!(ByteString(seal(text, key)?));
        }
        Ok(data)
    }

    pub(crate) fn unseal(secret: &Secret, key: &str) -> anyhow::Result<Self> {
        let data = secret.data.clone().unwrap_or_default();
        let read = |file: &'static str| {
            let bytes = data.get(&file.replace('/', "-")).with_context(|| format!("no {file}"))?;
            Ok((file, unseal(&bytes.0, key).context("open the cluster's keys with the token")?))
        };
        FILES.into_iter().map(read).collect::<anyhow::Result<_>>().map(Self)
    }

    /// Writes them to where the control plane looks for them, with the authority that they belong to.
    pub(crate) fn write(&self, layout: &Layout, ca: &str) -> anyhow::Result<()> {
        for dir in [layout.pki(), layout.store_pki()] {
            daemon::private_files::create_dir(&dir)
                .with_context(|| format!("cannot create {}", dir.display()))?;
        }

        let ca = ("ca.crt", ca.to_owned());
        for (file, text) in std::iter::once(&ca).chain(&self.0) {
            write_file(&layout.pki().join(file), text)?;
        }
        Ok(())
    }
}

/// Lets the user of one token read the keys, for as long as there is the token.
async fn share(client: &Client, token: &Secret, id: &str, sealed: Value) -> anyhow::Result<()> {
    let name = format!("{KEYS_PREFIX}{id}");
    let owner = json!([{
        "apiVersion": "v1", "kind": "Secret", "name": token.metadata.name, "uid": token.metadata.uid,
    }]);
    let metadata = json!({"namespace": NAMESPACE, "name": name, "ownerReferences": owner});
    let secret: Secret = serde_json::from_value(json!({"metadata": metadata, "data": sealed}))?;
    let rules = json!([{"apiGroups": [""], "resources": ["secrets"], "resourceNames": [name], "verbs": ["get"]}]);
    let role: Role = serde_json::from_value(json!({"metadata": metadata, "rules": rules}))?;
    let group = "rbac.authorization.k8s.io";
    let user = json!({"apiGroup": group, "kind": "User", "name": format!("system:bootstrap:{id}")});
    let binding: RoleBinding = serde_json::from_value(json!({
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
        let end = text("expiration");
        let end = if end.is_empty() { "never".to_owned() } else { end };
        vec![text("token-id"), end, text("description")]
    });
    let rows: Vec<Vec<String>> = std::iter::once(heading).chain(rows).collect();
    crate::tell(&Table::default().lines(&rows));
    Ok(())
}
