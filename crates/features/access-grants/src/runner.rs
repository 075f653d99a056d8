//! Observes the cluster for the grants, and performs their steps.
//!
//! Every control-plane host does so, without a leader. Each write applies only to the version that was read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::meta;
use client::client::{DeleteOptions, Object};
use client::operation::{self, Next, OnChange, Operation};
use client::{Cache, Client, Error, InformerSpec, Key, Kind, Patch};
use daemon::{Channel, Clock, Context};
use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::AccessGrant;
use kinds::access_grant::{AccessGrantStatus, BINDING_PREFIX, GrantPhase, NAMESPACE};
use kinds::condition::printable;
use releases::retired_secrets;
use serde_json::json;

use crate::objects::{self, GrantObjects, MANAGED_BY, MANAGER};
use crate::steps::{self, Observed, Step};
use crate::survey::Survey;

/// Carries out grants until shutdown. `channel` must be an administrator's.
pub async fn run(channel: Channel, ctx: Context) {
    let client = Client::new(channel.clone(), MANAGER);
    let managed = format!("{MANAGED_BY}={MANAGER}");
    let cache = Cache::builder(client.clone())
        .kind(InformerSpec::<AccessGrant>::all().skip_undecodable())
        .kind(InformerSpec::<ServiceAccount>::all().namespace(NAMESPACE))
        .kind(InformerSpec::<RoleBinding>::all().labels(&managed))
        .kind(InformerSpec::<ClusterRoleBinding>::all().labels(&managed))
        .start_with_fast_reconnect(&ctx);

    let runner = Runner { client, channel, cache: cache.clone(), clock: ctx.clock.clone() };
    operation::run(Arc::new(runner), &[&cache], &ctx).await;
}

fn api_error(error: releases::Error) -> Error {
    match error {
        releases::Error::Api(error) => error,
        undecodable => Error::Codec(undecodable.to_string()),
    }
}

struct Runner {
    client: Client,
    channel: Channel,
    cache: Cache,
    clock: Clock,
}

impl Runner {
    /// Adds the versions of the objects whose names are `prefix` and that of a grant.
    fn add_versions<T: Object>(&self, prefix: &str, versions: &mut BTreeMap<String, Vec<String>>) {
        for object in self.cache.list::<T>() {
            let ObjectMeta { name, resource_version, .. } = object.metadata();
            if let Some(grant) = name.as_ref().and_then(|name| name.strip_prefix(prefix)) {
                versions.entry(grant.to_owned()).or_default().extend(resource_version.clone());
            }
        }
    }

    async fn find_grant(&self, name: &str) -> Result<Option<AccessGrant>, Error> {
        match self.client.get("", name).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => found.map(Some),
        }
    }

    async fn set_status(
        &self,
        grant: &AccessGrant,
        status: AccessGrantStatus,
    ) -> Result<(), Error> {
        let grant = AccessGrant { status, ..grant.clone() };
        self.client.update_subresource(&grant, apimachinery::Subresource::Status).await.map(drop)
    }

    async fn write(&self, observed: &Observed, step: Step) -> Result<(), Error> {
        let client = &self.client;
        let name = &observed.objects.name;
        match (step, &observed.grant) {
            (Step::Create(object), _) => {
                let (kind, key) = objects::address(&object);
                client.create_raw(&kind, &key.namespace, object.to_bytes().into()).await.map(drop)
            }
            (Step::Patch(object, mut patch), _) => {
                let (kind, key) = objects::address(&object);
                patch["metadata"]["resourceVersion"] = json!(meta::resource_version(&object));
                client.patch_raw(&kind, &key, Patch::Merge(patch)).await.map(drop)
            }
            (Step::Delete(object), _) => {
                let (kind, key) = objects::address(&object);
                let resource_version = meta::resource_version(&object).to_owned();
                let options = DeleteOptions { resource_version, ..DeleteOptions::default() };
                client.delete_raw(&kind, &key, options).await.map(drop)
            }
            (Step::MoveRetiredSecrets, _) => {
                for secret in &observed.retired_secrets {
                    retired_secrets::move_away(&self.channel, secret).await.map_err(api_error)?;
                }
                Ok(())
            }

            (Step::Record(spec), _) => {
                let metadata = ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() };
                client
                    .create(&AccessGrant { metadata, spec, status: Default::default() })
                    .await
                    .map(drop)
            }
            (Step::Forget, Some(grant)) => {
                let uid = grant.metadata.uid.clone().unwrap_or_default();
                client
                    .delete::<AccessGrant>(
                        "",
                        name,
                        DeleteOptions { uid, ..DeleteOptions::default() },
                    )
                    .await
            }
            (Step::SetStatus(status), Some(grant)) => self.set_status(grant, status).await,
            (Step::Forget | Step::SetStatus(_), None) => Ok(()),
        }
    }
}

impl Operation for Runner {
    const NAME: &'static str = "access grant";
    const ON_CHANGE: OnChange = OnChange::Finish;
    const RESYNC_INTERVAL: Duration = Duration::from_secs(600);
    const STEP_TIMEOUT: Duration = Duration::from_secs(60);

    type Id = String;
    /// The resource versions of the grant and its objects.
    type Revision = Vec<String>;
    type Observed = Observed;
    type Step = Step;
    type Error = Error;

    fn outstanding(&self) -> BTreeMap<String, Vec<String>> {
        let mut versions = BTreeMap::new();
        self.add_versions::<AccessGrant>("", &mut versions);
        self.add_versions::<ServiceAccount>("", &mut versions);
        self.add_versions::<RoleBinding>(BINDING_PREFIX, &mut versions);
        self.add_versions::<ClusterRoleBinding>(BINDING_PREFIX, &mut versions);
        versions
    }

    async fn observe(&self, name: &String) -> Result<Observed, Error> {
        // The grant comes first: its objects exist before it is active.
        let grant = self.find_grant(name).await?;
        let objects = GrantObjects::read(&self.client, name).await?;
        let home =
            objects::find(&self.client, &Kind::of::<Namespace>(), &Key::new("", NAMESPACE)).await?;

        let spec = grant.as_ref().map(|grant| &grant.spec);
        let survey = match spec.and_then(|spec| spec.namespace.as_ref()) {
            Some(namespace) if spec.is_some_and(|spec| spec.deployed_namespace().is_some()) => {
                Survey::read(&self.client, &self.channel, namespace).await?
            }
            Some(namespace) => Survey::of_namespace_alone(&self.client, namespace).await?,
            None => Survey::default(),
        };

        let pending = grant.as_ref().filter(|grant| grant.status.phase == GrantPhase::Pending);
        let retired_secrets = match pending.and_then(|grant| grant.spec.deployed_namespace()) {
            Some(name) => retired_secrets::find(&self.channel, name).await.map_err(api_error)?,
            None => Vec::new(),
        };
        Ok(Observed { now: self.clock.now(), grant, objects, home, survey, retired_secrets })
    }

    fn next_step(observed: &Observed) -> Next<Step> {
        steps::next_step(observed)
    }

    async fn perform(&self, observed: &Observed, step: Step) -> Result<(), Error> {
        match self.write(observed, step).await {
            // Another host was first.
            Err(error)
                if error.is_conflict() || error.is_already_exists() || error.is_not_found() =>
            {
                Ok(())
            }
            result => result,
        }
    }

    async fn report_failure(&self, name: &String, message: &str) {
        let Ok(Some(grant)) = self.find_grant(name).await else { return };
        let status = AccessGrantStatus { message: printable(message), ..grant.status.clone() };
        if status.phase == GrantPhase::Pending && status != grant.status {
            // The runner has logged the failure itself.
            let _reported = self.set_status(&grant, status).await;
        }
    }
}
