//! Dynamic Resource Allocation (DRA) with a fake driver on a real node: pods wait for the driver,
//! containers get the devices they request, and claims are unprepared after the last pod, even
//! across a node crash.
#![allow(clippy::disallowed_methods)] // Tests use the real clock.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::ensure;
use client::client::{DeleteOptions, Scope};
use integration_tests::host::Trial;
use integration_tests::{Cluster, ClusterWatcher, host};
use k8s_openapi::api::core::v1::{Event, Pod};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use parking_lot::Mutex;
use serde_json::{Value, json};
use testkit::registrar::Registrar;
use testkit::wait::eventually;
use tokio::net::UnixListener;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};
use wire::dra as pb;
use wire::dra::dra_plugin_server::{DraPlugin, DraPluginServer};
use wire::pod_resources::GetPodResourcesRequest;
use wire::pod_resources::pod_resources_lister_client::PodResourcesListerClient;

const DRIVER: &str = "toys.example.com";
const CDI_DIR: &str = "/var/run/cdi";

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![("root_node_dra_gives_containers_claimed_devices", || {
        host::block_on(containers_get_claimed_devices())
    })])
}

/// A DRA driver whose devices are environment variables and aliases of `/dev/null`.
#[derive(Clone)]
struct FakeDraDriver {
    socket: PathBuf,
    /// The only DRA API version that the driver serves.
    version: &'static str,
    /// Prepare calls per claim UID since the claim was last unprepared.
    prepared: Arc<Mutex<BTreeMap<String, u32>>>,
}

impl FakeDraDriver {
    fn serve(
        &self,
        path: &Path,
    ) -> anyhow::Result<JoinHandle<Result<(), tonic::transport::Error>>> {
        let incoming = UnixListenerStream::new(UnixListener::bind(path)?);
        let version = self.version;
        let rewrite_version = move |mut request: hyper::Request<tonic::body::Body>| {
            // The generated server only routes v1. Map the driver's version to v1 and make all
            // others unknown.
            let uri = request.uri().to_string().replace(&format!(".dra.{version}."), ".own.");
            let uri = uri.replace(".dra.", ".unknown.").replace(".own.", ".dra.v1.");
            *request.uri_mut() = uri.parse().expect("it was one before");
            request
        };

        let server = tonic::transport::Server::builder()
            .layer(tower::util::MapRequestLayer::new(rewrite_version))
            .add_service(DraPluginServer::new(self.clone()))
            .add_service(Registrar::service(
                "DRAPlugin",
                DRIVER,
                &format!("{version}.DRAPlugin"),
                &self.socket,
            ));
        Ok(tokio::spawn(server.serve_with_incoming(incoming)))
    }
}

/// Returns the path of a claim's CDI spec.
fn cdi_spec_path(uid: &str) -> PathBuf {
    Path::new(CDI_DIR).join(format!("{DRIVER}-{uid}.json"))
}

#[tonic::async_trait]
impl DraPlugin for FakeDraDriver {
    async fn node_prepare_resources(
        &self,
        request: Request<pb::NodePrepareResourcesRequest>,
    ) -> Result<Response<pb::NodePrepareResourcesResponse>, Status> {
        let mut claims = HashMap::new();
        for claim in request.into_inner().claims {
            *self.prepared.lock().entry(claim.uid.clone()).or_default() += 1;
            let edits = |name: &str| {
                json!({"name": format!("{}-{name}", claim.uid), "containerEdits": {
                    "env": [format!("TOY_{name}=yes")],
                    "deviceNodes": [{"path": format!("/dev/toy-{name}"), "hostPath": "/dev/null"}],
                }})
            };

            let devices = [edits("one"), edits("two")];
            let file =
                json!({"cdiVersion": "0.6.0", "kind": format!("{DRIVER}/toy"), "devices": devices});
            fs::create_dir_all(CDI_DIR)?;
            fs::write(cdi_spec_path(&claim.uid), file.to_string())?;

            let devices = ["one", "two"].map(|name| pb::Device {
                request_names: vec![name.to_owned()],
                pool_name: "n1".to_owned(),
                device_name: name.to_owned(),
                cdi_device_ids: vec![format!("{DRIVER}/toy={}-{name}", claim.uid)],
            });

            let devices = devices.to_vec();
            let error = String::new();
            claims.insert(claim.uid, pb::NodePrepareResourceResponse { devices, error });
        }

        Ok(Response::new(pb::NodePrepareResourcesResponse { claims }))
    }

    async fn node_unprepare_resources(
        &self,
        request: Request<pb::NodeUnprepareResourcesRequest>,
    ) -> Result<Response<pb::NodeUnprepareResourcesResponse>, Status> {
        let mut claims = HashMap::new();
        for claim in request.into_inner().claims {
            if self.prepared.lock().remove(&claim.uid).is_some() {
                fs::remove_file(cdi_spec_path(&claim.uid))?;
            }
            claims.insert(claim.uid, pb::NodeUnprepareResourceResponse::default());
        }

        Ok(Response::new(pb::NodeUnprepareResourcesResponse { claims }))
    }
}

/// Returns a pod whose containers print the devices they receive.
fn claiming_pod(name: &str) -> Value {
    let image = json!("ironclad/demo:0.1.0");
    let container = |name: &str, command: Value, claims: Value| {
        json!({"name": name, "image": image, "imagePullPolicy": "IfNotPresent", "command": command,
            "resources": {"claims": claims}})
    };

    let one = json!([{"name": "toys", "request": "one"}]);
    json!({
        "metadata": {"name": name, "namespace": "default", "labels": {"app": name}},
        "spec": {
            "terminationGracePeriodSeconds": 1,
            "resourceClaims": [{"name": "toys", "resourceClaimName": "toys"}],
            "initContainers": [
                container("both", json!(["/demo", "env"]), json!([{"name": "toys"}])),
                container("one", json!(["/demo", "env"]), one.clone()),
                container("none", json!(["/demo", "env"]), json!([])),
                container("opens", json!(["/demo", "cat", "/dev/toy-one"]), one),
            ],
            "containers": [container("c", json!(["/demo"]), json!([{"name": "toys"}]))],
        },
    })
}

async fn create_dra_objects(watcher: &ClusterWatcher) -> anyhow::Result<()> {
    let selector = json!({"cel": {"expression": format!("device.driver == \"{DRIVER}\"")}});
    watcher
        .create::<DeviceClass>(json!({
            "metadata": {"name": "toys"}, "spec": {"selectors": [selector]},
        }))
        .await?;

    watcher.create::<ResourceSlice>(json!({
        "metadata": {"name": "toys"},
        "spec": {"driver": DRIVER, "nodeName": "n1", "devices": [{"name": "red"}, {"name": "blue"}],
            "pool": {"name": "n1", "generation": 1, "resourceSliceCount": 1}},
    }))
    .await?;

    let request = |name: &str| json!({"name": name, "exactly": {"deviceClassName": "toys"}});
    watcher
        .create::<ResourceClaim>(json!({
            "metadata": {"name": "toys", "namespace": "default"},
            "spec": {"devices": {"requests": [request("one"), request("two")]}},
        }))
        .await
}

async fn check_pod_resources_has_the_claim(cluster: &Cluster) -> anyhow::Result<()> {
    let channel =
        node_agent::runtime::unix_channel(&cluster.dir().join("node/pod-resources/kubelet.sock"));
    let request =
        GetPodResourcesRequest { pod_name: "first".into(), pod_namespace: "default".into() };
    let pod = PodResourcesListerClient::new(channel)
        .get(request)
        .await?
        .into_inner()
        .pod_resources
        .unwrap_or_default();

    let claims = pod.containers.iter().flat_map(|container| &container.dynamic_resources);
    let mut devices =
        claims.filter(|claim| claim.claim_name == "toys").flat_map(|claim| &claim.claim_resources);
    ensure!(
        devices.any(|device| device.driver_name == DRIVER && device.pool_name == "n1"),
        "{pod:?}"
    );
    Ok(())
}

async fn containers_get_claimed_devices() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let mut watcher = cluster.watcher().await?;
    create_dra_objects(&watcher).await?;
    for name in ["first", "second"] {
        watcher.create::<Pod>(claiming_pod(name)).await?;
    }

    // The driver is not registered yet.
    let expected_message = format!("DRA driver {DRIVER} is not registered");
    eventually("an event names the missing driver", async || {
        let events = watcher.client.list::<Event>(&Scope::default()).await?.0;
        let messages: Vec<String> = events
            .into_iter()
            .filter(|event| event.reason.as_deref() == Some("FailedPrepareDynamicResources"))
            .filter_map(|event| event.message)
            .collect();
        ensure!(
            messages.iter().any(|message| message.ends_with(&expected_message)),
            "{messages:?}"
        );
        Ok(())
    })
    .await?;

    // An unresponsive registration socket must not block other plugins.
    let registry = cluster.dir().join("node/plugins_registry");
    let _silent = UnixListener::bind(registry.join("a-silent-one.sock"))?;
    // Register a v1beta1 driver. Each container gets exactly the devices that it requested.
    let driver_dir = tempfile::tempdir()?;
    let socket = driver_dir.path().join("dra.sock");
    let mut driver = FakeDraDriver { socket, version: "v1beta1", prepared: Arc::default() };
    let registration_socket = registry.join("toys-reg.sock");
    let old = [driver.serve(&driver.socket)?, driver.serve(&registration_socket)?];
    for name in ["first", "second"] {
        let pod = watcher.wait_for_ready_pods(name, 1).await?.remove(0);
        let visible_devices = |container: &str| {
            let env = cluster.container_log(&pod, container)?;
            anyhow::Ok([env.contains("TOY_one=yes"), env.contains("TOY_two=yes")])
        };
        ensure!(visible_devices("both")? == [true, true], "no devices");
        ensure!(visible_devices("one")? == [true, false], "not the one that was named");
        ensure!(visible_devices("none")? == [false, false], "devices that were not asked for");
    }
    ensure!(driver.prepared.lock().values().eq([&1]), "one claim, prepared once for both pods");
    check_pod_resources_has_the_claim(&cluster).await?;

    // The node remembers prepared claims across a crash.
    let delete = async |watcher: &ClusterWatcher, name: &'static str| {
        watcher.client.delete::<Pod>("default", name, DeleteOptions::default()).await?;
        watcher
            .wait_for("the pod is gone", |watcher| {
                watcher.get::<Pod>("default", name).is_none().then_some(())
            })
            .await
    };
    delete(&watcher, "first").await?;
    ensure!(
        !driver.prepared.lock().is_empty(),
        "the claim was unprepared while another pod used it"
    );
    cluster.kill()?;

    // Upgrade the driver while the node is down.
    old.iter().for_each(JoinHandle::abort);
    driver.version = "v1";
    for path in [&driver.socket, &registration_socket] {
        fs::remove_file(path)?;
    }
    let new = [driver.serve(&driver.socket)?, driver.serve(&registration_socket)?];
    cluster.up()?;
    watcher = cluster.watcher().await?;
    delete(&watcher, "second").await?;
    ensure!(driver.prepared.lock().is_empty(), "the pod is gone, and its devices are not free");
    new.iter().for_each(JoinHandle::abort);

    // The directory may hold other CDI specs.
    let _in_use = fs::remove_dir(CDI_DIR);
    cluster.check_log(&["failed to sync pod"])
}
