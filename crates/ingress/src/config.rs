//! Settings of the Ingress controller.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use daemon::net::tls::TlsFiles;
use daemon::value::{CommaList, IpAddresses, optional};
use daemon::{ListenAddress, ServerUrls};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub(crate) const DEFAULT_CLUSTER_DOMAIN: &str = "cluster.local";

const DRAIN_PERIOD_S_MAX: u32 = 3600;
const PROPAGATION_S_MAX: u32 = 120;
const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// Settings of `ironclad-ingress`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// URLs of the API servers, separated by commas. `file:/PATH` adds those in a file, one per line.
    pub server: ServerUrls,
    /// Client certificate and the API server's CA.
    pub tls: TlsFiles,
    /// `control-plane` also writes status and orders certificates. `worker` serves only while its
    /// Node has the label `node-restriction.kubernetes.io/ingress=true`.
    pub role: Role,
    /// Name of this node.
    pub node_name: String,
    /// IP address of this node, or one per family. The ports behind a Gateway's Service are bound
    /// there. Empty uses the address of `http`.
    pub node_ip: IpAddresses,
    /// Address on which to serve metrics and health checks, without TLS or authentication. Empty
    /// disables it. The port opens with the first Ingress or Gateway.
    pub metrics_listen: ListenAddress,
    /// Address on which `/healthz` tells a load balancer whether this host can serve. Empty disables
    /// it. The port opens with the first Ingress or Gateway.
    pub healthz_listen: ListenAddress,
    /// Address and port for HTTP. The controller binds it only once an Ingress or Gateway needs it.
    pub http: SocketAddr,
    /// Address and port of HTTPS.
    pub https: SocketAddr,
    /// Whether each request is logged.
    pub access_log: bool,
    /// Seconds, from 1 to 3600, for which WebSockets, streams and slow requests continue in the old
    /// process after a restart. ingress-nginx: `worker-shutdown-timeout`.
    pub drain_period_s: u32,
    /// IP addresses to report in status. Defaults to those of the hosts that serve traffic.
    pub addresses: Vec<IpAddr>,
    /// Reserve an address of the load balancer pools for Ingresses, which moves to a host that can
    /// serve. It is on by default if there are pools.
    pub pool_address: bool,
    /// A floating address to report in status if there is none from a pool. Defaults to
    /// `cluster.api_vip`. Ironclad does not move any other, such as a cloud's.
    #[serde(with = "optional")]
    pub virtual_ip: Option<IpAddr>,
    /// Allow ExternalName Services as backends. They can expose anything that this host can reach
    /// (CVE-2021-25740).
    pub external_names: bool,
    /// CIDRs of the load balancers whose `X-Forwarded-*` headers are believed. ingress-nginx:
    /// `proxy-real-ip-cidr`.
    pub trusted_proxies: CommaList<IpNet>,
    /// Expect a PROXY protocol header, version 1 or 2, on connections from `trusted_proxies`.
    /// ingress-nginx: `use-proxy-protocol`.
    pub proxy_protocol: bool,
    /// Compress text responses with gzip. ingress-nginx: `use-gzip`.
    pub compression: bool,
    /// Keep other namespaces off a host name unless its HostnameClaim shares it. If false, this applies only to those with a deployer.
    pub reserve_hosts: bool,
    /// Namespaces whose routes may answer an `auth-url` of other namespaces that names their host.
    pub auth_namespaces: Vec<String>,
    /// DNS domain of the cluster, by which an `auth-url` or an ExternalName is known to name a Service.
    pub cluster_domain: String,
    /// Also serve the Ingresses of the class `nginx`, in place of ingress-nginx.
    pub nginx_class: bool,
    /// `hosts` serves Gateways beside Ingresses. `load-balancer` gives each its own address, and is
    /// the default if there are address pools.
    pub gateway_addresses: GatewayAddresses,
    /// File in which routes and certificates are saved, encrypted with `tls.key`. After a restart, the
    /// controller serves them until it reaches the API server. Empty for none.
    #[serde(with = "optional")]
    pub state_file: Option<PathBuf>,
    /// Automatic certificates.
    pub acme: AcmeConfig,
}

/// The kind of host that the controller runs on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// It reads Secrets, and writes to the API.
    ControlPlane,
    /// It only serves traffic.
    Worker,
}

/// Where Gateways get their addresses from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GatewayAddresses {
    /// They share the hosts' addresses with Ingresses.
    #[default]
    Hosts,
    /// Each gets the address of its own LoadBalancer Service.
    LoadBalancer,
}

/// Settings for getting certificates through ACME (RFC 8555).
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AcmeConfig {
    /// Contact address for the CA. Setting it turns ACME on, and accepts the CA's terms of service.
    /// Flag: `--acme-email`.
    #[serde(with = "optional")]
    pub email: Option<String>,
    /// URL of the CA's ACME directory.
    pub directory: String,
    /// PEM file with the root certificates of a private CA's server. Empty uses the host's.
    #[serde(with = "optional")]
    pub ca_file: Option<PathBuf>,
    /// Key ID for external account binding.
    #[serde(with = "optional")]
    pub eab_key_id: Option<String>,
    /// File with the HMAC key for external account binding, in base64url.
    #[serde(with = "optional")]
    pub eab_key_file: Option<PathBuf>,
    /// Check that a host name reaches this cluster before ordering. Turn it off if this host cannot
    /// reach its own public address.
    pub self_check: bool,
    /// How many different new certificates one namespace may order in a week.
    pub certificates_per_namespace: u32,
    /// The DNS-01 challenge, for wildcards and for sites that the CA cannot reach.
    pub dns01: Dns01Config,
}

/// Settings for DNS-01 challenges through dynamic updates (RFC 2136).
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Dns01Config {
    /// Host and port of the zones' primary server. Setting it turns DNS-01 on.
    #[serde(with = "optional")]
    pub server: Option<String>,
    /// The zones that the server lets us update.
    pub zones: Vec<String>,
    /// The namespaces that get certificates for any name in these zones. Others use HTTP-01.
    pub namespaces: Vec<String>,
    /// Name of the TSIG key.
    pub key_name: String,
    /// Algorithm of the TSIG key: `hmac-sha256`, `hmac-sha384` or `hmac-sha512`.
    pub key_algorithm: TsigKeyAlgorithm,
    /// File with the secret of the TSIG key, in base64.
    #[serde(with = "optional")]
    pub key_file: Option<PathBuf>,
    /// Seconds, up to 120, that the secondary servers get to copy a change.
    pub propagation_s: u32,
}

/// A MAC algorithm for TSIG (RFC 8945).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TsigKeyAlgorithm {
    /// HMAC with SHA-256.
    #[serde(rename = "hmac-sha256")]
    Sha256,
    /// HMAC with SHA-384.
    #[serde(rename = "hmac-sha384")]
    Sha384,
    /// HMAC with SHA-512.
    #[serde(rename = "hmac-sha512")]
    Sha512,
}

/// The settings that must be the same wherever traffic is served. Workers get them from the control
/// plane. See [`Config`] for their meaning.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RoutingSettings {
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) pool_address: bool,
    pub(crate) virtual_ip: Option<IpAddr>,
    pub(crate) external_names: bool,
    pub(crate) trusted_proxies: CommaList<IpNet>,
    pub(crate) proxy_protocol: bool,
    pub(crate) compression: bool,
    /// A worker of 0.3.0 knows no shares, and would stop serving them if it saw this.
    #[serde(rename = "follow_claims")]
    pub(crate) reserve_hosts: bool,
    pub(crate) auth_namespaces: Vec<String>,
    pub(crate) nginx_class: bool,
    pub(crate) gateway_addresses: GatewayAddresses,
}

impl RoutingSettings {
    pub(crate) fn is_trusted_proxy(&self, address: IpAddr) -> bool {
        self.trusted_proxies.iter().any(|cidr| cidr.contains(&address))
    }
}

impl Config {
    pub(crate) fn routing_settings(&self) -> RoutingSettings {
        RoutingSettings {
            addresses: self.addresses.clone(),
            pool_address: self.pool_address,
            virtual_ip: self.virtual_ip,
            external_names: self.external_names,
            trusted_proxies: self.trusted_proxies.clone(),
            proxy_protocol: self.proxy_protocol,
            compression: self.compression,
            reserve_hosts: self.reserve_hosts,
            auth_namespaces: self.auth_namespaces.clone(),
            nginx_class: self.nginx_class,
            gateway_addresses: self.gateway_addresses,
        }
    }
}

impl AcmeConfig {
    /// Reads `ca_file`. The result is empty if there is none.
    pub(crate) fn read_ca(&self) -> anyhow::Result<String> {
        self.ca_file.as_ref().map_or(Ok(String::new()), |file| read("acme.ca_file", file))
    }

    pub(crate) fn read_eab_key(&self) -> anyhow::Result<Option<Vec<u8>>> {
        let Some(file) = &self.eab_key_file else { return Ok(None) };
        let text = read("acme.eab_key_file", file)?;
        let key = BASE64_URL_SAFE_NO_PAD.decode(text.trim().trim_end_matches('='));
        key.map(Some).context("acme.eab_key_file: the key is not in base64url")
    }

    fn validate(&self) -> anyhow::Result<()> {
        let is_address =
            |email: &String| email.split_once('@').is_some_and(|(_, at)| at.contains('.'));
        ensure!(
            self.email.as_ref().is_none_or(is_address),
            "acme.email: must be an e-mail address"
        );
        ensure!(self.directory.starts_with("https://"), "acme.directory: must be an https URL");
        ensure!(
            self.eab_key_id.is_some() == self.eab_key_file.is_some(),
            "acme.eab_key_id and acme.eab_key_file must be set together"
        );

        let dns = &self.dns01;
        let are_set = [
            dns.key_file.is_some(),
            !dns.key_name.is_empty(),
            !dns.zones.is_empty(),
            !dns.namespaces.is_empty(),
        ];
        ensure!(
            are_set.iter().all(|is_set| *is_set == dns.server.is_some()),
            "acme.dns01: server, zones, namespaces, key_name and key_file must be set together"
        );
        daemon::ensure_in_range(
            "acme.dns01.propagation_s",
            dns.propagation_s,
            0..=PROPAGATION_S_MAX,
        )
    }
}

impl Dns01Config {
    pub(crate) fn read_key(&self) -> anyhow::Result<Vec<u8>> {
        let Some(file) = &self.key_file else { return Ok(Vec::new()) };
        let text = read("acme.dns01.key_file", file)?;
        BASE64_STANDARD.decode(text.trim()).context("acme.dns01.key_file: the key is not in base64")
    }
}

fn read(setting: &str, file: &PathBuf) -> anyhow::Result<String> {
    std::fs::read_to_string(file)
        .with_context(|| format!("{setting}: cannot read {}", file.display()))
}

impl Default for Config {
    fn default() -> Self {
        Self {
            server: ServerUrls::local_api_server(),
            tls: TlsFiles::default(),
            role: Role::ControlPlane,
            node_name: String::new(),
            node_ip: IpAddresses::default(),
            metrics_listen: ListenAddress::loopback(10254),
            healthz_listen: ListenAddress::NONE,
            http: (Ipv4Addr::UNSPECIFIED, 80).into(),
            https: (Ipv4Addr::UNSPECIFIED, 443).into(),
            access_log: false,
            drain_period_s: 30,
            addresses: Vec::new(),
            pool_address: false,
            virtual_ip: None,
            external_names: false,
            trusted_proxies: CommaList::default(),
            proxy_protocol: false,
            compression: false,
            reserve_hosts: true,
            auth_namespaces: Vec::new(),
            cluster_domain: DEFAULT_CLUSTER_DOMAIN.to_owned(),
            nginx_class: false,
            gateway_addresses: GatewayAddresses::Hosts,
            state_file: None,
            acme: AcmeConfig::default(),
        }
    }
}

impl Default for AcmeConfig {
    fn default() -> Self {
        Self {
            email: None,
            directory: LETS_ENCRYPT.to_owned(),
            ca_file: None,
            eab_key_id: None,
            eab_key_file: None,
            self_check: true,
            certificates_per_namespace: 20,
            dns01: Dns01Config::default(),
        }
    }
}

impl Default for Dns01Config {
    fn default() -> Self {
        Self {
            server: None,
            zones: Vec::new(),
            namespaces: Vec::new(),
            key_name: String::new(),
            key_algorithm: TsigKeyAlgorithm::Sha256,
            key_file: None,
            propagation_s: 30,
        }
    }
}

impl daemon::Config for Config {
    const SUPPORTS_HANDOVER: bool = true;

    fn validate(&mut self) -> anyhow::Result<()> {
        ensure!(
            !self.proxy_protocol || !self.trusted_proxies.is_empty(),
            "proxy_protocol: set trusted_proxies to the addresses of the load balancers"
        );
        self.acme.validate()?;
        daemon::ensure_in_range("drain_period_s", self.drain_period_s, 1..=DRAIN_PERIOD_S_MAX)
    }

    fn check_files(&self) -> anyhow::Result<()> {
        self.acme.read_ca()?;
        self.acme.read_eab_key()?;
        self.acme.dns01.read_key()?;
        self.tls.check("tls")
    }
}
