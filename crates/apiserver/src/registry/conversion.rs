//! Custom resources in other versions than they are stored in, and with defaults that came later.
//!
//! Versions that differ by more than their names are converted by the definition's webhook
//! (<https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definition-versioning/>). What comes
//! of it is kept with the object, so that reads and watches of it ask once.

use std::sync::Arc;
use std::time::Duration;

use api::catalog::{Form, Resource, api_version};
use apimachinery::error::ApiError;
use apimachinery::json;
use apimachinery::value::Value;
use bytes::Bytes;

use super::Api;
use super::commit::Ready;
use crate::egress::webhook;
use crate::storage::cacher::Cache;
use crate::storage::cacher::entry::Entry;

/// How long a conversion may take.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Entries as `resource` shows them today.
///
/// # Errors
/// 500 when a webhook does not convert them.
pub(crate) async fn shown(
    cache: &Cache,
    resource: &Resource,
    mut entries: Vec<Arc<Entry>>,
) -> Result<Vec<Arc<Entry>>, ApiError> {
    let Some(form) = &resource.form else { return Ok(entries) };
    let (mut left, version) = (Vec::new(), resource.api_version());
    for (at, entry) in entries.iter_mut().enumerate() {
        match entry.form(&form.id) {
            Some(known) => *entry = known,
            None if !form.fills && entry.revision >= form.since && entry.is_of(&version) => {}
            None => left.push(at),
        }
    }
    if left.is_empty() {
        return Ok(entries);
    }
    let stored: Vec<Value> = left.iter().map(|at| entries[*at].parse()).collect();
    let converted = convert(cache, resource, form, &version, stored.clone()).await?;
    for ((at, stored), mut object) in left.into_iter().zip(stored).zip(converted) {
        let entry = &mut entries[at];
        // What is newer only by the latest schema: a watch outlives the schema that it began with.
        if (entry.revision < form.since
            || (!entry.is_of(&version) && latest(cache, resource, form)))
            && let Ok(known) = apimachinery::codec::conform(object.clone(), &resource.schema)
        {
            object = known.value;
        }
        api::defaults::apply(&mut object, resource);
        let other = (object != stored).then(|| Entry::other(&object, entry.revision));
        entry.keep_form(&form.id, other.clone());
        if let Some(other) = other {
            // Shown again, it is as it should be.
            other.keep_form(&form.id, None);
            *entry = other;
        }
    }
    Ok(entries)
}

/// Whether the definition still says what `form` was made of.
fn latest(cache: &Cache, resource: &Resource, form: &Form) -> bool {
    let name = format!("{}.{}", resource.plural, resource.group);
    let found = cache.shelf(crate::controllers::crd::SHELF).get(&name);
    found.is_some_and(|definition| {
        apimachinery::meta::generation(&definition.tree()) == form.generation
    })
}

/// Objects in another version of their resource.
async fn convert(
    cache: &Cache,
    resource: &Resource,
    form: &Form,
    version: &str,
    mut objects: Vec<Value>,
) -> Result<Vec<Value>, ApiError> {
    let mut foreign: Vec<&mut Value> = objects
        .iter_mut()
        .filter(|object| apimachinery::meta::type_meta(object).0 != version)
        .collect();
    if foreign.is_empty() {
        return Ok(objects);
    }
    if form.webhook.is_null() {
        foreign.iter_mut().for_each(|object| object.set("apiVersion", version));
        return Ok(objects);
    }
    let failed = |why: String| {
        let kind = &resource.kind;
        ApiError::Internal(format!("conversion webhook for {version}, Kind={kind} failed: {why}"))
    };
    let of = webhook::version(&form.webhook["conversionReviewVersions"]);
    let review = json!({
        "apiVersion": format!("apiextensions.k8s.io/{of}"), "kind": "ConversionReview",
        "request": {
            "uid": uuid::Uuid::new_v4().to_string(), "desiredAPIVersion": version,
            "objects": Value::Array(foreign.iter().map(|object| (**object).clone()).collect()),
        },
    });
    let client = &form.webhook["clientConfig"];
    let mut answer = webhook::ask(cache, client, "", &review, TIMEOUT).await.map_err(failed)?;
    if answer["result"]["status"].text() != "Success" {
        return Err(failed(answer["result"]["message"].text().to_owned()));
    }
    let made = answer.remove("convertedObjects").unwrap_or_default();
    let made = made.items();
    if made.len() != foreign.len() {
        return Err(failed(format!("expected {} objects, got {}", foreign.len(), made.len())));
    }
    for (object, new) in foreign.into_iter().zip(made) {
        if apimachinery::meta::type_meta(new) != (version, resource.kind.as_ref()) {
            let (version, kind) = apimachinery::meta::type_meta(new);
            return Err(failed(format!("got an object of {version}, Kind={kind}")));
        }
        let mut new = new.clone();
        // Of what all objects have, only these are its business.
        let mut metadata = object["metadata"].clone();
        for key in ["labels", "annotations"] {
            match new["metadata"].get(key).cloned() {
                Some(value) => metadata.set(key, value),
                None => drop(metadata.remove(key)),
            }
        }
        new.set("metadata", metadata);
        *object = new;
    }
    Ok(objects)
}

impl Api {
    /// An entry as `resource` shows it today.
    ///
    /// # Errors
    /// 500 when a webhook does not convert it.
    pub(crate) async fn shown(
        &self,
        resource: &Resource,
        entry: Arc<Entry>,
    ) -> Result<Arc<Entry>, ApiError> {
        if resource.form.is_none() {
            return Ok(entry);
        }
        let mut shown = shown(&self.cache, resource, vec![entry.clone()]).await?;
        Ok(shown.pop().unwrap_or(entry))
    }

    /// The bytes of an entry as this resource serves them.
    ///
    /// # Errors
    /// 500 when a webhook does not convert it.
    pub(crate) async fn serve(
        &self,
        resource: &Resource,
        entry: &Arc<Entry>,
    ) -> Result<Bytes, ApiError> {
        let entry = self.shown(resource, entry.clone()).await?;
        if entry.revision == 0 {
            // Never stored: a dry run has no revision to show.
            let mut value = super::list::parsed(resource, &entry);
            value.remove_at(&["metadata", "resourceVersion"]);
            return Ok(value.to_bytes().into());
        }
        Ok(super::list::served(resource, entry).bytes.clone())
    }

    /// An object ready to be stored, in the version for that.
    ///
    /// # Errors
    /// 500 when a webhook does not convert it.
    pub(crate) async fn ready(
        &self,
        resource: &Resource,
        mut object: Value,
    ) -> Result<Ready, ApiError> {
        if let Some(form) = resource.form.as_ref().filter(|form| !form.webhook.is_null()) {
            let version = resource.storage_api_version();
            let made = convert(&self.cache, resource, form, &version, vec![object]).await?;
            object = made.into_iter().next().unwrap_or_default();
        }
        Ok(Ready::new(resource, object))
    }

    /// An object of one row as it is in another row of the same objects.
    ///
    /// # Errors
    /// 500 when a webhook does not convert it.
    pub(crate) async fn converted(
        &self,
        object: &Value,
        from: &Resource,
        to: &Resource,
    ) -> Result<Value, ApiError> {
        let object = object.clone();
        let version = to.api_version();
        if api_version(&from.group, &from.version) == version {
            return Ok(object);
        }
        if let Some(form) = &to.form {
            let made = convert(&self.cache, to, form, &version, vec![object]).await?;
            return Ok(made.into_iter().next().unwrap_or_default());
        }
        Ok(from.convert(&object, to))
    }
}
