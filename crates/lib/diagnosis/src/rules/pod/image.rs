//! Explains image pull failures from the runtime's error message.

use k8s_openapi::api::core::v1::{ContainerImage, Node, Secret};
use serde_json::json;
use shell::{Command, command};

use super::context::ContainerContext;
use crate::command;
use crate::finding::{Finding, Fix};
use crate::object::{GroupKind, ObjectRef};
use crate::rules::missing;
use crate::text;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PullError {
    InvalidName,
    NeverPulled,
    RateLimited,
    Untrusted,
    UnknownHost,
    Unreachable,
    Denied,
    WrongPlatform,
    NotFound,
    Other,
}

/// Lowercase fragments of containerd's errors. The first match decides.
const ERROR_FRAGMENTS: &[(PullError, &[&str])] = &[
    (PullError::RateLimited, &["toomanyrequests", "429 too many"]),
    (PullError::Untrusted, &["x509: ", "http response to https client"]),
    (PullError::UnknownHost, &["no such host", "dial tcp: lookup"]),
    (PullError::Unreachable, &["dial tcp", "i/o timeout", "connection reset", "deadline exceeded"]),
    (
        PullError::Denied,
        &["401 unauthorized", "403 forbidden", "access denied", "authorization failed"],
    ),
    (PullError::WrongPlatform, &["no match for platform"]),
    (PullError::NotFound, &["not found", "manifest unknown"]),
];

impl PullError {
    fn classify(waiting_reason: &str, message: &str) -> Self {
        let message = message.to_lowercase();
        let matches = |fragments: &[&str]| fragments.iter().any(|text| message.contains(text));

        match waiting_reason {
            "InvalidImageName" => Self::InvalidName,
            "ErrImageNeverPull" => Self::NeverPulled,
            _ => (ERROR_FRAGMENTS.iter().find(|(_, fragments)| matches(fragments)))
                .map_or(Self::Other, |(error, _)| *error),
        }
    }

    fn description(self) -> &'static str {
        match self {
            Self::InvalidName => "its name is not valid",
            Self::NeverPulled => "imagePullPolicy is Never, and the node does not have it",
            Self::RateLimited => "the registry's rate limit was reached",
            Self::Untrusted => "the registry has no TLS certificate that the node trusts",
            Self::UnknownHost => "the node cannot resolve the registry's name",
            Self::Unreachable => "the node cannot connect to the registry",
            Self::Denied => "it does not exist, or the registry requires other credentials",
            Self::WrongPlatform => "it is not built for the node's architecture",
            Self::NotFound => "the registry has no such repository or tag",
            Self::Other => "the container runtime returned an error",
        }
    }
}

pub(super) fn pull_failure(container: &ContainerContext) -> Finding {
    let pod = container.pod;
    let image = container.spec.image.as_deref().unwrap_or_default();

    // During the backoff, the status may lack the error itself.
    let event = container.last_event("Failed", &format!("Failed to pull image {image:?}"));
    let message = event.map_or(container.waiting_message(), |event| &event.message);
    let error = PullError::classify(container.waiting_reason(), message);

    let secrets = pod.spec.image_pull_secrets.iter().flatten();
    let mut secrets = secrets.map(|secret| pod.object.reference.sibling::<Secret>(&secret.name));
    let missing_secret = secrets.find(|secret| pod.cluster.get(secret).is_missing());

    let finding = match &missing_secret {
        Some(secret) if error == PullError::Denied => missing::not_found(pod.cluster, secret),
        _ if container.spec.image_pull_policy.as_deref() == Some("Always")
            && node_images(container)
                .iter()
                .any(|name| name == image || *name == format!("{image}:latest")) =>
        {
            let cause = format!(
                "The node has the image {image:?}, but imagePullPolicy is Always, and {}.",
                error.description()
            );
            let policy = json!({"imagePullPolicy": "IfNotPresent"});
            let fix = container.patch("Use the node's copy, with IfNotPresent", policy);
            pod.finding("ImagePullFailed", cause).fixes([fix]).fixes(fixes(container, error))
        }
        _ => {
            let cause = format!("Image {image:?} cannot be pulled: {}.", error.description());
            pod.finding("ImagePullFailed", cause).fixes(fixes(container, error))
        }
    };

    let state = format!("{container} is in {}", container.waiting_reason());
    let finding = match event {
        Some(event) => finding.status(state).events([event]),
        None => finding.status(format!("{state}: {message}")),
    };

    match missing_secret {
        Some(secret) => finding
            .spec(format!("imagePullSecrets names {secret}, which does not exist"))
            .fix("Create the image pull Secret", create_pull_secret(&secret)),
        None => finding,
    }
}

fn fixes(container: &ContainerContext, error: PullError) -> Vec<Fix> {
    let pod = container.pod;
    let rename = rename(container);
    let load = Fix::new("Load the image from an archive", command!("ironclad image load FILE"));

    let image = container.spec.image.as_deref().unwrap_or_default();
    let pushed_to = image.strip_prefix("ironclad.internal/").and_then(|path| path.split_once('/'));

    if let Some((namespace, name)) = pushed_to {
        return vec![pushed_image_fix(container, error, namespace, name), rename];
    }

    match error {
        PullError::InvalidName | PullError::WrongPlatform => vec![rename],
        PullError::NeverPulled => {
            let policy = json!({"imagePullPolicy": "IfNotPresent"});
            vec![rename, load, container.patch("Set imagePullPolicy to IfNotPresent", policy)]
        }
        PullError::Denied | PullError::RateLimited => {
            let secret = pod.object.reference.sibling::<Secret>("registry");
            let description = "Store credentials, and list the Secret in imagePullSecrets";
            vec![rename, Fix::new(description, create_pull_secret(&secret))]
        }
        PullError::Untrusted => {
            let description = "Configure the registry's CA or plain HTTP on the nodes; see \
                               docs/operations/registries-and-proxies.md";
            vec![Fix::advice(description)]
        }
        PullError::UnknownHost | PullError::Unreachable => {
            let description = "Check the node's DNS, firewall and HTTP proxy settings".to_owned();
            vec![rename, Fix::advice(description), load]
        }
        _ => vec![rename, load],
    }
}

/// Suggests how to get an image of the cluster's own registry.
fn pushed_image_fix(
    container: &ContainerContext,
    error: PullError,
    namespace: &str,
    name: &str,
) -> Fix {
    if error != PullError::Denied {
        let name = name.split('@').next().unwrap_or(name);
        return Fix::new(
            "Push the image",
            command!("ironclad image push -n {} {}", namespace, name),
        );
    }

    // The pod's author chose that namespace, so the decision is its owner's.
    let account = container.pod.spec.service_account_name.as_deref().unwrap_or("default");
    Fix::advice(format!(
        "Ask the owner of namespace {namespace:?} to bind the ClusterRole ironclad:image-puller \
         to the ServiceAccount {account:?} of this namespace, which then can read all its images"
    ))
}

/// Returns the images that the pod's node has, by their full and their short names.
fn node_images(container: &ContainerContext) -> Vec<String> {
    let pod = container.pod;
    let nodes = pod.cluster.list_if_allowed(&GroupKind::of::<Node>(), "");
    let node = nodes.iter().find(|node| Some(node.name()) == pod.spec.node_name.as_deref());
    let images: Vec<ContainerImage> =
        node.map(|node| node.field(&["status", "images"])).unwrap_or_default();

    let names = images.iter().flat_map(|image| image.names.iter().flatten());
    let names = names.flat_map(|name| {
        [name, name.trim_start_matches("docker.io/").trim_start_matches("library/")]
    });
    names.map(str::to_owned).collect()
}

/// Suggests a similar image that the pod's node has, or else a placeholder.
fn rename(container: &ContainerContext) -> Fix {
    let pod = container.pod;
    let wanted = container.spec.image.as_deref().unwrap_or_default();
    let repository =
        |name: &str| name.rsplit_once(':').map_or(name, |(repository, _)| repository).to_owned();

    let images = node_images(container);
    let names = images.iter().map(String::as_str).filter(|name| !name.contains('@'));
    let other_tag = names.clone().find(|name| repository(name) == repository(wanted));
    let similar =
        text::near_miss(wanted, names).or(other_tag).filter(|name| !wanted.ends_with(name));

    let description = match similar {
        Some(name) => format!("Did you mean {name}, which the node has? If so, change the image"),
        None => "Correct the image's name or tag".to_owned(),
    };
    let image = similar.unwrap_or("IMAGE");
    let pod_spec = container.as_pod_spec(serde_json::json!({"image": image}));
    pod.owner.set_image(description, command!("{}={}", container.spec.name, image), &pod_spec)
}

fn create_pull_secret(secret: &ObjectRef) -> Command {
    command!(
        "kubectl create secret docker-registry {} --docker-server=REGISTRY --docker-username=USER \
         --docker-password=PASSWORD",
        command::new_name(secret)
    )
}
