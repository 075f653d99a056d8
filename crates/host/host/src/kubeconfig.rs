//! Reads and writes kubeconfig files.
//!
//! `admin.kubeconfig` is shared with the user, who edits it with `kubectl config`. kubectl rewrites
//! it as YAML and may add clusters, users and contexts, so Ironclad updates only its own entries.
//!
//! Upstream format: `k8s.io/client-go/tools/clientcmd/api/v1`.

pub mod export;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use auth::pki::CertKeyPair;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use daemon::net::tls::{ClientIdentity, ClientTls};
use serde_json::{Value, json};

/// The namespace of `cluster-info`, the public ConfigMap that joining nodes read. It has kubeadm's
/// format plus the cluster's CIDRs.
pub const CLUSTER_INFO_NAMESPACE: &str = "kube-public";

/// The name of that ConfigMap.
pub const CLUSTER_INFO: &str = "cluster-info";

/// Name of the cluster entry, and of the context, that Ironclad maintains.
const CLUSTER_NAME: &str = "ironclad";

/// Name of the user entry that Ironclad maintains.
const ADMIN_NAME: &str = "admin";

/// The lists of named entries.
const ENTRY_KINDS: [&str; 3] = ["cluster", "user", "context"];

/// The fields that name a file, each with the kind of its entry.
const PATH_FIELDS: [(&str, &str); 4] = [
    ("cluster", "certificate-authority"),
    ("user", "client-certificate"),
    ("user", "client-key"),
    ("user", "tokenFile"),
];

/// Everything a client needs from one kubeconfig context.
#[derive(Debug)]
pub struct Connection {
    /// URL of the API server.
    pub server: String,
    /// The CA, and the client certificate if the user entry has one.
    pub tls: ClientTls,
    /// Bearer token, if the user entry has one.
    pub(crate) token: Option<String>,
    /// The context's default namespace, if it sets one.
    pub namespace: Option<String>,
}

/// Writes the cluster and administrator entries into the kubeconfig at `path`, with mode 0600.
///
/// Other entries, contexts and the current context are preserved.
///
/// # Errors
/// If the file cannot be written, or its mode cannot be changed.
pub fn write(path: &Path, server: &str, ca: &str, admin: &CertKeyPair) -> anyhow::Result<()> {
    let existing = std::fs::read(path).ok().and_then(|contents| Kubeconfig::parse(&contents).ok());
    let existing = existing.map(|kubeconfig| kubeconfig.document);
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
///
/// # Errors
/// If it is invalid, or lacks the server or the CA.
pub fn parse_cluster_info(contents: &str) -> anyhow::Result<ClusterEndpoint> {
    let kubeconfig = Kubeconfig::parse(contents.as_bytes())?;
    let cluster = &kubeconfig.document["clusters"][0]["cluster"];
    Ok(ClusterEndpoint { server: server(cluster)?, ca: ca(cluster)? })
}

/// Reads the context `name`, or the current one, from kubeconfig files.
///
/// Several files are merged as kubectl merges those in `KUBECONFIG`: the first file that sets an
/// entry or the current context wins, and missing files are skipped.
///
/// # Errors
/// If a file is unreadable or invalid, or the context is missing or incomplete.
pub fn read_context(paths: &[PathBuf], name: Option<&str>) -> anyhow::Result<Connection> {
    let failure = |files: &str| format!("cannot use the kubeconfig {files}");
    let has_any = paths.iter().any(|path| path.exists());

    let mut merged = Kubeconfig { document: json!({}) };
    for path in paths.iter().filter(|path| path.exists() || !has_any) {
        merged.append(&Kubeconfig::load(path).with_context(|| failure(&path.to_string_lossy()))?);
    }

    let current = non_empty_str(&merged.document["current-context"]);
    let context =
        merged.entry("context", name.or(current).unwrap_or(CLUSTER_NAME)).map_err(|error| {
            let contexts =
                merged.entries("context").iter().filter_map(|entry| entry["name"].as_str());
            anyhow!("{error}. Pass --context with one of: {}", Vec::from_iter(contexts).join(", "))
        });

    let files: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
    context.and_then(|context| merged.connection(context)).context(failure(&files.join(":")))
}

/// Returns whether the kubeconfig at `path` has the context `name`.
pub(crate) fn has_context(path: &Path, name: &str) -> bool {
    Kubeconfig::load(path).is_ok_and(|kubeconfig| kubeconfig.entry("context", name).is_ok())
}

/// Reads the administrator's connection to this host's cluster, whatever the current context is.
///
/// # Errors
/// If the file has neither the administrator's entries nor a usable current context.
pub fn read_admin(path: &Path) -> anyhow::Result<Connection> {
    let context = json!({"cluster": CLUSTER_NAME, "user": ADMIN_NAME});
    let connection = Kubeconfig::load(path).and_then(|kubeconfig| kubeconfig.connection(&context));
    connection.or_else(|_| read_context(&[path.to_owned()], None))
}

/// A parsed kubeconfig.
#[derive(Clone)]
struct Kubeconfig {
    document: Value,
}

impl Kubeconfig {
    fn load(path: &Path) -> anyhow::Result<Self> {
        let dir = path.parent().unwrap_or(path);
        Ok(Self::parse(apimachinery::text::read_file(path)?.as_bytes())?.with_absolute_paths(dir))
    }

    /// Parses YAML or JSON. An empty file is a kubeconfig without entries.
    fn parse(contents: &[u8]) -> anyhow::Result<Self> {
        let parsed =
            apimachinery::codec::yaml::parse(contents).map_err(|error| anyhow!("{error}"))?;
        let document: Value = serde_json::from_slice(&parsed.value.to_bytes())?;
        if document.is_null() {
            return Ok(Self { document: json!({}) });
        }

        ensure!(document.is_object(), "expected a YAML or JSON object");
        for list in ENTRY_KINDS.map(|kind| format!("{kind}s")) {
            ensure!(
                document[&list].is_array() || document[&list].is_null(),
                "{list} is not a list"
            );
        }
        Ok(Self { document })
    }

    /// Resolves relative file names against `dir`, the directory of the kubeconfig.
    fn with_absolute_paths(mut self, dir: &Path) -> Self {
        for (kind, field) in PATH_FIELDS {
            let entries = self.document.get_mut(format!("{kind}s")).and_then(Value::as_array_mut);
            for entry in entries.into_iter().flatten() {
                if let Some(name) = non_empty_str(&entry[kind][field]) {
                    entry[kind][field] = json!(dir.join(name).to_string_lossy());
                }
            }
        }

        self
    }

    /// Adds the entries of `other` with a lower precedence.
    fn append(&mut self, other: &Self) {
        for kind in ENTRY_KINDS {
            let entries = [self.entries(kind), other.entries(kind)].concat();
            self.document[format!("{kind}s")] = Value::Array(entries);
        }

        if non_empty_str(&self.document["current-context"]).is_none() {
            self.document["current-context"] = other.document["current-context"].clone();
        }
    }

    /// Returns all `cluster`, `user` or `context` entries.
    fn entries(&self, kind: &str) -> &[Value] {
        self.document[format!("{kind}s")].as_array().map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns the body of the named `cluster`, `user` or `context`.
    fn entry(&self, kind: &str, name: &str) -> anyhow::Result<&Value> {
        let entry = self.entries(kind).iter().find(|entry| entry["name"] == name);
        entry.map(|entry| &entry[kind]).with_context(|| format!("{kind} {name:?} does not exist"))
    }

    /// Resolves a context's cluster and user to a server, a CA and credentials.
    fn connection(&self, context: &Value) -> anyhow::Result<Connection> {
        let cluster_name = non_empty_str(&context["cluster"]).unwrap_or_default();
        let user_name = non_empty_str(&context["user"]).unwrap_or_default();
        let cluster = self.entry("cluster", cluster_name)?;
        let user = self.entry("user", user_name)?;

        ensure!(
            ["as", "as-uid", "as-groups", "as-user-extra"]
                .iter()
                .all(|field| user[field].is_null()),
            "user {user_name:?} impersonates another, which only kubectl can do"
        );

        let identity = pem(user, "client-certificate")?.zip(pem(user, "client-key")?);
        let identity = identity.map(|(cert, key)| ClientIdentity { cert, key });
        let token = match non_empty_str(&user["token"]) {
            Some(token) => Some(token.to_owned()),
            None => read_file(&user["tokenFile"])?.map(|token| token.trim().to_owned()),
        };
        ensure!(
            identity.is_some() || token.is_some(),
            "user {user_name:?} has neither a client certificate nor a token. For other kinds of \
             credentials, use kubectl"
        );

        let server_name = non_empty_str(&cluster["tls-server-name"]).map(str::to_owned);
        Ok(Connection {
            server: server(cluster)?,
            tls: ClientTls { ca: ca(cluster)?, identity, server_name },
            token,
            namespace: non_empty_str(&context["namespace"]).map(str::to_owned),
        })
    }
}

fn ca(cluster: &Value) -> anyhow::Result<String> {
    pem(cluster, "certificate-authority")?.context("the cluster has no CA certificate")
}

/// Reads PEM text from the base64 field `<field>-data`, or else from the file that `field` names.
fn pem(entry: &Value, field: &str) -> anyhow::Result<Option<String>> {
    let Some(encoded) = non_empty_str(&entry[format!("{field}-data")]) else {
        return read_file(&entry[field]);
    };

    let decoded = STANDARD.decode(encoded).with_context(|| format!("invalid {field}-data"))?;
    Ok(Some(String::from_utf8(decoded)?))
}

/// Reads the file that a field names. Returns `None` if the field is not set.
fn read_file(name: &Value) -> anyhow::Result<Option<String>> {
    let read = |path| std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"));
    non_empty_str(name).map(read).transpose()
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

        let connection = read_context(std::slice::from_ref(&path), None).unwrap();

        assert_eq!(connection.server, "https://192.0.2.9:6443");
        assert_eq!(connection.tls.ca, "other CA");
        assert_eq!(connection.token.as_deref(), Some("secret"));
        assert_eq!(connection.namespace.as_deref(), Some("shop"));
    }

    #[test]
    fn first_file_of_a_list_wins_and_paths_stay_relative_to_their_file() {
        let (_dir, second) = edited_kubeconfig();
        let dir = tempfile::tempdir().unwrap();
        let first = dir.path().join("config");
        std::fs::write(&first, "users: [{name: aaron, user: {token: first}}]").unwrap();
        let files = [dir.path().join("missing"), first, second];

        let connection = read_context(&files, None).unwrap();

        assert_eq!(connection.token.as_deref(), Some("first"));
        assert_eq!(connection.tls.ca, "other CA");
        assert_eq!(read_context(&files, Some("ironclad")).unwrap().tls.ca, "ca");
        let error = format!("{:#}", read_context(&files, Some("typo")).unwrap_err());
        assert!(error.ends_with("one of: elsewhere, ironclad"), "{error}");
        assert!(read_context(&files[..1], None).is_err());
    }

    #[test]
    fn impersonating_user_does_not_act_with_its_own_rights() {
        let (dir, second) = edited_kubeconfig();
        let first = dir.path().join("config");
        std::fs::write(&first, "users: [{name: aaron, user: {token: first, as: guest}}]").unwrap();

        let error = format!("{:#}", read_context(&[first, second], None).unwrap_err());
        assert!(error.contains("impersonates"), "{error}");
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
        assert_eq!(
            read_context(std::slice::from_ref(&path), None).unwrap().namespace.as_deref(),
            Some("shop")
        );

        let kubeconfig = Kubeconfig::load(&path).unwrap();
        assert_eq!(kubeconfig.entry("context", "ironclad").unwrap()["namespace"], "team");
    }
}
