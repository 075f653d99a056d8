//! Certificates of authorities that pods trust, as ClusterTrustBundles have them (KEP-3257).

use std::collections::BTreeSet;

use apimachinery::selector::LabelSelector;
use client::Client;
use client::client::Scope;
use k8s_openapi::api::certificates::v1beta1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// The certificates that a volume's source asks for; none if there are none and it can do without.
///
/// # Errors
/// When there are none and it cannot.
pub(super) async fn certificates(
    client: &Client,
    wanted: &ClusterTrustBundleProjection,
) -> Result<Option<Vec<u8>>, String> {
    let found = match &wanted.name {
        Some(name) => client.get::<ClusterTrustBundle>("", name).await.map(|bundle| vec![bundle]),
        None => client.list(&Scope::default()).await.map(|(all, _)| all),
    };
    let found = match found {
        // Neither the bundle nor, perhaps, the whole kind.
        Err(error) if error.is_not_found() => Vec::new(),
        found => found.map_err(|error| format!("cannot read ClusterTrustBundles: {error}"))?,
    };
    let taken = found.iter().filter(|bundle| wanted.name.is_some() || matches(wanted, bundle));
    let text = join(taken.map(|bundle| bundle.spec.trust_bundle.as_str()));
    match (&wanted.name, text.is_empty()) {
        (_, false) => Ok(Some(text.into_bytes())),
        _ if wanted.optional == Some(true) => Ok(None),
        (Some(name), _) => Err(format!("clustertrustbundle {name:?} not found")),
        (None, _) => Err("combination of signerName and labelSelector matched zero \
             ClusterTrustBundles"
            .to_owned()),
    }
}

/// Whether a source that names a signer takes a bundle. Without a selector it takes none.
fn matches(wanted: &ClusterTrustBundleProjection, bundle: &ClusterTrustBundle) -> bool {
    let labels = bundle.metadata.labels.as_ref();
    let selector = serde_json::to_vec(&wanted.label_selector).unwrap_or_default();
    let selector = apimachinery::codec::json::parse(&selector).unwrap_or_default();
    // What the API server has taken can be read.
    let selector = LabelSelector::from_object(&selector).unwrap_or_default();
    bundle.spec.signer_name == wanted.signer_name
        && selector.matches_with(|key| labels?.get(key).map(String::as_str))
}

/// All certificates of these bundles, each once and always in the same order.
fn join<'a>(bundles: impl Iterator<Item = &'a str>) -> String {
    let blocks = bundles.flat_map(|text| text.split(BEGIN).skip(1));
    let each: BTreeSet<&str> = blocks.filter_map(|b| b.split(END).next()).map(str::trim).collect();
    each.into_iter().map(|body| format!("{BEGIN}\n{body}\n{END}\n")).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn bundles_are_chosen_and_joined() {
        let bundle = |signer: &str, text: &str| -> ClusterTrustBundle {
            let metadata = json!({"name": "b", "labels": {"live": "yes"}});
            let spec = json!({"signerName": signer, "trustBundle": text});
            serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
        };
        let wants = |selector| -> ClusterTrustBundleProjection {
            let wanted = json!({"signerName": "a/b", "labelSelector": selector, "path": "ca"});
            serde_json::from_value(wanted).unwrap()
        };
        let own = bundle("a/b", "");
        assert!(matches(&wants(json!({})), &own));
        assert!(matches(&wants(json!({"matchLabels": {"live": "yes"}})), &own));
        assert!(!matches(&wants(json!({"matchLabels": {"live": "no"}})), &own));
        assert!(!matches(&wants(json!(null)), &own), "no selector takes none");
        assert!(!matches(&wants(json!({})), &bundle("a/c", "")));

        let [one, two] = ["MQ==", "Mg=="].map(|body| format!("{BEGIN}\n{body}\n{END}\n"));
        let mixed = format!("said before\n{two}{one}");
        assert_eq!(join([mixed.as_str(), one.as_str()].into_iter()), format!("{one}{two}"));
        assert_eq!(join(["no certificate"].into_iter()), "");
    }
}
