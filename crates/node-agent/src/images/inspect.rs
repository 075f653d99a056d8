//! Describes the image that a pod has mounted as a volume.

use std::path::PathBuf;

use anyhow::Context as _;
use oci::reference::{canonical_reference, repository_of};
use wire::apiserver::InspectImageReply;

use super::content;
use super::puller::ImagePuller;
use super::transfer::Source;
use crate::runtime::Runtime;

/// An image volume of a pod.
pub(crate) struct MountedImage {
    /// The image's name in the pod spec. A tag may have moved since.
    pub(crate) reference: String,
    pub(crate) id: String,
    /// Where the image is mounted on the node.
    pub(crate) root: PathBuf,
    pub(crate) pod_dir: PathBuf,
}

/// Returns all of the reply that does not come from the image's files.
pub(crate) async fn describe(
    runtime: &Runtime,
    image: &MountedImage,
) -> anyhow::Result<InspectImageReply> {
    // CRI's copy of the configuration lacks Docker's extensions.
    let json = Source::Local(runtime.channel().clone()).read_json(&image.id.parse()?).await?;
    let configuration: serde_json::Value = serde_json::from_slice(&json)?;
    let config = configuration.get("config").filter(|config| config.is_object());

    Ok(InspectImageReply {
        id: image.id.clone(),
        pinned_reference: pinned_reference(runtime, image).await?.unwrap_or_default(),
        config_json: config.map_or_else(|| "{}".to_owned(), ToString::to_string),
        ..InspectImageReply::default()
    })
}

async fn pinned_reference(
    runtime: &Runtime,
    image: &MountedImage,
) -> anyhow::Result<Option<String>> {
    let name = canonical_reference(&image.reference);
    if name.contains('@') {
        return Ok(Some(name));
    }

    let tag_digest = match ImagePuller::resolved_digest(&image.pod_dir, &image.reference) {
        Some(digest) => Some(digest),
        None => {
            let target = content::image_target(runtime.channel(), &name).await?;
            target.map(|target| target.digest.to_string())
        }
    };

    let known = runtime.image(&image.id).await?.context("the image has been removed")?;
    Ok(select_digest_name(&known.names, repository_of(&name), tag_digest.as_deref()).cloned())
}

/// Selects one of an image's `names` that has a digest in `repository`. Several indexes can contain
/// the same image, and a registry may keep only the one that has the tag.
fn select_digest_name<'a>(
    names: &'a [String],
    repository: &str,
    tag_digest: Option<&str>,
) -> Option<&'a String> {
    let prefix = format!("{repository}@");
    let candidates = names.iter().filter(|name| name.starts_with(&prefix));
    candidates.max_by_key(|name| name.strip_prefix(&prefix) == tag_digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinned_reference_has_the_repository_and_the_digest_of_the_tag() {
        let names = ["loaded:1", "web@new", "web@old", "web2@other"].map(String::from);

        for (repository, tag_digest, expected) in [
            ("web", "new", Some("web@new")),
            ("web2", "moved", Some("web2@other")),
            ("loaded", "new", None),
        ] {
            let name = select_digest_name(&names, repository, Some(tag_digest));
            assert_eq!(name.map(String::as_str), expected);
        }
    }
}
