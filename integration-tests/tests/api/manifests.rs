//! The `Manifests` gRPC service.

use futures::TryStreamExt as _;
use integration_tests::apiservers::ApiServers;
use serde_json::json;
use tonic::{Code, Status};
use wire::apiserver as pb;
use wire::apiserver::manifests_client::ManifestsClient;

use crate::api::frontends::{Call, Caller, Frontend};

const CRD_AND_OBJECT: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions:
  - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}
---
{apiVersion: example.com/v1, kind: Widget, metadata: {name: a}}
";

const DEPLOYMENT: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: web}]}}
";

/// An API server without controllers, and an administrator's connections.
struct Fixture {
    manifests: ManifestsClient<daemon::Channel>,
    admin: Caller,
    _servers: ApiServers,
}

impl Fixture {
    async fn start() -> Self {
        let servers = ApiServers::start(1).await.unwrap();
        let url = format!("https://{}", servers.address(0));
        let channel = integration_tests::channel(&url, &servers.pki(), "admin").unwrap();

        let admin = Caller::admin(&servers).await;
        Self { manifests: ManifestsClient::new(channel), admin, _servers: servers }
    }

    /// Applies `manifest` as the administrator, or as the impersonated `user`.
    async fn apply(&self, user: Option<&str>, manifest: &str) -> Result<pb::ApplyReply, Status> {
        let message = pb::ApplyRequest { manifest: manifest.into(), ..Default::default() };
        let reply = self.manifests.clone().apply(call_as(user, message)).await;
        reply.map(tonic::Response::into_inner)
    }

    async fn wait_for_rollout(
        &self,
        user: Option<&str>,
    ) -> Result<tonic::Streaming<pb::RolloutProgress>, Status> {
        let message = pb::WaitForRolloutRequest {
            kind: "Deployment".into(),
            name: "web".into(),
            ..Default::default()
        };
        let reply = self.manifests.clone().wait_for_rollout(call_as(user, message)).await;
        reply.map(tonic::Response::into_inner)
    }

    async fn has_config_map(&self, name: &str) -> bool {
        let call = Call::get("v1/configmaps", "default", name);
        self.admin.send(Frontend::Rest, &call).await.code == 200
    }

    async fn set_deployment_status(&self, status: serde_json::Value) {
        let patch = json!({"status": status});
        let call = Call::merge_patch("apps/v1/deployments/status", "default", "web", &patch);
        self.admin.send(Frontend::Rest, &call).await.ok();
    }
}

fn call_as<T>(user: Option<&str>, message: T) -> tonic::Request<T> {
    let mut call = tonic::Request::new(message);
    if let Some(user) = user {
        call.metadata_mut().insert("impersonate-user", user.parse().unwrap());
    }
    call
}

fn document(kind: &str, name: &str) -> String {
    format!("---\n{{apiVersion: v1, kind: {kind}, metadata: {{name: {name}}}}}\n")
}

#[tokio::test]
async fn apply_creates_a_crd_and_its_objects_and_can_be_repeated() {
    let fixture = Fixture::start().await;

    let first = fixture.apply(None, CRD_AND_OBJECT).await.unwrap().objects;
    let namespaces: Vec<_> =
        first.iter().map(|object| &object.key.as_ref().unwrap().namespace).collect();
    assert_eq!(namespaces, ["", "default"]);
    assert!(first.iter().all(|object| object.created), "{first:?}");

    let second = fixture.apply(None, CRD_AND_OBJECT).await.unwrap().objects;
    assert_eq!(second[1], pb::AppliedObject { created: false, ..first[1].clone() });
}

#[tokio::test]
async fn apply_stops_at_the_first_object_that_the_caller_may_not_write() {
    let fixture = Fixture::start().await;
    let rule =
        json!({"apiGroups": [""], "resources": ["configmaps"], "verbs": ["create", "patch"]});
    fixture.admin.grant(json!({"kind": "User", "name": "ann"}), json!([rule])).await;

    let manifest =
        document("ConfigMap", "a") + &document("Secret", "b") + &document("ConfigMap", "c");
    let error = fixture.apply(Some("ann"), &manifest).await.unwrap_err();

    assert_eq!(error.code(), Code::PermissionDenied);
    assert!(error.message().starts_with("cannot apply object 2 of 3, Secret \"b\": "), "{error}");
    assert!(fixture.has_config_map("a").await && !fixture.has_config_map("c").await);

    // An anonymous user must not learn which kinds exist.
    let unknown_kind = document("Unknown", "a");
    let error = fixture.apply(Some("system:anonymous"), &unknown_kind).await.unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied, "{error}");
}

#[tokio::test]
async fn apply_writes_nothing_if_the_manifest_is_malformed() {
    let fixture = Fixture::start().await;
    let valid = document("ConfigMap", "a");

    for (manifest, expected) in [
        (String::new(), "between 1 and 1000 objects"),
        (valid.repeat(1001), "between 1 and 1000 objects"),
        (valid.clone() + "---\nkind: Secret\n", "line 3: an object must have apiVersion"),
        (valid.clone() + "---\na: b: c\n", "at line 4"),
    ] {
        let error = fixture.apply(None, &manifest).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
        assert!(error.message().contains(expected), "{error}");
    }
    assert!(!fixture.has_config_map("a").await);
}

#[tokio::test]
async fn wait_for_rollout_succeeds_only_if_the_rollout_completes() {
    let fixture = Fixture::start().await;
    let outcome = async |user| -> Result<Vec<_>, Status> {
        fixture.wait_for_rollout(user).await?.try_collect().await
    };
    assert_eq!(outcome(None).await.unwrap_err().code(), Code::NotFound);

    fixture.apply(None, DEPLOYMENT).await.unwrap();
    assert_eq!(outcome(Some("ann")).await.unwrap_err().code(), Code::PermissionDenied);

    let mut progress = fixture.wait_for_rollout(None).await.unwrap();
    assert!(!progress.try_next().await.unwrap().unwrap().done);

    let complete = json!({
        "observedGeneration": 1, "replicas": 1, "updatedReplicas": 1, "readyReplicas": 1,
        "availableReplicas": 1,
    });
    fixture.set_deployment_status(complete).await;
    assert!(progress.try_next().await.unwrap().unwrap().done);
    assert_eq!(progress.try_next().await.unwrap(), None);

    let stalled =
        json!({"type": "Progressing", "status": "False", "reason": "ProgressDeadlineExceeded"});
    fixture.set_deployment_status(json!({"conditions": [stalled]})).await;
    assert_eq!(outcome(None).await.unwrap_err().code(), Code::FailedPrecondition);
}

#[tokio::test]
async fn dry_run_builds_on_the_earlier_objects_of_its_manifest() {
    const POD_IN_NEW_NAMESPACE: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: new, labels: {pod-security.kubernetes.io/enforce: LEVEL}}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: app, namespace: new}}
---
{apiVersion: v1, kind: Pod, metadata: {name: a, namespace: new}, spec: {serviceAccountName: app, containers: [{name: c, image: i}]}}";

    let fixture = Fixture::start().await;
    let apply = async |level: &str, options: pb::Options| {
        let manifest = POD_IN_NEW_NAMESPACE.replace("LEVEL", level);
        let message = pb::ApplyRequest { manifest, options: Some(options), ..Default::default() };
        fixture.manifests.clone().apply(message).await.map(drop).map_err(|status| status.code())
    };

    let dry_run = pb::Options { dry_run: true, ..Default::default() };
    assert_eq!(apply("baseline", dry_run.clone()).await, Ok(()));
    assert_eq!(apply("restricted", dry_run).await, Err(Code::PermissionDenied));

    let real = pb::Options { assumed: vec!["{}".into()], ..Default::default() };
    assert_eq!(apply("baseline", real).await, Err(Code::InvalidArgument));

    let namespace = Call::get("v1/namespaces", "", "new");
    assert_eq!(fixture.admin.send(Frontend::Rest, &namespace).await.code, 404);
}
