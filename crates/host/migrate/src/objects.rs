//! The objects of the source cluster, converted to Ironclad's storage format.

use std::collections::BTreeMap;

use anyhow::ensure;
use apimachinery::codec::{json, protobuf};
use apimachinery::value::Value;
use shell::command;
use storage_format::codec::DecodeFailure;
use wire::mvccpb::KeyValue;

use super::report::{Report, Section};

const REGISTRY_PREFIX: &str = "/registry/";

/// The prefix of Kubernetes' allocation bitmaps. Ironclad rebuilds its records from the Services.
const RANGES_PREFIX: &str = "ranges/";

/// The number of the field `range` in a `RangeAllocation`.
const RANGE_FIELD: u32 = 2;

/// The prefixes under which running kube-apiservers announce themselves.
const SERVER_LEASE_PREFIXES: [&str; 2] = ["masterleases/", "peerserverleases/"];

/// The key on which API servers coordinate compaction.
const COMPACT_REV_KEY: &str = "compact_rev_key";

/// The converted records, by their key without `/registry/`.
#[derive(Debug, Default)]
pub(super) struct Objects {
    records: BTreeMap<String, KeyValue>,
    /// The range of each allocation bitmap, by name, such as `servicenodeports`.
    pub(super) allocation_ranges: BTreeMap<String, String>,
}

impl Objects {
    /// Converts all records, and reports those that cannot be copied.
    ///
    /// # Errors
    /// Fails if the records are not those of a Kubernetes cluster.
    pub(super) fn decode(records: Vec<KeyValue>, report: &mut Report) -> anyhow::Result<Self> {
        ensure!(
            records.iter().any(|record| record.key == "/registry/namespaces/kube-system"),
            "this etcd holds no Kubernetes cluster under {REGISTRY_PREFIX}. Check --from-etcd. A \
             cluster with another --etcd-prefix cannot be migrated"
        );

        let mut objects = Self::default();
        for record in records {
            let key = String::from_utf8_lossy(&record.key).into_owned();
            match key.strip_prefix(REGISTRY_PREFIX) {
                Some(path) => objects.add(path, record, report),
                None if key == COMPACT_REV_KEY => {}
                None => report.add_key(Section::NotCopied, "Keys of other etcd clients", &key),
            }
        }
        Ok(objects)
    }

    fn add(&mut self, path: &str, record: KeyValue, report: &mut Report) {
        let key = format!("{REGISTRY_PREFIX}{path}");
        if let Some(name) = path.strip_prefix(RANGES_PREFIX) {
            self.allocation_ranges
                .extend(allocation_range(&record.value).map(|r| (name.into(), r)));
            return;
        }
        if SERVER_LEASE_PREFIXES.iter().any(|prefix| path.starts_with(prefix)) {
            let finding =
                "A kube-apiserver is running or has just stopped. Later changes are not copied";
            return report.add(Section::Warnings, finding);
        }

        match storage_format::codec::decode_stored_object(&record.key, &record.value) {
            Ok(Some(object)) => {
                for field in object.unknown_fields {
                    report.add_key(Section::NotCopied, format!("Unknown field: {field}"), &key);
                }
                self.records.insert(path.to_owned(), KeyValue { value: object.json, ..record });
            }
            Ok(None) => {
                let finding = format!("Ironclad does not serve {}", resource_name(path));
                report.add_key(Section::NotCopied, finding, &key);
            }
            Err(error) => {
                report.add_key(
                    Section::Blockers,
                    describe_decode_failure(&error.cause, &resource_name(path)),
                    &key,
                );
            }
        }
    }

    /// Returns the object at a path such as `configmaps/kube-system/coredns`, or `Null`.
    pub(super) fn get(&self, path: &str) -> Value {
        self.records.get(path).map(parse_record).unwrap_or_default()
    }

    /// Returns the objects whose path starts with `prefix`, with their paths.
    pub(super) fn with_prefix<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a str, Value)> {
        let records = self.records.range(prefix.to_owned()..);
        let records = records.take_while(move |(path, _)| path.starts_with(prefix));
        records.map(|(path, record)| (path.as_str(), parse_record(record)))
    }

    /// Replaces the object at `path`, if there is one.
    pub(super) fn replace(&mut self, path: &str, object: &Value) {
        if let Some(record) = self.records.get_mut(path) {
            record.value = object.to_bytes().into();
        }
    }

    /// Leaves out the object at `path`, if there is one, and reports why.
    pub(super) fn remove(&mut self, path: &str, reason: &str, report: &mut Report) {
        if self.records.remove(path).is_some() {
            report.add_key(Section::NotCopied, reason, &format!("{REGISTRY_PREFIX}{path}"));
        }
    }

    pub(super) fn count_by_resource(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for path in self.records.keys() {
            *counts.entry(resource_name(path)).or_default() += 1;
        }
        counts
    }

    pub(super) fn into_records(self) -> Vec<KeyValue> {
        self.records.into_values().collect()
    }

    /// Creates a set of objects from paths and JSON.
    #[cfg(test)]
    pub(super) fn fake(objects: &[(&str, serde_json::Value)]) -> Self {
        let record = |(path, object): &(&str, serde_json::Value)| {
            (
                (*path).to_owned(),
                KeyValue { value: object.to_string().into(), ..KeyValue::default() },
            )
        };
        Self { records: objects.iter().map(record).collect(), ..Self::default() }
    }
}

fn parse_record(record: &KeyValue) -> Value {
    // The value was encoded by the conversion, so it is valid.
    json::parse(&record.value).unwrap_or_default()
}

/// Returns the `range` of a `RangeAllocation`, such as `10.96.0.0/12` or `30000-32767`.
fn allocation_range(value: &[u8]) -> Option<String> {
    let range = match protobuf::decode_envelope(value) {
        Ok(envelope) => protobuf::decode_string_field(envelope.raw, RANGE_FIELD).ok()?,
        Err(_) => json::parse(value).ok()?["range"].text().to_owned(),
    };
    Some(range).filter(|range| !range.is_empty())
}

/// Returns the name by which kubectl knows the resource of a path.
fn resource_name(path: &str) -> String {
    let mut segments = path.split('/');
    let first = segments.next().unwrap_or_default();
    let second = segments.next().unwrap_or_default();

    match (first, second) {
        ("minions", _) => "nodes".to_owned(),
        ("controllers", _) => "replicationcontrollers".to_owned(),
        ("ingress", _) => "ingresses".to_owned(),
        ("services", "endpoints") => "endpoints".to_owned(),
        (group, plural) if group.contains('.') => format!("{plural}.{group}"),
        (plural, _) => plural.to_owned(),
    }
}

/// Says what is wrong with a value of `resource`, and how to fix it in the source.
fn describe_decode_failure(failure: &DecodeFailure, resource: &str) -> String {
    let rewrite = command!("kubectl get {} -A -o json | kubectl replace -f -", resource);
    match failure {
        DecodeFailure::Encrypted(_) => format!(
            "The {resource} are encrypted at rest. Pass the source's EncryptionConfiguration with \
             --encryption-provider-config"
        ),
        DecodeFailure::UnknownVersion { api_version, .. } => format!(
            "Some {resource} are stored as {api_version}. Upgrade the source until it stores a \
             stable version, and run: {rewrite}"
        ),
        DecodeFailure::Damaged(cause) => {
            format!("Damaged values ({cause}). Repair or delete them in the source")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(key: &'static str, value: &'static str) -> KeyValue {
        KeyValue { key: key.into(), value: value.into(), ..KeyValue::default() }
    }

    #[test]
    fn every_key_is_copied_or_reported() {
        let namespace = r#"{"apiVersion":"v1","kind":"Namespace","metadata":{"name":"n"},"x":1}"#;
        let records = vec![
            record("/registry/namespaces/kube-system", namespace),
            record("/registry/ranges/servicenodeports", r#"{"range":"20000-20100"}"#),
            record("/registry/secrets/n/a", "k8s:enc:kms:v2:vault:..."),
            record("/registry/podgroups/n/a", "k8s\0"),
            record("/calico/a", ""),
        ];
        let mut report = Report::default();

        let objects = Objects::decode(records, &mut report).unwrap();

        assert_eq!(objects.count_by_resource(), [("namespaces".to_owned(), 1)].into());
        assert_eq!(objects.allocation_ranges["servicenodeports"], "20000-20100");
        assert!(report.has_blockers());
        for expected in [
            "secrets are encrypted at rest. Pass",
            "/registry/secrets/n/a",
            "does not serve podgroups",
            "unknown field \"x\"",
            "/calico/a",
        ] {
            assert!(report.to_string().contains(expected), "no {expected:?} in {report}");
        }
    }

    #[test]
    fn etcd_without_a_cluster_is_rejected() {
        assert!(Objects::decode(vec![record("/other", "")], &mut Report::default()).is_err());
    }
}
