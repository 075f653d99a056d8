//! Turns a saved object into one that can be created. All of it is pure.

use apimachinery::history::{UNDELETED_FROM_ANNOTATION, former_uids, tracked};
use apimachinery::meta;
use apimachinery::value::Value;
use client::{Key, Kind};
use well_known::annotations::{IMAGE_STORE, LAST_BACKUP};

use crate::stage::Stage;

/// The annotations in which controllers record the binding of a claim.
const BINDING_ANNOTATION_PREFIXES: [&str; 3] =
    ["pv.kubernetes.io/", "volume.kubernetes.io/", "volume.beta.kubernetes.io/storage-provisioner"];

/// The labels in which a Job has its own UID.
const JOB_UID_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];

/// How many former UIDs an object keeps.
const MAX_FORMER_UIDS: usize = 16;

/// Where an object was saved, which decides how a claim gets its data back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// In the history. The claim names its former UID, and gets its volume from the trash.
    History,
    /// In a backup. The restore has created the claim, unless it has no data.
    Backup,
}

/// One object to recreate.
#[derive(Debug)]
pub struct Restoration {
    /// Its name as kubectl prints it.
    pub name: String,
    /// Its resource.
    pub kind: Kind,
    /// Where it is created.
    pub key: Key,
    /// When it is created.
    pub stage: Stage,
    /// Its last version.
    pub saved: Value,
    source: Source,
}

impl Restoration {
    /// Describes the return of the object that was `saved`.
    #[must_use]
    pub fn new(name: String, kind: Kind, key: Key, saved: Value, source: Source) -> Self {
        Self { name, stage: Stage::of(&kind), kind, key, saved, source }
    }

    /// Returns its group and resource.
    #[must_use]
    pub fn resource(&self) -> (&str, &str) {
        (&self.kind.group, &self.kind.resource)
    }

    /// Returns whether it is a pod or a Job that has run to its end.
    #[must_use]
    pub fn has_finished(&self) -> bool {
        let object = &self.saved;
        let is_true = |kind| {
            meta::condition(object, kind)
                .is_some_and(|condition| condition["status"].text() == "True")
        };
        match self.resource() {
            ("", "pods") => matches!(object["status"]["phase"].text(), "Succeeded" | "Failed"),
            ("batch", "jobs") => is_true("Complete") || is_true("Failed"),
            _ => false,
        }
    }

    /// Returns why recreating the object would do harm, as the predicate of a sentence.
    #[must_use]
    pub fn obstacle(&self) -> Option<&'static str> {
        let object = &self.saved;
        match self.resource() {
            _ if self.has_finished() => Some("had finished, and would run again"),
            ("", "persistentvolumeclaims") if self.is_ephemeral_claim() => {
                Some("was the ephemeral volume of a pod")
            }
            ("snapshot.storage.k8s.io", "volumesnapshots") => {
                Some("would be a new snapshot, without the old data")
            }
            ("ironclad.io", "volumemoves") => Some("would move its volumes again"),
            (
                "ironclad.io",
                "volumerestores"
                | "namespacerestores"
                | "clusterrecoverypoints"
                | "composecommands",
            ) => Some("would run again"),
            ("ironclad.io", "recoverypoints") => Some("returns by itself while its backup exists"),
            ("", "persistentvolumes")
                if object["spec"]["persistentVolumeReclaimPolicy"].text() == "Delete" =>
            {
                Some("would be deleted again. Undelete its PersistentVolumeClaim instead")
            }
            _ => None,
        }
    }

    /// A StatefulSet also gives its claims to their pods when it scales down, but names them the
    /// other way round.
    fn is_ephemeral_claim(&self) -> bool {
        let pod = meta::controller(&self.saved).filter(|owner| owner["kind"].text() == "Pod");
        pod.map(|pod| pod["name"].text()).is_some_and(|pod| {
            self.key.name.starts_with(&format!("{pod}-")) && !self.key.name.ends_with(pod)
        })
    }

    /// Returns the object to create: the saved one without what the cluster had assigned to it.
    #[must_use]
    pub fn manifest(&self) -> Value {
        let mut object = tracked(&self.saved);
        meta::set_field(&mut object, "name", self.key.name.as_str());

        // `tracked` drops the manifest that `kubectl apply` compares with.
        let annotations = self.saved["metadata"]["annotations"].clone();
        meta::set_field(&mut object, "annotations", annotations);
        let annotations = meta::metadata_mut(&mut object).make_object().entry("annotations");
        let annotations = annotations.make_object();
        annotations.remove("deployment.kubernetes.io/revision");

        let has_data = matches!(self.resource(), ("", "namespaces" | "persistentvolumeclaims"));
        if has_data && self.source == Source::History {
            let earlier = annotations.get(UNDELETED_FROM_ANNOTATION).map_or("", Value::text);
            let uids = std::iter::once(meta::uid(&self.saved)).chain(former_uids(earlier));
            let uids = uids.take(MAX_FORMER_UIDS).collect::<Vec<_>>().join(",");

            annotations.insert(UNDELETED_FROM_ANNOTATION, uids);
        }
        if has_data {
            annotations.remove(LAST_BACKUP);
            annotations.retain(|key, _| {
                !BINDING_ANNOTATION_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
            });
        }

        // The blobs of its pushed images stay under the UID that they were pushed with.
        let uid = meta::uid(&self.saved);
        if self.stage == Stage::Namespace
            && annotations.get(IMAGE_STORE).is_none()
            && !uid.is_empty()
        {
            annotations.insert(IMAGE_STORE, uid);
        }

        // A release comes back as a record, and only its status says whether it has been undone.
        if self.resource() == ("ironclad.io", "composereleases") {
            object.set("status", self.saved["status"].clone());
            if self.saved["status"].is_null() {
                object.set_at(&["status", "phase"], "Pending");
            }
        }

        for path in self.assigned_fields() {
            object.remove_at(&path);
        }
        object
    }

    fn assigned_fields(&self) -> Vec<Vec<&'static str>> {
        let spec =
            |fields: &[&'static str]| fields.iter().map(|field| vec!["spec", field]).collect();
        let object = &self.saved;

        match self.resource() {
            // A claim that still names its old volume gets no empty one.
            ("", "persistentvolumeclaims") if self.source == Source::Backup => Vec::new(),
            ("", "persistentvolumeclaims") if self.was_bound() => {
                spec(&["volumeName", "dataSource", "dataSourceRef"])
            }
            ("", "pods") => spec(&["nodeName", "ephemeralContainers", "priority", "overhead"]),
            ("", "secrets") if object["type"].text() == "kubernetes.io/service-account-token" => {
                let uid = vec!["metadata", "annotations", "kubernetes.io/service-account.uid"];
                vec![vec!["data"], uid]
            }
            ("batch", "jobs") if object["spec"]["manualSelector"] != Value::Bool(true) => {
                let labels = JOB_UID_LABELS.into_iter().flat_map(|label| {
                    let of_pods = vec!["spec", "template", "metadata", "labels", label];
                    [vec!["metadata", "labels", label], of_pods]
                });
                labels.chain([vec!["spec", "selector"]]).collect()
            }
            // A claim that never had a volume has no data to wait for.
            ("", "persistentvolumeclaims")
                if meta::annotation(object, UNDELETED_FROM_ANNOTATION).is_none() =>
            {
                vec![vec!["metadata", "annotations", UNDELETED_FROM_ANNOTATION]]
            }
            _ => Vec::new(),
        }
    }

    fn was_bound(&self) -> bool {
        !self.saved["spec"]["volumeName"].text().is_empty()
    }
}
