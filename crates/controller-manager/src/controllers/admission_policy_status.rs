//! The ValidatingAdmissionPolicy status controller: type-checks CEL expressions and reports
//! warnings in the status.
//!
//! A policy is checked against the built-in and custom resources that its rules name without
//! wildcards. CRDs are large, so the controller reads the few that it needs and caches none.
//!
//! Upstream: `pkg/controller/validatingadmissionpolicystatus`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::meta::split_api_version;
use cel::admission::{PolicyScope, Role, builtin_object_type};
use cel::schema::DeclType;
use cel::{CompileError, Type};
use client::{Cache, Client, Error, Executor, Kind, Plan};
use collect_btree::CollectBTree as _;
use daemon::Backoff;
use k8s_openapi::api::admissionregistration::v1::{
    ExpressionWarning, NamedRuleWithOperations, ValidatingAdmissionPolicy,
    ValidatingAdmissionPolicySpec,
};
use serde_json::json;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Maximum number of kinds that one policy is checked against, as upstream.
const MAX_CHECKED_KINDS: usize = 10;

const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// A resource that the API server serves.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ServedKind {
    group: String,
    version: String,
    kind: String,
    plural: String,
}

/// Writes `status.typeChecking` once per policy generation, until `leading` is cancelled.
pub async fn run(client: Client, cache: Cache, executor: Executor, leading: CancellationToken) {
    let changed = Arc::new(Notify::new());
    let notifier = changed.clone();
    cache.on_change::<ValidatingAdmissionPolicy>(move |_| notifier.notify_one());

    let work = async {
        cache.wait_for_kinds(&["ValidatingAdmissionPolicy"]).await;
        loop {
            let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
            while let Err(error) = sync_all(&client, &cache, &executor).await {
                tracing::info!(%error, "failed to type-check an admission policy, will retry");
                tokio::time::sleep(backoff.delay()).await;
            }
            changed.notified().await;
        }
    };

    tokio::select! {
        () = leading.cancelled() => {}
        () = work => {}
    }
}

/// Checks each policy whose spec has changed. A failure does not block the others.
async fn sync_all(client: &Client, cache: &Cache, executor: &Executor) -> Result<(), Error> {
    let mut result = Ok(());
    for policy in cache.list::<ValidatingAdmissionPolicy>() {
        let observed = policy.status.as_ref().and_then(|status| status.observed_generation);
        if observed != policy.metadata.generation {
            result = result.and(sync(client, executor, &policy).await);
        }
    }
    result
}

async fn sync(
    client: &Client,
    executor: &Executor,
    policy: &ValidatingAdmissionPolicy,
) -> Result<(), Error> {
    let Some(spec) = &policy.spec else { return Ok(()) };
    let served = served_kinds(client).await?;

    let params = match served.iter().find(|kind| is_param_kind(spec, kind)) {
        Some(kind) => resolve_type(client, kind).await?,
        None => Type::Dyn,
    };

    let mut objects = BTreeMap::new();
    for kind in served.iter().filter(|kind| is_matched(spec, kind)).take(MAX_CHECKED_KINDS) {
        objects.insert(kind, resolve_type(client, kind).await?);
    }

    // The status is a merge patch, in which null removes the warnings of an earlier generation.
    let warnings = Some(type_check(spec, &objects, &params)).filter(|found| !found.is_empty());
    let status = json!({
        "observedGeneration": policy.metadata.generation,
        "typeChecking": {"expressionWarnings": warnings},
    });
    executor.run(Plan::new().status(policy, status)).await.error.map_or(Ok(()), Err)
}

async fn served_kinds(client: &Client) -> Result<BTreeSet<ServedKind>, Error> {
    let kinds = client.resources().await?.into_iter().filter_map(|served| {
        let id = served.resource?;
        Some(ServedKind {
            group: id.group,
            version: id.version,
            kind: served.kind,
            plural: id.resource,
        })
    });
    Ok(kinds.collect_set())
}

fn is_param_kind(spec: &ValidatingAdmissionPolicySpec, served: &ServedKind) -> bool {
    spec.param_kind.as_ref().is_some_and(|param| {
        let group_version = split_api_version(param.api_version.as_deref().unwrap_or_default());
        group_version == (&*served.group, &*served.version)
            && param.kind.as_ref() == Some(&served.kind)
    })
}

fn is_matched(spec: &ValidatingAdmissionPolicySpec, served: &ServedKind) -> bool {
    let names = |list: &Option<Vec<String>>, name| list.iter().flatten().any(|item| item == name);
    let matches = |rule: &NamedRuleWithOperations| {
        names(&rule.api_groups, &served.group)
            && names(&rule.api_versions, &served.version)
            && names(&rule.resources, &served.plural)
    };
    spec.match_constraints.iter().flat_map(|c| c.resource_rules.iter().flatten()).any(matches)
}

/// Returns the CEL type of a kind's objects, which is `dyn` if no schema is available.
async fn resolve_type(client: &Client, served: &ServedKind) -> Result<Type, Error> {
    let ServedKind { group, version, kind, plural } = served;
    if let Some(schema) = apimachinery::schema::type_for_kind(group, version, kind) {
        return Ok(builtin_object_type(schema));
    }

    let crds = Kind {
        group: "apiextensions.k8s.io".into(),
        version: "v1".into(),
        resource: "customresourcedefinitions".into(),
    };
    let crd = match client.get_raw(&crds, "", &format!("{plural}.{group}")).await {
        Err(error) if error.is_not_found() => return Ok(Type::Dyn),
        result => apimachinery::codec::json::parse(&result?.json)
            .map_err(|error| Error::Codec(error.to_string()))?,
    };

    let served_version =
        crd["spec"]["versions"].items().iter().find(|v| v["name"].text() == version);
    let schema = served_version.map(|version| &version["schema"]["openAPIV3Schema"]);
    let declaration = schema.and_then(|schema| DeclType::from_resource_schema(kind, schema));

    // Unlike the CRD's own rules, a policy can read all of the metadata.
    let metadata =
        apimachinery::schema::find_type("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta");
    let metadata = metadata.map_or(Type::Dyn, builtin_object_type);
    Ok(declaration.map_or(Type::Dyn, |root| root.cel_type().with_field("metadata", metadata)))
}

/// Checks the validations and their messages against each type of `object`.
fn type_check(
    spec: &ValidatingAdmissionPolicySpec,
    objects: &BTreeMap<&ServedKind, Type>,
    params: &Type,
) -> Vec<ExpressionWarning> {
    let environments: Vec<_> =
        objects.values().map(|object| environment(spec, object, params)).collect();
    let check = |field_ref: String, source: &str| {
        let errors = objects.keys().zip(&environments).filter_map(|(served, env)| {
            let ServedKind { group, version, kind, .. } = served;
            let Err(CompileError::Invalid(errors)) = env.check(source) else { return None };
            Some(format!("{group}/{version}, Kind={kind}: {errors}\n"))
        });

        let warning = errors.collect::<Vec<_>>().join("\n");
        (!warning.is_empty()).then_some(ExpressionWarning { field_ref, warning })
    };

    let mut warnings = Vec::new();
    for (index, rule) in spec.validations.iter().flatten().enumerate() {
        warnings.extend(check(format!("spec.validations[{index}].expression"), &rule.expression));
        if let Some(message) = &rule.message_expression {
            warnings.extend(check(format!("spec.validations[{index}].messageExpression"), message));
        }
    }
    warnings
}

fn environment(spec: &ValidatingAdmissionPolicySpec, object: &Type, params: &Type) -> cel::Env {
    let mut scope = PolicyScope::with_types(object.clone(), params.clone());
    for variable in spec.variables.iter().flatten() {
        let checked = scope.env(Role::Variable).check(&variable.expression);
        let ty = checked.as_ref().map_or(&Type::Dyn, |checked| checked.result_type());
        scope.declare_variable(&variable.name, ty);
    }
    scope.env(Role::Validation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_mismatches_produce_warnings() {
        let spec = json!({
            "matchConstraints": {"resourceRules": [
                {"apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments", "*/scale"]},
                {"apiGroups": ["*"], "apiVersions": ["v1"], "resources": ["pods"]},
            ]},
            "validations": [
                {"expression": "object.spec.replicas > 1"},
                {"expression": "object.spec.replicas > '1'", "messageExpression": "'got ' + object.spec.replicas"},
            ],
        });

        let spec = client::json::from_value(spec).unwrap();
        let served = |names: [&str; 4]| {
            let [group, version, kind, plural] = names.map(str::to_owned);
            ServedKind { group, version, kind, plural }
        };
        let deployments = served(["apps", "v1", "Deployment", "deployments"]);
        assert!(is_matched(&spec, &deployments));
        assert!(!is_matched(&spec, &served(["", "v1", "Pod", "pods"])));

        let schema = apimachinery::schema::type_for_kind("apps", "v1", "Deployment").unwrap();
        let objects = BTreeMap::from([(&deployments, builtin_object_type(schema))]);
        let warnings = type_check(&spec, &objects, &Type::Dyn);
        let actual: Vec<(&str, &str)> = warnings
            .iter()
            .map(|w| (w.field_ref.as_str(), w.warning.lines().next().unwrap()))
            .collect();

        let overload = "apps/v1, Kind=Deployment: ERROR: <input>:1:";
        assert_eq!(
            actual,
            [
                (
                    "spec.validations[1].expression",
                    &*format!(
                        "{overload}22: found no matching overload for '_>_' applied to '(int, string)'"
                    )
                ),
                (
                    "spec.validations[1].messageExpression",
                    &*format!(
                        "{overload}8: found no matching overload for '_+_' applied to '(string, int)'"
                    )
                ),
            ]
        );
    }
}
