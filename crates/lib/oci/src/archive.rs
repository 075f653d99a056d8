//! Image archives: OCI layouts in a tar file, and the output of `docker save`.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail, ensure};
use serde_json::{Value, json};

use crate::digest::{Digest, Digester};
use crate::manifest::{Descriptor, INDEX_TYPE, MANIFEST_TYPE, MAX_MANIFEST_BYTES};
use crate::reference::normalize_reference;

/// Kept small, because the allocator retains its peak memory.
const CHUNK_BYTES: usize = 64 << 10;
const CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";
/// The media type of an uncompressed layer.
pub const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";
/// The media type of a layer that is compressed with gzip.
pub const GZIP_LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
const NAME_ANNOTATION: &str = "io.containerd.image.name";
const SHORT_NAME_ANNOTATION: &str = "org.opencontainers.image.ref.name";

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
    /// Returns the whole file as a blob.
    ///
    /// # Errors
    /// If its size cannot be read.
    pub fn from_file(file: File) -> std::io::Result<Self> {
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
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn read_json(&self) -> std::io::Result<Vec<u8>> {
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

    /// Computes the SHA-256 digest.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn digest(&self) -> std::io::Result<String> {
        let mut digester = Digester::default();
        for chunk in self.chunks() {
            digester.update(&chunk?);
        }
        Ok(digester.finish().to_string())
    }
}

impl Archive {
    /// Returns the manifest for a configuration and layers that are among the blobs. Each layer is
    /// a digest and a media type.
    #[must_use]
    pub fn build_manifest(&self, config: &str, layers: &[(String, &str)]) -> Value {
        let describe = |digest: &str, media_type: &str| {
            let size = self.blobs.get(digest).map_or(0, Blob::size);
            json!({"mediaType": media_type, "digest": digest, "size": size})
        };

        json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": describe(config, CONFIG_TYPE),
            "layers": layers.iter().map(|(digest, kind)| describe(digest, kind)).collect::<Vec<_>>(),
        })
    }

    /// Adds a blob, and returns its digest.
    pub fn add_blob(&mut self, blob: Vec<u8>) -> String {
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

            let manifest = self.build_manifest(&config, &layers);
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
}
