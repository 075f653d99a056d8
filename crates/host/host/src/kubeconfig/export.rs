//! Exports credentials as a kubeconfig of their own, or the administrator's into a user's file.

use std::io::{ErrorKind, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use auth::ca_bundle;
use auth::cert_dir::CROSS_SIGNED_CA_FILE;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{CLUSTER_NAME, Connection, Kubeconfig, entry_mut, non_empty_str, read_admin};
use crate::address::{parse_server, url_host};
use crate::data_dir::DataDir;

/// A name that every API server certificate covers.
const UNIVERSAL_SERVER_NAME: &str = "kubernetes";

/// What a merge does if the file has entries of the same name for another cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnConflict {
    /// Fail and leave the file unchanged.
    Fail,
    /// Replace those entries.
    Overwrite,
}

/// The `cluster` entry of an exported kubeconfig.
struct ClusterEntry {
    cluster: Value,
    /// The server's host, unless the API server's certificate is known to name it.
    uncovered_host: Option<String>,
}

impl ClusterEntry {
    fn new(
        connection: &Connection,
        data_dir: Option<&DataDir>,
        server: Option<&str>,
    ) -> anyhow::Result<Self> {
        let mut cluster = json!({
            "server": connection.server,
            "certificate-authority-data": STANDARD.encode(&connection.tls.ca),
        });
        if let Some(name) = &connection.tls.server_name {
            cluster["tls-server-name"] = json!(name);
        }
        let Some(server) = server.filter(|server| *server != connection.server) else {
            return Ok(Self { cluster, uncovered_host: None });
        };

        let (host, mut port) = parse_server(server)?;
        if !server.trim_end_matches('/').ends_with(&format!(":{port}")) {
            port = parse_server(&connection.server)?.1;
        }
        cluster["server"] = json!(format!("https://{}:{port}", url_host(&host)));

        let certificate =
            data_dir.and_then(|dir| std::fs::read_to_string(dir.pki().join("apiserver.crt")).ok());
        if certificate.is_some_and(|pem| certificate_covers(&pem, &host)) {
            return Ok(Self { cluster, uncovered_host: None });
        }
        cluster["tls-server-name"] = json!(UNIVERSAL_SERVER_NAME);
        Ok(Self { cluster, uncovered_host: Some(host) })
    }
}

/// A kubeconfig for a bearer token.
pub struct TokenExport {
    cluster: Value,
}

impl TokenExport {
    /// Takes the CA from `connection`. `server` is a host, `host:port` or URL.
    ///
    /// # Errors
    /// Fails if `server` is invalid.
    pub fn new(
        connection: &Connection,
        data_dir: Option<&DataDir>,
        server: &str,
    ) -> anyhow::Result<Self> {
        Ok(Self { cluster: ClusterEntry::new(connection, data_dir, Some(server))?.cluster })
    }

    /// Returns the URL of the API server.
    #[must_use]
    pub fn server(&self) -> &str {
        self.cluster["server"].as_str().unwrap_or_default()
    }

    /// Renders the kubeconfig. Its entries are called `ironclad-<user>`, so it can be merged with others.
    #[must_use]
    pub fn to_yaml(&self, user: &str, token: &str, namespace: Option<&str>) -> String {
        let name = format!("{CLUSTER_NAME}-{user}");
        let mut document = json!({"apiVersion": "v1", "kind": "Config", "current-context": name});
        *entry_mut(&mut document, "cluster", &name) = self.cluster.clone();
        *entry_mut(&mut document, "user", &name) = json!({"token": token});
        *entry_mut(&mut document, "context", &name) =
            json!({"cluster": name, "user": name, "namespace": namespace.unwrap_or("default")});
        render_yaml(document)
    }
}

/// The cluster, user and context entries that give a client administrator access.
pub struct AdminExport {
    /// The name of the cluster and context entries. The user entry is `<name>-admin`.
    name: String,
    ca: String,
    /// The CA's certificate as its predecessor signed it. Empty if the CA was never rotated.
    cross_signed: String,
    cluster: Value,
    user: Value,
    uncovered_host: Option<String>,
}

impl AdminExport {
    /// Reads the credentials of a control-plane host. `server` is a host, `host:port` or URL that
    /// replaces the local address.
    ///
    /// # Errors
    /// Fails if `server` is invalid or the admin kubeconfig cannot be read.
    pub fn new(data_dir: &DataDir, name: &str, server: Option<&str>) -> anyhow::Result<Self> {
        let admin = read_admin(&data_dir.kubeconfig())?;
        let ClusterEntry { cluster, uncovered_host } =
            ClusterEntry::new(&admin, Some(data_dir), server)?;
        let identity = admin.tls.identity.context("the admin kubeconfig has no certificate")?;

        let user = json!({
            "client-certificate-data": STANDARD.encode(&identity.cert),
            "client-key-data": STANDARD.encode(&identity.key),
        });
        let cross_signed = std::fs::read_to_string(data_dir.pki().join(CROSS_SIGNED_CA_FILE));
        let cross_signed = cross_signed.unwrap_or_default();
        Ok(Self {
            name: name.to_owned(),
            ca: admin.tls.ca,
            cross_signed,
            cluster,
            user,
            uncovered_host,
        })
    }

    /// Returns the server's host if the API server's certificate does not name it.
    #[must_use]
    pub fn uncovered_host(&self) -> Option<&str> {
        self.uncovered_host.as_deref()
    }

    /// Renders a kubeconfig that has only these entries.
    #[must_use]
    pub fn to_yaml(&self) -> String {
        let mut document = json!({});
        self.add_entries(&mut document);
        render_yaml(document)
    }

    /// Adds or updates the entries in the kubeconfig at `path`, and returns its current context.
    /// The file is replaced atomically and has mode 0600.
    ///
    /// # Errors
    /// Fails without a change if the file is not a kubeconfig, or has conflicting entries.
    pub fn merge_into(&self, path: &Path, on_conflict: OnConflict) -> anyhow::Result<String> {
        // Write through a symlink, as tools that manage dotfiles expect.
        let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
        let dir = path.parent().context("it is not a file")?;
        let contents = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            contents => contents?,
        };

        let existing = Kubeconfig::parse(&contents)?;
        ensure!(
            on_conflict == OnConflict::Overwrite
                || !self.conflicts_with(&existing.clone().with_absolute_paths(dir)),
            "it already uses the name {:?} for another cluster or user. Choose another with \
             --name, or replace those entries with --overwrite",
            self.name
        );

        let mut document = existing.document;
        self.add_entries(&mut document);
        let current_context = document["current-context"].as_str().unwrap_or_default().to_owned();

        let mode = daemon::private_files::DIRECTORY_MODE;
        std::fs::DirBuilder::new().recursive(true).mode(mode).create(dir)?;

        // A temporary file has mode 0600 and a name that no other file has.
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(render_yaml(document).as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        std::fs::File::open(dir)?.sync_all()?;
        Ok(current_context)
    }

    fn user_name(&self) -> String {
        format!("{}-admin", self.name)
    }

    /// Returns whether adding the entries would replace any that an earlier export of this cluster
    /// did not write.
    fn conflicts_with(&self, existing: &Kubeconfig) -> bool {
        let is_our_ca = |ca: &str| {
            ca_bundle::share_a_ca(ca, &self.ca)
                || ca_bundle::is_issued_by_any(&self.cross_signed, ca)
        };
        let is_foreign_context = existing.entry("context", &self.name).is_ok_and(|context| {
            context["cluster"] != *self.name || context["user"] != *self.user_name()
        });

        let is_foreign_cluster = match existing.entry("cluster", &self.name) {
            Ok(cluster) => !super::ca(cluster).is_ok_and(|ca| is_our_ca(&ca)),
            Err(_) => existing.entry("user", &self.user_name()).is_ok(),
        };
        is_foreign_context || is_foreign_cluster
    }

    /// Writes the entries into `document`. Keeps the context's namespace and the current context.
    fn add_entries(&self, document: &mut Value) {
        document["apiVersion"] = json!("v1");
        document["kind"] = json!("Config");
        *entry_mut(document, "cluster", &self.name) = self.cluster.clone();
        *entry_mut(document, "user", &self.user_name()) = self.user.clone();

        let context = entry_mut(document, "context", &self.name);
        let namespace = non_empty_str(&context["namespace"]).map(str::to_owned);
        *context = json!({"cluster": self.name, "user": self.user_name()});
        if let Some(namespace) = namespace {
            context["namespace"] = json!(namespace);
        }

        if non_empty_str(&document["current-context"]).is_none() {
            document["current-context"] = json!(self.name);
        }
    }
}

fn render_yaml(document: Value) -> String {
    String::from_utf8_lossy(&apimachinery::codec::yaml::encode(&document.into())).into_owned()
}

/// Returns whether the first certificate in `pem` has `host` as a subject alternative name.
fn certificate_covers(pem: &str, host: &str) -> bool {
    let Ok(der) = auth::pki::der(pem) else { return false };
    let Ok((_, certificate)) = X509Certificate::from_der(&der) else { return false };
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return false };

    let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
    names.value.general_names.iter().any(|name| match (name, host.parse::<IpAddr>()) {
        (GeneralName::IPAddress(bytes), Ok(IpAddr::V4(ip))) => *bytes == ip.octets(),
        (GeneralName::IPAddress(bytes), Ok(IpAddr::V6(ip))) => *bytes == ip.octets(),
        (GeneralName::DNSName(name), Err(_)) => {
            name.eq_ignore_ascii_case(host) || wildcard.as_deref() == Some(name)
        }
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use auth::pki::{CertificateAuthority, LEAF_VALIDITY, Subject};

    use super::*;
    use crate::kubeconfig::read_context;

    const OTHER_CLUSTER: &str = "\
clusters: [{name: work, cluster: {server: 'https://192.0.2.9', certificate-authority: ca.crt}}]
contexts: [{name: work, context: {cluster: work, user: admin}}]
current-context: work
users: [{name: admin, user: {exec: {command: ./login, args: ['yes', '1']}}}]
";

    /// Creates a data directory with a new CA, whose API server is at port 7443.
    fn new_cluster() -> (tempfile::TempDir, DataDir) {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::new(Some(dir.path()));
        let ca = CertificateAuthority::generate("ca", 1_800_000_000).unwrap();
        let subject = Subject::client("a", None).serving(["a.example", "192.0.2.1"]);
        let pair = ca.issue(&subject, 1_800_000_000, LEAF_VALIDITY).unwrap();

        std::fs::create_dir(data_dir.pki()).unwrap();
        std::fs::write(data_dir.pki().join("apiserver.crt"), &pair.cert).unwrap();
        let server = "https://127.0.0.1:7443";
        crate::kubeconfig::write(&data_dir.kubeconfig(), server, &ca.pair().cert, &pair).unwrap();
        (dir, data_dir)
    }

    #[test]
    fn server_keeps_the_port_and_uncovered_hosts_get_a_tls_server_name() {
        let (_dir, data_dir) = new_cluster();

        for (server, url, is_covered) in [
            ("a.example", "https://a.example:7443", true),
            ("192.0.2.1:6443", "https://192.0.2.1:6443", true),
            ("https://b.example:443/", "https://b.example:443", false),
            ("2001:db8::1", "https://[2001:db8::1]:7443", false),
        ] {
            let export = AdminExport::new(&data_dir, "home", Some(server)).unwrap();
            assert_eq!(export.cluster["server"], url);
            assert_eq!(export.cluster["tls-server-name"].is_null(), is_covered, "{server}");
        }
    }

    #[test]
    fn merge_keeps_other_entries_and_writes_through_a_symlink() {
        let (dir, data_dir) = new_cluster();
        let real = dir.path().join("dotfile");
        let link = dir.path().join("config");
        std::fs::write(&real, OTHER_CLUSTER).unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        let export = AdminExport::new(&data_dir, "home", None).unwrap();

        for _ in 0..2 {
            assert_eq!(export.merge_into(&link, OnConflict::Fail).unwrap(), "work");
        }

        let before = Kubeconfig::parse(OTHER_CLUSTER.as_bytes()).unwrap().document;
        let after = Kubeconfig::parse(&std::fs::read(&real).unwrap()).unwrap().document;
        for list in ["clusters", "contexts", "users"] {
            assert_eq!(after[list][0], before[list][0]);
            assert_eq!(after[list].as_array().unwrap().len(), 2);
        }
        assert!(link.is_symlink());
        assert_eq!(real.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(read_context(&[link], Some("home")).unwrap().server, "https://127.0.0.1:7443");
    }

    #[test]
    fn merge_leaves_conflicting_and_invalid_files_unchanged() {
        let (dir, data_dir) = new_cluster();
        let (_other_dir, other) = new_cluster();
        let path = dir.path().join("config");
        let export = AdminExport::new(&data_dir, "work", None).unwrap();
        let same_name = AdminExport::new(&other, "work", None).unwrap().to_yaml();

        for contents in [OTHER_CLUSTER, &same_name, "users: [", "clusters: 5", "- a"] {
            std::fs::write(&path, contents).unwrap();
            assert!(export.merge_into(&path, OnConflict::Fail).is_err(), "{contents}");
            assert_eq!(std::fs::read_to_string(&path).unwrap(), contents);
        }

        std::fs::write(&path, &same_name).unwrap();
        export.merge_into(&path, OnConflict::Overwrite).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), export.to_yaml());
    }
}
