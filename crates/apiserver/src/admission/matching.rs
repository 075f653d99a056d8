//! What policies and webhooks see of a write, and whether they are meant at all.

use std::borrow::Cow;
use std::sync::Arc;

use api::catalog::Resource;
use api::validation::admissionregistration::policy::{MAKING_NAMES, NAMES};
use apimachinery::error::ApiError;
use apimachinery::json;
use apimachinery::selector::LabelSelector;
use apimachinery::value::Value;
use auth::User;
use cel::{Authorizer, Error, Question, Val};

use super::Review;
use crate::authorization::rbac::Attributes;
use crate::request::{Action, FieldValidation, OWN, WriteOptions};

/// The group whose objects are never held against themselves.
const GROUP: &str = "admissionregistration.k8s.io";

/// Whether nobody but the server itself has a say. What it writes by itself cannot wait for a webhook whose pods need it to
/// start; what follows from a binding, a scale (a change without a body) or an eviction has been asked about as that.
pub(super) fn exempt(review: &Review<'_>) -> bool {
    let request = review.request;
    let follows = match &request.action {
        Action::Get { .. } => review.old.is_some(),
        Action::Delete(_) => request.subresource == "eviction",
        _ => false,
    };
    request.resource.group == GROUP || request.user.name == OWN || follows
}

/// The row of the kind of what is written, which is not always that of the resource it is sent to.
pub(super) fn kind_of<'a>(review: &Review<'a>, seen_as: &'a Resource) -> &'a Resource {
    if has_own_kind(review) { review.resource } else { seen_as }
}

fn has_own_kind(review: &Review<'_>) -> bool {
    !std::ptr::eq(review.resource, &raw const *review.request.resource)
}

/// The namespace of a write, if there is one.
pub(super) fn place(review: &Review<'_>) -> Option<Arc<Value>> {
    let place = review.api.cache.shelf("namespaces").get(&review.request.namespace);
    place.map(|entry| entry.tree())
}

/// What is done, as rules name it.
pub(super) fn operation(review: &Review<'_>) -> &'static str {
    let part = review.request.subresource.as_str();
    match (review.deletes(), review.old.is_none()) {
        _ if ["attach", "exec", "portforward", "proxy"].contains(&part) => "CONNECT",
        (true, _) => "DELETE",
        (_, true) => "CREATE",
        _ => "UPDATE",
    }
}

/// The row in whose version `constraints` speak of a write: the request's, or another one of the same objects if they
/// take it for equivalent. `None` where they do not mean it.
pub(super) fn meant(
    review: &Review<'_>,
    constraints: &Value,
    place: Option<&Value>,
) -> Option<Arc<Resource>> {
    let selected = |selector: &Value, object: &Value| {
        LabelSelector::from_object(selector).is_ok_and(|selector| selector.matches(object))
    };
    let own_namespace = review.resource.group.is_empty() && review.resource.plural == "namespaces";
    let place = if own_namespace { Some(&*review.object) } else { place };
    let spaces = &constraints["namespaceSelector"];
    if !spaces.is_null() && place.is_some_and(|place| !selected(spaces, place)) {
        return None;
    }
    let labels = &constraints["objectSelector"];
    let either =
        || selected(labels, review.object) || review.old.is_some_and(|o| selected(labels, o));
    if !labels.is_null() && !either() {
        return None;
    }
    let policy = constraints.has("resourceRules") || !constraints.has("rules");
    let rules = &constraints[if policy { "resourceRules" } else { "rules" }];
    let named = |row: &Arc<Resource>| {
        let speaks = |rule: &Value| speaks_of(review, row, rule);
        !constraints["excludeResourceRules"].items().iter().any(speaks)
            && ((policy && rules.is_empty()) || rules.items().iter().any(speaks))
    };
    let own = &review.request.resource;
    if named(own) {
        return Some(own.clone());
    }
    if constraints["matchPolicy"].text() == "Exact" {
        return None;
    }
    let catalog = review.api.catalog.load();
    let same = |row: &&Arc<Resource>| {
        row.stored && row.storage_prefix == own.storage_prefix && !Arc::ptr_eq(row, own)
    };
    catalog.all().iter().filter(same).find(|row| named(row)).cloned()
}

/// Whether a rule names this operation on this resource.
fn speaks_of(review: &Review<'_>, resource: &Resource, rule: &Value) -> bool {
    let lists = |key: &str, wanted: &str| {
        let all = rule[key].items();
        all.iter().any(|v| v.text() == "*" || v.text() == wanted)
    };
    let part = review.request.subresource.as_str();
    let named = rule["resources"].items().iter().any(|named| {
        let (name, of) = named.text().split_once('/').unwrap_or((named.text(), ""));
        (name == "*" || name == resource.plural)
            && (of == part || (of == "*" && named.text() != "*"))
    });
    let scope = match rule["scope"].text() {
        "Cluster" => !resource.namespaced,
        "Namespaced" => resource.namespaced,
        _ => true,
    };
    let names = rule["resourceNames"].items();
    lists("operations", operation(review))
        && lists("apiGroups", &resource.group)
        && lists("apiVersions", &resource.version)
        && named
        && scope
        && (names.is_empty() || names.iter().any(|n| n.text() == name_of(review)))
}

fn name_of<'a>(review: &'a Review<'_>) -> &'a str {
    match apimachinery::meta::name(review.object) {
        "" => &review.request.name,
        name => name,
    }
}

/// A write in the version that a policy or webhook speaks of.
pub(super) struct Seen<'a> {
    /// The row of that version.
    pub(super) resource: Arc<Resource>,
    /// The object as it would be stored; `Null` for a deletion.
    pub(super) object: Cow<'a, Value>,
    /// The object as it is; `Null` for a new one.
    pub(super) old: Cow<'a, Value>,
}

/// A write as seen by who speaks of it in the version of `resource`.
///
/// # Errors
/// When an object cannot be converted.
pub(super) async fn seen<'a>(
    review: &'a Review<'_>,
    resource: Arc<Resource>,
) -> Result<Seen<'a>, ApiError> {
    let nothing = Cow::Owned(Value::Null);
    let (object, old) = match review.deletes() {
        true => (nothing, Cow::Borrowed(&*review.object)),
        false => (Cow::Borrowed(&*review.object), review.old.map_or(nothing, Cow::Borrowed)),
    };
    let mut seen = Seen { resource, object, old };
    if !Arc::ptr_eq(&seen.resource, &review.request.resource) && !has_own_kind(review) {
        for object in [&mut seen.object, &mut seen.old] {
            if !object.is_null() {
                let other = review.api.converted(object, review.resource, &seen.resource).await?;
                *object = Cow::Owned(other);
            }
        }
    }
    Ok(seen)
}

/// The request of an `AdmissionReview`, without its objects and uid.
pub(super) fn asked(review: &Review<'_>, seen: &Seen<'_>) -> Value {
    let request = review.request;
    let kind = |resource: &Resource, object: &Value| {
        // Who connects to a pod does not send a pod.
        let (version, kind) = match apimachinery::meta::type_meta(object) {
            (version, kind) if !kind.is_empty() => (version.to_owned(), kind),
            _ => (resource.api_version(), resource.kind.as_ref()),
        };
        let (group, version) = apimachinery::meta::split_api_version(&version);
        json!({"group": group, "version": version, "kind": kind})
    };
    let plural = |resource: &Resource| {
        json!({
            "group": resource.group.as_ref(), "version": resource.version.as_ref(),
            "resource": resource.plural.as_ref(),
        })
    };
    let user = &request.user;
    let list = |all: &[String]| Value::Array(all.iter().map(|v| v.as_str().into()).collect());
    let extra = user.extra.iter().map(|(key, all)| (key.as_str(), list(all)));
    let shown = if seen.object.is_null() { &seen.old } else { &seen.object };
    let (dry_run, options) = options(review);
    json!({
        "kind": kind(&seen.resource, shown), "requestKind": kind(review.resource, review.object),
        "resource": plural(&seen.resource), "requestResource": plural(&request.resource),
        "subResource": request.subresource.as_str(), "requestSubResource": request.subresource.as_str(),
        "name": name_of(review), "namespace": request.namespace.as_str(),
        "operation": operation(review), "dryRun": dry_run, "options": options,
        "userInfo": {
            "username": user.name.as_str(), "uid": user.uid.as_str(), "groups": list(&user.groups),
            "extra": Value::Object(extra.collect()),
        },
    })
}

/// Whether nothing will be stored, and the options of the request as an object.
pub(super) fn options(review: &Review<'_>) -> (bool, Value) {
    let of = |kind: &str, dry_run: bool| {
        let mut options = json!({"apiVersion": "meta.k8s.io/v1", "kind": kind});
        if dry_run {
            options.set("dryRun", Value::Array(vec!["All".into()]));
        }
        options
    };
    let write = |kind: &str, given: &WriteOptions| {
        let mut options = of(kind, given.dry_run);
        if given.manager_given {
            options.set("fieldManager", given.manager.as_str());
        }
        let validation = match given.validation {
            FieldValidation::Ignore => "Ignore",
            FieldValidation::Warn => "Warn",
            FieldValidation::Strict => "Strict",
        };
        options.set("fieldValidation", validation);
        (given.dry_run, options)
    };
    match &review.request.action {
        Action::Create { options, .. } => write("CreateOptions", options),
        Action::Update { options, .. } | Action::Patch { options, .. } => {
            write(if review.old.is_some() { "UpdateOptions" } else { "CreateOptions" }, options)
        }
        Action::Delete(given) | Action::DeleteCollection { options: given, .. } => {
            let mut options = of("DeleteOptions", given.dry_run);
            if let Some(grace_s) = given.grace_s {
                options.set("gracePeriodSeconds", grace_s);
            }
            if let Some(policy) = &given.propagation {
                options.set("propagationPolicy", policy.as_str());
            }
            (given.dry_run, options)
        }
        _ => (false, Value::Null),
    }
}

/// Whom expressions ask who may do what.
fn authorizer(review: &Review<'_>) -> Val {
    let (request, authorizer) = (review.request, review.api.authorizer.clone());
    let user = request.user.clone();
    let judge = move |asked: &Question, verb: &str| {
        let account =
            asked.account.as_ref().map(|(space, name)| User::service_account(space, name));
        let attributes = Attributes {
            verb,
            group: &asked.group,
            resource: &asked.resource,
            subresource: &asked.subresource,
            namespace: &asked.namespace,
            name: &asked.name,
            fields: "",
            path: &asked.path,
        };
        let user = account.as_ref().unwrap_or(&user);
        let (allowed, reason) = authorizer.explain(user, &attributes);
        (allowed, reason.unwrap_or_default())
    };
    let asked = Question {
        group: request.resource.group.to_string(),
        resource: request.resource.plural.to_string(),
        subresource: request.subresource.clone(),
        namespace: request.namespace.clone(),
        name: name_of(review).to_owned(),
        ..Question::default()
    };
    Authorizer::new(Arc::new(judge), asked).into()
}

/// What expressions see of a write.
pub(super) struct Scene {
    values: Vec<(&'static str, Val)>,
    variables: Vec<(String, Val)>,
}

impl Scene {
    /// Sets it for one policy; `params` are `Null` for one without.
    pub(super) fn set(
        review: &Review<'_>,
        seen: &Seen<'_>,
        place: Option<&Value>,
        params: &Value,
    ) -> Self {
        let values = vec![
            ("object", Val::from(&*seen.object)),
            ("oldObject", Val::from(&*seen.old)),
            ("request", Val::from(&asked(review, seen))),
            ("params", Val::from(params)),
            ("namespaceObject", place.map_or(Val::Null, Val::from)),
            ("authorizer", authorizer(review)),
        ];
        Self { values, variables: Vec::new() }
    }

    /// The same after the object was changed.
    pub(super) fn with_object(mut self, object: &Value) -> Self {
        self.values[0].1 = Val::from(object);
        self
    }

    /// The value of an expression.
    pub(super) fn run(&self, text: &str) -> Result<Val, Error> {
        self.run_with(text, &NAMES)
    }

    /// The value of one that makes objects.
    pub(super) fn make(&self, text: &str) -> Result<Val, Error> {
        self.run_with(text, &MAKING_NAMES)
    }

    fn run_with(&self, text: &str, names: &'static [&'static str]) -> Result<Val, Error> {
        let program = cel::read(text, names);
        let program = program.as_ref().as_ref().map_err(Clone::clone)?;
        let mut values = self.values.clone();
        values.push(("variables", Val::map(self.variables.iter().cloned(), false)));
        program.run(&values)
    }

    /// Whether an expression is true.
    pub(super) fn holds(&self, text: &str) -> Result<bool, Error> {
        match self.run(text)? {
            Val::Bool(holds) => Ok(holds),
            _ => Err(Error("must evaluate to bool".to_owned())),
        }
    }

    /// Whether all conditions are met under which a policy or webhook wants to be asked.
    pub(super) fn meets(&self, conditions: &Value) -> Result<bool, Error> {
        let mut all = Ok(true);
        for condition in conditions.items() {
            match self.holds(condition["expression"].text()) {
                Ok(false) => return Ok(false),
                one => all = all.and(one),
            }
        }
        all
    }

    /// Reckons a policy's variables.
    pub(super) fn define(&mut self, variables: &Value) {
        for variable in variables.items() {
            // One that has no value is missed by whoever uses it.
            if let Ok(value) = self.run(variable["expression"].text()) {
                self.variables.push((variable["name"].text().to_owned(), value));
            }
        }
    }
}
