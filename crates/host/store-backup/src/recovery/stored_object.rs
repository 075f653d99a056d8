//! Reads and changes an object in the state of a backup.

use anyhow::Context as _;
use bytes::Bytes;
use serde_json::Value;
use storage_format::codec::decode_stored_object;
use storage_format::encryption::offline::OfflineEncryption;
use wire::mvccpb::KeyValue;

fn record(key: &[u8], value: Vec<u8>) -> KeyValue {
    KeyValue { key: key.to_vec().into(), value: value.into(), ..KeyValue::default() }
}

/// Returns the object that is stored as `value`.
pub(super) async fn decode(
    key: &[u8],
    value: &[u8],
    encryption: Option<&OfflineEncryption>,
) -> anyhow::Result<Value> {
    let mut record = record(key, value.to_vec());
    if let Some(encryption) = encryption {
        encryption.decrypt(&mut record).await?;
    }

    let stored = decode_stored_object(&record.key, &record.value)?.context("it is no object")?;
    Ok(serde_json::from_slice(&stored.json)?)
}

/// Returns the value under which `object` is stored.
pub(super) fn encode(
    key: &[u8],
    object: &Value,
    encryption: Option<&OfflineEncryption>,
) -> anyhow::Result<Bytes> {
    let mut record = record(key, serde_json::to_vec(object)?);
    if let Some(encryption) = encryption {
        encryption.encrypt(&mut record)?;
    }
    Ok(record.value)
}

/// Returns the stored value of an object after `edit`.
pub(super) async fn edit_object(
    key: &[u8],
    value: &[u8],
    encryption: Option<&OfflineEncryption>,
    edit: impl FnOnce(&mut Value),
) -> anyhow::Result<Bytes> {
    let original = decode(key, value, encryption).await?;
    let mut object = original.clone();
    edit(&mut object);

    if object == original {
        return Ok(Bytes::copy_from_slice(value));
    }
    encode(key, &object, encryption)
}
