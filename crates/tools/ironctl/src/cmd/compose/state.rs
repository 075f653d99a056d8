//! What a project has decided once, and keeps across releases. It is in a Secret because of the salt.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use client::Patch;
use client::client::DeleteOptions;
use compose::{BindLocation, Image, labels};
use k8s_openapi::api::core::v1::Secret;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::deployed::Deployed;

const KEY: &str = "state.json";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ProjectState {
    /// See [`compose::Observed`] for these.
    pub(super) salt: String,
    pub(super) binds: BTreeMap<PathBuf, BindLocation>,
    pub(super) home_node: Option<String>,
    pub(super) service_nodes: BTreeMap<String, BTreeSet<String>>,

    /// The project's folder on `home_node`, if bind mounts use that rather than uploads.
    pub(super) folder: Option<PathBuf>,
    /// What each image name stands for, as the tags of Docker's image store do.
    pub(super) pins: BTreeMap<String, Pin>,
    /// What the images of the last plan contain, by their references with a digest.
    pub(super) images: BTreeMap<String, Image>,
    /// The claims that are getting a copy of data from elsewhere. No service may start on them.
    pub(super) incomplete_claims: BTreeSet<String>,
    /// The containers of Docker that an unfinished adoption has stopped, with their restart policies.
    pub(super) stopped_containers: BTreeMap<String, String>,
}

/// The image that a name stood for when it was last pulled, built or pushed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Pin {
    /// `REPOSITORY@DIGEST`
    pub(super) reference: String,
    /// Unix time.
    pub(super) pinned_seconds: i64,
    /// The computer from whose engine it was pushed.
    pub(super) pushed_by: Option<String>,
}

fn secret_name(deployed: &Deployed) -> String {
    format!("{}.compose", deployed.project)
}

impl ProjectState {
    pub(super) async fn load(deployed: &Deployed) -> anyhow::Result<Self> {
        let name = secret_name(deployed);
        let secret = match deployed.client().get::<Secret>(deployed.namespace(), &name).await {
            Err(error) if error.is_not_found() => {
                return Ok(Self {
                    salt: format!("{:032x}", rand::random::<u128>()),
                    ..Self::default()
                });
            }
            secret => secret?,
        };

        let json = secret.data.unwrap_or_default().remove(KEY).unwrap_or_default();
        serde_json::from_slice(&json.0).with_context(|| {
            format!("the Secret {name} is damaged. 'ironclad undo' can bring it back")
        })
    }

    pub(super) async fn save(&self, deployed: &Deployed) -> anyhow::Result<()> {
        let name = secret_name(deployed);
        let body = json!({
            "apiVersion": "v1", "kind": "Secret",
            "metadata": {"name": name, "labels": {labels::PROJECT: deployed.project}},
            "data": {KEY: BASE64_STANDARD.encode(serde_json::to_vec(self)?)},
        });
        deployed
            .client()
            .patch::<Secret>(deployed.namespace(), &name, Patch::Apply { body, force: true })
            .await?;
        Ok(())
    }

    pub(super) async fn delete(deployed: &Deployed) -> anyhow::Result<()> {
        let name = secret_name(deployed);
        match deployed
            .client()
            .delete::<Secret>(deployed.namespace(), &name, DeleteOptions::default())
            .await
        {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }
}
