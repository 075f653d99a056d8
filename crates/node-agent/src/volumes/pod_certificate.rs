//! The `podCertificate` projected volume source (KEP-4317): a key that never leaves the node, and its certificate.
//!
//! The keys are only in memory and on the volume's tmpfs. After a restart, the agent requests new ones.
//!
//! Upstream: `pkg/kubelet/podcertificate`.

use std::time::Duration;

use client::Client;
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{PodCertificateRequest, PodCertificateRequestSpec};
use k8s_openapi::api::core::v1::{Node, Pod, PodCertificateProjection, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use rcgen::{CertificateParams, DistinguishedName, KeyPair, RsaKeySize};

use super::error::CertificateError;
use super::projected::FetchedProjections;
use crate::pod::{name, namespace, uid};

/// A pod's first certificate is awaited for this many polls. Later syncs of the pod look again.
const FIRST_POLLS: u32 = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A key and its certificate chain, as PEM.
#[derive(Clone)]
struct Credential {
    key: String,
    chain: String,
    refresh_at: Timestamp,
}

/// A PodCertificateRequest that has no certificate yet, and its key.
#[derive(Clone)]
struct PendingRequest {
    name: String,
    key: String,
}

/// The certificate of one projection.
#[derive(Clone, Default)]
pub(super) struct PodCertificate {
    current: Option<Credential>,
    pending: Option<PendingRequest>,
}

// Written by hand, so that no key reaches a log.
impl std::fmt::Debug for PodCertificate {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("PodCertificate").finish_non_exhaustive()
    }
}

impl PodCertificate {
    /// Returns the projection's files, and renews the certificate when that is due. A failed renewal leaves the
    /// old one in use.
    pub(super) async fn files(
        &mut self,
        client: &Client,
        pod: &Pod,
        projection: &PodCertificateProjection,
        now: Timestamp,
    ) -> Result<FetchedProjections, CertificateError> {
        if self.current.as_ref().is_none_or(|current| current.refresh_at <= now) {
            match self.renew(client, pod, projection).await {
                Err(error) if self.current.is_none() => return Err(error),
                Err(error) => {
                    tracing::info!(%error, "failed to renew a pod certificate, will retry")
                }
                Ok(()) => {}
            }
        }

        let Credential { key, chain, .. } =
            self.current.as_ref().ok_or(CertificateError::Pending)?;
        let files = [
            (&projection.credential_bundle_path, format!("{key}{chain}")),
            (&projection.key_path, key.clone()),
            (&projection.certificate_chain_path, chain.clone()),
        ];
        Ok(files
            .into_iter()
            .filter_map(|(path, text)| Some((path.clone()?, text.into_bytes())))
            .collect())
    }

    async fn renew(
        &mut self,
        client: &Client,
        pod: &Pod,
        projection: &PodCertificateProjection,
    ) -> Result<(), CertificateError> {
        let polls = if self.current.is_none() && self.pending.is_none() { FIRST_POLLS } else { 1 };
        let pending = match self.pending.clone() {
            Some(pending) => pending,
            None => self.pending.insert(create_request(client, pod, projection).await?).clone(),
        };

        for _ in 0..polls {
            tokio::time::sleep(POLL_INTERVAL).await;
            let request = client.get::<PodCertificateRequest>(namespace(pod), &pending.name).await;

            // The cleaner deletes even a denied request after a while. The next sync then tries again.
            self.pending.take_if(|_| {
                request.as_ref().is_err_and(|error| error.is_not_found() || error.code() == 403)
            });
            let status = request?.status.unwrap_or_default();
            let Some(outcome) = status.conditions.into_iter().flatten().next() else { continue };

            let (Some(chain), Some(refresh_at)) =
                (status.certificate_chain, status.begin_refresh_at)
            else {
                let outcome_name = outcome.type_.to_lowercase();
                return Err(CertificateError::Rejected {
                    outcome: outcome_name,
                    reason: outcome.reason,
                    message: outcome.message,
                });
            };
            *self = Self {
                current: Some(Credential { key: pending.key, chain, refresh_at: refresh_at.0 }),
                pending: None,
            };
            return Ok(());
        }
        Err(CertificateError::Pending)
    }
}

fn generate_key(key_type: &str) -> Result<KeyPair, rcgen::Error> {
    match key_type {
        "RSA3072" => KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, RsaKeySize::_3072),
        "RSA4096" => KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, RsaKeySize::_4096),
        "ECDSAP256" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256),
        "ECDSAP384" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384),
        "ECDSAP521" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512),
        "ED25519" => KeyPair::generate_for(&rcgen::PKCS_ED25519),
        _ => Err(rcgen::Error::KeyGenerationUnavailable),
    }
}

async fn create_request(
    client: &Client,
    pod: &Pod,
    projection: &PodCertificateProjection,
) -> Result<PendingRequest, CertificateError> {
    let spec = pod.spec.as_ref();
    let node_name = spec.and_then(|spec| spec.node_name.clone()).unwrap_or_default();
    let account_name = spec.and_then(|spec| spec.service_account_name.clone()).unwrap_or_default();
    let node = client.get::<Node>("", &node_name).await?;
    let account = client.get::<ServiceAccount>(namespace(pod), &account_name).await?;

    // An RSA key takes up to seconds.
    let key_type = projection.key_type.clone();
    let key = tokio::task::spawn_blocking(move || generate_key(&key_type)).await;
    let key = key.unwrap_or(Err(rcgen::Error::KeyGenerationUnavailable))?;
    let mut stub = CertificateParams::default();
    stub.distinguished_name = DistinguishedName::new();

    let mut request = PodCertificateRequest {
        spec: PodCertificateRequestSpec {
            signer_name: projection.signer_name.clone(),
            pod_name: name(pod).to_owned(),
            pod_uid: uid(pod).to_owned(),
            service_account_name: account_name,
            service_account_uid: account.metadata.uid.unwrap_or_default(),
            node_name,
            node_uid: node.metadata.uid.unwrap_or_default(),
            max_expiration_seconds: projection.max_expiration_seconds,
            stub_pkc_s10_request: ByteString(stub.serialize_request(&key)?.der().to_vec()),
            unverified_user_annotations: projection.user_annotations.clone(),
        },
        ..PodCertificateRequest::default()
    };
    request.metadata.namespace = Some(namespace(pod).to_owned());
    request.metadata.generate_name = Some("req-".to_owned());
    request.metadata.owner_references = Some(vec![OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        name: name(pod).to_owned(),
        uid: uid(pod).to_owned(),
        ..OwnerReference::default()
    }]);

    let created = client.create(&request).await?;
    Ok(PendingRequest { name: created.metadata.name.unwrap_or_default(), key: key.serialize_pem() })
}
