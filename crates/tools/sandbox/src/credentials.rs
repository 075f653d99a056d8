//! The sandbox's own CA, certificates and kubeconfig. The files are temporary, so none is synced.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use auth::cert_dir::API_HOSTS;
use auth::pki::{CertKeyPair, CertificateAuthority, LEAF_VALIDITY, Subject};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use daemon::net::tls::TlsFiles;
use daemon::{Clock, private_files};
use serde_json::json;

/// The name of the CA, and of the kubeconfig's cluster, user and context.
const NAME: &str = "ironclad-sandbox";

/// The credentials in a sandbox's directory.
pub(crate) struct Credentials {
    dir: PathBuf,
    ca: String,
    admin: CertKeyPair,
}

impl Credentials {
    /// Creates a CA, and certificates for the API server, the administrator and a webhook server.
    pub(crate) fn create(dir: &Path, clock: &Clock) -> anyhow::Result<Self> {
        let now = clock.now().as_second();
        let ca = CertificateAuthority::generate(NAME, now)?;
        let issue = |subject| ca.issue(&subject, now, LEAF_VALIDITY);

        let admin = issue(Subject::client("kubernetes-admin", Some(auth::identity::MASTERS)))?;
        let apiserver = issue(Subject::client("kube-apiserver", None).serving(API_HOSTS))?;
        let webhook =
            issue(Subject::client("webhook", None).serving(["localhost", "127.0.0.1", "::1"]))?;

        let credentials = Self { dir: dir.to_owned(), ca: ca.pair().cert.clone(), admin };
        private_files::create_dir(&credentials.webhook_dir())?;
        credentials.write("webhook/ca.crt", &credentials.ca)?;
        for (name, pair) in [
            ("ca", ca.pair()),
            ("admin", &credentials.admin),
            ("apiserver", &apiserver),
            ("webhook/tls", &webhook),
        ] {
            credentials.write(&format!("{name}.crt"), &pair.cert)?;
            credentials.write(&format!("{name}.key"), &pair.key)?;
        }

        Ok(credentials)
    }

    /// Returns the CA certificate, as PEM.
    pub(crate) fn ca(&self) -> &str {
        &self.ca
    }

    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.dir.join("kubeconfig")
    }

    /// Returns the directory with `tls.crt`, `tls.key` and `ca.crt` for a webhook server.
    pub(crate) fn webhook_dir(&self) -> PathBuf {
        self.dir.join("webhook")
    }

    /// Returns the paths of the CA certificate and of the key pair called `name`.
    pub(crate) fn tls_files(&self, name: &str) -> TlsFiles {
        TlsFiles::in_dir(&self.dir, name)
    }

    /// Writes the administrator's kubeconfig for the API server at `url`.
    pub(crate) fn write_kubeconfig(&self, url: &str) -> anyhow::Result<()> {
        let cluster =
            json!({"server": url, "certificate-authority-data": STANDARD.encode(&self.ca)});
        let user = json!({
            "client-certificate-data": STANDARD.encode(&self.admin.cert),
            "client-key-data": STANDARD.encode(&self.admin.key),
        });
        let context = json!({"cluster": NAME, "user": NAME, "namespace": "default"});

        let kubeconfig = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": NAME, "cluster": cluster}],
            "users": [{"name": NAME, "user": user}],
            "contexts": [{"name": NAME, "context": context}],
            "current-context": NAME,
        });
        self.write("kubeconfig", &format!("{kubeconfig:#}\n")).map(drop)
    }

    /// Creates a file that only this user can read, and returns its path.
    pub(crate) fn write(&self, name: &str, contents: &str) -> anyhow::Result<PathBuf> {
        let path = self.dir.join(name);
        private_files::append(&path)
            .and_then(|mut file| file.write_all(contents.as_bytes()))
            .with_context(|| format!("cannot write {}", path.display()))?;

        Ok(path)
    }
}
