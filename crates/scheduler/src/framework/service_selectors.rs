//! Finds the Services that select a pod, for default topology spread constraints.
//!
//! Every pod is looked up several times, so the selectors are indexed by one of their labels.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use client::Key;
use collect_btree::CollectBTree as _;

/// The labels of a pod, or the selector of a Service.
pub type Labels = BTreeMap<String, String>;

/// Returns whether `labels` has every `required` label, with the same value.
pub(crate) fn contains_all_labels(labels: &Labels, required: &Labels) -> bool {
    required.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// The selectors of all Services.
#[derive(Debug, Default)]
pub struct ServiceSelectors {
    selectors: HashMap<Key, Labels>,
    /// The Services by the `index_key` of their selector's first label.
    by_first_label: HashMap<String, BTreeSet<Key>>,
}

fn index_key(namespace: &str, (key, value): (&String, &String)) -> String {
    [namespace, "/", key, "=", value].concat()
}

impl ServiceSelectors {
    /// Replaces the selector of a Service. `None` removes it.
    pub fn update(&mut self, service: &Key, selector: Option<Labels>) {
        let first_label =
            |selector: &Labels| Some(index_key(&service.namespace, selector.first_key_value()?));

        if let Some(label) = self.selectors.remove(service).as_ref().and_then(first_label)
            && let Some(services) = self.by_first_label.get_mut(&label)
        {
            services.remove(service);
            if services.is_empty() {
                self.by_first_label.remove(&label);
            }
        }

        if let Some(selector) = selector
            && let Some(label) = first_label(&selector)
        {
            self.by_first_label.entry(label).or_default().insert(service.clone());
            self.selectors.insert(service.clone(), selector);
        }
    }

    /// Returns the union of the selectors in `namespace` that match a pod with these labels.
    #[must_use]
    pub fn merge_matching(&self, namespace: &str, labels: &Labels) -> Labels {
        labels
            .iter()
            .filter_map(|label| self.by_first_label.get(&index_key(namespace, label)))
            .flatten()
            .filter_map(|service| self.selectors.get(service))
            .filter(|selector| contains_all_labels(labels, selector))
            .flat_map(Labels::clone)
            .collect_map()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(text: &str) -> Labels {
        let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn only_fully_matching_selectors_in_the_namespace_are_merged() {
        let mut services = ServiceSelectors::default();
        services.update(&Key::new("ns", "first"), Some(labels("a=1")));
        services.update(&Key::new("ns", "second"), Some(labels("b=2,c=3")));
        services.update(&Key::new("ns", "partial"), Some(labels("a=1,e=5")));
        services.update(&Key::new("other", "foreign"), Some(labels("d=4")));

        assert_eq!(
            services.merge_matching("ns", &labels("a=1,b=2,c=3,d=4")),
            labels("a=1,b=2,c=3")
        );
    }

    #[test]
    fn changed_and_deleted_selectors_leave_the_index() {
        let mut services = ServiceSelectors::default();
        let service = Key::new("ns", "web");
        services.update(&service, Some(labels("a=1")));
        services.update(&service, Some(labels("b=2")));
        assert_eq!(services.merge_matching("ns", &labels("a=1,b=2")), labels("b=2"));

        services.update(&service, None);
        assert!(services.selectors.is_empty() && services.by_first_label.is_empty());
    }
}
