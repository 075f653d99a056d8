//! Compares Ironclad with files of the Kubernetes release that `ecosystem/upstream/go.mod` pins.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, ensure};
use apimachinery::codec::{json, protobuf};
use apimachinery::schema::{self, Type};
use integration_tests::host::{self, Trial};

const FIXTURES: &str = "ironclad-ecosystem-go/modules/k8s.io/api/testdata/HEAD";
const FEATURE_LIST: &str = "ironclad-ecosystem-go/modules/k8s.io/kubernetes/test/compatibility_lifecycle/reference/versioned_feature_list.yaml";

pub(super) fn trials() -> Vec<Trial> {
    vec![
        host::trial("upstream_fixtures_round_trip", fixtures_round_trip)
            .requires(FIXTURES, host::cache_path(FIXTURES).exists()),
        host::trial("upstream_feature_gates_are_all_listed", feature_gates_are_all_listed)
            .requires(FEATURE_LIST, host::cache_path(FEATURE_LIST).exists()),
    ]
}

/// Each fixture is an object with all fields set, as Go encodes it in JSON and in protobuf.
fn fixtures_round_trip() -> anyhow::Result<()> {
    let mut checked = 0;
    let mut faults = Vec::new();
    for gvk_type in schema::builtin_types() {
        let Some(gvk) = &gvk_type.gvk else { continue };
        let group = if gvk.group.is_empty() { "core" } else { &gvk.group };
        let file =
            host::cache_path(FIXTURES).join(format!("{group}.{}.{}.json", gvk.version, gvk.kind));

        if file.exists() {
            checked += 1;
            faults.extend(
                round_trip(&file, gvk_type)
                    .err()
                    .map(|error| format!("{}: {error:#}", gvk_type.name)),
            );
        }
    }

    ensure!(checked > 70, "only {checked} kinds have a fixture");
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    Ok(())
}

fn round_trip(file: &Path, type_: &Type) -> anyhow::Result<()> {
    let parse = |bytes: &[u8]| serde_json::from_slice::<serde_json::Value>(bytes);
    let text = fs::read(file)?;
    let object = json::parse(&text)?;
    let check_decodes = |encoded: &[u8]| {
        let envelope = protobuf::decode_envelope(encoded)?;
        let unknown = protobuf::unknown_fields(envelope.raw, type_);
        ensure!(unknown.is_empty(), "unknown fields: {unknown:?}");

        let mut decoded = protobuf::decode(envelope.raw, type_)?;
        for field in ["apiVersion", "kind"].into_iter().filter(|field| object.has(field)) {
            decoded.set(field, object[field].clone());
        }
        ensure!(
            parse(&decoded.to_bytes())? == parse(&text)?,
            "{:.1000}",
            api::validation::diff(&object, &decoded)
        );
        Ok(())
    };

    ensure!(parse(&object.to_bytes())? == parse(&text)?, "the JSON changes");
    check_decodes(&fs::read(file.with_extension("pb"))?).context("Go's protobuf")?;
    check_decodes(&protobuf::encode(&object, type_)).context("our protobuf")
}

fn feature_gates_are_all_listed() -> anyhow::Result<()> {
    let text = fs::read_to_string(host::cache_path(FEATURE_LIST))?;

    // An entry has a `default` for each release that changed it, oldest first.
    let is_on = |entry: &&str| {
        entry.rsplit("- default: ").next().is_some_and(|last| last.starts_with("true"))
    };
    let upstream = BTreeSet::from_iter(
        text.split("\n- name: ").skip(1).filter(is_on).filter_map(|entry| entry.lines().next()),
    );
    let listed = BTreeSet::from_iter(api::feature_gates::all().map(|(gate, _)| gate));

    let [missing, obsolete] = [&upstream - &listed, &listed - &upstream];
    ensure!(
        upstream == listed,
        "in crates/lib/api/feature-gates.txt, add {missing:?} and remove {obsolete:?}"
    );
    Ok(())
}
