//! Shows the cluster's Problems on the objects that they affect. An object's own status does not say
//! whether it works: a ready pod can fail every request.

use std::collections::BTreeMap;

use kinds::problem::{ObjectName, ProblemSpec, Severity};

use crate::health::{Health, Status};
use crate::object::Object;

/// The most severe Problem of each affected object.
#[derive(Default)]
pub(crate) struct ProblemIndex(BTreeMap<ObjectName, Status>);

impl ProblemIndex {
    pub(crate) fn new(mut problems: Vec<ProblemSpec>) -> Self {
        problems.sort_by_key(|problem| problem.severity);

        let mut statuses = BTreeMap::new();
        for problem in problems {
            let health = match problem.severity {
                Severity::Degraded => Health::Degraded,
                Severity::Failing => Health::Failing,
            };
            for object in problem.affected.into_iter().chain([problem.root]) {
                statuses.insert(object, health.with(&problem.reason));
            }
        }
        Self(statuses)
    }

    /// Returns the status that a Problem gives an object, if that is worse than `health`.
    ///
    /// An object that its pods have degraded still has some that work, so it only gets the reason.
    pub(crate) fn worse_status(&self, object: &Object, health: Health) -> Option<Status> {
        let name = ObjectName {
            group: object.group().to_owned(),
            kind: object.kind().to_owned(),
            namespace: object.namespace.clone(),
            name: object.name.clone(),
        };
        let status = self.0.get(&name).filter(|status| status.health > health)?;
        let still_works =
            health == Health::Degraded && object.kind() != "Pod" && object.kind() != "Node";
        Some(if still_works { health.with(&status.summary) } else { status.clone() })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::parse_yaml;

    #[test]
    fn service_with_a_working_pod_is_only_degraded_by_a_failing_one() {
        let service = Object::from_yaml("{apiVersion: v1, kind: Service, metadata: {name: web}}");
        let problems = ProblemIndex::new(parse_yaml(
            "[{severity: Failing, reason: SecretKeyNotFound, root: {kind: Service, name: web}}]",
        ));

        let status = problems.worse_status(&service, Health::Degraded);
        assert_eq!(status, Some(Health::Degraded.with("SecretKeyNotFound")));
    }
}
