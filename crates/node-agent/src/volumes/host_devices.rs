//! Turns hostPath mounts into devices that a container may open (`ironclad.io/devices`).

use std::path::{Path, PathBuf};

use well_known::annotations::DEVICES;

use crate::pod::options::OptionError;
use crate::pod::runtime_config::{ContainerRunSpec, Device, Mount};

/// Replaces the mounts at `paths` with devices. The runtime adds each device of a directory.
pub(crate) fn convert_mounts(
    config: &mut ContainerRunSpec,
    paths: &[PathBuf],
) -> Result<(), OptionError> {
    let is_listed = |mount: &mut Mount| paths.contains(&PathBuf::from(&mount.container_path));

    for mount in config.mounts.extract_if(.., is_listed) {
        let source = Path::new(&mount.host_path).canonicalize().ok();
        let Some(source) = source.filter(|source| source.starts_with("/dev")) else {
            return Err(OptionError::Item {
                option: DEVICES.name,
                item: mount.container_path,
                expected: "mounted from a device that exists below /dev on the node",
            });
        };

        config.devices.push(Device {
            host_path: source.display().to_string(),
            container_path: mount.container_path,
            permissions: if mount.read_only { "r" } else { "rwm" }.to_owned(),
        });
    }

    Ok(())
}
