//! Selects a cluster's credentials, connects to its API server, and explains why that failed.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use client::Client;
use daemon::net::http_client::HttpEndpoint;
use daemon::net::tls::ClientIdentity;
use daemon::{Channel, ServerUrls};
use wire::apiserver::ResourceKind;

use crate::apiserver_endpoints;
use crate::data_dir::join_config::JoinConfig;
use crate::data_dir::ownership::MARKER_FILE;
use crate::data_dir::{DataDir, ROOT_DATA_DIR};
use crate::kubeconfig::{self, Connection};

/// kubectl's default kubeconfig, relative to the home directory.
pub const HOME_KUBECONFIG: &str = ".kube/config";

/// Timeout of a request for the server's version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);

/// The flags that select a cluster.
///
/// The credentials come from the first of: `kubeconfig`, `data_dir`, the `KUBECONFIG` variable,
/// the default data directory, and `~/.kube/config`.
#[derive(Debug, Clone, Default)]
pub struct ClusterSelection {
    /// The kubeconfig file to use (`--kubeconfig`).
    pub kubeconfig: Option<PathBuf>,
    /// The data directory whose kubeconfig to use (`--data-dir`).
    pub data_dir: Option<PathBuf>,
    /// The kubeconfig context (`--context`). Default: the current context.
    pub context: Option<String>,
}

/// A cluster that a client command talks to.
#[derive(Debug)]
pub struct SelectedCluster {
    /// The server, credentials and default namespace.
    pub connection: Connection,
    /// The cluster's data directory, if this is one of its control-plane hosts.
    pub local: Option<DataDir>,
}

/// The location of the cluster that the `KUBECONFIG` variable selects.
#[derive(Debug)]
pub enum KubeconfigTarget {
    /// In the default data directory, or the variable is not set.
    Default,
    /// In another data directory on this host.
    Local(DataDir),
    /// In no known data directory on this host.
    Elsewhere,
}

impl KubeconfigTarget {
    /// Finds the cluster as a client command without flags does.
    #[must_use]
    pub fn detect() -> Self {
        let files = kubeconfig_variable();
        if files.is_empty() {
            return Self::Default;
        }

        let is_in_default_dir = |file: &PathBuf| {
            let dir = DataDir::new(Some(file.parent().unwrap_or(file)));
            dir.is_default() || dir.dir() == Path::new(ROOT_DATA_DIR)
        };

        match ClusterSelection::default().resolve().map(|cluster| cluster.local) {
            Ok(Some(data_dir)) if data_dir.is_default() => Self::Default,
            Ok(Some(data_dir)) => Self::Local(data_dir),
            // The variable is often set before the cluster exists.
            Err(_) if files.iter().all(is_in_default_dir) => Self::Default,
            Ok(None) | Err(_) => Self::Elsewhere,
        }
    }
}

/// Returns the data directory that contains the kubeconfig `file`, if it is the current user's.
/// Another user's directory must not choose the processes and files that root acts on.
fn containing_data_dir(file: &Path) -> Option<DataDir> {
    let file = file.canonicalize().ok()?;
    let dir = file.parent()?;
    let owner = dir.join(MARKER_FILE).symlink_metadata().ok()?.uid();

    (owner == nix::unistd::geteuid().as_raw()).then(|| DataDir::new(Some(dir)))
}

impl ClusterSelection {
    /// Returns whether a flag, the environment or a default file names a cluster.
    #[must_use]
    pub fn names_a_cluster(&self) -> bool {
        self.data_dir.is_some() || self.context.is_some() || self.files().is_ok()
    }

    /// Returns the kubeconfig files that `--kubeconfig` or `KUBECONFIG` select, if they apply.
    #[must_use]
    pub fn explicit_files(&self) -> Vec<PathBuf> {
        match (&self.kubeconfig, &self.data_dir) {
            (Some(path), _) => vec![path.clone()],
            (None, Some(_)) => Vec::new(),
            (None, None) => kubeconfig_variable(),
        }
    }

    /// Reads the credentials of the selected cluster.
    ///
    /// # Errors
    /// Fails if no kubeconfig is found, or if it lacks the context.
    pub fn resolve(&self) -> anyhow::Result<SelectedCluster> {
        let files = self.files()?;
        let connection = kubeconfig::read_context(&files, self.context.as_deref())?;

        // Without `--data-dir`, a kubeconfig inside a data directory leads to that directory.
        let mut candidates = Vec::new();
        if self.data_dir.is_none() {
            candidates.extend(files.iter().filter_map(|file| containing_data_dir(file)));
        }
        candidates.push(DataDir::new(self.data_dir.as_deref()));

        // Names and addresses repeat between clusters, but the CA's key does not.
        let local = candidates.into_iter().find(|data_dir| {
            kubeconfig::read_admin(&data_dir.kubeconfig())
                .is_ok_and(|admin| auth::ca_bundle::share_a_ca(&admin.tls.ca, &connection.tls.ca))
        });

        Ok(SelectedCluster { connection, local })
    }

    /// Returns the kubeconfig files of the selected cluster.
    ///
    /// # Errors
    /// Fails with the next step if no kubeconfig is found.
    pub fn files(&self) -> anyhow::Result<Vec<PathBuf>> {
        let explicit = self.explicit_files();
        if !explicit.is_empty() {
            return Ok(explicit);
        }

        let own_file = kubeconfig_path(&DataDir::new(self.data_dir.as_deref()));
        let home_file = std::env::home_dir().map(|home| home.join(HOME_KUBECONFIG));
        let home_file = home_file.filter(|path| self.data_dir.is_none() && path.exists());

        let lacks_context = |file: &PathBuf| {
            self.context.as_ref().is_some_and(|name| !kubeconfig::has_context(file, name))
        };

        match (own_file, home_file) {
            (Ok(own), Some(home)) if lacks_context(&own) => Ok(vec![home]),
            (Ok(file), _) | (Err(_), Some(file)) => Ok(vec![file]),
            (Err(error), None) => Err(error),
        }
    }
}

impl SelectedCluster {
    /// Creates a lazy channel. On a control-plane host, it fails over to the other API servers.
    ///
    /// # Errors
    /// Fails if the server's URL or the credentials are invalid.
    pub fn channel(&self) -> anyhow::Result<Channel> {
        connect(&self.connection, &self.servers())
    }

    /// Like [`Self::channel`], for a command that runs for days. It also follows hosts that join later.
    ///
    /// # Errors
    /// Fails if the server's URL or the credentials are invalid.
    pub fn lasting_channel(&self) -> anyhow::Result<Channel> {
        let Some(data_dir) = &self.local else { return self.channel() };
        let file = apiserver_endpoints::failover_file(data_dir);
        connect(&self.connection, &self.servers().with_file(&file))
    }

    fn servers(&self) -> ServerUrls {
        let known_servers = self.local.as_ref().map(apiserver_endpoints::saved_urls);
        servers(&self.connection, known_servers.unwrap_or_default())
    }

    /// Connects, and returns the channel with the server's resources. The list is empty if the
    /// user may not read it.
    ///
    /// # Errors
    /// Fails with the cause and the next step if the server cannot be reached.
    pub async fn open(&self) -> anyhow::Result<(Channel, Vec<ResourceKind>)> {
        let channel = self.channel()?;

        let rpc_error = match Client::new(channel.clone(), "ironclad").resources().await {
            Ok(resources) => return Ok((channel, resources)),
            Err(error) if error.code() == 401 => bail!(
                "the API server at {} rejected the credentials. Get new ones with 'ironclad \
                 kubeconfig' on a control-plane host.",
                self.address()
            ),
            Err(client::Error::Api { .. }) => return Ok((channel, Vec::new())),
            Err(error) => error,
        };

        // gRPC hides why a connection failed, and a plain request does not.
        let version = self.server_version().await?;
        ensure!(
            version.contains("ironclad"),
            "the API server at {} runs Kubernetes {version}, and this client works only with \
             Ironclad. Use kubectl, or select another cluster with --context.",
            self.address()
        );
        Err(rpc_error.into())
    }

    /// Returns the `gitVersion` that the API server reports.
    ///
    /// # Errors
    /// Fails with the cause and the next step if the server cannot be reached.
    pub async fn server_version(&self) -> anyhow::Result<String> {
        daemon::net::tls::install_provider();
        let url = format!("{}/version", self.connection.server.trim_end_matches('/'));
        let tls = Some(&self.connection.tls);
        let endpoint = HttpEndpoint { url: &url, dialer: None, tls, insecure_skip_verify: false };

        let bearer = self.connection.token.as_ref().map(|token| format!("Bearer {token}"));
        let headers = Vec::from_iter(bearer.as_deref().map(|value| ("authorization", value)));
        let response = endpoint.request(http::Method::GET, &headers, Vec::new(), VERSION_TIMEOUT);
        let (status, body) = response.await.map_err(|error| self.explain_failure(&error))?;

        let info: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        info["gitVersion"].as_str().map(str::to_owned).with_context(|| {
            format!("{url} responded with {status} and no version. Check the kubeconfig's server")
        })
    }

    fn address(&self) -> &str {
        self.connection.server.trim_start_matches("https://")
    }

    /// Builds the error for a connection that could not be established.
    fn explain_failure(&self, error: &anyhow::Error) -> anyhow::Error {
        let cause = connection_failure(error);
        let next_step = match &self.local {
            _ if cause.contains("not valid for name") => {
                "Restart the cluster with '--tls-san NAME', or create the kubeconfig with \
                 'ironclad kubeconfig --server NAME'."
                    .to_owned()
            }
            _ if cause.contains("expired") || cause.contains("not valid yet") => {
                "Check the clocks of this host and the server.".to_owned()
            }
            _ if cause.contains("UnknownCA") => {
                "It does not trust the CA of the client certificate, which may have been rotated. \
                 Get a new kubeconfig with 'ironclad kubeconfig' on a control-plane host."
                    .to_owned()
            }
            _ if cause.contains("certificate") => {
                "The kubeconfig may belong to another cluster. Get a new one with 'ironclad \
                 kubeconfig' on a control-plane host."
                    .to_owned()
            }
            Some(data_dir) if data_dir.running_pid().is_some() => {
                format!("It may still be starting. See {}.", data_dir.log_file().display())
            }
            Some(data_dir) => {
                format!("Start the cluster with '{}'.", crate::layout::start_command(data_dir))
            }
            None => "Check that the cluster is running, with 'ironclad status' on its host, and \
                     that no firewall blocks the port."
                .to_owned(),
        };

        anyhow!("cannot reach the API server at {}: {cause}. {next_step}", self.address())
    }
}

/// Describes the root cause of a failed connection in a few words, such as `connection refused`.
pub fn connection_failure(error: &anyhow::Error) -> String {
    let text = error.root_cause().to_string();
    if text.contains("deadline exceeded") {
        return "timed out".to_owned();
    }

    // rustls prints these two variants in debug format.
    if text.contains("UnknownIssuer") || text.contains("BadSignature") {
        return "its certificate is signed by an unknown CA".to_owned();
    }

    // It also lists the certificate's names as `DnsName("a")` and `IpAddress(192.0.2.1)`.
    if text.contains("not valid for name") {
        return text
            .replace("DnsName(\"", "")
            .replace("IpAddress(", "")
            .replace("\")", "")
            .replace(')', "");
    }

    match text.split_once(" (os error") {
        Some((description, _)) => description.to_lowercase(),
        None => text,
    }
}

/// Returns the files that the `KUBECONFIG` variable lists.
#[must_use]
pub fn kubeconfig_variable() -> Vec<PathBuf> {
    let list = std::env::var_os("KUBECONFIG").unwrap_or_default();
    std::env::split_paths(&list).filter(|path| !path.as_os_str().is_empty()).collect()
}

/// Connects with the host's own credentials to its API server, or to another one if it is down.
///
/// # Errors
/// If the host's kubeconfig is missing, unreadable or invalid.
pub fn admin_channel(data_dir: &DataDir) -> anyhow::Result<Channel> {
    let connection = host_connection(data_dir)?;
    connect(&connection, &servers(&connection, apiserver_endpoints::saved_urls(data_dir)))
}

/// Connects with the host's own credentials to its API server only, for health checks.
///
/// # Errors
/// If the host's kubeconfig is missing, unreadable or invalid.
pub fn local_admin_channel(data_dir: &DataDir) -> anyhow::Result<Channel> {
    let connection = host_connection(data_dir)?;
    connect(&connection, &servers(&connection, Vec::new()))
}

/// Returns the connection of Ironclad's own tasks on a control-plane host. They use `admin.crt` in
/// the PKI, which is in `system:masters`, because they must work while the kubeconfig is revoked.
pub(crate) fn host_connection(data_dir: &DataDir) -> anyhow::Result<Connection> {
    let mut connection = kubeconfig::read_admin(&kubeconfig_path(data_dir)?)?;

    if let Ok(Some(pair)) = auth::cert_dir::read_pair(&data_dir.pki(), "admin") {
        connection.tls.identity = Some(ClientIdentity { cert: pair.cert, key: pair.key });
    }
    Ok(connection)
}

/// Returns the path of the data directory's kubeconfig, or explains why it cannot be used.
///
/// # Errors
/// If the user may not read it, the host is a worker, or there is no cluster.
pub fn kubeconfig_path(data_dir: &DataDir) -> anyhow::Result<PathBuf> {
    let is_denied = |data_dir: &DataDir| {
        std::fs::File::open(data_dir.kubeconfig())
            .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    };
    if data_dir.kubeconfig().exists() && !is_denied(data_dir) {
        return Ok(data_dir.kubeconfig());
    }

    // A user's default directory is not root's, where the cluster usually is.
    let system = DataDir::new(Some(ROOT_DATA_DIR.as_ref()));
    let candidates = [Some(data_dir), data_dir.is_default().then_some(&system)];
    if let Some(denied) = candidates.into_iter().flatten().find(|dir| is_denied(dir)) {
        bail!(
            "cannot read {}: permission denied. Run this command with sudo, or get your own copy \
             with 'sudo ironclad kubeconfig --merge{}'.",
            denied.kubeconfig().display(),
            denied.flag()
        );
    }

    let dir = data_dir.dir().display();
    bail!(match JoinConfig::read(data_dir)? {
        Some(joined) if !joined.is_worker() => format!(
            "{} is missing. Start this control-plane host to create it, or pass --kubeconfig.",
            data_dir.kubeconfig().display()
        ),
        Some(joined) => format!(
            "{dir} belongs to worker node {}, which has no admin credentials. Run this command on \
             a control-plane host, or pass --kubeconfig.",
            joined.node
        ),
        None => format!(
            "no cluster found in {dir}. Start one with 'ironclad up', or select another with \
             --kubeconfig or --data-dir."
        ),
    })
}

/// Returns the connection's server and its cluster's `known_servers`, with a reachable one first.
fn servers(connection: &Connection, known_servers: Vec<String>) -> ServerUrls {
    let mut urls = vec![connection.server.clone()];
    if known_servers.len() > 1 {
        urls.extend(known_servers);
        apiserver_endpoints::reachable_first(&mut urls);
    }
    ServerUrls::new(urls)
}

fn connect(connection: &Connection, servers: &ServerUrls) -> anyhow::Result<Channel> {
    daemon::net::tls::install_provider();

    let channel = daemon::net::channel::connect(&servers.to_string(), Some(&connection.tls))?;
    match &connection.token {
        Some(token) => daemon::net::channel::with_bearer_token(channel, token),
        None => Ok(channel),
    }
}
