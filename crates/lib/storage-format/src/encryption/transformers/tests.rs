//! Tests of the encryption providers, including values that kube-apiserver wrote.

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::*;

/// Storage keys and their values in base64, as kube-apiserver 1.34 wrote them with [`GOLDEN_KEYS`].
/// The value of the KMS provider is checked by the API tests, which have a plugin.
const GOLDEN_VALUES: &str = include_str!("kube-apiserver-1.34.txt");

const GOLDEN_KEYS: &str = "
- resources: [secrets]
  providers: [aescbc: {keys: [{name: key1, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}]
- resources: [configmaps]
  providers: [aesgcm: {keys: [{name: key1, secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3}]}]
- resources: [serviceaccounts]
  providers: [secretbox: {keys: [{name: key1, secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=}]}]
";

const SECRET: &[u8] = b"/registry/secrets/default/a";
const VALUE: Bytes = Bytes::from_static(br#"{"metadata":{"name":"a"}}"#);

fn transformers(resources: &str) -> Transformers {
    let config = EncryptionConfiguration::with_resources(resources);
    let builtin = Arc::new(BuiltinResources::new(&Catalog::builtin()));
    Transformers::new(&config, builtin, &Clock::system()).unwrap()
}

fn for_secrets(providers: &[&str]) -> Transformers {
    transformers(&format!("[{{resources: [secrets], providers: [{}]}}]", providers.join(", ")))
}

fn provider(kind: &str, name: &str, fill: u8) -> String {
    let secret = BASE64_STANDARD.encode([fill; 32]);
    format!("{{{kind}: {{keys: [{{name: {name}, secret: '{secret}'}}]}}}}")
}

#[tokio::test]
async fn providers_read_the_values_of_kube_apiserver() {
    let transformers = transformers(GOLDEN_KEYS);
    let values = GOLDEN_VALUES.lines().filter(|line| !line.contains("/limitranges/"));
    assert_eq!(values.clone().count(), 3);

    for (key, value) in values.filter_map(|line| line.split_once(' ')) {
        let stored = Bytes::from(BASE64_STANDARD.decode(value).unwrap());
        let plaintext = transformers.decrypt(key.as_bytes(), stored.clone()).await.unwrap().value;
        assert!(plaintext.starts_with(b"k8s\0"), "{key}");
        assert!(memchr::memmem::find(&plaintext, b"golden").is_some(), "{key}");

        // Only the random nonce differs when Ironclad writes the same value.
        let rewritten = transformers.encrypt(key.as_bytes(), plaintext.clone()).unwrap();
        assert_eq!(rewritten.len(), stored.len(), "{key}");
        assert_eq!(describe_key(&rewritten), describe_key(&stored));
        assert_ne!(rewritten, stored);
        assert_eq!(transformers.decrypt(key.as_bytes(), rewritten).await.unwrap().value, plaintext);
    }
}

#[tokio::test]
async fn only_the_first_key_is_current_and_unknown_keys_are_errors() {
    for kind in ["aescbc", "aesgcm", "secretbox"] {
        let old = provider(kind, "old", 1);
        let new = provider(kind, "new", 2);
        let same_name = provider(kind, "old", 3);
        let stored = for_secrets(&[&old]).encrypt(SECRET, VALUE).unwrap();
        let name = format!("{kind}:old");

        for (providers, expected) in [
            (&[&*old, &*new][..], Ok(false)),
            (&[&new, &old], Ok(true)),
            (&["identity: {}", &old], Ok(true)),
            (&[&same_name, &old], Ok(true)),
            (&[&same_name], Err(DecryptError::WrongKey(name.clone()))),
            (&[&new, "identity: {}"], Err(DecryptError::MissingKey(name.clone()))),
        ] {
            let result = for_secrets(providers).decrypt(SECRET, stored.clone()).await;
            assert!(result.iter().all(|decrypted| decrypted.value == VALUE));
            assert_eq!(result.map(|decrypted| decrypted.is_stale), expected, "{providers:?}");
        }

        let unconfigured = Transformers::default().decrypt(SECRET, stored.clone()).await;
        assert_eq!(unconfigured.unwrap_err(), DecryptError::MissingKey(name));

        let transformers = for_secrets(&[&old]);
        let plaintext = transformers.decrypt(SECRET, VALUE).await;
        assert_eq!(plaintext.unwrap_err(), DecryptError::NotEncrypted);
        for length in 0..stored.len() {
            assert!(transformers.decrypt(SECRET, stored.slice(..length)).await.is_err(), "{kind}");
        }
    }
}

#[tokio::test]
async fn aesgcm_value_cannot_be_moved_to_another_object() {
    let transformers = for_secrets(&[&provider("aesgcm", "a", 1)]);
    let stored = transformers.encrypt(SECRET, VALUE).unwrap();

    assert!(transformers.decrypt(b"/registry/secrets/default/b", stored).await.is_err());
}

#[test]
fn resource_patterns_select_storage_keys() {
    let rules = [
        ("events", "identity: {}".to_owned()),
        ("nodes, services, widgets.example.com", provider("aesgcm", "exact", 1)),
        ("'*.apps', '*.example.com'", provider("aesgcm", "group", 1)),
        ("'*.'", provider("aesgcm", "core", 1)),
        ("'*.*'", provider("aesgcm", "all", 1)),
    ];
    let rules = rules
        .map(|(names, providers)| format!("{{resources: [{names}], providers: [{providers}]}}"));
    let transformers = transformers(&format!("[{}]", rules.join(", ")));

    for (key, expected) in [
        ("/registry/events/default/a", PLAINTEXT),
        ("/registry/minions/a", "aesgcm:exact"),
        ("/registry/services/specs/default/a", "aesgcm:exact"),
        ("/registry/example.com/widgets/a", "aesgcm:exact"),
        ("/registry/example.com/gadgets/default/a", "aesgcm:group"),
        ("/registry/deployments/default/a", "aesgcm:group"),
        ("/registry/services/endpoints/default/a", "aesgcm:core"),
        ("/registry/leases/default/a", "aesgcm:all"),
        ("/registry/apiextensions.k8s.io/customresourcedefinitions/a", "aesgcm:all"),
        ("/registry/masterleases/10.0.0.1", PLAINTEXT),
        ("/registry/ironclad/nodeports/30000", PLAINTEXT),
        ("compact_rev_key", PLAINTEXT),
    ] {
        let stored = transformers.encrypt(key.as_bytes(), VALUE).unwrap();
        assert_eq!(describe_key(&stored), expected, "{key}");
    }
}
