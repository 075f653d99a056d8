//! The ResourceClaims of a pod: which it has, whether it may use them, and which of their devices each container gets.
//!
//! [`Book`] is what the node remembers of claims, across restarts as well: who uses each, and what drivers said when they
//! prepared it.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{
    Container, Pod, PodExtendedResourceClaimStatus, PodResourceClaim,
};
use k8s_openapi::api::resource::v1::ResourceClaim;
use serde::{Deserialize, Serialize};

use crate::pod::{name, namespace, uid};

/// What a driver has prepared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// The requests of the claim that it is for; none for all.
    pub requests: Vec<String>,
    /// What containers need to use it, as `vendor.com/class=name`.
    pub cdi: Vec<String>,
}

/// A claim that pods of this node use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// Its uid.
    pub uid: String,
    /// Uids of the pods.
    pub pods: BTreeSet<String>,
    /// Its devices, by driver.
    pub drivers: BTreeMap<String, Vec<Device>>,
    /// Whether the drivers have prepared it. Not kept: after a restart, perhaps of the machine, new pods have them look again.
    #[serde(skip)]
    pub prepared: bool,
}

/// The claims that pods of this node use, by `namespace/name`.
pub type Book = BTreeMap<String, Claim>;

/// Claims by the driver that is to do something about them, each as its key and uid.
pub type Work = BTreeMap<String, Vec<(String, String)>>;

/// How a claim of a pod's namespace is called in the [`Book`].
#[must_use]
pub fn key(pod: &Pod, claim: &str) -> String {
    format!("{}/{claim}", namespace(pod))
}

/// The name of the ResourceClaim behind an entry of the pod's, and whether it was made for this pod. None where it needs none.
fn named(pod: &Pod, entry: &PodResourceClaim) -> Result<Option<(String, bool)>, String> {
    if let Some(name) = &entry.resource_claim_name {
        return Ok(Some((name.clone(), false)));
    }
    let made = pod.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    match made.into_iter().find(|made| made.name == entry.name) {
        Some(made) => Ok(made.resource_claim_name.clone().map(|name| (name, true))),
        None => {
            Err(format!("pod \"{}/{}\": ResourceClaim not created yet", namespace(pod), name(pod)))
        }
    }
}

fn entries(pod: &Pod) -> impl Iterator<Item = &PodResourceClaim> {
    pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten())
}

/// The claim that the scheduler has made for the pod's extended resources.
fn extended(pod: &Pod) -> Option<&PodExtendedResourceClaimStatus> {
    pod.status.as_ref()?.extended_resource_claim_status.as_ref()
}

/// The names of the claims that a pod has, and whether each was made for this pod.
///
/// # Errors
/// When one has yet to be made.
pub fn names(pod: &Pod) -> Result<BTreeMap<String, bool>, String> {
    let extended = extended(pod).map(|made| Ok((made.resource_claim_name.clone(), true)));
    entries(pod).filter_map(|entry| named(pod, entry).transpose()).chain(extended).collect()
}

/// A claim as the [`Book`] has it before drivers have done anything, if the pod may use it.
///
/// # Errors
/// Why it may not.
pub fn usable(pod: &Pod, claim: &ResourceClaim, own: bool) -> Result<Claim, String> {
    let meta = &claim.metadata;
    let (called, id) =
        (meta.name.as_deref().unwrap_or_default(), meta.uid.as_deref().unwrap_or_default());
    let mut owners = meta.owner_references.iter().flatten();
    if own && !owners.any(|owner| owner.controller == Some(true) && owner.uid == uid(pod)) {
        let (space, name) = (namespace(pod), name(pod));
        return Err(format!(
            "ResourceClaim {space}/{called} was not created for pod {space}/{name} (pod is not owner)"
        ));
    }
    let status = claim.status.clone().unwrap_or_default();
    if !status.reserved_for.iter().flatten().any(|user| user.uid == uid(pod)) {
        let (name, own) = (name(pod), uid(pod));
        return Err(format!(
            "pod {name} ({own}) is not allowed to use ResourceClaim {called} ({id})"
        ));
    }
    let allocation =
        status.allocation.ok_or_else(|| format!("ResourceClaim {called}: not allocated"))?;
    let devices = allocation.devices.into_iter().flat_map(|devices| devices.results);
    let drivers = devices.flatten().map(|device| (device.driver, Vec::new())).collect();
    Ok(Claim { uid: id.to_owned(), drivers, ..Claim::default() })
}

/// Notes that a pod uses claims; returns those that drivers have yet to prepare.
///
/// # Errors
/// When another claim of the same name has not been let go of.
pub fn begin(book: &mut Book, pod: &str, wanted: Book) -> Result<Work, String> {
    let mut work = Work::new();
    for (key, claim) in wanted {
        let known = book.entry(key.clone()).or_insert_with(|| claim.clone());
        if known.uid != claim.uid {
            let (name, uid) = (key.rsplit('/').next().unwrap_or_default(), &known.uid);
            return Err(format!(
                "old ResourceClaim with same name {name} and different UID {uid} still exists \
                 (previous pod force-deleted?!)"
            ));
        }
        known.pods.insert(pod.to_owned());
        if !known.prepared {
            for driver in known.drivers.keys() {
                work.entry(driver.clone()).or_default().push((key.clone(), claim.uid.clone()));
            }
        }
    }
    Ok(work)
}

/// The claims that only this pod uses.
#[must_use]
pub fn last(book: &Book, pod: &str) -> Work {
    let mut work = Work::new();
    for (key, claim) in book.iter().filter(|(_, claim)| claim.pods.contains(pod)) {
        for driver in claim.drivers.keys().filter(|_| claim.pods.len() == 1) {
            work.entry(driver.clone()).or_default().push((key.clone(), claim.uid.clone()));
        }
    }
    work
}

/// Forgets a pod, and the claims that only it used.
pub fn leave(book: &mut Book, pod: &str) {
    book.retain(|_, claim| !claim.pods.remove(pod) || !claim.pods.is_empty());
}

/// What a container needs to use the devices of those requests that it names.
///
/// # Errors
/// When a claim is not prepared.
pub fn devices(book: &Book, pod: &Pod, container: &Container) -> Result<Vec<String>, String> {
    let mut found: Vec<String> = Vec::new();
    let uses = container.resources.iter().flat_map(|resources| resources.claims.iter().flatten());
    let mut asked = Vec::new();
    for used in uses {
        let Some(entry) = entries(pod).find(|entry| entry.name == used.name) else { continue };
        asked.extend(named(pod, entry)?.map(|(name, _)| (name, used.request.as_ref())));
    }
    if let Some(made) = extended(pod) {
        let own = made.request_mappings.iter().filter(|m| m.container_name == container.name);
        asked.extend(own.map(|m| (made.resource_claim_name.clone(), Some(&m.request_name))));
    }
    for (name, request) in asked {
        let claim = book.get(&key(pod, &name)).filter(|claim| claim.pods.contains(uid(pod)));
        let claim = claim.ok_or_else(|| format!("ResourceClaim {name} is not prepared"))?;
        let wanted = |device: &&Device| {
            let all = request.is_none_or(String::is_empty);
            let requests = &device.requests;
            all || requests.is_empty() || requests.iter().any(|of| Some(of) == request)
        };
        for id in claim.drivers.values().flatten().filter(wanted).flat_map(|device| &device.cdi) {
            if !found.contains(id) {
                found.push(id.clone());
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(uid: &str, made: Value) -> Pod {
        let spec = json!({"containers": [], "resourceClaims": [
            {"name": "shared", "resourceClaimName": "toys"}, {"name": "own", "resourceClaimTemplateName": "t"}]});
        let metadata = json!({"name": "p", "namespace": "ns", "uid": uid});
        let status = json!({"resourceClaimStatuses": made});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status}))
            .unwrap()
    }

    fn claim(owner: &str, user: &str) -> ResourceClaim {
        let owner = json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": owner, "controller": true}]);
        let results = json!([{"request": "r", "driver": "d", "pool": "n", "device": "a"}]);
        serde_json::from_value(json!({
            "metadata": {"name": "c", "namespace": "ns", "uid": "c1", "ownerReferences": owner},
            "spec": {},
            "status": {"reservedFor": [{"resource": "pods", "name": "p", "uid": user}],
                "allocation": {"devices": {"results": results}}},
        }))
        .unwrap()
    }

    #[test]
    fn a_pod_has_claims_that_were_made_and_kept_for_it() {
        let text = "pod \"ns/p\": ResourceClaim not created yet";
        assert_eq!(names(&pod("u", json!([]))).unwrap_err(), text);
        let own = pod("u", json!([{"name": "own", "resourceClaimName": "p-own"}]));
        let wanted = [("p-own".to_owned(), true), ("toys".to_owned(), false)];
        assert_eq!(names(&own).unwrap(), wanted.into());
        assert_eq!(names(&pod("u", json!([{"name": "own"}]))).unwrap().len(), 1, "it needs none");
        assert_eq!(usable(&own, &claim("u", "u"), true).unwrap().drivers.len(), 1);
        let refused = |owner, user| usable(&own, &claim(owner, user), true).unwrap_err();
        assert!(refused("v", "u").ends_with("(pod is not owner)"));
        assert_eq!(refused("u", "v"), "pod p (u) is not allowed to use ResourceClaim c (c1)");
        let mut early = claim("u", "u");
        early.status.as_mut().unwrap().allocation = None;
        assert_eq!(usable(&own, &early, true).unwrap_err(), "ResourceClaim c: not allocated");
    }

    #[test]
    fn claims_are_prepared_for_the_first_pod_and_let_go_of_after_the_last() {
        let mut book = Book::new();
        let wanted = |uid: &str| {
            let drivers = [("d".to_owned(), Vec::new())].into();
            Book::from([(
                "ns/c".to_owned(),
                Claim { uid: uid.into(), drivers, ..Claim::default() },
            )])
        };
        let work = Work::from([("d".to_owned(), vec![("ns/c".to_owned(), "c1".to_owned())])]);
        assert_eq!(begin(&mut book, "one", wanted("c1")).unwrap(), work);
        assert_eq!(begin(&mut book, "one", wanted("c1")).unwrap(), work, "it was not done");
        book.get_mut("ns/c").unwrap().prepared = true;
        assert_eq!(begin(&mut book, "two", wanted("c1")).unwrap(), Work::new());
        assert!(begin(&mut book, "two", wanted("c2")).unwrap_err().contains("different UID c1"));
        assert_eq!(last(&book, "one"), Work::new(), "the other pod has it still");
        leave(&mut book, "one");
        assert_eq!(last(&book, "two"), work);
        leave(&mut book, "two");
        assert_eq!(book, Book::new());
    }

    #[test]
    fn containers_get_the_requests_that_they_name() {
        let pod = pod("u", json!([{"name": "own"}]));
        let device = |request: &str, cdi: &str| Device {
            requests: if request.is_empty() { Vec::new() } else { vec![request.to_owned()] },
            cdi: vec![cdi.to_owned()],
        };
        let devices_ = vec![device("", "all"), device("a", "a"), device("b", "b")];
        let toys = Claim {
            pods: ["u".to_owned()].into(),
            drivers: [("d".to_owned(), devices_)].into(),
            ..Claim::default()
        };
        let book = Book::from([("ns/toys".to_owned(), toys)]);
        let given = |claims: Value| {
            let container = json!({"name": "c", "resources": {"claims": claims}});
            let container: Container = serde_json::from_value(container).unwrap();
            devices(&book, &pod, &container).map(|found| found.join(" "))
        };
        assert_eq!(given(json!([])).unwrap(), "");
        assert_eq!(given(json!([{"name": "shared"}, {"name": "own"}])).unwrap(), "all a b");
        assert_eq!(given(json!([{"name": "shared", "request": "b"}])).unwrap(), "all b");
        let book = Book::new();
        let container = json!({"name": "c", "resources": {"claims": [{"name": "shared"}]}});
        let container: Container = serde_json::from_value(container).unwrap();
        assert!(devices(&book, &pod, &container).unwrap_err().ends_with("is not prepared"));
    }

    #[test]
    fn a_container_gets_the_devices_of_its_extended_resources() {
        let mappings =
            json!([{"containerName": "a", "resourceName": "x.io/gpu", "requestName": "r"}]);
        let status = json!({"extendedResourceClaimStatus": {"resourceClaimName": "c", "requestMappings": mappings}});
        let pod = Pod {
            spec: None,
            status: serde_json::from_value(status).unwrap(),
            ..pod("u", json!([]))
        };
        assert_eq!(names(&pod).unwrap(), [("c".to_owned(), true)].into());
        let prepared = ["r", "s"].map(|request| json!({"requests": [request], "cdi": [request]}));
        let book = serde_json::from_value(
            json!({"ns/c": {"uid": "c", "pods": ["u"], "drivers": {"d": prepared}}}),
        )
        .unwrap();
        let of = |name: &str| {
            devices(&book, &pod, &Container { name: name.into(), ..Container::default() })
        };
        assert_eq!((of("a"), of("b")), (Ok(vec!["r".to_owned()]), Ok(vec![])));
    }
}
