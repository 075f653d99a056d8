//! Rows of authentication and authorization: questions that are answered, never stored.

use super::Row;
use crate::validation::authorization;

pub(super) const ROWS: &[Row] = &[
    Row::cluster(("authentication.k8s.io", "v1"), "SelfSubjectReview", "selfsubjectreviews")
        .transient(),
    Row::cluster(("authentication.k8s.io", "v1"), "TokenReview", "tokenreviews").transient(),
    Row::namespaced(
        ("authorization.k8s.io", "v1"),
        "LocalSubjectAccessReview",
        "localsubjectaccessreviews",
    )
    .rules(authorization::of_local)
    .transient(),
    Row::cluster(
        ("authorization.k8s.io", "v1"),
        "SelfSubjectAccessReview",
        "selfsubjectaccessreviews",
    )
    .rules(authorization::of_self)
    .transient(),
    Row::cluster(
        ("authorization.k8s.io", "v1"),
        "SelfSubjectRulesReview",
        "selfsubjectrulesreviews",
    )
    .transient(),
    Row::cluster(("authorization.k8s.io", "v1"), "SubjectAccessReview", "subjectaccessreviews")
        .rules(authorization::of_subject)
        .transient(),
];
