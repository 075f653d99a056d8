//! A grant is a ServiceAccount in the namespace `ironclad-access`, one binding, and a token that the
//! cluster does not store. The token names the ServiceAccount's UID, so deleting that revokes it.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use apimachinery::Subresource;
use client::client::{DeleteOptions, Scope};
use client::local_volumes::annotation;
use client::{Client, Key, Kind};
use collect_btree::CollectBTree as _;
use compose::labels::MANAGED_BY;
use jiff::Timestamp;
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, RoleBinding, RoleRef, Subject};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;
use shell::command;
use tenancy::rbac::{BindingView, GRANT_BINDING_PREFIX, GRANTS_NAMESPACE as NAMESPACE};

use crate::printers::escape_terminal;

const MANAGER: &str = "ironclad-access";

/// A copy of the token's expiry time, for `access list`. It is written last.
const EXPIRES_ANNOTATION: &str = "access.ironclad.io/expires";

/// A copy of the UID in the token. An undeleted ServiceAccount has another. On the binding, it keeps the
/// API server from applying that to a later grant of the same name.
const UID_ANNOTATION: &str = "access.ironclad.io/uid";

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Role {
    /// Read objects and logs, but no Secrets
    Viewer,
    /// Deploy to one namespace, without access to the hosts
    Deployer,
    /// Do anything, including as root on the hosts
    #[value(alias = "administrator")]
    Admin,
}

impl Role {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Deployer => "deployer",
            Self::Admin => "admin",
        }
    }
}

/// A role in one namespace, or in the whole cluster.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Access {
    pub(super) role: Role,
    pub(super) namespace: Option<String>,
}

impl Access {
    pub(super) fn new(role: Role, namespace: Option<String>) -> anyhow::Result<Self> {
        match (role, namespace.as_deref()) {
            (Role::Deployer, None) => bail!("a deployer needs a namespace. Pass --namespace"),
            (Role::Admin, Some(_)) => {
                bail!(
                    "an admin controls the whole cluster. For one namespace, pass --role deployer"
                )
            }
            (_, Some(NAMESPACE)) => bail!("namespace {NAMESPACE} holds the grants. Choose another"),
            (_, Some(name)) if !apimachinery::names::validate_dns_label(name).is_empty() => {
                bail!("{name:?} is not a valid name for a namespace")
            }
            _ => Ok(Self { role, namespace }),
        }
    }

    fn cluster_role(&self) -> &'static str {
        match self.role {
            Role::Viewer if self.namespace.is_none() => "ironclad:cluster-viewer",
            Role::Viewer => "ironclad:viewer",
            Role::Deployer => "ironclad:deployer",
            Role::Admin => "cluster-admin",
        }
    }
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace {
            Some(namespace) => write!(f, "{} of namespace {namespace}", self.role.name()),
            None => write!(f, "{} of the whole cluster", self.role.name()),
        }
    }
}

/// A RoleBinding or, without a namespace, a ClusterRoleBinding.
#[derive(Debug, Default, serde::Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Binding {
    metadata: ObjectMeta,
    role_ref: RoleRef,
    subjects: Option<Vec<Subject>>,
}

impl Binding {
    fn view(&self) -> BindingView<'_> {
        BindingView {
            namespace: self.metadata.namespace.as_deref(),
            role_ref: &self.role_ref,
            subjects: self.subjects.as_deref().unwrap_or_default(),
        }
    }

    /// See [`BindingView::empowers_pods_of`].
    pub(super) fn empowers_pods_of(&self, namespace: &str) -> bool {
        self.view().empowers_pods_of(namespace)
    }

    /// Returns the name of the grant for which this command created it.
    fn grant_name(&self) -> Option<&str> {
        let name = self.metadata.name.as_ref()?.strip_prefix(GRANT_BINDING_PREFIX)?;
        is_managed(&self.metadata).then_some(name)
    }

    async fn delete(&self, client: &Client) -> Result<(), client::Error> {
        delete(client, &binding_kind(self.metadata.namespace.as_deref()), &self.metadata).await
    }
}

impl fmt::Display for Binding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = escape_terminal(self.metadata.name.as_deref().unwrap_or_default());
        let role = escape_terminal(&self.role_ref.name);
        match &self.metadata.namespace {
            Some(namespace) => write!(f, "RoleBinding {namespace}/{name} ({role})"),
            None => write!(f, "ClusterRoleBinding {name} ({role})"),
        }
    }
}

fn binding_kind(namespace: Option<&str>) -> Kind {
    if namespace.is_some() { Kind::of::<RoleBinding>() } else { Kind::of::<ClusterRoleBinding>() }
}

pub(super) fn user_name(name: &str) -> String {
    format!("system:serviceaccount:{NAMESPACE}:{name}")
}

fn is_managed(metadata: &ObjectMeta) -> bool {
    metadata.labels.iter().flatten().any(|(key, value)| key == MANAGED_BY && value == MANAGER)
}

fn managed_metadata(namespace: Option<&str>, name: &str) -> ObjectMeta {
    ObjectMeta {
        namespace: namespace.map(str::to_owned),
        name: Some(name.to_owned()),
        labels: Some(BTreeMap::from([(MANAGED_BY.to_owned(), MANAGER.to_owned())])),
        ..ObjectMeta::default()
    }
}

async fn delete(client: &Client, kind: &Kind, metadata: &ObjectMeta) -> Result<(), client::Error> {
    let uid = metadata.uid.clone().unwrap_or_default();
    let options = DeleteOptions { uid, ..DeleteOptions::default() };
    match client.delete_raw(kind, &Key::from_meta(metadata), options).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

/// The ServiceAccounts of the grants, and all bindings of the cluster.
pub(super) struct Grants {
    accounts: Vec<ServiceAccount>,
    pub(super) bindings: Vec<Binding>,
}

impl Grants {
    pub(super) async fn load(client: &Client) -> anyhow::Result<Self> {
        let scope = Scope { namespace: NAMESPACE.to_owned(), ..Scope::default() };
        let (accounts, _) = client.list(&scope).await?;

        let mut bindings = Vec::new();
        for kind in [Kind::of::<ClusterRoleBinding>(), Kind::of::<RoleBinding>()] {
            for object in client.list_raw(&kind, &Scope::default()).await?.0 {
                bindings.push(serde_json::from_slice(&object.json)?);
            }
        }
        Ok(Self { accounts, bindings })
    }

    pub(super) fn find<'a>(&'a self, name: &'a str) -> Grant<'a> {
        let account =
            self.accounts.iter().find(|account| account.metadata.name.as_deref() == Some(name));
        let user = user_name(name);
        let is_own = |binding: &&Binding| binding.grant_name() == Some(name);
        let (bindings, foreign_bindings) = self
            .bindings
            .iter()
            .filter(|binding| {
                is_own(binding) || binding.view().users().any(|subject| subject == user)
            })
            .partition(is_own);
        Grant { name, account, bindings, foreign_bindings }
    }

    /// Returns the grants by name, including what an interrupted command has left.
    pub(super) fn all(&self) -> impl Iterator<Item = Grant<'_>> {
        let accounts = self.accounts.iter().filter(|account| is_managed(&account.metadata));
        let mut names =
            accounts.filter_map(|account| account.metadata.name.as_deref()).collect_set();
        names.extend(self.bindings.iter().filter_map(Binding::grant_name));
        names.into_iter().map(|name| self.find(name))
    }
}

/// What the cluster has for one name, which may be nothing.
pub(super) struct Grant<'a> {
    pub(super) name: &'a str,
    pub(super) account: Option<&'a ServiceAccount>,
    bindings: Vec<&'a Binding>,
    /// The bindings of the ServiceAccount that this command did not create.
    pub(super) foreign_bindings: Vec<&'a Binding>,
}

impl Grant<'_> {
    pub(super) fn exists(&self) -> bool {
        self.account.is_some() || !self.bindings.is_empty()
    }

    /// There are several only if a binding was copied. One of an earlier grant does not count.
    pub(super) fn accesses(&self) -> impl Iterator<Item = Access> {
        let uid = self.account.and_then(|account| annotation(&account.metadata, UID_ANNOTATION));
        let current = self.bindings.iter().filter(move |binding| {
            let bound_uid = annotation(&binding.metadata, UID_ANNOTATION);
            uid.zip(bound_uid).is_none_or(|(own, bound)| own == bound)
        });

        current.filter_map(|binding| {
            [Role::Viewer, Role::Deployer, Role::Admin]
                .into_iter()
                .map(|role| Access { role, namespace: binding.metadata.namespace.clone() })
                .find(|access| access.cluster_role() == binding.role_ref.name)
        })
    }

    pub(super) fn expires(&self) -> Option<Timestamp> {
        annotation(&self.account?.metadata, EXPIRES_ANNOTATION)?.parse().ok()
    }

    pub(super) fn status(&self, now: Timestamp) -> &'static str {
        let is_revoked = self.account.is_none_or(|account| {
            let issued_for = annotation(&account.metadata, UID_ANNOTATION);
            issued_for.is_some() && issued_for != account.metadata.uid.as_deref()
        });

        match self.expires() {
            _ if is_revoked => "revoked",
            Some(time) if time <= now => "expired",
            Some(_) if !self.bindings.is_empty() => "active",
            _ => "incomplete",
        }
    }

    pub(super) fn check_managed(&self) -> anyhow::Result<()> {
        ensure!(
            self.account.is_none_or(|account| is_managed(&account.metadata)),
            "this command did not create the ServiceAccount {NAMESPACE}/{}, and leaves it alone",
            self.name
        );
        Ok(())
    }

    /// Fails if a new grant would take away other access, or inherit that of an earlier holder of the name.
    pub(super) fn check_replaceable_by(&self, wanted: &Access) -> anyhow::Result<()> {
        let name = self.name;
        self.check_managed()?;

        if self.expires().is_some()
            && let Some(other) = self.accesses().find(|access| access != wanted)
        {
            bail!(
                "{name} is already {other}. Choose another name, or first run '{}'",
                command!("ironclad access revoke {}", name)
            );
        }
        if self.account.is_none()
            && let Some(binding) = self.foreign_bindings.first()
        {
            bail!(
                "{name} would also get the rights of {binding}. Remove it there, or choose another name"
            );
        }
        Ok(())
    }

    /// Deletes the ServiceAccount first, because that alone revokes the token.
    pub(super) async fn delete(&self, client: &Client) -> anyhow::Result<()> {
        if let Some(account) = self.account {
            delete(client, &Kind::of::<ServiceAccount>(), &account.metadata).await?;
        }
        for binding in &self.bindings {
            binding.delete(client).await.with_context(|| {
                format!("the kubeconfig of {} is revoked, but {binding} is left", self.name)
            })?;
        }
        Ok(())
    }
}

pub(super) struct IssuedToken {
    pub(super) token: String,
    /// The API server may have shortened the requested lifetime.
    pub(super) expires: Timestamp,
}

/// Creates the namespace of the grants. The tenants of an existing one could issue tokens for them.
async fn ensure_own_namespace(client: &Client) -> anyhow::Result<()> {
    let wanted = Namespace { metadata: managed_metadata(None, NAMESPACE), ..Namespace::default() };
    let namespace: Namespace = match client.create(&wanted).await {
        Err(error) if error.is_already_exists() => client.get("", NAMESPACE).await?,
        created => created?,
    };
    ensure!(
        is_managed(&namespace.metadata),
        "this command did not create the namespace {NAMESPACE}. If only administrators can use it, give it \
         the label {MANAGED_BY}={MANAGER}"
    );
    Ok(())
}

/// Creates a grant for a name that has none.
pub(super) async fn issue(
    client: &Client,
    name: &str,
    access: &Access,
    lifetime: Duration,
) -> anyhow::Result<IssuedToken> {
    let role = client.get::<ClusterRole>("", access.cluster_role()).await;
    role.context("cannot read the role. If the cluster is older than this command, upgrade it")?;
    ensure_own_namespace(client).await?;

    let metadata = managed_metadata(Some(NAMESPACE), name);
    let mut account =
        client.create(&ServiceAccount { metadata, ..ServiceAccount::default() }).await?;

    let request = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "spec": {"expirationSeconds": lifetime.as_secs()},
    });
    let key = Key::new(NAMESPACE, name);
    let reply =
        client.post::<ServiceAccount, _, TokenRequest>(&key, Subresource::Token, &request).await?;
    let issued = reply.status.and_then(|status| {
        Some(IssuedToken { token: status.token?, expires: status.expiration_timestamp?.0 })
    });
    let issued = issued.context("the API server has issued no token")?;

    let namespace = access.namespace.as_deref();
    let uid = account.metadata.uid.clone().unwrap_or_default();
    let mut metadata = managed_metadata(namespace, &format!("{GRANT_BINDING_PREFIX}{name}"));
    metadata.annotations = Some([(UID_ANNOTATION.to_owned(), uid.clone())].into());

    let body = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": if namespace.is_some() { "RoleBinding" } else { "ClusterRoleBinding" },
        "metadata": metadata,
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": access.cluster_role()},
        "subjects": [{"kind": "ServiceAccount", "namespace": NAMESPACE, "name": name}],
    });
    let kind = binding_kind(namespace);
    let created =
        client.create_raw(&kind, namespace.unwrap_or_default(), body.to_string().into()).await?;
    let binding: Binding = serde_json::from_slice(&created.json)?;

    // This fails if a concurrent grant has taken the name, whose token must not get our role.
    let annotations = account.metadata.annotations.get_or_insert_default();
    annotations.insert(EXPIRES_ANNOTATION.to_owned(), issued.expires.to_string());
    annotations.insert(UID_ANNOTATION.to_owned(), uid);
    if let Err(error) = client.update(&account).await {
        binding.delete(client).await?;
        return Err(error).context("cannot finish the grant. Run the command again");
    }
    Ok(issued)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binding_empowers_pods_through_any_kind_of_subject() {
        for (namespace, role, kind, name, expected) in [
            (Some("shop"), "edit", "ServiceAccount", "default", true),
            (Some("blog"), "edit", "ServiceAccount", "default", false),
            (None, "view", "User", "system:serviceaccount:shop:absent", true),
            (None, "view", "User", "system:serviceaccount:shop2:default", false),
            (Some("blog"), "view", "Group", "system:serviceaccounts:shop", true),
            (None, "view", "Group", "system:serviceaccounts", true),
            (None, "view", "Group", "system:authenticated", true),
            (None, "system:discovery", "Group", "system:authenticated", false),
            (Some("shop"), "admin", "User", "ann", false),
        ] {
            let binding = json!({
                "metadata": {"namespace": namespace}, "roleRef": {"kind": "ClusterRole", "name": role},
                "subjects": [{"kind": kind, "name": name}],
            });
            let binding: Binding = serde_json::from_value(binding).unwrap();
            assert_eq!(binding.empowers_pods_of("shop"), expected, "{binding:?}");
        }
    }

    #[test]
    fn role_must_fit_its_namespace() {
        for (role, namespace, is_valid) in [
            (Role::Viewer, None, true),
            (Role::Viewer, Some(""), false),
            (Role::Deployer, None, false),
            (Role::Deployer, Some("shop"), true),
            (Role::Deployer, Some(NAMESPACE), false),
            (Role::Admin, Some("shop"), false),
        ] {
            let access = Access::new(role, namespace.map(str::to_owned));
            assert_eq!(access.is_ok(), is_valid, "{role:?} in {namespace:?}");
        }
    }
}
