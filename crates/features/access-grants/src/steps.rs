//! Moves a grant through its phases. Once it is active, nothing that is deleted is created again, because a
//! user may have deleted it to revoke the grant.

use std::time::Duration;

use apimachinery::meta;
use apimachinery::value::Value;
use client::operation::Next;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kinds::AccessGrant;
use kinds::access_grant::{
    AccessGrantSpec, AccessGrantStatus, GrantPhase, MAX_RISKS, NAMESPACE, UID_ANNOTATION,
};
use kinds::condition::printable;
use serde_json::json;
use well_known::annotations::ALLOW_HOST_ACCESS;

use crate::objects::{self, GrantObjects, MANAGED_BY, MANAGER, adopts_account, is_managed, owner};
use crate::survey::{Risk, Survey};

/// How often the risks of a deployer and the expiry of any grant are checked again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(600);

/// Everything that the next step of a grant depends on.
#[derive(Debug)]
pub(crate) struct Observed {
    pub(crate) now: Timestamp,
    pub(crate) grant: Option<AccessGrant>,
    pub(crate) objects: GrantObjects,
    /// The namespace of all grants.
    pub(crate) home: Option<Value>,
    /// The namespace of this grant. Only that of a deployer has the rest.
    pub(crate) survey: Survey,
    /// What a pending deployer must not find in its namespace. See [`releases::retired_secrets`].
    pub(crate) retired_secrets: Vec<Secret>,
}

/// One write.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Step {
    Create(Value),
    /// A merge patch for this version of an object.
    Patch(Value, serde_json::Value),
    Delete(Value),
    MoveRetiredSecrets,
    /// Create the grant.
    Record(AccessGrantSpec),
    /// Delete the grant.
    Forget,
    SetStatus(AccessGrantStatus),
}

pub(crate) fn next_step(observed: &Observed) -> Next<Step> {
    let unrecorded = observed.objects.unrecorded_grant(observed.now);
    let Some(grant) = &observed.grant else {
        return unrecorded.map_or(Next::Done, |spec| Next::Step(Step::Record(spec)));
    };

    let state = State { observed, grant };
    let step = match grant.status.phase {
        GrantPhase::Pending => match &grant.spec.adopted_account_uid {
            Some(uid) => Some(state.adopt(uid)),
            None => state.begin(),
        },
        GrantPhase::Active | GrantPhase::Expired => state.maintain(),
        GrantPhase::Denied | GrantPhase::Revoked => match state.owned().next() {
            Some(object) => Some(Step::Delete(object.clone())),
            None if unrecorded.is_some_and(|spec| adopts_account(&spec)) => Some(Step::Forget),
            None => return Next::Done,
        },
    };

    let remaining = Duration::try_from(grant.spec.expiration_time.0.duration_since(observed.now));
    step.map_or(Next::Wait(remaining.unwrap_or(Duration::MAX).min(RECHECK_INTERVAL)), Next::Step)
}

struct State<'a> {
    observed: &'a Observed,
    grant: &'a AccessGrant,
}

impl State<'_> {
    fn is_own(&self, object: &Value) -> bool {
        owner(object) == self.grant.metadata.uid.as_deref()
    }

    fn owned(&self) -> impl Iterator<Item = &Value> {
        self.observed.objects.managed().filter(|object| self.is_own(object))
    }

    fn account(&self) -> Option<&Value> {
        self.observed.objects.account.as_ref().filter(|account| self.is_own(account))
    }

    fn binding(&self) -> Option<&Value> {
        self.observed.objects.own_bindings().find(|binding| self.is_own(binding))
    }

    fn risks(&self) -> Vec<Risk> {
        match self.grant.spec.deployed_namespace() {
            Some(_) => self.observed.survey.risks(&self.observed.objects.all_bindings),
            None => Vec::new(),
        }
    }

    fn status(&self, phase: GrantPhase, message: &str) -> AccessGrantStatus {
        let mut risks = self.risks();
        if phase == GrantPhase::Active && self.grant.spec.deployed_namespace().is_some() {
            risks.extend(self.observed.survey.lack_of_confinement());
        }

        let risks =
            risks.iter().take(MAX_RISKS).map(|risk| risk.explain(&self.observed.survey.name));
        AccessGrantStatus { phase, message: printable(message), risks: risks.collect() }
    }

    fn enter(&self, phase: GrantPhase, message: &str) -> Step {
        Step::SetStatus(self.status(phase, message))
    }

    /// Returns `None` while the garbage collector has to delete the objects of an earlier grant.
    fn begin(&self) -> Option<Step> {
        let Observed { objects, home, survey, .. } = self.observed;
        let spec = &self.grant.spec;
        if let Some(reason) = self.denial() {
            return Some(self.enter(GrantPhase::Denied, &reason));
        }

        if home.is_none() {
            return Some(new_namespace(NAMESPACE, json!({MANAGED_BY: MANAGER})));
        }
        if spec.namespace.is_some() && survey.namespace.is_none() {
            return Some(new_namespace(&survey.name, json!({})));
        }
        if spec.deployed_namespace().is_some()
            && let Some(step) = self.confine()
        {
            return Some(step);
        }
        if !self.observed.retired_secrets.is_empty() {
            return Some(Step::MoveRetiredSecrets);
        }

        if let Some(earlier) = objects.managed().find(|object| !self.is_own(object)) {
            return owner(earlier).is_none().then(|| Step::Delete(earlier.clone()));
        }
        Some(match (self.account(), self.binding()) {
            (None, _) => Step::Create(objects::new_account(self.grant)),
            (Some(account), None) => Step::Create(objects::new_binding(self.grant, account)),
            (Some(account), Some(binding))
                if meta::annotation(binding, UID_ANNOTATION) != Some(meta::uid(account)) =>
            {
                Step::Delete(binding.clone())
            }
            (Some(_), Some(_)) => self.enter(GrantPhase::Active, ""),
        })
    }

    fn denial(&self) -> Option<String> {
        let spec = &self.grant.spec;
        if let Err(error) = spec.validate() {
            return Some(error.to_string());
        }

        // The tenants of that namespace could issue tokens for the grants.
        if self.observed.home.as_ref().is_some_and(|home| !is_managed(home)) {
            return Some(format!(
                "no grant has created the namespace {NAMESPACE}. If only administrators can use it, give it the \
                 label {MANAGED_BY}={MANAGER}"
            ));
        }
        if !spec.allow_host_access && !self.risks().is_empty() {
            return Some("a deployer could reach the host or gain further rights".to_owned());
        }
        self.observed.objects.obstacle(spec)
    }

    /// Marks the risks that the grant has accepted, and then confines the namespace.
    fn confine(&self) -> Option<Step> {
        let risks = self.risks();
        let mut acceptable = risks.iter().filter_map(Risk::acceptable_object);
        if let Some(object) = acceptable.find(|object| !ALLOW_HOST_ACCESS.is_enabled(*object)) {
            let patch = json!({"metadata": {"annotations": {ALLOW_HOST_ACCESS.name: "true"}}});
            return Some(Step::Patch(object.clone(), patch));
        }

        let survey = &self.observed.survey;
        if survey.lack_of_confinement().is_none() || risks.iter().any(Risk::prevents_confinement) {
            return None;
        }
        Some(Step::Patch(
            survey.namespace.clone()?,
            json!({"metadata": {"labels": {tenancy::LABEL: "true"}}}),
        ))
    }

    /// Takes over the ServiceAccount with `uid`, and its binding. Their holder keeps what it has.
    fn adopt(&self, uid: &str) -> Step {
        let Observed { objects, .. } = self.observed;
        let spec = &self.grant.spec;
        let is_free = |object: &&Value| owner(object).is_none() || self.is_own(object);

        let account =
            objects.account.iter().filter(is_free).find(|account| meta::uid(account) == uid);
        let binding = objects.own_bindings().filter(is_free).find(|binding| {
            meta::namespace(binding) == spec.namespace.as_deref().unwrap_or_default()
                && binding["roleRef"]["name"].text() == spec.cluster_role()
        });

        for (object, account_uid) in [(account, None), (binding, Some(uid))] {
            if let Some(object) = object.filter(|object| !self.is_own(object)) {
                return Step::Patch(
                    object.clone(),
                    json!({"metadata": objects::ownership(self.grant, account_uid)}),
                );
            }
        }
        self.revocation().unwrap_or_else(|| self.enter(GrantPhase::Active, ""))
    }

    fn revocation(&self) -> Option<Step> {
        let is_bound = |binding: &Value| {
            self.grant.status.phase == GrantPhase::Expired
                || !binding["subjects"].items().is_empty()
        };

        let reason = if self.account().is_none() {
            "its ServiceAccount was deleted, as a restore of the cluster does"
        } else if !self.binding().is_some_and(is_bound) {
            "its binding or its namespace was deleted"
        } else {
            return None;
        };
        Some(self.enter(GrantPhase::Revoked, reason))
    }

    /// An expired grant loses only its binding's subject, so that a wrong clock revokes nothing for good.
    fn maintain(&self) -> Option<Step> {
        if let Some(step) = self.revocation() {
            return Some(step);
        }

        let binding = self.binding()?;
        let is_expired = self.grant.spec.expiration_time.0 <= self.observed.now;
        let is_bound = !binding["subjects"].items().is_empty();
        if self.grant.status.phase == GrantPhase::Expired && is_bound == is_expired {
            let subjects = if is_expired { json!(null) } else { objects::subjects(self.grant) };
            return Some(Step::Patch(binding.clone(), json!({"subjects": subjects})));
        }

        let status =
            self.status(if is_expired { GrantPhase::Expired } else { GrantPhase::Active }, "");
        (status != self.grant.status).then_some(Step::SetStatus(status))
    }
}

fn new_namespace(name: &str, labels: serde_json::Value) -> Step {
    let metadata = json!({"name": name, "labels": labels});
    Step::Create(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}).into())
}
