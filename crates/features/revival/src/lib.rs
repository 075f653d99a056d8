//! Brings saved objects back, for `undelete`, for a restore and for a restore from a file.
//!
//! Each object is recreated with a new UID, in a [`Stage`] that waits for those before it.

mod manifest;
mod stage;
mod writes;

use std::collections::BTreeMap;

use apimachinery::meta;
use client::Client;
use collect_btree::CollectBTree as _;
use serde_json::json;

pub use manifest::{Restoration, Source};
pub use stage::Stage;
pub use writes::Outcome;

/// What follows a stage in which an object was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnFailure {
    /// No later stage starts.
    Stop,
    /// The user has accepted that, unless nothing at all has come back.
    GoOn,
}

/// Why not all objects are back.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The API server is unreachable, or has rejected an owner reference.
    #[error(transparent)]
    Api(#[from] client::Error),
    /// The API server has rejected objects, and the later stages have not started.
    #[error("{failures} object(s) could not be restored")]
    Incomplete {
        /// How many it has rejected.
        failures: usize,
        /// The last stage that was tried.
        stage: Stage,
    },
}

/// Puts objects into the order that [`revive`] needs.
pub fn sort(objects: &mut [Restoration]) {
    objects.sort_by(|a, b| (a.stage, &a.name).cmp(&(b.stage, &b.name)));
}

/// Returns the object to create next, given the `outcomes` of the first `objects`.
///
/// # Errors
/// If the stage that has just ended is incomplete.
pub fn next_object<'a>(
    objects: &'a [Restoration],
    outcomes: &[Outcome],
    on_failure: OnFailure,
) -> Result<Option<&'a Restoration>, Error> {
    let next = objects.get(outcomes.len());
    let Some(last) = objects.iter().take(outcomes.len()).next_back() else { return Ok(next) };
    if next.is_some_and(|next| next.stage == last.stage) {
        return Ok(next);
    }

    let failures = outcomes.iter().filter(|outcome| outcome.is_failure()).count();
    if failures > 0 && (on_failure == OnFailure::Stop || failures == outcomes.len()) {
        return Err(Error::Incomplete { failures, stage: last.stage });
    }
    Ok(next)
}

/// Creates those `objects` that are missing, and reports each. It can be repeated.
///
/// # Errors
/// If a stage is incomplete, or the API server fails.
pub async fn revive(
    client: &Client,
    objects: &[Restoration],
    on_failure: OnFailure,
    mut report: impl FnMut(&Restoration, &Outcome),
) -> Result<(), Error> {
    let mut outcomes = Vec::new();
    let mut present = Vec::new();

    while let Some(object) = next_object(objects, &outcomes, on_failure)? {
        let outcome = match object.create(client).await {
            Err(error) if error.is_unavailable() => return Err(error.into()),
            result => result.unwrap_or_else(Outcome::Failed),
        };
        report(object, &outcome);

        if !outcome.is_failure() {
            present.push(object);
        }
        outcomes.push(outcome);
    }
    Ok(restore_owners(client, &present).await?)
}

/// Points the owner references of the restored objects to their owners' new UIDs. They were created
/// without any, because the garbage collector would have deleted them again.
async fn restore_owners(client: &Client, objects: &[&Restoration]) -> Result<(), client::Error> {
    let by_old_uid: BTreeMap<&str, &Restoration> =
        objects.iter().map(|object| (meta::uid(&object.saved), *object)).collect_map();

    for object in objects {
        let mut references = Vec::new();
        for reference in meta::owner_references(&object.saved) {
            let Some(owner) = by_old_uid.get(reference["uid"].text()) else { continue };

            let mut reference = reference.clone();
            reference.set("uid", meta::uid(&owner.get(client).await?));
            references.push(reference);
        }

        if !references.is_empty() && meta::owner_references(&object.get(client).await?).is_empty() {
            object.patch(client, json!({"metadata": {"ownerReferences": references}})).await?;
        }
    }
    Ok(())
}
