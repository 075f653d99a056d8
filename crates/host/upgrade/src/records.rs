//! Where the plan and the reports are kept in the API.
//!
//! The plan is a ConfigMap that nodes may only read. Control-plane hosts, which may have no Node,
//! report in a second one. A worker reports in an annotation of its Node, and `NodeRestriction`
//! keeps it from writing any other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Context as _;
use client::{Cache, Client, InformerSpec, Patch};
use daemon::Context;
use host::facts::Role;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use crate::plan::Plan;
use crate::report::{Host, HostReport};

/// Not `kube-system`, where the Ingress controller may create any ConfigMap.
const NAMESPACE: &str = "kube-public";

const PLAN: &str = "ironclad-upgrade";
const PLAN_KEY: &str = "plan";

/// Has one key for each control-plane host.
const CONTROL_PLANE_REPORTS: &str = "ironclad-hosts";
const REPORT_ANNOTATION: &str = "ironclad.io/host";

/// The label of simulated nodes, which have no host.
const SIMULATED_NODE_LABEL: &str = "ironclad.io/fleet";

/// A plan, with the version of its ConfigMap.
#[derive(Debug, Clone)]
pub(crate) struct PlanRecord {
    pub(crate) plan: Plan,
    resource_version: Option<String>,
}

impl PlanRecord {
    fn parse(config_map: &ConfigMap) -> anyhow::Result<Self> {
        let json = config_map.data.as_ref().and_then(|data| data.get(PLAN_KEY));
        let plan = serde_json::from_str(json.map_or("", String::as_str)).with_context(|| {
            format!("the ConfigMap {NAMESPACE}/{PLAN} is not a plan of this release. Delete it")
        })?;
        Ok(Self { plan, resource_version: config_map.metadata.resource_version.clone() })
    }

    /// Reads the running or last plan.
    pub(crate) async fn read(client: &Client) -> anyhow::Result<Option<Self>> {
        match client.get::<ConfigMap>(NAMESPACE, PLAN).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => Self::parse(&found?).map(Some),
        }
    }

    /// Like [`Self::read`], from the cache of [`watch_plan`] or of a [`ClusterView`].
    pub(crate) fn cached(cache: &Cache) -> anyhow::Result<Option<Self>> {
        cache.get::<ConfigMap>(NAMESPACE, PLAN).as_deref().map(Self::parse).transpose()
    }
}

/// Writes `plan`, unless the ConfigMap has changed since it was read as `replaced`.
pub(crate) async fn write_plan(
    client: &Client,
    plan: &Plan,
    replaced: Option<&PlanRecord>,
) -> Result<(), client::Error> {
    let mut config_map = new_config_map(PLAN);
    config_map.data = Some([(PLAN_KEY.to_owned(), json!(plan).to_string())].into());

    let Some(replaced) = replaced else { return client.create(&config_map).await.map(drop) };
    config_map.metadata.resource_version.clone_from(&replaced.resource_version);
    client.update(&config_map).await.map(drop)
}

fn new_config_map(name: &str) -> ConfigMap {
    let metadata = ObjectMeta {
        namespace: Some(NAMESPACE.to_owned()),
        name: Some(name.to_owned()),
        ..ObjectMeta::default()
    };
    ConfigMap { metadata, ..ConfigMap::default() }
}

/// Starts an informer for only the plan.
pub(crate) fn watch_plan(client: &Client, ctx: &Context) -> Cache {
    let plan = InformerSpec::all().namespace(NAMESPACE).fields(&format!("metadata.name={PLAN}"));
    Cache::builder(client.clone()).kind::<ConfigMap>(plan).start(ctx)
}

/// Writes the report of this host.
pub(crate) async fn publish(client: &Client, host: &Host) -> Result<(), client::Error> {
    let report = json!(host.report).to_string();
    if host.role == Role::Worker {
        let patch = json!({"metadata": {"annotations": {REPORT_ANNOTATION: report}}});
        return client.patch::<Node>("", &host.name, Patch::Merge(patch)).await.map(drop);
    }

    let stored = match client.get::<ConfigMap>(NAMESPACE, CONTROL_PLANE_REPORTS).await {
        Err(error) if error.is_not_found() => {
            client.create(&new_config_map(CONTROL_PLANE_REPORTS)).await?
        }
        found => found?,
    };

    // A host that had this address under another name is gone.
    let mut changes = BTreeMap::new();
    for (name, other) in control_plane_reports(&stored) {
        if other.member_address.is_some() && other.member_address == host.report.member_address {
            changes.insert(name, None);
        }
    }
    changes.insert(host.name.clone(), Some(report));

    let patch = Patch::Merge(json!({"data": changes}));
    client.patch::<ConfigMap>(NAMESPACE, CONTROL_PLANE_REPORTS, patch).await.map(drop)
}

fn control_plane_reports(config_map: &ConfigMap) -> BTreeMap<String, HostReport> {
    let entries = config_map.data.iter().flatten();
    entries.filter_map(|(name, json)| Some((name.clone(), HostReport::parse(json)?))).collect()
}

/// What a control-plane host has reported about itself.
#[derive(Debug, Clone)]
pub struct ControlPlaneHost {
    /// The address of its store member, if other hosts can reach that.
    pub member_address: Option<IpAddr>,
    /// Whether it runs a node.
    pub has_node: bool,
}

/// Returns all hosts that have ever been in the control plane, by name. Unlike a Node, this record
/// outlasts `kubectl delete node`, and no worker can write it.
///
/// # Errors
/// If the request fails.
pub async fn control_plane_hosts(
    client: &Client,
) -> Result<BTreeMap<String, ControlPlaneHost>, client::Error> {
    let stored = match client.get::<ConfigMap>(NAMESPACE, CONTROL_PLANE_REPORTS).await {
        Err(error) if error.is_not_found() => return Ok(BTreeMap::new()),
        found => found?,
    };

    let hosts = control_plane_reports(&stored).into_iter().map(|(name, report)| {
        (
            name,
            ControlPlaneHost { member_address: report.member_address, has_node: report.has_node },
        )
    });
    Ok(hosts.collect())
}

/// Follows the plan and all reports, until it is dropped.
pub(crate) struct ClusterView {
    pub(crate) cache: Cache,
    _stop: tokio_util::sync::DropGuard,
}

impl ClusterView {
    /// Returns once the view is complete.
    pub(crate) async fn start(client: &Client, ctx: &Context) -> Self {
        let scope = ctx.shutdown.child_token();
        let nodes = InformerSpec::all()
            .labels(&format!("!{SIMULATED_NODE_LABEL}"))
            .project(&["metadata", "status.conditions"]);
        let cache = Cache::builder(client.clone())
            .kind::<ConfigMap>(InformerSpec::all().namespace(NAMESPACE))
            .kind::<Node>(nodes)
            .start(&ctx.scoped(scope.clone()));

        let view = Self { cache, _stop: scope.drop_guard() };
        view.cache.wait_for_sync().await;
        view
    }

    /// Returns the reports of all hosts that have ever been in the control plane.
    pub(crate) fn control_plane_reports(&self) -> BTreeMap<String, HostReport> {
        let stored = self.cache.get::<ConfigMap>(NAMESPACE, CONTROL_PLANE_REPORTS);
        stored.as_deref().map(control_plane_reports).unwrap_or_default()
    }

    pub(crate) fn nodes(&self) -> BTreeMap<String, Arc<Node>> {
        let named = |node: Arc<Node>| (node.metadata.name.clone().unwrap_or_default(), node);
        self.cache.list::<Node>().into_iter().map(named).collect()
    }

    /// Returns the `control_plane` hosts and then the workers, each by name.
    pub(crate) fn hosts(&self, control_plane: &BTreeSet<String>) -> Vec<Host> {
        let mut nodes = self.nodes();
        let mut hosts = Vec::new();

        for (name, report) in self.control_plane_reports() {
            if control_plane.contains(&name) {
                // Its Node may have a report from a time as a worker.
                if report.has_node {
                    nodes.remove(&name);
                }
                hosts.push(Host { name, role: Role::ControlPlane, report });
            }
        }

        hosts.extend(nodes.into_iter().filter_map(|(name, node)| {
            let json = node.metadata.annotations.as_ref()?.get(REPORT_ANNOTATION)?;
            Some(Host { name, role: Role::Worker, report: HostReport::parse(json)? })
        }));
        hosts
    }
}
