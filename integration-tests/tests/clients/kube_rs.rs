//! A typical kube-rs operator: a CRD, a controller with a finalizer, owned objects managed by
//! server-side apply, and a status. The tests run in `ironclad sandbox`.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // Test code.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use integration_tests::host;
use integration_tests::host::Trial;
use integration_tests::sandbox::{expect_exit, sandbox_command};
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::runtime::controller::Action;
use kube::runtime::finalizer::{self, finalizer};
use kube::runtime::wait::{await_condition, conditions};
use kube::runtime::{Controller, watcher};
use kube::{Api, Client, CustomResource, CustomResourceExt, Resource as _, ResourceExt as _};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use testkit::wait::eventually_within;

const FINALIZER: &str = "example.org/farewell";
const MANAGER: &str = "greeter";
const CRD_NAME: &str = "greetings.example.org";

pub(crate) fn trials() -> Vec<Trial> {
    vec![
        in_sandbox("kube_rs_operator_reconciles", operator_reconciles),
        in_sandbox("gc_collects_dependents_created_before_owner_crd", gc_collects_early_dependents),
    ]
}

/// Creates a test that runs itself again in a sandbox, unless it is already in one.
fn in_sandbox(name: &'static str, test: impl AsyncFnOnce(Client) + Send + 'static) -> Trial {
    host::trial(name, move || {
        if std::env::var_os("IRONCLAD_SANDBOX").is_some() {
            return host::block_on(async {
                test(Client::try_default().await?).await;
                Ok(())
            });
        }

        let mut command = sandbox_command("")?;
        command.arg(std::env::current_exe()?).args(["--exact", &format!("clients::{name}")]);
        let output = expect_exit(&mut command, 0)?;
        anyhow::ensure!(output.contains("1 passed"), "{output}");
        Ok(())
    })
}

/// A custom resource that the operator renders into a ConfigMap.
#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "example.org",
    version = "v1",
    kind = "Greeting",
    namespaced,
    status = "GreetingStatus",
    shortname = "gr",
    printcolumn = r#"{"name":"Text","type":"string","jsonPath":".spec.text"}"#
)]
struct GreetingSpec {
    text: String,
    #[serde(default = "once")]
    #[schemars(range(min = 1, max = 9))]
    times: u32,
}

fn once() -> u32 {
    1
}

#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct GreetingStatus {
    observed_generation: i64,
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ReconcileError(String);

impl From<kube::Error> for ReconcileError {
    fn from(error: kube::Error) -> Self {
        Self(error.to_string())
    }
}

async fn reconcile(greeting: Arc<Greeting>, client: Arc<Client>) -> Result<Action, ReconcileError> {
    let namespace = greeting.namespace().unwrap_or_default();
    let greetings: Api<Greeting> = Api::namespaced((*client).clone(), &namespace);
    let done = finalizer(&greetings, FINALIZER, greeting, async |event| match event {
        finalizer::Event::Apply(greeting) => greet(&client, &greeting, &namespace).await,
        finalizer::Event::Cleanup(greeting) => {
            let farewell = ConfigMap {
                metadata: kube::core::ObjectMeta {
                    name: Some(format!("{}-gone", greeting.name_any())),
                    ..Default::default()
                },
                ..Default::default()
            };

            let maps: Api<ConfigMap> = Api::namespaced((*client).clone(), &namespace);
            maps.create(&PostParams::default(), &farewell).await?;
            Ok(Action::await_change())
        }
    });

    done.await.map_err(|error| ReconcileError(error.to_string()))
}

/// Applies the greeting's ConfigMap and records the observed generation in its status.
async fn greet(
    client: &Client,
    greeting: &Greeting,
    namespace: &str,
) -> Result<Action, ReconcileError> {
    let name = greeting.name_any();
    let times = greeting.spec.times as usize;
    let map = ConfigMap {
        metadata: kube::core::ObjectMeta {
            name: Some(name.clone()),
            owner_references: greeting.controller_owner_ref(&()).map(|owner| vec![owner]),
            ..Default::default()
        },
        data: Some(BTreeMap::from([("text".into(), greeting.spec.text.repeat(times))])),
        ..Default::default()
    };

    let apply = PatchParams::apply(MANAGER).force();
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
    maps.patch(&name, &apply, &Patch::Apply(&map)).await?;

    let status = json!({
        "apiVersion": Greeting::api_version(&()), "kind": Greeting::kind(&()),
        "status": {"observedGeneration": greeting.metadata.generation}
    });

    let greetings: Api<Greeting> = Api::namespaced(client.clone(), namespace);
    greetings.patch_status(&name, &apply, &Patch::Apply(&status)).await?;
    Ok(Action::await_change())
}

/// Waits until an object satisfies `wanted`.
async fn wait_for<K>(
    api: &Api<K>,
    name: &str,
    description: &str,
    condition: impl Fn(Option<&K>) -> bool + Send,
) where
    K: kube::Resource + Clone + std::fmt::Debug + Send + serde::de::DeserializeOwned + 'static,
{
    let waited = tokio::time::timeout(
        Duration::from_secs(60),
        await_condition(api.clone(), name, condition),
    );
    waited.await.unwrap_or_else(|_| panic!("timed out waiting for: {description}")).unwrap();
}

fn has_text(text: &str) -> impl Fn(Option<&ConfigMap>) -> bool + use<> {
    let text = text.to_owned();
    move |map| map.and_then(|m| m.data.as_ref()?.get("text")).is_some_and(|found| *found == text)
}

/// Installs the CRD and waits until it is established.
async fn install_crd(client: &Client) -> Api<CustomResourceDefinition> {
    let crds: Api<CustomResourceDefinition> = Api::all(client.clone());
    let apply = PatchParams::apply(MANAGER);
    crds.patch(CRD_NAME, &apply, &Patch::Apply(Greeting::crd())).await.unwrap();

    let condition = conditions::is_crd_established();
    let established = await_condition(crds.clone(), CRD_NAME, condition);
    tokio::time::timeout(Duration::from_secs(10), established).await.unwrap().unwrap();
    crds
}

/// The garbage collector cannot check an owner whose kind is not served yet, so it must retry once
/// the CRD exists.
async fn gc_collects_early_dependents(client: Client) {
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "default");
    let names: Vec<String> = (0..100).map(|n| format!("early-{n}")).collect();

    for name in &names {
        let mut map = ConfigMap::default();
        map.metadata.name = Some(name.clone());
        map.metadata.owner_references = Some(vec![OwnerReference {
            api_version: "example.org/v1".into(),
            kind: "Greeting".into(),
            name: "nobody".into(),
            uid: "7f0c1c1e-0000-4000-8000-000000000000".into(),
            ..OwnerReference::default()
        }]);

        maps.create(&PostParams::default(), &map).await.unwrap();

        // Space the creates out so that each is retried separately. The retries must not starve
        // discovery of the new kind.
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    install_crd(&client).await;
    for name in &names {
        wait_for(&maps, name, "the orphaned ConfigMap is collected", |map| map.is_none()).await;
    }
}

async fn operator_reconciles(client: Client) {
    // Start the operator.
    let crds = install_crd(&client).await;
    let greetings: Api<Greeting> = Api::namespaced(client.clone(), "default");
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "default");
    let controller = Controller::new(greetings.clone(), watcher::Config::default())
        .owns(maps.clone(), watcher::Config::default().streaming_lists());
    let retry = |_: Arc<Greeting>, _: &ReconcileError, _: Arc<Client>| {
        Action::requeue(Duration::from_millis(200))
    };
    let operator = tokio::spawn(
        controller.run(reconcile, retry, Arc::new(client.clone())).for_each(|_| async {}),
    );

    // Check schema defaulting and validation.
    let text = |text: &str| GreetingSpec { text: text.into(), times: 1 };
    let hello = serde_json::from_value::<Greeting>(json!({
        "apiVersion": "example.org/v1", "kind": "Greeting",
        "metadata": {"name": "hello"}, "spec": {"text": "hi "}
    }));
    assert_eq!(
        greetings.create(&PostParams::default(), &hello.unwrap()).await.unwrap().spec.times,
        1
    );
    let many = Greeting::new("many", GreetingSpec { times: 10, ..text("x") });
    let error = greetings.create(&PostParams::default(), &many).await.unwrap_err();
    assert!(error.to_string().contains("spec.times in body should be less than or equal to 9"));

    // The operator renders the ConfigMap and follows spec changes.
    wait_for(&maps, "hello", "the map of a new greeting", has_text("hi ")).await;
    wait_for(&greetings, "hello", "its status", |greeting: Option<&Greeting>| {
        greeting.is_some_and(|g| {
            g.status.as_ref().map(|s| s.observed_generation) == g.metadata.generation
        })
    })
    .await;

    let twice = json!({"spec": {"times": 2}});
    greetings.patch("hello", &PatchParams::default(), &Patch::Merge(twice)).await.unwrap();
    wait_for(&maps, "hello", "the change of a greeting", has_text("hi hi ")).await;

    // The operator reverts external edits and deletions of the objects that it owns.
    let external_edit = json!({"data": {"text": "no"}});
    maps.patch("hello", &PatchParams::default(), &Patch::Merge(external_edit)).await.unwrap();
    wait_for(&maps, "hello", "a change undone", has_text("hi hi ")).await;
    let original_uid = maps.get("hello").await.unwrap().uid();
    maps.delete("hello", &DeleteParams::default()).await.unwrap();
    wait_for(&maps, "hello", "a deletion undone", |map: Option<&ConfigMap>| {
        has_text("hi hi ")(map) && map.is_some_and(|m| m.uid() != original_uid)
    })
    .await;

    // Create many, then delete all. Each finalizer runs and the owned objects are collected.
    for n in 0..30 {
        let one = Greeting::new(&format!("g{n}"), text("x"));
        greetings.create(&PostParams::default(), &one).await.unwrap();
    }
    wait_for(&maps, "g29", "the last of many", has_text("x")).await;
    greetings.delete_collection(&DeleteParams::default(), &ListParams::default()).await.unwrap();
    for name in (0..30).map(|n| format!("g{n}")).chain(["hello".to_owned()]) {
        wait_for(&maps, &format!("{name}-gone"), "the finalizer has run", |map| map.is_some())
            .await;
        wait_for(&greetings, &name, "a greeting gone", |greeting| greeting.is_none()).await;
        wait_for(&maps, &name, "the owned ConfigMap is collected", |map| map.is_none()).await;
    }
    operator.abort();

    // Deleting the CRD deletes its objects.
    greetings.create(&PostParams::default(), &Greeting::new("last", text("x"))).await.unwrap();
    crds.delete(CRD_NAME, &DeleteParams::default()).await.unwrap();
    wait_for(&crds, CRD_NAME, "the kind gone", |definition| definition.is_none()).await;

    // The API server stops serving the resource asynchronously.
    eventually_within(Duration::from_secs(10), "the resource is not served", async || {
        greetings.list(&ListParams::default()).await.err().context("a list succeeded")
    })
    .await
    .unwrap();
}
