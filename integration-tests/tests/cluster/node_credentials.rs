//! What an attacker can do with a join token, or with the files of one node.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use auth::cert_dir::{read_pair, write_pair};
use auth::node_component::{DNS_USER, PROXY_USER};
use auth::pki::{CertKeyPair, Subject};
use client::client::{DeleteOptions, Kind, Scope};
use client::{Client, Patch};
use daemon::net::http_client::{ServerVerification, client_tls_config};
use daemon::net::tls::{ClientIdentity, ClientTls};
use integration_tests::host::Trial;
use integration_tests::{Cluster, host};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{ConfigMap, Endpoints, Node, Pod, Service, ServiceAccount};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::{ByteString, Resource};
use serde_json::{Value, json};
use testkit::wait::eventually;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use wire::apiserver as pb;
use wire::apiserver::blobs_client::BlobsClient;
use wire::apiserver::history_client::HistoryClient;
use wire::apiserver::image_sources_client::ImageSourcesClient;

use crate::chaos::disk_full;

const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
pub(super) const NODE_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
const SERVING_SIGNER: &str = "kubernetes.io/kubelet-serving";
const SECRET: &str = "hunter2";
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn trials() -> Vec<Trial> {
    macro_rules! trials {
        ($($test:ident),* $(,)?) => {
            vec![$(host::trial(
                concat!("node_credentials_", stringify!($test)),
                || host::block_on(async { $test(Fixture::start()?).await }),
            )),*]
        };
    }

    trials![
        serving_certificate_is_denied_for_reserved_hosts,
        join_token_cannot_take_over_a_ready_node,
        do_not_reveal_pod_specs,
        mirror_pod_does_not_reveal_an_earlier_pod_of_its_name,
        dns_cannot_redirect_services,
        stop_working_when_the_node_is_deleted,
        watch_ends_when_the_node_is_removed,
        removed_node_loses_its_tunnel_and_its_downloads,
        node_cannot_choose_its_pod_cidr,
    ]
}

/// A control plane without nodes.
pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    pub(super) admin: Client,
}

impl Fixture {
    pub(super) fn start() -> anyhow::Result<Self> {
        Self::start_with(Cluster::new()?)
    }

    pub(super) fn start_with(cluster: Cluster) -> anyhow::Result<Self> {
        cluster.up()?;
        Ok(Self { admin: cluster.client()?, cluster })
    }

    fn ca(&self) -> anyhow::Result<CertKeyPair> {
        read_pair(&self.cluster.dir().join("pki"), "ca")?.context("no CA")
    }

    fn channel(&self, identity: Option<&CertKeyPair>) -> anyhow::Result<daemon::Channel> {
        let identity =
            identity.map(|pair| ClientIdentity { cert: pair.cert.clone(), key: pair.key.clone() });
        let tls = ClientTls { ca: self.ca()?.cert, identity, server_name: None };
        daemon::net::channel::connect(&format!("https://{}", self.cluster.address()), Some(&tls))
    }

    pub(super) fn client(&self, identity: &CertKeyPair) -> anyhow::Result<Client> {
        Ok(Client::new(self.channel(Some(identity))?, "test"))
    }

    pub(super) fn join_token_client(&self) -> anyhow::Result<Client> {
        let command = self.cluster.run_cli(&["token", "create"])?;
        let token = command.split(' ').skip_while(|word| *word != "--token").nth(1);
        self.token_client(token.context("no token")?)
    }

    pub(super) fn token_client(&self, token: &str) -> anyhow::Result<Client> {
        let channel = daemon::net::channel::with_bearer_token(self.channel(None)?, token)?;
        Ok(Client::new(channel, "test"))
    }

    fn node_certificate(&self, name: &str, age_days: i64) -> anyhow::Result<CertKeyPair> {
        disk_full::backdated_certificate(
            &self.cluster.dir().join("pki"),
            &node_subject(name),
            age_days,
        )
    }

    /// Registers a Ready node and returns its client.
    async fn register(&self, name: &str, addresses: &[&str]) -> anyhow::Result<Client> {
        let node = self.client(&self.node_certificate(name, 0)?)?;
        let addresses = addresses.iter().map(|a| json!({"type": "InternalIP", "address": a}));
        let status = json!({
            "addresses": addresses.collect::<Vec<_>>(),
            "conditions": [{"type": "Ready", "status": "True"}],
        });
        create::<Node>(&node, json!({"metadata": {"name": name}, "status": status})).await?;

        Ok(node)
    }

    /// Creates a pod on another node, with a secret in several places.
    async fn create_pod(&self, name: &str) -> anyhow::Result<()> {
        let account = async || Ok(self.admin.get::<ServiceAccount>("default", "default").await?);
        eventually("the default ServiceAccount exists", account).await?;

        let pod = json!({
            "metadata": {
                "namespace": "default", "name": name,
                "labels": {"app": "db"}, "annotations": {"last-applied": SECRET},
            },
            "spec": {"nodeName": "elsewhere", "containers": [{
                "name": "c", "image": "i", "args": [SECRET], "ports": [{"containerPort": 5432}],
                "env": [{"name": "PASSWORD", "value": SECRET}],
            }]},
        });
        Ok(create::<Pod>(&self.admin, pod).await?)
    }

    /// Returns the body of a REST GET.
    fn rest_get(&self, identity: &CertKeyPair, path: &str) -> anyhow::Result<String> {
        let dir = tempfile::tempdir()?;
        write_pair(dir.path(), "user", identity)?;
        let cert = dir.path().join("user.crt").display().to_string();
        let key = dir.path().join("user.key").display().to_string();
        let url = format!("https://{}{path}", self.cluster.address());

        host::output("curl", &["-sSkm10", "--noproxy", "*", "--cert", &cert, "--key", &key, &url])
    }
}

pub(super) fn node_subject(name: &str) -> Subject {
    Subject::client(&format!("system:node:{name}"), Some("system:nodes"))
}

pub(super) async fn create<T: Resource>(
    client: &Client,
    object: Value,
) -> Result<(), client::Error> {
    let namespace = object["metadata"]["namespace"].as_str().unwrap_or_default();
    client.create_raw(&Kind::of::<T>(), namespace, object.to_string().into()).await.map(drop)
}

fn is_forbidden<T>(result: Result<T, client::Error>) -> bool {
    result.is_err_and(|error| error.is_forbidden())
}

fn is_denied<T>(result: tonic::Result<T>) -> bool {
    result.is_err_and(|status| status.code() == tonic::Code::PermissionDenied)
}

/// Submits a CSR and waits for the decision. Returns `None` if it is denied.
pub(super) async fn request_certificate(
    client: &Client,
    signer: &str,
    subject: &Subject,
    previous: Option<&CertKeyPair>,
) -> anyhow::Result<Option<CertKeyPair>> {
    let auth::csr::GeneratedCsr { key, request: pem } = auth::csr::generate_csr(subject)?;
    let proof = previous.map(|pair| auth::previous_certificate::prove(pair, pem.as_bytes()));
    let usage = if signer == SERVING_SIGNER { "server auth" } else { "client auth" };
    let request: CertificateSigningRequest = serde_json::from_value(json!({
        "metadata": {"generateName": "test-", "annotations": proof.transpose()?},
        "spec": {"request": ByteString(pem.into_bytes()), "signerName": signer, "usages": [usage]},
    }))?;
    let name = client.create(&request).await?.metadata.name.unwrap_or_default();

    let certificate = eventually("the CSR is decided", async || {
        let request = client.get::<CertificateSigningRequest>("", &name).await?;
        let status = request.status.unwrap_or_default();
        let is_denied = status.conditions.iter().flatten().any(|c| c.type_ == "Denied");
        ensure!(is_denied || status.certificate.is_some(), "{subject:?} is pending");
        Ok(status.certificate)
    });
    let certificate = certificate.await?.map(|pem| String::from_utf8(pem.0)).transpose()?;
    Ok(certificate.map(|cert| CertKeyPair { cert, key }))
}

pub(super) async fn component_certificate(
    node: &Client,
    user: &str,
) -> anyhow::Result<CertKeyPair> {
    let subject = Subject::client(user, None);
    request_certificate(node, CLIENT_SIGNER, &subject, None).await?.context("the CSR was denied")
}

async fn serving_certificate_is_denied_for_reserved_hosts(fixture: Fixture) -> anyhow::Result<()> {
    let is_issued = async |node: &Client, name: &str, hosts: &[&str]| {
        let subject = node_subject(name).serving(hosts.iter().copied());
        anyhow::Ok(request_certificate(node, SERVING_SIGNER, &subject, None).await?.is_some())
    };

    // An API server on loopback publishes no Endpoints, unlike one that workers can reach.
    let endpoints = json!({"metadata": {"namespace": "default", "name": "kubernetes"}});
    create::<Endpoints>(&fixture.admin, endpoints).await?;

    let honest = fixture.register("honest", &["198.51.100.1"]).await?;
    ensure!(is_issued(&honest, "honest", &["honest", "198.51.100.1"]).await?);

    // Node names that match the API server or another node are denied, in any spelling.
    for name in ["KUBERNETES.DEFAULT.SVC", "*.default.SVC", "kubernetes.default.", "HONEST"] {
        let node = fixture.client(&fixture.node_certificate(name, 0)?)?;
        ensure!(!is_issued(&node, name, &[name]).await?, "{name} was signed");
    }

    // The API server has recorded itself. Add one that is switched off.
    let stopped_server = json!({"data": {"stopped": "198.51.100.9"}});
    eventually("the API server records its names", async || {
        let patch = Patch::Merge(stopped_server.clone());
        let name = auth::serving_names::CONFIG_MAP_NAME;
        Ok(fixture.admin.patch::<ConfigMap>("kube-system", name, patch).await?)
    })
    .await?;

    // So are Service IPs and the addresses of other hosts, including IPv4-mapped forms.
    let addresses = ["::ffff:10.96.0.1", "10.96.0.10", "::ffff:198.51.100.1", "198.51.100.9"];
    let attacker = fixture.register("attacker", &addresses).await?;
    for address in addresses {
        ensure!(!is_issued(&attacker, "attacker", &[address]).await?, "{address} was signed");
    }
    Ok(())
}

async fn join_token_cannot_take_over_a_ready_node(fixture: Fixture) -> anyhow::Result<()> {
    let victim = fixture.register("victim", &[]).await?;
    let token = fixture.join_token_client()?;
    let is_issued = async |name: &str, previous: Option<&CertKeyPair>| {
        let issued =
            request_certificate(&token, NODE_SIGNER, &node_subject(name), previous).await?;
        anyhow::Ok(issued.is_some())
    };
    let expired = fixture.node_certificate("victim", 400)?;
    let other_node = fixture.node_certificate("other", 0)?;
    let without_key = CertKeyPair { cert: expired.cert.clone(), key: other_node.key.clone() };

    // The name of a Ready node requires proof of its previous key.
    ensure!(!is_issued("victim", None).await?, "issued without proof");
    ensure!(!is_issued("victim", Some(&other_node)).await?, "issued for another node's key");
    ensure!(!is_issued("victim", Some(&without_key)).await?, "issued without the key");
    ensure!(!is_issued("VICTIM", None).await?, "issued for an invalid name");
    ensure!(is_issued("victim", Some(&expired)).await?, "denied despite the expired certificate");
    ensure!(is_forbidden(victim.get::<Node>("", "victim").await), "the earlier certificate works");
    ensure!(is_issued("new", None).await?, "denied for an unused name");

    // Once the node is not Ready, the token alone is enough.
    let not_ready = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
    fixture.admin.patch_status::<Node>("", "victim", Patch::Merge(not_ready)).await?;
    ensure!(is_issued("victim", None).await?, "denied although the node is NotReady");
    Ok(())
}

async fn do_not_reveal_pod_specs(fixture: Fixture) -> anyhow::Result<()> {
    let node = fixture.register("n1", &[]).await?;
    let proxy = component_certificate(&node, PROXY_USER).await?;
    let dns = component_certificate(&node, DNS_USER).await?;
    fixture.create_pod("db").await?;

    // The proxy sees labels and ports but no secrets, over gRPC and REST.
    let client = fixture.client(&proxy)?;
    let (pods, _) = client.list::<Pod>(&Scope::default()).await?;
    let mut watch = client.watch_raw(&Kind::of::<Pod>(), &Scope::default(), 0).await?;
    let event = watch.message().await?.and_then(|event| event.object).context("no event")?;
    for response in [
        json!(pods).to_string(),
        String::from_utf8(event.json.to_vec())?,
        fixture.rest_get(&proxy, "/api/v1/pods")?,
        fixture.rest_get(&proxy, "/api/v1/pods?watch=true&timeoutSeconds=1")?,
    ] {
        ensure!(!response.contains(SECRET), "{response}");
        ensure!(response.contains("5432") && response.contains("\"app\""), "{response}");
    }

    ensure!(is_forbidden(fixture.client(&dns)?.list::<Pod>(&Scope::default()).await));

    // The error for a malformed patch quotes the patched object.
    let malformed = Patch::Merge(json!({"status": {"phase": 1}}));
    ensure!(is_forbidden(node.patch_status::<Pod>("default", "db", malformed).await));
    Ok(())
}

async fn dns_cannot_redirect_services(fixture: Fixture) -> anyhow::Result<()> {
    let node = fixture.register("n1", &[]).await?;
    let dns = fixture.client(&component_certificate(&node, DNS_USER).await?)?;
    let ports = json!([
        {"name": "dns", "protocol": "UDP", "port": 53},
        {"name": "dns-tcp", "protocol": "TCP", "port": 53},
    ]);
    for name in ["kube-dns", "webhook"] {
        let metadata = json!({"namespace": "kube-system", "name": name});
        create::<Service>(&fixture.admin, json!({"metadata": metadata, "spec": {"ports": ports}}))
            .await?;
    }

    // The DNS credential can neither change a Service's routing nor point it at other endpoints.
    for name in ["kube-dns", "webhook"] {
        for change in [
            json!({"spec": {"externalIPs": ["198.51.100.7"]}}),
            json!({"spec": {"selector": {"app": "attacker"}}}),
            json!({"metadata": {"labels": {"service.kubernetes.io/service-proxy-name": "none"}}}),
        ] {
            let patched = dns.patch::<Service>("kube-system", name, Patch::Merge(change.clone()));
            ensure!(is_forbidden(patched.await), "{name} accepted {change}");
        }

        let body = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4", "ports": ports,
            "endpoints": [{"addresses": ["198.51.100.7"], "conditions": {"ready": true}}],
        });
        let apply = Patch::Apply { body, force: true };
        ensure!(is_forbidden(dns.patch::<EndpointSlice>("kube-system", name, apply).await));
    }
    Ok(())
}

async fn mirror_pod_does_not_reveal_an_earlier_pod_of_its_name(
    fixture: Fixture,
) -> anyhow::Result<()> {
    fixture.create_pod("db").await?;
    let (_, revision) = fixture.admin.list::<Pod>(&Scope::default()).await?;
    let immediately = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    fixture.admin.delete::<Pod>("default", "db", immediately).await?;

    let node = fixture.register("n1", &[]).await?;
    let uid = fixture.admin.get::<Node>("", "n1").await?.metadata.uid;
    let mirror = json!({
        "metadata": {
            "namespace": "default", "name": "db",
            "annotations": {"kubernetes.io/config.mirror": "x"},
            "ownerReferences":
                [{"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": uid, "controller": true}],
        },
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i"}]},
    });
    create::<Pod>(&node, mirror).await?;
    let read_mirror = async || Ok(node.get::<Pod>("default", "db").await?);
    eventually("the node reads its mirror pod", read_mirror).await?;

    let identity = fixture.node_certificate("n1", 0)?;
    let earlier = format!("resourceVersion={revision}");
    for query in ["resourceVersionMatch=Exact", "watch=1&timeoutSeconds=1"] {
        for (node_selector, expected) in [("", "Forbidden"), (",spec.nodeName=n1", "")] {
            let pods = "/api/v1/namespaces/default/pods?fieldSelector=metadata.name=db";
            let body =
                fixture.rest_get(&identity, &format!("{pods}{node_selector}&{earlier}&{query}"))?;
            ensure!(body.contains(expected) && !body.contains(SECRET), "{query}: {body}");
        }
    }

    let mut history = HistoryClient::new(fixture.channel(Some(&identity))?);
    for (resource, name) in [("pods", "db"), ("", "")] {
        let object = pb::ObjectKey {
            resource: resource.to_owned(),
            namespace: "default".to_owned(),
            name: name.to_owned(),
            ..pb::ObjectKey::default()
        };
        let request = pb::ListChangesRequest { object: Some(object), ..Default::default() };
        ensure!(is_denied(history.list_changes(request).await), "a node has read the history");
    }
    Ok(())
}

async fn stop_working_when_the_node_is_deleted(fixture: Fixture) -> anyhow::Result<()> {
    let node = fixture.register("n1", &[]).await?;
    let proxy = fixture.client(&component_certificate(&node, PROXY_USER).await?)?;
    let dns = fixture.client(&component_certificate(&node, DNS_USER).await?)?;
    let (_, revision) = proxy.list::<Pod>(&Scope::default()).await?;
    let mut watch = proxy.watch_raw(&Kind::of::<Pod>(), &Scope::default(), revision).await?;
    dns.list::<Service>(&Scope::default()).await?;

    // A finalizer must not keep the credentials alive.
    let finalizer = Patch::Merge(json!({"metadata": {"finalizers": ["example.com/stay"]}}));
    fixture.admin.patch::<Node>("", "n1", finalizer).await?;
    fixture.admin.delete::<Node>("", "n1", DeleteOptions::default()).await?;
    fixture.create_pod("later").await?;

    let event = tokio::time::timeout(WATCH_TIMEOUT, watch.message()).await?;
    ensure!(event.is_err(), "the watch outlived the Node");
    for client in [proxy, dns] {
        ensure!(is_forbidden(client.list::<Service>(&Scope::default()).await));
    }
    Ok(())
}

async fn record_removal(admin: &Client, name: &str) -> anyhow::Result<()> {
    let metadata = json!({"name": name});
    let spec = json!({"removed": true});
    let body =
        json!({"apiVersion": "ironclad.io/v1", "kind": "Host", "metadata": metadata, "spec": spec});
    admin.patch::<kinds::Host>("", name, Patch::Apply { body, force: true }).await?;
    Ok(())
}

async fn watch_ends_when_the_node_is_removed(fixture: Fixture) -> anyhow::Result<()> {
    let node = fixture.register("elsewhere", &[]).await?;
    let own_pods = Scope { fields: "spec.nodeName=elsewhere".into(), ..Scope::default() };
    let (_, revision) = node.list::<Pod>(&own_pods).await?;
    let mut watch = node.watch_raw(&Kind::of::<Pod>(), &own_pods, revision).await?;

    record_removal(&fixture.admin, "elsewhere").await?;
    fixture.admin.delete::<Node>("", "elsewhere", DeleteOptions::default()).await?;
    fixture.create_pod("later").await?;

    let event = tokio::time::timeout(WATCH_TIMEOUT, watch.message()).await?;
    ensure!(event.is_err(), "the watch outlived the node's removal");
    Ok(())
}

async fn removed_node_loses_its_tunnel_and_its_downloads(fixture: Fixture) -> anyhow::Result<()> {
    fixture.register("elsewhere", &[]).await?;
    fixture.create_pod("db").await?;
    let pair = fixture.node_certificate("elsewhere", 0)?;
    let channel = fixture.channel(Some(&pair))?;

    let denied_downloads = async || {
        let key = pb::BlobKey { store: "cluster_upgrade".to_owned(), ..Default::default() };
        let release = pb::ReadBlobRequest { key: Some(key), ..Default::default() };
        let image =
            pb::PodImage { namespace: "default".into(), pod: "db".into(), image: "i".into() };
        [
            is_denied(BlobsClient::new(channel.clone()).read(release).await),
            is_denied(ImageSourcesClient::new(channel.clone()).locate(image).await),
        ]
    };
    ensure!(denied_downloads().await == [false, false]);

    let identity = Some(ClientIdentity { cert: pair.cert, key: pair.key });
    let tls = ClientTls { ca: fixture.ca()?.cert, identity, server_name: None };
    let tls = Arc::new(client_tls_config(&tls, ServerVerification::Verify)?);
    let socket = tokio::net::TcpStream::connect(fixture.cluster.address().to_string()).await?;
    let stream = tokio_rustls::TlsConnector::from(tls).connect("127.0.0.1".try_into()?, socket);
    let mut tunnel = BufReader::new(stream.await?);

    let request = "GET /tunnel HTTP/1.1\r\nHost: api\r\nConnection: Upgrade\r\n\
                   Upgrade: ironclad-tunnel/1\r\n\r\n";
    tunnel.write_all(request.as_bytes()).await?;
    let mut status = String::new();
    tunnel.read_line(&mut status).await?;
    ensure!(status.contains("101"), "{status}");

    // The pod stays, as it does after `kubectl delete node`.
    record_removal(&fixture.admin, "elsewhere").await?;
    fixture.admin.delete::<Node>("", "elsewhere", DeleteOptions::default()).await?;

    let closed = tokio::time::timeout(WATCH_TIMEOUT, tunnel.read_to_end(&mut Vec::new())).await;
    ensure!(closed.is_ok(), "the tunnel outlived the node's removal");
    ensure!(denied_downloads().await == [true, true]);
    Ok(())
}

async fn node_cannot_choose_its_pod_cidr(fixture: Fixture) -> anyhow::Result<()> {
    let node = fixture.client(&fixture.node_certificate("n1", 0)?)?;

    for spec in [json!({"podCIDR": "0.0.0.0/1"}), json!({"podCIDRs": ["10.244.0.0/17"]})] {
        let object = json!({"metadata": {"name": "n1"}, "spec": spec});
        ensure!(is_forbidden(create::<Node>(&node, object).await), "{spec} was accepted");
    }

    fixture.register("n1", &[]).await?;
    let change = Patch::Merge(json!({"spec": {"podCIDR": "0.0.0.0/1", "podCIDRs": ["0.0.0.0/1"]}}));
    ensure!(is_forbidden(node.patch::<Node>("", "n1", change).await));
    Ok(())
}
