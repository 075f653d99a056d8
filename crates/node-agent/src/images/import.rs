//! Image import without a registry: packs static binaries as OCI images and imports image archives
//! into containerd.
//!
//! Blobs are written under a containerd lease, so that they are not garbage collected before their
//! image exists. An image is unpacked before it gets its name.

use std::collections::HashMap;
use std::fs::File;
use std::io::Read;

use anyhow::{Context as _, ensure};
use futures::StreamExt as _;
use nix::sys::memfd::{MFdFlags, memfd_create};
use oci::Descriptor;
use oci::archive::{Archive, Blob, ImageRoot, LAYER_TYPE};
use oci::manifest::{MANIFEST_TYPE, host_architecture};
use oci::reference::normalize_reference;
use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::images::content::{self, with_lease};
use crate::images::transfer::{ImageContents, Source};
use crate::images::unpack;
use crate::runtime::containerd::snapshots::Snapshots;

/// The demo web server's image. Users' manifests name the tag, so it does not follow the release.
pub const DEMO_IMAGE: &str = "docker.io/ironclad/demo:0.1.0";

/// Builds an image called `name` that contains one static binary.
///
/// # Errors
/// If `binary` is not a statically linked ELF binary.
pub fn pack(name: &str, binary: &[u8], entrypoint: &str) -> anyhow::Result<Archive> {
    ensure!(binary.starts_with(b"\x7fELF"), "{name}: not an ELF binary");

    ensure!(
        !is_dynamically_linked(binary),
        "{name}: not static; build it with target-feature=+crt-static"
    );

    let layer = build_layer(entrypoint, binary).context("pack layer")?;
    let layer_digest = layer.digest()?;
    let config = json!({
        "architecture": host_architecture(),
        "os": "linux",
        "config": {
            "Entrypoint": [format!("/{entrypoint}")],
            "Env": ["PATH=/bin"],
            "WorkingDir": "/",
            "User": "65534:65534",
        },
        "rootfs": {"type": "layers", "diff_ids": [layer_digest]},
        "history": [{"created_by": "ironclad", "created": "1970-01-01T00:00:00Z"}],
    });

    let mut archive = Archive::default();
    let config = archive.add_blob(config.to_string().into_bytes());
    archive.blobs.insert(layer_digest.clone(), layer);

    let manifest = archive.build_manifest(&config, &[(layer_digest, LAYER_TYPE)]);
    let digest = archive.add_blob(manifest.to_string().into_bytes());
    let root = ImageRoot { media_type: MANIFEST_TYPE.to_owned(), digest };
    archive.roots.push((normalize_reference(name), root));

    Ok(archive)
}

/// Returns whether an ELF binary is dynamically linked, that is, has a `PT_INTERP` header.
fn is_dynamically_linked(binary: &[u8]) -> bool {
    let u16_at = |offset: usize| {
        binary.get(offset..offset + 2).map_or(0, |b| u16::from_le_bytes([b[0], b[1]]))
    };

    let u64_at = |offset: usize| {
        let bytes = binary.get(offset..offset + 8).and_then(|b| <[u8; 8]>::try_from(b).ok());
        usize::try_from(bytes.map_or(0, u64::from_le_bytes)).unwrap_or(0)
    };

    // Read `e_phoff`, `e_phentsize` and `e_phnum` from the ELF64 header. `PT_INTERP` is type 3.
    let headers_offset = u64_at(0x20);
    let header_size = usize::from(u16_at(0x36));
    let count = u16_at(0x38);
    (0..usize::from(count)).any(|i| u16_at(headers_offset.saturating_add(i * header_size)) == 3)
}

/// Builds the image's only layer in memory: the binary, the standard directories and a minimal user
/// database.
fn build_layer(entrypoint: &str, mut binary: &[u8]) -> std::io::Result<Blob> {
    let mut tar = tar::Builder::new(File::from(memfd_create("layer", MFdFlags::MFD_CLOEXEC)?));
    let mut append =
        |path: &str, kind: tar::EntryType, mode: u32, bytes: u64, body: &mut dyn Read| {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_mode(mode);
            header.set_size(bytes);
            header.set_mtime(0);

            tar.append_data(&mut header, path, body)
        };

    for (dir, mode) in
        [("dev/", 0o755), ("etc/", 0o755), ("proc/", 0o755), ("sys/", 0o755), ("tmp/", 0o1777)]
    {
        append(dir, tar::EntryType::Directory, mode, 0, &mut std::io::empty())?;
    }

    let passwd = "root:x:0:0:root:/:/sbin/nologin\nnobody:x:65534:65534:nobody:/:/sbin/nologin\n";
    for (path, text) in [("etc/passwd", passwd), ("etc/group", "root:x:0:\nnobody:x:65534:\n")] {
        append(path, tar::EntryType::Regular, 0o644, text.len() as u64, &mut text.as_bytes())?;
    }

    append(entrypoint, tar::EntryType::Regular, 0o755, binary.len() as u64, &mut binary)?;
    Blob::from_file(tar.into_inner()?)
}

/// Returns the `containerd.io/gc.ref` labels for the blobs that this blob references.
fn gc_labels(archive: &Archive, digest: &str) -> HashMap<String, String> {
    // Treat an unreadable blob as having no references. Writing it will report the error.
    let blob = archive.blobs.get(digest).and_then(|b| b.read_json().ok()).unwrap_or_default();
    let parsed: Value = serde_json::from_slice(&blob).unwrap_or(Value::Null);
    let mut labels = HashMap::new();

    let mut add_ref = |label: String, item: &Value| {
        if let Some(digest) = item["digest"].as_str().filter(|d| archive.blobs.contains_key(*d)) {
            labels.insert(format!("containerd.io/gc.ref.content.{label}"), digest.to_owned());
        }
    };
    add_ref("config".to_owned(), &parsed["config"]);

    for (i, layer) in parsed["layers"].as_array().into_iter().flatten().enumerate() {
        add_ref(format!("l.{i}"), layer);
    }
    for (i, manifest) in parsed["manifests"].as_array().into_iter().flatten().enumerate() {
        add_ref(format!("m.{i}"), manifest);
    }

    labels
}

/// Imports an archive, unless containerd has identical images under the same names.
pub(super) async fn import_if_changed(channel: &Channel, archive: &Archive) -> anyhow::Result<()> {
    for (name, root) in &archive.roots {
        let existing = content::image_target(channel, name).await?;
        if existing.is_none_or(|target| target.digest.as_str() != root.digest) {
            import(channel, archive).await?;
        }
    }

    Ok(())
}

/// Imports an archive and returns the names of its images.
///
/// # Errors
/// If an image is damaged or for another platform, or containerd returns an error.
pub async fn import(channel: &Channel, archive: &Archive) -> anyhow::Result<Vec<String>> {
    with_lease(channel, async |lease| write_images(channel, archive, lease).await).await?;
    Ok(archive.roots.iter().map(|(name, _)| name.clone()).collect())
}

async fn write_images(channel: &Channel, archive: &Archive, lease: &str) -> anyhow::Result<()> {
    // Write children before parents, because GC labels must refer to existing blobs.
    let rank = |digest: &str| {
        let labels = gc_labels(archive, digest);
        let index = labels.keys().any(|label| label.contains(".content.m."));
        (!labels.is_empty(), index)
    };

    let mut blobs = Vec::from_iter(&archive.blobs);
    blobs.sort_by_key(|(digest, _)| rank(digest));

    for (digest, blob) in blobs {
        let descriptor = Descriptor::new("", digest.parse()?, blob.size());
        let data = futures::stream::iter(blob.chunks()).map(|chunk| Ok(chunk?.into())).boxed();
        content::write(channel, lease, &descriptor, gc_labels(archive, digest), data).await?;
    }

    let snapshots = Snapshots::open(channel).await?;
    let source = Source::Local(channel.clone());
    for (name, root) in &archive.roots {
        let unpacked = async {
            let contents = ImageContents::read(&source, &archive.descriptor(root)?).await?;
            unpack::verify(&snapshots, &contents, lease).await
        };
        unpacked.await.with_context(|| format!("cannot unpack {name}"))?;
    }

    // If all layers were unpacked already, nothing has synced the names of the new blobs.
    snapshots.sync_files().await?;
    for (name, root) in &archive.roots {
        content::name_image(channel, lease, name, &archive.descriptor(root)?).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use oci::archive::GZIP_LAYER_TYPE;

    use super::*;

    fn fake_binary() -> Vec<u8> {
        let mut binary = vec![0; 64];
        binary[..4].copy_from_slice(b"\x7fELF");
        binary
    }

    #[test]
    fn oci_archive_round_trips() {
        let packed = pack("ironclad/demo:1", &fake_binary(), "demo").unwrap();
        let file = tempfile::tempfile().unwrap();
        packed.write(&file).unwrap();

        let read = Archive::open(file).unwrap();
        assert_eq!(read.roots, packed.roots);
        assert!(read.blobs.keys().eq(packed.blobs.keys()));

        for (read, packed) in read.blobs.values().zip(packed.blobs.values()) {
            assert_eq!(
                read.read_at(0, usize::MAX).unwrap(),
                packed.read_at(0, usize::MAX).unwrap()
            );
        }

        let labels = gc_labels(&read, &read.roots[0].1.digest);
        assert_eq!(labels.len(), 2, "config and one layer: {labels:?}");
    }

    fn docker_archive(layer: &[u8]) -> Archive {
        let file = tempfile::tempfile().unwrap();
        let mut tar = tar::Builder::new(&file);
        let manifest =
            json!([{"Config": "c.json", "RepoTags": ["a:1"], "Layers": ["l/layer.tar"]}])
                .to_string();

        for (path, body) in
            [("c.json", &b"{}"[..]), ("l/layer.tar", layer), ("manifest.json", manifest.as_bytes())]
        {
            let mut header = tar::Header::new_gnu();
            header.set_size(body.len() as u64);
            tar.append_data(&mut header, path, body).unwrap();
        }

        tar.into_inner().unwrap();
        Archive::open(file).unwrap()
    }

    #[test]
    fn docker_save_archive_is_read() {
        let read = docker_archive(b"x");
        assert_eq!(read.roots[0].0, "docker.io/library/a:1");
        assert_eq!(gc_labels(&read, &read.roots[0].1.digest).len(), 2);
        assert_eq!(read.blobs.len(), 3);
    }

    #[test]
    fn layer_of_a_docker_archive_gets_the_media_type_of_its_encoding() {
        for (layer, expected) in [(&b"x"[..], LAYER_TYPE), (b"\x1f\x8b\x08", GZIP_LAYER_TYPE)] {
            let read = docker_archive(layer);
            let manifest = read.blobs[&read.roots[0].1.digest].read_json().unwrap();
            let manifest: Value = serde_json::from_slice(&manifest).unwrap();
            assert_eq!(manifest["layers"][0]["mediaType"], expected);
        }
    }

    #[test]
    fn dynamic_binary_is_rejected() {
        let mut binary = fake_binary();
        binary.resize(200, 0);
        binary[0x20] = 64; // The offset of the program headers.
        binary[0x36] = 56;
        binary[0x38] = 1;
        binary[64] = 3;

        let error = pack("x", &binary, "x").unwrap_err();
        assert!(error.to_string().contains("not static"), "{error}");
    }
}
