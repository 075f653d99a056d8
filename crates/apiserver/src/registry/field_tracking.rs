//! Records the author of a write in the object's `managedFields`.

use api::managedfields::{Converter, FieldManager};
use apimachinery::value::Value;

use crate::request::{Request, WriteOptions};

/// How a write is recorded in `managedFields`.
#[derive(Debug)]
pub(crate) enum FieldTracking<'a> {
    /// As an update by the given field manager.
    Update(&'a WriteOptions),
    /// As a server-side apply, which updates `managedFields` itself and uses this converter.
    Apply(&'a Converter<'a>),
    /// Not recorded, like upstream's binding. A write to `scale` has updated `managedFields` itself.
    None,
}

impl FieldTracking<'_> {
    /// Records the write in `managedFields`. Call this after defaulting and before admission.
    pub(crate) fn record(
        &self,
        old: Option<&Value>,
        new: &mut Value,
        request: &Request,
        converter: &Converter<'_>,
        now: jiff::Timestamp,
    ) {
        if let Self::Update(options) = self {
            let subresource = request.subresource;
            let writer = FieldManager { manager: &options.manager, subresource, now };
            api::managedfields::track_update(old, new, converter, writer);
        }
    }
}
