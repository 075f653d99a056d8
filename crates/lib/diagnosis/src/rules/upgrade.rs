//! Reports a running or failed `ClusterUpgrade`. See ADR 41.

use kinds::cluster_upgrade::{AFTER_FAILURE, ClusterUpgrade, NAME, UpgradePhase};
use shell::command;

use crate::cluster::CachedCluster;
use crate::finding::{Finding, Health};
use crate::object::{GroupKind, Object};
use crate::text;

/// Reports that it is the node's step, or that the upgrade has failed, which concerns all nodes.
pub(super) fn of_node(cluster: &CachedCluster, node: &Object) -> Option<Finding> {
    let objects = cluster.list_if_allowed(&GroupKind::of::<ClusterUpgrade>(), "");
    let object = objects.iter().find(|object| object.name() == NAME)?;
    let upgrade =
        ClusterUpgrade { spec: object.spec(), status: object.status(), ..Default::default() };

    if upgrade.has_failed() {
        let cause =
            format!("The cluster's upgrade has failed: {}.", text::clause(upgrade.message()));
        return Some(
            Finding::new("UpgradeFailed", &object.reference, cause)
                .degraded()
                .advice(AFTER_FAILURE),
        );
    }

    if upgrade.status.phase != UpgradePhase::Installing
        || !upgrade.active_hosts().contains(&node.name())
    {
        return None;
    }
    let cause = format!("{} is being upgraded, which restarts its daemons.", node.reference);
    let finding = Finding::new("Upgrading", &node.reference, cause).severity(Health::Progressing);
    Some(finding.fix("Follow the upgrade", command!("ironclad cluster upgrade")))
}
