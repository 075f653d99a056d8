//! Image import without a registry: packs static binaries as OCI images and imports image archives
//! into containerd.
//!
//! Blobs are written under a containerd lease, so that they are not garbage collected before their
//! image exists. An image is unpacked before it gets its name.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail, ensure};
use futures::StreamExt as _;
use nix::sys::memfd::{MFdFlags, memfd_create};
use oci::manifest::{INDEX_TYPE, MANIFEST_TYPE, MAX_MANIFEST_BYTES, host_architecture};
use oci::reference::normalize_reference;
use oci::{Descriptor, Digest, Digester};
use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::images::content::{self, with_lease};
use crate::images::transfer::{ImageContents, Source};
use crate::images::unpack;
use crate::runtime::containerd::snapshots::Snapshots;

/// Kept small, because the allocator retains its peak memory.
const CHUNK_BYTES: usize = 64 << 10;
const CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";
const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";
const GZIP_LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
const NAME_ANNOTATION: &str = "io.containerd.image.name";
const SHORT_NAME_ANNOTATION: &str = "org.opencontainers.image.ref.name";

/// The demo web server's image. Users' manifests name the tag, so it does not follow the release.
pub const DEMO_IMAGE: &str = "docker.io/ironclad/demo:0.1.0";

/// An image archive: blobs, and the image names that refer to them.
#[derive(Debug, Default)]
pub struct Archive {
    /// Blobs by digest (`sha256:…`).
    pub blobs: BTreeMap<String, Blob>,
    /// The image names, each with its manifest or index.
    pub roots: Vec<(String, ImageRoot)>,
}

/// The manifest or index that an image name refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageRoot {
    /// Media type of the blob.
    pub media_type: String,
    /// Digest of the blob.
    pub digest: String,
}

/// The contents of a blob, in memory or in a file. An archive may be larger than memory.
#[derive(Debug, Clone)]
pub enum Blob {
    /// Bytes in memory.
    Memory(Vec<u8>),
    /// A byte range of a file.
    FileRange(Arc<File>, Range<u64>),
}

impl Blob {
    fn from_file(file: File) -> std::io::Result<Self> {
        let bytes = file.metadata()?.len();
        Ok(Self::FileRange(Arc::new(file), 0..bytes))
    }

    /// Returns the size in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        match self {
            Self::Memory(bytes) => bytes.len() as u64,
            Self::FileRange(_, range) => range.end - range.start,
        }
    }

    /// Reads at most `max` bytes starting at `offset`.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn read_at(&self, offset: u64, max: usize) -> std::io::Result<Vec<u8>> {
        let remaining = usize::try_from(self.size().saturating_sub(offset)).unwrap_or(usize::MAX);
        let mut chunk = vec![0; remaining.min(max)];
        match self {
            Self::Memory(bytes) => {
                let start = usize::try_from(offset).unwrap_or(usize::MAX).min(bytes.len());
                chunk.copy_from_slice(&bytes[start..start + remaining.min(max)]);
            }
            Self::FileRange(file, range) => file.read_exact_at(&mut chunk, range.start + offset)?,
        }

        Ok(chunk)
    }

    /// Reads a JSON blob in full. Returns no bytes if the blob is not JSON or is too large.
    fn read_json(&self) -> std::io::Result<Vec<u8>> {
        let json = matches!(self.read_at(0, 64)?.trim_ascii_start(), [b'{' | b'[', ..]);
        if !json || self.size() > MAX_MANIFEST_BYTES as u64 {
            Ok(Vec::new())
        } else {
            self.read_at(0, usize::MAX)
        }
    }

    /// Reads the blob in parts, because it may be larger than memory.
    pub fn chunks(&self) -> impl Iterator<Item = std::io::Result<Vec<u8>>> + Send + use<> {
        let blob = self.clone();
        (0..self.size()).step_by(CHUNK_BYTES).map(move |offset| blob.read_at(offset, CHUNK_BYTES))
    }

    fn digest(&self) -> std::io::Result<String> {
        let mut digester = Digester::default();
        for chunk in self.chunks() {
            digester.update(&chunk?);
        }
        Ok(digester.finish().to_string())
    }
}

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

    let manifest = build_manifest(&archive, &config, &[(layer_digest, LAYER_TYPE)]);
    let digest = archive.add_blob(manifest.to_string().into_bytes());
    let root = ImageRoot { media_type: MANIFEST_TYPE.to_owned(), digest };
    archive.roots.push((normalize_reference(name), root));

    Ok(archive)
}

fn build_manifest(archive: &Archive, config: &str, layers: &[(String, &str)]) -> Value {
    let describe = |digest: &str, media_type: &str| {
        let size = archive.blobs.get(digest).map_or(0, Blob::size);
        json!({"mediaType": media_type, "digest": digest, "size": size})
    };

    json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": describe(config, CONFIG_TYPE),
        "layers": layers.iter().map(|(digest, kind)| describe(digest, kind)).collect::<Vec<_>>(),
    })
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

impl Archive {
    fn add_blob(&mut self, blob: Vec<u8>) -> String {
        let digest = Digest::of(&blob).to_string();
        self.blobs.insert(digest.clone(), Blob::Memory(blob));
        digest
    }

    /// Describes the manifest or index of an image.
    ///
    /// # Errors
    /// If the archive lacks it.
    pub fn descriptor(&self, root: &ImageRoot) -> anyhow::Result<Descriptor> {
        let blob = self.blobs.get(&root.digest).context("the archive lacks the manifest")?;
        Ok(Descriptor::new(&root.media_type, root.digest.parse()?, blob.size()))
    }

    /// Reads an OCI layout or `docker save` archive. The blobs stay in the file.
    ///
    /// # Errors
    /// If the format is not recognized or a blob does not match its digest.
    pub fn open(file: File) -> anyhow::Result<Self> {
        let file = Arc::new(file);
        let mut archive = Self::default();
        let mut files = HashMap::new();
        let mut links = Vec::new();
        let mut reader = file.as_ref();
        reader.seek(SeekFrom::Start(0)).context("cannot read archive")?;

        for entry in tar::Archive::new(reader).entries_with_seek().context("cannot read archive")? {
            // Drop the tar library's error, which quotes raw bytes.
            let entry = entry.map_err(|_| anyhow!("this is no tar archive, or a damaged one"))?;
            let path = entry.path().context("cannot read archive")?.to_string_lossy().into_owned();
            let path = path.trim_start_matches("./").to_owned();
            let start = entry.raw_file_position();

            if entry.header().entry_type().is_file() {
                files.insert(path, Blob::FileRange(file.clone(), start..start + entry.size()));
            } else if let Ok(Some(target)) = entry.link_name() {
                links.push((path, target.to_string_lossy().trim_start_matches("../").to_owned()));
            }
        }

        // `docker save` writes a layer that occurs twice as a symlink.
        for (path, target) in links {
            files.extend(files.get(&target).cloned().map(|blob| (path, blob)));
        }

        for (path, blob) in &files {
            let Some(hex) = path.strip_prefix("blobs/sha256/") else { continue };
            let digest =
                blob.digest().with_context(|| format!("cannot read {path} in the archive"))?;
            ensure!(digest == format!("sha256:{hex}"), "archive: {path} is damaged");
            archive.blobs.insert(digest, blob.clone());
        }

        if files.contains_key("index.json") {
            archive.read_oci_index(&files)?;
        } else if files.contains_key("manifest.json") {
            archive.read_docker_manifest(&files)?;
        } else {
            bail!("archive: neither index.json nor manifest.json in it");
        }

        Ok(archive)
    }

    fn read_oci_index(&mut self, files: &HashMap<String, Blob>) -> anyhow::Result<()> {
        let index: Value = serde_json::from_slice(&files["index.json"].read_json()?)
            .context("archive: index.json")?;
        for item in index["manifests"].as_array().into_iter().flatten() {
            let annotations = &item["annotations"];
            let name = annotations[NAME_ANNOTATION]
                .as_str()
                .or(annotations[SHORT_NAME_ANNOTATION].as_str());
            let Some(name) = name else { continue };
            let digest = item["digest"].as_str().unwrap_or_default().to_owned();
            ensure!(self.blobs.contains_key(&digest), "archive: {name} lacks its manifest");

            let media_type = item["mediaType"].as_str().unwrap_or(MANIFEST_TYPE).to_owned();
            self.roots.push((normalize_reference(name), ImageRoot { media_type, digest }));
        }

        ensure!(!self.roots.is_empty(), "archive: no image in it has a name");
        Ok(())
    }

    fn read_docker_manifest(&mut self, files: &HashMap<String, Blob>) -> anyhow::Result<()> {
        let items: Value = serde_json::from_slice(&files["manifest.json"].read_json()?)
            .context("archive: manifest.json")?;
        for item in items.as_array().into_iter().flatten() {
            let mut add_file = |path: &Value| -> anyhow::Result<String> {
                let path = path.as_str().unwrap_or_default();
                let missing = || format!("archive: {path} is missing");
                let blob = files.get(path).with_context(missing)?;
                let digest = blob.digest().with_context(|| format!("cannot read {path}"))?;
                self.blobs.insert(digest.clone(), blob.clone());

                Ok(digest)
            };

            let config = add_file(&item["Config"])?;
            let layers = item["Layers"].as_array().into_iter().flatten();
            let digests = layers.map(add_file).collect::<anyhow::Result<Vec<_>>>()?;

            let mut layers = Vec::new();
            for digest in digests {
                // Docker writes plain layers, and crane compressed ones.
                let is_gzip = self.blobs[&digest].read_at(0, 2)? == b"\x1f\x8b";
                layers.push((digest, if is_gzip { GZIP_LAYER_TYPE } else { LAYER_TYPE }));
            }

            let manifest = build_manifest(self, &config, &layers);
            let digest = self.add_blob(manifest.to_string().into_bytes());

            for name in item["RepoTags"].as_array().into_iter().flatten() {
                let media_type = MANIFEST_TYPE.to_owned();
                let root = ImageRoot { media_type, digest: digest.clone() };
                self.roots.push((normalize_reference(name.as_str().unwrap_or_default()), root));
            }
        }

        ensure!(!self.roots.is_empty(), "archive: no image in it has a name");
        Ok(())
    }

    /// Writes the archive as an OCI layout.
    ///
    /// # Errors
    /// If a blob cannot be read or `out` cannot be written.
    pub fn write(&self, out: impl std::io::Write) -> std::io::Result<()> {
        let manifests: Vec<Value> = self
            .roots
            .iter()
            .map(|(name, root)| {
                json!({
                    "mediaType": root.media_type,
                    "digest": root.digest,
                    "size": self.blobs.get(&root.digest).map_or(0, Blob::size),
                    "annotations": {(NAME_ANNOTATION): name},
                })
            })
            .collect();

        let index = json!({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests});
        let layout = json!({"imageLayoutVersion": "1.0.0"});
        let mut files = vec![
            ("oci-layout".to_owned(), layout.to_string().into_bytes()),
            ("index.json".to_owned(), index.to_string().into_bytes()),
        ];

        for (digest, blob) in &self.blobs {
            let path = format!("blobs/{}", digest.replacen(':', "/", 1));
            files.push((path, blob.read_at(0, usize::MAX)?));
        }

        let mut tar = tar::Builder::new(out);
        for (path, body) in files {
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o644);
            header.set_size(body.len() as u64);
            header.set_mtime(0);
            tar.append_data(&mut header, path, body.as_slice())?;
        }

        tar.into_inner().map(drop)
    }

    /// Returns the `containerd.io/gc.ref` labels for the blobs that this blob references.
    fn gc_labels(&self, digest: &str) -> HashMap<String, String> {
        // Treat an unreadable blob as having no references. Writing it will report the error.
        let blob = self.blobs.get(digest).and_then(|b| b.read_json().ok()).unwrap_or_default();
        let parsed: Value = serde_json::from_slice(&blob).unwrap_or(Value::Null);
        let mut labels = HashMap::new();

        let mut add_ref = |label: String, item: &Value| {
            if let Some(digest) = item["digest"].as_str().filter(|d| self.blobs.contains_key(*d)) {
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
        let labels = archive.gc_labels(digest);
        let index = labels.keys().any(|label| label.contains(".content.m."));
        (!labels.is_empty(), index)
    };

    let mut blobs = Vec::from_iter(&archive.blobs);
    blobs.sort_by_key(|(digest, _)| rank(digest));

    for (digest, blob) in blobs {
        let descriptor = Descriptor::new("", digest.parse()?, blob.size());
        let data = futures::stream::iter(blob.chunks()).map(|chunk| Ok(chunk?.into())).boxed();
        content::write(channel, lease, &descriptor, archive.gc_labels(digest), data).await?;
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

        let labels = read.gc_labels(&read.roots[0].1.digest);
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
        assert_eq!(read.gc_labels(&read.roots[0].1.digest).len(), 2);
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
