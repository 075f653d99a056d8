//! The kinds of the VolumeSnapshot API. They are custom resources, which `k8s-openapi` lacks.
//!
//! See <https://kubernetes.io/docs/concepts/storage/volume-snapshots/>.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Declares a kind that a `Cache` can hold, with the fields that the controller reads.
macro_rules! kind {
    ($name:ident, $group:literal, $plural:literal, { $($field:ident: $type:ty),* }) => {
        #[derive(Debug, Clone, Default, Serialize, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub(crate) struct $name {
            pub(crate) metadata: ObjectMeta,
            $(#[serde(skip_serializing)] pub(crate) $field: $type,)*
        }

        client::custom_resource!($name, $group, "v1", $plural);
    };
}

/// Declares structs whose fields are all optional and in camel case.
macro_rules! fields {
    ($(struct $name:ident { $($field:ident: $type:ty),* })*) => {
        $(
            #[derive(Debug, Clone, Default, Deserialize)]
            #[serde(default, rename_all = "camelCase")]
            pub(crate) struct $name {
                $(pub(crate) $field: $type,)*
            }
        )*
    };
}

kind!(VolumeSnapshot, "snapshot.storage.k8s.io", "volumesnapshots", {
    spec: SnapshotSpec, status: SnapshotStatus
});
kind!(VolumeSnapshotContent, "snapshot.storage.k8s.io", "volumesnapshotcontents", {
    spec: ContentSpec, status: ContentStatus
});
kind!(VolumeSnapshotClass, "snapshot.storage.k8s.io", "volumesnapshotclasses", {
    driver: String, deletion_policy: String, parameters: BTreeMap<String, String>
});
// It tells whether the kinds above are installed.
kind!(CustomResourceDefinition, "apiextensions.k8s.io", "customresourcedefinitions", { status: Value });

fields! {
    struct SnapshotSpec { source: SnapshotSource, volume_snapshot_class_name: Option<String> }
    struct SnapshotSource {
        persistent_volume_claim_name: Option<String>, volume_snapshot_content_name: Option<String>
    }
    struct SnapshotStatus {
        bound_volume_snapshot_content_name: Option<String>, ready_to_use: bool, error: SnapshotError
    }

    struct ContentSpec {
        driver: String, deletion_policy: String, source: ContentSource,
        source_volume_mode: Option<String>, volume_snapshot_ref: SnapshotReference
    }
    struct ContentSource { volume_handle: Option<String>, snapshot_handle: Option<String> }
    struct SnapshotReference { namespace: String, name: String, uid: String }
    struct ContentStatus {
        snapshot_handle: Option<String>, ready_to_use: bool, creation_time: i64, restore_size: i64,
        error: SnapshotError
    }

    struct SnapshotError { message: Option<String> }
}
