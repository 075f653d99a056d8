//! What is in a volume: the files of configMap, secret, downwardAPI and projected volumes. Pure;
//! tokens are fetched by the caller.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{
    ClusterTrustBundleProjection, ConfigMap, DownwardAPIVolumeFile, KeyToPath, Pod, Secret,
    ServiceAccountTokenProjection, Volume, VolumeProjection,
};

use super::atomic_writer::{File, Files};
use super::quota::{ProjectionQuota, file_bytes};
use crate::pod::env::{Sources, field, resource_field};
use crate::pod::limits::SetupError;
use crate::pod::resources::pod_limits;
use crate::pod::runtime_config::NodeFacts;
use crate::pod::{containers, namespace};

const MODE: i32 = 0o644;
const TOKEN_MODE: u32 = 0o600;

/// What a volume is.
#[derive(Debug, PartialEq, Eq)]
pub enum Kind<'a> {
    /// An empty directory; in memory, at most of so many bytes.
    Empty {
        /// Where its files are.
        medium: Medium,
        /// Its size in bytes.
        bytes: Option<i64>,
    },
    /// Files that the cluster gives.
    Files(Files<'a>),
    /// A path of the node, which must be of a type.
    Host {
        /// The path.
        path: String,
        /// The type, or empty.
        of: String,
    },
    /// A directory of the node behind a claim.
    Local {
        /// The path.
        path: String,
        /// Whether it is for us to make it.
        ours: bool,
    },
}

/// Where an empty directory's files are.
#[derive(Debug, PartialEq, Eq)]
pub enum Medium {
    /// On the node's disk.
    Disk,
    /// In memory.
    Memory,
    /// In memory, in pages of this size, as `2Mi`.
    HugePages(String),
}

/// What is fetched for a volume, tokens and certificates, by its path there.
pub type Tokens = BTreeMap<String, Vec<u8>>;

/// The tokens a volume needs, by their path in it.
#[must_use]
pub fn tokens(volume: &Volume) -> Vec<&ServiceAccountTokenProjection> {
    let sources = volume.projected.iter().flat_map(|p| p.sources.iter().flatten());
    sources.filter_map(|source| source.service_account_token.as_ref()).collect()
}

/// The certificates of authorities that a volume needs.
pub fn bundles(volume: &Volume) -> impl Iterator<Item = &ClusterTrustBundleProjection> {
    let sources = volume.projected.iter().flat_map(|p| p.sources.iter().flatten());
    sources.filter_map(|source| source.cluster_trust_bundle.as_ref())
}

/// What a volume is to hold.
///
/// # Errors
/// When something it needs is not there, in Kubernetes' words; or it is of a kind we do not have.
/// Also fails if its files do not fit into `quota`.
pub fn kind<'a>(
    pod: &Pod,
    volume: &Volume,
    node: &NodeFacts,
    sources: &'a Sources,
    tokens: &Tokens,
    quota: &mut ProjectionQuota,
) -> Result<Kind<'a>, SetupError> {
    let fill = Fill { pod, node, sources, tokens };
    let mut files = Payload::new(&volume.name, quota);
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
        // What is in memory counts for the pod: more than it may have is of no use to it.
        let most = pod.spec.as_ref().map_or(0, |spec| pod_limits(spec).memory_bytes);
        let most = [Some(most), Some(node.allocatable[1])].into_iter();
        let most = most.filter(|_| medium == Medium::Memory);
        let least = most.chain([bytes]).flatten().filter(|bytes| *bytes > 0).min();
        return Ok(Kind::Empty { medium, bytes: least });
    }
    if let Some(v) = &volume.host_path {
        return Ok(Kind::Host { path: v.path.clone(), of: v.type_.clone().unwrap_or_default() });
    }
    if let Some(v) = &volume.config_map {
        let mode = v.default_mode.unwrap_or(MODE);
        fill.keys(false, &v.name, v.items.as_deref(), (mode, v.optional), &mut files)?;
    } else if let Some(v) = &volume.secret {
        let name = v.secret_name.as_deref().unwrap_or_default();
        let mode = v.default_mode.unwrap_or(MODE);
        fill.keys(true, name, v.items.as_deref(), (mode, v.optional), &mut files)?;
    } else if let Some(v) = &volume.downward_api {
        let items = v.items.as_deref().unwrap_or_default();
        fill.downward(items, v.default_mode.unwrap_or(MODE), &mut files)?;
    } else if let Some(v) = &volume.projected {
        let mode = v.default_mode.unwrap_or(MODE);
        for source in v.sources.iter().flatten() {
            fill.projection(source, mode, &mut files)?;
        }
    } else {
        return Err("this kind of volume is not offered by this node".to_owned().into());
    }
    Ok(Kind::Files(files.finish()))
}

/// Collects the files of one volume, and stops as soon as they exceed the pod's quota.
struct Payload<'a, 'q> {
    volume: &'q str,
    quota: &'q mut ProjectionQuota,
    files: Files<'a>,
    available_bytes: usize,
    /// Includes files that were replaced since, which bounds the work as well as the size.
    used_bytes: usize,
}

impl<'a, 'q> Payload<'a, 'q> {
    fn new(volume: &'q str, quota: &'q mut ProjectionQuota) -> Self {
        let available_bytes = quota.available_bytes(volume);
        Self { volume, quota, files: Files::new(), available_bytes, used_bytes: 0 }
    }

    fn insert(&mut self, path: &str, file: File<'a>) -> Result<(), SetupError> {
        self.used_bytes += file_bytes(path, file.data.len());
        if self.used_bytes > self.available_bytes {
            return Err(self.quota.reject(self.volume).into());
        }

        self.files.insert(path.to_owned(), file);
        Ok(())
    }

    fn finish(self) -> Files<'a> {
        self.quota.record(self.volume, self.used_bytes);
        self.files
    }
}

/// The size of pages of a medium such as `HugePages-2Mi`: one that the pod asks for.
fn page_size(pod: &Pod, medium: &str) -> Result<String, String> {
    let spec = pod.spec.clone().unwrap_or_default();
    let all = containers(&spec).map(|(_, c)| c.resources.as_ref());
    let lists = all.chain([spec.resources.as_ref()]).flatten().flat_map(|r| r.requests.iter());
    let asked: BTreeSet<&str> =
        lists.flat_map(|list| list.keys()).filter_map(|n| n.strip_prefix("hugepages-")).collect();
    let named = medium.strip_prefix("HugePages-");
    let mut fitting = asked.into_iter().filter(|size| named.is_none_or(|named| named == *size));
    match (fitting.next(), fitting.next()) {
        (Some(size), None) => Ok(size.to_owned()),
        (None, _) => Err(format!(
            "medium {medium}: hugePages storage requested, but there is no resource request for huge pages"
        )),
        _ => Err(format!(
            "medium: {medium} can't be used if container requests multiple huge page sizes"
        )),
    }
}

struct Fill<'a, 'p> {
    pod: &'p Pod,
    node: &'p NodeFacts,
    sources: &'a Sources,
    tokens: &'p Tokens,
}

impl<'a> Fill<'a, '_> {
    /// The keys of a ConfigMap or, if `secret`, of a Secret.
    fn keys(
        &self,
        secret: bool,
        name: &str,
        items: Option<&[KeyToPath]>,
        (mode, optional): (i32, Option<bool>),
        files: &mut Payload<'a, '_>,
    ) -> Result<(), SetupError> {
        let (data, kind, lacks) = if secret {
            let data = self.sources.secrets.get(name).map(|secret| Data::Secret(secret));
            (data, "secret", "references non-existent secret key")
        } else {
            let data = self.sources.config_maps.get(name).map(|map| Data::ConfigMap(map));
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
        choose(data, items, mode, optional, |key| format!("{lacks}: {key}"), files)
    }

    fn downward(
        &self,
        items: &[DownwardAPIVolumeFile],
        mode: i32,
        files: &mut Payload<'a, '_>,
    ) -> Result<(), SetupError> {
        for item in items {
            let text = if let Some(r) = &item.field_ref {
                field(self.pod, &r.field_path, self.node, &self.sources.pod_ips)
                    .ok_or_else(|| format!("unsupported fieldPath: {}", r.field_path))?
            } else if let Some(r) = &item.resource_field_ref {
                let own = self.pod.spec.iter().flat_map(containers).map(|(_, c)| c).next();
                own.and_then(|own| resource_field(self.pod, own, r, self.node))
                    .ok_or_else(|| format!("unsupported container resource : {}", r.resource))?
            } else {
                String::new()
            };
            files.insert(&item.path, file(text.into_bytes(), item.mode.unwrap_or(mode)))?;
        }
        Ok(())
    }

    fn projection(
        &self,
        source: &VolumeProjection,
        mode: i32,
        files: &mut Payload<'a, '_>,
    ) -> Result<(), SetupError> {
        if let Some(v) = &source.config_map {
            self.keys(false, &v.name, v.items.as_deref(), (mode, v.optional), files)?;
        }
        if let Some(v) = &source.secret {
            self.keys(true, &v.name, v.items.as_deref(), (mode, v.optional), files)?;
        }
        if let Some(v) = &source.downward_api {
            self.downward(v.items.as_deref().unwrap_or_default(), mode, files)?;
        }
        if let Some(v) = &source.service_account_token {
            let token = self.tokens.get(&v.path);
            let token = token.ok_or_else(|| format!("no token for {}", namespace(self.pod)))?;
            let mut token = file(token.clone(), mode);
            // A token is for whom it is made: the pod's group, or its one user, and nobody else.
            let user = one_user(self.pod);
            if user.is_some() || fs_group(self.pod).is_some() {
                (token.mode, token.owner) = (TOKEN_MODE, user);
            }
            files.insert(&v.path, token)?;
        }
        if let Some(v) = &source.cluster_trust_bundle
            && let Some(certificates) = self.tokens.get(&v.path)
        {
            files.insert(&v.path, file(certificates.clone(), mode))?;
        }
        Ok(())
    }
}

/// The group that owns a pod's volumes.
#[must_use]
pub fn fs_group(pod: &Pod) -> Option<u32> {
    let context = pod.spec.as_ref()?.security_context.as_ref()?;
    context.fs_group.and_then(|group| u32::try_from(group).ok())
}

/// The user that all containers of a pod run as, if there is one.
fn one_user(pod: &Pod) -> Option<u32> {
    let spec = pod.spec.as_ref()?;
    let of_pod = spec.security_context.as_ref().and_then(|c| c.run_as_user);
    let users = containers(spec)
        .map(|(_, c)| c.security_context.as_ref().and_then(|own| own.run_as_user).or(of_pod));
    let mut users: Vec<Option<i64>> = users.collect();
    users.dedup();
    match users.as_slice() {
        [Some(user)] => u32::try_from(*user).ok(),
        _ => None,
    }
}

/// The keys and values of a ConfigMap or a Secret.
#[derive(Clone, Copy)]
enum Data<'a> {
    ConfigMap(&'a ConfigMap),
    Secret(&'a Secret),
}

impl<'a> Data<'a> {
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

fn choose<'a>(
    data: Data<'a>,
    items: Option<&[KeyToPath]>,
    mode: i32,
    optional: bool,
    missing: impl Fn(&str) -> String,
    files: &mut Payload<'a, '_>,
) -> Result<(), SetupError> {
    let Some(items) = items.filter(|items| !items.is_empty()) else {
        return data.entries().try_for_each(|(key, value)| files.insert(key, file(value, mode)));
    };
    for item in items {
        match data.get(&item.key) {
            Some(value) => files.insert(&item.path, file(value, item.mode.unwrap_or(mode)))?,
            None if optional => {}
            None => return Err(missing(&item.key).into()),
        }
    }
    Ok(())
}

fn file<'a>(data: impl Into<Cow<'a, [u8]>>, mode: i32) -> File<'a> {
    File { data: data.into(), mode: u32::try_from(mode).unwrap_or(0o644) & 0o777, owner: None }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn filled(volume: Value) -> Result<Kind<'static>, String> {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"name": "web", "namespace": "d", "labels": {"a": "b"}},
            "spec": {"containers": [{"name": "c"}], "securityContext": {"runAsUser": 7}},
        }))
        .unwrap();
        let map = json!({"data": {"k": "v", "l": "w"}, "binaryData": {"b": "AAE="}});
        let sources = Sources {
            config_maps: [("cm".to_owned(), serde_json::from_value(map).unwrap())].into(),
            ..Sources::default()
        };
        let volume: Volume = serde_json::from_value(volume).unwrap();
        let tokens = [("token".to_owned(), b"t".to_vec())].into();
        let sources = Box::leak(Box::new(sources));
        kind(&pod, &volume, &NodeFacts::default(), sources, &tokens, &mut ProjectionQuota::new(0))
            .map_err(|error| error.to_string())
    }

    fn shown(volume: Value) -> Vec<String> {
        let Ok(Kind::Files(files)) = filled(volume) else { panic!("files") };
        let show = |(path, f): (&String, &File)| {
            format!("{path} {:o} {:?} {}", f.mode, f.owner, String::from_utf8_lossy(&f.data))
        };
        files.iter().map(show).collect()
    }

    #[test]
    fn config_maps_give_all_keys_or_those_chosen() {
        let all = shown(json!({"name": "v", "configMap": {"name": "cm"}}));
        assert_eq!(all, ["b 644 None \u{0}\u{1}", "k 644 None v", "l 644 None w"]);
        let items = json!([{"key": "k", "path": "x/y", "mode": 0o400}]);
        let some = shown(json!({"name": "v", "configMap": {"name": "cm", "items": items}}));
        assert_eq!(some, ["x/y 400 None v"]);
    }

    #[test]
    fn what_is_missing_is_said_unless_optional() {
        let missing = json!({"name": "v", "configMap": {"name": "no"}});
        assert_eq!(filled(missing), Err("configmap \"no\" not found".to_owned()));
        assert!(
            shown(json!({"name": "v", "configMap": {"name": "no", "optional": true}})).is_empty()
        );
        let items = json!([{"key": "no", "path": "x"}]);
        let key = filled(json!({"name": "v", "configMap": {"name": "cm", "items": items}}));
        assert_eq!(key, Err("configmap references non-existent config key: no".to_owned()));
    }

    #[test]
    fn a_projected_volume_joins_its_sources() {
        let sources = json!([
            {"serviceAccountToken": {"path": "token"}},
            {"configMap": {"name": "cm", "items": [{"key": "k", "path": "ca.crt"}]}},
            {"downwardAPI": {"items": [
                {"path": "namespace", "fieldRef": {"fieldPath": "metadata.namespace"}}]}},
        ]);
        let files = shown(json!({"name": "v", "projected": {"sources": sources}}));
        assert_eq!(files, ["ca.crt 644 None v", "namespace 644 None d", "token 600 Some(7) t"]);
    }

    #[test]
    fn huge_pages_have_the_size_that_the_pod_asks_for() {
        let size = |requests: Value, medium: &str| {
            let container = json!({"name": "c", "resources": {"requests": requests}});
            let pod = json!({"spec": {"containers": [container]}});
            page_size(&serde_json::from_value(pod).unwrap(), medium)
        };
        let both = json!({"hugepages-2Mi": "4Mi", "hugepages-1Gi": "1Gi", "memory": "1Gi"});
        assert_eq!(size(json!({"hugepages-2Mi": "4Mi"}), "HugePages").unwrap(), "2Mi");
        assert_eq!(size(both.clone(), "HugePages-1Gi").unwrap(), "1Gi");
        assert!(size(both, "HugePages").unwrap_err().contains("multiple huge page sizes"));
        let none = size(json!({"memory": "1Gi"}), "HugePages-2Mi").unwrap_err();
        assert_eq!(
            none,
            "medium HugePages-2Mi: hugePages storage requested, but there is no resource request for huge pages"
        );
    }

    #[test]
    fn other_kinds_are_told_apart() {
        let memory = json!({"name": "v", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}});
        let medium = Medium::Memory;
        assert_eq!(filled(memory), Ok(Kind::Empty { medium, bytes: Some(1 << 20) }));
        let (path, of) = ("/x".to_owned(), "Directory".to_owned());
        let host = json!({"name": "v", "hostPath": {"path": "/x", "type": "Directory"}});
        assert_eq!(filled(host), Ok(Kind::Host { path, of }));
        assert!(
            filled(json!({"name": "v", "iscsi": {"targetPortal": "p", "iqn": "i", "lun": 0}}))
                .is_err()
        );
    }
}
