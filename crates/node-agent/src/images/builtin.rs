//! The pause and demo images. Their static binaries are part of this crate (see `build.rs`), so a
//! node needs no registry and no other file to start pods.

use std::io::Read as _;

use flate2::bufread::GzDecoder;

use crate::images::import::DEMO_IMAGE;
use crate::runtime::containerd::PAUSE_IMAGE;

/// An image that consists of one embedded static binary.
#[derive(Debug, Clone, Copy)]
pub struct BuiltinImage<'a> {
    /// The image reference.
    pub name: &'a str,
    /// The file name of the binary in the image's root directory.
    pub entrypoint: &'static str,
    /// The statically linked ELF binary, in gzip format.
    pub compressed_binary: &'static [u8],
}

/// The sandbox image, which holds a pod's namespaces open.
pub static PAUSE: BuiltinImage<'static> = BuiltinImage {
    name: PAUSE_IMAGE,
    entrypoint: "pause",
    compressed_binary: include_bytes!(concat!(env!("OUT_DIR"), "/pause.gz")),
};

/// The web server that the examples and tests use.
pub static DEMO: BuiltinImage<'static> = BuiltinImage {
    name: DEMO_IMAGE,
    entrypoint: "demo",
    compressed_binary: include_bytes!(concat!(env!("OUT_DIR"), "/demo.gz")),
};

impl BuiltinImage<'_> {
    /// Decompresses the binary.
    ///
    /// # Errors
    /// If the embedded data is damaged.
    pub fn binary(&self) -> std::io::Result<Vec<u8>> {
        let mut binary = Vec::new();
        GzDecoder::new(self.compressed_binary).read_to_end(&mut binary)?;
        Ok(binary)
    }

    /// Imports the image into containerd, unless an identical image exists.
    ///
    /// # Errors
    /// If containerd returns an error.
    pub async fn import(&self, channel: &tonic::transport::Channel) -> anyhow::Result<()> {
        let archive = super::import::pack(self.name, &self.binary()?, self.entrypoint)?;
        super::import::import_if_changed(channel, &archive).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::import::pack;

    #[test]
    fn embedded_binaries_are_static() {
        for image in [PAUSE, DEMO] {
            pack(image.name, &image.binary().unwrap(), image.entrypoint).unwrap();
        }
    }
}
