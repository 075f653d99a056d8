//! The `clusterTrustBundle` projected volume source: CA certificates from ClusterTrustBundles
//! (KEP-3257).

use std::collections::BTreeSet;

use apimachinery::selector::LabelSelector;
use client::Client;
use client::client::Scope;
use collect_btree::CollectBTree as _;
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;

use super::error::VolumeError;

const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";

/// Returns the PEM certificates that a projection selects. An optional one may select none.
///
/// # Errors
/// If the bundles cannot be read, or a required projection matches none.
pub(super) async fn fetch_trust_bundle(
    client: &Client,
    projection: &ClusterTrustBundleProjection,
) -> Result<Vec<u8>, VolumeError> {
    let bundles = match &projection.name {
        Some(name) => client.get::<ClusterTrustBundle>("", name).await.map(|bundle| vec![bundle]),
        None => {
            let fields = format!(
                "spec.signerName={}",
                projection.signer_name.as_deref().unwrap_or_default()
            );
            client.list(&Scope { fields, ..Scope::default() }).await.map(|(items, _)| items)
        }
    };

    let bundles = match bundles {
        Err(error) if error.is_not_found() && projection.name.is_some() => Vec::new(),
        bundles => bundles.map_err(VolumeError::ReadTrustBundles)?,
    };

    let selected = bundles
        .iter()
        .filter(|bundle| projection.name.is_some() || matches_projection(projection, bundle));
    let text = merge_pem(selected.map(|bundle| bundle.spec.trust_bundle.as_str()));

    match (&projection.name, text.is_empty()) {
        (_, false) => Ok(text.into_bytes()),
        _ if projection.optional == Some(true) => Ok(Vec::new()),
        (Some(name), _) => Err(VolumeError::TrustBundleNotFound(name.clone())),
        (None, _) => Err(VolumeError::NoMatchingTrustBundles),
    }
}

/// Returns whether a bundle matches a projection's signer and label selector. A missing selector
/// matches nothing.
fn matches_projection(
    projection: &ClusterTrustBundleProjection,
    bundle: &ClusterTrustBundle,
) -> bool {
    let labels = bundle.metadata.labels.as_ref();
    let selector = serde_json::to_vec(&projection.label_selector).unwrap_or_default();
    let selector = apimachinery::codec::json::parse(&selector).unwrap_or_default();

    // The API server has validated the selector, so parsing does not fail.
    let selector = LabelSelector::from_object(&selector).unwrap_or_default();
    bundle.spec.signer_name == projection.signer_name
        && selector.matches_with(|key| labels?.get(key).map(String::as_str))
}

/// Concatenates the certificates of all bundles, deduplicated and sorted.
fn merge_pem<'a>(bundles: impl Iterator<Item = &'a str>) -> String {
    let blocks = bundles.flat_map(|text| text.split(PEM_BEGIN).skip(1));
    let bodies: BTreeSet<&str> =
        blocks.filter_map(|b| b.split(PEM_END).next()).map(str::trim).collect_set();
    bodies.into_iter().map(|body| format!("{PEM_BEGIN}\n{body}\n{PEM_END}\n")).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn bundles_are_selected_and_merged() {
        let bundle = |signer: &str, text: &str| -> ClusterTrustBundle {
            let metadata = json!({"name": "b", "labels": {"live": "yes"}});
            let spec = json!({"signerName": signer, "trustBundle": text});
            client::json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
        };
        let projection_with = |selector| -> ClusterTrustBundleProjection {
            let projection = json!({"signerName": "a/b", "labelSelector": selector, "path": "ca"});
            client::json::from_value(projection).unwrap()
        };
        let signed_bundle = bundle("a/b", "");
        assert!(matches_projection(&projection_with(json!({})), &signed_bundle));
        assert!(matches_projection(
            &projection_with(json!({"matchLabels": {"live": "yes"}})),
            &signed_bundle
        ));
        assert!(!matches_projection(
            &projection_with(json!({"matchLabels": {"live": "no"}})),
            &signed_bundle
        ));
        assert!(
            !matches_projection(&projection_with(json!(null)), &signed_bundle),
            "a missing selector should match nothing"
        );
        assert!(!matches_projection(&projection_with(json!({})), &bundle("a/c", "")));

        let [one, two] = ["MQ==", "Mg=="].map(|body| format!("{PEM_BEGIN}\n{body}\n{PEM_END}\n"));
        let mixed = format!("said before\n{two}{one}");
        assert_eq!(merge_pem([mixed.as_str(), one.as_str()].into_iter()), format!("{one}{two}"));
        assert_eq!(merge_pem(["no certificate"].into_iter()), "");
    }
}
