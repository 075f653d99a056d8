//! Rows of role-based access control.

use super::{NameRule, Row};
use crate::defaults::kinds;
use crate::{printers, validation};

pub(super) const ROWS: &[Row] = &[
    Row::cluster(("rbac.authorization.k8s.io", "v1"), "ClusterRoleBinding", "clusterrolebindings")
        .names(NameRule::PathSegment)
        .columns(
            "Name, Role, Age, Users*, Groups*, ServiceAccounts*",
            printers::other_groups::role_binding,
        )
        .rules(validation::rbac::cluster_role_binding)
        .create_on_update()
        .defaults(kinds::role_binding),
    Row::cluster(("rbac.authorization.k8s.io", "v1"), "ClusterRole", "clusterroles")
        .names(NameRule::PathSegment)
        .rules(validation::rbac::cluster_role)
        .create_on_update(),
    Row::namespaced(("rbac.authorization.k8s.io", "v1"), "RoleBinding", "rolebindings")
        .names(NameRule::PathSegment)
        .columns(
            "Name, Role, Age, Users*, Groups*, ServiceAccounts*",
            printers::other_groups::role_binding,
        )
        .rules(validation::rbac::role_binding)
        .create_on_update()
        .defaults(kinds::role_binding),
    Row::namespaced(("rbac.authorization.k8s.io", "v1"), "Role", "roles")
        .names(NameRule::PathSegment)
        .rules(validation::rbac::role)
        .create_on_update(),
];
