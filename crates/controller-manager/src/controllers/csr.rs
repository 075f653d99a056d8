//! CertificateSigningRequest (CSR) controllers: auto-approves node CSRs, signs approved CSRs and
//! deletes old ones.
//!
//! Upstream: `pkg/controller/certificates`. The signers are described at
//! <https://kubernetes.io/docs/reference/access-authn-authz/certificate-signing-requests/#kubernetes-signers>.

use std::sync::Arc;
use std::time::Duration;

use auth::csr::CertificateRequest;
use auth::node_component::{
    REMOVED_NODES, credential_group, credential_id, is_node_component, node_group,
};
use auth::pki::CertificateAuthority;
use client::workqueue::Queue;
use client::{
    Action, Cache, Client, Controller, Error, Key, Kind, Patch, Plan, Subresource, Trigger,
};
use daemon::Context;
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition,
};
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kinds::host::{Host, HostSpec};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

mod node_identity;
mod serving_policy;

const APISERVER_CLIENT: &str = "kubernetes.io/kube-apiserver-client";
const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";
const NODE_USER_PREFIX: &str = "system:node:";

/// The reason of the approver's own approvals.
const AUTO_APPROVED: &str = "AutoApproved";

/// Default and maximum validity of an issued certificate.
const MAX_CERT_DURATION: Duration = Duration::from_secs(365 * 86_400);

/// How long issued, denied and failed CSRs are kept.
const DECIDED_RETENTION: Duration = Duration::from_secs(3600);

/// How long other CSRs are kept.
const PENDING_RETENTION: Duration = Duration::from_secs(86_400);

/// A CSR and the signing CA, if one is configured.
#[derive(Debug)]
pub struct CsrState {
    request: Arc<CertificateSigningRequest>,
    ca: Option<Arc<CertificateAuthority>>,
}

/// Signs approved CSRs and deletes expired ones.
#[derive(Debug)]
pub struct CsrSigningController;

impl Controller for CsrSigningController {
    const NAME: &'static str = "certificatesigningrequest-signing";
    type State = CsrState;
    const TRIGGERS: &'static [Trigger] = &[Trigger::own("CertificateSigningRequest")];

    fn observe(cache: &Cache, key: &Key) -> Option<CsrState> {
        let request = cache.get_by_key::<CertificateSigningRequest>(key)?;
        Some(CsrState { request, ca: cache.extension::<CertificateAuthority>() })
    }

    fn reconcile(state: &CsrState, now: Timestamp) -> Plan {
        let request = &*state.request;
        let signed = request.status.as_ref().is_some_and(|s| s.certificate.is_some());
        let approved = condition(request, "Approved");
        let failed = condition(request, "Failed");
        let denied = condition(request, "Denied");

        if let (Some(_), None, None, false, Some(ca)) =
            (approved, failed, denied, signed, &state.ca)
            && [APISERVER_CLIENT, KUBELET_CLIENT, KUBELET_SERVING]
                .contains(&request.spec.signer_name.as_str())
        {
            return Plan::new().push(match sign(request, ca, now) {
                Ok(pem) => {
                    let certificate = ByteString(pem.into_bytes());
                    Action::status(request, json!({"certificate": certificate}))
                }
                Err(error) => {
                    let reason = "SignerValidationFailure";
                    let conditions =
                        with_condition(request, "Failed", reason, &error.to_string(), now);
                    Action::status(request, json!({"conditions": conditions}))
                }
            });
        }

        // Garbage-collect the CSR once its retention has passed.
        let decided = failed.or(denied).or(approved.filter(|_| signed));
        let since =
            decided.and_then(|c| c.last_update_time.as_ref().or(c.last_transition_time.as_ref()));
        let since = since.or(request.metadata.creation_timestamp.as_ref()).map_or(now, |t| t.0);
        let retention = if decided.is_some() { DECIDED_RETENTION } else { PENDING_RETENTION };
        let age = Duration::try_from(now.duration_since(since)).unwrap_or_default();

        if age >= retention {
            return Plan::new().push(Action::delete(request));
        }

        Plan::new().requeue_after(retention.saturating_sub(age) + Duration::from_secs(1))
    }
}

fn condition<'a>(
    request: &'a CertificateSigningRequest,
    kind: &str,
) -> Option<&'a CertificateSigningRequestCondition> {
    request.status.as_ref()?.conditions.as_ref()?.iter().find(|c| c.type_ == kind)
}

/// Returns the CSR's conditions with a true condition of this type appended.
fn with_condition(
    request: &CertificateSigningRequest,
    condition_type: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> Vec<CertificateSigningRequestCondition> {
    let mut conditions =
        request.status.as_ref().and_then(|s| s.conditions.clone()).unwrap_or_default();
    conditions.push(CertificateSigningRequestCondition {
        type_: condition_type.to_owned(),
        status: "True".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_update_time: Some(Time(now)),
        last_transition_time: Some(Time(now)),
    });

    conditions
}

/// Why a CSR cannot be signed. The message goes into its `Failed` condition.
#[derive(Debug, thiserror::Error)]
enum SigningError {
    #[error("unable to parse csr {name:?}: {message}")]
    Parse { name: Option<String>, message: String },
    #[error("usages did not match {allowed:?}")]
    Usages { allowed: [&'static str; 3] },
    #[error("subject organization is not system:nodes")]
    Organization,
    #[error("subject common name does not begin with system:node:")]
    CommonName,
    #[error("DNS or IP subjectAltName is required")]
    MissingSan,
    #[error("email or URI subjectAltNames are not allowed")]
    EmailOrUriSan,
    #[error("subjectAltNames are not allowed")]
    UnexpectedSan,
    /// The CA failed to issue the certificate.
    #[error("{0}")]
    Issue(String),
}

/// Validates and signs the CSR. Returns the certificate as PEM.
fn sign(
    request: &CertificateSigningRequest,
    ca: &CertificateAuthority,
    now: Timestamp,
) -> Result<String, SigningError> {
    let spec = &request.spec;
    let usages = spec.usages.clone().unwrap_or_default();
    let mut csr = CertificateRequest::parse(&spec.request.0).map_err(|error| {
        SigningError::Parse { name: request.metadata.name.clone(), message: error.to_string() }
    })?;
    validate_for_signer(&spec.signer_name, &csr, &usages)?;

    // The signer adds the binding, so that a node can neither omit it nor name another node.
    if let Some(node) = spec.username.as_ref().and_then(|user| user.strip_prefix(NODE_USER_PREFIX))
        && is_node_component(&csr.name)
    {
        csr.groups = vec![node_group(node)];
    }
    if spec.signer_name == KUBELET_CLIENT || is_node_component(&csr.name) {
        let id = issued_credential_id(request, &csr);
        csr.groups.extend(id.map(credential_group));
    }

    let seconds = spec.expiration_seconds.and_then(|s| u64::try_from(s).ok());
    let duration = seconds.map_or(MAX_CERT_DURATION, Duration::from_secs).min(MAX_CERT_DURATION);
    ca.sign(&csr, &usages, now.as_second(), duration)
        .map_err(|error| SigningError::Issue(error.to_string()))
}

/// Returns the credential ID of a node's new client certificate. A join has the UID of its request,
/// which the approver has recorded, and a node passes its own ID on.
fn issued_credential_id<'a>(
    request: &'a CertificateSigningRequest,
    csr: &CertificateRequest,
) -> Option<&'a str> {
    let reason = condition(request, "Approved").and_then(|approval| approval.reason.as_deref());
    if is_join(request, csr) && reason == Some(AUTO_APPROVED) {
        return request.metadata.uid.as_deref();
    }
    credential_id(request.spec.groups.as_deref().unwrap_or_default())
}

/// Returns whether another user than the node requests its client certificate. An administrator can
/// issue any certificate anyway.
fn is_join(request: &CertificateSigningRequest, csr: &CertificateRequest) -> bool {
    let spec = &request.spec;
    let is_admin = spec.groups.iter().flatten().any(|group| group == auth::identity::MASTERS);
    spec.signer_name == KUBELET_CLIENT && spec.username.as_ref() != Some(&csr.name) && !is_admin
}

/// Checks the subject, SANs and usages against the signer's rules.
fn validate_for_signer(
    signer: &str,
    csr: &CertificateRequest,
    usages: &[String],
) -> Result<(), SigningError> {
    let required_usage = if signer == KUBELET_SERVING { "server auth" } else { "client auth" };
    let allowed_usages = ["key encipherment", "digital signature", required_usage];
    if !usages.iter().any(|usage| usage == required_usage)
        || usages.iter().any(|usage| !allowed_usages.contains(&usage.as_str()))
    {
        return Err(SigningError::Usages { allowed: allowed_usages });
    }

    if signer == APISERVER_CLIENT {
        return Ok(());
    }
    if csr.groups != ["system:nodes"] {
        return Err(SigningError::Organization);
    }
    if !csr.name.starts_with("system:node:") {
        return Err(SigningError::CommonName);
    }

    match (signer, csr.hosts.len(), csr.other_san_count) {
        (KUBELET_SERVING, 0, _) => Err(SigningError::MissingSan),
        (KUBELET_SERVING, _, 0) | (_, 0, 0) => Ok(()),
        (KUBELET_SERVING, ..) => Err(SigningError::EmailOrUriSan),
        _ => Err(SigningError::UnexpectedSan),
    }
}

/// Runs the CSR auto-approver until `leading` is cancelled.
pub async fn run_approver(client: Client, cache: Cache, ctx: Context, leading: CancellationToken) {
    let queue = Queue::<Key>::new(ctx.clock.clone());
    let sender = queue.clone();
    cache.on_change::<CertificateSigningRequest>(move |patch| sender.add(patch.key.clone()));
    cache.wait_for_kinds(&["CertificateSigningRequest"]).await;
    cache.keys("CertificateSigningRequest").into_iter().for_each(|key| queue.add(key));

    loop {
        let key = tokio::select! {
            () = leading.cancelled() => return,
            key = queue.next() => key,
        };

        let request = cache.get_by_key::<CertificateSigningRequest>(&key);
        let rule = request.as_ref().and_then(|request| Some((request, approval_rule(request)?)));
        let decided = match rule {
            Some((request, rule)) => {
                approve_one(&client, &cache, request, &rule, ctx.clock.now()).await
            }
            None => Ok(true),
        };

        match decided {
            Ok(true) => queue.forget(&key),
            // The node may still be registering, or the RBAC grant may be on its way.
            Ok(false) => queue.retry(&key),
            Err(error) => {
                tracing::info!(%key, %error, "failed to approve CSR, will retry");
                queue.retry(&key);
            }
        }

        queue.done(&key);
    }
}

/// The conditions for auto-approving a CSR. The requester must be allowed to create `subresource`.
#[derive(Debug, PartialEq, Eq)]
struct ApprovalRule {
    subresource: &'static str,
    message: &'static str,
    check: Check,
}

/// What the approver verifies in addition to the requester's permission.
#[derive(Debug, PartialEq, Eq)]
enum Check {
    None,
    /// The requester may act as this node.
    Join {
        node: String,
    },
    /// These names and addresses belong to the node.
    Serving {
        node: String,
        hosts: Vec<String>,
    },
}

/// The approver's decision about a request.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Approve,
    /// Denied, with a message that tells the requester what to do.
    Deny(String),
    /// Left to a later attempt or to an administrator.
    Pending,
}

/// Classifies a CSR for auto-approval. Returns `None` if it is already decided or needs an
/// administrator.
///
/// Like upstream, this covers kubelet client certificates. It also covers kubelet serving
/// certificates and the client certificates of the node's proxy and DNS server, which a joining
/// node needs.
fn approval_rule(request: &CertificateSigningRequest) -> Option<ApprovalRule> {
    let signer = request.spec.signer_name.as_str();
    let requester = request.spec.username.as_deref()?;
    if ["Approved", "Denied"].iter().any(|kind| condition(request, kind).is_some()) {
        return None;
    }

    let csr = CertificateRequest::parse(&request.spec.request.0).ok()?;
    validate_for_signer(signer, &csr, request.spec.usages.as_deref().unwrap_or_default()).ok()?;

    let is_self_request = csr.name == requester;
    let node = csr.name.strip_prefix(NODE_USER_PREFIX).unwrap_or_default().to_owned();
    let has_only_common_name =
        csr.groups.is_empty() && csr.hosts.is_empty() && csr.other_san_count == 0;
    let (subresource, message) = match signer {
        KUBELET_CLIENT if is_self_request => (
            "selfnodeclient",
            "Auto approving self kubelet client certificate after SubjectAccessReview.",
        ),
        KUBELET_CLIENT => {
            ("nodeclient", "Auto approving kubelet client certificate after SubjectAccessReview.")
        }
        KUBELET_SERVING if is_self_request => (
            "selfnodeserver",
            "Auto approving self kubelet server certificate after SubjectAccessReview.",
        ),
        APISERVER_CLIENT if is_node_component(&csr.name) && has_only_common_name => {
            ("nodepart", "Auto approving node component certificate after SubjectAccessReview.")
        }
        _ => return None,
    };

    let check = match signer {
        KUBELET_SERVING => Check::Serving { node, hosts: csr.hosts },
        _ if is_join(request, &csr) => Check::Join { node },
        _ => Check::None,
    };
    Some(ApprovalRule { subresource, message, check })
}

/// Approves or denies a request. Returns `false` if it stays pending.
async fn approve_one(
    client: &Client,
    cache: &Cache,
    request: &CertificateSigningRequest,
    rule: &ApprovalRule,
    now: Timestamp,
) -> Result<bool, Error> {
    if !is_authorized(client, request, rule.subresource).await? {
        return Ok(false);
    }

    let verdict = match &rule.check {
        Check::None => Verdict::Approve,
        Check::Join { node } => node_identity::decide_join(client, cache, request, node).await?,
        Check::Serving { node, hosts } => {
            node_identity::decide_serving(client, cache, request, node, hosts).await?
        }
    };
    if let (Check::Join { node }, Verdict::Approve) = (&rule.check, &verdict) {
        record_join(client, node, request.metadata.uid.as_deref().unwrap_or_default()).await?;
    }

    let patch = match verdict {
        Verdict::Approve => approval_patch(request, rule, now),
        Verdict::Deny(message) => condition_patch(request, "Denied", "AutoDenied", &message, now),
        Verdict::Pending => return Ok(false),
    };

    let name = request.metadata.name.as_deref().unwrap_or_default();
    client
        .patch_subresource::<CertificateSigningRequest>(
            "",
            name,
            Subresource::Approval,
            Patch::Merge(patch),
        )
        .await?;
    Ok(true)
}

/// Makes `credential_id` the only one that is valid for `node`, and lets the node register although
/// an administrator once removed one with its name.
async fn record_join(client: &Client, node: &str, credential_id: &str) -> Result<(), Error> {
    // This is the list of release 0.2.0.
    let patch = Patch::Merge(json!({"data": {node: null}}));
    match client.patch::<ConfigMap>("kube-system", REMOVED_NODES, patch).await {
        Err(error) if !error.is_not_found() => return Err(error),
        _ => {}
    }

    let patch = Patch::Merge(json!({"spec": {"removed": false, "credentialID": credential_id}}));
    match client.patch::<Host>("", node, patch).await {
        Err(error) if error.is_not_found() => {
            let spec = HostSpec { credential_id: credential_id.to_owned(), ..HostSpec::default() };
            client.create(&Host::new(node, spec)).await.map(drop)
        }
        patched => patched.map(drop),
    }
}

/// Asks the API server whether the requester may create this subresource of CSRs.
async fn is_authorized(
    client: &Client,
    request: &CertificateSigningRequest,
    subresource: &str,
) -> Result<bool, Error> {
    let attributes = ResourceAttributes {
        group: Some("certificates.k8s.io".to_owned()),
        resource: Some("certificatesigningrequests".to_owned()),
        subresource: Some(subresource.to_owned()),
        verb: Some("create".to_owned()),
        ..ResourceAttributes::default()
    };
    let spec = SubjectAccessReviewSpec {
        user: request.spec.username.clone(),
        uid: request.spec.uid.clone(),
        groups: request.spec.groups.clone(),
        extra: request.spec.extra.clone(),
        resource_attributes: Some(attributes),
        non_resource_attributes: None,
    };
    let review = json!(SubjectAccessReview { spec, ..SubjectAccessReview::default() });

    let kind = Kind::of::<SubjectAccessReview>();
    let response = client.create_raw(&kind, "", review.to_string().into()).await?;
    let response: SubjectAccessReview = client::json::from_slice(&response.json)
        .map_err(|error| Error::Codec(error.to_string()))?;

    Ok(response.status.is_some_and(|status| status.allowed))
}

/// Returns the patch that approves a CSR.
fn approval_patch(
    request: &CertificateSigningRequest,
    rule: &ApprovalRule,
    now: Timestamp,
) -> Value {
    condition_patch(request, "Approved", AUTO_APPROVED, rule.message, now)
}

/// Returns the patch that adds a condition, unless the request has changed meanwhile.
fn condition_patch(
    request: &CertificateSigningRequest,
    condition_type: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> Value {
    let conditions = with_condition(request, condition_type, reason, message, now);

    json!({
        "metadata": {"resourceVersion": request.metadata.resource_version},
        "status": {"conditions": conditions},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A CSR for `node1` with O=system:nodes, generated by openssl.
    const NODE: &str = include_str!("csr/node.pem");

    fn request(signer: &str, usages: &[&str], conditions: Value) -> Arc<CertificateSigningRequest> {
        let request = json!({
            "metadata": {"name": "r", "uid": "u", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"request": ByteString(NODE.as_bytes().to_vec()), "signerName": signer, "usages": usages,
                "username": "system:node:node1"},
            "status": {"conditions": conditions},
        });
        Arc::new(client::json::from_value(request).unwrap())
    }

    fn planned(request: Arc<CertificateSigningRequest>, at: &str) -> Plan {
        let ca = CertificateAuthority::generate("ca", 1_767_225_600).unwrap();
        let state = CsrState { request, ca: Some(Arc::new(ca)) };
        CsrSigningController::reconcile(&state, at.parse().unwrap())
    }

    fn approved() -> Value {
        json!([{"type": "Approved", "status": "True", "lastUpdateTime": "2026-01-01T00:00:00Z"}])
    }

    const NODE_USAGES: [&str; 2] = ["client auth", "digital signature"];

    #[test]
    fn approved_csr_is_signed() {
        let plan =
            planned(request(KUBELET_CLIENT, &NODE_USAGES, approved()), "2026-01-01T00:01:00Z");
        let action = format!("{:?}", plan.actions[0]);
        assert!(action.contains("certificate\"") && !action.contains("Failed"), "{action}");
    }

    #[test]
    fn join_gets_a_new_credential_id_and_renewal_keeps_it() {
        let ca = CertificateAuthority::generate("ca", 1_767_225_600).unwrap();
        let own = credential_group("own");

        for (requester, group, reason, expected) in [
            ("system:bootstrap:abc", "system:bootstrappers", AUTO_APPROVED, Some("u")),
            ("system:bootstrap:abc", "system:bootstrappers", "KubectlApprove", None),
            ("system:node:node1", own.as_str(), AUTO_APPROVED, Some("own")),
            ("system:node:node1", "system:nodes", AUTO_APPROVED, None),
        ] {
            let approval = json!([{"type": "Approved", "status": "True", "reason": reason}]);
            let mut request = Arc::unwrap_or_clone(request(KUBELET_CLIENT, &NODE_USAGES, approval));
            request.spec.username = Some(requester.to_owned());
            request.spec.groups = Some(vec![group.to_owned()]);

            let pem = sign(&request, &ca, Timestamp::from_second(1_767_225_600).unwrap()).unwrap();
            let holder = auth::User::from_certificate(&auth::pki::der(&pem).unwrap()).unwrap();
            assert_eq!(holder.node(), Some("node1"));
            assert_eq!(credential_id(&holder.groups), expected, "{requester} {reason}");
        }
    }

    #[test]
    fn csr_violating_signer_rules_fails() {
        let serving = request(KUBELET_SERVING, &["server auth"], approved());
        let action = format!("{:?}", planned(serving, "2026-01-01T00:01:00Z").actions[0]);
        assert!(action.contains("DNS or IP subjectAltName is required"), "{action}");

        let usages = request(KUBELET_CLIENT, &["client auth", "cert sign"], approved());
        let action = format!("{:?}", planned(usages, "2026-01-01T00:01:00Z").actions[0]);
        assert!(action.contains("usages did not match"), "{action}");
    }

    #[test]
    fn pending_csr_is_deleted_after_a_day() {
        let pending = || request(KUBELET_CLIENT, &NODE_USAGES, json!([]));
        let soon = planned(pending(), "2026-01-01T01:30:00Z");
        assert!(soon.actions.is_empty() && soon.requeue_after.is_some());
        assert_eq!(planned(pending(), "2026-01-02T00:00:00Z").actions.len(), 1);

        let foreign = request("example.com/signer", &NODE_USAGES, approved());
        assert!(
            planned(foreign, "2026-01-01T02:00:00Z").actions.is_empty(),
            "an approved CSR is kept until it is signed"
        );
    }

    #[test]
    fn auto_approval_never_covers_other_users_or_groups() {
        let rule = |signer: &str, name: &str, group: Option<&str>| {
            let csr = auth::csr::generate_csr(&auth::pki::Subject::client(name, group)).unwrap();
            let mut request = Arc::unwrap_or_clone(request(signer, &NODE_USAGES, json!([])));
            request.spec.request = ByteString(csr.request.into_bytes());
            approval_rule(&request).map(|rule| rule.subresource)
        };

        let nodes = Some("system:nodes");
        assert_eq!(rule(KUBELET_CLIENT, "system:node:other", nodes), Some("nodeclient"));
        assert_eq!(rule(APISERVER_CLIENT, "system:kube-proxy", None), Some("nodepart"));

        for signer in [KUBELET_CLIENT, KUBELET_SERVING, APISERVER_CLIENT] {
            for (name, group) in [
                ("system:node:node1", Some("system:masters")),
                ("system:kube-proxy", Some("system:masters")),
                ("system:kube-proxy", nodes),
                ("kubernetes-admin", nodes),
                ("kubernetes-admin", None),
                ("kube-apiserver", None),
                ("system:kube-controller-manager", None),
            ] {
                assert_eq!(rule(signer, name, group), None, "{signer} {name} {group:?}");
            }
        }
    }

    #[test]
    fn node_renewal_needs_selfnodeclient() {
        let is_self_request = request(KUBELET_CLIENT, &NODE_USAGES, json!([]));
        assert_eq!(approval_rule(&is_self_request).unwrap().subresource, "selfnodeclient");
        assert!(approval_rule(&request(APISERVER_CLIENT, &NODE_USAGES, json!([]))).is_none());
        assert!(approval_rule(&request(KUBELET_CLIENT, &NODE_USAGES, approved())).is_none());
    }

    proptest::proptest! {
        #[test]
        fn a_request_is_approved_once_and_keeps_its_other_conditions(others in 0..3_usize) {
            let conditions = vec![json!({"type": "Other", "status": "True"}); others];
            let before = request(KUBELET_CLIENT, &NODE_USAGES, json!(conditions));
            let patch = approval_patch(&before, &approval_rule(&before).unwrap(), Timestamp::UNIX_EPOCH);
            let after = crate::controllers::apply_merge_patch(&*before, &patch);
            assert!(approval_rule(&after).is_none());
            assert_eq!(after.status.unwrap().conditions.unwrap().len(), others + 1);
        }
    }
}
