//! Resource definitions for `authentication.k8s.io` and `authorization.k8s.io`. Reviews are never
//! stored.

use super::ResourceDef;
use crate::resource::{Backend, Review};
use crate::validation::authorization;

pub(super) const RESOURCES: &[ResourceDef] = &[
    ResourceDef::cluster(
        ("authentication.k8s.io", "v1"),
        "SelfSubjectReview",
        "selfsubjectreviews",
    )
    .create_only(Backend::Review(Review::SelfSubject)),
    ResourceDef::cluster(("authentication.k8s.io", "v1"), "TokenReview", "tokenreviews")
        .create_only(Backend::Review(Review::Token)),
    ResourceDef::namespaced(
        ("authorization.k8s.io", "v1"),
        "LocalSubjectAccessReview",
        "localsubjectaccessreviews",
    )
    .validator(authorization::validate_local_subject_access_review)
    .create_only(Backend::Review(Review::SubjectAccess)),
    ResourceDef::cluster(
        ("authorization.k8s.io", "v1"),
        "SelfSubjectAccessReview",
        "selfsubjectaccessreviews",
    )
    .validator(authorization::validate_self_subject_access_review)
    .create_only(Backend::Review(Review::SelfSubjectAccess)),
    ResourceDef::cluster(
        ("authorization.k8s.io", "v1"),
        "SelfSubjectRulesReview",
        "selfsubjectrulesreviews",
    )
    .create_only(Backend::Review(Review::SelfSubjectRules)),
    ResourceDef::cluster(
        ("authorization.k8s.io", "v1"),
        "SubjectAccessReview",
        "subjectaccessreviews",
    )
    .validator(authorization::validate_subject_access_review)
    .create_only(Backend::Review(Review::SubjectAccess)),
];
