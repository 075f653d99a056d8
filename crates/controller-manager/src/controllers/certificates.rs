//! Publishes the cluster's CA as a ClusterTrustBundle, and deletes old PodCertificateRequests.
//!
//! Upstream: `clustertrustbundlepublisher` and `cleaner` in `pkg/controller/certificates`.

use std::sync::Arc;
use std::time::Duration;

use client::{Action, Cache, Controller, Key, Plan, Trigger};
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::{ClusterTrustBundle, PodCertificateRequest};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::serviceaccount::RootCa;

/// The signer whose bundle verifies the API server.
pub const SERVING_SIGNER: &str = "kubernetes.io/kube-apiserver-serving";

/// How many bytes of a bundle's hash its name has.
const NAME_HASH_BYTES: usize = 12;

/// A node and a signer need much less than this for a request.
const REQUEST_RETENTION: Duration = Duration::from_secs(15 * 60);

/// The cluster's CA, and the bundles of [`SERVING_SIGNER`].
#[derive(Debug)]
pub struct TrustBundleState {
    root_ca: Arc<RootCa>,
    bundles: Vec<Arc<ClusterTrustBundle>>,
}

/// Keeps exactly one bundle of [`SERVING_SIGNER`].
#[derive(Debug)]
pub struct TrustBundlePublisher;

impl Controller for TrustBundlePublisher {
    const NAME: &'static str = "kube-apiserver-serving-clustertrustbundle-publisher";
    type State = TrustBundleState;

    // There is one key. This namespace always exists, so it starts the first reconcile.
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own_if("Namespace", |changed| changed.key.name == "kube-system"),
        Trigger::keys("ClusterTrustBundle", |_, _| vec![Key::new("", "kube-system")]),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<TrustBundleState> {
        let root_ca = cache.extension()?;
        (key.name == "kube-system").then(|| TrustBundleState { root_ca, bundles: cache.list() })
    }

    fn reconcile(TrustBundleState { root_ca, bundles }: &TrustBundleState, _: Timestamp) -> Plan {
        let hash = hex::encode(&Sha256::digest(&root_ca.0)[..NAME_HASH_BYTES]);
        let name = format!("{}:{hash}", SERVING_SIGNER.replace('/', ":"));

        // Pods always find a bundle, because the old ones are deleted only after the new one exists.
        let Some(current) =
            bundles.iter().find(|bundle| bundle.metadata.name.as_ref() == Some(&name))
        else {
            let mut bundle = ClusterTrustBundle::default();
            bundle.metadata.name = Some(name);
            bundle.spec.signer_name = Some(SERVING_SIGNER.to_owned());
            bundle.spec.trust_bundle.clone_from(&root_ca.0);
            return Plan::new().push(Action::create(&bundle));
        };

        let repair = (current.spec.trust_bundle != root_ca.0)
            .then(|| Action::merge(&**current, json!({"spec": {"trustBundle": root_ca.0}})));
        let outdated = bundles.iter().filter(|bundle| !Arc::ptr_eq(bundle, current));
        Plan::new().push_optional(repair).push_each(outdated, |bundle| Action::delete(&**bundle))
    }
}

/// Deletes each PodCertificateRequest after [`REQUEST_RETENTION`].
#[derive(Debug)]
pub struct PodCertificateRequestCleaner;

impl Controller for PodCertificateRequestCleaner {
    const NAME: &'static str = "podcertificaterequest-cleaner";
    type State = Arc<PodCertificateRequest>;
    const TRIGGERS: &'static [Trigger] = &[Trigger::own("PodCertificateRequest")];

    fn observe(cache: &Cache, key: &Key) -> Option<Self::State> {
        cache.get_by_key(key)
    }

    fn reconcile(request: &Self::State, now: Timestamp) -> Plan {
        let created = request.metadata.creation_timestamp.as_ref().map_or(now, |time| time.0);
        let age = Duration::try_from(now.duration_since(created)).unwrap_or_default();
        match REQUEST_RETENTION.checked_sub(age) {
            Some(remaining) => Plan::new().requeue_after(remaining + Duration::from_secs(1)),
            None => Plan::new().push(Action::delete(&**request)),
        }
    }
}
