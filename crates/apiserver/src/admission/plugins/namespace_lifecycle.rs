//! NamespaceLifecycle: nothing new in a namespace that is not there or on its way out; some may not be deleted. The same for
//! the definition of a custom resource.

use api::catalog::Resource;
use apimachinery::error::ApiError;

use crate::admission::Review;
use crate::controllers::crd;
use crate::storage::cacher::entry::Entry;
use crate::storage::etcd::Expect;
use crate::storage::keys;

/// Namespaces that no cluster can do without.
const IMMORTAL: [&str; 3] = ["default", "kube-system", "kube-public"];

/// Checks what a new object is to be in, and returns the conditions under which that still holds. An object stored
/// without them could come after the others have been deleted, and be found by the next owner of the name.
pub(crate) async fn admit(review: &Review<'_>) -> Result<Vec<Expect>, ApiError> {
    let mut holds = Vec::new();
    if review.old.is_none() && review.resource.custom {
        holds.push(definition(review).await?);
    }
    if review.old.is_none() && review.resource.namespaced {
        holds.push(namespace(review).await?);
    }
    Ok(holds)
}

async fn definition(review: &Review<'_>) -> Result<Expect, ApiError> {
    let Resource { group, version, plural, .. } = review.resource;
    let (api, name) = (review.api, format!("{plural}.{group}"));
    let definitions = crd::resource(api);
    let entry = api.shelf(&definitions).get(&name).ok_or_else(|| review.request.not_found())?;
    Box::pin(crd::reach(api, entry.revision)).await;
    let is_open = api.catalog.load().find(group, version, plural).map(|row| row.has_verb("create"));
    if !is_open.ok_or_else(|| review.request.not_found())? {
        let why = "create not allowed while custom resource definition is terminating";
        return Err(review.forbidden(why));
    }
    Ok(Expect { key: keys::object(&definitions, "", &name), revision: entry.revision })
}

async fn namespace(review: &Review<'_>) -> Result<Expect, ApiError> {
    let api = review.api;
    let namespaces = api.resource("", "v1", "namespaces");
    let name = &review.request.namespace;
    let is_leaving = |entry: &Entry| entry.tree()["status"]["phase"].text() == "Terminating";
    let found = match api.shelf(&namespaces).get(name) {
        Some(entry) if !is_leaving(&entry) => Some(entry),
        // Perhaps it was made a moment ago, or made anew. The cache must have it then: other plugins look there for its rules.
        _ => Box::pin(api.find(&namespaces, "", name)).await?,
    };
    let Some(entry) = found else {
        return Err(ApiError::NotFound {
            resource: namespaces.resource_name(),
            name: name.clone(),
        });
    };
    if is_leaving(&entry) {
        let mut error = review.forbidden(format!(
            "unable to create new content in namespace {name} because it is being terminated"
        ));
        if let ApiError::Forbidden { causes, .. } = &mut error {
            let why = format!("namespace {name} is being terminated");
            causes.push(("NamespaceTerminating".into(), why, "metadata.namespace".into()));
        }
        return Err(error);
    }
    Ok(Expect { key: keys::object(&namespaces, "", name), revision: entry.revision })
}

/// Checks the deletion of a namespace.
pub(crate) fn admit_deletion(review: &Review<'_>) -> Result<(), ApiError> {
    let name = apimachinery::meta::name(review.object);
    let namespace = review.resource.group.is_empty() && review.resource.plural == "namespaces";
    if namespace && IMMORTAL.contains(&name) {
        let mut error = review.forbidden("this namespace may not be deleted");
        if let ApiError::Forbidden { name: shown, .. } = &mut error {
            shown.clear();
            shown.push_str(name);
        }
        return Err(error);
    }
    Ok(())
}
