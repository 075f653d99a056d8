//! The versions of an object around a change, and how the journal holds them: compressed together,
//! and then encrypted as the store would encrypt the object.

use bytes::Bytes;
use prost::Message as _;

use crate::storage::cacher::reflector::is_kms_outage;
use crate::storage::etcd::{Etcd, StoreError};

/// The JSON of an object. A deletion has no `after`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Versions {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) before: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) after: Bytes,
}

impl Versions {
    pub(super) fn seal(&self, etcd: &Etcd, storage_key: &[u8]) -> Result<Bytes, StoreError> {
        let compressed = lz4_flex::block::compress_prepend_size(&self.encode_to_vec());
        Ok(etcd.encryption.current().transformers.encrypt(storage_key, compressed.into())?)
    }

    pub(super) async fn open(
        etcd: &Etcd,
        storage_key: &[u8],
        sealed: Bytes,
    ) -> anyhow::Result<Self> {
        let compressed = etcd.decrypt(storage_key, sealed).await.map_err(|error| error.cause)?;
        let encoded = lz4_flex::block::decompress_size_prepended(&compressed.value)?;
        Ok(Self::decode(Bytes::from(encoded))?)
    }
}

/// Encrypts sealed versions with the current key. Those whose key is lost become empty.
pub(super) async fn reencrypt(
    etcd: &Etcd,
    storage_key: &[u8],
    sealed: Bytes,
) -> anyhow::Result<Bytes> {
    if sealed.is_empty() {
        return Ok(sealed);
    }

    match etcd.decrypt(storage_key, sealed).await {
        Ok(plain) => {
            Ok(etcd.encryption.current().transformers.encrypt(storage_key, plain.value)?)
        }
        Err(error) if is_kms_outage(etcd, &error) => Err(error.into()),
        Err(_) => Ok(Bytes::new()),
    }
}
