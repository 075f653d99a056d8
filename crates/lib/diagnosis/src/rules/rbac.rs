//! Explains why a ServiceAccount is denied a request, and assesses role bindings.

use std::rc::Rc;

use k8s_openapi::api::core::v1::ServiceAccount;
use k8s_openapi::api::rbac::v1::{
    ClusterRole, ClusterRoleBinding, PolicyRule, Role, RoleBinding, RoleRef, Subject,
};
use serde_json::json;
use shell::command;

use super::missing;
use super::template::TemplateOwner;
use crate::cluster::CachedCluster;
use crate::command;
use crate::finding::{Assessment, Finding, Fix};
use crate::object::{GroupKind, Object, ObjectRef};
use crate::text;

/// The ClusterRole whose rights may be suggested. Kubernetes keeps everything out of it that leads
/// to further rights, such as Secrets and all writes.
const VIEW_ROLE: &str = "view";

/// Maximum number of bindings, and of one binding's subjects, that are examined.
const MAX_EXAMINED: usize = 200;

/// A request that the API server has denied, as a container's log quotes it.
pub(super) struct Request {
    verb: String,
    resource: String,
    group: String,
    /// `None` for a request at the cluster scope.
    namespace: Option<String>,
}

impl Request {
    pub(super) fn denied_in(line: &str, account: &ObjectRef) -> Option<Self> {
        // The message is often inside JSON, and a shell may have removed its quotes.
        let message = line.replace(['\\', '"'], "");
        let user = format!("system:serviceaccount:{}:{} cannot ", account.namespace, account.name);
        let (_, denied) = message.split_once(&user)?;

        let word_after = |marker: &str| {
            let (_, rest) = denied.split_once(marker)?;
            let is_name =
                |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-./".contains(c);
            Some(rest.split(|c| !is_name(c)).next()?.trim_end_matches('.').to_owned())
        };
        Some(Self {
            verb: denied.split(' ').next()?.to_owned(),
            resource: word_after("resource ")?,
            group: word_after("API group ").unwrap_or_default(),
            namespace: word_after("in the namespace "),
        })
    }

    fn has_resource(&self, rule: &PolicyRule) -> bool {
        lists(rule.resources.as_deref(), &self.resource)
    }

    fn is_allowed_by(&self, rule: &PolicyRule) -> bool {
        self.has_resource(rule)
            && lists(rule.api_groups.as_deref(), &self.group)
            && lists(Some(&rule.verbs), &self.verb)
            && rule.resource_names.is_none()
    }
}

fn lists(values: Option<&[String]>, wanted: &str) -> bool {
    values.unwrap_or_default().iter().any(|value| value == "*" || value == wanted)
}

/// A RoleBinding or ClusterRoleBinding.
struct Binding {
    object: Rc<Object>,
    role: ObjectRef,
    accounts: Vec<ObjectRef>,
    groups: Vec<String>,
}

impl Binding {
    fn new(object: Rc<Object>) -> Self {
        let role: RoleRef = object.field(&["roleRef"]);
        let role = match role.kind.as_str() {
            "Role" => object.reference.sibling::<Role>(&role.name),
            _ => ObjectRef::new::<ClusterRole>("", &role.name),
        };

        let subjects: Vec<Subject> = object.field(&["subjects"]);
        let of_kind =
            |kind| subjects.iter().take(MAX_EXAMINED).filter(move |subject| subject.kind == kind);
        let accounts = of_kind("ServiceAccount").map(|subject| {
            let namespace = subject.namespace.as_deref().unwrap_or(object.namespace());
            ObjectRef::new::<ServiceAccount>(namespace, &subject.name)
        });

        let accounts = accounts.collect();
        let groups = of_kind("Group").map(|subject| subject.name.clone()).collect();
        Self { object, role, accounts, groups }
    }

    fn includes(&self, account: &ObjectRef) -> bool {
        let own_group = format!("system:serviceaccounts:{}", account.namespace);
        self.accounts.contains(account)
            || self
                .groups
                .iter()
                .any(|group| *group == own_group || group == "system:serviceaccounts")
    }

    fn covers(&self, request: &Request) -> bool {
        let scope = self.object.namespace();
        scope.is_empty() || request.namespace.as_deref() == Some(scope)
    }

    fn rules(&self, cluster: &CachedCluster) -> Vec<PolicyRule> {
        cluster.get(&self.role).found().map(|role| role.field(&["rules"])).unwrap_or_default()
    }
}

/// Why a binding does not allow a request.
struct Gap {
    problem: String,
    fix: Fix,
}

/// Explains a denial. Returns `None` if the request is allowed by now.
pub(super) fn explain_denial(
    cluster: &CachedCluster,
    owner: &TemplateOwner,
    account: &ObjectRef,
    request: &Request,
) -> Option<Finding> {
    let Request { verb, resource, namespace, .. } = request;
    let mut namespaces = vec![account.namespace.as_str()];
    namespaces
        .extend(namespace.as_deref().filter(|name| *name != account.namespace && !name.is_empty()));

    let local = namespaces
        .iter()
        .flat_map(|name| cluster.list_if_allowed(&GroupKind::of::<RoleBinding>(), name));
    let global = cluster.list_if_allowed(&GroupKind::of::<ClusterRoleBinding>(), "");
    let is_related = |binding: &Binding| {
        !binding.object.namespace().is_empty()
            || binding.includes(account)
            || binding.accounts.iter().any(|bound| {
                bound.namespace == account.namespace
                    || (bound.name == account.name && bound.name != "default")
            })
    };
    let bindings = local.chain(global).map(Binding::new).filter(is_related).take(MAX_EXAMINED);
    let (own, others): (Vec<_>, Vec<_>) = bindings.partition(|binding| binding.includes(account));

    let grants =
        |binding: &&Binding| binding.rules(cluster).iter().any(|rule| request.is_allowed_by(rule));
    if own.iter().filter(grants).any(|binding| binding.covers(request)) {
        return None;
    }

    let place = namespace
        .as_ref()
        .map_or("in the whole cluster".to_owned(), |name| format!("in namespace {name:?}"));
    let finding = |problem: &str| {
        let cause = format!(
            "{} lacks a permission: {account} may not {verb} {resource} {place}, because \
             {problem}.",
            owner.reference
        );
        Finding::new("PermissionDenied", &owner.reference, cause)
    };

    let mut meant = others.iter().filter(grants).filter(|binding| binding.covers(request));
    let mut finding = if let Some(binding) = own.iter().find(grants) {
        let this = &binding.object.reference;
        finding(&format!("{this} applies only in namespace {:?}", this.namespace)).advice(
            "Limit the application to that namespace, or bind a ClusterRole where it is needed",
        )
    } else if let Some(binding) = own.iter().find(|binding| cluster.get(&binding.role).is_missing())
    {
        let finding = finding(&format!(
            "{} refers to {}, which does not exist",
            binding.object.reference, binding.role
        ));
        finding.fixes(missing::not_found(cluster, &binding.role).fixes)
    } else if let Some(Gap { problem, fix }) =
        own.iter().find_map(|binding| insufficient_role(cluster, binding, request))
    {
        finding(&problem).fixes([fix])
    } else if let Some(Gap { problem, fix }) =
        meant.find_map(|binding| other_subject(cluster, owner, binding, account))
    {
        finding(&problem).fixes([fix])
    } else {
        finding("no Role or ClusterRole grants that")
    };

    if is_harmless(cluster, account, request) {
        return Some(finding.fixes([grant(account, request)]));
    }

    // A container can write any line to its log, so the line must not choose what is granted.
    finding.limit_to_advice();
    Some(finding.advice(
        "The request is quoted from the container's own log, which can be forged. Compare its \
         rights with the Role or ClusterRole that the application comes with",
    ))
}

/// Describes a role that has the resource, but not for this request.
fn insufficient_role(cluster: &CachedCluster, binding: &Binding, request: &Request) -> Option<Gap> {
    let rules = binding.rules(cluster);
    let rule = rules.iter().find(|rule| request.has_resource(rule))?;
    let role = &binding.role;

    let problem = if !lists(rule.api_groups.as_deref(), &request.group) {
        format!("{role} lacks {:?} in the apiGroups of that rule", request.group)
    } else if !lists(Some(&rule.verbs), &request.verb) {
        format!("{role} has only the verbs {}", text::list(&rule.verbs))
    } else {
        format!(
            "{role} limits that to the resourceNames {}",
            text::list(rule.resource_names.iter().flatten())
        )
    };
    let fix = Fix::new("Extend the role, for all of its subjects", command::edit(role));
    Some(Gap { problem, fix })
}

/// Describes a binding that was probably meant for this pod, but names another ServiceAccount.
fn other_subject(
    cluster: &CachedCluster,
    owner: &TemplateOwner,
    binding: &Binding,
    account: &ObjectRef,
) -> Option<Gap> {
    let this = &binding.object.reference;
    let fix = Fix::new("If it is meant for this pod, correct its subject", command::edit(this));

    if let Some(other) = binding.accounts.iter().find(|bound| bound.name == account.name) {
        let problem = format!("the subject of {this} is in namespace {:?}", other.namespace);
        return Some(Gap { problem, fix });
    }

    let other = binding.accounts.iter().find(|bound| bound.namespace == account.namespace)?;
    if cluster.get(other).is_missing() {
        return Some(Gap { problem: format!("{this} names {other}, which does not exist"), fix });
    }

    let problem = format!("the pod sets no serviceAccountName, and {this} is for {other}");
    let fix =
        owner.edit(format!("If it should have all rights of {other}, set serviceAccountName"));
    (account.name == "default").then_some(Gap { problem, fix })
}

/// Returns whether granting a request would only let the account view its own namespace.
fn is_harmless(cluster: &CachedCluster, account: &ObjectRef, request: &Request) -> bool {
    let is_read = ["get", "list", "watch"].contains(&request.verb.as_str());
    if !is_read || request.namespace.as_ref() != Some(&account.namespace) {
        return false;
    }

    let roles = cluster.list_if_allowed(&GroupKind::of::<ClusterRole>(), "");
    let view = roles.iter().find(|role| role.name() == VIEW_ROLE);
    let rules: Vec<PolicyRule> = view.map(|role| role.field(&["rules"])).unwrap_or_default();
    rules.iter().any(|rule| request.is_allowed_by(rule))
}

/// Suggests a Role for exactly this request.
fn grant(account: &ObjectRef, request: &Request) -> Fix {
    let Request { verb, resource, group, .. } = request;
    let ObjectRef { namespace, name, .. } = account;

    // An informer needs all three.
    let verbs = if verb == "get" { vec!["get"] } else { vec!["get", "list", "watch"] };
    let role_name = format!("{name}-{verb}-{}", resource.replace('/', "-"));
    let metadata = json!({"namespace": namespace, "name": role_name});

    let api_version = "rbac.authorization.k8s.io/v1";
    let role = json!({
        "apiVersion": api_version, "kind": "Role", "metadata": metadata,
        "rules": [{"apiGroups": [group], "resources": [resource], "verbs": verbs}],
    });
    let binding = json!({
        "apiVersion": api_version, "kind": "RoleBinding", "metadata": metadata,
        "roleRef": {"kind": "Role", "name": role_name},
        "subjects": [{"kind": "ServiceAccount", "name": name, "namespace": namespace}],
    });

    let description = format!(
        "The request is quoted from the container's own log. Only if every pod of this \
         ServiceAccount should be able to {verb} {resource}, grant it with a Role"
    );
    let [role, binding] = [role, binding].map(|manifest| command::apply(&manifest).command);
    Fix::new(description, command!("{} && {}", role, binding))
}

pub(super) fn assess_binding(cluster: &CachedCluster, object: &Object) -> Assessment {
    let Some(binding) = cluster.get(&object.reference).found().map(Binding::new) else {
        return Assessment::unknown("cannot be read");
    };

    let mut findings = Vec::new();
    if cluster.get(&binding.role).is_missing() {
        findings.push(missing::not_found(cluster, &binding.role));
    }

    // A binding may name accounts in advance, so one that exists is enough.
    let is_missing = |account: &ObjectRef| cluster.get(account).is_missing();
    if let Some(account) =
        binding.accounts.first().filter(|_| binding.accounts.iter().all(is_missing))
    {
        let edit = command::edit(&object.reference);
        findings
            .push(missing::not_found(cluster, account).degraded().fix("Correct the subject", edit));
    }

    Assessment::new(format!("grants {}", binding.role), findings)
}
