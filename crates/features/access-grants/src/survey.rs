//! Finds what already exists and would let the deployer of a namespace reach a host or gain further
//! rights. Admission keeps most of it from being added later.

use std::path::PathBuf;

use apimachinery::meta;
use apimachinery::value::Value;
use client::{Client, Error, Key};
use daemon::Channel;
use kinds::compose_release::files_claim;
use kinds::condition::printable;
use shell::command;
use tenancy::ENFORCE_LABEL;
use tenancy::rbac::Binding;
use volume_inventory::trash::{self, TrashAction};
use well_known::annotations::FOLDER;
use well_known::workloads::{WORKLOADS, WorkloadKind};

use crate::objects::{find, kind, list};

/// The groups and resources that make the API server call a Service, and trust its response.
const API_EXTENSIONS: [[&str; 2]; 4] = [
    ["admissionregistration.k8s.io", "mutatingwebhookconfigurations"],
    ["admissionregistration.k8s.io", "validatingwebhookconfigurations"],
    ["apiregistration.k8s.io", "apiservices"],
    ["apiextensions.k8s.io", "customresourcedefinitions"],
];

/// One way out of a namespace.
#[derive(Debug)]
#[expect(missing_docs, reason = "`explain` describes each")]
pub enum Risk {
    SystemNamespace,
    PrivilegedNamespace,
    NotConfined,
    PrivilegedWorkload {
        object: String,
        reasons: Vec<&'static str>,
    },
    HostVolume {
        volume: Value,
        path: PathBuf,
    },
    WritableFolder {
        volume: Value,
        path: PathBuf,
    },
    /// A deleted claim that is, or may be, linked to a folder.
    DeletedBindMounts {
        claim: String,
    },
    UnknownTrash {
        error: String,
    },
    ServiceAccountRights {
        binding: Value,
    },
    ApiExtension {
        object: String,
    },
}

impl Risk {
    /// Returns whether confining the namespace would keep its pods from being recreated.
    pub(crate) fn prevents_confinement(&self) -> bool {
        matches!(
            self,
            Self::SystemNamespace | Self::PrivilegedNamespace | Self::PrivilegedWorkload { .. }
        )
    }

    /// Returns the object whose annotation tells admission that the risk is accepted.
    pub(crate) fn acceptable_object(&self) -> Option<&Value> {
        match self {
            Self::HostVolume { volume, .. } | Self::WritableFolder { volume, .. } => Some(volume),
            Self::ServiceAccountRights { binding } => Some(binding),
            _ => None,
        }
    }

    /// Says what is wrong, and how to correct it. The text is safe for a terminal.
    #[must_use]
    pub fn explain(&self, namespace: &str) -> String {
        let empty_trash =
            |claim: &str| command!("ironclad volume empty-trash -n {} {}", namespace, claim);

        let text = match self {
            Self::SystemNamespace => {
                "The cluster's own components trust this namespace.".to_owned()
            }
            Self::PrivilegedNamespace => {
                format!("It has the label {ENFORCE_LABEL}=privileged. Remove that.")
            }
            Self::NotConfined => {
                "It lacks the label that confines its pods. Grant the access again.".to_owned()
            }
            Self::PrivilegedWorkload { object, reasons } => {
                format!(
                    "{object} uses {}. Remove that, or move it to another namespace.",
                    reasons.join(", ")
                )
            }

            Self::HostVolume { volume, path } => format!(
                "Its pods can mount {} through the PersistentVolume {}. Delete that, or reserve it for another \
                 namespace with claimRef.",
                path.display(),
                meta::name(volume)
            ),
            Self::WritableFolder { volume, path } => format!(
                "Its pods can write to {} as root. To copy the bind mounts into the cluster, run this in the \
                 project's folder, which keeps its files: {} && {} && {} && {}",
                path.display(),
                command!("ironclad compose down -n {}", namespace),
                command!("ironclad delete pvc -n {} {}", namespace, claim_name(volume)),
                command!("ironclad compose up -n {} --upload", namespace),
                empty_trash(claim_name(volume))
            ),
            Self::DeletedBindMounts { claim } => format!(
                "The claim {claim} can be undeleted, and may lead to a folder of the host. Run: {}",
                empty_trash(claim)
            ),
            Self::UnknownTrash { error } => {
                format!("Its deleted volumes were not checked: {error}. Start or delete that node.")
            }

            Self::ServiceAccountRights { binding } => format!(
                "Its ServiceAccounts have the rights of {}, and their tokens outlast a revocation. Delete that \
                 binding.",
                Binding(binding)
            ),
            Self::ApiExtension { object } => {
                format!(
                    "{object} sends API requests to one of its Services. Move that to another namespace."
                )
            }
        };
        printable(&text)
    }
}

/// The objects that decide what the deployer of a namespace can reach.
#[derive(Debug, Default)]
pub struct Survey {
    pub(crate) name: String,
    pub(crate) namespace: Option<Value>,
    pub(crate) workloads: Vec<Value>,
    pub(crate) trash: trash::TrashReport,

    /// These are of the whole cluster.
    pub(crate) volumes: Vec<Value>,
    pub(crate) api_extensions: Vec<Value>,
}

impl Survey {
    pub(crate) async fn of_namespace_alone(client: &Client, name: &str) -> Result<Self, Error> {
        let namespace = find(client, &kind("", "namespaces"), &Key::new("", name)).await?;
        Ok(Self { name: name.to_owned(), namespace, ..Self::default() })
    }

    /// Reads the objects for the namespace `name`, which need not exist. `channel` is that of `client`.
    ///
    /// # Errors
    /// If they cannot be listed.
    pub async fn read(client: &Client, channel: &Channel, name: &str) -> Result<Self, Error> {
        let mut survey = Self::of_namespace_alone(client, name).await?;
        survey.volumes = list(client, &kind("", "persistentvolumes"), "").await?;
        for [group, plural] in API_EXTENSIONS {
            survey.api_extensions.extend(list(client, &kind(group, plural), "").await?);
        }
        if survey.namespace.is_none() {
            return Ok(survey);
        }

        for workload in WORKLOADS {
            survey
                .workloads
                .extend(list(client, &kind(workload.group(), workload.plural()), name).await?);
        }
        survey.trash =
            trash::ask_nodes(client, channel, TrashAction::List, &Key::new(name, "")).await?;
        Ok(survey)
    }

    /// Returns a risk unless the namespace is confined.
    #[must_use]
    pub fn lack_of_confinement(&self) -> Option<Risk> {
        self.label(tenancy::LABEL).is_none().then_some(Risk::NotConfined)
    }

    fn label(&self, key: &str) -> Option<&str> {
        meta::label(self.namespace.as_ref()?, key)
    }

    /// Returns the paths of hosts that Compose projects have linked to the namespace's claims.
    #[must_use]
    pub fn linked_paths(&self) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        for folder in self.usable_volumes().filter_map(|volume| FOLDER.get(volume)) {
            paths.extend(folder.entries.iter().map(|entry| folder.path.join(entry)));
        }
        paths
    }

    /// Returns what confining the namespace would not prevent. `bindings` are all of the cluster.
    #[must_use]
    pub fn risks(&self, bindings: &[Value]) -> Vec<Risk> {
        let mut risks = Vec::new();
        if self.name.starts_with("kube-") || self.name.starts_with("ironclad-") {
            risks.push(Risk::SystemNamespace);
        }
        if self.label(ENFORCE_LABEL) == Some("privileged") && self.lack_of_confinement().is_some() {
            risks.push(Risk::PrivilegedNamespace);
        }

        risks.extend(self.usable_volumes().filter_map(volume_risk));
        for entry in self.trash.entries.iter().filter(|entry| is_files_claim(&entry.volume.claim)) {
            risks.push(Risk::DeletedBindMounts { claim: entry.volume.claim.clone() });
        }
        risks.extend(
            self.trash.errors.iter().map(|error| Risk::UnknownTrash { error: error.to_string() }),
        );

        for binding in
            bindings.iter().filter(|binding| Binding(binding).empowers_pods_of(&self.name))
        {
            risks.push(Risk::ServiceAccountRights { binding: binding.clone() });
        }
        for extension in
            self.api_extensions.iter().filter(|object| calls_namespace(object, &self.name))
        {
            risks.push(Risk::ApiExtension { object: display_name(extension) });
        }

        risks.extend(self.workloads.iter().filter_map(workload_risk));
        risks
    }

    /// Returns the volumes that a claim of the namespace has, had or could bind.
    fn usable_volumes(&self) -> impl Iterator<Item = &Value> {
        self.volumes.iter().filter(|volume| {
            volume
                .str_at(&["spec", "claimRef", "namespace"])
                .is_none_or(|holder| holder == self.name)
        })
    }
}

fn volume_risk(volume: &Value) -> Option<Risk> {
    // The node rejects a writable mount of the rest of a linked folder.
    let path = tenancy::folders::host_paths(volume).into_iter().next()?;
    let volume = volume.clone();
    if FOLDER.is_set(&volume) {
        Some(Risk::WritableFolder { volume, path })
    } else {
        Some(Risk::HostVolume { volume, path })
    }
}

fn claim_name(volume: &Value) -> &str {
    volume["spec"]["claimRef"]["name"].text()
}

/// Returns whether a claim has the name of one for a Compose project's bind mounts.
fn is_files_claim(name: &str) -> bool {
    name.ends_with(&files_claim(""))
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

    let reasons = tenancy::pods::host_access(pod);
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
            "spec": {"claimRef": {"namespace": "shop", "name": "files"}},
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
            (json!({"kind": "Pod", "spec": {"volumes": [{"nfs": {}}]}}), Some("NFS")),
            (
                json!({"kind": "Pod", "spec": {"priorityClassName": "system-node-critical"}}),
                Some("PriorityClasses"),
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
            let mut survey = Survey { name: "shop".to_owned(), ..Survey::default() };
            let copy = object.clone().into();
            match object["kind"].as_str() {
                Some("PersistentVolume") => survey.volumes.push(copy),
                Some("Namespace") => survey.namespace = Some(copy),
                Some(_) => survey.workloads.push(copy),
                None => survey.api_extensions.push(copy),
            }

            let risks = Vec::from_iter(survey.risks(&[]).iter().map(|risk| risk.explain("shop")));
            assert_eq!(risks.len(), usize::from(expected.is_some()), "{object}");
            assert!(risks.concat().contains(expected.unwrap_or_default()), "{risks:?}");
        }
    }
}
