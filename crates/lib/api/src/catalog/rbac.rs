//! Resource definitions for `rbac.authorization.k8s.io`.

use super::ResourceDef;
use crate::defaults::kinds;
use crate::resource::NameRule;
use crate::{printers, validation};

pub(super) const RESOURCES: &[ResourceDef] = &[
    ResourceDef::cluster(
        ("rbac.authorization.k8s.io", "v1"),
        "ClusterRoleBinding",
        "clusterrolebindings",
    )
    .name_rule(NameRule::PathSegment)
    .columns(
        "Name, Role, Age, Users*, Groups*, ServiceAccounts*",
        printers::rbac::print_role_binding,
    )
    .validator(validation::rbac::validate_cluster_role_binding)
    .create_on_update()
    .defaults(kinds::default_role_binding),
    ResourceDef::cluster(("rbac.authorization.k8s.io", "v1"), "ClusterRole", "clusterroles")
        .name_rule(NameRule::PathSegment)
        .validator(validation::rbac::validate_cluster_role)
        .create_on_update(),
    ResourceDef::namespaced(("rbac.authorization.k8s.io", "v1"), "RoleBinding", "rolebindings")
        .name_rule(NameRule::PathSegment)
        .columns(
            "Name, Role, Age, Users*, Groups*, ServiceAccounts*",
            printers::rbac::print_role_binding,
        )
        .validator(validation::rbac::validate_role_binding)
        .create_on_update()
        .defaults(kinds::default_role_binding),
    ResourceDef::namespaced(("rbac.authorization.k8s.io", "v1"), "Role", "roles")
        .name_rule(NameRule::PathSegment)
        .validator(validation::rbac::validate_role)
        .create_on_update(),
];
