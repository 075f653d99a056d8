//! The names that the kubelet's metrics use for volume types.

use k8s_openapi::api::core::v1::Volume;

/// Returns the name of the upstream volume plugin that handles `volume`.
///
/// The pod does not show the type of a claim's PersistentVolume, so all claims share one name.
pub(crate) fn plugin_name(volume: &Volume) -> &'static str {
    let is_claim = volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some();
    let plugins = [
        (is_claim, "persistent-volume-claim"),
        (volume.projected.is_some(), "kubernetes.io/projected"),
        (volume.config_map.is_some(), "kubernetes.io/configmap"),
        (volume.secret.is_some(), "kubernetes.io/secret"),
        (volume.downward_api.is_some(), "kubernetes.io/downward-api"),
        (volume.empty_dir.is_some(), "kubernetes.io/empty-dir"),
        (volume.host_path.is_some(), "kubernetes.io/host-path"),
        (volume.nfs.is_some(), "kubernetes.io/nfs"),
        (volume.csi.is_some(), "kubernetes.io/csi"),
        (volume.image.is_some(), "kubernetes.io/image"),
    ];

    plugins.into_iter().find_map(|(is_used, name)| is_used.then_some(name)).unwrap_or("unknown")
}
