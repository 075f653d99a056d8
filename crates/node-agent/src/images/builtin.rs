//! The pause and demo images. Their static binaries are part of this crate (see `build.rs`), so a
//! node needs no registry and no other file to start pods.

use crate::images::import::DEMO_IMAGE;
use crate::runtime::containerd::PAUSE_IMAGE;

/// An image that consists of one embedded static binary.
#[derive(Debug, Clone, Copy)]
pub struct BuiltinImage<'a> {
    /// The image reference.
    pub name: &'a str,
    /// The file name of the binary in the image's root directory.
    pub entrypoint: &'static str,
    /// The statically linked ELF binary.
    pub binary: &'static [u8],
}

/// The sandbox image, which holds a pod's namespaces open.
pub static PAUSE: BuiltinImage<'static> = BuiltinImage {
    name: PAUSE_IMAGE,
    entrypoint: "pause",
    binary: include_bytes!(concat!(env!("IMAGE_BINARIES_DIR"), "/ironclad-pause")),
};

/// The web server that the examples and tests use.
pub static DEMO: BuiltinImage<'static> = BuiltinImage {
    name: DEMO_IMAGE,
    entrypoint: "demo",
    binary: include_bytes!(concat!(env!("IMAGE_BINARIES_DIR"), "/ironclad-demo")),
};

impl BuiltinImage<'_> {
    /// Imports the image into containerd, unless an identical image exists.
    ///
    /// # Errors
    /// If containerd returns an error.
    pub async fn import(&self, channel: &tonic::transport::Channel) -> anyhow::Result<()> {
        let archive = super::import::pack(self.name, self.binary, self.entrypoint)?;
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
            pack(image.name, image.binary, image.entrypoint).unwrap();
        }
    }
}
