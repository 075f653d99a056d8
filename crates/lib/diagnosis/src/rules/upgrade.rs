//! Reports a running or failed `ironclad cluster upgrade`, from its plan. See ADR 41.

use k8s_openapi::api::core::v1::ConfigMap;
use serde::Deserialize;
use shell::command;

use crate::cluster::Cluster;
use crate::finding::{Finding, Health};
use crate::object::{GroupKind, Object};
use crate::text;

const PLAN_NAMESPACE: &str = "kube-public";
const PLAN_NAME: &str = "ironclad-upgrade";

/// The part of `upgrade::plan::Plan` that is read. Releases only add fields to that.
#[derive(Deserialize)]
struct Plan {
    stage: Stage,
}

/// The stages that concern a node. A plan in another one does not parse, and is ignored.
#[derive(Deserialize)]
enum Stage {
    Turn { hosts: Vec<String> },
    Failed { reason: String },
}

/// Reports that it is the node's turn, or that the upgrade has failed, which concerns all nodes.
pub(super) fn of_node(cluster: &Cluster, node: &Object) -> Option<Finding> {
    let config_maps = cluster.list_if_allowed(&GroupKind::of::<ConfigMap>(), PLAN_NAMESPACE);
    let config_map = config_maps.iter().find(|config_map| config_map.name() == PLAN_NAME)?;
    let plan: Plan = serde_json::from_str(&config_map.field::<String>(&["data", "plan"])).ok()?;

    match plan.stage {
        Stage::Turn { hosts } if hosts.iter().any(|host| host == node.name()) => {
            let cause =
                format!("{} is being upgraded, which restarts its daemons.", node.reference);
            let finding = Finding::new("Upgrading", &node.reference, cause);
            Some(finding.severity(Health::Progressing).fix(
                "Follow the upgrade, on a control-plane host",
                command!("sudo ironclad cluster upgrade"),
            ))
        }
        Stage::Turn { .. } => None,
        Stage::Failed { reason } => {
            let cause = format!("The cluster's upgrade has failed: {}.", text::clause(&reason));
            let finding = Finding::new("UpgradeFailed", &config_map.reference, cause);
            Some(finding.degraded().advice(
                "On a control-plane host, run 'ironclad cluster upgrade' with the release to try \
                 again, with --rollback to return the upgraded hosts, or with --abort to leave \
                 them as they are",
            ))
        }
    }
}
