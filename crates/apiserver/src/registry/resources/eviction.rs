//! Eviction: a pod is deleted if the budget that covers it allows one more disruption, and is told why it goes.

use apimachinery::error::ApiError;
use apimachinery::value::Value;

use crate::admission;
use crate::registry::create::Track;
use crate::registry::subresource::{kind_row, success};
use crate::registry::update::Change;
use crate::registry::{Api, decode, delete};
use crate::request::{Action, DeleteOptions, Outcome, Request, WriteOptions};

/// The controller of budgets has this long to look at a new one before a client asks again.
const UNSEEN_RETRY_S: u32 = 10;

/// What a budget says of an eviction.
#[derive(Debug, PartialEq, Eq)]
enum Budget {
    /// It takes one of the disruptions that are allowed.
    Spends,
    /// A pod that isn't ready takes nothing from it, as long as it stays so.
    Spares,
}

impl Api {
    /// `POST pods/NAME/eviction`.
    pub(crate) async fn evict(&self, request: &Request) -> Result<Outcome, ApiError> {
        let Action::Create { body, options } = &request.action else {
            return Err(ApiError::MethodNotAllowed);
        };
        let row = kind_row(self, "policy", "v1", "Eviction");
        let mut eviction = decode::object(body, &row, options.validation, &request.warnings)?;
        let own = apimachinery::meta::name(&eviction);
        if own != request.name {
            return Err(ApiError::bad_request(
                "name in URL does not match name in Eviction object",
            ));
        }
        decode::place(&mut eviction, &request.namespace, &request.name)?;
        admission::sent(self, request, &row, &mut eviction, None).await?;
        // kubectl says it here.
        let dry_run = options.dry_run || !eviction["deleteOptions"]["dryRun"].is_empty();
        let options = &WriteOptions { dry_run, ..options.clone() };
        let text = |path: &[&str]| eviction.str_at(path).map(str::to_owned);
        let mut delete = DeleteOptions {
            uid: text(&["deleteOptions", "preconditions", "uid"]),
            version: text(&["deleteOptions", "preconditions", "resourceVersion"]),
            grace_s: eviction.int_at(&["deleteOptions", "gracePeriodSeconds"]),
            propagation: text(&["deleteOptions", "propagationPolicy"]),
            dry_run: options.dry_run,
            ..DeleteOptions::default()
        };
        let found = self.find(&request.resource, &request.namespace, &request.name).await?;
        let pod = found.ok_or_else(|| request.not_found())?.parse();
        let phase = pod.str_at(&["status", "phase"]);
        let idle = matches!(phase, Some("Succeeded" | "Failed" | "Pending"))
            || apimachinery::meta::deletion_timestamp(&pod).is_some();
        let spent = if idle { None } else { self.spend_budget(request, &pod, options).await? };
        self.mark(request, &mut delete, spent, options).await?;
        let request = Request { action: Action::Delete(delete.clone()), ..request.clone() };
        self.delete(&request, &delete).await?;
        Ok(Outcome::Status { status: success(), code: 201 })
    }

    /// Says in the pod's status that it is evicted, which policies for failed pods go by; deletes no other state of it.
    async fn mark(
        &self,
        request: &Request,
        delete: &mut DeleteOptions,
        budget: Option<Budget>,
        options: &WriteOptions,
    ) -> Result<(), ApiError> {
        let now = apimachinery::time::format(self.clock.now());
        let status = Request { subresource: "status".into(), ..request.following() };
        let change = |old: Option<&Value>| {
            let old = old.ok_or_else(|| status.not_found())?;
            delete::preconditions(&request.resource, old, delete)?;
            if budget == Some(Budget::Spares) && is_ready(old) {
                return Err(ApiError::DisruptionBudget {
                    why: "The pod has become ready".into(),
                    retry_after_s: UNSEEN_RETRY_S,
                });
            }
            Ok(Change::to(disrupted(old, &now)))
        };
        let marked = self.modify(&status, change, &Track::None, options.dry_run).await?;
        if let Outcome::Object { object, .. } = marked
            && delete.version.is_some()
            && !options.dry_run
        {
            // The one that was asked for is the one before.
            let object = apimachinery::codec::json::parse(&object.json)?;
            delete.version = Some(apimachinery::meta::resource_version(&object).to_owned());
        }
        Ok(())
    }

    /// Takes one disruption from the budget that covers the pod, if there is one and it has to.
    async fn spend_budget(
        &self,
        request: &Request,
        pod: &Value,
        options: &WriteOptions,
    ) -> Result<Option<Budget>, ApiError> {
        let budgets = self.resource("policy", "v1", "poddisruptionbudgets");
        let shelf = self.shelf(&budgets);
        let mut covering = Vec::new();
        for (_, entry) in shelf.list(&format!("{}/", request.namespace), "") {
            let budget = entry.parse();
            let selector = budget.at(&["spec", "selector"]).cloned().unwrap_or(Value::Null);
            if apimachinery::selector::LabelSelector::from_object(&selector)?.matches(pod) {
                covering.push(budget);
            }
        }
        let Some(budget) = covering.pop() else { return Ok(None) };
        if !covering.is_empty() {
            return Err(ApiError::Unexpected(
                "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support."
                    .into(),
            ));
        }
        if allows(&budget, is_ready(pod))? == Budget::Spares {
            return Ok(Some(Budget::Spares));
        }
        let now = apimachinery::time::format(self.clock.now());
        let status = Request {
            resource: budgets,
            subresource: "status".into(),
            name: apimachinery::meta::name(&budget).to_owned(),
            ..request.following()
        };
        let change = |old: Option<&Value>| {
            let old = old.ok_or_else(|| status.not_found())?;
            allows(old, true)?;
            let left = old.int_at(&["status", "disruptionsAllowed"]).unwrap_or(0);
            let mut object = old.clone();
            object.set_at(&["status", "disruptionsAllowed"], left - 1);
            object.set_at(&["status", "disruptedPods", &request.name], now.as_str());
            Ok(Change::to(object))
        };
        self.modify(&status, change, &Track::Update(options), options.dry_run).await?;
        Ok(Some(Budget::Spends))
    }
}

/// Whether a budget allows one more pod to go.
fn allows(budget: &Value, ready: bool) -> Result<Budget, ApiError> {
    let number = |name: &str| budget.int_at(&["status", name]).unwrap_or(0);
    let (healthy, wanted) = (number("currentHealthy"), number("desiredHealthy"));
    let always = budget.str_at(&["spec", "unhealthyPodEvictionPolicy"]) == Some("AlwaysAllow");
    if !ready && (always || wanted > 0 && healthy >= wanted) {
        return Ok(Budget::Spares);
    }
    let name = apimachinery::meta::name(budget);
    if number("observedGeneration") < budget.int_at(&["metadata", "generation"]).unwrap_or(0) {
        return Err(ApiError::DisruptionBudget {
            why: format!("The disruption budget {name} is still being processed by the server."),
            retry_after_s: UNSEEN_RETRY_S,
        });
    }
    if number("disruptionsAllowed") <= 0 {
        return Err(ApiError::DisruptionBudget {
            why: format!(
                "The disruption budget {name} needs {wanted} healthy pods and has {healthy} currently"
            ),
            retry_after_s: 0,
        });
    }
    Ok(Budget::Spends)
}

fn conditions(pod: &Value) -> &[Value] {
    pod.at(&["status", "conditions"]).and_then(Value::as_array).unwrap_or_default()
}

fn is_ready(pod: &Value) -> bool {
    let ready = |c: &Value| c.str_at(&["type"]) == Some("Ready");
    conditions(pod).iter().any(|c| ready(c) && c.str_at(&["status"]) == Some("True"))
}

/// The pod with the condition that says why it goes.
fn disrupted(pod: &Value, now: &str) -> Value {
    let of_type = |c: &Value| c.str_at(&["type"]) == Some("DisruptionTarget");
    let old = conditions(pod).iter().find(|c| of_type(c) && c.str_at(&["status"]) == Some("True"));
    let since = old.and_then(|c| c.str_at(&["lastTransitionTime"])).unwrap_or(now);
    let mut list: Vec<Value> = conditions(pod).iter().filter(|c| !of_type(c)).cloned().collect();
    list.push(apimachinery::json!({
        "type": "DisruptionTarget",
        "status": "True",
        "reason": "EvictionByEvictionAPI",
        "message": "Eviction API: evicting",
        "lastTransitionTime": since,
    }));
    let mut pod = pod.clone();
    pod.set_at(&["status", "conditions"], list);
    pod
}
