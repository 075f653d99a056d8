//! Creates or replaces one object.

use std::time::Duration;

use apimachinery::history::{content, has_tracked_change, tracked};
use apimachinery::manifest::is_read_by_admission;
use apimachinery::meta;
use apimachinery::value::Value;
use client::{Client, Patch};
use serde_json::json;

use crate::manifest::Restoration;
use crate::stage::Stage;

/// The number of top-level fields of an object without content: `apiVersion` and `kind`.
const TYPE_FIELDS: usize = 2;

/// How often, and how many times, a new quota is checked for its status.
const QUOTA_POLL_INTERVAL: Duration = Duration::from_millis(200);
const QUOTA_POLLS: u32 = 300;

/// What became of a [`Restoration`].
#[derive(Debug)]
pub enum Outcome {
    /// The object exists again.
    Restored,
    /// The Service exists again, but another one had taken its cluster IP or a node port.
    RestoredWithNewAddresses,
    /// An object with that name exists, and was left as it is.
    Exists,
    /// The API server rejected it.
    Failed(client::Error),
}

impl Outcome {
    pub(crate) fn is_failure(&self) -> bool {
        matches!(self, Self::Failed(_))
    }
}

impl Restoration {
    /// Creates it with a [`Client::dry_run`], which from then on assumes that it exists.
    ///
    /// # Errors
    /// If the API server would reject it.
    pub async fn check(&self, dry_run: &mut Client) -> Result<(), client::Error> {
        let mut manifest = self.manifest();
        if self.resource() == ("", "services") {
            release_addresses(&mut manifest);
        }

        let body = manifest.to_bytes().into();
        match dry_run.create_raw(&self.kind, &self.key.namespace, body).await {
            Ok(created) if is_read_by_admission(manifest["kind"].text()) => dry_run.assume(created),
            Err(error) if !self.is_due_to_itself(&error, dry_run).await => return Err(error),
            _ => {}
        }
        Ok(())
    }

    /// Returns whether a create has failed because the object exists. Its own use of a quota or an
    /// address is rejected before its name is.
    async fn is_due_to_itself(&self, error: &client::Error, client: &Client) -> bool {
        let is_live = |current: Value| meta::deletion_timestamp(&current).is_none();
        error.is_already_exists()
            || (!error.is_unavailable() && self.get(client).await.is_ok_and(is_live))
    }

    pub(crate) async fn create(&self, client: &Client) -> Result<Outcome, client::Error> {
        let create = async |object: &Value| {
            client.create_raw(&self.kind, &self.key.namespace, object.to_bytes().into()).await
        };

        let mut manifest = self.manifest();
        let outcome = match create(&manifest).await {
            Ok(_) => Outcome::Restored,
            Err(error) if error.to_string().starts_with("object is being deleted") => {
                return Err(error);
            }
            // The cluster creates this one in every namespace, without the user's settings.
            Err(error) if error.is_already_exists() && self.name == "serviceaccount/default" => {
                // One that has settings of its own was restored before, and perhaps changed since.
                let current = tracked(&self.get(client).await?);
                let mut maps = current["metadata"].members();
                if content(&current).count() > TYPE_FIELDS || !maps.all(|(_, map)| map.is_empty()) {
                    return Ok(Outcome::Exists);
                }

                self.patch(client, (&manifest).into()).await?;
                return Ok(Outcome::Restored);
            }
            Err(error) if self.is_due_to_itself(&error, client).await => {
                return Ok(Outcome::Exists);
            }
            Err(error) if error.is_invalid() && self.resource() == ("", "services") => {
                release_addresses(&mut manifest);
                create(&manifest).await?;
                Outcome::RestoredWithNewAddresses
            }
            Err(error) => return Err(error),
        };

        if self.stage == Stage::Quotas {
            self.wait_for_usage(client).await?;
        }

        self.restore_field_managers(client).await?;
        Ok(outcome)
    }

    /// Gives the existing object the saved labels, annotations and content. Returns whether they differed.
    ///
    /// # Errors
    /// If it does not exist, or the API server rejects the change.
    pub async fn replace(&self, client: &Client) -> Result<bool, client::Error> {
        let live = self.get(client).await?;
        let mut wanted = self.manifest();
        if self.resource() == ("", "services") && live["spec"].has("clusterIP") {
            for field in ["clusterIP", "clusterIPs"] {
                wanted.set_at(&["spec", field], live["spec"][field].clone());
            }
        }
        if !has_tracked_change(&live, &wanted) {
            return Ok(false);
        }

        let set = |path: String, value: &Value| json!({"op": "add", "path": path, "value": value});
        let removed = content(&live).filter(|(field, _)| !wanted.has(field));
        let mut patch = Vec::from_iter(
            removed.map(|(field, _)| json!({"op": "remove", "path": format!("/{field}")})),
        );
        patch.extend(content(&wanted).map(|(field, value)| set(format!("/{field}"), value)));
        patch.extend(
            ["labels", "annotations"]
                .map(|map| set(format!("/metadata/{map}"), &wanted["metadata"][map])),
        );

        client.patch_raw(&self.kind, &self.key, Patch::Json(patch.into())).await?;
        self.restore_field_managers(client).await?;
        Ok(true)
    }

    /// Gives the fields back to their former managers. Otherwise the next server-side apply would
    /// conflict with this client, and could remove none of them.
    ///
    /// # Errors
    /// If the object does not exist.
    pub async fn restore_field_managers(&self, client: &Client) -> Result<(), client::Error> {
        let managers = &self.saved["metadata"]["managedFields"];
        if managers.is_empty() {
            return Ok(());
        }
        let patched = self.patch(client, json!({"metadata": {"managedFields": managers}})).await;
        patched.or_else(|error| if error.is_forbidden() { Ok(()) } else { Err(error) })
    }

    /// Waits for the controller to calculate a quota, which is not enforced before that.
    async fn wait_for_usage(&self, client: &Client) -> Result<(), client::Error> {
        for _ in 0..QUOTA_POLLS {
            let quota = self.get(client).await?;
            if quota["spec"]["hard"].is_empty() || !quota["status"]["hard"].is_empty() {
                return Ok(());
            }
            tokio::time::sleep(QUOTA_POLL_INTERVAL).await;
        }
        Err(client::Error::Transport(
            "the controller manager has not calculated a quota".to_owned(),
        ))
    }

    /// Reads the object that has its name now.
    ///
    /// # Errors
    /// If there is none.
    pub async fn get(&self, client: &Client) -> Result<Value, client::Error> {
        let object = client.get_raw(&self.kind, &self.key.namespace, &self.key.name).await?;
        apimachinery::codec::json::parse(&object.json)
            .map_err(|error| client::Error::Codec(error.to_string()))
    }

    pub(crate) async fn patch(
        &self,
        client: &Client,
        patch: serde_json::Value,
    ) -> Result<(), client::Error> {
        client.patch_raw(&self.kind, &self.key, Patch::Merge(patch)).await.map(drop)
    }
}

/// Lets the API server choose a Service's cluster IP and node ports.
fn release_addresses(service: &mut Value) {
    let Some(spec) = service.get_mut("spec") else { return };
    if spec["clusterIP"].text() != "None" {
        spec.remove("clusterIP");
        spec.remove("clusterIPs");
    }

    spec.remove("healthCheckNodePort");
    for port in spec.get_mut("ports").into_iter().flat_map(Value::items_mut) {
        port.remove("nodePort");
    }
}
