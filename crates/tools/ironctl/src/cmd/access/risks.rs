//! Finds what already exists and would let the deployer of a namespace reach a host or gain further
//! rights, in spite of `confinement`.

use std::path::PathBuf;

use api::pod_security::{LATEST, Level, check_pod};
use apimachinery::meta;
use apimachinery::value::Value;
use client::client::Scope;
use client::{Key, local_volumes};
use compose::Project;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use shell::command;
use volume_inventory::trash::{self, TrashAction};
use well_known::annotations::{FOLDER, UNDELETED_FROM};
use well_known::workloads::{WORKLOADS, WorkloadKind};

use super::confinement::{ENFORCE_LABEL, has_confined_label, labelled_level};
use super::grants::Binding;
use crate::context::Session;
use crate::printers::escape_terminal;

/// The resources that make the API server call a Service, and trust its response.
const API_EXTENSIONS: [&str; 4] = [
    "mutatingwebhookconfigurations.admissionregistration.k8s.io",
    "validatingwebhookconfigurations.admissionregistration.k8s.io",
    "apiservices.apiregistration.k8s.io",
    "customresourcedefinitions.apiextensions.k8s.io",
];

const MAX_RISKS_SHOWN: usize = 20;

/// One way out of a namespace.
#[derive(Debug)]
pub(super) enum Risk {
    SystemNamespace,
    PrivilegedNamespace,
    PodSecurityExempt,
    NotConfined,
    PrivilegedWorkload {
        object: String,
        reasons: Vec<&'static str>,
    },
    HostVolume {
        volume: String,
        path: String,
    },
    WritableFolder {
        claim: String,
        path: PathBuf,
    },
    /// Only the node knows whether a deleted or undeleted claim is linked to a folder.
    DeletedBindMounts {
        claim: String,
    },
    UndeletedBindMounts {
        claim: String,
    },
    UnknownTrash {
        error: String,
    },
    ServiceAccountRights {
        binding: String,
    },
    ApiExtension {
        object: String,
    },
}

impl Risk {
    /// Returns whether confining the namespace would keep its pods from being recreated.
    pub(super) fn prevents_confinement(&self) -> bool {
        matches!(
            self,
            Self::SystemNamespace | Self::PrivilegedNamespace | Self::PrivilegedWorkload { .. }
        )
    }

    /// Says what is wrong, and how to correct it.
    fn explain(&self, namespace: &str) -> String {
        let empty_trash =
            |claim: &str| command!("ironclad volume empty-trash -n {} {}", namespace, claim);

        match self {
            Self::SystemNamespace => "The cluster's own components trust this namespace.".to_owned(),
            Self::PrivilegedNamespace => format!("It has the label {ENFORCE_LABEL}=privileged. Remove that."),
            Self::PodSecurityExempt => {
                "Pod Security does not reject a privileged pod there. Check the admission settings for exemptions.".to_owned()
            }
            Self::NotConfined => "It lacks the labels that confine its pods. Grant the access again.".to_owned(),
            Self::PrivilegedWorkload { object, reasons } => {
                format!("{object} uses {}. Remove that, or move it to another namespace.", reasons.join(", "))
            }

            Self::HostVolume { volume, path } => format!(
                "Its pods can mount {path} through the PersistentVolume {volume}. Delete that, or reserve it for \
                 another namespace with claimRef."
            ),
            Self::WritableFolder { claim, path } => format!(
                "Its pods can write to {} as root. To copy the bind mounts into the cluster, run this in the \
                 project's folder, which keeps its files: {} && {} && {} && {}",
                path.display(),
                command!("ironclad compose down -n {}", namespace),
                command!("ironclad delete pvc -n {} {}", namespace, claim),
                command!("ironclad compose up -n {} --upload", namespace),
                empty_trash(claim)
            ),
            Self::DeletedBindMounts { claim } => format!(
                "The claim {claim} can be undeleted, and may lead to a folder of the host. Run: {}",
                empty_trash(claim)
            ),
            Self::UndeletedBindMounts { claim } => format!(
                "The claim {claim} was undeleted, and may lead to a folder of the host. Run 'ironclad compose up' \
                 in that folder."
            ),
            Self::UnknownTrash { error } => {
                format!("Its deleted volumes were not checked: {error}. Start or delete that node.")
            }

            Self::ServiceAccountRights { binding } => format!(
                "Its ServiceAccounts have the rights of {binding}, and their tokens outlast a revocation. Delete \
                 that binding."
            ),
            Self::ApiExtension { object } => {
                format!("{object} sends API requests to one of its Services. Move that to another namespace.")
            }
        }
    }
}

pub(super) fn describe(namespace: &str, risks: &[Risk]) -> String {
    let mut lines = vec![format!(
        "a deployer of namespace {namespace} could reach the host or gain further rights:"
    )];
    for risk in risks.iter().take(MAX_RISKS_SHOWN) {
        lines.push(format!("  - {}", escape_terminal(&risk.explain(namespace))));
    }
    if risks.len() > MAX_RISKS_SHOWN {
        lines.push(format!("  - And {} more.", risks.len() - MAX_RISKS_SHOWN));
    }
    lines.join("\n")
}

/// The objects that decide what the deployer of a namespace can reach.
#[derive(Default)]
pub(super) struct Survey<'a> {
    name: &'a str,
    namespace: Option<Namespace>,
    workloads: Vec<Value>,
    claims: Vec<PersistentVolumeClaim>,
    trash: trash::TrashReport,

    /// These are of the whole cluster.
    volumes: Vec<PersistentVolume>,
    bindings: &'a [Binding],
    api_extensions: Vec<Value>,
}

impl<'a> Survey<'a> {
    pub(super) async fn read(
        session: &Session,
        name: &'a str,
        bindings: &'a [Binding],
    ) -> anyhow::Result<Self> {
        let client = &session.client;
        let mut survey = Self { name, bindings, ..Self::default() };

        survey.volumes = client.list(&Scope::default()).await?.0;
        for resource in API_EXTENSIONS {
            survey.api_extensions.extend(session.list(resource, &Scope::default()).await?);
        }

        survey.namespace = match client.get("", name).await {
            Err(error) if error.is_not_found() => return Ok(survey),
            found => Some(found?),
        };
        let scope = Scope { namespace: name.to_owned(), ..Scope::default() };
        for workload in WORKLOADS {
            survey.workloads.extend(session.list(workload.resource, &scope).await?);
        }
        survey.claims = client.list(&scope).await?.0;
        survey.trash =
            trash::ask_nodes(client, &session.channel(), TrashAction::List, &Key::new(name, ""))
                .await?;
        Ok(survey)
    }

    pub(super) fn is_confined(&self) -> bool {
        self.namespace.as_ref().is_some_and(|namespace| {
            has_confined_label(namespace) && labelled_level(namespace) >= Some(Level::Baseline)
        })
    }

    /// Returns the paths of hosts that Compose projects have linked to the namespace's claims.
    pub(super) fn linked_paths(&self) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        for folder in self.usable_volumes().filter_map(|volume| FOLDER.get(&volume.metadata)) {
            paths.extend(folder.entries.iter().map(|entry| folder.path.join(entry)));
        }
        paths
    }

    pub(super) fn risks(&self) -> Vec<Risk> {
        let mut risks = Vec::new();
        if self.name.starts_with("kube-") || self.name.starts_with("ironclad-") {
            risks.push(Risk::SystemNamespace);
        }
        if self.namespace.as_ref().and_then(labelled_level) == Some(Level::Privileged) {
            risks.push(Risk::PrivilegedNamespace);
        }

        risks.extend(self.usable_volumes().filter_map(|volume| self.volume_risk(volume)));
        for entry in self.trash.entries.iter().filter(|entry| is_files_claim(&entry.volume.claim)) {
            risks.push(Risk::DeletedBindMounts { claim: entry.volume.claim.clone() });
        }
        risks.extend(
            self.trash.errors.iter().map(|error| Risk::UnknownTrash { error: error.to_string() }),
        );

        for binding in self.bindings.iter().filter(|binding| binding.empowers_pods_of(self.name)) {
            risks.push(Risk::ServiceAccountRights { binding: binding.to_string() });
        }
        for extension in
            self.api_extensions.iter().filter(|object| calls_namespace(object, self.name))
        {
            risks.push(Risk::ApiExtension { object: display_name(extension) });
        }

        risks.extend(self.workloads.iter().filter_map(workload_risk));
        risks
    }

    /// Returns the volumes that a claim of the namespace has, had or could bind.
    fn usable_volumes(&self) -> impl Iterator<Item = &PersistentVolume> {
        self.volumes.iter().filter(|volume| {
            local_volumes::claim_key(volume).is_none_or(|claim| claim.namespace == self.name)
        })
    }

    fn volume_risk(&self, volume: &PersistentVolume) -> Option<Risk> {
        if local_volumes::describe(volume).is_none() {
            let spec = volume.spec.as_ref()?;
            let host_path = spec.host_path.as_ref().map(|source| &source.path);
            let path = host_path.or(spec.local.as_ref().map(|source| &source.path))?;
            return Some(Risk::HostVolume {
                volume: volume.metadata.name.clone()?,
                path: path.clone(),
            });
        }

        // The node rejects a writable mount of the rest of a linked folder.
        let claim = local_volumes::claim_key(volume).map(|key| key.name).unwrap_or_default();
        if let Some(folder) = FOLDER.get(&volume.metadata) {
            return Some(Risk::WritableFolder {
                claim,
                path: folder.path.join(folder.writable.first()?),
            });
        }

        let object =
            self.claims.iter().find(|object| object.metadata.name.as_ref() == Some(&claim))?;
        let is_undeleted = local_volumes::annotation(&object.metadata, UNDELETED_FROM).is_some();
        (is_undeleted && is_files_claim(&claim)).then_some(Risk::UndeletedBindMounts { claim })
    }
}

/// Returns whether a claim has the name of one for a Compose project's bind mounts.
fn is_files_claim(name: &str) -> bool {
    name.ends_with(&Project::files_claim(""))
}

fn display_name(object: &Value) -> String {
    format!("{} {}", object["kind"].text(), meta::name(object))
}

fn calls_namespace(extension: &Value, namespace: &str) -> bool {
    let spec = &extension["spec"];
    let webhooks = extension["webhooks"].items().iter().chain([&spec["conversion"]["webhook"]]);
    let mut targets = webhooks.map(|webhook| &webhook["clientConfig"]).chain([spec]);
    targets.any(|target| target["service"]["namespace"].text() == namespace)
}

/// A deployer can exec into an existing pod, and confinement would break a template.
fn workload_risk(object: &Value) -> Option<Risk> {
    let has_owner = !object["metadata"]["ownerReferences"].items().is_empty();
    let pod = match object["kind"].text() {
        "Pod" if matches!(object["status"]["phase"].text(), "Succeeded" | "Failed") => return None,
        // These are earlier revisions and runs. The owner has the current template.
        "ReplicaSet" | "Job" if has_owner => return None,
        kind => object.at(WorkloadKind::find(kind)?.pod_path)?,
    };

    let violations = check_pod(Level::Baseline, LATEST, &pod["metadata"], &pod["spec"]);
    let mut reasons = Vec::from_iter(violations.iter().map(|violation| violation.reason));
    if pod["spec"]["volumes"].items().iter().any(|volume| volume.has("nfs")) {
        reasons.push("nfs volumes");
    }
    if pod["spec"]["priorityClassName"].text().starts_with("system-") {
        reasons.push("a system priority");
    }

    (!reasons.is_empty())
        .then(|| Risk::PrivilegedWorkload { object: display_name(object), reasons })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn linked_volume(writable: &[&str]) -> serde_json::Value {
        let folder = json!({"path": "/srv/shop", "entries": ["data"], "writable": writable});
        json!({
            "kind": "PersistentVolume", "metadata": {"name": "pv", "annotations": {FOLDER.name: folder.to_string()}},
            "spec": {
                "claimRef": {"namespace": "shop", "name": "files"},
                "csi": {"driver": local_volumes::DRIVER, "volumeHandle": "pv", "volumeAttributes": {"directory": "pv"}},
            },
        })
    }

    #[test]
    fn survey_names_each_way_out_of_a_namespace() {
        let template = json!({"template": {"spec": {"hostNetwork": true}}});
        let service = json!({"service": {"namespace": "shop"}});
        let volume =
            |spec| json!({"kind": "PersistentVolume", "metadata": {"name": "pv"}, "spec": spec});
        let reserved = |namespace| {
            volume(
                json!({"local": {"path": "/etc"}, "claimRef": {"namespace": namespace, "name": "a"}}),
            )
        };
        let labelled =
            |level| json!({"kind": "Namespace", "metadata": {"labels": {ENFORCE_LABEL: level}}});

        for (object, expected) in [
            (json!({"kind": "Pod", "spec": {}}), None),
            (json!({"kind": "Pod", "spec": {"hostPID": true}}), Some("host namespaces")),
            (
                json!({"kind": "Pod", "spec": {"hostPID": true}, "status": {"phase": "Failed"}}),
                None,
            ),
            (json!({"kind": "Pod", "spec": {"volumes": [{"nfs": {}}]}}), Some("nfs")),
            (
                json!({"kind": "Pod", "spec": {"priorityClassName": "system-node-critical"}}),
                Some("priority"),
            ),
            (json!({"kind": "Deployment", "spec": template}), Some("Deployment")),
            (
                json!({"kind": "CronJob", "spec": {"jobTemplate": {"spec": template}}}),
                Some("CronJob"),
            ),
            (
                json!({"kind": "ReplicaSet", "metadata": {"ownerReferences": [{}]}, "spec": template}),
                None,
            ),
            (volume(json!({"hostPath": {"path": "/etc"}})), Some("mount /etc")),
            (reserved("shop"), Some("mount /etc")),
            (reserved("blog"), None),
            (linked_volume(&[]), None),
            (linked_volume(&["data"]), Some("write to /srv/shop/data")),
            (labelled("privileged"), Some("=privileged")),
            (labelled("restricted"), None),
            (json!({"spec": service}), Some("API requests")),
            (json!({"webhooks": [{"clientConfig": service}]}), Some("API requests")),
            (
                json!({"spec": {"conversion": {"webhook": {"clientConfig": service}}}}),
                Some("API requests"),
            ),
        ] {
            let mut survey = Survey { name: "shop", ..Survey::default() };
            let copy = object.clone();
            match object["kind"].as_str() {
                Some("PersistentVolume") => {
                    survey.volumes.push(serde_json::from_value(copy).unwrap())
                }
                Some("Namespace") => survey.namespace = serde_json::from_value(copy).unwrap(),
                Some(_) => survey.workloads.push(copy.into()),
                None => survey.api_extensions.push(copy.into()),
            }

            let risks = survey.risks();
            assert_eq!(risks.len(), usize::from(expected.is_some()), "{object}");
            assert!(describe("shop", &risks).contains(expected.unwrap_or_default()), "{risks:?}");
        }
    }
}
