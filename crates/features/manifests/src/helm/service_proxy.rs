//! Lets Helm reach a repository or a registry by the DNS name of its Service.
//!
//! k3s runs Helm in a pod. Ours runs on the host, whose resolver does not know these names. So Helm
//! gets a SOCKS5 proxy (RFC 1928 and 1929) that looks them up in the API. URLs, redirects and TLS
//! names then stay as they are.

use std::net::Ipv4Addr;

use anyhow::{Context as _, bail, ensure};
use client::client::Scope;
use client::{Client, Key};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, lookup_host};

use super::api::optional;

const VERSION: u8 = 5;
const PASSWORD_METHOD: u8 = 2;
const PASSWORD_VERSION: u8 = 1;
const CONNECT: u8 = 1;
const IPV4: u8 = 1;
const HOST_NAME: u8 = 3;
const IPV6: u8 = 4;
const SUCCEEDED: u8 = 0;
const HOST_UNREACHABLE: u8 = 4;

const MAX_CONNECTIONS: usize = 256;

/// What a host name would mean in a pod.
#[derive(Debug, PartialEq, Eq)]
struct ServiceName {
    service: Key,
    /// The host name of one of its endpoints.
    endpoint: Option<String>,
    /// Whether it ends with `svc` or the cluster's domain. Otherwise it can be an outside name too.
    is_qualified: bool,
}

impl ServiceName {
    fn parse(host: &str, namespace: &str, domain: &str) -> Option<Self> {
        let host = host.trim_end_matches('.').to_lowercase();
        let short = host.strip_suffix(&format!(".svc.{domain}")).or(host.strip_suffix(".svc"));
        let labels = Vec::from_iter(short.unwrap_or(&host).split('.'));

        let (endpoint, name, namespace) = match (&labels[..], short) {
            ([name], None) => (None, *name, namespace),
            ([name, namespace], _) => (None, *name, *namespace),
            ([endpoint, name, namespace], Some(_)) => {
                (Some((*endpoint).to_owned()), *name, *namespace)
            }
            _ => return None,
        };
        Some(Self { service: Key::new(namespace, name), endpoint, is_qualified: short.is_some() })
    }
}

/// Resolves names as a pod in one namespace would.
pub(super) struct Resolver<'a> {
    pub(super) client: &'a Client,
    pub(super) namespace: &'a str,
    pub(super) cluster_domain: &'a str,
}

impl Resolver<'_> {
    /// Returns the Service that a host name stands for, and the name of the endpoint in it.
    async fn find(&self, host: &str) -> anyhow::Result<Option<(Service, Option<String>)>> {
        let Some(name) = ServiceName::parse(host, self.namespace, self.cluster_domain) else {
            return Ok(None);
        };

        // A Service "charts" in a namespace "dev" must not stand in for the site charts.dev.
        if !name.is_qualified && lookup_host((host, 0)).await.is_ok() {
            return Ok(None);
        }

        let key = &name.service;
        let service = optional(self.client.get::<Service>(&key.namespace, &key.name).await)?;
        ensure!(service.is_some() || !name.is_qualified, "the Service {key} does not exist");
        Ok(service.map(|service| (service, name.endpoint)))
    }

    /// Returns the addresses or outside names to try for a host name.
    async fn resolve(&self, host: &str) -> anyhow::Result<Vec<String>> {
        let Some((service, hostname)) = self.find(host).await? else {
            return Ok(vec![host.to_owned()]);
        };

        let key = Key::from_meta(&service.metadata);
        let spec = service.spec.unwrap_or_default();
        let cluster_ip = spec.cluster_ip.filter(|ip| !["", "None"].contains(&ip.as_str()));
        if let (Some(address), None) = (spec.external_name.or(cluster_ip), &hostname) {
            return Ok(vec![address]);
        }

        let labels = format!("kubernetes.io/service-name={}", key.name);
        let scope = Scope { namespace: key.namespace, labels, ..Scope::default() };
        let (slices, _) = self.client.list::<EndpointSlice>(&scope).await?;
        let endpoints =
            slices.into_iter().filter_map(|slice| slice.endpoints).flatten().filter(|endpoint| {
                let is_ready = endpoint.conditions.as_ref().is_none_or(|c| c.ready != Some(false));
                is_ready && (hostname.is_none() || endpoint.hostname == hostname)
            });
        Ok(endpoints.flat_map(|endpoint| endpoint.addresses).collect())
    }

    async fn connect(&self, host: &str, port: u16) -> anyhow::Result<TcpStream> {
        let mut result = Err(anyhow::anyhow!("it has no ready endpoints"));
        for address in self.resolve(host).await? {
            result = TcpStream::connect((address, port)).await.map_err(Into::into);
            if result.is_ok() {
                break;
            }
        }
        result.with_context(|| format!("cannot connect to {host}:{port}"))
    }

    /// Runs `helm` with the URL of a proxy if `source` is the URL of a Service, and else without.
    pub(super) async fn with_proxy<F: Future<Output = anyhow::Result<()>>>(
        &self,
        source: Option<&str>,
        helm: impl FnOnce(Option<String>) -> F,
    ) -> anyhow::Result<()> {
        let url = source.and_then(|source| source.parse::<http::Uri>().ok());
        let service = match url.as_ref().and_then(|url| url.scheme().and(url.host())) {
            Some(host) => self.find(host).await?,
            None => None,
        };
        if service.is_none() {
            return helm(None).await;
        }

        // The password keeps the host's other users out.
        let proxy = Proxy {
            resolver: self,
            password: format!("{:032x}", rand::random::<u128>()),
            last_error: Mutex::default(),
        };
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let url = format!("socks5://helm:{}@{}", proxy.password, listener.local_addr()?);

        let result = tokio::select! {
            result = helm(Some(url)) => result,
            () = proxy.serve(listener) => bail!("the proxy for Helm has stopped"),
        };

        // SOCKS can tell Helm only that the host is unreachable.
        match proxy.last_error.into_inner() {
            Some(cause) => result.context(format!("{cause:#}")),
            None => result,
        }
    }
}

struct Proxy<'a> {
    resolver: &'a Resolver<'a>,
    password: String,
    last_error: Mutex<Option<anyhow::Error>>,
}

/// Reads a field that starts with its length.
async fn read_field(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut field = vec![0; stream.read_u8().await?.into()];
    stream.read_exact(&mut field).await?;
    Ok(field)
}

impl Proxy<'_> {
    async fn serve(&self, listener: TcpListener) {
        let mut connections = futures::stream::FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                    let Ok((stream, _)) = accepted else { return };
                    connections.push(self.forward(stream));
                }
                Some(_ended) = connections.next() => {}
            }
        }
    }

    /// Returns the host and port that a client with the password asks for.
    async fn handshake(&self, stream: &mut TcpStream) -> anyhow::Result<(String, u16)> {
        ensure!(stream.read_u8().await? == VERSION, "not SOCKS5");
        let _offered_methods = read_field(stream).await?;
        stream.write_all(&[VERSION, PASSWORD_METHOD]).await?;

        ensure!(stream.read_u8().await? == PASSWORD_VERSION, "no password");
        let _user = read_field(stream).await?;
        ensure!(read_field(stream).await? == self.password.as_bytes(), "wrong password");
        stream.write_all(&[PASSWORD_VERSION, SUCCEEDED]).await?;

        let host = match stream.read_u32().await?.to_be_bytes() {
            [VERSION, CONNECT, _, IPV4] => Ipv4Addr::from(stream.read_u32().await?).to_string(),
            [VERSION, CONNECT, _, IPV6] => {
                std::net::Ipv6Addr::from(stream.read_u128().await?).to_string()
            }
            [VERSION, CONNECT, _, HOST_NAME] => String::from_utf8(read_field(stream).await?)?,
            _ => bail!("unsupported request"),
        };
        Ok((host, stream.read_u16().await?))
    }

    async fn forward(&self, mut stream: TcpStream) -> anyhow::Result<()> {
        let (host, port) = self.handshake(&mut stream).await?;
        let reply = |code| [VERSION, code, 0, IPV4, 0, 0, 0, 0, 0, 0];

        match self.resolver.connect(&host, port).await {
            Ok(mut server) => {
                stream.write_all(&reply(SUCCEEDED)).await?;
                tokio::io::copy_bidirectional(&mut stream, &mut server).await?;
            }
            Err(error) => {
                *self.last_error.lock() = Some(error);
                stream.write_all(&reply(HOST_UNREACHABLE)).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_name_is_read_as_in_a_pod() {
        for (host, expected) in [
            ("app.shop.svc.prod.test", Some(("shop/app", None, true))),
            ("App.shop.svc.prod.test.", Some(("shop/app", None, true))),
            ("app.shop.svc", Some(("shop/app", None, true))),
            ("app-0.app.shop.svc", Some(("shop/app", Some("app-0"), true))),
            ("app.shop", Some(("shop/app", None, false))),
            ("app", Some(("own/app", None, false))),
            ("app.shop.svc.example.com", None),
            ("charts.example.com", None),
            ("10.0.0.1", None),
        ] {
            let name = ServiceName::parse(host, "own", "prod.test");
            let name = name.as_ref().map(|name| {
                (name.service.to_string(), name.endpoint.as_deref(), name.is_qualified)
            });
            let expected = expected.map(|(key, endpoint, full)| (key.to_owned(), endpoint, full));
            assert_eq!(name, expected, "{host}");
        }
    }
}
