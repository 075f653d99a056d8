//! The variables of a container, and where their values come from.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Container, EnvVar, Secret};

use crate::cluster::{CachedCluster, Lookup};
use crate::object::{Object, ObjectRef};
use crate::text;

/// Maximum number of variables, and of `envFrom` sources, that are read for one container.
const MAX_VARIABLES: usize = 500;

/// Longer values are certificates or files, and are left out.
const MAX_VALUE_BYTES: usize = 4096;

/// Maximum length of a text after its variables are expanded.
const MAX_EXPANDED_BYTES: usize = 16 << 10;

/// Returns the keys and values of a ConfigMap or Secret. Binary values are empty.
pub(super) fn data(object: &Object) -> BTreeMap<String, String> {
    let is_secret = object.reference.is::<Secret>();
    let encoded: BTreeMap<String, ByteString> =
        object.field(&[if is_secret { "data" } else { "binaryData" }]);

    let mut data = if is_secret { BTreeMap::new() } else { object.field(&["data"]) };
    for (key, value) in encoded {
        data.insert(key, String::from_utf8(value.0).unwrap_or_default());
    }
    data
}

/// A key of a ConfigMap or Secret.
#[derive(Clone)]
pub(super) struct Key {
    pub(super) object: ObjectRef,
    pub(super) name: String,
}

impl std::fmt::Display for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the key {:?} of {}", self.name, self.object)
    }
}

pub(super) struct Variable {
    pub(super) name: String,
    /// `None` if the pod's spec has the value.
    pub(super) source: Option<Key>,
    /// `None` if it is unknown. It may be a Secret's, so it must not become part of a finding.
    pub(super) confidential_value: Option<String>,
}

impl Variable {
    pub(super) fn is_secret(&self) -> bool {
        self.source.as_ref().is_some_and(|key| key.object.is::<Secret>())
    }

    /// Returns the value, unless it is a Secret's.
    pub(super) fn value(&self) -> Option<&str> {
        self.confidential_value.as_deref().filter(|_| !self.is_secret())
    }

    /// Returns where the value is written, for use inside a sentence.
    pub(super) fn origin(&self) -> String {
        self.source.as_ref().map_or("env".to_owned(), Key::to_string)
    }
}

#[derive(Default)]
pub(super) struct Environment {
    /// In the order of definition. The last one of a name applies.
    pub(super) variables: Vec<Variable>,
    /// The variables that are unset because their optional key does not exist.
    pub(super) skipped: Vec<Variable>,
    /// The sources of `envFrom` that do not exist.
    pub(super) missing_sources: Vec<ObjectRef>,
    /// Whether there may be further variables.
    pub(super) is_partial: bool,
}

impl Environment {
    pub(super) fn of(cluster: &CachedCluster, pod: &ObjectRef, container: &Container) -> Self {
        let mut environment = Self::default();

        for source in container.env_from.iter().flatten().take(MAX_VARIABLES) {
            let secret =
                source.secret_ref.as_ref().map(|reference| pod.sibling::<Secret>(&reference.name));
            let map = source
                .config_map_ref
                .as_ref()
                .map(|reference| pod.sibling::<ConfigMap>(&reference.name));
            let Some(object) = secret.or(map).filter(|_| !environment.is_full()) else { continue };

            let prefix = source.prefix.as_deref().unwrap_or_default();
            match cluster.get(&object) {
                Lookup::Missing => environment.missing_sources.push(object),
                Lookup::Unreadable => environment.is_partial = true,
                Lookup::Found(found) => {
                    for (key, value) in data(&found) {
                        let name = format!("{prefix}{key}");
                        let source = Key { object: object.clone(), name: key };
                        environment.add(name, Some(source), Some(value));
                    }
                }
            }
        }

        let variables = container.env.iter().flatten().take(MAX_VARIABLES);
        for variable in variables.take_while(|_| !cluster.is_exhausted()) {
            environment.add_from_spec(cluster, pod, variable);
        }

        environment.is_partial |= environment.is_full();
        environment
    }

    fn is_full(&self) -> bool {
        self.variables.len() >= MAX_VARIABLES
    }

    fn add(&mut self, name: String, source: Option<Key>, value: Option<String>) {
        if !self.is_full() {
            let confidential_value = value.filter(|value| value.len() <= MAX_VALUE_BYTES);
            self.variables.push(Variable { name, source, confidential_value });
        }
    }

    fn add_from_spec(&mut self, cluster: &CachedCluster, pod: &ObjectRef, variable: &EnvVar) {
        let name = variable.name.clone();
        let Some(from) = &variable.value_from else {
            let value = self.expand(variable.value.as_deref().unwrap_or_default(), &["$("]);
            return self.add(name, None, Some(value));
        };

        let source = match (&from.secret_key_ref, &from.config_map_key_ref) {
            (Some(it), _) => Key { object: pod.sibling::<Secret>(&it.name), name: it.key.clone() },
            (_, Some(it)) => {
                Key { object: pod.sibling::<ConfigMap>(&it.name), name: it.key.clone() }
            }
            _ => return self.add(name, None, None),
        };

        match cluster.get(&source.object) {
            Lookup::Unreadable => self.add(name, Some(source), None),
            lookup => match lookup.found().and_then(|object| data(&object).remove(&source.name)) {
                Some(value) => self.add(name, Some(source), Some(value)),
                None => {
                    self.skipped.push(Variable {
                        name,
                        source: Some(source),
                        confidential_value: None,
                    });
                }
            },
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&Variable> {
        self.variables.iter().rfind(|variable| variable.name == name)
    }

    /// Returns the variables that no later one replaces.
    pub(super) fn effective(&self) -> impl Iterator<Item = &Variable> {
        let is_last = |variable: &&Variable| {
            self.get(&variable.name).is_some_and(|last| std::ptr::eq(last, *variable))
        };
        self.variables.iter().filter(is_last)
    }

    /// Returns the name that `wanted` was probably meant to be, such as `db-host` for `DB_HOST`.
    pub(super) fn near_miss(&self, wanted: &str) -> Option<&Variable> {
        let distances = self.variables.iter().filter_map(|variable| {
            let name = variable.name.replace(['-', '.'], "_");
            Some((text::typo_distance(wanted, &name)?, variable))
        });
        distances.min_by_key(|(distance, _)| *distance).map(|(_, variable)| variable)
    }

    /// Replaces the references that begin with one of `openers`: `$(`, `${` or `$`. Those to
    /// unknown variables and to Secrets stay.
    pub(super) fn expand(&self, text: &str, openers: &[&str]) -> String {
        let mut expanded = String::new();
        let mut rest = text;

        while let Some(start) = rest.find('$').filter(|_| expanded.len() < MAX_EXPANDED_BYTES) {
            expanded.push_str(&rest[..start]);
            rest = &rest[start..];

            let known = Reference::at_start_of(rest)
                .filter(|reference| openers.contains(&reference.opener))
                .and_then(|reference| {
                    Some((self.get(reference.name)?.value()?, reference.text.len()))
                });
            let (value, length) = known.unwrap_or(("$", 1));
            expanded.push_str(value);
            rest = &rest[length..];
        }

        expanded + rest
    }
}

/// A reference to a variable, such as `$(NAME)`, `${NAME}` or `$NAME`.
pub(super) struct Reference<'a> {
    pub(super) text: &'a str,
    pub(super) opener: &'static str,
    pub(super) name: &'a str,
}

impl<'a> Reference<'a> {
    fn at_start_of(text: &'a str) -> Option<Self> {
        [("$(", ")"), ("${", "}"), ("$", "")].into_iter().find_map(|(opener, closer)| {
            let rest = text.strip_prefix(opener)?;
            let name = rest.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next()?;

            let is_complete = !name.is_empty() && rest[name.len()..].starts_with(closer);
            let length = opener.len() + name.len() + closer.len();
            is_complete.then(|| Self { text: &text[..length], opener, name })
        })
    }

    pub(super) fn all(text: &'a str) -> impl Iterator<Item = Self> {
        let starts = text.match_indices('$').take(MAX_VARIABLES);
        let unescaped = starts.filter(|(start, _)| !text[..*start].ends_with('$'));
        unescaped.filter_map(|(start, _)| Self::at_start_of(&text[start..]))
    }
}
