//! Moves the objects of kinds that 0.3.0 served through a CRD to where the built-in kinds are stored.

use bytes::Bytes;
use storage_format::keys;

use crate::storage::Storage;
use crate::storage::etcd::{Precondition, Write};

/// The groups and resources. Their `v1beta1` has the fields of `v1`.
const FORMER_CRDS: [(&str, &str); 2] = [
    ("certificates.k8s.io", "clustertrustbundles"),
    ("storagemigration.k8s.io", "storageversionmigrations"),
];

/// Runs at each start, because a server of 0.3.0 or an old backup may have added objects since the last.
///
/// # Errors
/// If the store fails.
pub(crate) async fn move_objects(storage: &Storage) -> anyhow::Result<()> {
    for (group, plural) in FORMER_CRDS {
        let resource = storage.resource(group, "v1", plural);
        for (name, entry) in storage.cache.resource(&format!("{group}/{plural}")).list("", "") {
            let mut object = entry.parse();
            object.set("apiVersion", resource.api_version());
            object.remove_at(&["metadata", "resourceVersion"]);
            for fields in object
                .at_mut(&["metadata", "managedFields"])
                .into_iter()
                .flat_map(|all| all.items_mut())
            {
                fields.set("apiVersion", resource.api_version());
            }

            // If another server is faster, or the name is taken, nothing is written.
            let old_key = Bytes::from(format!("/registry/{group}/{plural}/{name}"));
            let key = keys::object_key(&resource, "", &name);
            let preconditions = [
                Precondition { key: old_key.clone(), revision: entry.revision },
                Precondition { key: key.clone(), revision: 0 },
            ];
            let put = Write::Put { key, value: object.to_bytes().into(), lease: 0 };
            storage.etcd.txn(&preconditions, vec![put, Write::Delete { key: old_key }]).await?;
        }
    }
    Ok(())
}
