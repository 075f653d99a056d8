//! Configuration of the cluster DNS server.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::Context as _;
use daemon::config::value::optional;
use daemon::net::tls::TlsFiles;
use daemon::{ListenAddress, ServerUrls};
use serde::{Deserialize, Serialize};

/// The port to which clients send queries.
pub(crate) const DNS_PORT: u16 = 53;

/// Settings of `ironclad-dns`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// URLs of the API servers, separated by commas. `file:/PATH` adds those in a file, one per line.
    pub server: ServerUrls,
    /// Client certificate and the API server's CA.
    pub tls: TlsFiles,
    /// Address on which to serve metrics and health checks, without TLS or authentication. Empty
    /// disables it. CoreDNS: the `prometheus` plugin.
    pub metrics_listen: ListenAddress,
    /// Address and port to serve on, over UDP and TCP. The host need not have the address yet.
    /// `ironclad-proxy` adds it, and redirects its port 53 to the proxy's `dns_port`.
    pub listen: SocketAddr,
    /// Maintain the `kube-dns` Service in `kube-system`, at port 53 of the `listen` address.
    pub publish: bool,
    /// The cluster domain. Kubelet: `clusterDomain`.
    pub domain: String,
    /// Upstream resolvers for other names, as `address` or `address:port`. Defaults to those in
    /// `resolv_conf`.
    pub upstream: Vec<String>,
    /// Stub domains with their resolvers, each as `corp.example=10.0.0.53`.
    pub stubs: Vec<String>,
    /// Path of the `resolv.conf` that lists the default upstream resolvers. Changes apply within
    /// seconds. Empty for none.
    #[serde(with = "optional")]
    pub resolv_conf: Option<PathBuf>,
    /// File in which the cluster's records are saved. After a restart, the server answers from it
    /// until it reaches the API server. Empty for none.
    #[serde(with = "optional")]
    pub zone_file: Option<PathBuf>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            server: ServerUrls::local_api_server(),
            tls: TlsFiles::default(),
            metrics_listen: ListenAddress::loopback(9153),
            listen: SocketAddr::from(([10, 96, 0, 10], DNS_PORT)),
            publish: true,
            domain: "cluster.local".into(),
            upstream: Vec::new(),
            stubs: Vec::new(),
            resolv_conf: Some("/etc/resolv.conf".into()),
            zone_file: None,
        }
    }
}

impl Config {
    /// Returns the resolvers for each domain.
    ///
    /// # Errors
    /// Fails if `upstream` or `stubs` has an invalid entry.
    pub fn resolvers_by_domain(&self) -> anyhow::Result<crate::server::ResolversByDomain> {
        let mut resolvers =
            crate::server::ResolversByDomain::from([(String::new(), self.upstreams()?)]);
        for text in &self.stubs {
            let stub = text
                .split_once('=')
                .and_then(|(domain, address)| Some((domain, parse_resolver(address)?)));
            let (domain, server) =
                stub.with_context(|| format!("stubs: {text:?} is not domain=address"))?;
            resolvers
                .entry(domain.trim_matches('.').to_ascii_lowercase())
                .or_default()
                .push(server);
        }

        Ok(resolvers)
    }

    /// Returns the default upstream resolvers, excluding this server itself.
    ///
    /// # Errors
    /// Fails if `upstream` has an invalid entry or `resolv_conf` is unreadable.
    pub fn upstreams(&self) -> anyhow::Result<Vec<SocketAddr>> {
        let listen = self.listen;
        let mut resolvers = Vec::new();
        for text in &self.upstream {
            resolvers.push(
                parse_resolver(text)
                    .with_context(|| format!("upstream: {text:?} is not a valid address"))?,
            );
        }

        if self.upstream.is_empty()
            && let Some(path) = &self.resolv_conf
        {
            resolvers = match std::fs::read_to_string(path) {
                Ok(text) => parse_resolv_conf(&text),
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
                Err(error) => {
                    return Err(error).with_context(|| format!("cannot read {}", path.display()));
                }
            };
        }

        resolvers.retain(|server| {
            let same_address = server.ip() == listen.ip()
                || (listen.ip().is_unspecified() && server.ip().is_loopback());
            let is_redirected = self.publish && server.port() == DNS_PORT;
            !(same_address && (server.port() == listen.port() || is_redirected))
        });

        Ok(resolvers)
    }
}

/// Parses `address` or `address:port`. The port defaults to 53.
fn parse_resolver(text: &str) -> Option<SocketAddr> {
    let address = text.parse().map(|ip| SocketAddr::new(ip, DNS_PORT));
    address.or_else(|_| text.parse()).ok()
}

/// Parses the `nameserver` lines of a `resolv.conf`.
fn parse_resolv_conf(text: &str) -> Vec<SocketAddr> {
    let lines = text.lines().map(str::split_whitespace);
    lines
        .filter_map(|mut fields| {
            if fields.next() == Some("nameserver") { parse_resolver(fields.next()?) } else { None }
        })
        .collect()
}

impl daemon::Config for Config {
    const SUPPORTS_HANDOVER: bool = true;

    fn validate(&mut self) -> anyhow::Result<()> {
        let ip = self.listen.ip();
        let is_unreachable_from_pods = ip.is_unspecified() || ip.is_loopback();
        anyhow::ensure!(
            !(self.publish && is_unreachable_from_pods),
            "publish: pods cannot reach {ip}; listen on an address in the Service CIDR, or \
                 set publish=false"
        );

        self.resolvers_by_domain()?;
        anyhow::ensure!(!self.domain.trim_matches('.').is_empty(), "domain: must not be empty");
        Ok(())
    }

    fn check_files(&self) -> anyhow::Result<()> {
        self.tls.check("tls")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_read_from_resolv_conf() {
        let text = "# one\nsearch a b\nnameserver 192.0.2.1\nnameserver fd00::1\nnameserver x\n";
        let resolvers: Vec<String> =
            parse_resolv_conf(text).iter().map(ToString::to_string).collect();
        assert_eq!(resolvers, ["192.0.2.1:53", "[fd00::1]:53"]);
    }

    #[test]
    fn own_address_is_excluded_from_upstreams() {
        let config = Config {
            listen: "0.0.0.0:53".parse().unwrap(),
            upstream: vec!["127.0.0.1".into(), "192.0.2.1:5353".into()],
            ..Config::default()
        };
        assert_eq!(config.upstreams().unwrap(), ["192.0.2.1:5353".parse().unwrap()]);

        // The proxy redirects port 53 of the cluster DNS address to this server.
        let config = Config {
            listen: "10.96.0.10:10053".parse().unwrap(),
            upstream: vec!["10.96.0.10".into(), "127.0.0.1".into()],
            ..Config::default()
        };
        assert_eq!(config.upstreams().unwrap(), ["127.0.0.1:53".parse().unwrap()]);
    }

    #[test]
    fn validation_error_names_the_setting() {
        let mut config = Config { listen: "127.0.0.1:53".parse().unwrap(), ..Config::default() };
        let error = daemon::Config::validate(&mut config).unwrap_err();
        assert!(error.to_string().starts_with("publish:"), "{error}");
    }
}
