//! Memory with as many CRDs as a dozen operators install.
//!
//! The CRDs are generated. Most are small and a few are very large, like those that embed a pod
//! template. Descriptions make up most of their size.

use std::time::Duration;

use client::Kind;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use serde_json::{Map, Value, json};
use testkit::wait::eventually;
use tokio::time::sleep;

use crate::usage::{Usage, report_memory_change};
use crate::workloads::{NAMESPACE, start_control_plane};

const CRD_COUNT: usize = 185;
const GROUP_COUNT: usize = 18;

/// The number of sections in each CRD, in turn. A section takes about 3 kB.
const SECTION_COUNTS: [usize; 9] = [2, 3, 5, 8, 10, 15, 25, 50, 150];
const FIELDS_PER_SECTION: usize = 10;

/// One in this many CRDs gets an object, so that its schema is loaded.
const USED_CRD_STEP: usize = 4;

/// Descriptions are sentences from this text, which makes them compress like prose.
const PROSE: &str = include_str!("../../../docs/store.md");
const SENTENCES_PER_DESCRIPTION: usize = 3;

pub(crate) async fn run() -> anyhow::Result<()> {
    let cluster = start_control_plane()?;
    sleep(Duration::from_secs(10)).await;
    let before = Usage::of(&cluster)?;

    let client = cluster.client()?;
    let crds = Kind {
        group: "apiextensions.k8s.io".into(),
        version: "v1".into(),
        resource: "customresourcedefinitions".into(),
    };

    let mut json_bytes = 0;
    for number in 0..CRD_COUNT {
        let json = crd(number).to_string();
        json_bytes += json.len();
        client.create_raw(&crds, "", json.into()).await?;
    }

    for number in (0..CRD_COUNT).step_by(USED_CRD_STEP) {
        let kind = custom_kind(number);
        let object = json!({
            "apiVersion": format!("{}/v1", kind.group),
            "kind": format!("Widget{number}"),
            "metadata": {"name": "example"},
            "spec": {"section0": {"field0": "value"}},
        });

        let create =
            async || Ok(client.create_raw(&kind, NAMESPACE, object.to_string().into()).await?);
        eventually("the CRD is served", create).await?;
    }

    let scenario = format!("{CRD_COUNT} CRDs ({} MB of JSON)", json_bytes / 1_000_000);
    for (delay_s, moment) in [(30, "after 30 seconds"), (690, "after 12 minutes")] {
        sleep(Duration::from_secs(delay_s)).await;
        let after = Usage::of(&cluster)?;
        report_memory_change(&format!("{scenario} {moment}"), before, after);
    }

    Ok(())
}

fn custom_kind(number: usize) -> Kind {
    Kind {
        group: format!("operator{}.example.com", number % GROUP_COUNT),
        version: "v1".into(),
        resource: format!("widget{number}s"),
    }
}

fn crd(number: usize) -> Value {
    let sentences: Vec<&str> = PROSE.lines().flat_map(|line| line.split_inclusive(". ")).collect();
    let mut rng = StdRng::seed_from_u64(number as u64);
    let mut description = || -> String {
        (0..SENTENCES_PER_DESCRIPTION).filter_map(|_| sentences.choose(&mut rng).copied()).collect()
    };

    let mut sections = Map::new();
    for section in 0..SECTION_COUNTS[number % SECTION_COUNTS.len()] {
        let field = |index| {
            (format!("field{index}"), json!({"type": "string", "description": description()}))
        };
        let fields: Map<_, _> = (0..FIELDS_PER_SECTION).map(field).collect();

        let schema = json!({"type": "object", "description": description(), "properties": fields});
        sections.insert(format!("section{section}"), schema);
    }

    let Kind { group, version, resource } = custom_kind(number);
    let spec = json!({"type": "object", "properties": sections});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{resource}.{group}")},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"plural": resource, "kind": format!("Widget{number}")},
            "versions": [{
                "name": version, "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}},
            }],
        },
    })
}
