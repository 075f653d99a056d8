//! Authorization: `system:masters`, then a chain of authorizers, by default Node and RBAC.
//!
//! Upstream: `pkg/kubeapiserver/authorizer`.

pub(crate) mod backup_secrets;
pub(crate) mod configuration;
mod decision;
pub(crate) mod node;
pub(crate) mod node_component;
pub(crate) mod rbac;
pub(crate) mod redaction;
pub(crate) mod removed_nodes;
pub(crate) mod token_secrets;
mod webhook;

use std::collections::BTreeSet;
use std::sync::Arc;

use api::resource::Resource;
use apimachinery::error::{ApiError, ResourceName};
use apimachinery::value::Value;
use arc_swap::ArcSwap;
use auth::User;
use auth::identity::INGRESS_USER;
use auth::node_component::is_node_component;
use config_file::{ConfigFile, ConfigFileError};
use daemon::{Clock, Context};

use crate::config::AuthorizationConfig;
use crate::config_reload::load_and_watch;
use crate::storage::cacher::WatchCache;
use configuration::Mode;
pub(crate) use decision::{Decision, Verdict};
use node_component::{NodeBinding, is_ingress_worker_request};
use rbac::{Attributes, PolicyRule, RbacObjects, RbacPolicy};
use redaction::Redaction;
use webhook::{WebhookAuthorizer, WebhookSettings};

const SETTING: &str = "authorization.config_file";
const RBAC_RESOURCES: [&str; 4] = ["clusterroles", "roles", "clusterrolebindings", "rolebindings"];

/// Authorizes requests. The Node authorizer and RBAC read from the watch cache.
#[derive(Debug)]
pub(crate) struct Authorizer {
    cache: Arc<WatchCache>,
    policy: ArcSwap<CachedPolicy>,
    chain: Arc<ArcSwap<Vec<Mode<WebhookAuthorizer>>>>,
}

/// The permissions of a user, as far as the authorizers can list them.
#[derive(Debug, Default)]
pub(crate) struct UserRules {
    pub(crate) rules: Vec<PolicyRule>,
    /// Why the list is incomplete. Empty if it is complete.
    pub(crate) gaps: BTreeSet<&'static str>,
}

#[derive(Debug, Default)]
struct CachedPolicy {
    /// The revisions of the four RBAC resources that the policy was built from.
    revisions: [i64; 4],
    policy: RbacPolicy,
}

impl Authorizer {
    /// Builds the configured chain, and starts following changes to its file.
    ///
    /// # Errors
    ///
    /// Fails if the file, or the kubeconfig of a webhook, is invalid.
    pub(crate) fn load(
        config: &AuthorizationConfig,
        cache: Arc<WatchCache>,
        ctx: &Context,
    ) -> Result<Self, ConfigFileError> {
        let chain = Arc::new(ArcSwap::from_pointee(vec![Mode::Node, Mode::Rbac]));

        if let Some(path) = &config.config_file {
            let chain = chain.clone();
            let clock = ctx.clock.clone();
            load_and_watch(SETTING, path, ctx, move |file| {
                chain.store(Arc::new(load_chain(file, &clock)?));
                Ok(())
            })?;
        }

        Ok(Self { cache, policy: ArcSwap::default(), chain })
    }

    /// Checks what [`Self::load`] reads.
    pub(crate) fn check_files(config: &AuthorizationConfig) -> Result<(), ConfigFileError> {
        let Some(path) = &config.config_file else { return Ok(()) };
        load_chain(&ConfigFile::read(SETTING, path)?, &Clock::system()).map(drop)
    }

    /// Calls `inspect` with the current RBAC policy, rebuilding it if any RBAC object changed.
    pub(crate) fn with_policy<T>(&self, inspect: impl FnOnce(&RbacPolicy) -> T) -> T {
        let revisions = RBAC_RESOURCES.map(|name| self.cache.resource(name).last_change_revision());
        let cached = self.policy.load();
        if cached.revisions == revisions {
            return inspect(&cached.policy);
        }

        let read = |name| -> Vec<Value> {
            let resource_cache = self.cache.resource(name);
            resource_cache.list("", "").into_iter().map(|(_, entry)| entry.parse()).collect()
        };

        let [cluster_roles, roles, cluster_role_bindings, role_bindings] = RBAC_RESOURCES.map(read);
        let objects = RbacObjects { cluster_roles, roles, cluster_role_bindings, role_bindings };
        let cached = Arc::new(CachedPolicy { revisions, policy: RbacPolicy::new(&objects) });
        self.policy.store(cached.clone());

        inspect(&cached.policy)
    }

    /// Asks the authorizers in order, until one allows or denies the request.
    pub(crate) async fn authorize(&self, user: &User, attributes: &Attributes<'_>) -> Decision {
        if self.is_node_binding_revoked(user, attributes) {
            return Decision::new(Verdict::Deny);
        }

        // A removed node may still see that its Node is gone. NodeRestriction rejects a new one.
        let is_about_nodes = (attributes.group, attributes.resource) == ("", "nodes");
        if !is_about_nodes
            && user.node().is_some_and(|name| removed_nodes::is_removed(&self.cache, name))
        {
            return Decision::new(Verdict::Deny).with_reason(removed_nodes::REMOVED_MESSAGE);
        }

        // A write returns the object too.
        if backup_secrets::is_named_by(attributes)
            && !Box::pin(self.may_read_backup_secrets(user)).await
        {
            return Decision::new(Verdict::Deny).with_reason(backup_secrets::DENIED_MESSAGE);
        }
        if user.name == INGRESS_USER && token_secrets::is_named_by(attributes, &self.cache) {
            return Decision::new(Verdict::Deny).with_reason(token_secrets::DENIED_MESSAGE);
        }

        self.ask_chain(user, attributes).await
    }

    /// Returns whether `user` has every permission, as the role `cluster-admin` grants.
    pub(crate) async fn is_administrator(&self, user: &User) -> bool {
        let everything =
            Attributes { verb: "*", group: "*", resource: "*", ..Attributes::default() };
        self.ask_chain(user, &everything).await.is_allowed()
    }

    async fn may_read_backup_secrets(&self, user: &User) -> bool {
        user.name == backup_secrets::CONTROLLER_MANAGER_USER || self.is_administrator(user).await
    }

    /// Returns what to leave out when `user` lists or watches `resource`.
    pub(crate) async fn redaction(&self, user: &User, resource: &Resource) -> Redaction {
        match (resource.group.as_ref(), resource.plural.as_ref()) {
            ("", "pods") if is_node_component(&user.name) => Redaction::PodDetails,
            ("", "secrets") if user.name == INGRESS_USER => Redaction::BackupAndTokenSecrets,
            ("", "secrets") if !Box::pin(self.may_read_backup_secrets(user)).await => {
                Redaction::BackupSecrets
            }
            _ => Redaction::Nothing,
        }
    }

    async fn ask_chain(&self, user: &User, attributes: &Attributes<'_>) -> Decision {
        // As upstream, no configuration can lock out the superuser group.
        if user.in_group(auth::identity::MASTERS) {
            return Decision::new(Verdict::Allow);
        }

        let chain = self.chain.load_full();
        let mut undecided = Decision::new(Verdict::NoOpinion);
        for mode in chain.iter() {
            let decision = match mode {
                Mode::Node if user.node().is_some_and(|n| self.node_allows(n, attributes)) => {
                    Decision::new(Verdict::Allow)
                }
                Mode::Node if is_ingress_worker_request(user, attributes) => {
                    Decision::new(Verdict::Allow)
                }
                Mode::Node => continue,
                Mode::Rbac => match self.with_policy(|p| p.allowing_binding(user, attributes)) {
                    Some(binding) => Decision::new(Verdict::Allow).with_reason(binding),
                    None => continue,
                },
                Mode::AlwaysAllow => Decision::new(Verdict::Allow),
                // Despite its name, upstream's leaves the request to the next authorizer.
                Mode::AlwaysDeny => {
                    Decision::new(Verdict::NoOpinion).with_reason("Everything is forbidden.")
                }
                Mode::Webhook(webhook) => Box::pin(webhook.authorize(user, attributes)).await,
            };

            if decision.verdict != Verdict::NoOpinion {
                return decision;
            }
            undecided.append(decision);
        }

        undecided
    }

    /// Lists what `user` may do in `namespace`. Upstream: `RuleResolver`.
    pub(crate) fn rules_for(&self, user: &User, namespace: &str) -> UserRules {
        let all = || vec!["*".to_owned()];
        let everything = || {
            let any_verb = PolicyRule { verbs: all(), ..PolicyRule::default() };
            [
                PolicyRule { groups: all(), resources: all(), ..any_verb.clone() },
                PolicyRule { paths: all(), ..any_verb },
            ]
        };

        let mut found = UserRules::default();
        if user.in_group(auth::identity::MASTERS) {
            found.rules.extend(everything());
        }

        for mode in self.chain.load().iter() {
            match mode {
                Mode::Rbac => {
                    self.with_policy(|p| found.rules.extend(p.rules(user, namespace).cloned()));
                }
                Mode::AlwaysAllow => found.rules.extend(everything()),
                Mode::Node if user.node().is_some() => {
                    found.gaps.insert("node authorizer does not support user rule resolution");
                }
                Mode::Webhook(_) => {
                    found.gaps.insert("webhook authorizer does not support user rule resolution");
                }
                Mode::Node | Mode::AlwaysDeny => {}
            }
        }

        found
    }

    /// Returns whether `user` has a permission.
    pub(crate) async fn allows(&self, user: &User, attributes: &Attributes<'_>) -> bool {
        self.authorize(user, attributes).await.is_allowed()
    }

    /// Requires a permission in addition to that for the request itself, such as `impersonate`.
    ///
    /// # Errors
    ///
    /// Returns 403 with upstream's message, or 500 if an authorizer failed.
    pub(crate) async fn require(
        &self,
        user: &User,
        attributes: &Attributes<'_>,
    ) -> Result<(), ApiError> {
        to_result(&self.authorize(user, attributes).await, user, attributes)
    }

    /// Authorizes a request itself. Every REST request and gRPC call is decided here.
    ///
    /// # Errors
    ///
    /// Returns 403 with upstream's message, or 500 if an authorizer failed.
    pub(crate) async fn check(
        &self,
        user: &User,
        attributes: &Attributes<'_>,
    ) -> Result<(), ApiError> {
        let decision = self.authorize(user, attributes).await;
        if let Some(context) = crate::audit::current() {
            let verdict = if decision.is_allowed() { "allow" } else { "forbid" };
            context.set_authorization(verdict, decision.reason());
        }

        to_result(&decision, user, attributes)
    }

    /// Like [`Self::check`], for a request that may have a field selector. A selector on
    /// `metadata.name` counts as naming that object.
    pub(crate) async fn check_with_selector(
        &self,
        user: &User,
        attributes: Attributes<'_>,
    ) -> Result<(), ApiError> {
        // Other verbs ignore selectors, so an authorizer must not rely on them.
        if !matches!(attributes.verb, "list" | "watch" | "deletecollection") {
            return self.check(user, &Attributes { fields: "", labels: "", ..attributes }).await;
        }

        let fields = api::field_selector::FieldSelector::parse(attributes.fields).ok();
        let name = match attributes.name {
            "" => fields.as_ref().and_then(|fields| fields.requires_exact_match("metadata.name")),
            name => Some(name),
        };
        self.check(user, &Attributes { name: name.unwrap_or_default(), ..attributes }).await
    }

    /// Returns whether `user` holds a proxy or DNS certificate of a Node that does not exist.
    fn is_node_binding_revoked(&self, user: &User, attributes: &Attributes<'_>) -> bool {
        NodeBinding::for_request(&self.cache, user, attributes)
            .is_some_and(|mut node| !node.is_valid())
    }

    /// The Node authorizer: decides from the node's pods, and falls back to the `system:node`
    /// ClusterRole.
    fn node_allows(&self, node: &str, attributes: &Attributes<'_>) -> bool {
        if let Some(decision) = node::authorize_node(&self.cache, node, attributes) {
            return decision;
        }

        self.with_policy(|policy| {
            let rules = policy.role("", "system:node").unwrap_or_default();
            rules.iter().any(|rule| rule.allows(attributes))
        })
    }
}

/// Reads the kubeconfig of an authorizer that is a webhook.
fn connect(
    mode: Mode<WebhookSettings>,
    clock: &Clock,
) -> Result<Mode<WebhookAuthorizer>, ConfigFileError> {
    Ok(match mode {
        Mode::Node => Mode::Node,
        Mode::Rbac => Mode::Rbac,
        Mode::AlwaysAllow => Mode::AlwaysAllow,
        Mode::AlwaysDeny => Mode::AlwaysDeny,
        Mode::Webhook(settings) => Mode::Webhook(WebhookAuthorizer::load(settings, clock.clone())?),
    })
}

/// Builds the chain that an AuthorizationConfiguration describes.
fn load_chain(
    file: &ConfigFile,
    clock: &Clock,
) -> Result<Vec<Mode<WebhookAuthorizer>>, ConfigFileError> {
    configuration::parse(file)?.into_iter().map(|mode| connect(mode, clock)).collect()
}

/// Converts a decision that does not allow the request to its error.
fn to_result(
    decision: &Decision,
    user: &User,
    attributes: &Attributes<'_>,
) -> Result<(), ApiError> {
    match &decision.error {
        _ if decision.is_allowed() => Ok(()),
        Some(error) => Err(ApiError::Internal(error.to_string())),
        None => Err(forbidden(user, attributes, decision.reason())),
    }
}

/// Builds the 403 error with upstream's message.
fn forbidden(user: &User, attributes: &Attributes<'_>, reason: &str) -> ApiError {
    let reason = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    if attributes.resource.is_empty() {
        return ApiError::ForbiddenPath(format!(
            "User {:?} cannot {} path {:?}{reason}",
            user.name, attributes.verb, attributes.path
        ));
    }

    let slash = if attributes.subresource.is_empty() { "" } else { "/" };
    let scope = if attributes.namespace.is_empty() {
        "at the cluster scope".to_owned()
    } else {
        format!("in the namespace {:?}", attributes.namespace)
    };

    ApiError::Forbidden {
        resource: ResourceName::new(attributes.group, attributes.resource),
        name: attributes.name.to_owned(),
        message: format!(
            "User {:?} cannot {} resource \"{}{slash}{}\" in API group {:?} {scope}{reason}",
            user.name,
            attributes.verb,
            attributes.resource,
            attributes.subresource,
            attributes.group
        ),
        causes: Vec::new(),
    }
}
