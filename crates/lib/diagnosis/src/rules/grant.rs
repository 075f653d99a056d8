//! Reports an `AccessGrant` that is stuck, or whose deployer has got a way to the host since it was granted.

use kinds::access_grant::{AccessGrantSpec, AccessGrantStatus, GrantPhase};
use shell::command;

use crate::cluster::CachedCluster;
use crate::finding::{Assessment, Finding};
use crate::object::Object;
use crate::text;

/// How long the host agents may take to carry a grant out.
const PATIENCE_SECONDS: i64 = 120;

pub(super) fn assess(cluster: &CachedCluster, object: &Object) -> Assessment {
    let status: AccessGrantStatus = object.status();
    let name = &object.reference.name;
    let summary = match text::clause(&status.message) {
        "" => format!("its phase is {}", status.phase),
        cause => format!("its phase is {}: {cause}", status.phase),
    };

    // 0.3.0 did not record whether the administrator had accepted the risks.
    let spec = object.spec::<Option<AccessGrantSpec>>();
    let is_checked =
        spec.is_some_and(|spec| !spec.allow_host_access && spec.adopted_account_uid.is_none());

    let finding = match (status.phase, status.risks.first()) {
        (GrantPhase::Pending, _)
            if cluster.is_within(object.metadata.creation_timestamp, PATIENCE_SECONDS) =>
        {
            return Assessment::progressing(summary);
        }
        (GrantPhase::Pending, _) => Finding::new(
            "GrantStalled",
            &object.reference,
            format!("The grant {name} is not carried out, and {summary}."),
        )
        .fix("Check the host agents", command!("ironclad status")),
        (GrantPhase::Active, Some(risk)) if is_checked => {
            let cause =
                format!("The deployer {name} could reach a host or gain further rights. {risk}");
            Finding::new("DeployerNotConfined", &object.reference, cause)
                .fix("See all ways", command!("ironclad access list"))
        }
        _ => return Assessment::healthy(summary),
    };
    Assessment::new(
        summary,
        [finding.degraded().fix("Revoke it", command!("ironclad access revoke {}", name))],
    )
}
