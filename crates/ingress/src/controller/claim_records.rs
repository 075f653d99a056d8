//! Stores the paths and ports that each namespace holds in a Secret of its own in `kube-system`. Tenants cannot write
//! there, all hosts that serve traffic can read it, and no namespace can crowd out another's record.

use std::collections::BTreeSet;
use std::sync::Arc;

use client::Cache;
use collect_btree::CollectBTree as _;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;
use well_known::ingress_nodes::NAMESPACE;

use super::shared_state;
use crate::inputs::secrets::is_for_workers;
use crate::routing::ownership::{Claim, Records};
use crate::writes::Write;

/// The namespace follows. 0.2.0 deletes unknown Secrets whose names start with `ironclad-ingress`.
const NAME_PREFIX: &str = "ironclad-routes-";
const DATA_KEY: &str = "claims.json";

/// Maximum size of one record, which must fit into a Secret. Further claims are only remembered
/// until the next restart.
const RECORD_BYTES_MAX: usize = 768 << 10;

/// Returns the records in the cache, with their namespaces.
fn stored(core: &Cache) -> impl Iterator<Item = (Arc<str>, Arc<Secret>)> {
    core.list::<Secret>().into_iter().filter(|secret| is_for_workers(secret)).filter_map(|secret| {
        let namespace = Arc::from(holder(&secret.metadata)?);
        Some((namespace, secret))
    })
}

/// Returns the namespace whose claims a record lists.
pub(super) fn holder(record: &ObjectMeta) -> Option<&str> {
    record.name.as_ref()?.strip_prefix(NAME_PREFIX)
}

fn parse(secret: &Secret) -> Option<BTreeSet<Claim>> {
    serde_json::from_slice(&secret.data.as_ref()?.get(DATA_KEY)?.0).ok()
}

pub(super) fn read(core: &Cache) -> Records {
    stored(core).filter_map(|(namespace, secret)| Some((namespace, parse(&secret)?))).collect_map()
}

/// Returns the writes after which the records say what is `held`.
pub(super) fn writes(core: &Cache, held: &Records) -> Vec<Write> {
    let obsolete = stored(core).filter(|(namespace, _)| !held.contains_key(namespace));
    let mut writes = Vec::from_iter(obsolete.map(|(_, secret)| Write::delete(&*secret)));

    for (namespace, claims) in held {
        let name = format!("{NAME_PREFIX}{namespace}");

        // During an upgrade, a host of 0.3.0 would add its entries for host names again.
        let mut current = core
            .get::<Secret>(NAMESPACE, &name)
            .and_then(|secret| parse(&secret))
            .unwrap_or_default();
        current.retain(|claim| !matches!(claim.words()[0], "host" | "former-host"));
        if current == *claims {
            continue;
        }

        let encoded = encode(claims);
        if encode(&current) != encoded {
            let data = [(DATA_KEY.to_owned(), ByteString(encoded))].into();
            let source = format!("the paths and ports of namespace {namespace}");
            writes.push(shared_state::apply(&name, &data, &source));
        }
    }
    writes
}

/// Paths sort last, and so are the first to be left out.
fn encode(claims: &BTreeSet<Claim>) -> Vec<u8> {
    let mut fitting = Vec::new();
    let mut bytes = 0;
    for claim in claims {
        let text = json!(claim).to_string();
        bytes += text.len() + ",".len();
        if bytes > RECORD_BYTES_MAX {
            break;
        }
        fitting.push(text);
    }
    format!("[{}]", fitting.join(",")).into_bytes()
}
