//! Pure DRA bookkeeping: which ResourceClaims a pod has, whether it may use them, and which devices
//! each container gets.
//!
//! `ClaimInfoCache` is checkpointed. It records the pods that use each claim and the devices that
//! drivers prepared.
//!
//! Upstream: `claiminfo.go` in `pkg/kubelet/cm/dra`.

use std::collections::{BTreeMap, BTreeSet};

use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::{
    Container, Pod, PodExtendedResourceClaimStatus, PodResourceClaim,
};
use k8s_openapi::api::resource::v1::ResourceClaim;
use serde::{Deserialize, Serialize};

use crate::pod::{name, namespace, uid};

/// A device that a driver has prepared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparedDevice {
    /// The requests in the claim that the device is for. Empty means all.
    pub requests: Vec<String>,
    /// The CDI device IDs, as `vendor.com/class=name`.
    pub cdi: Vec<String>,
    /// The device's pool. It is empty in a checkpoint of 0.3.0.
    #[serde(default)]
    pub pool: String,
    /// The device's name in that pool.
    #[serde(default)]
    pub name: String,
}

/// A prepared device that a container uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimedDevice {
    /// The name of the ResourceClaim.
    pub claim: String,
    /// The name of the driver.
    pub driver: String,
    /// What the driver has prepared.
    pub device: PreparedDevice,
}

/// The state of a ResourceClaim that pods on this node use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimInfo {
    /// The UID of the ResourceClaim.
    pub uid: String,
    /// The UIDs of the pods that use it.
    pub pods: BTreeSet<String>,
    /// The prepared devices, by driver name.
    pub drivers: BTreeMap<String, Vec<PreparedDevice>>,
    /// Whether the drivers have prepared the claim. This is not checkpointed, so a new pod prepares
    /// the claim again after a restart, which may have been a reboot.
    #[serde(skip)]
    pub prepared: bool,
}

/// The claims that pods on this node use, by `namespace/name`.
pub type ClaimInfoCache = BTreeMap<String, ClaimInfo>;

/// Identifies a ResourceClaim in a call to a driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimRef {
    /// The `ClaimInfoCache` key.
    pub key: String,
    /// The claim's UID.
    pub uid: String,
}

/// The claims to send to each driver.
pub type ClaimsByDriver = BTreeMap<String, Vec<ClaimRef>>;

/// Where a pod's ResourceClaim comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimOrigin {
    /// The pod names an existing claim, which other pods may share.
    Named,
    /// The claim was generated for the pod, which must own it.
    Generated,
}

/// Why a pod cannot use a ResourceClaim. The messages match the kubelet's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    /// The claim has not been generated from its template. Holds the pod's `namespace/name`.
    #[error("pod \"{0}\": ResourceClaim not created yet")]
    NotCreated(String),
    /// A generated claim belongs to another pod.
    #[error("ResourceClaim {claim} was not created for pod {pod} (pod is not owner)")]
    NotOwner {
        /// The claim's `namespace/name`.
        claim: String,

        /// The pod's `namespace/name`.
        pod: String,
    },
    /// The pod is not in the claim's `reservedFor`.
    #[error("pod {pod} is not allowed to use ResourceClaim {claim}")]
    NotReserved {
        /// The pod, as `name (uid)`.
        pod: String,

        /// The claim, as `name (uid)`.
        claim: String,
    },
    /// The scheduler has not allocated devices for the claim.
    #[error("ResourceClaim {0}: not allocated")]
    NotAllocated(String),
    /// An earlier claim with the same name has not been unprepared.
    #[error(
        "old ResourceClaim with same name {name} and different UID {uid} still exists \
         (previous pod force-deleted?!)"
    )]
    Replaced {
        /// The name of both claims.
        name: String,

        /// The UID of the earlier claim.
        uid: String,
    },
    /// The claim has not been prepared for the pod.
    #[error("ResourceClaim {0} is not prepared")]
    NotPrepared(String),
}

/// Returns the `ClaimInfoCache` key of a claim in the pod's namespace.
#[must_use]
pub fn cache_key(pod: &Pod, claim: &str) -> String {
    format!("{}/{claim}", namespace(pod))
}

/// Resolves an entry of `spec.resourceClaims` to a claim name and origin. Returns
/// `None` if no claim is needed.
fn resolve_claim_name(
    pod: &Pod,
    entry: &PodResourceClaim,
) -> Result<Option<(String, ClaimOrigin)>, ClaimError> {
    if let Some(name) = &entry.resource_claim_name {
        return Ok(Some((name.clone(), ClaimOrigin::Named)));
    }

    let generated =
        pod.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    match generated.into_iter().find(|generated| generated.name == entry.name) {
        Some(generated) => {
            Ok(generated.resource_claim_name.clone().map(|name| (name, ClaimOrigin::Generated)))
        }
        None => Err(ClaimError::NotCreated(format!("{}/{}", namespace(pod), name(pod)))),
    }
}

fn pod_claims(pod: &Pod) -> impl Iterator<Item = &PodResourceClaim> {
    pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten())
}

/// Returns the claim that the scheduler created for the pod's extended resources.
pub(crate) fn extended_resource_claim(pod: &Pod) -> Option<&PodExtendedResourceClaimStatus> {
    pod.status.as_ref()?.extended_resource_claim_status.as_ref()
}

/// Returns the names of the pod's claims, each with its origin.
///
/// # Errors
/// If a claim has not been created from its template yet.
pub fn claim_names(pod: &Pod) -> Result<BTreeMap<String, ClaimOrigin>, ClaimError> {
    let extended = extended_resource_claim(pod)
        .map(|generated| Ok((generated.resource_claim_name.clone(), ClaimOrigin::Generated)));
    pod_claims(pod)
        .filter_map(|entry| resolve_claim_name(pod, entry).transpose())
        .chain(extended)
        .collect()
}

/// Checks that the pod may use a claim, and returns its unprepared `ClaimInfo`.
///
/// # Errors
/// If the claim is not allocated, not reserved for the pod, or not owned by it when it must be.
pub fn validate_claim(
    pod: &Pod,
    claim: &ResourceClaim,
    origin: ClaimOrigin,
) -> Result<ClaimInfo, ClaimError> {
    let meta = &claim.metadata;
    let claim_name = meta.name.as_deref().unwrap_or_default();
    let claim_uid = meta.uid.as_deref().unwrap_or_default();
    let mut owners = meta.owner_references.iter().flatten();

    if origin == ClaimOrigin::Generated
        && !owners.any(|owner| owner.controller == Some(true) && owner.uid == uid(pod))
    {
        return Err(ClaimError::NotOwner {
            claim: cache_key(pod, claim_name),
            pod: format!("{}/{}", namespace(pod), name(pod)),
        });
    }

    let status = claim.status.clone().unwrap_or_default();
    if !status.reserved_for.iter().flatten().any(|consumer| consumer.uid == uid(pod)) {
        return Err(ClaimError::NotReserved {
            pod: format!("{} ({})", name(pod), uid(pod)),
            claim: format!("{claim_name} ({claim_uid})"),
        });
    }

    let allocation =
        status.allocation.ok_or_else(|| ClaimError::NotAllocated(claim_name.to_owned()))?;
    let devices = allocation.devices.into_iter().flat_map(|devices| devices.results);
    let drivers = devices.flatten().map(|device| (device.driver, Vec::new())).collect_map();

    Ok(ClaimInfo { uid: claim_uid.to_owned(), drivers, ..ClaimInfo::default() })
}

/// Records that a pod uses the given claims, and returns those that still need to be prepared.
///
/// # Errors
/// If an older claim with the same name is still in the cache.
pub fn add_pod(
    cache: &mut ClaimInfoCache,
    pod_uid: &str,
    claims: ClaimInfoCache,
) -> Result<ClaimsByDriver, ClaimError> {
    let mut by_driver = ClaimsByDriver::new();
    for (key, claim) in claims {
        let cached = cache.entry(key.clone()).or_insert_with(|| claim.clone());
        if cached.uid != claim.uid {
            let name = key.rsplit('/').next().unwrap_or_default();
            return Err(ClaimError::Replaced { name: name.to_owned(), uid: cached.uid.clone() });
        }

        cached.pods.insert(pod_uid.to_owned());
        if !cached.prepared {
            for driver in cached.drivers.keys() {
                by_driver
                    .entry(driver.clone())
                    .or_default()
                    .push(ClaimRef { key: key.clone(), uid: claim.uid.clone() });
            }
        }
    }

    Ok(by_driver)
}

/// Returns the claims that only this pod uses.
#[must_use]
pub fn claims_to_unprepare(cache: &ClaimInfoCache, pod_uid: &str) -> ClaimsByDriver {
    let mut by_driver = ClaimsByDriver::new();
    for (key, claim) in cache.iter().filter(|(_, claim)| claim.pods.contains(pod_uid)) {
        for driver in claim.drivers.keys().filter(|_| claim.pods.len() == 1) {
            by_driver
                .entry(driver.clone())
                .or_default()
                .push(ClaimRef { key: key.clone(), uid: claim.uid.clone() });
        }
    }

    by_driver
}

/// Removes a pod from the cache, along with the claims that only it used.
pub fn remove_pod(cache: &mut ClaimInfoCache, pod_uid: &str) {
    cache.retain(|_, claim| !claim.pods.remove(pod_uid) || !claim.pods.is_empty());
}

/// Returns the CDI device IDs for the claims and requests that a container references.
///
/// # Errors
/// If a claim is not prepared.
pub fn container_cdi_devices(
    cache: &ClaimInfoCache,
    pod: &Pod,
    container: &Container,
) -> Result<Vec<String>, ClaimError> {
    let mut device_ids: Vec<String> = Vec::new();
    for id in
        container_devices(cache, pod, container)?.into_iter().flat_map(|claimed| claimed.device.cdi)
    {
        if !device_ids.contains(&id) {
            device_ids.push(id);
        }
    }
    Ok(device_ids)
}

/// Returns the devices of the requests that a container references, claim by claim.
///
/// # Errors
/// If a claim is not prepared.
pub fn container_devices(
    cache: &ClaimInfoCache,
    pod: &Pod,
    container: &Container,
) -> Result<Vec<ClaimedDevice>, ClaimError> {
    let mut claimed = Vec::new();
    let claim_refs =
        container.resources.iter().flat_map(|resources| resources.claims.iter().flatten());
    let mut requested = Vec::new();

    // Collect the claim name and optional request name of everything that the container references.
    for claim_ref in claim_refs {
        let Some(entry) = pod_claims(pod).find(|entry| entry.name == claim_ref.name) else {
            continue;
        };
        requested.extend(
            resolve_claim_name(pod, entry)?.map(|(name, _)| (name, claim_ref.request.as_ref())),
        );
    }

    if let Some(generated) = extended_resource_claim(pod) {
        let mappings =
            generated.request_mappings.iter().filter(|m| m.container_name == container.name);
        requested.extend(
            mappings.map(|m| (generated.resource_claim_name.clone(), Some(&m.request_name))),
        );
    }

    for (name, request) in requested {
        let claim = cache.get(&cache_key(pod, &name)).filter(|claim| claim.pods.contains(uid(pod)));
        let claim = claim.ok_or_else(|| ClaimError::NotPrepared(name.clone()))?;
        let is_requested = |device: &&PreparedDevice| {
            let wants_all_requests = request.is_none_or(String::is_empty);
            let requests = &device.requests;
            wants_all_requests
                || requests.is_empty()
                || requests.iter().any(|device_request| Some(device_request) == request)
        };

        for (driver, devices) in &claim.drivers {
            claimed.extend(devices.iter().filter(is_requested).map(|device| ClaimedDevice {
                claim: name.clone(),
                driver: driver.clone(),
                device: device.clone(),
            }));
        }
    }

    Ok(claimed)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(uid: &str, generated: Value) -> Pod {
        let spec = json!({"containers": [], "resourceClaims": [
            {"name": "shared", "resourceClaimName": "toys"}, {"name": "own", "resourceClaimTemplateName": "t"}]});
        let metadata = json!({"name": "p", "namespace": "ns", "uid": uid});
        let status = json!({"resourceClaimStatuses": generated});

        client::json::from_value(json!({"metadata": metadata, "spec": spec, "status": status}))
            .unwrap()
    }

    fn claim(owner: &str, user: &str) -> ResourceClaim {
        let owner = json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": owner, "controller": true}]);
        let results = json!([{"request": "r", "driver": "d", "pool": "n", "device": "a"}]);
        client::json::from_value(json!({
            "metadata": {"name": "c", "namespace": "ns", "uid": "c1", "ownerReferences": owner},
            "spec": {},
            "status": {"reservedFor": [{"resource": "pods", "name": "p", "uid": user}],
                "allocation": {"devices": {"results": results}}},
        }))
        .unwrap()
    }

    #[test]
    fn claims_must_be_created_owned_and_reserved() {
        let text = "pod \"ns/p\": ResourceClaim not created yet";
        assert_eq!(claim_names(&pod("u", json!([]))).unwrap_err().to_string(), text);

        let owner_pod = pod("u", json!([{"name": "own", "resourceClaimName": "p-own"}]));
        let expected =
            [("p-own".to_owned(), ClaimOrigin::Generated), ("toys".to_owned(), ClaimOrigin::Named)];
        assert_eq!(claim_names(&owner_pod).unwrap(), expected.into());

        assert_eq!(
            claim_names(&pod("u", json!([{"name": "own"}]))).unwrap().len(),
            1,
            "an entry without a claim name needs no claim"
        );

        assert_eq!(
            validate_claim(&owner_pod, &claim("u", "u"), ClaimOrigin::Generated)
                .unwrap()
                .drivers
                .len(),
            1
        );
        let error_for = |owner, user| {
            validate_claim(&owner_pod, &claim(owner, user), ClaimOrigin::Generated)
                .unwrap_err()
                .to_string()
        };
        assert!(error_for("v", "u").ends_with("(pod is not owner)"));
        assert_eq!(error_for("u", "v"), "pod p (u) is not allowed to use ResourceClaim c (c1)");

        let mut unallocated = claim("u", "u");
        unallocated.status.as_mut().unwrap().allocation = None;
        assert_eq!(
            validate_claim(&owner_pod, &unallocated, ClaimOrigin::Generated)
                .unwrap_err()
                .to_string(),
            "ResourceClaim c: not allocated"
        );
    }

    #[test]
    fn claim_is_prepared_for_first_pod_and_unprepared_after_last() {
        let mut cache = ClaimInfoCache::new();
        let claims = |uid: &str| {
            let drivers = [("d".to_owned(), Vec::new())].into();
            ClaimInfoCache::from([(
                "ns/c".to_owned(),
                ClaimInfo { uid: uid.into(), drivers, ..ClaimInfo::default() },
            )])
        };

        let by_driver = ClaimsByDriver::from([(
            "d".to_owned(),
            vec![ClaimRef { key: "ns/c".to_owned(), uid: "c1".to_owned() }],
        )]);
        assert_eq!(add_pod(&mut cache, "one", claims("c1")).unwrap(), by_driver);

        assert_eq!(
            add_pod(&mut cache, "one", claims("c1")).unwrap(),
            by_driver,
            "an unprepared claim should be retried"
        );

        cache.get_mut("ns/c").unwrap().prepared = true;
        assert_eq!(add_pod(&mut cache, "two", claims("c1")).unwrap(), ClaimsByDriver::new());
        assert!(
            add_pod(&mut cache, "two", claims("c2"))
                .unwrap_err()
                .to_string()
                .contains("different UID c1")
        );

        assert_eq!(
            claims_to_unprepare(&cache, "one"),
            ClaimsByDriver::new(),
            "the other pod still uses the claim"
        );

        remove_pod(&mut cache, "one");
        assert_eq!(claims_to_unprepare(&cache, "two"), by_driver);
        remove_pod(&mut cache, "two");
        assert_eq!(cache, ClaimInfoCache::new());
    }

    #[test]
    fn container_gets_devices_of_referenced_requests() {
        let pod = pod("u", json!([{"name": "own"}]));
        let device = |request: &str, cdi: &str| PreparedDevice {
            requests: if request.is_empty() { Vec::new() } else { vec![request.to_owned()] },
            cdi: vec![cdi.to_owned()],
            ..PreparedDevice::default()
        };

        let devices_ = vec![device("", "all"), device("a", "a"), device("b", "b")];
        let shared_claim = ClaimInfo {
            pods: ["u".to_owned()].into(),
            drivers: [("d".to_owned(), devices_)].into(),
            ..ClaimInfo::default()
        };

        let cache = ClaimInfoCache::from([("ns/toys".to_owned(), shared_claim)]);
        let devices_for = |claims: Value| {
            let container = json!({"name": "c", "resources": {"claims": claims}});
            let container: Container = client::json::from_value(container).unwrap();
            container_cdi_devices(&cache, &pod, &container).map(|device_ids| device_ids.join(" "))
        };
        assert_eq!(devices_for(json!([])).unwrap(), "");
        assert_eq!(devices_for(json!([{"name": "shared"}, {"name": "own"}])).unwrap(), "all a b");
        assert_eq!(devices_for(json!([{"name": "shared", "request": "b"}])).unwrap(), "all b");

        let cache = ClaimInfoCache::new();
        let container = json!({"name": "c", "resources": {"claims": [{"name": "shared"}]}});
        let container: Container = client::json::from_value(container).unwrap();

        assert!(
            container_cdi_devices(&cache, &pod, &container)
                .unwrap_err()
                .to_string()
                .ends_with("is not prepared")
        );
    }

    #[test]
    fn container_gets_devices_of_extended_resources() {
        let mappings =
            json!([{"containerName": "a", "resourceName": "x.io/gpu", "requestName": "r"}]);
        let status = json!({"extendedResourceClaimStatus": {"resourceClaimName": "c", "requestMappings": mappings}});

        let pod = Pod {
            spec: None,
            status: client::json::from_value(status).unwrap(),
            ..pod("u", json!([]))
        };
        assert_eq!(claim_names(&pod).unwrap(), [("c".to_owned(), ClaimOrigin::Generated)].into());

        let prepared = ["r", "s"].map(|request| json!({"requests": [request], "cdi": [request]}));
        let cache = client::json::from_value(
            json!({"ns/c": {"uid": "c", "pods": ["u"], "drivers": {"d": prepared}}}),
        )
        .unwrap();

        let devices_of = |name: &str| {
            container_cdi_devices(
                &cache,
                &pod,
                &Container { name: name.into(), ..Container::default() },
            )
        };
        assert_eq!((devices_of("a"), devices_of("b")), (Ok(vec!["r".to_owned()]), Ok(vec![])));
    }
}
