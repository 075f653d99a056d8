//! Unpacks the layers of an image, and verifies them against its configuration.
//!
//! All images on a node share an unpacked layer by its chain ID, and all names of one configuration
//! are one image to CRI. An image that lies about its layers would thus break the real one, or run
//! with another tenant's files. So the agent names an image only after [`verify`].

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use containerd_client::services::v1 as pb;
use containerd_client::services::v1::diff_client::DiffClient;
use containerd_client::services::v1::snapshots as snap;
use oci::{Descriptor, Digest};
use serde::Deserialize;
use serde::de::IgnoredAny;
use tonic::Code;

use crate::images::content::{self, with_lease, with_namespace_and_timeout};
use crate::images::transfer::{ImageContents, Source};
use crate::runtime::containerd::snapshots::{EXTRACT_PREFIX, Snapshots, allow, synced_labels};

/// How long containerd may take to unpack one layer.
const APPLY_TIMEOUT: Duration = Duration::from_secs(600);

/// containerd's label for a blob whose uncompressed digest has been verified.
const DIFF_ID_LABEL: &str = "containerd.io/uncompressed";

/// With a snapshotter's name, the label by which a configuration keeps its unpacked layers.
const GC_LABEL_PREFIX: &str = "containerd.io/gc.ref.snapshot";

const LAYER_TYPE_PREFIXES: [&str; 2] =
    ["application/vnd.oci.image.layer.", "application/vnd.docker.image.rootfs."];

#[derive(Deserialize)]
struct ImageConfig {
    rootfs: Option<RootFs>,
    #[serde(flatten)]
    other: BTreeMap<String, IgnoredAny>,
}

#[derive(Default, Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<Digest>>,
    #[serde(flatten)]
    other: BTreeMap<String, IgnoredAny>,
}

/// A layer as the image's configuration declares it.
#[derive(Debug)]
struct Layer {
    /// The digest of its uncompressed contents.
    diff_id: Digest,
    /// The name of its snapshot, which also identifies all layers below it.
    chain_id: String,
    /// The chain ID of the layer below. Empty for the first.
    parent: String,
}

/// Returns the layers that a configuration declares, unless containerd could read other ones.
fn parse_layers(config: &[u8]) -> anyhow::Result<Vec<Layer>> {
    let config: ImageConfig = serde_json::from_slice(config)?;
    let rootfs = config.rootfs.unwrap_or_default();

    // Go ignores the case of keys, by Unicode's rules.
    let is_lookalike = |key: &String| {
        !key.is_ascii() || ["rootfs", "diff_ids"].iter().any(|name| key.eq_ignore_ascii_case(name))
    };
    let mut other_keys = config.other.keys().chain(rootfs.other.keys());
    ensure!(!other_keys.any(is_lookalike), "its fields are ambiguous");

    let mut layers: Vec<Layer> = Vec::new();
    for diff_id in rootfs.diff_ids.unwrap_or_default() {
        let parent = top(&layers);
        let chain_id = if parent.is_empty() {
            diff_id.to_string()
        } else {
            Digest::of(format!("{parent} {diff_id}").as_bytes()).to_string()
        };
        layers.push(Layer { diff_id, chain_id, parent });
    }
    Ok(layers)
}

/// Returns the snapshot with all of `layers`, or containerd's empty name if there are none.
fn top(layers: &[Layer]) -> String {
    layers.last().map(|layer| layer.chain_id.clone()).unwrap_or_default()
}

async fn read_layers(snapshots: &Snapshots, id: &Digest) -> anyhow::Result<Vec<Layer>> {
    let config = Source::Local(snapshots.channel.clone()).read_json(id).await?;
    parse_layers(&config).context("invalid image configuration")
}

/// What to do about a layer that is already unpacked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Existing {
    /// Demand that the image's own blob has the same contents.
    Verify,
    /// Use it. A pull does not even download its blob.
    Reuse,
}

/// Unpacks an image whose blobs are in the content store, and proves that it has the layers that
/// its configuration declares. If it fails, only `lease` holds what was unpacked.
pub(super) async fn verify(
    snapshots: &Snapshots,
    contents: &ImageContents,
    lease: &str,
) -> anyhow::Result<()> {
    unpack(snapshots, &contents.id, contents.layers()?, Existing::Verify, lease).await
}

/// Makes sure that the layers of the image `id` are unpacked and synced, and returns the snapshot of
/// the top one. CRI would unpack missing layers too, but not sync them.
pub(crate) async fn ensure_unpacked(snapshots: &Snapshots, id: &Digest) -> anyhow::Result<String> {
    let top = top(&read_layers(snapshots, id).await?);
    if top.is_empty() || snapshots.has_durable(&top).await? {
        return Ok(top);
    }

    // Any pull can make the ID name another manifest, so the layers are verified against the ID.
    let contents = ImageContents::read_named(&snapshots.channel, id.as_str()).await?;
    with_lease(&snapshots.channel, async |lease| {
        unpack(snapshots, id, contents.layers()?, Existing::Reuse, lease).await
    })
    .await?;
    Ok(top)
}

async fn unpack(
    snapshots: &Snapshots,
    id: &Digest,
    blobs: &[Descriptor],
    existing: Existing,
    lease: &str,
) -> anyhow::Result<()> {
    let layers = read_layers(snapshots, id).await?;
    ensure!(
        layers.len() == blobs.len(),
        "the image's manifest and configuration have different numbers of layers"
    );

    for (layer, blob) in layers.iter().zip(blobs) {
        let is_trusted = existing == Existing::Reuse || is_verified(snapshots, layer, blob).await?;
        if !is_trusted || !snapshots.has_durable(&layer.chain_id).await? {
            let applied = apply(snapshots, layer, blob, lease).await;
            applied.with_context(|| format!("cannot unpack the layer {}", blob.digest))?;
        }
    }

    let label = format!("{GC_LABEL_PREFIX}.{}", snapshots.snapshotter);
    content::add_labels(&snapshots.channel, id, [(label, top(&layers))].into()).await
}

/// Returns whether `blob` is known to have the contents of `layer`.
async fn is_verified(
    snapshots: &Snapshots,
    layer: &Layer,
    blob: &Descriptor,
) -> anyhow::Result<bool> {
    let is_layer = LAYER_TYPE_PREFIXES.iter().any(|prefix| blob.media_type.starts_with(prefix));
    ensure!(is_layer, "{} does not have the media type of a layer", blob.digest);

    let labels = content::labels(&snapshots.channel, &blob.digest).await?;
    Ok(was_unpacked_as(&labels, layer))
}

/// A blob whose own digest is the diff ID proves nothing until it was unpacked. If it is the text
/// `PARENT DIFF_ID` and no archive, that digest is the chain ID of another image's layers.
fn was_unpacked_as(blob_labels: &HashMap<String, String>, layer: &Layer) -> bool {
    blob_labels.get(DIFF_ID_LABEL).is_some_and(|diff_id| diff_id == layer.diff_id.as_str())
}

/// Unpacks `blob`, and commits it as `layer` if it has those contents.
async fn apply(
    snapshots: &Snapshots,
    layer: &Layer,
    blob: &Descriptor,
    lease: &str,
) -> anyhow::Result<()> {
    let key = format!("{EXTRACT_PREFIX}{:016x} {}", rand::random::<u64>(), layer.chain_id);
    let prepare = snap::PrepareSnapshotRequest {
        snapshotter: snapshots.snapshotter.clone(),
        key: key.clone(),
        parent: layer.parent.clone(),
        labels: HashMap::new(),
    };
    let prepare = with_namespace_and_timeout(prepare, Some(lease));
    let mounts = snapshots.client().prepare(prepare).await?.into_inner().mounts;

    let diff = Some(content::to_containerd(blob)?);
    let apply = pb::ApplyRequest { diff, mounts, ..Default::default() };
    let mut apply = with_namespace_and_timeout(apply, Some(lease));
    apply.set_timeout(APPLY_TIMEOUT);
    let reply = DiffClient::new(snapshots.channel.clone()).apply(apply).await;
    let reply = reply.map_err(|status| anyhow::anyhow!("{}", status.message()))?;

    let actual = reply.into_inner().applied.unwrap_or_default().digest;
    let declared = &layer.diff_id;
    ensure!(actual == declared.as_str(), "its diff ID is {actual}, but the image says {declared}");
    let label = [(DIFF_ID_LABEL.to_owned(), actual)].into();
    content::add_labels(&snapshots.channel, &blob.digest, label).await?;

    snapshots.sync_files().await?;
    let commit = snap::CommitSnapshotRequest {
        snapshotter: snapshots.snapshotter.clone(),
        name: layer.chain_id.clone(),
        key,
        labels: synced_labels(),
    };
    let commit = with_namespace_and_timeout(commit, Some(lease));
    Ok(allow(Code::AlreadyExists, snapshots.client().commit(commit).await)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(fields: &str) -> anyhow::Result<Vec<Layer>> {
        let digests = format!(r#"["{}", "{}"]"#, Digest::of(b"a"), Digest::of(b"b"));
        parse_layers(format!("{{{}}}", fields.replace("IDS", &digests)).as_bytes())
    }

    #[test]
    fn chain_id_covers_parent_layers() {
        let layers = parse(r#""rootfs": {"diff_ids": IDS}"#).unwrap();

        assert_eq!(layers[0].chain_id, Digest::of(b"a").as_str());
        assert_eq!(layers[1].parent, layers[0].chain_id);
        let expected = "sha256:51c0c8ace48498d6f5fee6b0592cc06f2da0f3cbe09c5a34a97dce85c3889676";
        assert_eq!(top(&layers), expected);
    }

    #[test]
    fn blob_that_spells_a_chain_id_is_not_taken_for_those_layers() {
        let victim = parse(r#""rootfs": {"diff_ids": IDS}"#).unwrap();
        let blob = Digest::of(format!("{} {}", victim[0].diff_id, victim[1].diff_id).as_bytes());
        let forged = parse(&format!(r#""rootfs": {{"diff_ids": ["{blob}"]}}"#)).unwrap();
        assert_eq!(top(&forged), top(&victim));

        assert!(!was_unpacked_as(&HashMap::new(), &forged[0]));
        let labels = HashMap::from([(DIFF_ID_LABEL.to_owned(), victim[0].diff_id.to_string())]);
        assert!(was_unpacked_as(&labels, &victim[0]));
    }

    #[test]
    fn configuration_that_go_reads_differently_is_rejected() {
        for (fields, layers) in [
            (r#""os": "linux", "rootfs": {"type": "layers", "diff_ids": IDS}"#, Some(2)),
            (r#""rootfs": {"diff_ids": null}, "config": {"Labels": {"é": ""}}"#, Some(0)),
            (r#""rootfs": {}, "RootFS": {"diff_ids": IDS}"#, None),
            (r#""rootfs": {"diff_ids": IDS}, "rootfs": {}"#, None),
            (r#""rootfs": {"diff_ids": [], "Diff_IDs": IDS}"#, None),
            (r#""rootfſ": {"diff_ids": IDS}"#, None),
        ] {
            assert_eq!(parse(fields).ok().map(|parsed| parsed.len()), layers, "{fields}");
        }
    }
}
