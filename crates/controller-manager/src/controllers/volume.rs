//! Controllers for PersistentVolumes, PersistentVolumeClaims and VolumeAttachments.
//!
//! Upstream: `pkg/controller/volume`.

pub mod attach_detach;
pub mod ephemeral;
pub mod expand;
pub mod persistent_volume;
pub mod protection;
