//! The KMS v2 provider (KEP-3299): envelope encryption with a plugin on a Unix socket.
//!
//! The API server generates a random seed and has the plugin wrap it. It derives a data encryption
//! key (DEK) from the seed for each value, and stores the wrapped seed beside the value. The plugin
//! is therefore called once per seed, not once per value.
//!
//! Upstream: `k8s.io/apiserver/pkg/storage/value/encrypt/envelope/kmsv2`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::hkdf;
use bytes::Bytes;
use daemon::Clock;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use prost::Message as _;
use tonic::transport::{Channel, Endpoint};
use wire::kms::key_management_service_client::KeyManagementServiceClient;
use wire::kms::{
    DecryptRequest, EncryptRequest, EncryptedDekSourceType, EncryptedObject, StatusRequest,
};

use super::cipher::{Cipher, random_bytes};
use super::config::KmsConfiguration;

/// How long a healthy and an unhealthy status are trusted.
const HEALTHY_TTL: Duration = Duration::from_secs(20);
const UNHEALTHY_TTL: Duration = Duration::from_secs(3);

/// How long the seed may encrypt after the plugin last confirmed its key.
const WRITE_SEED_TTL: Duration = Duration::from_secs(180);

/// Maximum number of unwrapped seeds in memory. Each start of an API server creates one seed.
const MAX_CACHED_SEEDS: usize = 4096;

/// The size of a seed, and of the random input from which a value's key is derived.
const SEED_BYTES: usize = 32;

const MAX_KEY_ID_BYTES: usize = 1 << 10;
const MAX_WRAPPED_SEED_BYTES: usize = 1 << 10;
const MAX_ANNOTATIONS_BYTES: usize = 32 << 10;

/// A KMS plugin that is unreachable or misbehaves. The failure may be temporary.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("KMS provider {provider} failed: {cause}. Check its plugin")]
pub struct KmsError {
    provider: String,
    cause: String,
}

/// The seed that encrypts new values.
struct WriteSeed {
    seed: [u8; SEED_BYTES],
    /// The stored form of a value, without its data.
    envelope: EncryptedObject,
}

/// What the status polls have established.
#[derive(Default)]
struct PluginState {
    /// The seed, and the monotonic time at which it expires.
    write_seed: Option<(Arc<WriteSeed>, Duration)>,
    error: Option<KmsError>,
    next_poll: Duration,
}

/// A decrypted value.
pub(super) struct Opened {
    pub(super) plaintext: Vec<u8>,
    /// Whether the plugin has moved on to another key since the value was written.
    pub(super) is_stale: bool,
}

/// One KMS v2 provider of the configuration.
pub(super) struct KmsProvider {
    name: String,
    client: KeyManagementServiceClient<Channel>,
    timeout: Duration,
    state: Mutex<PluginState>,
    /// Unwrapped seeds by `cache_key`.
    seeds: Mutex<HashMap<Vec<u8>, Bytes>>,
    clock: Clock,
}

impl KmsProvider {
    /// Creates a provider that connects on first use. Returns `None` if `config` is invalid.
    pub(super) fn new(config: &KmsConfiguration, clock: Clock) -> Option<Self> {
        let path = config.socket_path()?;
        let connector = tower::service_fn(move |_| {
            let path = path.clone();
            async move { tokio::net::UnixStream::connect(path).await.map(TokioIo::new) }
        });
        let channel =
            Endpoint::from_static("http://localhost").connect_with_connector_lazy(connector);

        Some(Self {
            name: config.name.clone(),
            client: KeyManagementServiceClient::new(channel),
            timeout: config.timeout()?,
            state: Mutex::default(),
            seeds: Mutex::default(),
            clock,
        })
    }

    /// Returns the error of the last status poll, if it failed.
    pub(super) fn health(&self) -> Result<(), KmsError> {
        self.state.lock().error.clone().map_or(Ok(()), Err)
    }

    /// Returns the ID of the plugin's key that wraps the current seed.
    pub(super) fn key_id(&self) -> Option<String> {
        self.state.lock().write_seed.as_ref().map(|(seed, _)| seed.envelope.key_id.clone())
    }

    pub(super) fn is_poll_due(&self) -> bool {
        self.clock.monotonic() >= self.state.lock().next_poll
    }

    /// Asks for the plugin's status, and replaces the seed if its key has changed.
    pub(super) async fn poll(&self) {
        let error = self.refresh_write_seed().await.err();

        let mut state = self.state.lock();
        let ttl = if error.is_some() { UNHEALTHY_TTL } else { HEALTHY_TTL };
        state.next_poll = self.clock.monotonic() + ttl;

        match (&state.error, &error) {
            (None, Some(error)) => tracing::warn!(%error, "the KMS plugin is unhealthy"),
            (Some(_), None) => tracing::info!(provider = self.name, "the KMS plugin is healthy"),
            _ => {}
        }
        state.error = error;
    }

    async fn refresh_write_seed(&self) -> Result<(), KmsError> {
        let status = self.call(self.client.clone().status(StatusRequest {})).await?;
        if status.healthz != "ok" {
            return Err(self.error(format!("its status is {:?}", status.healthz)));
        }
        if !["v2", "v2beta1"].contains(&status.version.as_str()) {
            return Err(self.error(format!("its API version is {:?}, not v2", status.version)));
        }

        let current = self.state.lock().write_seed.clone().map(|(seed, _)| seed);
        let seed = match current.filter(|seed| seed.envelope.key_id == status.key_id) {
            Some(seed) => seed,
            None => Arc::new(self.generate_seed(&status.key_id).await?),
        };

        self.state.lock().write_seed = Some((seed, self.clock.monotonic() + WRITE_SEED_TTL));
        Ok(())
    }

    async fn generate_seed(&self, key_id: &str) -> Result<WriteSeed, KmsError> {
        let seed = random_bytes().ok_or_else(|| self.error("cannot generate a seed"))?;
        let request = EncryptRequest { plaintext: seed.to_vec().into(), uid: new_uid() };
        let wrapped = self.call(self.client.clone().encrypt(request)).await?;
        if wrapped.key_id != key_id {
            return Err(self.error("Status and Encrypt returned different key IDs"));
        }

        let envelope = EncryptedObject {
            encrypted_data: Bytes::new(),
            key_id: wrapped.key_id,
            encrypted_dek_source: wrapped.ciphertext,
            annotations: wrapped.annotations,
            encrypted_dek_source_type: EncryptedDekSourceType::HkdfSha256XnonceAesGcmSeed.into(),
        };
        if !is_within_limits(&envelope) {
            return Err(self.error("Encrypt returned an empty or oversized response"));
        }

        self.cache_seed(cache_key(&envelope), seed.to_vec().into());
        Ok(WriteSeed { seed, envelope })
    }

    /// Encrypts the value of `storage_key` without calling the plugin.
    pub(super) fn encrypt(&self, storage_key: &[u8], value: &[u8]) -> Result<Vec<u8>, KmsError> {
        let current = self.state.lock().write_seed.clone();
        let Some((seed, _)) = current.filter(|(_, expiry)| self.clock.monotonic() < *expiry) else {
            return Err(self.health().err().unwrap_or_else(|| self.error("it has no current key")));
        };

        let seal = || {
            let info = random_bytes::<SEED_BYTES>()?;
            let sealed = derive_cipher(&seed.seed, &info)?.encrypt(storage_key, value)?;
            Some([&info[..], &sealed].concat().into())
        };
        let encrypted_data = seal().ok_or_else(|| self.error("cannot encrypt"))?;

        Ok(EncryptedObject { encrypted_data, ..seed.envelope.clone() }.encode_to_vec())
    }

    /// Decrypts the value of `storage_key`. Returns `None` if it is damaged.
    pub(super) async fn decrypt(
        &self,
        storage_key: &[u8],
        data: &[u8],
    ) -> Result<Option<Opened>, KmsError> {
        let Some(object) = decode_envelope(data) else { return Ok(None) };
        let source = self.unwrap_seed(&object).await?;

        // Kubernetes 1.27 wrapped the key itself.
        let is_seed = object.encrypted_dek_source_type() != EncryptedDekSourceType::AesGcmKey;
        let open = || {
            if !is_seed {
                return Cipher::aes_gcm(&source)?.decrypt(storage_key, &object.encrypted_data);
            }
            let (info, sealed) = object.encrypted_data.split_at_checked(SEED_BYTES)?;
            derive_cipher(&source, info)?.decrypt(storage_key, sealed)
        };

        let is_stale = !is_seed || self.key_id().is_some_and(|current| current != object.key_id);
        Ok(open().map(|plaintext| Opened { plaintext, is_stale }))
    }

    async fn unwrap_seed(&self, object: &EncryptedObject) -> Result<Bytes, KmsError> {
        let key = cache_key(object);
        if let Some(seed) = self.seeds.lock().get(&key) {
            return Ok(seed.clone());
        }

        let request = DecryptRequest {
            ciphertext: object.encrypted_dek_source.clone(),
            uid: new_uid(),
            key_id: object.key_id.clone(),
            annotations: object.annotations.clone(),
        };
        let seed = self.call(self.client.clone().decrypt(request)).await?.plaintext;
        let seed = Bytes::copy_from_slice(&seed);

        self.cache_seed(key, seed.clone());
        Ok(seed)
    }

    fn cache_seed(&self, key: Vec<u8>, seed: Bytes) {
        let mut seeds = self.seeds.lock();
        if seeds.len() >= MAX_CACHED_SEEDS {
            seeds.clear();
        }
        seeds.insert(key, seed);
    }

    async fn call<T>(
        &self,
        call: impl Future<Output = tonic::Result<tonic::Response<T>>>,
    ) -> Result<T, KmsError> {
        match tokio::time::timeout(self.timeout, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(self.error(status.message())),
            Err(_) => Err(self.error("the call timed out")),
        }
    }

    fn error(&self, cause: impl Into<String>) -> KmsError {
        KmsError { provider: self.name.clone(), cause: cause.into() }
    }
}

fn new_uid() -> String {
    uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string()
}

/// Parses the stored form of a value, and checks upstream's limits.
pub(super) fn decode_envelope(data: &[u8]) -> Option<EncryptedObject> {
    let object = EncryptedObject::decode(data).ok()?;
    EncryptedDekSourceType::try_from(object.encrypted_dek_source_type).ok()?;
    is_within_limits(&object).then_some(object)
}

fn is_within_limits(object: &EncryptedObject) -> bool {
    let annotations = object.annotations.iter().map(|(key, value)| key.len() + value.len());

    (1..=MAX_KEY_ID_BYTES).contains(&object.key_id.len())
        && (1..=MAX_WRAPPED_SEED_BYTES).contains(&object.encrypted_dek_source.len())
        && annotations.sum::<usize>() <= MAX_ANNOTATIONS_BYTES
}

/// Returns a digest of all that the plugin's `Decrypt` receives for `object`.
fn cache_key(object: &EncryptedObject) -> Vec<u8> {
    let mut annotations = Vec::from_iter(&object.annotations);
    annotations.sort();
    let annotations = annotations.into_iter().flat_map(|(key, value)| [key.as_bytes(), value]);

    let mut digest = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
    let fields = [object.key_id.as_bytes(), &object.encrypted_dek_source];
    for field in fields.into_iter().chain(annotations) {
        digest.update(&field.len().to_le_bytes());
        digest.update(field);
    }
    digest.finish().as_ref().to_vec()
}

/// Derives a value's AES-256-GCM key from the seed, with HKDF-Expand and SHA-256.
fn derive_cipher(seed: &[u8], info: &[u8]) -> Option<Cipher> {
    // The library panics on a seed that is longer than its largest digest.
    if !(SEED_BYTES..=aws_lc_rs::digest::MAX_OUTPUT_LEN).contains(&seed.len()) {
        return None;
    }

    let mut key = [0; SEED_BYTES];
    let seed = hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, seed);
    seed.expand(&[info], hkdf::HKDF_SHA256).ok()?.fill(&mut key).ok()?;
    Cipher::aes_gcm(&key)
}
