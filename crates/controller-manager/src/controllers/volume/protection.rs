//! Claims, volumes and classes of their attributes that are being deleted are let go when nobody uses them any more.

use std::sync::Arc;
use std::time::Duration;

use client::client::Object;
use client::{Action, Cache, Controller, Key, Plan, Wake};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use serde_json::json;

const CLAIM: &str = "kubernetes.io/pvc-protection";
const VOLUME: &str = "kubernetes.io/pv-protection";
const CLASS: &str = "kubernetes.io/vac-protection";

/// Index of pods: the claims they hold, as `namespace/name`.
pub fn claims_of(pod: &Pod) -> Vec<String> {
    let ended = pod.status.as_ref().and_then(|s| s.phase.as_deref());
    if matches!(ended, Some("Succeeded" | "Failed")) {
        return Vec::new();
    }
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let pod_name = pod.metadata.name.as_deref().unwrap_or_default();
    let volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
    let names = volumes.filter_map(|volume| {
        let named = volume.persistent_volume_claim.as_ref().map(|c| c.claim_name.clone());
        // An ephemeral volume has a claim named after pod and volume.
        named.or_else(|| volume.ephemeral.as_ref().map(|_| format!("{pod_name}-{}", volume.name)))
    });
    names.map(|name| format!("{namespace}/{name}")).collect()
}

/// Drops `finalizer` from an object that is being deleted and still has it.
fn let_go<T: Object>(object: &T, finalizer: &str) -> Plan {
    let metadata = object.metadata();
    let all = metadata.finalizers.clone().unwrap_or_default();
    if metadata.deletion_timestamp.is_none() || !all.iter().any(|f| f == finalizer) {
        return Plan::new();
    }
    let rest: Vec<String> = all.into_iter().filter(|f| f != finalizer).collect();
    Plan::new().push(Action::merge_if_unchanged(object, json!({"metadata": {"finalizers": rest}})))
}

/// Who holds a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    /// Nobody.
    Nobody,
    /// Only pods without a node: they get none any more, once everybody has heard that the claim goes.
    Waiting,
    /// A pod that runs, or is about to.
    Pod,
}

/// Everybody has heard of a deletion after this.
const HEARD: Duration = Duration::from_secs(5);

/// Lets go of claims that no pod holds.
#[derive(Debug)]
pub struct ClaimProtection;

impl Controller for ClaimProtection {
    const NAME: &'static str = "persistentvolumeclaim-protection";
    type Seen = (Arc<PersistentVolumeClaim>, Holder);
    const WAKES: &'static [Wake] = &[
        Wake::own("PersistentVolumeClaim"),
        Wake::keys("Pod", |_, changed| {
            let pods = [changed.old_as::<Pod>(), changed.new_as::<Pod>()];
            let held = pods.into_iter().flatten().flat_map(claims_of);
            held.filter_map(|claim| {
                claim.split_once('/').map(|(namespace, name)| Key::new(namespace, name))
            })
            .collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<Self::Seen> {
        let claim = cache.at::<PersistentVolumeClaim>(key)?;
        let pods = cache.find::<Pod>("claim", &format!("{}/{}", key.namespace, key.name));
        let placed = |pod: &Arc<Pod>| pod.spec.as_ref().is_some_and(|s| s.node_name.is_some());
        let holder = match (pods.is_empty(), pods.iter().any(placed)) {
            (true, _) => Holder::Nobody,
            (_, true) => Holder::Pod,
            (_, false) => Holder::Waiting,
        };
        Some((claim, holder))
    }

    fn reconcile((claim, holder): &Self::Seen, now: Timestamp) -> Plan {
        let Some(deleted) = &claim.metadata.deletion_timestamp else { return Plan::new() };
        let since = Duration::try_from(now.duration_since(deleted.0)).unwrap_or_default();
        match holder {
            Holder::Pod => Plan::new(),
            Holder::Waiting if since < HEARD => Plan::new().requeue_after(HEARD - since),
            Holder::Waiting | Holder::Nobody => let_go(&**claim, CLAIM).if_current(),
        }
    }
}

/// Lets go of volumes that no claim is bound to.
#[derive(Debug)]
pub struct VolumeProtection;

impl Controller for VolumeProtection {
    const NAME: &'static str = "persistentvolume-protection";
    type Seen = Arc<PersistentVolume>;
    const WAKES: &'static [Wake] = &[Wake::own("PersistentVolume")];

    fn observe(cache: &Cache, key: &Key) -> Option<Self::Seen> {
        cache.at::<PersistentVolume>(key)
    }

    fn reconcile(volume: &Self::Seen, _: Timestamp) -> Plan {
        let phase = volume.status.as_ref().and_then(|s| s.phase.as_deref());
        if phase == Some("Bound") { Plan::new() } else { let_go(&**volume, VOLUME) }
    }
}

/// The classes whose attributes a claim has, wants or is being given.
fn classes_of_claim(claim: &PersistentVolumeClaim) -> impl Iterator<Item = &str> {
    let (spec, status) = (claim.spec.as_ref(), claim.status.as_ref());
    let modified = status.and_then(|s| s.modify_volume_status.as_ref());
    let names = [
        spec.and_then(|s| s.volume_attributes_class_name.as_deref()),
        status.and_then(|s| s.current_volume_attributes_class_name.as_deref()),
        modified.and_then(|m| m.target_volume_attributes_class_name.as_deref()),
    ];
    names.into_iter().flatten()
}

fn class_of_volume(volume: &PersistentVolume) -> Option<&str> {
    volume.spec.as_ref()?.volume_attributes_class_name.as_deref()
}

/// Lets go of classes of volume attributes that nothing has.
#[derive(Debug)]
pub struct ClassProtection;

impl Controller for ClassProtection {
    const NAME: &'static str = "volumeattributesclass-protection";
    type Seen = (Arc<VolumeAttributesClass>, bool);
    const WAKES: &'static [Wake] = &[
        Wake::own("VolumeAttributesClass"),
        Wake::keys("PersistentVolumeClaim", |_, changed| {
            let claims = [changed.old_as::<PersistentVolumeClaim>(), changed.new_as()];
            let names = claims.into_iter().flatten().flat_map(classes_of_claim);
            names.map(|name| Key::new("", name)).collect()
        }),
        Wake::keys("PersistentVolume", |_, changed| {
            let volumes = [changed.old_as::<PersistentVolume>(), changed.new_as()];
            let names = volumes.into_iter().flatten().filter_map(class_of_volume);
            names.map(|name| Key::new("", name)).collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<Self::Seen> {
        let class = cache.at::<VolumeAttributesClass>(key)?;
        let held = class.metadata.deletion_timestamp.is_some() && {
            let (claims, volumes) =
                (cache.list::<PersistentVolumeClaim>(), cache.list::<PersistentVolume>());
            claims.iter().any(|claim| classes_of_claim(claim).any(|name| name == key.name))
                || volumes.iter().any(|volume| class_of_volume(volume) == Some(&key.name))
        };
        Some((class, held))
    }

    fn reconcile((class, held): &Self::Seen, _: Timestamp) -> Plan {
        if *held { Plan::new() } else { let_go(&**class, CLASS).if_current() }
    }
}

#[cfg(test)]
mod tests {
    use client::Select;

    use super::*;

    #[test]
    fn a_claim_goes_when_it_is_deleted_and_no_pod_holds_it() {
        let claim = |deleting: bool| -> Arc<PersistentVolumeClaim> {
            let mut value =
                json!({"metadata": {"name": "c", "namespace": "ns", "finalizers": [CLAIM, "x/y"]}});
            if deleting {
                value["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
            }
            Arc::new(serde_json::from_value(value).unwrap())
        };
        for (deleting, holder, after, wanted) in [
            (true, Holder::Nobody, 0, 1),
            (true, Holder::Pod, 60, 0),
            (true, Holder::Waiting, 4, 0),
            (true, Holder::Waiting, 5, 1),
            (false, Holder::Nobody, 0, 0),
        ] {
            let now: Timestamp =
                format!("2026-01-01T00:{:02}:{:02}Z", after / 60, after % 60).parse().unwrap();
            let plan = ClaimProtection::reconcile(&(claim(deleting), holder), now);
            assert_eq!(plan.actions.len(), wanted, "deleting {deleting}, {holder:?}, {after} s");
        }
    }

    #[test]
    fn a_bound_volume_stays() {
        let volume = |phase: &str| -> Arc<PersistentVolume> {
            let value = json!({"metadata": {"name": "v", "finalizers": [VOLUME],
                "deletionTimestamp": "2026-01-01T00:00:00Z"}, "status": {"phase": phase}});
            Arc::new(serde_json::from_value(value).unwrap())
        };
        let plan = |phase| VolumeProtection::reconcile(&volume(phase), Timestamp::UNIX_EPOCH);
        assert!(plan("Bound").is_empty());
        assert!(!plan("Released").is_empty());
    }

    #[test]
    fn a_pod_holds_claims_until_it_has_ended() {
        let pod = |phase: &str| -> Pod {
            serde_json::from_value(json!({
                "metadata": {"name": "p", "namespace": "ns"},
                "spec": {"containers": [], "volumes": [
                    {"name": "a", "persistentVolumeClaim": {"claimName": "c"}}, {"name": "e", "ephemeral": {}}]},
                "status": {"phase": phase}
            }))
            .unwrap()
        };
        assert_eq!(claims_of(&pod("Running")), ["ns/c", "ns/p-e"]);
        assert!(claims_of(&pod("Succeeded")).is_empty());
    }

    #[test]
    fn a_class_stays_while_a_claim_is_being_given_its_attributes() {
        let class = json!({"metadata": {"name": "gold", "finalizers": [CLASS],
            "deletionTimestamp": "2026-01-01T00:00:00Z"}, "driverName": "d"});
        let plan = |status: serde_json::Value| {
            let claim = json!({"metadata": {"name": "c", "namespace": "ns"}, "status": status});
            let cache = Cache::fixed()
                .with::<VolumeAttributesClass>(
                    Select::all(),
                    vec![serde_json::from_value(class.clone()).unwrap()],
                )
                .with::<PersistentVolumeClaim>(
                    Select::all(),
                    vec![serde_json::from_value(claim).unwrap()],
                )
                .with::<PersistentVolume>(Select::all(), Vec::new());
            let seen = ClassProtection::observe(&cache, &Key::new("", "gold")).unwrap();
            ClassProtection::reconcile(&seen, Timestamp::UNIX_EPOCH)
        };
        let target = json!({"status": "InProgress", "targetVolumeAttributesClassName": "gold"});
        assert!(plan(json!({"modifyVolumeStatus": target})).is_empty());
        assert!(!plan(json!({"currentVolumeAttributesClassName": "silver"})).is_empty());
    }
}
