//! What a deployment would change, by a dry run on the API server.

use std::collections::BTreeSet;

use change_history::Diff;
use compose::{Application, Service, labels};
use daemon::outln;
use serde_json::Value;
use well_known::annotations::{RESTART, SECRET_ARGUMENT_PREFIX};

use super::deployed::{Deployed, LiveObject, differ, id};
use super::start::{containers, has_exited_for_good};
use crate::cmd::history::format_diff;

/// An object before and after. One that does not exist is null.
struct Change {
    before: Value,
    after: Value,
}

#[derive(Default)]
pub(super) struct Changes {
    objects: Vec<Change>,
    /// The services that get new containers, other than by scaling.
    pub(super) replaced: BTreeSet<String>,
    /// The services that have run to their end before, and run again.
    one_shots: BTreeSet<String>,
    /// The new services that are not restarted. Only running them shows whether they are one-shots.
    possible_one_shots: BTreeSet<String>,
    /// The services whose files an upload replaces.
    pub(super) with_new_files: BTreeSet<String>,
}

/// Returns the name of a Secret without its hash.
fn stem(secret: &Value) -> Option<&str> {
    Some(secret["metadata"]["name"].as_str()?.rsplit_once('-')?.0)
}

/// Returns the keys of a Secret that lose their value.
fn blanked_variables<'a>(before: &'a Value, after: &Value) -> Vec<&'a String> {
    let entries = before["data"].as_object().into_iter().flatten();
    let blanked = entries.filter(|(name, value)| {
        *value != "" && after["data"][name].as_str().is_none_or(str::is_empty)
    });
    blanked.map(|(name, _)| name).filter(|name| !name.starts_with(SECRET_ARGUMENT_PREFIX)).collect()
}

impl Changes {
    /// # Errors
    /// If the API server would reject a manifest.
    pub(super) async fn find(
        deployed: &Deployed,
        application: &Application,
        existing: &[LiveObject],
    ) -> anyhow::Result<Self> {
        let workloads = Vec::from_iter(existing.iter().filter(|object| object.is_workload()));
        let templates =
            Value::from_iter(workloads.iter().map(|workload| workload.json["spec"].clone()))
                .to_string();
        let mut changes = Self::default();

        for manifest in application.objects() {
            let after = deployed.preview(manifest).await?;
            let is_predecessor = |object: &&LiveObject| match manifest["kind"] == "Secret" {
                true => {
                    object.json["kind"] == "Secret"
                        && stem(&object.json) == stem(manifest)
                        && templates.contains(object.name())
                }
                false => id(&object.json) == id(manifest),
            };
            let before = existing
                .iter()
                .find(is_predecessor)
                .map(|object| object.json.clone())
                .unwrap_or_default();

            if before["spec"]["template"] != after["spec"]["template"] {
                changes.replaced.extend(manifest["metadata"]["name"].as_str().map(str::to_owned));
            }
            for name in blanked_variables(&before, &after) {
                eprintln!(
                    "warning: {} of {} has had a value, and has none now",
                    crate::printers::escape_terminal(name),
                    stem(&after).unwrap_or_default()
                );
            }
            if differ(&before, &after) {
                changes.objects.push(Change { before, after });
            }
        }

        let has_data = existing.iter().any(LiveObject::is_claim)
            || application.services.iter().any(|service| service.has_data);
        let pods = deployed.pods().await?;
        for service in &application.services {
            let live = workloads.iter().find(|workload| workload.name() == service.name);
            let mut own_pods =
                pods.iter().filter(|pod| super::deployed::service_of(pod) == service.name);
            let has_exited = own_pods.any(|pod| {
                containers(pod).any(|container| has_exited_for_good(pod, container).is_some())
            });
            let may_exit = service.workload["spec"]["template"]["metadata"]["annotations"]
                [RESTART.name]
                .is_string();

            if service.is_job() || live.is_some_and(|workload| workload.has_finished()) {
                changes.one_shots.insert(service.name.clone());
            } else if has_data && may_exit && (live.is_none() || has_exited) {
                changes.possible_one_shots.insert(service.name.clone());
            }
        }
        Ok(changes)
    }

    /// Describes a deployment to a namespace that does not exist.
    pub(super) fn all_new(application: &Application) -> Self {
        let objects = application
            .objects()
            .map(|manifest| Change { before: Value::Null, after: manifest.clone() });
        Self { objects: objects.collect(), ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.objects.is_empty()
            && self.replaced.is_empty()
            && self.one_shots.is_empty()
            && self.possible_one_shots.is_empty()
    }

    /// Returns whether anything of a service is changed or started.
    pub(super) fn affects(&self, service: &str) -> bool {
        [&self.replaced, &self.one_shots, &self.possible_one_shots]
            .iter()
            .any(|names| names.contains(service))
            || self
                .objects
                .iter()
                .any(|change| change.after["metadata"]["labels"][labels::SERVICE] == service)
    }

    /// Returns whether starting this service may change data in a way that its earlier version cannot read.
    pub(super) fn risks_data(&self, service: &Service) -> bool {
        self.one_shots.contains(&service.name)
            || self.possible_one_shots.contains(&service.name)
            || self.with_new_files.contains(&service.name)
            || (service.has_data && self.replaced.contains(&service.name))
    }

    pub(super) fn needs_snapshot(&self, application: &Application) -> bool {
        application.services.iter().any(|service| self.risks_data(service))
    }

    /// Prints a diff of each object. It hides the values of Secrets.
    pub(super) fn print(&self) {
        for Change { before, after } in &self.objects {
            outln!(
                "{} would be {}",
                id(after),
                if before.is_null() { "created" } else { "configured" }
            );
            daemon::print_stdout(&format_diff(&Diff::between(
                &before.clone().into(),
                &after.clone().into(),
            )));
        }
        for name in &self.one_shots {
            outln!("{name} would run");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn variable_that_becomes_empty_or_disappears_is_reported() {
        let before =
            json!({"data": {"EMPTIED": "MQ==", "KEPT": "MQ==", "REMOVED": "MQ==", "UNSET": ""}});
        let after = json!({"data": {"EMPTIED": "", "KEPT": "Mg=="}});
        assert_eq!(blanked_variables(&before, &after), ["EMPTIED", "REMOVED"]);
    }
}
