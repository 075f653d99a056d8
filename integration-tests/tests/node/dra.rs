//! A driver of devices of the test's own (dynamic resource allocation) on a real node: pods wait for it, containers get the devices
//! that they name, and the driver has them back after the last pod, though the node is killed in between.
#![allow(clippy::disallowed_methods)] // a test as a whole, which measures itself

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::ensure;
use client::client::{Delete, Scope};
use integration_tests::{Cluster, Seen, host};
use k8s_openapi::api::core::v1::{Event, Pod};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use libtest_mimic::Trial;
use parking_lot::Mutex;
use serde_json::{Value, json};
use testkit::registrar::Registrar;
use tokio::net::UnixListener;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};
use wire::dra as pb;
use wire::dra::dra_plugin_server::{DraPlugin, DraPluginServer};

const DRIVER: &str = "toys.example.com";
const CDI: &str = "/var/run/cdi";

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![("root_node_gives_containers_the_devices_they_claim", || {
        host::block_on(devices())
    })])
}

/// A driver whose devices are variables, and a name for `/dev/null`.
#[derive(Clone)]
struct Toys {
    socket: PathBuf,
    /// The only version of the interface that it knows.
    version: &'static str,
    /// How often each claim was prepared since it was last let go of, by uid.
    prepared: Arc<Mutex<BTreeMap<String, u32>>>,
}

impl Toys {
    fn serve(
        &self,
        path: &Path,
    ) -> anyhow::Result<JoinHandle<Result<(), tonic::transport::Error>>> {
        let incoming = UnixListenerStream::new(UnixListener::bind(path)?);
        let version = self.version;
        let own = move |mut request: hyper::Request<tonic::body::Body>| {
            // What is generated here answers to v1: that is the name of our own version, and no other is known.
            let uri = request.uri().to_string().replace(&format!(".dra.{version}."), ".own.");
            let uri = uri.replace(".dra.", ".unknown.").replace(".own.", ".dra.v1.");
            *request.uri_mut() = uri.parse().expect("it was one before");
            request
        };
        let server = tonic::transport::Server::builder()
            .layer(tower::util::MapRequestLayer::new(own))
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

/// The file that describes a claim's devices.
fn description(uid: &str) -> PathBuf {
    Path::new(CDI).join(format!("{DRIVER}-{uid}.json"))
}

#[tonic::async_trait]
impl DraPlugin for Toys {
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
            fs::create_dir_all(CDI)?;
            fs::write(description(&claim.uid), file.to_string())?;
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
                fs::remove_file(description(&claim.uid))?;
            }
            claims.insert(claim.uid, pb::NodeUnprepareResourceResponse::default());
        }
        Ok(Response::new(pb::NodeUnprepareResourcesResponse { claims }))
    }
}

/// A pod that prints what its containers were given.
fn player(name: &str) -> Value {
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

async fn offer(seen: &Seen) -> anyhow::Result<()> {
    let selector = json!({"cel": {"expression": format!("device.driver == \"{DRIVER}\"")}});
    seen.create::<DeviceClass>(json!({
        "metadata": {"name": "toys"}, "spec": {"selectors": [selector]},
    }))
    .await?;
    seen.create::<ResourceSlice>(json!({
        "metadata": {"name": "toys"},
        "spec": {"driver": DRIVER, "nodeName": "n1", "devices": [{"name": "red"}, {"name": "blue"}],
            "pool": {"name": "n1", "generation": 1, "resourceSliceCount": 1}},
    }))
    .await?;
    let request = |name: &str| json!({"name": name, "exactly": {"deviceClassName": "toys"}});
    seen.create::<ResourceClaim>(json!({
        "metadata": {"name": "toys", "namespace": "default"},
        "spec": {"devices": {"requests": [request("one"), request("two")]}},
    }))
    .await
}

async fn devices() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let mut seen = cluster.seen().await?;
    offer(&seen).await?;
    for name in ["first", "second"] {
        seen.create::<Pod>(player(name)).await?;
    }
    // Nothing is known of the driver yet.
    let text = format!("DRA driver {DRIVER} is not registered");
    let mut waits = false;
    while !waits {
        let events = seen.client.list::<Event>(&Scope::default()).await?.0;
        waits = events.iter().any(|event| {
            event.reason.as_deref() == Some("FailedPrepareDynamicResources")
                && event.message.as_ref().is_some_and(|message| message.ends_with(&text))
        });
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }

    // A registrar that never answers holds up nobody.
    let registry = cluster.dir().join("node/plugins_registry");
    let _silent = UnixListener::bind(registry.join("a-silent-one.sock"))?;
    let own = tempfile::tempdir()?;
    let socket = own.path().join("dra.sock");
    let mut toys = Toys { socket, version: "v1beta1", prepared: Arc::default() };
    let door = registry.join("toys-reg.sock");
    let old = [toys.serve(&toys.socket)?, toys.serve(&door)?];
    for name in ["first", "second"] {
        let pod = seen.ready_pods(name, 1).await?.remove(0);
        let has = |container: &str| {
            let env = cluster.printed(&pod, container)?;
            anyhow::Ok([env.contains("TOY_one=yes"), env.contains("TOY_two=yes")])
        };
        ensure!(has("both")? == [true, true], "no devices");
        ensure!(has("one")? == [true, false], "not the one that was named");
        ensure!(has("none")? == [false, false], "devices that were not asked for");
    }
    ensure!(toys.prepared.lock().values().eq([&1]), "one claim, prepared once for both pods");

    // After its death the node knows who has what.
    let delete = async |seen: &Seen, name: &'static str| {
        seen.client.delete::<Pod>("default", name, Delete::default()).await?;
        seen.until("the pod is gone", |seen| {
            seen.one::<Pod>("default", name).is_none().then_some(())
        })
        .await
    };
    delete(&seen, "first").await?;
    ensure!(!toys.prepared.lock().is_empty(), "the other pod still plays");
    cluster.kill()?;
    // Meanwhile the driver learns the newer version.
    old.iter().for_each(JoinHandle::abort);
    toys.version = "v1";
    for path in [&toys.socket, &door] {
        fs::remove_file(path)?;
    }
    let new = [toys.serve(&toys.socket)?, toys.serve(&door)?];
    cluster.up()?;
    seen = cluster.seen().await?;
    delete(&seen, "second").await?;
    ensure!(toys.prepared.lock().is_empty(), "the pod is gone, and its devices are not free");
    new.iter().for_each(JoinHandle::abort);
    // Others of this machine may have descriptions there.
    let _in_use = fs::remove_dir(CDI);
    cluster.check_log(&["pod not synced yet"])
}
