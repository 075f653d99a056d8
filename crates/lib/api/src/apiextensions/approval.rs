//! The approval that a CRD needs in the `k8s.io` and `kubernetes.io` groups (KEP-2337).
//!
//! Upstream: `GetAPIApprovalState` in `k8s.io/apiextensions-apiserver/pkg/apihelpers`.

use apimachinery::meta;
use apimachinery::url::Url;
use apimachinery::value::Value;

/// The annotation that links to the review of the API.
pub(crate) const API_APPROVED_ANNOTATION: &str = "api-approved.kubernetes.io";

const POLICY_URL: &str = "https://github.com/kubernetes/enhancements/pull/1111";

/// The state of a CRD's approval annotation, with the annotation's value.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ApiApproval<'a> {
    Missing,
    Invalid(&'a str),
    Unapproved(&'a str),
    Approved(&'a str),
}

impl<'a> ApiApproval<'a> {
    /// Returns the state of a CRD, or `None` if its group needs no approval.
    pub(crate) fn of(crd: &'a Value) -> Option<Self> {
        let group = format!(".{}", crd["spec"]["group"].text());
        if !group.ends_with(".k8s.io") && !group.ends_with(".kubernetes.io") {
            return None;
        }

        let is_url = |text| Url::parse_request_uri(text).is_ok_and(|url| !url.host().is_empty());
        Some(match meta::annotation(crd, API_APPROVED_ANNOTATION).unwrap_or("") {
            "" => Self::Missing,
            text if text.starts_with("unapproved") => Self::Unapproved(text),
            text if is_url(text) => Self::Approved(text),
            text => Self::Invalid(text),
        })
    }

    /// Returns the reason of the KubernetesAPIApprovalPolicyConformant condition.
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::Missing => "MissingAnnotation",
            Self::Invalid(_) => "InvalidAnnotation",
            Self::Unapproved(_) => "UnapprovedAnnotation",
            Self::Approved(_) => "ApprovedAnnotation",
        }
    }

    /// Returns the message of the condition, which is also that of the validation error.
    pub(crate) fn message(self) -> String {
        let rule =
            format!("protected groups must have approval annotation {API_APPROVED_ANNOTATION:?}");
        match self {
            Self::Missing => format!("{rule}, see {POLICY_URL}"),
            Self::Invalid(_) => format!(
                "{rule} with either a URL or a reason starting with \"unapproved\", see {POLICY_URL}"
            ),
            Self::Unapproved(text) => format!("not approved: {text:?}"),
            Self::Approved(url) => format!("approved in {url}"),
        }
    }
}
