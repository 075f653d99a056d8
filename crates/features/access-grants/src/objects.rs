//! The ServiceAccount and the binding behind a grant.

use apimachinery::meta;
use apimachinery::value::Value;
use client::client::Scope;
use client::{Client, Error, Key, Kind};
use kinds::AccessGrant;
use kinds::access_grant::{AccessGrantSpec, BINDING_PREFIX, NAMESPACE, Role, UID_ANNOTATION};
use serde_json::json;
use tenancy::rbac::Binding;

/// The label of the objects behind the grants, and its value.
pub(crate) const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
pub(crate) const MANAGER: &str = "ironclad-access";

/// On the ServiceAccount: when its grant expires.
const EXPIRES_ANNOTATION: &str = "access.ironclad.io/expires";

const RBAC_GROUP: &str = "rbac.authorization.k8s.io";

/// Returns the kind of the resource `plural` in version `v1` of `group`.
pub(crate) fn kind(group: &str, plural: &str) -> Kind {
    Kind { group: group.to_owned(), version: "v1".to_owned(), resource: plural.to_owned() }
}

/// Returns where an object is stored. The plural of each kind that a grant writes is regular.
#[must_use]
pub fn address(object: &Value) -> (Kind, Key) {
    let (api_version, name) = meta::type_meta(object);
    let (group, _) = meta::split_api_version(api_version);
    let key = Key::new(meta::namespace(object), meta::name(object));
    (kind(group, &format!("{}s", name.to_lowercase())), key)
}

pub(crate) fn parse(json: &[u8]) -> Result<Value, Error> {
    apimachinery::codec::json::parse(json).map_err(|error| Error::Codec(error.to_string()))
}

pub(crate) async fn list(
    client: &Client,
    kind: &Kind,
    namespace: &str,
) -> Result<Vec<Value>, Error> {
    let scope = Scope { namespace: namespace.to_owned(), ..Scope::default() };
    client.list_raw(kind, &scope).await?.0.iter().map(|object| parse(&object.json)).collect()
}

pub(crate) async fn find(client: &Client, kind: &Kind, key: &Key) -> Result<Option<Value>, Error> {
    match client.get_raw(kind, &key.namespace, &key.name).await {
        Err(error) if error.is_not_found() => Ok(None),
        found => parse(&found?.json).map(Some),
    }
}

pub(crate) fn is_managed(object: &Value) -> bool {
    meta::label(object, MANAGED_BY) == Some(MANAGER)
}

/// Returns the UID of the grant that an object belongs to.
pub(crate) fn owner(object: &Value) -> Option<&str> {
    meta::controller(object).map(|owner| owner["uid"].text())
}

/// What the cluster has for the name of a grant, which may be nothing.
#[derive(Debug, Clone, Default)]
pub struct GrantObjects {
    /// The name.
    pub name: String,
    /// The ServiceAccount of that name, even if a user has created it.
    pub account: Option<Value>,
    /// All RoleBindings and ClusterRoleBindings of the cluster.
    pub all_bindings: Vec<Value>,
}

impl GrantObjects {
    /// Reads the objects of the grant `name`.
    ///
    /// # Errors
    /// If they cannot be read.
    pub async fn read(client: &Client, name: &str) -> Result<Self, Error> {
        let account =
            find(client, &kind("", "serviceaccounts"), &Key::new(NAMESPACE, name)).await?;
        let mut all_bindings = list(client, &kind(RBAC_GROUP, "clusterrolebindings"), "").await?;
        all_bindings.extend(list(client, &kind(RBAC_GROUP, "rolebindings"), "").await?);
        Ok(Self { name: name.to_owned(), account, all_bindings })
    }

    fn is_own_binding(&self, binding: &Value) -> bool {
        is_managed(binding) && meta::name(binding).strip_prefix(BINDING_PREFIX) == Some(&self.name)
    }

    /// Returns the bindings that a grant of this name has created.
    pub(crate) fn own_bindings(&self) -> impl Iterator<Item = &Value> {
        self.all_bindings.iter().filter(|binding| self.is_own_binding(binding))
    }

    /// Returns all that a grant of this name has created. The ServiceAccount is first, because deleting it
    /// alone revokes the tokens.
    pub fn managed(&self) -> impl Iterator<Item = &Value> {
        self.account.iter().filter(|account| is_managed(account)).chain(self.own_bindings())
    }

    /// Returns the bindings of the ServiceAccount that no grant has created.
    pub fn foreign_bindings(&self) -> impl Iterator<Item = Binding<'_>> {
        let foreign = self.all_bindings.iter().filter(|binding| !self.is_own_binding(binding));
        foreign.map(Binding).filter(|binding| binding.names_grant(&self.name))
    }

    /// Returns why a new grant must not take the name, if there is a reason.
    #[must_use]
    pub fn obstacle(&self, spec: &AccessGrantSpec) -> Option<String> {
        let name = &self.name;
        if self.account.as_ref().is_some_and(|account| !is_managed(account)) || name == "default" {
            return Some(format!(
                "the ServiceAccount {NAMESPACE}/{name} belongs to no grant. Choose another name"
            ));
        }

        let binding = self.foreign_bindings().next()?;
        (!spec.keep_bindings).then(|| {
            format!(
                "{binding} names {name}, perhaps for an earlier holder of that name. Delete it, choose another \
                 name, or pass --keep-bindings to give this holder its rights too"
            )
        })
    }

    /// Returns the spec of the grant that release 0.3.0 has made without an `AccessGrant`. If its token no
    /// longer works, the spec adopts no account that exists, and so the grant is revoked.
    pub(crate) fn unrecorded_grant(&self, now: jiff::Timestamp) -> Option<AccessGrantSpec> {
        let mut specs =
            self.own_bindings().filter(|binding| owner(binding).is_none()).filter_map(|binding| {
                let account = self.account.as_ref();
                let expires = match account {
                    Some(account) => meta::annotation(account, EXPIRES_ANNOTATION)?.parse().ok()?,
                    None => now,
                };
                let adopted =
                    account.filter(|account| has_valid_token(account, binding)).map(meta::uid);

                let spec = |role| AccessGrantSpec {
                    role,
                    namespace: Some(meta::namespace(binding).to_owned())
                        .filter(|name| !name.is_empty()),
                    expiration_time: expires.into(),
                    allow_host_access: false,
                    keep_bindings: true,
                    adopted_account_uid: Some(adopted.unwrap_or_default().to_owned()),
                };
                let mut specs = [Role::Viewer, Role::Deployer, Role::Admin].map(spec).into_iter();
                specs.find(|spec| spec.cluster_role() == binding["roleRef"]["name"].text())
            });

        let first = specs.next()?;
        Some(if adopts_account(&first) {
            first
        } else {
            specs.find(adopts_account).unwrap_or(first)
        })
    }
}

pub(crate) fn adopts_account(spec: &AccessGrantSpec) -> bool {
    spec.adopted_account_uid.as_ref().is_some_and(|uid| !uid.is_empty())
}

/// An undeleted ServiceAccount has another UID than the one that the annotations record.
fn has_valid_token(account: &Value, binding: &Value) -> bool {
    let is_current = |object| {
        meta::annotation(object, UID_ANNOTATION).is_none_or(|uid| uid == meta::uid(account))
    };
    is_managed(account) && owner(account).is_none() && is_current(account) && is_current(binding)
}

/// Returns the metadata that ties an object to its grant and to the grant's ServiceAccount.
pub(crate) fn ownership(grant: &AccessGrant, account_uid: Option<&str>) -> serde_json::Value {
    let owner = json!({
        "apiVersion": "ironclad.io/v1", "kind": "AccessGrant", "name": grant.name(), "uid": grant.metadata.uid,
        "controller": true,
    });
    let annotations = match account_uid {
        Some(uid) => json!({UID_ANNOTATION: uid}),
        None => json!({EXPIRES_ANNOTATION: grant.spec.expiration_time}),
    };
    json!({"labels": {MANAGED_BY: MANAGER}, "annotations": annotations, "ownerReferences": [owner]})
}

pub(crate) fn new_account(grant: &AccessGrant) -> Value {
    let mut metadata = ownership(grant, None);
    metadata["namespace"] = NAMESPACE.into();
    metadata["name"] = grant.name().into();
    json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata}).into()
}

pub(crate) fn subjects(grant: &AccessGrant) -> serde_json::Value {
    json!([{"kind": "ServiceAccount", "namespace": NAMESPACE, "name": grant.name()}])
}

pub(crate) fn new_binding(grant: &AccessGrant, account: &Value) -> Value {
    let mut metadata = ownership(grant, Some(meta::uid(account)));
    metadata["name"] = format!("{BINDING_PREFIX}{}", grant.name()).into();
    if let Some(namespace) = &grant.spec.namespace {
        metadata["namespace"] = json!(namespace);
    }

    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": if grant.spec.namespace.is_some() { "RoleBinding" } else { "ClusterRoleBinding" },
        "metadata": metadata,
        "roleRef": {"apiGroup": RBAC_GROUP, "kind": "ClusterRole", "name": grant.spec.cluster_role()},
        "subjects": subjects(grant),
    });
    binding.into()
}
