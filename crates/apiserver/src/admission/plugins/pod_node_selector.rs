//! The PodNodeSelector admission plugin: adds a namespace's node selector to its new pods, and
//! limits the selectors that they may have.
//!
//! Upstream: `plugin/pkg/admission/podnodeselector`.

use std::collections::BTreeMap;

use apimachinery::error::ApiError;
use apimachinery::names::{validate_label_value, validate_qualified_name};
use tonic::async_trait;

use super::{MutatingPlugin, ValidatingPlugin};
use crate::admission::AdmissionAttributes;
use crate::admission::matching::request_namespace;
use crate::config_validation::InvalidField;

/// The annotation with a namespace's node selector.
const ANNOTATION: &str = "scheduler.alpha.kubernetes.io/node-selector";

/// The key in the configuration whose selector applies to namespaces without the annotation.
const CLUSTER_DEFAULT_KEY: &str = "clusterDefaultNodeSelector";

type Labels = BTreeMap<String, String>;

#[derive(Debug, thiserror::Error)]
#[error("invalid selector: {term:?}: {reason}")]
struct InvalidSelector {
    term: String,
    reason: String,
}

#[derive(Debug, Default)]
pub(in crate::admission) struct PodNodeSelector {
    cluster_default: Labels,
    /// By namespace, the only labels that pods may select. An empty set allows all.
    allowed: BTreeMap<String, Labels>,
}

impl PodNodeSelector {
    /// Parses the selectors of `podNodeSelectorPluginConfig`.
    pub(in crate::admission) fn new(
        selectors: BTreeMap<String, Option<String>>,
    ) -> Result<Self, InvalidField> {
        let mut allowed = BTreeMap::new();
        for (key, text) in selectors {
            let labels = parse_selector(&text.unwrap_or_default()).map_err(|error| {
                InvalidField::new(format!("podNodeSelectorPluginConfig.{key}"), error)
            })?;
            allowed.insert(key, labels);
        }

        Ok(Self {
            cluster_default: allowed.remove(CLUSTER_DEFAULT_KEY).unwrap_or_default(),
            allowed,
        })
    }

    /// Returns the selector of the request's namespace.
    fn namespace_selector(&self, attrs: &AdmissionAttributes<'_>) -> Result<Labels, ApiError> {
        let namespace = request_namespace(attrs);
        let annotation = namespace
            .as_deref()
            .and_then(|object| apimachinery::meta::annotation(object, ANNOTATION));

        match annotation {
            None => Ok(self.cluster_default.clone()),
            Some(text) => parse_selector(text).map_err(|error| {
                attrs.forbidden(format!("the namespace's annotation {ANNOTATION} has an {error}"))
            }),
        }
    }

    /// Checks the pod's selector against the namespace's, and against the allowed labels.
    fn check(&self, attrs: &AdmissionAttributes<'_>, required: &Labels) -> Result<(), ApiError> {
        let selected = || attrs.object["spec"]["nodeSelector"].members();
        if selected().any(|(key, value)| required.get(key).is_some_and(|own| own != value.text())) {
            return Err(attrs.forbidden(
                "pod node label selector conflicts with its namespace node label selector",
            ));
        }

        if let Some(allowed) = self.allowed.get(&attrs.request.namespace)
            && !allowed.is_empty()
            && selected().any(|(key, value)| allowed.get(key).is_none_or(|own| own != value.text()))
        {
            return Err(attrs.forbidden(
                "pod node label selector labels conflict with its namespace whitelist",
            ));
        }

        Ok(())
    }
}

#[async_trait]
impl MutatingPlugin for PodNodeSelector {
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_create_of("", "pods") {
            return Ok(());
        }

        let required = self.namespace_selector(attrs)?;
        for (key, value) in &required {
            let path = ["spec", "nodeSelector", key];
            if attrs.object.at(&path).is_none() {
                attrs.object.set_at(&path, value.as_str());
            }
        }

        self.check(attrs, &required)
    }
}

#[async_trait]
impl ValidatingPlugin for PodNodeSelector {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_create_of("", "pods") {
            return Ok(());
        }

        self.check(attrs, &self.namespace_selector(attrs)?)
    }
}

/// Parses `key=value,key=value`. Upstream: `labels.ConvertSelectorToLabelsMap`.
fn parse_selector(text: &str) -> Result<Labels, InvalidSelector> {
    let parse_term = |term: &str| {
        let invalid = |reason: String| InvalidSelector { term: term.to_owned(), reason };
        let (key, value) =
            term.split_once('=').ok_or_else(|| invalid("must have the form key=value".into()))?;
        let key = key.trim();
        let value = value.trim();

        match validate_qualified_name(key).into_iter().chain(validate_label_value(value)).next() {
            Some(reason) => Err(invalid(reason)),
            None => Ok((key.to_owned(), value.to_owned())),
        }
    };

    if text.is_empty() { Ok(Labels::new()) } else { text.split(',').map(parse_term).collect() }
}
