//! API server settings.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use daemon::ServerUrls;
use daemon::config::value::{Cidrs, optional};
use daemon::net::tls::TlsFiles;
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use storage_format::config::EncryptionConfig;

mod admission;
mod audit;
mod flow_control;
mod history;
mod network;

pub use admission::AdmissionConfig;
pub(crate) use admission::PluginSelectionError;
pub use audit::{AuditConfig, AuditLogConfig, AuditLogMode, AuditWebhookConfig};
pub use flow_control::FlowControlConfig;
pub use history::HistoryConfig;
pub use network::{AdvertiseAddress, PortRange};

const DEFAULT_SERVICE_CIDR: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 96, 0, 0), 16);

/// Settings of `ironclad-apiserver`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The address and port to serve on. kube-apiserver: `--bind-address` and `--secure-port`.
    pub listen: SocketAddr,
    /// The address published as the endpoint of the `kubernetes` Service. Empty uses `listen`.
    /// kube-apiserver: `--advertise-address`.
    #[serde(with = "optional")]
    pub advertise: Option<AdvertiseAddress>,
    /// Clients connect through an address that moves between hosts, so reset their idle connections
    /// when it does. This needs `CAP_NET_RAW`.
    pub serves_virtual_ip: bool,
    /// The serving certificate and key, and the CA that verifies client certificates.
    pub tls: TlsFiles,
    /// The connection to the store.
    pub store: StoreConfig,
    /// Encryption at rest.
    pub encryption: EncryptionConfig,
    /// The CIDR for Service cluster IPs: IPv4, IPv6, or one of each separated by a comma. The first
    /// is the default IP family. kube-apiserver: `--service-cluster-ip-range`.
    pub service_cidr: Cidrs,
    /// The port range for NodePort Services. kube-apiserver: `--service-node-port-range`.
    pub node_ports: PortRange,
    /// Service account and static token settings.
    pub tokens: TokenConfig,
    /// Single sign-on, anonymous access, the token webhook and the front proxy.
    pub authentication: AuthenticationConfig,
    /// The chain of authorizers.
    pub authorization: AuthorizationConfig,
    /// Admission plugins and their configuration.
    pub admission: AdmissionConfig,
    /// Serve `metrics.k8s.io` from the node agents, unless an APIService such as metrics-server's
    /// serves it.
    pub metrics_api: bool,
    /// The client certificate for calls to node agents, and the CA that verifies them.
    /// kube-apiserver: `--kubelet-client-certificate`.
    pub node: TlsFiles,
    /// Overload protection.
    pub flow_control: FlowControlConfig,
    /// The audit log.
    pub audit: AuditConfig,
    /// The journal of changes.
    pub history: HistoryConfig,
    /// The directory for the files that `ironclad cluster upgrade` distributes. Empty accepts none.
    #[serde(with = "optional")]
    pub releases_dir: Option<PathBuf>,
}

/// Settings for the connection to the store.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoreConfig {
    /// Comma-separated URLs of an etcd v3 compatible store. `file:/PATH` adds those in a file, one
    /// per line. kube-apiserver: `--etcd-servers`.
    pub endpoints: ServerUrls,
    /// The client certificate and CA for `https` endpoints.
    pub tls: TlsFiles,
    /// The compaction interval in seconds, or 0 to disable compaction. Watches and continue tokens
    /// from compacted revisions expire. kube-apiserver: `--etcd-compaction-interval`.
    pub compaction_interval_s: u64,
    /// How long Events are kept, in seconds, plus up to a minute, or 0 to keep them until they are
    /// deleted. A change does not affect existing Events. kube-apiserver: `--event-ttl`.
    pub event_ttl_s: u32,
    /// Leave out the objects that cannot be decoded, instead of failing their reads, and start even
    /// if the encryption key file is lost. They appear to be deleted, so the garbage collector
    /// deletes their dependents.
    pub skip_undecodable: bool,
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            endpoints: ServerUrls::new(vec!["http://127.0.0.1:2379".into()]),
            tls: TlsFiles::default(),
            compaction_interval_s: 200,
            event_ttl_s: 3600,
            skip_undecodable: false,
        }
    }
}

/// Settings for authentication.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuthenticationConfig {
    /// Path to an AuthenticationConfiguration with OIDC issuers, or empty for none. Changes apply
    /// without a restart. kube-apiserver: `--authentication-config`.
    #[serde(with = "optional")]
    pub config_file: Option<PathBuf>,
    /// Run requests without credentials as `system:anonymous`, instead of rejecting them with 401.
    /// kube-apiserver: `--anonymous-auth`.
    pub anonymous: bool,
    /// A webhook that authenticates bearer tokens.
    pub token_webhook: TokenWebhookConfig,
    /// An authenticating proxy in front of the API server.
    pub request_header: RequestHeaderConfig,
}

impl Default for AuthenticationConfig {
    fn default() -> Self {
        Self {
            config_file: None,
            anonymous: true,
            token_webhook: TokenWebhookConfig::default(),
            request_header: RequestHeaderConfig::default(),
        }
    }
}

/// Settings for the token webhook.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TokenWebhookConfig {
    /// Path to the kubeconfig of a webhook that reviews bearer tokens, or empty for none.
    /// kube-apiserver: `--authentication-token-webhook-config-file`.
    #[serde(with = "optional")]
    pub config_file: Option<PathBuf>,
    /// The TokenReview version to send: `v1` or `v1beta1`. kube-apiserver:
    /// `--authentication-token-webhook-version`.
    pub version: TokenReviewVersion,
    /// Seconds for which a response is reused, or 0 for no caching. kube-apiserver:
    /// `--authentication-token-webhook-cache-ttl`.
    pub cache_ttl_s: u64,
}

impl Default for TokenWebhookConfig {
    fn default() -> Self {
        Self { config_file: None, version: TokenReviewVersion::V1beta1, cache_ttl_s: 120 }
    }
}

/// A version of the TokenReview API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TokenReviewVersion {
    /// `authentication.k8s.io/v1`.
    V1,
    /// `authentication.k8s.io/v1beta1`.
    V1beta1,
}

/// Settings for an authenticating proxy.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RequestHeaderConfig {
    /// Path to the CA bundle that verifies an authenticating proxy, or empty for none. It must not
    /// be the cluster CA. kube-apiserver: `--requestheader-client-ca-file`.
    #[serde(with = "optional")]
    pub client_ca_file: Option<PathBuf>,
    /// The common names that the proxy's certificate may have. Empty allows any. kube-apiserver:
    /// `--requestheader-allowed-names`.
    pub allowed_names: Vec<String>,
    /// The headers with the user name. The first value counts. kube-apiserver:
    /// `--requestheader-username-headers`.
    pub username_headers: Vec<String>,
    /// The headers with the user's UID. kube-apiserver: `--requestheader-uid-headers`.
    pub uid_headers: Vec<String>,
    /// The headers with the user's groups. kube-apiserver: `--requestheader-group-headers`.
    pub group_headers: Vec<String>,
    /// The prefixes of headers with extra attributes. kube-apiserver:
    /// `--requestheader-extra-headers-prefix`.
    pub extra_headers_prefix: Vec<String>,
}

impl Default for RequestHeaderConfig {
    fn default() -> Self {
        Self {
            client_ca_file: None,
            allowed_names: Vec::new(),
            username_headers: vec!["X-Remote-User".into()],
            // A proxy that does not know a header passes on its client's value, so, as upstream,
            // the others are trusted only if they are configured.
            uid_headers: Vec::new(),
            group_headers: Vec::new(),
            extra_headers_prefix: Vec::new(),
        }
    }
}

/// Settings for authorization.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuthorizationConfig {
    /// Path to an AuthorizationConfiguration, or empty for Node and then RBAC. Changes apply
    /// without a restart. kube-apiserver: `--authorization-config`.
    #[serde(with = "optional")]
    pub config_file: Option<PathBuf>,
}

/// Settings for service account tokens and static tokens.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TokenConfig {
    /// Path to the RSA key (PEM) that signs service account tokens. kube-apiserver:
    /// `--service-account-signing-key-file`.
    #[serde(with = "optional")]
    pub key: Option<PathBuf>,
    /// The issuer of service account tokens. kube-apiserver: `--service-account-issuer`.
    pub issuer: String,
    /// Path to a static token file with lines of `token,user,uid[,"group,…"]`, or empty for none.
    /// kube-apiserver: `--token-auth-file`.
    #[serde(with = "optional")]
    pub file: Option<PathBuf>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: (Ipv4Addr::LOCALHOST, 6443).into(),
            advertise: None,
            serves_virtual_ip: false,
            tls: TlsFiles::default(),
            store: StoreConfig::default(),
            encryption: EncryptionConfig::default(),
            service_cidr: Cidrs::from_iter([DEFAULT_SERVICE_CIDR.into()]),
            node_ports: PortRange::NODE_PORTS,
            tokens: TokenConfig::default(),
            authentication: AuthenticationConfig::default(),
            authorization: AuthorizationConfig::default(),
            admission: AdmissionConfig::default(),
            metrics_api: true,
            node: TlsFiles::default(),
            flow_control: FlowControlConfig::default(),
            audit: AuditConfig::default(),
            history: HistoryConfig::default(),
            releases_dir: None,
        }
    }
}

impl Config {
    /// Returns the address that is published for the `kubernetes` Service.
    pub(crate) fn advertised_address(&self) -> SocketAddr {
        let Some(AdvertiseAddress { ip, port }) = self.advertise else { return self.listen };
        SocketAddr::new(ip, port.unwrap_or(self.listen.port()))
    }
}

impl Default for TokenConfig {
    fn default() -> Self {
        Self {
            key: None,
            issuer: "https://kubernetes.default.svc.cluster.local".into(),
            file: None,
        }
    }
}
