//! Reads and writes kubeconfig files.
//!
//! `admin.kubeconfig` is shared with the user, who edits it with `kubectl config`. kubectl rewrites
//! it as YAML and may add clusters, users and contexts, so Ironclad updates only its own entries.
//!
//! Upstream format: `k8s.io/client-go/tools/clientcmd/api/v1`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use auth::pki::CertKeyPair;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use daemon::net::tls::{ClientIdentity, ClientTls};
use serde_json::{Value, json};

/// Name of the cluster entry, and of the context, that Ironclad maintains.
const CLUSTER_NAME: &str = "ironclad";

/// Name of the user entry that Ironclad maintains.
const ADMIN_NAME: &str = "admin";

/// Everything a client needs from one kubeconfig context.
#[derive(Debug)]
pub struct Connection {
    /// URL of the API server.
    pub server: String,
    pub(crate) tls: ClientTls,
    /// Bearer token, if the user entry has one.
    pub(crate) token: Option<String>,
    /// The context's default namespace, if it sets one.
    pub namespace: Option<String>,
    /// Whether the context points to the cluster of this data directory.
    pub(crate) is_own_cluster: bool,
}

/// Writes the cluster and administrator entries into the kubeconfig at `path`, with mode 0600.
///
/// Other entries, contexts and the current context are preserved.
pub(crate) fn write(
    path: &Path,
    server: &str,
    ca: &str,
    admin: &CertKeyPair,
) -> anyhow::Result<()> {
    let existing = Kubeconfig::load(path).map(|kubeconfig| kubeconfig.document).ok();
    let mut config =
        existing.clone().unwrap_or_else(|| json!({"apiVersion": "v1", "kind": "Config"}));

    *entry_mut(&mut config, "cluster", CLUSTER_NAME) =
        json!({"server": server, "certificate-authority-data": STANDARD.encode(ca)});
    *entry_mut(&mut config, "user", ADMIN_NAME) = json!({
        "client-certificate-data": STANDARD.encode(&admin.cert),
        "client-key-data": STANDARD.encode(&admin.key),
    });

    let context = entry_mut(&mut config, "context", CLUSTER_NAME);
    if context.is_null() {
        *context = json!({"cluster": CLUSTER_NAME, "user": ADMIN_NAME});
    }
    if non_empty_str(&config["current-context"]).is_none() {
        config["current-context"] = json!(CLUSTER_NAME);
    }

    if existing.as_ref() == Some(&config) {
        return daemon::private_files::restrict(path)
            .with_context(|| format!("cannot change the mode of {}", path.display()));
    }

    // JSON is valid YAML.
    Ok(auth::cert_dir::write_file(path, &serde_json::to_string_pretty(&config)?)?)
}

/// Returns the body of the named `cluster`, `user` or `context`, and adds the entry if it is missing.
fn entry_mut<'a>(config: &'a mut Value, kind: &str, name: &str) -> &'a mut Value {
    let list = &mut config[format!("{kind}s")];
    let mut entries = list.as_array().cloned().unwrap_or_default();

    let index = entries.iter().position(|entry| entry["name"] == name).unwrap_or_else(|| {
        entries.push(json!({"name": name}));
        entries.len() - 1
    });

    *list = Value::Array(entries);
    &mut list[index][kind]
}

/// Returns a kubeconfig without credentials, as the `cluster-info` ConfigMap holds it.
pub(crate) fn without_credentials(server: &str, ca: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{
            "name": "",
            "cluster": {"server": server, "certificate-authority-data": STANDARD.encode(ca)}
        }],
        "contexts": null,
        "current-context": "",
        "users": null,
    })
}

/// How to reach and verify a cluster's API server.
#[derive(Debug)]
pub struct ClusterEndpoint {
    /// The URL of the API server.
    pub server: String,
    /// The CA certificate, as PEM.
    pub ca: String,
}

/// Parses the kubeconfig in the `cluster-info` ConfigMap.
pub fn parse_cluster_info(contents: &str) -> anyhow::Result<ClusterEndpoint> {
    let kubeconfig = Kubeconfig::parse(contents.as_bytes(), PathBuf::new())?;
    let cluster = &kubeconfig.document["clusters"][0]["cluster"];
    Ok(ClusterEndpoint { server: server(cluster)?, ca: kubeconfig.ca(cluster)? })
}

/// Reads the current context, which is what kubectl would use.
pub fn read_current_context(path: &Path) -> anyhow::Result<Connection> {
    let connection = Kubeconfig::load(path).and_then(|kubeconfig| {
        let name = non_empty_str(&kubeconfig.document["current-context"]).unwrap_or(CLUSTER_NAME);
        kubeconfig.connection(kubeconfig.entry("context", name)?)
    });
    connection.with_context(|| format!("cannot use the kubeconfig {}", path.display()))
}

/// Reads the administrator's connection to this host's cluster, whatever the current context is.
pub fn read_admin(path: &Path) -> anyhow::Result<Connection> {
    let context = json!({"cluster": CLUSTER_NAME, "user": ADMIN_NAME});
    let connection = Kubeconfig::load(path).and_then(|kubeconfig| kubeconfig.connection(&context));
    connection.or_else(|_| read_current_context(path))
}

/// A parsed kubeconfig.
struct Kubeconfig {
    document: Value,
    /// The directory against which relative file names are resolved.
    base: PathBuf,
}

impl Kubeconfig {
    fn load(path: &Path) -> anyhow::Result<Self> {
        let base = path.parent().map(Path::to_owned).unwrap_or_default();
        Self::parse(&std::fs::read(path)?, base)
    }

    fn parse(contents: &[u8], base: PathBuf) -> anyhow::Result<Self> {
        let parsed =
            apimachinery::codec::yaml::parse(contents).map_err(|error| anyhow!("{error}"))?;
        let document: Value = serde_json::from_slice(&parsed.value.to_bytes())?;
        ensure!(document.is_object(), "expected a YAML or JSON object");
        Ok(Self { document, base })
    }

    /// Returns the body of the named `cluster`, `user` or `context`.
    fn entry(&self, kind: &str, name: &str) -> anyhow::Result<&Value> {
        let mut entries = self.document[format!("{kind}s")].as_array().into_iter().flatten();
        let entry = entries.find(|entry| entry["name"] == name);
        entry.map(|entry| &entry[kind]).with_context(|| format!("{kind} {name:?} does not exist"))
    }

    /// Resolves a context's cluster and user to a server, a CA and credentials.
    fn connection(&self, context: &Value) -> anyhow::Result<Connection> {
        let cluster_name = non_empty_str(&context["cluster"]).unwrap_or_default();
        let user_name = non_empty_str(&context["user"]).unwrap_or_default();
        let cluster = self.entry("cluster", cluster_name)?;
        let user = self.entry("user", user_name)?;

        let identity = self.pem(user, "client-certificate")?.zip(self.pem(user, "client-key")?);
        let identity = identity.map(|(cert, key)| ClientIdentity { cert, key });
        let token = match non_empty_str(&user["token"]) {
            Some(token) => Some(token.to_owned()),
            None => self.read_file(&user["tokenFile"])?.map(|token| token.trim().to_owned()),
        };
        ensure!(
            identity.is_some() || token.is_some(),
            "user {user_name:?} has neither a client certificate nor a token. For other kinds of \
             credentials, use kubectl"
        );

        let server_name = non_empty_str(&cluster["tls-server-name"]).map(str::to_owned);
        Ok(Connection {
            server: server(cluster)?,
            tls: ClientTls { ca: self.ca(cluster)?, identity, server_name },
            token,
            namespace: non_empty_str(&context["namespace"]).map(str::to_owned),
            is_own_cluster: cluster_name == CLUSTER_NAME,
        })
    }

    fn ca(&self, cluster: &Value) -> anyhow::Result<String> {
        self.pem(cluster, "certificate-authority")?.context("the cluster has no CA certificate")
    }

    /// Reads PEM text from the base64 field `<field>-data`, or else from the file that `field` names.
    fn pem(&self, entry: &Value, field: &str) -> anyhow::Result<Option<String>> {
        let Some(encoded) = non_empty_str(&entry[format!("{field}-data")]) else {
            return self.read_file(&entry[field]);
        };

        let decoded = STANDARD.decode(encoded).with_context(|| format!("invalid {field}-data"))?;
        Ok(Some(String::from_utf8(decoded)?))
    }

    /// Reads the file that a field names, relative to the kubeconfig. Returns `None` if the field
    /// is not set.
    fn read_file(&self, name: &Value) -> anyhow::Result<Option<String>> {
        let Some(path) = non_empty_str(name).map(|name| self.base.join(name)) else {
            return Ok(None);
        };

        let contents = std::fs::read_to_string(&path);
        contents.map(Some).with_context(|| format!("cannot read {}", path.display()))
    }
}

fn server(cluster: &Value) -> anyhow::Result<String> {
    non_empty_str(&cluster["server"]).map(str::to_owned).context("the cluster has no server")
}

/// Returns a string field. As in client-go, an empty string means that the field is not set.
fn non_empty_str(field: &Value) -> Option<&str> {
    field.as_str().filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The form in which kubectl saves a kubeconfig: YAML, with each list sorted by name.
    const EDITED_BY_KUBECTL: &str = "\
apiVersion: v1
clusters:
- cluster:
    certificate-authority: other-ca.crt
    server: https://192.0.2.9:6443
  name: another
- cluster:
    certificate-authority-data: Y2E=
    server: https://127.0.0.1:6443
  name: ironclad
contexts:
- context:
    cluster: another
    namespace: shop
    user: aaron
  name: elsewhere
- context:
    cluster: ironclad
    namespace: team
    user: admin
  name: ironclad
current-context: elsewhere
kind: Config
preferences: {}
users:
- name: aaron
  user:
    token: secret
- name: admin
  user:
    client-certificate-data: Y2VydA==
    client-key-data: a2V5
";

    fn edited_kubeconfig() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.kubeconfig");
        std::fs::write(&path, EDITED_BY_KUBECTL).unwrap();
        std::fs::write(dir.path().join("other-ca.crt"), "other CA").unwrap();
        (dir, path)
    }

    #[test]
    fn current_context_selects_cluster_user_and_namespace() {
        let (_dir, path) = edited_kubeconfig();

        let connection = read_current_context(&path).unwrap();

        assert_eq!(connection.server, "https://192.0.2.9:6443");
        assert_eq!(connection.tls.ca, "other CA");
        assert_eq!(connection.token.as_deref(), Some("secret"));
        assert_eq!(connection.namespace.as_deref(), Some("shop"));
        assert!(!connection.is_own_cluster);
    }

    #[test]
    fn write_renews_the_admin_certificate_and_preserves_user_edits() {
        let (_dir, path) = edited_kubeconfig();
        let renewed = CertKeyPair { cert: "new cert".into(), key: "new key".into() };

        write(&path, "https://127.0.0.1:7443", "ca", &renewed).unwrap();

        let admin = read_admin(&path).unwrap();
        assert_eq!(admin.server, "https://127.0.0.1:7443");
        assert_eq!(
            admin.tls.identity,
            Some(ClientIdentity { cert: renewed.cert, key: renewed.key })
        );
        assert_eq!(read_current_context(&path).unwrap().namespace.as_deref(), Some("shop"));

        let kubeconfig = Kubeconfig::load(&path).unwrap();
        assert_eq!(kubeconfig.entry("context", "ironclad").unwrap()["namespace"], "team");
    }
}
