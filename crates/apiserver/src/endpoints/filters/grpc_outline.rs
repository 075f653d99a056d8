//! Reads from the message of a gRPC call what a REST request has in its URL, so that both are
//! classified alike.

use apimachinery::Subresource;
use bytes::Bytes;
use prost::Message;
use wire::apiserver as pb;

use crate::authorization::rbac::Attributes;
use crate::flow_control::RequestShape;

/// The operations of a call of the `Objects` service.
#[derive(Debug, Default)]
pub(crate) struct CallOutline {
    verb: &'static str,
    /// One per item of a batch, without consecutive repetitions.
    targets: Vec<Target>,
    name: String,
    field_selector: String,
    shape: RequestShape,
}

#[derive(Debug, PartialEq)]
struct Target {
    resource: pb::Resource,
    subresource: String,
    namespace: String,
}

impl CallOutline {
    /// Decodes the message for the method at `path`. Returns `None` if it is malformed or is not an
    /// operation on objects.
    pub(crate) fn decode(path: &str, message: Bytes) -> Option<Self> {
        Some(match path.strip_prefix("/ironclad.api.v1.Objects/")? {
            "Get" => {
                let get = pb::GetRequest::decode(message).ok()?;
                Self::single("get", get.key, get.subresource)
            }
            "List" => {
                let list = pb::ListRequest::decode(message).ok()?;
                let limit = usize::try_from(list.limit).unwrap_or(0);
                let shape = RequestShape { limit, ..RequestShape::default() };
                Self::collection("list", list.key, list.field_selector, shape)
            }
            "Watch" => {
                let watch = pb::WatchRequest::decode(message).ok()?;
                let sends_initial_events = watch.revision == 0;
                let shape = RequestShape { sends_initial_events, ..RequestShape::default() };
                Self::collection("watch", watch.key, watch.field_selector, shape)
            }
            "Create" => {
                let create = pb::CreateRequest::decode(message).ok()?;
                Self::single("create", create.key, create.subresource)
            }
            "Update" => {
                let update = pb::UpdateRequest::decode(message).ok()?;
                Self::single("update", update.key, update.subresource)
            }
            "Patch" => {
                let patch = pb::PatchRequest::decode(message).ok()?;
                Self::single("patch", patch.key, patch.subresource)
            }
            "Delete" => {
                Self::single("delete", pb::DeleteRequest::decode(message).ok()?.key, String::new())
            }
            "DeleteCollection" => {
                let delete = pb::DeleteCollectionRequest::decode(message).ok()?;
                let shape = RequestShape::default();
                Self::collection("deletecollection", delete.key, delete.field_selector, shape)
            }
            "CreateMany" => {
                let items = pb::CreateManyRequest::decode(message).ok()?.items.into_iter();
                Self::batch("create", items.map(|item| Target::new(item.key, item.subresource)))
            }
            "UpdateStatus" => {
                let items = pb::UpdateStatusRequest::decode(message).ok()?.items.into_iter();
                Self::batch("patch", items.map(|item| Target::new(item.key, "status".into())))
            }
            "Bind" => {
                let items = pb::BindRequest::decode(message).ok()?.items.into_iter();
                Self::batch("create", items.map(|item| Target::binding(item.namespace)))
            }
            _ => return None,
        })
    }

    fn single(verb: &'static str, mut key: Option<pb::Key>, subresource: String) -> Self {
        let name = key.as_mut().map(|key| std::mem::take(&mut key.name)).unwrap_or_default();
        Self { verb, targets: vec![Target::new(key, subresource)], name, ..Self::default() }
    }

    fn collection(
        verb: &'static str,
        key: Option<pb::Key>,
        field_selector: String,
        shape: RequestShape,
    ) -> Self {
        // These verbs ignore the name, so it must not make them look cheap.
        let name = String::new();
        Self { name, field_selector, shape, ..Self::single(verb, key, String::new()) }
    }

    fn batch(verb: &'static str, items: impl Iterator<Item = Target>) -> Self {
        let mut targets: Vec<Target> = items.collect();
        let shape = RequestShape { batch_items: targets.len(), ..RequestShape::default() };
        targets.dedup();

        Self { verb, targets, shape, ..Self::default() }
    }

    pub(super) fn shape(&self) -> RequestShape {
        self.shape
    }

    pub(super) fn operations(&self) -> impl Iterator<Item = Attributes<'_>> {
        self.targets.iter().map(|target| Attributes {
            verb: self.verb,
            group: &target.resource.group,
            version: &target.resource.version,
            resource: &target.resource.resource,
            subresource: &target.subresource,
            namespace: &target.namespace,
            name: &self.name,
            fields: &self.field_selector,
            ..Attributes::default()
        })
    }
}

impl Target {
    fn new(key: Option<pb::Key>, subresource: String) -> Self {
        let key = key.unwrap_or_default();
        Self { resource: key.resource.unwrap_or_default(), subresource, namespace: key.namespace }
    }

    fn binding(namespace: String) -> Self {
        let resource =
            pb::Resource { group: String::new(), version: "v1".into(), resource: "pods".into() };
        Self { resource, subresource: Subresource::Binding.to_string(), namespace }
    }
}
