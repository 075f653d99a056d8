//! Changes an object in the state of a backup.

use anyhow::Context as _;
use bytes::Bytes;
use serde_json::Value;
use storage_format::codec::decode_stored_object;
use storage_format::encryption::offline::OfflineEncryption;
use wire::mvccpb::KeyValue;

/// Returns the stored value of an object after `edit`.
pub(super) async fn edit_object(
    key: &[u8],
    value: &[u8],
    encryption: Option<&OfflineEncryption>,
    edit: impl FnOnce(&mut Value),
) -> anyhow::Result<Bytes> {
    let mut record =
        KeyValue { key: key.to_vec().into(), value: value.to_vec().into(), ..KeyValue::default() };
    if let Some(encryption) = encryption {
        encryption.decrypt(&mut record).await?;
    }
    let stored = decode_stored_object(&record.key, &record.value)?.context("it is no object")?;
    let original: Value = serde_json::from_slice(&stored.json)?;

    let mut object = original.clone();
    edit(&mut object);
    if object != original {
        record.value = serde_json::to_vec(&object)?.into();
    }

    if let Some(encryption) = encryption {
        encryption.encrypt(&mut record)?;
    }
    Ok(record.value)
}
