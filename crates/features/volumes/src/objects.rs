//! Backs up the API objects of a namespace, and creates those that are missing again.
#![allow(deprecated)] // See `passwords`.

mod creation;
mod destination;
mod isolation;
pub(crate) mod matching;
pub(crate) mod mounts;
mod outcome;
pub(crate) mod outdated;
mod revocations;
mod selection;
#[cfg(test)]
mod simulation;

use std::io::{BufReader, Write as _};

use client::Kind;
use client::client::Scope;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use kinds::cluster_config::{PASSWORD_SECRET, SECRET_NAMESPACE, SECRET_PREFIX};
use revival::Stage;
use serde_json::Value;
use store_backup::target::Target;

pub use creation::create_missing;
pub use destination::check_destination;
pub(crate) use destination::isolate_namespace;
pub use outcome::Outcome;
pub use revocations::Origin;
pub use selection::prepare;

use crate::catalog::{Point, sha256};
use crate::cluster::VolumeClient;
use crate::error::{Error, Result, ResultExt as _};
use crate::passwords::Password;
use crate::reconnects::Reconnects;
use crate::repository::check_free_space;

const KEY_PURPOSE: &str = "objects";

/// The most JSON in one point. A restore holds it in memory.
const MAX_BYTES: usize = 128 << 20;

/// The kinds that report or request something, and must not come back.
const TRANSIENT_KINDS: [&str; 9] = [
    "ComposeCommand",
    "Event",
    "Lease",
    "PodMetrics",
    "Problem",
    "RecoveryPoint",
    "VolumeMove",
    "VolumeRestore",
    "VolumeSnapshot",
];

/// The annotations that tie a claim to its former volume and node.
pub(crate) const BINDING_ANNOTATIONS: [&str; 4] = [
    well_known::annotations::LAST_BACKUP,
    "pv.kubernetes.io/bind-completed",
    "pv.kubernetes.io/bound-by-controller",
    "volume.kubernetes.io/selected-node",
];

/// Writes the objects of the namespace of `point` to the target, and notes their digest in it.
pub(crate) async fn back_up(
    cluster: &VolumeClient,
    target: &Target,
    password: &Password,
    point: &mut Point,
) -> Result<()> {
    let scope = Scope {
        namespace: point.namespace_name().to_owned(),
        managed_fields: true,
        ..Scope::default()
    };
    let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
    let mut bytes = 0;
    let mut listed = std::collections::BTreeSet::new();

    let mut reconnects = Reconnects::default();
    for served in reconnects.repeat(|| cluster.client.resources()).await? {
        let resource = served.resource.unwrap_or_default();
        let is_stored =
            ["create", "list"].iter().all(|verb| served.verbs.iter().any(|known| known == verb));
        if !served.namespaced || !is_stored || TRANSIENT_KINDS.contains(&&*served.kind) {
            continue;
        }
        // The first version of a kind is the preferred one.
        if !listed.insert((resource.group.clone(), served.kind.clone())) {
            continue;
        }

        // One kind whose conversion webhook is down must not cost the others their backup.
        let kind =
            Kind { group: resource.group, version: resource.version, resource: resource.resource };
        let objects = match reconnects.repeat(|| cluster.client.list_raw(&kind, &scope)).await {
            Ok((objects, revision)) => {
                point.revision = point.revision.max(revision);
                objects
            }
            // A restore would start the workloads without them.
            Err(error) if Stage::of(&kind) < Stage::Workloads => {
                return Err(error).with_context(|| format!("cannot list {kind}"));
            }
            Err(error) => {
                point.errors.push(format!("cannot list {kind}: {error}"));
                continue;
            }
        };

        for object in objects {
            let opens_backups = served.kind == "Secret"
                && object.namespace == SECRET_NAMESPACE
                && (object.name == PASSWORD_SECRET || object.name.starts_with(SECRET_PREFIX));
            if !opens_backups {
                bytes += object.json.len();
                if bytes > MAX_BYTES {
                    return Err(Error::ObjectsTooLarge { max_mib: MAX_BYTES >> 20 });
                }
                compressed.write_all(&object.json)?;
                tokio::task::yield_now().await;
            }
        }
    }

    let encrypted =
        age::encrypt(&password.age_identity(KEY_PURPOSE)?.to_public(), &compressed.finish()?)?;
    let digest = sha256(&encrypted);
    check_free_space(target, encrypted.len())?;
    target.write(&point.objects_path(), encrypted.into()).await?;
    point.objects_digest = Some(digest);
    Ok(())
}

/// Returns the objects of a point, as they were stored.
pub(crate) async fn read(
    target: &Target,
    password: &Password,
    point: &Point,
) -> Result<Vec<Value>> {
    let path = point.objects_path();
    let encrypted = target.read(&path).await?.ok_or_else(|| Error::MissingFile(path.clone()))?;
    let compressed = age::decrypt(&password.age_identity(KEY_PURPOSE)?, &encrypted)
        .with_context(|| format!("{path} is damaged"))?;

    let json = BufReader::new(GzDecoder::new(compressed.as_slice()));
    Ok(serde_json::Deserializer::from_reader(json).into_iter().collect::<Result<_, _>>()?)
}

/// Returns the items of the list at a JSON pointer.
pub(crate) fn items_mut<'a>(
    value: &'a mut Value,
    pointer: &str,
) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    value.pointer_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn remove_keys(value: &mut Value, keys: &[&str]) {
    if let Some(map) = value.as_object_mut() {
        map.retain(|key, _| !keys.contains(&key.as_str()));
    }
}
