//! Cross-version field ownership. A manager's field paths use the API version that it wrote in, so
//! a write is compared, and pruned, in each of these versions.
//!
//! Built-in kinds are converted here. A custom resource may need its conversion webhook, and this
//! crate does no I/O: the caller makes the call and repeats the computation. See [`Converter`].

use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use crate::catalog::Catalog;
use crate::resource::Resource;
use apimachinery::meta::split_api_version;
use apimachinery::schema::Type;
use apimachinery::value::Value;

/// Converts the objects of one write between the API versions of their resource.
///
/// If a result must come from a conversion webhook and is not known yet, the converter assumes that
/// both versions have the same fields, and records the call. The computation that used it is then
/// only an estimate. To get the exact one, repeat it until [`Self::take_pending`] returns `None`.
#[derive(Debug)]
pub struct Converter<'a> {
    resource: &'a Resource,
    webhook_calls: Mutex<WebhookCalls>,
}

/// A conversion that needs the CRD's webhook.
#[derive(Debug, PartialEq)]
pub struct WebhookCall {
    /// The object to convert, without `managedFields`.
    pub object: Value,
    /// The `desiredAPIVersion`.
    pub api_version: String,
}

#[derive(Debug, Default)]
struct WebhookCalls {
    /// The calls that were made, with their results.
    finished: Vec<(WebhookCall, Value)>,
    /// The first missing result. Later ones may depend on its estimate, and are not recorded.
    pending: Option<WebhookCall>,
}

impl<'a> Converter<'a> {
    /// Creates a converter for a write in the version of `resource`.
    pub fn new(resource: &'a Resource) -> Self {
        Self { resource, webhook_calls: Mutex::default() }
    }

    /// Returns the resource that is written.
    pub fn resource(&self) -> &'a Resource {
        self.resource
    }

    /// Returns the webhook call that the last computation lacked.
    pub fn take_pending(&self) -> Option<WebhookCall> {
        self.webhook_calls().pending.take()
    }

    /// Supplies the result of a call from [`Self::take_pending`].
    pub fn resolve(&self, call: WebhookCall, converted: Value) {
        self.webhook_calls().finished.push((call, converted));
    }

    /// Returns the schema of `api_version`, or `None` if its fields are those of the written
    /// version.
    pub(crate) fn other_schema(&self, api_version: &str) -> Option<&'a Type> {
        let resource = self.resource;
        if split_api_version(api_version) == (&*resource.group, &*resource.version) {
            return None;
        }

        if resource.custom {
            let conversion = resource.conversion.as_ref().filter(|c| !c.webhook.is_null())?;
            return conversion.schemas.get(api_version).map(|schema| &**schema);
        }

        self.builtin(api_version).map(|builtin| &*builtin.schema)
    }

    /// Converts an object to the written version, or to one that has an [`Self::other_schema`].
    pub(crate) fn convert(&self, object: &Value, api_version: &str) -> Value {
        let source_version = object["apiVersion"].text();
        if source_version == api_version {
            return object.clone();
        }

        if let Some(target) = self.builtin(api_version) {
            return self.builtin(source_version).unwrap_or(self.resource).convert(object, target);
        }

        let object = super::without_managed_fields(object);
        let call = WebhookCall { object, api_version: api_version.to_owned() };
        let mut calls = self.webhook_calls();
        if let Some((_, converted)) = calls.finished.iter().find(|(made, _)| *made == call) {
            return converted.clone();
        }

        let mut estimate = call.object.clone();
        estimate.set("apiVersion", api_version);
        calls.pending.get_or_insert(call);
        estimate
    }

    fn builtin(&self, api_version: &str) -> Option<&'static Resource> {
        static BUILTIN: LazyLock<Catalog> = LazyLock::new(Catalog::builtin);
        if self.resource.custom {
            return None;
        }

        let (group, version) = split_api_version(api_version);
        BUILTIN.find_kind(group, version, &self.resource.kind).map(|builtin| &**builtin)
    }

    fn webhook_calls(&self) -> MutexGuard<'_, WebhookCalls> {
        self.webhook_calls.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
