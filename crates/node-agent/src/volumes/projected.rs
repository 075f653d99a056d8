//! Computes the contents of configMap, secret, downwardAPI and projected volumes. This module is
//! pure; the caller fetches tokens.
//!
//! Upstream: `pkg/volume/projected`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use collect_btree::CollectBTree as _;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{
    ClusterTrustBundleProjection, ConfigMap, DownwardAPIVolumeFile, KeyToPath, Pod,
    PodCertificateProjection, Secret, ServiceAccountTokenProjection, Volume, VolumeProjection,
};

use super::atomic_writer::{FileProjection, Payload};
use super::error::VolumeError;
use super::quota::{ProjectionQuota, file_bytes};
use crate::pod::env::{EnvError, EnvSources, field_ref_value, resource_field_value};
use crate::pod::limits::SetupError;
use crate::pod::node_info::NodeInfo;
use crate::pod::resources::pod_limits;
use crate::pod::{containers, namespace};

const DEFAULT_MODE: i32 = 0o644;
const TOKEN_MODE: u32 = 0o600;

/// What has to be set up on the host for a volume.
#[derive(Debug, PartialEq, Eq)]
pub enum VolumeContent<'a> {
    /// An emptyDir volume.
    EmptyDir {
        /// The storage medium.
        medium: Medium,
        /// The size limit in bytes, if any.
        bytes: Option<i64>,
    },
    /// Files projected from API objects.
    Files(Payload<'a>),
    /// A hostPath volume.
    HostPath {
        /// The path on the host.
        path: String,
        /// The hostPath `type`, or empty for no check.
        path_type: String,
    },
    /// A local PersistentVolume.
    Local {
        /// The directory on the host.
        path: String,
    },
}

/// The storage medium of an emptyDir.
#[derive(Debug, PartialEq, Eq)]
pub enum Medium {
    /// The node's disk.
    Disk,
    /// A tmpfs.
    Memory,
    /// Huge pages of this size, such as `2Mi`.
    HugePages(String),
}

/// The tokens and trust bundles fetched for a volume, by path.
pub type FetchedProjections = BTreeMap<String, Vec<u8>>;

/// Returns the service account token projections of a volume.
#[must_use]
pub fn token_projections(volume: &Volume) -> Vec<&ServiceAccountTokenProjection> {
    let sources = volume.projected.iter().flat_map(|p| p.sources.iter().flatten());
    sources.filter_map(|source| source.service_account_token.as_ref()).collect()
}

/// Returns the ClusterTrustBundle projections of a volume.
pub fn trust_bundle_projections(
    volume: &Volume,
) -> impl Iterator<Item = &ClusterTrustBundleProjection> {
    let sources = volume.projected.iter().flat_map(|p| p.sources.iter().flatten());
    sources.filter_map(|source| source.cluster_trust_bundle.as_ref())
}

/// Returns the certificate projections of a volume.
pub fn certificate_projections(volume: &Volume) -> impl Iterator<Item = &PodCertificateProjection> {
    let sources = volume.projected.iter().flat_map(|p| p.sources.iter().flatten());
    sources.filter_map(|source| source.pod_certificate.as_ref())
}

/// Resolves a volume to its contents or host path.
///
/// # Errors
/// If a referenced object or key is missing (with the kubelet's message), the volume type is not
/// supported, or the files exceed `quota`.
pub fn resolve_volume<'a>(
    pod: &Pod,
    volume: &Volume,
    node: &NodeInfo,
    sources: &'a EnvSources,
    projections: &FetchedProjections,
    quota: &mut ProjectionQuota,
) -> Result<VolumeContent<'a>, SetupError> {
    let projector = Projector { pod, node, sources, projections };
    let mut files = PayloadBuilder::new(&volume.name, quota);
    if let Some(v) = &volume.empty_dir {
        let limit = v.size_limit.as_ref();
        let bytes = limit
            .and_then(|q| apimachinery::quantity::Quantity::parse(&q.0).ok())
            .map(|q| q.value());

        let medium = match v.medium.as_deref().unwrap_or_default() {
            "Memory" => Medium::Memory,
            pages if pages.starts_with("HugePages") => Medium::HugePages(page_size(pod, pages)?),
            _ => Medium::Disk,
        };

        // A tmpfs counts towards the pod's memory, so cap it at the pod's limit and node
        // allocatable.
        let memory_caps = pod.spec.as_ref().map_or(0, |spec| pod_limits(spec).memory_bytes);
        let memory_caps = [Some(memory_caps), Some(node.allocatable[1])].into_iter();
        let memory_caps = memory_caps.filter(|_| medium == Medium::Memory);
        let size_limit = memory_caps.chain([bytes]).flatten().filter(|bytes| *bytes > 0).min();
        return Ok(VolumeContent::EmptyDir { medium, bytes: size_limit });
    }

    if let Some(v) = &volume.host_path {
        return Ok(VolumeContent::HostPath {
            path: v.path.clone(),
            path_type: v.type_.clone().unwrap_or_default(),
        });
    }

    if let Some(v) = &volume.config_map {
        let mode = v.default_mode.unwrap_or(DEFAULT_MODE);
        projector.project_keys(
            SourceKind::ConfigMap,
            &v.name,
            v.items.as_deref(),
            mode,
            v.optional,
            &mut files,
        )?;
    } else if let Some(v) = &volume.secret {
        let name = v.secret_name.as_deref().unwrap_or_default();
        let mode = v.default_mode.unwrap_or(DEFAULT_MODE);
        projector.project_keys(
            SourceKind::Secret,
            name,
            v.items.as_deref(),
            mode,
            v.optional,
            &mut files,
        )?;
    } else if let Some(v) = &volume.downward_api {
        let items = v.items.as_deref().unwrap_or_default();
        projector.project_downward_api(
            items,
            v.default_mode.unwrap_or(DEFAULT_MODE),
            &mut files,
        )?;
    } else if let Some(v) = &volume.projected {
        let mode = v.default_mode.unwrap_or(DEFAULT_MODE);
        for source in v.sources.iter().flatten() {
            projector.project_source(source, mode, &mut files)?;
        }
    } else {
        return Err("this volume type is not supported by this node".to_owned().into());
    }

    Ok(VolumeContent::Files(files.finish()))
}

/// Collects the files of one volume, and stops as soon as they exceed the pod's quota.
struct PayloadBuilder<'a, 'q> {
    volume: &'q str,
    quota: &'q mut ProjectionQuota,
    files: Payload<'a>,
    available_bytes: usize,
    /// Includes files that were replaced since, which bounds the work as well as the size.
    used_bytes: usize,
}

impl<'a, 'q> PayloadBuilder<'a, 'q> {
    fn new(volume: &'q str, quota: &'q mut ProjectionQuota) -> Self {
        let available_bytes = quota.available_bytes(volume);
        Self { volume, quota, files: Payload::new(), available_bytes, used_bytes: 0 }
    }

    fn insert(&mut self, path: &str, file: FileProjection<'a>) -> Result<(), SetupError> {
        self.used_bytes += file_bytes(path, file.data.len());
        if self.used_bytes > self.available_bytes {
            return Err(self.quota.reject(self.volume).into());
        }

        self.files.insert(path.to_owned(), file);
        Ok(())
    }

    fn finish(self) -> Payload<'a> {
        self.quota.record(self.volume, self.used_bytes);
        self.files
    }
}

/// Returns the page size for a medium such as `HugePages-2Mi`. The pod must request pages of that
/// size.
fn page_size(pod: &Pod, medium: &str) -> Result<String, VolumeError> {
    let spec = pod.spec.clone().unwrap_or_default();
    let container_resources = containers(&spec).map(|(_, c)| c.resources.as_ref());
    let lists = container_resources
        .chain([spec.resources.as_ref()])
        .flatten()
        .flat_map(|r| r.requests.iter());

    let requested_sizes: BTreeSet<&str> = lists
        .flat_map(|list| list.keys())
        .filter_map(|n| n.strip_prefix("hugepages-"))
        .collect_set();
    let medium_size = medium.strip_prefix("HugePages-");
    let mut matching = requested_sizes
        .into_iter()
        .filter(|size| medium_size.is_none_or(|medium_size| medium_size == *size));

    match (matching.next(), matching.next()) {
        (Some(size), None) => Ok(size.to_owned()),
        (None, _) => Err(VolumeError::NoHugePages(medium.to_owned())),
        _ => Err(VolumeError::AmbiguousHugePages(medium.to_owned())),
    }
}

/// The kind of object whose keys are projected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SourceKind {
    ConfigMap,
    Secret,
}

struct Projector<'a, 'p> {
    pod: &'p Pod,
    node: &'p NodeInfo,
    sources: &'a EnvSources,
    projections: &'p FetchedProjections,
}

impl<'a> Projector<'a, '_> {
    /// Projects the keys of a ConfigMap or a Secret.
    fn project_keys(
        &self,
        source: SourceKind,
        name: &str,
        items: Option<&[KeyToPath]>,
        mode: i32,
        optional: Option<bool>,
        files: &mut PayloadBuilder<'a, '_>,
    ) -> Result<(), SetupError> {
        let (data, kind, missing_key_message) = if source == SourceKind::Secret {
            let data = self.sources.secrets.get(name).map(|secret| KeyValueSource::Secret(secret));
            (data, "secret", "references non-existent secret key")
        } else {
            let data = self.sources.config_maps.get(name).map(|map| KeyValueSource::ConfigMap(map));
            (data, "configmap", "configmap references non-existent config key")
        };

        let optional = optional == Some(true);
        let Some(data) = data else {
            return if optional {
                Ok(())
            } else {
                Err(format!("{kind} {name:?} not found").into())
            };
        };

        project_items(
            data,
            items,
            mode,
            optional,
            |key| format!("{missing_key_message}: {key}"),
            files,
        )
    }

    fn project_downward_api(
        &self,
        items: &[DownwardAPIVolumeFile],
        mode: i32,
        files: &mut PayloadBuilder<'a, '_>,
    ) -> Result<(), SetupError> {
        for item in items {
            let text = if let Some(r) = &item.field_ref {
                field_ref_value(self.pod, &r.field_path, self.node, &self.sources.pod_ips)
                    .ok_or_else(|| EnvError::UnsupportedFieldPath(r.field_path.clone()))?
            } else if let Some(r) = &item.resource_field_ref {
                let container = self.pod.spec.iter().flat_map(containers).map(|(_, c)| c).next();
                container
                    .and_then(|container| resource_field_value(self.pod, container, r, self.node))
                    .ok_or_else(|| EnvError::UnsupportedResource(r.resource.clone()))?
            } else {
                String::new()
            };

            files
                .insert(&item.path, projected_file(text.into_bytes(), item.mode.unwrap_or(mode)))?;
        }

        Ok(())
    }

    fn project_source(
        &self,
        source: &VolumeProjection,
        mode: i32,
        files: &mut PayloadBuilder<'a, '_>,
    ) -> Result<(), SetupError> {
        if let Some(v) = &source.config_map {
            self.project_keys(
                SourceKind::ConfigMap,
                &v.name,
                v.items.as_deref(),
                mode,
                v.optional,
                files,
            )?;
        }
        if let Some(v) = &source.secret {
            self.project_keys(
                SourceKind::Secret,
                &v.name,
                v.items.as_deref(),
                mode,
                v.optional,
                files,
            )?;
        }
        if let Some(v) = &source.downward_api {
            self.project_downward_api(v.items.as_deref().unwrap_or_default(), mode, files)?;
        }

        let certificate_paths = source.pod_certificate.iter().flat_map(|v| {
            [&v.credential_bundle_path, &v.key_path, &v.certificate_chain_path]
                .into_iter()
                .flatten()
        });
        for path in source.service_account_token.iter().map(|v| &v.path).chain(certificate_paths) {
            let credential = self.projections.get(path);
            let credential =
                credential.ok_or_else(|| format!("no token for {}", namespace(self.pod)))?;
            let mut file = projected_file(credential.clone(), mode);

            // Make it readable only by the pod's `fsGroup` or its single user.
            let user = common_run_as_user(self.pod);
            if user.is_some() || fs_group(self.pod).is_some() {
                (file.mode, file.owner) = (TOKEN_MODE, user);
            }

            files.insert(path, file)?;
        }

        if let Some(v) = &source.cluster_trust_bundle
            && let Some(certificates) = self.projections.get(&v.path)
        {
            files.insert(&v.path, projected_file(certificates.clone(), mode))?;
        }

        Ok(())
    }
}

/// Returns the pod's `fsGroup`.
#[must_use]
pub fn fs_group(pod: &Pod) -> Option<u32> {
    let context = pod.spec.as_ref()?.security_context.as_ref()?;
    context.fs_group.and_then(|group| u32::try_from(group).ok())
}

/// Returns the UID that all containers run as, if they share one.
fn common_run_as_user(pod: &Pod) -> Option<u32> {
    let spec = pod.spec.as_ref()?;
    let pod_user = spec.security_context.as_ref().and_then(|c| c.run_as_user);
    let users = containers(spec).map(|(_, c)| {
        c.security_context.as_ref().and_then(|container| container.run_as_user).or(pod_user)
    });
    let mut users: Vec<Option<i64>> = users.collect();

    users.dedup();
    match users.as_slice() {
        [Some(user)] => u32::try_from(*user).ok(),
        _ => None,
    }
}

/// The keys and values of a ConfigMap or a Secret.
#[derive(Clone, Copy)]
enum KeyValueSource<'a> {
    ConfigMap(&'a ConfigMap),
    Secret(&'a Secret),
}

impl<'a> KeyValueSource<'a> {
    fn text(self) -> Option<&'a BTreeMap<String, String>> {
        match self {
            Self::ConfigMap(map) => map.data.as_ref(),
            Self::Secret(_) => None,
        }
    }

    fn binary(self) -> Option<&'a BTreeMap<String, ByteString>> {
        match self {
            Self::ConfigMap(map) => map.binary_data.as_ref(),
            Self::Secret(secret) => secret.data.as_ref(),
        }
    }

    fn get(self, key: &str) -> Option<&'a [u8]> {
        let binary = self.binary().and_then(|data| data.get(key)).map(|value| value.0.as_slice());
        binary.or_else(|| Some(self.text()?.get(key)?.as_bytes()))
    }

    fn entries(self) -> impl Iterator<Item = (&'a String, &'a [u8])> {
        let text = self.text().into_iter().flatten().map(|(key, value)| (key, value.as_bytes()));
        let binary = self.binary().into_iter().flatten();
        text.chain(binary.map(|(key, value)| (key, value.0.as_slice())))
    }
}

/// Projects the keys that `items` selects, or all keys if it is empty. `missing_key_error` words
/// the error for an absent key.
fn project_items<'a>(
    data: KeyValueSource<'a>,
    items: Option<&[KeyToPath]>,
    mode: i32,
    optional: bool,
    missing_key_error: impl Fn(&str) -> String,
    files: &mut PayloadBuilder<'a, '_>,
) -> Result<(), SetupError> {
    let Some(items) = items.filter(|items| !items.is_empty()) else {
        return data
            .entries()
            .try_for_each(|(key, value)| files.insert(key, projected_file(value, mode)));
    };

    for item in items {
        match data.get(&item.key) {
            Some(value) => {
                files.insert(&item.path, projected_file(value, item.mode.unwrap_or(mode)))?
            }
            None if optional => {}
            None => return Err(missing_key_error(&item.key).into()),
        }
    }

    Ok(())
}

fn projected_file<'a>(data: impl Into<Cow<'a, [u8]>>, mode: i32) -> FileProjection<'a> {
    FileProjection {
        data: data.into(),
        mode: u32::try_from(mode).unwrap_or(0o644) & 0o777,
        owner: None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn resolve(volume: Value) -> Result<VolumeContent<'static>, String> {
        let pod: Pod = client::json::from_value(json!({
            "metadata": {"name": "web", "namespace": "d", "labels": {"a": "b"}},
            "spec": {"containers": [{"name": "c"}], "securityContext": {"runAsUser": 7}},
        }))
        .unwrap();

        let map = json!({"data": {"k": "v", "l": "w"}, "binaryData": {"b": "AAE="}});
        let sources = EnvSources {
            config_maps: [("cm".to_owned(), client::json::from_value(map).unwrap())].into(),
            ..EnvSources::default()
        };

        let volume: Volume = client::json::from_value(volume).unwrap();
        let tokens = [("token".to_owned(), b"t".to_vec())].into();
        let sources = Box::leak(Box::new(sources));

        resolve_volume(
            &pod,
            &volume,
            &NodeInfo::default(),
            sources,
            &tokens,
            &mut ProjectionQuota::new(0),
        )
        .map_err(|error| error.to_string())
    }

    fn describe_files(volume: Value) -> Vec<String> {
        let Ok(VolumeContent::Files(files)) = resolve(volume) else {
            panic!("expected projected files")
        };

        let show = |(path, f): (&String, &FileProjection)| {
            format!("{path} {:o} {:?} {}", f.mode, f.owner, String::from_utf8_lossy(&f.data))
        };
        files.iter().map(show).collect()
    }

    #[test]
    fn config_map_projects_all_keys_or_listed_items() {
        let all_keys = describe_files(json!({"name": "v", "configMap": {"name": "cm"}}));
        assert_eq!(all_keys, ["b 644 None \u{0}\u{1}", "k 644 None v", "l 644 None w"]);

        let items = json!([{"key": "k", "path": "x/y", "mode": 0o400}]);
        let some =
            describe_files(json!({"name": "v", "configMap": {"name": "cm", "items": items}}));
        assert_eq!(some, ["x/y 400 None v"]);
    }

    #[test]
    fn missing_reference_fails_unless_optional() {
        let missing = json!({"name": "v", "configMap": {"name": "no"}});
        assert_eq!(resolve(missing), Err("configmap \"no\" not found".to_owned()));
        assert!(
            describe_files(json!({"name": "v", "configMap": {"name": "no", "optional": true}}))
                .is_empty()
        );

        let items = json!([{"key": "no", "path": "x"}]);
        let key = resolve(json!({"name": "v", "configMap": {"name": "cm", "items": items}}));
        assert_eq!(key, Err("configmap references non-existent config key: no".to_owned()));
    }

    #[test]
    fn projected_volume_merges_sources() {
        let sources = json!([
            {"serviceAccountToken": {"path": "token"}},
            {"configMap": {"name": "cm", "items": [{"key": "k", "path": "ca.crt"}]}},
            {"downwardAPI": {"items": [
                {"path": "namespace", "fieldRef": {"fieldPath": "metadata.namespace"}}]}},
        ]);

        let files = describe_files(json!({"name": "v", "projected": {"sources": sources}}));
        assert_eq!(files, ["ca.crt 644 None v", "namespace 644 None d", "token 600 Some(7) t"]);
    }

    #[test]
    fn huge_page_size_comes_from_pod_requests() {
        let size = |requests: Value, medium: &str| {
            let container = json!({"name": "c", "resources": {"requests": requests}});
            let pod = json!({"spec": {"containers": [container]}});
            page_size(&client::json::from_value(pod).unwrap(), medium)
                .map_err(|error| error.to_string())
        };

        let both = json!({"hugepages-2Mi": "4Mi", "hugepages-1Gi": "1Gi", "memory": "1Gi"});
        assert_eq!(size(json!({"hugepages-2Mi": "4Mi"}), "HugePages").unwrap(), "2Mi");
        assert_eq!(size(both.clone(), "HugePages-1Gi").unwrap(), "1Gi");
        assert!(size(both, "HugePages").unwrap_err().contains("multiple huge page sizes"));

        let none = size(json!({"memory": "1Gi"}), "HugePages-2Mi").unwrap_err();
        assert_eq!(
            none,
            "medium HugePages-2Mi: hugePages storage requested, but there is no resource request \
             for huge pages"
        );
    }

    #[test]
    fn empty_dir_host_path_and_unsupported_types_are_resolved() {
        let memory = json!({"name": "v", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}});
        let medium = Medium::Memory;
        assert_eq!(resolve(memory), Ok(VolumeContent::EmptyDir { medium, bytes: Some(1 << 20) }));

        let path = "/x".to_owned();
        let path_type = "Directory".to_owned();
        let host = json!({"name": "v", "hostPath": {"path": "/x", "type": "Directory"}});
        assert_eq!(resolve(host), Ok(VolumeContent::HostPath { path, path_type }));

        assert!(
            resolve(json!({"name": "v", "iscsi": {"targetPortal": "p", "iqn": "i", "lun": 0}}))
                .is_err()
        );
    }
}
