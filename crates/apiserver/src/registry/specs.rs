//! Specs of pods that were let in lately.
//!
//! Pods of one template come by the hundred and differ in nothing but their metadata. A spec that is the same as one before is taken
//! from here as text: it has its defaults, was found sound and need not be written out again.

use std::collections::VecDeque;

use api::catalog::Resource;
use api::object::Value;
use parking_lot::RwLock;

/// Templates whose pods are made at the same time, beyond which more are forgotten than remembered.
pub(super) const SPECS_MAX: usize = 16;

/// The latest specs, each as text with its tree at hand.
#[derive(Debug, Default)]
pub(crate) struct Specs(RwLock<VecDeque<Value>>);

impl Specs {
    /// Puts what is remembered in the place of a spec that is the same.
    pub(crate) fn recall(&self, resource: &Resource, object: &mut Value) {
        let Some(spec) = spec(resource, object) else { return };
        let known = self.0.read().iter().find(|known| **known == *spec).cloned();
        if let Some(known) = known {
            *spec = known;
        }
    }

    /// Remembers the spec of an object that was found sound and gave no warning.
    pub(crate) fn remember(&self, resource: &Resource, object: &mut Value) {
        let Some(spec) = spec(resource, object) else { return };
        // Whether claims can be made for these depends on the pod's name.
        let named = spec["volumes"].items().iter().any(|volume| volume.has("ephemeral"));
        if named || spec.as_unread().is_some() {
            return;
        }
        spec.close();
        let mut known = self.0.write();
        known.truncate(SPECS_MAX - 1);
        known.push_front(spec.clone());
    }
}

fn spec<'a>(resource: &Resource, object: &'a mut Value) -> Option<&'a mut Value> {
    (resource.storage_prefix == "pods").then(|| object.get_mut("spec")).flatten()
}

#[cfg(test)]
mod tests {
    use api::catalog::Catalog;
    use api::json;

    use super::*;

    #[test]
    fn only_the_same_spec_is_known() {
        let catalog = Catalog::builtin();
        let pods = catalog.find("", "v1", "pods").unwrap();
        let pod = |image: &str| json!({"spec": {"containers": [{"name": "c", "image": image}]}});
        let specs = Specs::default();
        specs.remember(pods, &mut pod("a"));
        for (image, known) in [("a", true), ("b", false)] {
            let mut pod = pod(image);
            specs.recall(pods, &mut pod);
            assert_eq!(pod["spec"].as_unread().is_some(), known);
            assert_eq!(pod["spec"]["containers"].items()[0]["image"].text(), image);
        }
        for i in 0..SPECS_MAX {
            specs.remember(pods, &mut pod(&i.to_string()));
        }
        let mut first = pod("a");
        specs.recall(pods, &mut first);
        assert!(first["spec"].as_unread().is_none(), "the oldest is forgotten");
    }

    #[test]
    fn what_depends_on_the_name_is_judged_each_time() {
        let catalog = Catalog::builtin();
        let pods = catalog.find("", "v1", "pods").unwrap();
        let mut pod = json!({"spec": {"volumes": [{"name": "v", "ephemeral": {}}]}});
        let specs = Specs::default();
        specs.remember(pods, &mut pod);
        assert!(specs.0.read().is_empty());
    }
}
