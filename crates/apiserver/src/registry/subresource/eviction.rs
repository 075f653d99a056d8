//! The `pods/eviction` subresource: deletes a pod if its PodDisruptionBudget (PDB) allows it, after
//! adding the `DisruptionTarget` condition.
//!
//! Upstream: `pkg/registry/core/pod/storage/eviction.go`.

use apimachinery::Subresource;
use apimachinery::error::ApiError;
use apimachinery::value::Value;

use super::{created_status, resource_for_kind};
use crate::admission::plugins::node_restriction;
use crate::registry::field_tracking::FieldTracking;
use crate::registry::update::UpdatedObject;
use crate::registry::{Outcome, Registry, decode, delete};
use crate::request::{Action, DeleteOptions, Request, WriteOptions};

/// The `Retry-After` value while the disruption controller has not yet observed the PDB.
const RETRY_AFTER_SECONDS: u32 = 10;

/// How an allowed eviction affects the PDB.
#[derive(Debug, PartialEq, Eq)]
enum PdbEffect {
    /// It consumes one allowed disruption.
    Decrements,
    /// It consumes nothing, provided that the pod stays unready.
    Exempt,
}

impl Registry {
    /// Handles `POST pods/NAME/eviction`.
    pub(crate) async fn evict(&self, request: &Request) -> Result<Outcome, ApiError> {
        let Action::Create { body, options } = &request.action else {
            return Err(ApiError::MethodNotAllowed);
        };

        let eviction_resource = resource_for_kind(self, "policy", "v1", "Eviction");
        let mut eviction =
            decode::decode_object(body, &eviction_resource, options.validation, &request.warnings)?;
        let body_name = apimachinery::meta::name(&eviction);

        if body_name != request.name {
            return Err(ApiError::bad_request(
                "name in URL does not match name in Eviction object",
            ));
        }

        decode::ensure_name_and_namespace(&mut eviction, &request.namespace, &request.name)?;
        self.admit_subresource(request, &eviction_resource, &mut eviction, None).await?;

        // kubectl sets the dry-run flag in `deleteOptions`.
        let dry_run = options.dry_run || !eviction["deleteOptions"]["dryRun"].is_empty();
        let options = &WriteOptions { dry_run, ..options.clone() };
        let text = |path: &[&str]| eviction.str_at(path).map(str::to_owned);

        let mut delete = DeleteOptions {
            uid: text(&["deleteOptions", "preconditions", "uid"]),
            version: text(&["deleteOptions", "preconditions", "resourceVersion"]),
            grace_period_seconds: eviction.int_at(&["deleteOptions", "gracePeriodSeconds"]),
            propagation: text(&["deleteOptions", "propagationPolicy"]),
            dry_run: options.dry_run,
            ..DeleteOptions::default()
        };

        let entry = self
            .storage
            .get_consistent(&request.resource, &request.namespace, &request.name)
            .await?;
        let pod = entry.ok_or_else(|| request.not_found())?.parse();
        node_restriction::check_before_eviction(request, &pod)?;

        let phase = pod.str_at(&["status", "phase"]);
        let ignores_pdb = matches!(phase, Some("Succeeded" | "Failed" | "Pending"))
            || apimachinery::meta::deletion_timestamp(&pod).is_some();

        let effect = if ignores_pdb {
            None
        } else {
            self.check_and_decrement_pdb(request, &pod, options).await?
        };
        self.add_disruption_condition(request, &mut delete, effect, options).await?;

        let request = Request { action: Action::Delete(delete.clone()), ..request.clone() };
        self.delete(&request, &delete).await?;
        Ok(Outcome::Status { status: created_status(), code: 201 })
    }

    /// Adds the `DisruptionTarget` condition, which Job pod failure policies match on. Also checks
    /// the delete preconditions.
    async fn add_disruption_condition(
        &self,
        request: &Request,
        delete: &mut DeleteOptions,
        effect: Option<PdbEffect>,
        options: &WriteOptions,
    ) -> Result<(), ApiError> {
        let now = apimachinery::time::format(self.clock.now());
        let status_request =
            Request { subresource: Some(Subresource::Status), ..request.derived() };
        let change = |old: Option<&Value>| {
            let old = old.ok_or_else(|| status_request.not_found())?;
            delete::check_preconditions(&request.resource, old, delete)?;

            if effect == Some(PdbEffect::Exempt) && is_ready(old) {
                return Err(ApiError::DisruptionBudget {
                    cause_message: "The pod has become ready".into(),
                    retry_after_s: RETRY_AFTER_SECONDS,
                });
            }

            Ok(UpdatedObject::unconditional(with_disruption_condition(old, &now)))
        };

        let marked = self
            .guaranteed_update(&status_request, change, &FieldTracking::None, options.dry_run)
            .await?;
        if let Outcome::Object { object, .. } = marked
            && delete.version.is_some()
            && !options.dry_run
        {
            // The client's precondition held for the previous version, so advance it past this
            // write.
            let object = apimachinery::codec::json::parse(&object.json)?;
            delete.version = Some(apimachinery::meta::resource_version(&object).to_owned());
        }

        Ok(())
    }

    /// Decrements `disruptionsAllowed` of the PDB that covers the pod, if needed. Returns `None` if
    /// no PDB covers it.
    async fn check_and_decrement_pdb(
        &self,
        request: &Request,
        pod: &Value,
        options: &WriteOptions,
    ) -> Result<Option<PdbEffect>, ApiError> {
        let pdbs = self.storage.resource("policy", "v1", "poddisruptionbudgets");
        self.storage.check_decodable(&pdbs, &request.namespace, None)?;
        let cache = self.storage.resource_cache(&pdbs);
        let mut covering = Vec::new();

        for (_, entry) in cache.list(&format!("{}/", request.namespace), "") {
            let pdb = entry.parse();
            let selector = pdb.at(&["spec", "selector"]).cloned().unwrap_or(Value::Null);
            if apimachinery::selector::LabelSelector::from_object(&selector)?.matches(pod) {
                covering.push(pdb);
            }
        }

        let Some(pdb) = covering.pop() else { return Ok(None) };
        if !covering.is_empty() {
            return Err(ApiError::Unexpected(
                "This pod has more than one PodDisruptionBudget, which the eviction subresource \
                 does not support."
                    .into(),
            ));
        }

        if check_pdb(&pdb, is_ready(pod))? == PdbEffect::Exempt {
            return Ok(Some(PdbEffect::Exempt));
        }

        let now = apimachinery::time::format(self.clock.now());
        let status_request = Request {
            resource: pdbs,
            subresource: Some(Subresource::Status),
            name: apimachinery::meta::name(&pdb).to_owned(),
            ..request.derived()
        };

        let change = |old: Option<&Value>| {
            let old = old.ok_or_else(|| status_request.not_found())?;
            check_pdb(old, true)?;

            let allowed = old.int_at(&["status", "disruptionsAllowed"]).unwrap_or(0);
            let mut object = old.clone();
            object.set_at(&["status", "disruptionsAllowed"], allowed - 1);
            object.set_at(&["status", "disruptedPods", &request.name], now.as_str());
            if allowed == 1 {
                mark_budget_exhausted(&mut object, &now);
            }

            Ok(UpdatedObject::unconditional(object))
        };

        // The API server owns this write, not the client that evicts the pod.
        let own_options =
            WriteOptions { manager: crate::request::MANAGER.to_owned(), ..options.clone() };
        self.guaranteed_update(
            &status_request,
            change,
            &FieldTracking::Update(&own_options),
            options.dry_run,
        )
        .await?;
        Ok(Some(PdbEffect::Decrements))
    }
}

/// Checks whether the PDB allows the eviction of a pod with this readiness.
fn check_pdb(pdb: &Value, is_pod_ready: bool) -> Result<PdbEffect, ApiError> {
    let status_count = |name: &str| pdb.int_at(&["status", name]).unwrap_or(0);
    let healthy = status_count("currentHealthy");
    let desired = status_count("desiredHealthy");
    let always_allow = pdb.str_at(&["spec", "unhealthyPodEvictionPolicy"]) == Some("AlwaysAllow");

    if !is_pod_ready && (always_allow || desired > 0 && healthy >= desired) {
        return Ok(PdbEffect::Exempt);
    }

    let name = apimachinery::meta::name(pdb);
    if status_count("observedGeneration") < pdb.int_at(&["metadata", "generation"]).unwrap_or(0) {
        return Err(ApiError::DisruptionBudget {
            cause_message: format!(
                "The disruption budget {name} is still being processed by the server."
            ),
            retry_after_s: RETRY_AFTER_SECONDS,
        });
    }

    if status_count("disruptionsAllowed") <= 0 {
        return Err(ApiError::DisruptionBudget {
            cause_message: format!(
                "The disruption budget {name} needs {desired} healthy pods and has {healthy} \
                 currently"
            ),
            retry_after_s: 0,
        });
    }

    Ok(PdbEffect::Decrements)
}

fn conditions(pod: &Value) -> &[Value] {
    pod.at(&["status", "conditions"]).and_then(Value::as_array).unwrap_or_default()
}

fn is_ready(pod: &Value) -> bool {
    let ready = |c: &Value| c.str_at(&["type"]) == Some("Ready");
    conditions(pod).iter().any(|c| ready(c) && c.str_at(&["status"]) == Some("True"))
}

/// Returns a copy of the pod with the `DisruptionTarget` condition.
fn with_disruption_condition(pod: &Value, now: &str) -> Value {
    let is_disruption_target = |c: &Value| c.str_at(&["type"]) == Some("DisruptionTarget");
    let old = conditions(pod)
        .iter()
        .find(|c| is_disruption_target(c) && c.str_at(&["status"]) == Some("True"));
    let since = old.and_then(|c| c.str_at(&["lastTransitionTime"])).unwrap_or(now);
    let mut new_conditions: Vec<Value> =
        conditions(pod).iter().filter(|c| !is_disruption_target(c)).cloned().collect();

    new_conditions.push(apimachinery::json!({
        "type": "DisruptionTarget",
        "status": "True",
        "reason": "EvictionByEvictionAPI",
        "message": "Eviction API: evicting",
        "lastTransitionTime": since,
    }));

    let mut pod = pod.clone();
    pod.set_at(&["status", "conditions"], new_conditions);
    pod
}

/// Sets the `DisruptionAllowed` condition of a PDB whose last allowed disruption was used.
fn mark_budget_exhausted(pdb: &mut Value, now: &str) {
    let mut condition = apimachinery::json!({"type": "DisruptionAllowed", "status": "False",
        "reason": "InsufficientPods", "lastTransitionTime": now});
    condition.set("observedGeneration", pdb["status"]["observedGeneration"].clone());
    apimachinery::meta::set_condition(pdb, condition);
}
